//! Finds the shard of the chosen step that a rank restores: on this node, on other nodes, or in the
//! bucket.
//!
//! # Invariants
//!
//! - A saving rank that finds no good copy anywhere marks the shard in `bad/`. If it finds one, it
//!   writes no mark.
//! - The bucket is read only if neither this node nor another one has the shard.
//! - A rank asks the bucket for a shard by name, and does not read the seal. The leader has compared the seal
//!   with the manifests that only the bucket has.
//! - If each node has its own disk, a checkpoint that is being deleted on one of them still counts
//!   elsewhere. An agent may begin to delete it while the leader of a new start chooses it.
//! - With agents, the agent of the shard's own rank reads it from the bucket, and the others fetch it
//!   from that agent. The leader waits for no other rank, and nobody waits for a rank that the job lacks.
//! - So the leader reads the shards with its replicated tensors itself, and their ranks fetch them from the
//!   leader. A rank that does not find its shard there reads the bucket, without a wait.

use std::{sync::Arc, time::Duration};

use super::{
    KnownReplicas,
    fetch::{FetchedFrom, KnownLocations, bring_here, fetch_shard},
};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts},
        survey::{InBucket, has_manifest, mark_bad},
    },
    config::nearest_saver,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    persist::locate::Place,
    restore::{find::Wanted, shard::ShardReader},
    session::context::RankStorage,
    tier::{Tier, TierKind, read_manifest},
};

/// How long to search other nodes for a shard. The leader saw it, so if this agent does not see it,
/// gossip has not found all nodes yet.
const SEEN_WITHIN: Duration = Duration::from_secs(20);

pub(super) fn locate_shard(
    storage: &RankStorage,
    record: &AttemptRecord,
    key: &CheckpointKey,
    seen: &KnownLocations<'_>,
) -> Result<ShardReader> {
    let rank = Rank(nearest_saver(&savers_of(storage, key)?, storage.config.rank));
    let repairs = storage.config.saves() && rank.0 == storage.config.rank;
    let mut own = find_shard_of(storage, record, key, (rank, repairs), seen)?;
    // A rank is in charge of its own shard only. But any rank marks a shard that it cannot restore, because
    // the shard's own rank may never read the lost part.
    let savers = own.savers_of_replicated().into_iter();
    let others = savers.map(|saver| find_shard_of(storage, record, key, (saver, false), seen));
    own.others = others.collect::<Result<_>>()?;
    Ok(own)
}

/// Adds the leader's node as the place of the shards that it is about to read from the bucket for its
/// replicated tensors. This must precede the fetch, during which other ranks begin to read the shards that
/// have no place (`long_fetch`).
pub(super) fn add_leaders_copies(
    storage: &RankStorage,
    record: &AttemptRecord,
    seen: &mut KnownReplicas,
) -> Result<()> {
    let (Some(peers), Some(bucket), Some(parent)) =
        (&storage.peers, &storage.bucket, record.parent)
    else {
        return Ok(());
    };
    if !matches!(record.parent_in_bucket, Some(InBucket::Sealed | InBucket::Complete)) {
        return Ok(());
    }
    let key = parent.key();
    let savers = savers_of(storage, &key)?;
    let is_on_nodes = savers.iter().all(|rank| seen.places.contains_key(rank));
    if is_on_nodes || savers.len() == 1 {
        return Ok(());
    }
    let rank = Rank(nearest_saver(&savers, storage.config.rank));
    let (manifest, _) = read_manifest(&**bucket, &key, rank, None)?;
    let here = (peers.network.me(), TierKind::Ram);
    for tensor in manifest.replicated.iter().flat_map(|table| &table.tensors) {
        seen.places.entry(tensor.saver).or_insert_with(|| vec![here.clone()]);
    }
    Ok(())
}

/// The ranks that saved a checkpoint, from the record of its attempt. Other ranks may save now.
pub(super) fn savers_of(storage: &RankStorage, key: &CheckpointKey) -> Result<Vec<u32>> {
    let savers = |tiers: &[&dyn Tier]| -> Result<Option<Vec<u32>>> {
        Ok(Attempts::load(tiers)?.find_or_rebuild(&key.attempt).map(|record| record.savers))
    };
    // Ask RAM only if the disk has lost the record, because RAM may not answer.
    let found = match savers(&[&*storage.disk])? {
        Some(found) => Some(found),
        None => savers(&[&*storage.ram])?,
    };
    found.ok_or_else(|| Error::NotFound {
        what: format!(
            "the metadata file of job launch (attempt) {}, which saved {},",
            key.attempt.number, key.step
        ),
    })
}

