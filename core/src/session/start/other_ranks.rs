//! Other ranks' shards of the checkpoint that an attempt resumes from. A trainer needs them if its
//! tensors are sharded in another way than when they were saved. It gets the manifests first, and a
//! payload only when it reads that shard.
//!
//! # Invariants
//!
//! - A search changes nothing. It writes no mark and repairs nothing.
//! - A payload that is copied to this node has no name there. So nobody finds it, or counts it as a
//!   copy.

use std::{cell::OnceCell, collections::BTreeMap, sync::Arc};

use super::{
    fetch::from_parity,
    fetch_progress::rank_meter,
    locate::find_shard_in,
    shared_copy::{put, take_turn},
};
use crate::{
    catalog::{attempt::AttemptRecord, commit::TierListing},
    cluster::{
        inventory::Inventory,
        remote_tier::{PeerTier, list_all},
        shared_fetch::SharedFetch,
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{Id, Rank},
    restore::find::Wanted,
    restore::shard::ShardReader,
    session::context::RankStorage,
    tier::{Source, Tier, TierKind},
};

/// Where another rank's shard is.
pub(crate) enum ShardLocation {
    /// In files of this node.
    Here(Box<ShardReader>),
    /// On other nodes or in the bucket. Contains the shard's manifest.
    Elsewhere(Vec<u8>),
}

/// Finds the shards of `ranks`, in the same order.
///
/// # Errors
/// A shard is neither on a node that answers nor in the bucket.
pub(crate) fn find_others(
    storage: &RankStorage,
    record: &AttemptRecord,
    key: &CheckpointKey,
    ranks: &[Rank],
) -> Result<Vec<ShardLocation>> {
    let mut found: BTreeMap<Rank, ShardLocation> = BTreeMap::new();
    let mut missing = Vec::new();
    for rank in ranks {
        match shard_here(storage, record, key, *rank) {
            Ok(shard) => drop(found.insert(*rank, ShardLocation::Here(Box::new(shard)))),
            Err(e) if is_elsewhere(&e) => missing.push(*rank),
            Err(e) => return Err(e),
        }
    }
    if !missing.is_empty() {
        let far = OtherNodes::find(storage, key)?;
        for rank in missing {
            let manifest = far.shard(storage, record, key, rank)?.manifest_bytes().to_vec();
            found.insert(rank, ShardLocation::Elsewhere(manifest));
        }
    }
    let known = ranks.iter().filter_map(|rank| found.remove(rank)).collect::<Vec<_>>();
    Ok(known)
}

/// Opens the payload of one of these shards as a file of this node. A payload from elsewhere is copied
/// to a file whose name is deleted after opening, and which the ranks of this node share. Its memory is freed
/// when all readers have closed it, and have dropped the [`SharedFetch`] that `keep` gets.
///
/// # Errors
/// The shard was not found, or this node has no room for it.
pub(crate) fn open(
    storage: &RankStorage,
    record: &AttemptRecord,
    key: &CheckpointKey,
    rank: Rank,
    keep: impl FnOnce(Arc<SharedFetch>),
) -> Result<Arc<dyn Source>> {
    match shard_here(storage, record, key, rank) {
        Ok(shard) => return shard.open_first().map(Arc::from),
        Err(e) if is_elsewhere(&e) => {}
        Err(e) => return Err(e),
    }
    let fetch = SharedFetch::join(storage.ram.address(), &key.manifest(rank));
    keep(fetch.clone());
    let mut copy = take_turn(storage, &fetch)?;
    if let Some(source) = &*copy {
        return Ok(source.clone());
    }
    let there = OtherNodes::find(storage, key)?.shard(storage, record, key, rank)?;
    let name = format!("_brought/{}-{}", Id::random()?, there.manifest().payload.file);
    let meter = rank_meter(storage, record.attempt, key.step.0, there.manifest().payload.length);
    let fetched = put(storage, &fetch, &name, &there, &|bytes| _ = meter(bytes))
        .and_then(|_| storage.ram.open(&name));
    let gone = storage.ram.delete(&name);
    let source = fetched?;
    gone.map(|()| copy.insert(source.into()).clone())
}

/// The copies of a rank's shard that this node has.
pub(crate) fn shard_here(
    storage: &RankStorage,
    record: &AttemptRecord,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<ShardReader> {
    find_shard_in(storage, record, key, (rank, false), &[&storage.ram, &storage.disk])
}

fn is_elsewhere(error: &Error) -> bool {
    matches!(error, Error::Lost { .. } | Error::NotFound { .. })
}

fn nowhere(key: &CheckpointKey, rank: Rank) -> Error {
    let why = "neither the bucket nor any node that answers has the shard".into();
    Error::Lost { step: key.step, rank, why }
}

/// The tiers of the other nodes, listed once for all ranks.
struct OtherNodes {
    remotes: Vec<Arc<PeerTier>>,
    listings: Vec<TierListing>,
    /// Taken when the first shard has to come from parity.
    inventory: OnceCell<Arc<Inventory>>,
}

impl OtherNodes {
    fn find(storage: &RankStorage, key: &CheckpointKey) -> Result<Self> {
        let remotes = storage.peers.as_ref().map_or_else(Vec::new, |peers| list_all(peers).0);
        let listings =
            remotes.iter().map(|tier| TierListing::of(&**tier, key)).collect::<Result<_>>()?;
        Ok(Self { remotes, inventory: OnceCell::new(), listings })
    }

    fn shard(
        &self,
        storage: &RankStorage,
        record: &AttemptRecord,
        key: &CheckpointKey,
        rank: Rank,
    ) -> Result<ShardReader> {
        let having =
            self.remotes.iter().zip(&self.listings).filter(|(_, listing)| listing.has(rank));
        let holders = Vec::from_iter(having.map(|(tier, _)| tier.clone()));
        let wanted = Wanted(key, rank, Some(&record.run_id));
        let mut found = wanted.find_on(&holders)?;
        if found.good.is_empty() {
            // Parity is of no use unless some node has a shard.
            let has_any = self.listings.iter().any(|listing| !listing.manifests.is_empty());
            if let Some(peers) = storage.peers.as_ref().filter(|_| has_any) {
                let inventory = self.inventory.get_or_init(|| Inventory::of_others(peers).0);
                if let Some(rebuilt) = from_parity(inventory, wanted)?.reader(&storage.event_log)? {
                    return Ok(rebuilt);
                }
            }
            let Some(bucket) = &storage.bucket else { return Err(nowhere(key, rank)) };
            return find_shard_in(storage, record, key, (rank, false), &[bucket]);
        }
        // The first copy is read, so start at a random one of those in RAM.
        let in_ram =
            found.good.iter().take_while(|copy| holders[copy.tier].kind == TierKind::Ram).count();
        found.good[..in_ram].rotate_left(usize::from(storage.nonce.0[0]) % in_ram.max(1));
        found.require(&storage.event_log)
    }
}
