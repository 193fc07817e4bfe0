//! Copies of folders that are named like steps and have no marker, for as long as the run has no step.
//! A single file whose format cannot show that it is complete is copied in the same way.
//!
//! # Invariants
//!
//! - They never become checkpoints, because nothing proves that they are complete.
//! - A copy stays until its folder is gone and a later one looks complete. Two later ones of any kind
//!   replace a copy that looks half-written.
//! - A restore adds no file to another version of a folder.

use std::{collections::BTreeSet, path::Path};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    select::{Scope, is_excluded_by_name, is_model, matches, may_be_model},
    store::{Snapshot, Store},
};
use crate::run::{
    finished::missing_rank_files,
    layout::rank_files,
    listing::{
        Entry, Listing, check_closed, check_formats, is_below, last_modified_ns, list, modified_ns,
    },
    messages::{Result, failure},
};

/// A folder is not copied during its save. The first step of a known trainer would be uploaded twice.
pub(super) const QUIET_NS: i64 = 3_000_000_000;
/// The same for a single file that is smaller than its copy.
const SHRUNK_QUIET_NS: i64 = 60_000_000_000;
/// Trainers that write one of these files write a marker later.
const BEFORE_MARKER: &str = "training_args.bin optimizer.bin rng_state*.pth random_states_*.pkl \
                             *_states.pt model_optim_rng.pt *_world_size_* *.distcp";

/// The files of an unmarked folder that a copy of it has.
pub(in crate::run) struct UnmarkedStep(Listing);

impl UnmarkedStep {
    pub(in crate::run) fn list(folder: &Path, name: &str) -> Result<Self> {
        let mut files = list(folder, name)?;
        files.retain(|file, entry| {
            *entry != Entry::Dir && !file.split('/').any(is_excluded_by_name)
        });
        Ok(Self(files))
    }

    /// Fails if the files show that the folder is half-written.
    pub(in crate::run) fn check(&self, folder: &Path) -> Result<()> {
        if self.0.is_empty() {
            return Err(failure("it has no files"));
        }
        check_formats(folder, &self.0)?;
        missing_rank_files(&[&rank_files(folder, &self.0, true)])
            .map_or(Ok(()), |why| Err(failure(why)))
    }

    pub(in crate::run) fn files(&self) -> usize {
        self.0.len()
    }

    pub(in crate::run) fn last_written(&self) -> Option<&str> {
        self.0.iter().max_by_key(|(_, entry)| entry.modified_ns()).map(|(name, _)| name.as_str())
    }

    pub(in crate::run) fn may_have_model(&self) -> bool {
        self.0.iter().any(|(name, entry)| may_be_model(name, entry.bytes()))
    }

    fn has_model(&self) -> bool {
        self.0.keys().any(|name| is_model(name))
    }

    /// Whether a known trainer's step begins like this.
    pub(in crate::run) fn may_await_marker(&self) -> bool {
        self.0.keys().any(|name| matches(BEFORE_MARKER, name))
            || self.0.keys().all(|name| matches("*.json *.md", name))
    }

    pub(in crate::run) fn is_stored(&self, store: &Store) -> bool {
        matches!(store.snapshot(0), Ok(Some(snapshot)) if self.is_in(&snapshot))
    }

    pub(super) fn is_in(&self, snapshot: &Snapshot) -> bool {
        self.0
            .iter()
            .all(|(name, entry)| snapshot.files.get(name).is_some_and(|it| it.entry == *entry))
    }
}

/// The unmarked folders that one snapshot copies.
#[derive(Default)]
pub(super) struct Copies {
    pub(super) names: BTreeSet<String>,
    /// The newest one that looks complete.
    complete: Option<(String, UnmarkedStep)>,
}

