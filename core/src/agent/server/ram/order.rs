//! The eviction order: why something in RAM may go, the cheapest loss first.
//!
//! # Invariants
//!
//! - Two nodes never both free a shard because the other one has it. A copy in RAM counts only on the node
//!   that runs the rank now, or on the node that this copy came from.
//! - The step that a resume would choose never loses its last copy.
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
    /// The disk of a live node has this shard.
    OnDisk,
    /// A newer start has resumed from an older step, or has started over.
    Abandoned,
    /// Another node has this shard in RAM, and keeps it.
    Duplicate,
    /// The attempt records and marks of a run that has nothing else here. A reboot deletes them too.
    Records,
    /// It protects a restarted job until the step that it resumed from has its replicas or parity again.
    Fallback,
    /// A live job's replica of an earlier start's step, which a disk has or a newer step has replaced.
    Resumed,
    /// A kept step that a restarted job has not written to disk yet. It goes to this node's disk first.
    Kept,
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
        matches!(self, Self::Abandoned | Self::Fallback | Self::Kept)
    }

    /// The place of a live job's replica of an earlier start's step, if that job needs the memory. `None`: it
    /// stays. A copy in RAM does not count, because the node of an adopted shard may free its own.
    pub(super) fn of_live_replica(self, is_parent: bool) -> Option<Self> {
        match self {
            _ if self > Self::Abandoned => None,
            _ if is_parent || self == Self::OnDisk => Some(Self::Resumed),
            _ => Some(self),
        }
    }

    /// For messages.
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Empty => "it is not in use",
            Self::Deleted => "the run was deleted",
            Self::Durable => "this step or a newer one is on disk or in the bucket",
            Self::Outdated => "a newer step has replaced it",
            Self::OnDisk => "a disk has it",
            Self::Abandoned => "a newer start of the run did not resume from it",
            Self::Duplicate => "another node has it",
            Self::Records => "the run has no checkpoint on this node",
            Self::Fallback => "the job has restarted, and its new replicas need the memory",
            Self::Resumed => {
                "its job needs the memory, and a disk has it or a newer step has replaced it"
            }
            Self::Kept => "no disk takes this kept step, and a live job needs the memory",
            Self::LastCopy => "no disk and no other node is known to have it",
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
