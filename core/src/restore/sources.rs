//! Interfaces through which a `ShardReader` reaches what its own copies lack: further copies, repairs by the
//! agent, and a notification when the restore has ended.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::{catalog::copies::ShardCopy, error::Result, ids::Rank, tier::Tier};

/// Finds further copies of a shard on demand, as in a bucket.
#[derive(Clone)]
pub(crate) struct MoreCopies(Arc<FindCopies>);

/// Tiers, and copies whose `tier` is an index into them.
pub(crate) type Copies = (Vec<Arc<dyn Tier>>, Vec<ShardCopy>);

type FindCopies = dyn Fn() -> Result<Copies> + Send + Sync;

impl MoreCopies {
    pub(crate) fn new(look: impl Fn() -> Result<Copies> + Send + Sync + 'static) -> Self {
        Self(Arc::new(look))
    }

    pub(super) fn find(&self) -> Result<Copies> {
        (self.0)()
    }
}

impl std::fmt::Debug for MoreCopies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Further")
    }
}

/// Notifies the owner of the rank, once, that a restore no longer needs its shard: after the read, or when
/// the last `ShardReader` is dropped.
pub(crate) struct RestoreEnd {
    is_reported: AtomicBool,
    callback: Box<dyn Fn() + Send + Sync>,
}

impl RestoreEnd {
    pub(crate) fn new(callback: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { is_reported: AtomicBool::new(false), callback: Box::new(callback) })
    }

    pub(crate) fn report(&self) {
        if !self.is_reported.swap(true, Ordering::AcqRel) {
            (self.callback)();
        }
    }
}

impl Drop for RestoreEnd {
    fn drop(&mut self) {
        self.report();
    }
}

impl std::fmt::Debug for RestoreEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Over").field("is_reported", &self.is_reported).finish_non_exhaustive()
    }
}

/// Repairs copies and marks shards for a process that does not own the rank. The agent does both.
pub(crate) trait RepairService: Send + Sync + std::fmt::Debug {
    /// Repairs the given damaged chunks of each copy, and copies that were bad from the
    /// start. May do nothing.
    fn repair(&self, rank: Rank, damaged: &[BTreeSet<usize>]);
    /// Repairs chunks that no copy on this node has, from replicas on other nodes.
    /// Returns false if that failed.
    fn fetch(&self, rank: Rank, damaged: &[BTreeSet<usize>]) -> bool;
    /// Reports that the shard has no good copy.
    fn lost(&self, rank: Rank);
}