impl Copies {
    pub(super) fn choose(scope: &Scope, last: &Snapshot) -> Self {
        let mut copies = Self::default();
        if !scope.step.is_empty() {
            return copies;
        }
        let folder = &scope.folder.path;
        let now_ns = SystemClock.unix_ms().cast_signed() * 1_000_000;
        let mut files_before = None;
        for name in scope.folder.unmarked() {
            let Ok(step) = UnmarkedStep::list(folder, &name) else { continue };
            let path = folder.join(&name);
            let is_written = |file: &String| scope.has_written(file);
            let is_output = last.unmarked.names.contains(&name) || step.0.keys().any(is_written);
            // An older one in a subdirectory may be of another experiment.
            let is_wanted = is_output || step.has_model() && !name.contains('/');
            let is_quiet = now_ns - last_modified_ns(&step.0) >= QUIET_NS;
            let is_stored = step.files() > 0 && step.is_in(last);
            let is_at_rest = || scope.has_ended || is_quiet && check_closed(&path).is_ok();
            if !(is_wanted && (is_stored || is_at_rest() && step.check(folder).is_ok())) {
                continue;
            }
            let has_usual_files = match files_before.replace(step.files()) {
                Some(before) => step.files() >= before,
                None => is_quiet && step.files() >= last.unmarked.files && !step.may_await_marker(),
            };
            copies.names.insert(name.clone());
            if scope.has_succeeded || has_usual_files || step.files() == last.unmarked.files {
                copies.complete = Some((name, step));
            }
        }
        // With several folders, only one node would get the file back.
        for name in scope.folder.unproven(0).into_iter().filter(|_| scope.folder.is_only_one) {
            let Ok(found) = folder.join(&name).symlink_metadata() else { continue };
            // Its writer may have died during the save, and the command may outlive it for a while.
            let has_shrunk = last.files.get(&name).is_some_and(|it| found.len() < it.entry.bytes());
            let age_ns = now_ns - modified_ns(&found);
            let is_at_rest = if has_shrunk {
                !scope.has_ended && age_ns >= SHRUNK_QUIET_NS
            } else {
                scope.has_ended || age_ns >= QUIET_NS
            };
            if is_at_rest && scope.periods.has_written(&found) {
                copies.names.insert(name);
            }
        }
        copies
    }

    /// Completes `next`, which has the files that were just stored, with the copies of `last` that stay.
    pub(super) fn record(self, scope: &Scope, last: &Snapshot, next: &mut Snapshot) {
        if !scope.step.is_empty() {
            return;
        }
        let complete = self.complete.filter(|(_, step)| step.is_in(next));
        next.unmarked.files =
            complete.as_ref().map_or(last.unmarked.files, |(_, step)| step.files());
        next.unmarked.names = self.names;
        let stored = next.unmarked.names.iter().filter(|name| next.files.contains_key(*name));
        let numbers = stored.chain(&last.unmarked.names).map(|name| scope.folder.number_in(name));
        let numbers = BTreeSet::from_iter(numbers);
        for name in &last.unmarked.names {
            let number = scope.folder.number_in(name);
            let files = last.files.iter().filter(|(file, _)| is_below(file, name));
            let count = files.clone().filter(|(_, stored)| stored.entry != Entry::Dir).count();
            let is_doubtful = last.unmarked.set_aside.contains(name)
                || !(1..=count).contains(&last.unmarked.files) && number.is_some();
            let later_copies = numbers.iter().filter(|other| **other > number).count();
            let is_replaced = is_doubtful && later_copies > 1
                || complete
                    .as_ref()
                    .is_some_and(|(other, _)| scope.folder.number_in(other) >= number);
            // Without `start`, the restore has failed.
            let is_gone = next.start.is_some() && !scope.folder.path.join(name).exists();
            let stays = !is_gone || !is_replaced;
            let mut found = next.files.iter().filter(|(file, _)| is_below(file, name)).peekable();
            let is_missing = found.peek().is_none();
            let has_nothing_new = found
                .all(|(file, now)| last.files.get(file).is_some_and(|it| it.entry == now.entry));
            // The snapshot may have met the trainer's deletion of its only step.
            let may_be_half_deleted = has_nothing_new && !is_replaced;
            if stays && (is_missing || may_be_half_deleted) {
                for (file, stored) in files {
                    next.files.entry(file.clone()).or_insert_with(|| stored.clone());
                }
                next.unmarked.names.insert(name.clone());
                if is_doubtful && is_gone {
                    next.unmarked.set_aside.insert(name.clone());
                }
            }
        }
    }
}
