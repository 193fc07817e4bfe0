//! How far a rank's uploads to the bucket are.
//!
//! # Invariants
//!
//! - At most one step is being uploaded at a time.
//! - The newest step that was seen sealed never goes back to an older one.

use std::time::Duration;

use crate::{
    catalog::{holds::Metas, retention::InGrace},
    persist::ledger::Column,
    util::{backoff::NextTry, clock::Deadline},
};

/// The step that is being uploaded to the bucket.
#[derive(Debug)]
pub(super) struct BucketTransfer {
    pub(super) step: u64,
    pub(super) deadline: Deadline,
    /// The shard and the offset that the best try has reached. Only getting further renews the deadline, so
    /// an upload that always fails at the same place ends.
    pub(super) furthest: (u32, u64),
    /// The disk had not sealed the step when the round began.
    pub(super) began_in_slot: bool,
    pub(super) own_done: bool,
    /// This rank has reported to the leader that its shard is uploaded.
    pub(super) reported: bool,
    pub(super) next_try: NextTry,
}

/// How far a rank's uploads to the bucket are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToBucket {
    /// The newest step that this owner saw sealed in the bucket.
    pub sealed: Option<u64>,
    /// The step that is being uploaded.
    pub sending: Option<u64>,
    /// The newest step that waits to be uploaded.
    pub next: Option<u64>,
    /// Why the bucket does not accept uploads, if it does not.
    pub trouble: Option<String>,
    /// For how long it has not accepted them.
    pub trouble_for: Option<Duration>,
}

/// The state of the lane that uploads.
#[derive(Debug, Default)]
pub(super) struct BucketProgress {
    pub(super) now: Option<BucketTransfer>,
    /// The records of all starts, from when they were read until the bucket has them.
    pub(super) records: Option<crate::catalog::attempt::Attempts>,
    /// The records of all starts have been copied to the bucket.
    pub(super) has_records: bool,
    /// Metrics and tags of the checkpoints in the bucket, as far as they were read.
    pub(super) metas: Metas,
    pub(super) survey: crate::catalog::survey::RepeatedSurvey,
    pub(super) in_grace: InGrace,
    /// The last collection could not delete some checkpoint.
    pub(super) cannot_delete: bool,
    /// When a step was last chosen.
    pub(super) chosen_at: Option<Duration>,
    /// Since when the bucket has not answered, and why; `None` if it answers.
    pub(super) trouble: Option<(Duration, String)>,
}

impl BucketProgress {
    /// The state of the uploads for status reports.
    pub(super) fn view(&self, column: &Column, clock: Duration) -> ToBucket {
        let trouble = self.trouble.as_ref();
        ToBucket {
            sealed: column.sealed,
            sending: self.now.as_ref().map(|now| now.step),
            next: column.newest_waiting(),
            trouble: trouble.map(|(_, why)| why.clone()),
            trouble_for: trouble.map(|(since, _)| clock.saturating_sub(*since)),
        }
    }

    /// Notes that the bucket does not answer. True if it did until now.
    pub(super) fn is_away(&mut self, clock: Duration, why: String) -> bool {
        let before = self.trouble.take();
        let since = before.as_ref().map_or(clock, |(since, _)| *since);
        self.trouble = Some((since, why));
        before.is_none()
    }

    /// The time since the last round began.
    pub(super) fn since_choice(&self, now: Duration) -> Option<Duration> {
        self.chosen_at.map(|at| now.saturating_sub(at))
    }
}
