//! Shows the readers of a rank the whole step that it has resumed from.
//!
//! On nodes that share only a folder, each rank may have restored its shard from its own RAM
//! (`session::start::rescue`). Whoever needs more than that waits here until the folder has the step.

use std::{
    fmt,
    sync::{Arc, Once, Weak},
};

use crate::{
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    restore::{reader::Reader, shard::OtherShards},
    session::Session,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind},
};

fn wait(owner: &Weak<dyn Session>) -> Result<()> {
    owner.upgrade().map_or(Ok(()), |owner| owner.wait_for_resumed())
}

/// Finds other ranks' shards of the resumed checkpoint `key`.
pub(super) fn other_shards(owner: &Arc<dyn Session>, key: &CheckpointKey) -> OtherShards {
    let reader = Reader::of(owner.tiers());
    let owner = Arc::downgrade(owner);
    let key = key.clone();
    OtherShards::new(move |ranks| {
        if !ranks.is_empty() {
            wait(&owner)?;
        }
        reader.shards(&key, ranks)
    })
}

/// The tiers of `owner`, whose disk waits before it first lists its steps.
pub(super) fn tiers(owner: &Arc<dyn Session>) -> Vec<Arc<dyn Tier>> {
    let wrap = |tier: Arc<dyn Tier>| match tier.kind() {
        TierKind::Disk => {
            Arc::new(WaitingDisk { tier, owner: Arc::downgrade(owner), waited: Once::new() })
        }
        _ => tier,
    };
    owner.tiers().into_iter().map(wrap).collect()
}

struct WaitingDisk {
    tier: Arc<dyn Tier>,
    owner: Weak<dyn Session>,
    waited: Once,
}

impl fmt::Debug for WaitingDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tier.fmt(f)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Tier for WaitingDisk {
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        if dir.is_empty() {
            // A copy that fails is logged, and hides no other step.
            self.waited.call_once(|| drop(wait(&self.owner)));
        }
        self.tier.list(dir)
    }
    fn kind(&self) -> TierKind {
        self.tier.kind()
    }
    fn set_shared(&self) {
        self.tier.set_shared();
    }
    fn is_shared(&self) -> bool {
        self.tier.is_shared()
    }
    fn address(&self) -> String {
        self.tier.address()
    }
    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        self.tier.put(name, payload)
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.tier.create(name, bytes)
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.tier.create_unsynced(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.tier.open(name)
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.tier.check_shards(key, ranks)
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        self.tier.list_flat(dir, max)
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.tier.confirm(dir)
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.tier.delete(name)
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        self.tier.delete_all(names)
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.tier.repair(name, offset, bytes)
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.tier.retire(name)
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.tier.sweep(stays)
    }
}
