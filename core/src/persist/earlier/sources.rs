//! Finds a shard that is not in a slot of this rank, and copies it to this node.
//!
//! # Invariants
//!
//! - This node is searched first, then the nodes on which the leader saw the rank's shard, then the bucket.
//!   All nodes are asked only if none of these has it.
//! - Every chunk is checked when it is copied. No copy is repaired, and none is marked as bad.
//! - The lanes of a rank copy one such shard at a time, so none is written twice.

use std::sync::Arc;

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    catalog::{commit::TierListing, retention::drop_shard},
    cluster::decisions::RankProgress,
    cluster::{
        inventory::{Inventory, PeersTier},
        remote_tier::list_places,
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    persist::activity,
    persist::context::PersistContext,
    restore::find::Wanted,
    restore::{priority::RESTORES, shard::ShardReader},
    tier::{Tier, TierKind},
    util::notify::locked,
};

impl PersistContext {
    /// The good copies of a shard in `tiers`. Tiers that do not answer count only if no other has one.
    pub(in crate::persist) fn shard_in(
        &self,
        tiers: impl IntoIterator<Item = Arc<dyn Tier>>,
        key: &CheckpointKey,
        rank: Rank,
    ) -> Result<Option<ShardReader>> {
        Wanted(key, rank, Some(&self.record.run_id)).find(tiers)?.reader(&self.event_log)
    }

    /// The shard in this node's RAM or on its disk.
    pub(in crate::persist) fn shard_here(
        &self,
        key: &CheckpointKey,
        rank: Rank,
    ) -> Result<Option<ShardReader>> {
        self.shard_in([self.ram.clone(), self.disk.clone()], key, rank)
    }

    /// The nodes that had the shard of `rank` of the resumed checkpoint when the leader chose it. Empty if
    /// the leader does not know that.
    pub(in crate::persist) fn last_seen_on(&self, rank: Rank) -> Vec<String> {
        let Some(peers) = self.sources.peers.as_ref().filter(|_| self.decisions.is_spread()) else {
            return Vec::new();
        };
        let ask = Ask::Holders(wire::Holders { attempt: self.record.attempt.dir(), rank: rank.0 });
        let answer = peers.cluster.led(&peers.location).map(|led| peers.ask_leader(&led.node, ask));
        let Some(Ok(Answer::Places(found))) = answer else { return Vec::new() };
        let mut nodes: Vec<String> = found.places.into_iter().map(|place| place.node).collect();
        nodes.sort();
        nodes.dedup();
        nodes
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
        let searches: [&dyn Fn() -> Result<Option<ShardReader>>; 4] = [
            &|| self.shard_here(key, rank),
            &|| self.shard_where_last_seen(key, rank),
            &|| self.shard_in(self.sources.bucket.clone(), key, rank),
            &|| self.shard_on_any_node(key, rank),
        ];
        let why = "no reachable disk, bucket or node has this rank's part of the checkpoint".into();
        let mut error = Error::Lost { step: key.step, rank, why };
        for search in searches {
            match search() {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(e) => error = e,
            }
        }
        Err(error)
    }

    fn shard_where_last_seen(
        &self,
        key: &CheckpointKey,
        rank: Rank,
    ) -> Result<Option<ShardReader>> {
        let Some(peers) = &self.sources.peers else { return Ok(None) };
        let both = |node: String| [(node.clone(), TierKind::Ram), (node, TierKind::Disk)];
        let places: Vec<_> = self.last_seen_on(rank).into_iter().flat_map(both).collect();
        let (tiers, _) = list_places(peers, &places, Some(key));
        self.shard_in(tiers.into_iter().map(|tier| tier as Arc<dyn Tier>), key, rank)
    }

    /// Also finds a shard that only parity can rebuild.
    fn shard_on_any_node(&self, key: &CheckpointKey, rank: Rank) -> Result<Option<ShardReader>> {
        let Some(peers) = &self.sources.peers else { return Ok(None) };
        let mut last = locked(&self.sources.inventory);
        let known = last.take().filter(|(asked_for, _)| asked_for == key);
        let inventory = known.map_or_else(|| Inventory::of_others(peers).0, |(_, all)| all);
        let tiers = PeersTier::both(&inventory).map(|tier| Arc::new(tier) as Arc<dyn Tier>);
        let found = self.shard_in(tiers, key, rank)?;
        *last = found.is_some().then(|| (key.clone(), inventory));
        Ok(found)
    }

    /// Writes a shard to this node's disk, unless it is there.
    pub(in crate::persist) fn copy_to_disk(&self, key: &CheckpointKey, rank: Rank) -> Result<()> {
        let _copying = locked(&self.sources.copying);
        if TierListing::of(&*self.disk, key)?.has(rank) {
            return Ok(());
        }
        let copy = || self.store(&self.find_shard(key, rank)?, &*self.disk);
        match copy() {
            // Another agent may have moved the shard of a kept step from its RAM to its disk meanwhile.
            Err(_) if self.sources.peers.is_some() && !self.is_parent(key.step.0) => {
                self.lifecycle.check()?;
                *locked(&self.sources.inventory) = None;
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
        if let Ok(Some(here)) = self.shard_here(key, rank) {
            return Ok(here);
        }
        if self.is_bucket_only() || self.copy_to_disk(key, rank).is_err() {
            self.lifecycle.check()?;
            self.store(&self.find_shard(key, rank)?, &*self.ram)?;
        }
        let what = format!("the copy of {rank}'s shard of {key} on this node");
        self.shard_here(key, rank)?.ok_or(Error::NotFound { what })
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
        let giving_way = RESTORES.giving_way(self.config.disk_wait);
        let moved = activity::meter(
            self,
            shard.key.step.0,
            RankProgress::OnDisk,
            shard.manifest().payload.length,
        );
        let on_block = |_, bytes: &[u8]| {
            moved(bytes.len() as u64);
            giving_way.wait(&*self.clock);
            self.lifecycle.check()
        };
        shard.copy_to(tier, on_block)
    }
}
