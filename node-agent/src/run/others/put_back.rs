//! Restores the output folder of an attached trainer, which is already running.
//!
//! The script finds what it wrote during training. All else returns when the command has succeeded.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
};

use super::{
    output::matches_any,
    restore::write_all,
    select::{is_log, matches},
    snapshot::earlier_log,
    store::{Snapshot, Store, StoredFile},
    traffic::unless_stalled,
};
use crate::run::{
    listing::{Entry, base_name, parent},
    messages::{Result, failure},
};

/// Lightning's logger fails if this file exists, and has a column that this start has not logged yet.
const OF_ONE_START: &str = "metrics.csv";
/// With a step, the directory for the model of a command that writes none.
pub(in crate::run) const EXPORTED: &str = "tierkeep-model-";
/// The files of one model. Its next version may have another number of them.
const SHARDS: &str =
    "model.safetensors* model-*-of-* pytorch_model.bin* pytorch_model-*-of-* *.distcp";
/// A tokenizer's files that are named like logs.
const VOCABULARY: &str = "vocab.txt merges.txt";

/// The stored files that the running command does not get.
#[derive(Default)]
pub(in crate::run) struct Withheld {
    files: BTreeMap<String, StoredFile>,
    /// They are from the same step at which this start ends.
    is_final: bool,
}

impl Withheld {
    pub(in crate::run) fn names(&self) -> BTreeSet<String> {
        self.files.keys().cloned().collect()
    }

    pub(in crate::run) fn drop_exported_model(&mut self) {
        self.files.retain(|name, _| !name.starts_with(EXPORTED));
    }

    /// Writes those that the command has not written again. A log with other lines gets another name.
    pub(in crate::run) fn put_back(&self, store: &Store, folder: &Path) -> Result<()> {
        let mut wanted = Vec::new();
        for (name, file) in &self.files {
            let Some(found) = Entry::at(&folder.join(name)) else {
                let is_replaced = matches(SHARDS, name) && has_shards(&folder.join(parent(name)));
                if !is_replaced {
                    wanted.push((name.clone(), file, None));
                }
                continue;
            };
            let is_repeated = self.is_final && found.bytes() >= file.entry.bytes();
            let seconds = file.entry.modified_ns().unwrap_or(0) / 1_000_000_000;
            let beside = format!("{name}.{seconds}");
            let is_free = !self.files.contains_key(&beside) && !folder.join(&beside).exists();
            if is_log(name) && !matches(VOCABULARY, name) && !is_repeated && is_free {
                wanted.push((beside, file, None));
            }
        }
        write_all(store, folder, &wanted)
    }
}

fn has_shards(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| matches(SHARDS, &entry.file_name().to_string_lossy()))
}

/// Writes the files that go with `step`, unless `folder` has them or they match one of `outdated`.
/// If the job `is_finished`, and its end was stored, nothing is outdated. Files from after training are
/// added to `withheld` instead.
pub(in crate::run) fn put_back(
    store: &Arc<Store>,
    folder: &Path,
    step: u64,
    outdated: &[String],
    is_finished: bool,
    withheld: &mut Withheld,
) -> Result<()> {
    // A job may resume from its nodes while the bucket is down.
    let shared = store.clone();
    let answer = unless_stalled(move || shared.snapshot(step));
    let answer = answer.ok_or_else(|| failure("the run's storage does not answer"))?;
    let Snapshot { files, after_training, .. } = answer?.unwrap_or_default();
    let is_final = is_finished && store.step_of_snapshot(step)? == Some(step);
    withheld.is_final = is_final;
    let outdated = if is_final { &[] } else { outdated };
    let mut wanted = Vec::new();
    for (name, file) in files.iter().filter(|(name, _)| !matches_any(outdated, name)) {
        // Tools fail if a link or a directory that they create exists already.
        let Entry::File { modified_ns, .. } = file.entry else { continue };
        let found = Entry::at(&folder.join(name));
        if name.starts_with(EXPORTED) || found.is_none() && after_training.contains(name) {
            withheld.files.insert(name.clone(), file.clone());
            continue;
        }
        let target = match found {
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
