//! How many saves of a rank have failed at each stage, and why the last one did.
//!
//! # Invariants
//!
//! - A step counts once for a stage, however often its failure is reported.
//! - A reason that only points elsewhere never replaces the cause of the same failure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::error::Error;

/// How many failed steps are remembered for each stage.
const STEPS_MAX: usize = 256;

const REASON_CHARS_MAX: usize = 600;

/// Ends an event in the log, and is not a part of the reason.
pub(super) const LOGGED_ONCE: &str = " (later steps that fail for this reason are not logged)";

/// The tier that a save did not reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stage {
    Ram,
    Peer,
    Disk,
    Bucket,
}

impl Stage {
    pub(crate) const ALL: [Self; 4] = [Self::Ram, Self::Peer, Self::Disk, Self::Bucket];
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FailedSaves {
    pub(crate) count: u64,
    pub(crate) step: u64,
    pub(crate) reason: String,
    /// The cause is in another rank or process.
    pub(crate) is_indirect: bool,
    /// An error of this rank has failed the step for all ranks.
    pub(crate) is_own: bool,
    /// No save has passed the stage since.
    pub(crate) is_current: bool,
}

/// Whether an operation failed for lack of room: on the disk, in its inode table, or in this user's quota.
pub(crate) fn is_full(error: &Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error, Error::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
}

#[derive(Debug, Default)]
pub(crate) struct FailureLog {
    stages: BTreeMap<Stage, (FailedSaves, BTreeSet<u64>)>,
    /// The last step that an error of this rank has failed.
    own: BTreeMap<Stage, u64>,
}

impl FailureLog {
    /// An error of this rank fails `step`. Call this before the failure is reported.
    pub(crate) fn note_own(&mut self, stage: Stage, step: u64) {
        self.own.insert(stage, step);
    }

    /// Records an event if it reports a failed save.
    pub(super) fn observe(&mut self, kind: &str, step: u64, text: &str) {
        match kind {
            "incomplete" => self.add(Stage::Ram, step, text, true),
            "peers_failed" => self.add(Stage::Peer, step, text, false),
            "disk_failed" => self.add(Stage::Disk, step, text, false),
            "object_failed" => self.add(Stage::Bucket, step, text, false),
            _ => {}
        }
    }

    pub(crate) fn add(&mut self, stage: Stage, step: u64, reason: &str, is_indirect: bool) {
        let (last, steps) = self.stages.entry(stage).or_default();
        let is_new = steps.insert(step);
        last.count += u64::from(is_new);
        if steps.last() == Some(&step) && (is_new || !is_indirect) {
            let reason = reason.trim_end_matches(LOGGED_ONCE);
            let reason = reason.chars().take(REASON_CHARS_MAX).collect();
            let is_own = self.own.get(&stage) == Some(&step);
            *last = FailedSaves {
                count: last.count,
                step,
                reason,
                is_indirect,
                is_own,
                is_current: true,
            };
        }
        if steps.len() > STEPS_MAX {
            steps.pop_first();
        }
    }

    /// A new attempt has begun, which may save the same steps again.
    pub(crate) fn restart(&mut self) {
        self.own.clear();
        for (last, steps) in self.stages.values_mut() {
            last.is_current = false;
            steps.clear();
        }
    }

    pub(crate) fn by_stage(&self) -> BTreeMap<Stage, FailedSaves> {
        self.stages.iter().map(|(stage, (last, _))| (*stage, last.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_step_that_this_rank_has_failed_counts_as_its_own_failure() {
        let mut log = FailureLog::default();
        log.note_own(Stage::Disk, 3);
        let are_own = [3, 4].map(|step| {
            log.observe("disk_failed", step, "the disk is full");
            log.by_stage()[&Stage::Disk].is_own
        });
        assert_eq!(are_own, [true, false]);
    }
}
