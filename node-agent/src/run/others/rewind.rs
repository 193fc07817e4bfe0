//! What a rollback does with the other files.
//!
//! # Invariants
//!
//! - Its snapshot is the last one for all later steps, so no start gets the results of abandoned steps.
//! - Logs and small files stay in the folder. One of them may be the config that the user has just edited.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use tierkeep::restore::shard::ShardReader;

use super::{
    periods::CurrentPeriod,
    select::{is_excluded_by_name, is_model, may_be_model},
    store::{Snapshot, Store},
};
use crate::run::{
    layout::{Folder, is_usual_pointer},
    listing::{Entry, birth_ns, is_below, modified_ns, now_ns},
    messages::Result,
    unpack::move_aside,
};

/// The newest snapshot of a node, on its way back.
pub(in crate::run) struct Rewind<'a> {
    store: &'a Store,
    snapshot: Snapshot,
}

impl<'a> Rewind<'a> {
    pub(in crate::run) fn of(store: &'a Store) -> Result<Self> {
        let first = Snapshot { since_ns: now_ns(), ..Snapshot::default() };
        Ok(Self { store, snapshot: store.snapshot(u64::MAX)?.unwrap_or(first) })
    }

    pub(in crate::run) fn since_ns(&self) -> i64 {
        self.snapshot.since_ns
    }

    /// The names of the unmarked steps.
    pub(in crate::run) fn copies(&self) -> &BTreeSet<String> {
        &self.snapshot.unmarked.names
    }

    pub(in crate::run) fn start_over(&mut self, folder: &Path) -> Result<()> {
        self.replace(Snapshot::default(), self.since_ns(), folder)
    }

    pub(in crate::run) fn return_to(&mut self, step: &ShardReader, folder: &Path) -> Result<()> {
        let saved_ns = step.manifest().meta.saved_unix_ms.cast_signed().saturating_mul(1_000_000);
        self.replace(self.store.snapshot(step.step().0)?.unwrap_or_default(), saved_ns, folder)
    }

    /// Moves aside the models that the command has written since `time_ns`, unless `earlier` has them.
    fn replace(&mut self, earlier: Snapshot, time_ns: i64, folder: &Path) -> Result<()> {
        let periods = CurrentPeriod::begin(folder)?.periods.clone();
        let Snapshot { files, uploading, since_ns, .. } = &self.snapshot;
        for name in files.keys().chain(uploading).filter(|it| !earlier.uploading.contains(it)) {
            let path = folder.join(name);
            let Some((found, metadata)) = Entry::at(&path).zip(path.symlink_metadata().ok()) else {
                continue;
            };
            let is_in = |list: &Snapshot| list.files.get(name).is_some_and(|it| it.entry == found);
            let was_restored = is_in(&self.snapshot)
                && birth_ns(&metadata).is_none_or(|birth| birth > modified_ns(&metadata));
            let is_output = periods.has_written(&metadata) || was_restored;
            let is_later = found.modified_ns() >= Some(time_ns) && !is_in(&earlier);
            if is_output && is_later && may_be_model(name, found.bytes()) {
                move_aside(folder, name, "it is from the abandoned steps")?;
            }
        }
        self.snapshot = Snapshot { since_ns: *since_ns, ..earlier };
        Ok(())
    }

    /// In a folder that has missed a rollback, moves aside the command's models that the run has dropped.
    pub(in crate::run) fn drop_missed(&self, folder: &Folder, tiers: &[PathBuf]) -> Result<()> {
        let periods = CurrentPeriod::begin(&folder.path)?.periods.clone();
        let mut dirs = vec![PathBuf::new()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(folder.path.join(&dir)).into_iter().flatten().flatten() {
                let name = dir.join(entry.file_name()).to_string_lossy().into_owned();
                let is_other_file = !folder.is_named_like_step(&name)
                    && !is_excluded_by_name(&name)
                    && !tiers.contains(&entry.path());
                let Some(found) = entry.metadata().ok().filter(|_| is_other_file) else { continue };
                let stored = self.snapshot.files.get(&name).map(|it| &it.entry);
                let is_stored = || stored == Entry::at(&entry.path()).as_ref();
                if found.is_dir() {
                    dirs.push(name.into());
                } else if is_model(&name) && periods.has_written(&found) && !is_stored() {
                    move_aside(&folder.path, &name, "it is from the abandoned steps")?;
                }
            }
        }
        Ok(())
    }

    /// For a step that has no snapshot of its own.
    pub(in crate::run) fn drop_steps_after(&mut self, step: u64, folder: &Folder) {
        let Snapshot { files, unmarked, .. } = &mut self.snapshot;
        let is_later = |name: &&String| folder.number_in(name) > Some(step);
        let later = Vec::from_iter(files.keys().filter(is_later).cloned());
        for top in &later {
            files.retain(|name, file| {
                let is_pointer = is_usual_pointer(name) && !may_be_model(name, file.entry.bytes());
                !is_below(name, top) && !is_pointer
            });
            unmarked.names.remove(top);
        }
        // The user has chosen this one, so it counts as complete.
        if let Some(top) = unmarked.names.iter().find(|it| folder.number_in(it) == Some(step)) {
            unmarked.set_aside.remove(top);
            let inside = files.iter().filter(|(name, _)| is_below(name, top));
            unmarked.files = inside.filter(|(_, file)| file.entry != Entry::Dir).count();
        }
    }

    pub(in crate::run) fn publish(
        &mut self,
        attempt: u32,
        step: u64,
        rollbacks: &BTreeSet<String>,
    ) -> Result<()> {
        self.snapshot.start = None; // The folder may lack some of its files.
        self.snapshot.rollbacks.clone_from(rollbacks);
        self.store.publish(attempt, step, &self.snapshot)
    }
}