/// Finds the shard of one rank on this node. If it is not here, fetches it from other nodes. If they do
/// not have it either, reads it from the bucket.
fn find_shard_of(
    storage: &RankStorage,
    record: &AttemptRecord,
    key: &CheckpointKey,
    (rank, repairs): (Rank, bool),
    seen: &KnownLocations<'_>,
) -> Result<ShardReader> {
    let near = [&storage.ram, &storage.disk];
    let find =
        |tiers: &[&Arc<dyn Tier>]| find_shard_in(storage, record, key, (rank, repairs), tiers);
    let is_lost = |found: &Result<ShardReader>| {
        matches!(found, Err(Error::Lost { .. } | Error::NotFound { .. }))
    };
    let mut found = find(&near);
    let mut fetch_error = None;
    if let Some(peers) = storage.peers.as_ref().filter(|_| is_lost(&found)) {
        let patience = patience(storage, key, rank);
        match fetch_shard(storage, peers, record, (key, rank), seen, patience) {
            Ok(true) => found = find(&near),
            Ok(false) => {}
            Err(e @ Error::Lost { .. }) => found = Err(e),
            Err(e) => fetch_error = Some(e),
        }
    }
    if let Some(bucket) = storage.bucket.as_ref().filter(|_| is_lost(&found)) {
        found = find(&[&storage.ram, &storage.disk, bucket])
            .or_else(|e| if e.is_not_found() { found } else { Err(e) });
        if storage.is_hosted
            && let Ok(there) = &found
        {
            // If the shard turns out to be damaged during this copy, it is lost, and is marked below.
            found = bring_here(storage, (record, seen), there, FetchedFrom::Bucket)
                .and_then(|()| find(&near));
        }
    }
    if let Some(e) = fetch_error {
        if is_lost(&found) {
            return Err(e); // Another node may have a good copy.
        }
        tracing::warn!("{key}, {rank}: could not fetch a replica from other nodes: {}", e.chain());
    }
    if matches!(found, Err(Error::Lost { .. })) && storage.config.saves() {
        mark_bad((&*storage.disk, storage.bucket.as_deref()), &storage.event_log, key, rank);
    }
    let reads_bucket = storage.bucket.is_some() && !storage.is_hosted;
    let more_copies =
        reads_bucket.then(|| storage.locator(record.run_id, key).later(rank, Place::Bucket));
    found.map(|found| ShardReader { more_copies, ..found })
}

/// How long to ask other nodes for a shard.
fn patience(storage: &RankStorage, key: &CheckpointKey, rank: Rank) -> Duration {
    let in_bucket = |bucket: &Arc<dyn Tier>| has_manifest(&**bucket, key, rank).unwrap_or(false);
    if !storage.bucket.as_ref().is_some_and(in_bucket) {
        SEEN_WITHIN.min(storage.config.attempt_wait)
    } else if rank.0 == storage.config.rank {
        // Ask once, because the bucket has the shard anyway.
        Duration::ZERO
    } else if storage.config.leads() || rank.0 >= storage.config.world {
        // Nobody else will fetch it now: the other ranks start only after the leader has found its shards,
        // and a smaller job lacks the shard's rank.
        Duration::ZERO
    } else {
        // The agent of the shard's own rank will soon have it from the bucket.
        storage.config.attempt_wait
    }
}

pub(super) fn find_shard_in(
    storage: &RankStorage,
    record: &AttemptRecord,
    key: &CheckpointKey,
    (rank, repairs): (Rank, bool),
    among: &[&Arc<dyn Tier>],
) -> Result<ShardReader> {
    let mut found = Wanted(key, rank, Some(&record.run_id)).find(among.iter().copied().cloned())?;
    let is_elsewhere = storage.is_spread() || record.parent_in_bucket == Some(InBucket::Sealed);
    let is_deleted = found.deleted_in.iter().any(|kind| match kind {
        TierKind::Object => found.good.is_empty(),
        _ => !is_elsewhere,
    });
    match found.silent.take() {
        // The silent tier may have a good copy, so mark nothing as bad.
        Some(e) if is_deleted || found.good.is_empty() => return Err(e),
        Some(e) => {
            let text =
                format!("a tier does not answer, so the restore reads another one: {}", e.chain());
            storage.event_log.warn("tier_silent", Some(key.step.0), text);
        }
        None => {}
    }
    if is_deleted || !found.has_checkpoint {
        return Err(Error::NotFound {
            what: format!("{key}, which {} resumes from,", record.attempt),
        });
    }
    Ok(ShardReader { repairs, marks: storage.config.saves(), ..found.require(&storage.event_log)? })
}
