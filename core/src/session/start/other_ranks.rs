//! Other ranks' shards of the checkpoint that an attempt resumes from. A trainer needs them if its
//! tensors are sharded in another way than when they were saved. It gets the manifests first, and a
//! payload only when it reads that shard.
//!
//! # Invariants
//!
//! - A search changes nothing. It writes no mark and repairs nothing.
//! - A payload that is copied to this node has no name there. So nobody finds it, or counts it as a
//!   copy.

use std::sync::Arc;

use super::{
    fetch_progress::rank_meter,
    locate::find_shard_in,
    shared_copy::{put, take_turn},
};
use crate::{
    catalog::attempt::AttemptRecord,
    cluster::shared_fetch::SharedFetch,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{Id, Rank},
    persist::locate::Place,
    restore::shard::ShardReader,
    session::context::RankStorage,
    tier::Source,
};

/// The bucket comes last, because the shard's own rank may have downloaded it already.
const ELSEWHERE: [Place<'_>; 3] = [Place::AllNodes, Place::Parity, Place::Bucket];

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
    let locator = storage.locator(record.run_id, key);
    let find = |rank: &Rank| match shard_here(storage, record, key, *rank) {
        Ok(shard) => Ok(ShardLocation::Here(Box::new(shard))),
        Err(e) if is_elsewhere(&e) => {
            Ok(ShardLocation::Elsewhere(locator.find(*rank, &ELSEWHERE)?.manifest_bytes().to_vec()))
        }
        Err(e) => Err(e),
    };
    ranks.iter().map(find).collect()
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
    let there = storage.locator(record.run_id, key).find(rank, &ELSEWHERE)?;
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
