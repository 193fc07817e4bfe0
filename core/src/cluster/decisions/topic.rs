//! What the ranks decide and report, under which name it is stored, and when it is deleted.
//! ARCHITECTURE.md draws how the decisions about one step follow each other.
//!
//! # Invariants
//!
//! - The names never change, because they are stored, and a restarted agent reads them.

use std::{fmt::Display, ops::Deref};

use super::{Lane, RankProgress};

/// A kind of decision or report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// Whether a step is due by the clock.
    Due,
    /// Whether a step is saved, or skipped for lack of a slot.
    Saving,
    /// One rank's shard of a step has got this far.
    Report(RankProgress),
    /// The digest of one rank's replicated tensors at a step.
    Digest,
    /// Whether a step became complete in RAM.
    InRam,
    /// Whether a lane takes a step or skips it.
    Chosen(Lane),
    ChosenForPeers,
    Sealed,
    /// All ranks have a step on their own disks, and it waits for its disk replicas.
    Unreplicated,
    FailedOnDisk,
    /// Whether a step became complete on other nodes.
    OnPeers,
    /// Whether a step became complete in the bucket.
    InBucket,
    /// Some rank's weights at a step have NaN or infinity.
    NonFinite,
    /// No lane may skip a step.
    Mark,
    /// The checkpoints up to a step that retention keeps whatever their age.
    Retained,
    /// What is left to do for a step of an earlier start.
    Backlog,
    /// One rank has closed.
    Closed,
    /// The step after which the job stops.
    Stop,
    /// The checkpoint of another run that this one begins with.
    Init,
    /// Not all ranks of a shared directory are on the leader's node.
    SeveralNodes,
    /// Some rank still moves bytes of a step towards this goal.
    Heartbeat(RankProgress),
    /// Some rank has restored its shard from a certain tier.
    RestoreSource,
    /// A plan of the automatic schedule, by its number.
    Plan,
    /// The intervals that the leader has chosen for that schedule.
    Intervals,
    /// The training that earlier starts have lost, from which the timers of that schedule continue.
    LostWork,
    /// A saving rank has closed after its restore failed, so no step will be complete.
    Refusal,
    /// A rank has died or failed, so ranks that wait for it need not outlive a SIGTERM.
    Loss,
}

/// What has to get past a step before its decisions are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    /// The disk lane, by a seal or by many failures.
    Disk,
    /// A seal on disk.
    Seal,
    Peers,
    Bucket,
    /// The last lane that the run has.
    AllLanes,
    /// Nothing: the next start deletes them.
    Attempt,
}

/// Each topic with the first word of its names.
const TOPICS: [(Topic, &str, Expiry); 34] = [
    (Topic::Due, "due", Expiry::Disk),
    (Topic::Saving, "save", Expiry::Disk),
    (Topic::Report(RankProgress::InRam), "inram", Expiry::Disk),
    (Topic::Digest, "alike", Expiry::Disk),
    (Topic::InRam, "ram", Expiry::Disk),
    (Topic::Chosen(Lane::Disk), "carry", Expiry::Disk),
    (Topic::Report(RankProgress::OnDisk), "ondisk", Expiry::Disk),
    (Topic::FailedOnDisk, "gaveup", Expiry::Disk),
    (Topic::Sealed, "sealed", Expiry::Seal),
    (Topic::NonFinite, "nonfinite", Expiry::Seal),
    (Topic::Retained, "stays", Expiry::Seal),
    (Topic::ChosenForPeers, "copy", Expiry::Peers),
    (Topic::Report(RankProgress::Held), "held", Expiry::Peers),
    (Topic::OnPeers, "peers", Expiry::Peers),
    (Topic::Chosen(Lane::Bucket), "send", Expiry::Bucket),
    (Topic::Report(RankProgress::InBucket), "inbucket", Expiry::Bucket),
    (Topic::InBucket, "bucket", Expiry::Bucket),
    (Topic::Mark, "keep", Expiry::AllLanes),
    (Topic::Backlog, "backlog", Expiry::Attempt),
    (Topic::Closed, "bye", Expiry::Attempt),
    (Topic::Stop, "stop", Expiry::Attempt),
    (Topic::Init, "init", Expiry::Attempt),
    (Topic::SeveralNodes, "nodes", Expiry::Attempt),
    (Topic::Heartbeat(RankProgress::OnDisk), "writing", Expiry::Disk),
    (Topic::Heartbeat(RankProgress::Held), "replicating", Expiry::Peers),
    (Topic::Heartbeat(RankProgress::InBucket), "uploading", Expiry::Bucket),
    (Topic::Heartbeat(RankProgress::InRam), "queued", Expiry::Disk),
    (Topic::RestoreSource, "source", Expiry::Attempt),
    (Topic::Plan, "plan", Expiry::Attempt),
    (Topic::Intervals, "intervals", Expiry::Attempt),
    (Topic::Refusal, "refusal", Expiry::Attempt),
    (Topic::LostWork, "lostwork", Expiry::Attempt),
    (Topic::Loss, "loss", Expiry::Attempt),
    (Topic::Unreplicated, "unreplicated", Expiry::Seal),
];

