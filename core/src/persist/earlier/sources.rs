//! Finds a shard that is not in a slot of this rank, and copies it to this node.
//!
//! # Invariants
//!
//! - This node is searched first, then the nodes on which the leader saw the rank's shard, then the bucket.
//!   All nodes are asked only if none of these has it.
//! - Every chunk is checked when it is copied. No copy is repaired, and none is marked as bad.
//! - The lanes of a rank copy one such shard at a time, so none is written twice.

use crate::{
    catalog::{commit::TierListing, retention::drop_shard},
    cluster::decisions::RankProgress,
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    persist::{
        activity,
        context::PersistContext,
        locate::{Locator, Place, last_seen_on},
    },
    restore::shard::ShardReader,
    tier::Tier,
    util::notify::locked,
};

impl PersistContext {
    /// Begins a search for the shards of `key`.
    pub(in crate::persist) fn locator(&self, key: &CheckpointKey) -> Locator {
        Locator::new(self.sources.clone(), self.record.run_id, key)
    }

    /// The other nodes that had the shard of `rank` when the leader chose the step to resume from.
    pub(in crate::persist) fn last_seen_on(&self, rank: Rank) -> Vec<String> {
        let peers = self.sources.peers.as_ref().filter(|_| self.decisions.is_spread());
        peers.map(|peers| last_seen_on(peers, self.record.attempt, rank)).unwrap_or_default()
    }

    /// Finds a shard, wherever it is.
    ///
    /// # Errors
    /// No tier and no node that answers has a good copy.
    pub(in crate::persist) fn find_shard(
        &self,
        key: &CheckpointKey,
        rank: Rank,
    ) -> Result<ShardReader> {
        let last = locked(&self.earlier.search).clone().filter(|last| last.key == *key);
        let locator = last.unwrap_or_else(|| self.locator(key));
        let mut places = vec![Place::Here];
        places.extend(self.decisions.is_spread().then_some(Place::SeenBy(self.record.attempt)));
        places.extend([Place::Bucket, Place::AllNodes, Place::Parity]);
        let found = locator.find(rank, &places);
        *locked(&self.earlier.search) = found.is_ok().then_some(locator);
        found
    }

    /// Writes a shard to this node's disk, unless it is there.
    pub(in crate::persist) fn copy_to_disk(&self, key: &CheckpointKey, rank: Rank) -> Result<()> {
        let _copying = locked(&self.earlier.copying);
        if TierListing::of(&*self.disk, key)?.has(rank) {
            return Ok(());
        }
        let copy = || self.store(&self.find_shard(key, rank)?, &*self.disk);
        match copy() {
            // Another agent may have moved the shard of a kept step from its RAM to its disk meanwhile.
            Err(_) if self.sources.peers.is_some() && !self.is_parent(key.step.0) => {
                self.lifecycle.check()?;
                *locked(&self.earlier.search) = None;
                copy()
            }
            copied => copied,
        }
    }

    /// The shard on this node. One from elsewhere is copied to disk first, or to RAM if no disk takes it.
    pub(in crate::persist) fn bring_here(
        &self,
        key: &CheckpointKey,
        rank: Rank,
    ) -> Result<ShardReader> {
        let find_here = || self.locator(key).find(rank, &[Place::Here]);
        if let Ok(here) = find_here() {
            return Ok(here);
        }
        if self.is_bucket_only() || self.copy_to_disk(key, rank).is_err() {
            self.lifecycle.check()?;
            let _copying = locked(&self.earlier.copying);
            if find_here().is_err() {
                self.store(&self.find_shard(key, rank)?, &*self.ram)?;
            }
        }
        find_here()
    }

    fn store(&self, shard: &ShardReader, tier: &dyn Tier) -> Result<()> {
        drop_shard(tier, &shard.key, shard.rank)?;
        self.write_shard(shard, tier)
    }

    /// Leaves the files alone that another writer of this shard may have begun.
    pub(in crate::persist) fn write_shard(
        &self,
        shard: &ShardReader,
        tier: &dyn Tier,
    ) -> Result<()> {
        let total = shard.manifest().payload.length;
        let moved = activity::on_block(self, shard.key.step.0, RankProgress::OnDisk, total);
        shard.copy_to(tier, |_, block| moved(block))
    }
}
