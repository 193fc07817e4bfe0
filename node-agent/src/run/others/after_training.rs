//! Records which files an attached script creates after training, such as its final model or an evaluation.
//!
//! Every start that gets so far runs that part of the script again, and may expect that these files do not
//! exist yet. So `put_back` withholds them until the command has succeeded.

use std::{
    collections::{BTreeSet, HashMap},
    fs,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use super::store::Snapshot;

/// Entries of the folder, with the modification times of those at its top.
type Entries = HashMap<PathBuf, Option<SystemTime>>;

/// What one start knows about those files.
#[derive(Clone, Default)]
pub(in crate::run) struct AfterTraining {
    /// These stay in the snapshots, although the folder lacks them.
    pub(in crate::run) withheld: BTreeSet<String>,
    /// The command trains further, so a later start could not create the same files again.
    pub(in crate::run) trains_again: bool,
    /// The folder's files at the end of training. The thread that takes snapshots shares them.
    at_end: Arc<OnceLock<Entries>>,
}

impl AfterTraining {
    /// Only the first call counts.
    pub(super) fn begin(&self, folder: &Path, is_foreign: impl Fn(&str) -> bool) {
        self.at_end.get_or_init(|| files_in(folder, is_foreign));
    }

    /// Whether `top`, an entry at the top of `folder`, was created or written after training.
    pub(super) fn has_written(&self, folder: &Path, top: &str) -> bool {
        let now = || folder.join(top).symlink_metadata().ok()?.modified().ok();
        self.at_end.get().is_some_and(|at_end| at_end.get(Path::new(top)) != Some(&now()))
    }

    /// The names that `next` records. A name stays recorded while no snapshot has its file.
    pub(super) fn names(
        &self,
        last: &Snapshot,
        next: &Snapshot,
        is_checkpoint: impl Fn(&str) -> bool,
    ) -> BTreeSet<String> {
        let mut names = last.after_training.clone();
        for (name, file) in &next.files {
            let stored = last.files.get(name);
            let Some(at_end) = self.at_end.get() else {
                let is_changed_by_training = stored.is_some_and(|it| it.chunks != file.chunks);
                if is_changed_by_training {
                    names.remove(name);
                }
                continue;
            };
            if at_end.contains_key(Path::new(name)) || self.withheld.contains(name) {
                continue;
            }
            if self.trains_again || is_checkpoint(name) {
                names.remove(name);
            } else if stored.is_none() {
                names.insert(name.clone());
            }
        }
        names
    }
}

fn files_in(folder: &Path, is_foreign: impl Fn(&str) -> bool) -> Entries {
    let mut found = Entries::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(folder.join(&dir)).into_iter().flatten().flatten() {
            let name = dir.join(entry.file_name());
            let is_dir = entry.file_type().is_ok_and(|it| it.is_dir());
            if is_dir && !is_foreign(&name.to_string_lossy()) {
                dirs.push(name.clone());
            }
            let is_top = dir.as_os_str().is_empty();
            found.insert(name, is_top.then(|| entry.metadata().ok()?.modified().ok()).flatten());
        }
    }
    found
}