/// The name of a decision or report: `<topic>[-<step>][-<detail>]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name(String);

impl Name {
    pub(super) fn with(&self, detail: impl Display) -> Self {
        Self(format!("{}-{detail}", self.0))
    }
}

impl Deref for Name {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

fn row_of(name: &str) -> Option<&'static (Topic, &'static str, Expiry)> {
    let word = name.split('-').next()?;
    TOPICS.iter().find(|row| row.1 == word)
}

impl Topic {
    /// Whether training waits while a rank records this, and can go on without the answer.
    pub(super) fn delays_training(self) -> bool {
        matches!(self, Self::Due | Self::Saving | Self::Plan | Self::Chosen(_) | Self::Heartbeat(_))
    }

    /// `None` for a name of a newer release.
    pub(super) fn of(name: &str) -> Option<Self> {
        row_of(name).map(|row| row.0)
    }

    pub(super) fn name(self) -> Name {
        Name(TOPICS.iter().filter(|row| row.0 == self).map(|row| row.1).collect())
    }

    pub(super) fn at(self, step: u64) -> Name {
        self.name().with(format_args!("{step:020}"))
    }

    /// Whether it goes from a rank to the leader, so that other agents do not receive it.
    pub(super) fn is_report(self) -> bool {
        matches!(self, Self::Report(_) | Self::Digest | Self::Closed)
    }
}

/// The step in a name, and what follows it.
pub(super) fn step_of(name: &str) -> Option<(u64, &str)> {
    let mut parts = name.splitn(3, '-').skip(1);
    Some((parts.next()?.parse().ok()?, parts.next().unwrap_or_default()))
}

/// Whether `name` is not needed any more, now that `passed` have got to `step`.
pub(super) fn has_expired(name: &str, passed: &[Expiry], step: u64) -> bool {
    row_of(name).is_some_and(|row| passed.contains(&row.2))
        && step_of(name).is_some_and(|(own, _)| own < step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_rank_coordination_files_match_earlier_releases() {
        let words = TOPICS.map(|row| row.0.name().0).join(" ");
        let released = "due save inram alike ram carry ondisk gaveup sealed nonfinite stays copy held peers \
                        send inbucket bucket keep backlog bye stop init nodes writing replicating \
                        uploading queued source plan intervals refusal lostwork loss \
                        unreplicated";
        assert_eq!(words, released);
        let name = Topic::Report(RankProgress::Held).at(7).with(3);
        assert_eq!((&*name, step_of(&name)), ("held-00000000000000000007-3", Some((7, "3"))));
        assert!(has_expired(&name, &[Expiry::Peers], 8));
        assert!(
            !has_expired(&name, &[Expiry::Peers], 7) && !has_expired(&name, &[Expiry::Disk], 8)
        );
    }
}
