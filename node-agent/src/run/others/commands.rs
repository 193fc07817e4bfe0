//! The other files of all nodes, for `tierkeep restore` and `tierkeep verify`.

use std::path::Path;

use tierkeep::{
    ErrorKind,
    format::paths::CheckpointKey,
    restore::{
        reader::Reader,
        verify::{Finding, Severity},
    },
};

use super::{groups::complete_versions, restore::write_all, store::Store};
use crate::{
    exit::Failure,
    run::{
        listing::Entry,
        messages::{Result, warn},
    },
};

/// The stores with the files of `key`.
fn stores(run: &Reader, key: &CheckpointKey) -> Result<Vec<(usize, Store)>> {
    if Store::are_elsewhere(run, key)? { Ok(Vec::new()) } else { Store::all(run) }
}

/// Whether any start has stored such files. A tier that fails has none, so that steps can be rescued.
pub(crate) fn has_other_files(run: &Reader) -> bool {
    Store::all(run).is_ok_and(|stores| !stores.is_empty())
}

/// Adds the files that `folder` lacks. False if the run has none.
pub(crate) fn restore_other_files(
    run: &Reader,
    key: Option<&CheckpointKey>,
    folder: &Path,
) -> Result<bool> {
    let step = key.map_or(0, |key| key.step.0);
    let mut is_found = false;
    let mut last_end = None;
    for (node, store) in key.map_or_else(|| Store::all(run), |key| stores(run, key))? {
        let snapshot = store.snapshot(step)?.unwrap_or_default();
        last_end = last_end.max(snapshot.succeeded_at);
        let mut wanted = Vec::new();
        for (name, file) in &snapshot.files {
            match Entry::at(&folder.join(name)) {
                None => wanted.push((name.clone(), file, None)),
                Some(found) if found == file.entry => {}
                Some(_) => warn(format_args!("{name} of node {node} is not restored: it exists")),
            }
        }
        write_all(&store, folder, &wanted)?;
        write_all(&store, folder, &complete_versions(&snapshot, folder, None, |_| true))?;
        is_found |= !snapshot.files.is_empty();
    }
    if let Some(end) = last_end.filter(|end| *end < step) {
        warn(format_args!(
            "the job finished at step {end}, was continued, and had not finished again at step {step}. \
             A final model among these files may be that of step {end}: finish the job for a newer one"
        ));
    }
    Ok(is_found)
}

/// Copies the files that go with `key` to another place of the same run.
pub(crate) fn copy_other_files(run: &Reader, key: &CheckpointKey, to: &Reader) -> Result<()> {
    for (node, store) in stores(run, key)? {
        Store::of_run(to, node).copy_from(&store, key.step.0)?;
    }
    Ok(())
}

/// A chunk is damaged if it is missing or has other bytes. A denied read shows neither.
fn severity_of(failure: &Failure) -> Severity {
    match failure {
        Failure::Core { error, .. }
            if !matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) =>
        {
            Severity::Unreadable
        }
        _ => Severity::Damage,
    }
}

/// Reads the files that go with `step`.
pub(crate) fn verify_other_files(run: &Reader, step: u64) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (_, store) in Store::all(run)? {
        for (file, stored) in store.snapshot(step)?.unwrap_or_default().versions() {
            let Some(e) = stored.chunks.iter().find_map(|it| store.chunk(it).err()) else {
                continue;
            };
            let gravity = severity_of(&e);
            // A running job may have replaced the file.
            if store
                .snapshot(step)?
                .is_some_and(|now| now.versions().any(|it| it == (file, stored)))
            {
                let tier = run.home().kind();
                let file = file.clone();
                findings.push(Finding { gravity, tier, file, chunks: Vec::new(), why: e.why() });
            }
        }
    }
    Ok(findings)
}
