//! How many saves of a rank have failed at each stage, and why the last one did.
//!
//! # Invariants
//!
//! - A step counts once for a stage, however often its failure is reported.
//! - A reason that only points elsewhere never replaces the cause of the same failure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{error::Error, ids::Rank};

/// How many failed steps are remembered for each stage.
const STEPS_MAX: usize = 256;

const REASON_CHARS_MAX: usize = 600;

/// Ends an event in the log, and is not a part of the reason.
pub(super) const LOGGED_ONCE: &str = " (later steps that fail for this reason are not logged)";

/// These mark a [`blame`]. Other ranks get only that string, and its end may be cut off.
const OVER_QUOTA: &str = "over quota: ";
const DISK_FULL: &str = "disk full: ";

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
    /// No save has passed the stage since.
    pub(crate) is_current: bool,
}

impl FailedSaves {
    /// Whether the reason is the [`blame`] of `rank`. The released record of a failure has only this text.
    pub(crate) fn is_caused_by(&self, rank: Rank) -> bool {
        self.reason.contains(&format!("{rank}:"))
    }
}

/// The reason with which `rank` fails a step for all ranks.
pub(crate) fn blame(rank: Rank, error: &Error) -> String {
    let is_over_quota =
        matches!(error, Error::Io { source, .. } if source.raw_os_error() == Some(libc::EDQUOT));
    let mark = match (is_over_quota, is_full(error)) {
        (true, _) => OVER_QUOTA,
        (false, true) => DISK_FULL,
        (false, false) => "",
    };
    format!("{rank}: {mark}{}", error.chain())
}

/// Whether an operation failed for lack of room: on the disk, in its inode table, or in this user's quota.
pub(crate) fn is_full(error: &Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error, Error::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
}

/// Whether `reason` is the [`blame`] for a write that exceeded the user's disk quota.
pub(crate) fn is_over_quota(reason: &str) -> bool {
    is_marked(reason, OVER_QUOTA)
}

/// The same, or for a write to a full disk.
pub(crate) fn lacks_room(reason: &str) -> bool {
    is_over_quota(reason) || is_marked(reason, DISK_FULL)
}

fn is_marked(reason: &str, mark: &str) -> bool {
    reason.split_once(": ").is_some_and(|(_, cause)| cause.starts_with(mark))
}

#[derive(Debug, Default)]
pub(crate) struct FailureLog(BTreeMap<Stage, (FailedSaves, BTreeSet<u64>)>);

impl FailureLog {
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
        let (last, steps) = self.0.entry(stage).or_default();
        let is_new = steps.insert(step);
        last.count += u64::from(is_new);
        if steps.last() == Some(&step) && (is_new || !is_indirect) {
            let reason = reason.trim_end_matches(LOGGED_ONCE);
            let reason = reason.chars().take(REASON_CHARS_MAX).collect();
            *last = FailedSaves { count: last.count, step, reason, is_indirect, is_current: true };
        }
        if steps.len() > STEPS_MAX {
            steps.pop_first();
        }
    }

    /// A new attempt has begun, which may save the same steps again.
    pub(crate) fn restart(&mut self) {
        for (last, steps) in self.0.values_mut() {
            last.is_current = false;
            steps.clear();
        }
    }

    pub(crate) fn by_stage(&self) -> BTreeMap<Stage, FailedSaves> {
        self.0.iter().map(|(stage, (last, _))| (*stage, last.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ranks_can_distinguish_a_full_disk_and_an_exceeded_quota_from_other_failures() {
        let marks = [libc::EDQUOT, libc::ENOSPC, libc::EIO].map(|code| {
            let source = std::io::Error::from_raw_os_error(code);
            let reason = blame(Rank(1), &Error::Io { what: "write x".into(), source });
            (is_over_quota(&reason), lacks_room(&reason))
        });
        assert_eq!(marks, [(true, true), (false, true), (false, false)]);
    }

    #[test]
    fn failed_save_names_the_rank_that_caused_it() {
        let mut log = FailureLog::default();
        let why = blame(Rank(12), &Error::unavailable("the disk is full"));
        log.observe("disk_failed", 3, &format!("step 3 did not reach the disk: {why}"));
        let saves = &log.by_stage()[&Stage::Disk];
        assert_eq!([1, 2, 12].map(|rank| saves.is_caused_by(Rank(rank))), [false, false, true]);
    }
}
