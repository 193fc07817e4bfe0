//! How far a rank's uploads to the bucket are.
//!
//! # Invariants
//!
//! - At most one step is being uploaded at a time.
//! - The newest step that was seen sealed never goes back to an older one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::ledger::Ledger;
use crate::{
    catalog::{holds::Metas, retention::InGrace},
    persist::save::Save,
    util::{backoff::Backoff, clock::Deadline},
};

/// The pause before a failed upload is tried again.
pub(super) const AGAIN: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The step that is being uploaded to the bucket.
#[derive(Debug)]
pub(super) struct BucketTransfer {
    pub(super) step: u64,
    pub(super) deadline: Deadline,
    /// The shard and the offset that the best try has reached. Only getting further renews the deadline, so
    /// an upload that always fails at the same place ends.
    pub(super) furthest: (u32, u64),
    pub(super) own_done: bool,
    /// This rank has reported to the leader that its shard is uploaded.
    pub(super) reported: bool,
    /// After a failed try, the next one does not begin before this time.
    pub(super) not_before: Duration,
    /// The pause after the next failed try.
    pub(super) pause: Duration,
}

impl BucketTransfer {
    pub(super) fn new(step: u64, deadline: Deadline, saves: bool) -> Self {
        let (own_done, reported) = (!saves, !saves);
        Self {
            step,
            deadline,
            furthest: (0, 0),
            own_done,
            reported,
            not_before: Duration::ZERO,
            pause: AGAIN.min,
        }
    }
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

/// The upload without the ranks of a lost node.
#[derive(Debug, Default)]
pub(super) struct Rescue {
    pub(super) sealed: Option<u64>,
    pub(super) not_before: Duration,
    pub(super) pause: Duration,
}

/// The state of the lane that uploads.
#[derive(Debug, Default)]
pub(super) struct BucketProgress {
    pub(super) now: Option<BucketTransfer>,
    pub(super) rescue: Rescue,
    pub(super) ledger: Ledger,
    /// The newest step that was offered and does not wait for the clock.
    pub(super) urgent: Option<u64>,
    /// Saves that are due for the bucket and not decided yet.
    pub(super) saves: BTreeMap<u64, Save>,
    /// Steps that were chosen, perhaps under an earlier owner. If no record says what became of one,
    /// the bucket is asked.
    pub(super) doubtful: BTreeSet<u64>,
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
    /// The newest step whose upload has ended, until the leader has deleted old checkpoints after it.
    pub(super) collect_after: Option<u64>,
    /// Since when the bucket has not answered, and why; `None` if it answers.
    pub(super) trouble: Option<(Duration, String)>,
}

impl BucketProgress {
    /// The state of the uploads for status reports.
    pub(super) fn view(&self, clock: Duration) -> ToBucket {
        let trouble = self.trouble.as_ref();
        ToBucket {
            sealed: self.ledger.sealed(),
            sending: self.now.as_ref().map(|now| now.step),
            next: self.ledger.newest_waiting(),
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

    /// Whether the last choice is long enough ago for a schedule of one upload in so many `minutes`.
    pub(super) fn is_time(&self, minutes: Option<u64>, now: Duration) -> bool {
        let since = self.chosen_at.map(|at| now.saturating_sub(at));
        match minutes {
            Some(minutes) => since.is_none_or(|since| since.as_secs() >= 60 * minutes),
            None => true,
        }
    }
}
