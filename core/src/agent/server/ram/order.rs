//! The eviction order: why something in RAM may go, the cheapest loss first.
//!
//! # Invariants
//!
//! - Two nodes never both free a shard because the other one has it. A copy in RAM counts only on the node
//!   that runs the rank now, or on the node that sent this copy in the start that saved it.
//! - The step that a resume would choose never loses its last copy.
//! - A kept step, and the step that protects a restarted job, leave a node's RAM only for that node's disk.
//! - An idle run loses no protection: it gives up only what no resume would read from RAM, even after the
//!   loss of a node that is already away.

use std::collections::BTreeSet;

use crate::{catalog::attempt::AttemptRecord, format::paths::CheckpointKey};

/// A place in the eviction order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// A slot without a checkpoint.
    Empty,
    /// The run was deleted.
    Deleted,
    /// The disks of live nodes, or the bucket, have all shards of this step or of a newer one.
    Durable,
    /// A newer step has all its replicas, or a newer start has resumed from one.
    Outdated,
    /// The disk of a live node, or the bucket, has this shard.
    OnDisk,
    /// A newer start has resumed from an older step, or has started over.
    Abandoned,
    /// Another node has this shard in RAM, and keeps it.
    Duplicate,
    /// The attempt records and marks of a run that has nothing else here. A reboot deletes them too.
    Records,
    /// It protects a live job, whose resumed step is also in the bucket or on the disks of two nodes.
    Redundant,
    /// It protects a restarted job until the step that it resumed from has its replicas or parity again.
    Fallback,
    /// It protects a live job until a newer step than the resumed one has its replicas or parity.
    Resumed,
    /// A kept step that a restarted job has not copied to disk or to the bucket yet.
    Kept,
    /// The step that a starting job resumes from. A rank on another node has yet to fetch this shard.
    Unfetched,
    /// Never evicted.
    LastCopy,
}

impl Reason {
    /// Whether an idle run gives this up, although nobody needs the memory.
    pub(super) fn goes_when_idle(self) -> bool {
        self <= Self::Durable
    }

    /// Whether the step may be gone for good afterwards, although no newer one is as safe.
    pub(super) fn may_lose_step(self) -> bool {
        matches!(self, Self::Abandoned | Self::Fallback)
    }

    /// Whether a shard is written to this node's disk before it is evicted.
    pub(super) fn needs_disk(self) -> bool {
        matches!(self, Self::Fallback | Self::Resumed | Self::Kept | Self::Unfetched)
    }

    /// For messages: why it goes or, from `Resumed` on, why it stays.
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Empty => "it is not in use",
            Self::Deleted => "the run was deleted",
            Self::Durable => "this step or a newer one is on disk or in the bucket",
            Self::Outdated => "a newer step has replaced it",
            Self::OnDisk => "a disk or the bucket has it",
            Self::Abandoned => "a newer start of the run did not resume from it",
            Self::Duplicate => "another node has it",
            Self::Records => "the run has no checkpoint on this node",
            Self::Redundant => "the bucket or the disks of two nodes have it",
            Self::Fallback => {
                "the restarted job has a newer step or newer parity, and needs the memory"
            }
            Self::Resumed => "it protects a restarted job against the loss of a node",
            Self::Kept => "it may be the last copy of a kept step (pinned, best or keep_every)",
            Self::Unfetched | Self::LastCopy => "no disk and no other node is known to have it",
        }
    }
}

/// Orders checkpoints by when they were saved.
pub(super) fn age(key: &CheckpointKey) -> (u32, u64) {
    (key.attempt.number, key.step.0)
}

/// What has become of a run's steps.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The newest attempt that this node knows.
    pub(super) newest: Option<AttemptRecord>,
    /// Checkpoints of which all shards had their replicas.
    pub(super) protected: BTreeSet<CheckpointKey>,
}

impl History {
    pub(super) fn number(&self) -> u32 {
        self.newest.as_ref().map_or(0, |newest| newest.attempt.number)
    }

    /// The checkpoint that the newest attempt resumed from.
    pub(super) fn parent(&self) -> Option<CheckpointKey> {
        Some(self.newest.as_ref()?.parent?.key())
    }

    /// Whether the newest attempt would resume from `key` after the loss of a node, although an earlier one
    /// has saved it.
    pub(super) fn relies_on(&self, key: &CheckpointKey) -> bool {
        match self.replaces(key) {
            None => self.parent().as_ref() == Some(key),
            Some(reason) => reason == Reason::Fallback,
        }
    }

    /// Why the run has no more use for `key`. `None`: a resume may choose it.
    pub(super) fn replaces(&self, key: &CheckpointKey) -> Option<Reason> {
        let mut current = self.protected.iter().filter(|new| new.attempt.number >= self.number());
        if current.any(|new| age(key) < age(new)) {
            return Some(Reason::Outdated);
        }
        // A record that withdraws a rollback abandons nothing.
        let newest = self.newest.as_ref().filter(|newest| newest.withdraws.is_none())?;
        if key.attempt.number >= newest.attempt.number {
            return None;
        }
        match self.parent() {
            Some(parent) if parent == *key => None,
            Some(parent) if age(key) < age(&parent) => {
                let newest_protected = self.protected.iter().max_by_key(|key| age(key));
                Some(if newest_protected == Some(key) {
                    Reason::Fallback
                } else {
                    Reason::Outdated
                })
            }
            _ => Some(Reason::Abandoned),
        }
    }
}
