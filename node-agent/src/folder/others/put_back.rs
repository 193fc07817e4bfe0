//! Restores the output folder of an attached trainer, which is already running.

use std::{path::Path, sync::Arc};

use super::{
    output::matches_any, restore::write_all, select::is_log, snapshot::earlier_log, store::Store,
    traffic::unless_stalled,
};
use crate::folder::{
    listing::{Entry, base_name},
    messages::{Result, failure},
};

/// Lightning's logger fails if this file exists, and has a column that this start has not logged yet.
const OF_ONE_START: &str = "metrics.csv";

/// Writes the files that go with `step`, unless `folder` has them or they match one of `outdated`.
/// If the job `is_finished`, and its end was stored, nothing is outdated.
pub(in crate::folder) fn put_back(
    store: &Arc<Store>,
    folder: &Path,
    step: u64,
    outdated: &[String],
    is_finished: bool,
) -> Result<()> {
    // A job may resume from its nodes while the bucket is down.
    let shared = store.clone();
    let answer = unless_stalled(move || shared.snapshot(step));
    let answer = answer.ok_or_else(|| failure("the run's storage does not answer"))?;
    let files = answer?.unwrap_or_default().files;
    let is_final = is_finished && store.step_of_snapshot(step)? == Some(step);
    let outdated = if is_final { &[] } else { outdated };
    let mut wanted = Vec::new();
    for (name, file) in files.iter().filter(|(name, _)| !matches_any(outdated, name)) {
        // Tools fail if a link or a directory that they create exists already.
        let Entry::File { modified_ns, .. } = file.entry else { continue };
        let target = match Entry::at(&folder.join(name)) {
            None if base_name(name) == OF_ONE_START => {
                Some(format!("{name}.{}", modified_ns / 1_000_000_000))
            }
            None => Some(name.clone()),
            Some(found) if is_log(name) => earlier_log(name, &found, &file.entry),
            Some(found) => {
                let seconds = |time: i64| time / 1_000_000_000;
                if found.modified_ns().is_some_and(|time| seconds(time) < seconds(modified_ns)) {
                    wanted.push((name.clone(), file, Some("the run has a later version")));
                }
                None
            }
        };
        let is_free = |target: &String| {
            Entry::at(&folder.join(target)).is_none()
                && (target == name || !files.contains_key(target))
        };
        wanted.extend(target.filter(is_free).map(|target| (target, file, None)));
    }
    write_all(store, folder, &wanted)
}
