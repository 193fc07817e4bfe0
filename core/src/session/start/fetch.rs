//! Fetches a shard that this node lacks from other nodes or from the bucket, into a slot of this node.
//! Then it is restored like any other shard.
//!
//! # Invariants
//!
//! - A fetch may outlive its session. Then it publishes nothing, and its slot has no name any more, so the
//!   rank's next session does not find a slot that is still written to.
//! - A kept step that is not in its tier yet gives up its slot only after this node's disk has the shard.

use std::{collections::BTreeSet, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{AGAIN, KnownReplicas, fetch_progress, shared_copy::publish_copy};
use crate::{
    catalog::{
        attempt::AttemptRecord,
        commit::{TierListing, publish_shard},
    },
    cluster::{IncomingShard, Peers, decisions::Decisions, fetch::fetch},
    config::redundancy::Redundancy,
    error::{Error, ErrorKind, Result},
    format::{manifest::ShardManifest, paths::CheckpointKey},
    ids::Rank,
    persist::{
        locate::{Holder, Locator, Place, ask_holders},
        only_slot::refusal,
    },
    restore::{
        copy::spill_shard,
        shard::{READERS, ShardReader},
    },
    session::context::RankStorage,
    tier::{
        Payload,
        memory::{
            budget::await_room,
            slot::{Slot, SlotPayload},
            slots::{Memory, SlotGuard},
            write_payload,
        },
        payload::ObservedPayload,
    },
    util::{backoff::Backoff, clock::Deadline, events::add, notify::locked},
};

/// The pause before all nodes are asked again.
const PAUSE: Backoff = Backoff::new(AGAIN, Duration::from_secs(4));

/// How often a shard is rebuilt from parity while the other shards of its group change their nodes.
const REBUILDS_MAX: u32 = 8;

/// Who knows where the shards of the chosen step are.
pub(super) enum KnownLocations<'a> {
    /// This rank, because it is the leader and has seen them.
    Here(&'a KnownReplicas),
    /// The leader's agent, on the node with this name. It has reported the places of one rank already.
    Asked(&'a str, (Rank, Vec<Holder>)),
    /// Nobody, because there are no other nodes.
    Nowhere,
}

impl KnownLocations<'_> {
    /// Where other nodes have the shard of `rank`. Empty if that is not known.
    fn places(&self, peers: &Peers, record: &AttemptRecord, rank: Rank) -> Vec<Holder> {
        let mut places = match self {
            Self::Here(elsewhere) => elsewhere.places.get(&rank.0).cloned().unwrap_or_default(),
            Self::Asked(_, (known_rank, places)) if *known_rank == rank => places.clone(),
            Self::Asked(node, _) => ask_holders(peers, node, record.attempt, rank),
            Self::Nowhere => Vec::new(),
        };
        let me = peers.network.me();
        places.retain(|(node, _)| *node != me); // This node was searched before.
        places
    }

    /// Whether `key` may be a kept step that the attempt `record` still has to copy to disk or to the bucket.
    fn may_be_kept(
        &self,
        storage: &RankStorage,
        record: &AttemptRecord,
        key: &CheckpointKey,
    ) -> bool {
        let step = key.step.0;
        match (self, &storage.peers) {
            (Self::Here(seen), _) => seen.backlog.iter().any(|kept| kept.key == *key),
            (Self::Asked(node, _), Some(peers)) => {
                let ask = wire::AskEarlierProgress { attempt: record.attempt.dir(), step };
                match peers.ask(node, Ask::EarlierProgress(ask)) {
                    Ok(Answer::EarlierProgress(progress)) => progress.is_kept,
                    _ => true,
                }
            }
            _ => {
                let backlog =
                    Decisions::new(&storage.config.decisions_root(), &record.attempt, false)
                        .backlog
                        .steps();
                !backlog.is_ok_and(|all| all.iter().all(|(kept, _)| *kept != step))
            }
        }
    }
}

/// The attempt for which a shard is fetched.
pub(super) type Start<'a> = (&'a AttemptRecord, &'a KnownLocations<'a>);

/// Fetches the shard of `rank`. Returns false if no other node has it within `patience`. Asks the nodes
/// that had the shard when the leader chose the step. If that did not help, asks all nodes who has it now.
///
/// # Errors
/// A node that may have the shard does not answer, or this node has no room for it.
pub(super) fn fetch_shard(
    storage: &RankStorage,
    peers: &Peers,
    record: &AttemptRecord,
    (key, rank): (&CheckpointKey, Rank),
    seen: &KnownLocations<'_>,
    patience: Duration,
) -> Result<bool> {
    let deadline = Deadline::after(&*storage.clock, patience);
    let mut pause = PAUSE.min;
    let mut is_first = true;
    let mut rebuilds = 1;
    loop {
        let locator = storage.locator(record.run_id, key);
        let fetch_from = |place| fetch_now(storage, peers, (record, seen), (&locator, rank), place);
        let known = seen.places(peers, record, rank);
        let mut tried = if known.is_empty() { Ok(false) } else { fetch_from(Place::Known(&known)) };
        // If the leader saw the shard nowhere, it is in the bucket. All ranks of a large job would ask all
        // nodes for nothing.
        let is_in_bucket =
            is_first && known.is_empty() && storage.config.redundancy == Redundancy::Copies;
        if !is_in_bucket && !matches!(tried, Ok(true)) {
            tried = fetch_from(Place::AllNodes);
            if !matches!(tried, Ok(true)) {
                let found = locator.copies(rank, Place::Parity);
                tried = match found.and_then(|found| found.reader(&storage.event_log)) {
                    Ok(Some(rebuilt)) => {
                        let from = FetchedFrom::Nodes("the parity of its group");
                        bring_here(storage, (record, seen), &rebuilt, from).map(|()| true)
                    }
                    Ok(None) => tried,
                    Err(e) => Err(e),
                };
                // Other ranks fetch their shards meanwhile, and a node that lacks room then frees its copy.
                let have_shards_moved =
                    matches!(tried, Err(Error::Lost { .. })) && locator.is_outdated();
                if have_shards_moved && rebuilds < REBUILDS_MAX {
                    rebuilds += 1;
                    continue;
                }
            }
        }
        is_first = false;
        match tried {
            Ok(false) if deadline.left(&*storage.clock).is_some() => {}
            Err(e)
                if e.kind() == ErrorKind::Unavailable
                    && deadline.left(&*storage.clock).is_some() =>
            {
                tracing::debug!("{key}: retrying the fetch: {}", e.chain());
            }
            other => return other,
        }
        storage.check_closed()?;
        storage.clock.pause(pause);
        pause = PAUSE.after(pause);
        if TierListing::of(&*storage.ram, key)?.manifests.contains(&rank) {
            return Ok(true); // Another rank of this node has fetched it.
        }
    }
}

/// Where a shard is fetched from.
#[derive(Clone, Copy)]
pub(super) enum FetchedFrom<'a> {
    Bucket,
    /// Other nodes, in words.
    Nodes(&'a str),
}

/// Copies a shard from the bucket or from parity to this node: into a slot if it is this rank's shard, else
/// into a separate file.
///
/// # Errors
/// The source does not answer, the shard is damaged there, or this node has no room for it.
pub(super) fn bring_here(
    storage: &RankStorage,
    start: Start<'_>,
    there: &ShardReader,
    from: FetchedFrom<'_>,
) -> Result<()> {
    let begun = storage.clock.monotonic();
    let key = &there.key;
    let length = there.manifest().payload.length;
    if there.rank.0 == storage.config.rank {
        let slot = acquire(storage, start, key, length)?;
        let moved = meter(storage, start, length);
        let on_block = |_, bytes: &[u8]| {
            moved(bytes.len() as u64);
            Ok(())
        };
        fill(slot.slot(), &ObservedPayload::new(&there.payload(), on_block))?;
        keep(storage, there.manifest(), there.manifest_bytes(), key, slot)?;
    } else if publish_copy(storage, start.0, there, &[], &meter(storage, start, length))? == 0 {
        return Ok(());
    }
    report_fetched(storage, key, length, from, storage.clock.monotonic().saturating_sub(begun));
    Ok(())
}

fn meter<'a>(
    storage: &'a RankStorage,
    (record, seen): Start<'a>,
    total: u64,
) -> impl Fn(u64) + Sync + 'a {
    let seen = if let KnownLocations::Here(seen) = seen { Some(*seen) } else { None };
    fetch_progress::meter(storage, record, seen, total)
}

/// Writes a payload into a slot, several chunks at a time. The payload checks itself while it is read.
pub(super) fn fill(slot: &Slot, payload: &dyn Payload) -> Result<()> {
    write_payload(slot.file(), payload, READERS)
}

/// A slot for this rank's shard of `key`: a free one, or else that of the oldest checkpoint that may go.
fn acquire(
    storage: &RankStorage,
    (record, seen): Start<'_>,
    key: &CheckpointKey,
    len: u64,
) -> Result<SlotGuard> {
    let deadline = Deadline::after(&*storage.clock, storage.config.attempt_wait);
    let take = |old: Option<&CheckpointKey>| {
        await_room((&*storage.clock, &deadline), &|| Ok(()), &|| try_acquire(storage, len, old))
    };
    if let Some(filling) = take(None)? {
        return Ok(filling);
    }
    let rank = Rank(storage.config.rank);
    let spill = |old| {
        if storage.config.is_bucket_only() {
            Err(Error::invalid("the run has no directory on this node's disk"))
        } else {
            spill_shard(storage.ram.clone(), &*storage.disk, old, rank)
        }
    };
    // The resume decision is recorded, so all other checkpoints are older, abandoned or being replaced.
    let held = BTreeSet::from_iter(storage.pool.holds());
    let mut error = Error::Bug("no RAM buffer is free before a restore".into());
    for old in held.iter().filter(|old| *old != key) {
        // It may be the last step with replicas, for which a second slot would have had room.
        // A newer step counts until it is replaced, and counts again if a rollback is withdrawn.
        if storage.config.slots == 1
            && (old.step < key.step || record.replaces || record.rollback)
            && let Err(e) = spill(old)
        {
            if record.replaces && old.step > key.step && e.kind() != ErrorKind::Corrupt {
                return Err(Error::unavailable(refusal(old, &e.chain())));
            }
            tracing::debug!("could not move {old} to disk: {}", e.chain());
        }
        if old.step < key.step
            && seen.may_be_kept(storage, record, old)
            && let Err(e) = spill(old)
        {
            error = Error::invalid(format!(
                "{rank} has no free RAM buffer for {key}, because its buffers may hold the last \
                 copies of kept steps, and {} cannot be written to this node's disk ({}): repair \
                 the run's disk or bucket, or raise `slots`",
                old.step,
                e.chain()
            ));
        } else if let Some(filling) = take(Some(old))? {
            return Ok(filling);
        }
    }
    Err(error)
}

/// A free slot, or else the one that holds `old`.
pub(super) fn try_acquire(
    storage: &RankStorage,
    len: u64,
    old: Option<&CheckpointKey>,
) -> Result<Option<SlotGuard>> {
    let mut fetched_into = locked(&storage.fetched_into);
    storage.check_closed()?;
    let filling = storage.pool.acquire(len, Memory::AsWritten, &|held| Some(held) == old)?;
    *fetched_into = filling.as_ref().map(|filling| filling.slot().path());
    Ok(filling)
}

/// Publishes a fetched slot as this rank's shard of `key`.
pub(super) fn keep(
    storage: &RankStorage,
    manifest: &ShardManifest,
    bytes: &[u8],
    key: &CheckpointKey,
    filling: SlotGuard,
) -> Result<()> {
    let mut fetched_into = locked(&storage.fetched_into);
    storage.check_closed()?;
    *fetched_into = None;
    let identity = &manifest.identity;
    let payload = &manifest.payload;
    let slot = SlotPayload { slot: filling.slot().clone(), len: payload.length };
    // An existing payload of this name has no good manifest, so nobody uses it.
    let name = key.file(&payload.file);
    storage.ram.delete(&key.manifest(Rank(identity.rank)))?;
    storage.ram.delete(&name)?;
    let receipt = storage.ram.put(&name, &slot)?;
    publish_shard(&*storage.ram, identity, bytes, receipt)?;
    storage.pool.hold(filling, key.clone());
    Ok(())
}

/// Counts and logs a fetch.
pub(super) fn report_fetched(
    storage: &RankStorage,
    key: &CheckpointKey,
    bytes: u64,
    from: FetchedFrom<'_>,
    took: Duration,
) {
    let counters = &storage.event_log.counters;
    let (counter, from) = match from {
        FetchedFrom::Bucket => (&counters.object_fetched_bytes, "the bucket"),
        FetchedFrom::Nodes(nodes) => (&counters.peer_fetched_bytes, nodes),
    };
    add(counter, bytes);
    let bytes = crate::tier::memory::budget::human(bytes);
    let text = format!("{}: fetched {bytes} from {from} in {:.2} s", key.step, took.as_secs_f64());
    storage.event_log.info("fetched", Some(key.step.0), text);
}

/// Fetches the shard once, from the nodes in `place`. Fails if none of them has it but some nodes did not
/// answer.
fn fetch_now(
    storage: &RankStorage,
    peers: &Peers,
    start @ (record, _): Start<'_>,
    (locator, rank): (&Locator, Rank),
    place: Place<'_>,
) -> Result<bool> {
    let key = &locator.key;
    let (remotes, silent) = locator.list(rank, place);
    let found = locator.wanted(rank).find_on(&remotes)?;
    for bad in &found.bad {
        let text = format!("{key}: {}", bad.why);
        storage.event_log.warn("damaged_copy", Some(key.step.0), text);
    }
    let Some(there) = found.reader(&storage.event_log)? else {
        return silent.map_or(Ok(false), Err);
    };
    let manifest = there.manifest();
    let bytes = there.manifest_bytes();
    let begun = storage.clock.monotonic();
    let holders: Vec<_> = there.copies.iter().map(|copy| remotes[copy.tier].clone()).collect();
    let from = Vec::from_iter(BTreeSet::from_iter(holders.iter().map(|holder| &*holder.node)));
    let length = manifest.payload.length;
    if rank.0 != storage.config.rank {
        // It gets a separate file, which its own rank frees with the next attempt.
        let fetched = publish_copy(storage, record, &there, &from, &meter(storage, start, length))?;
        add(&storage.event_log.counters.peer_fetched_bytes, fetched);
        return Ok(true);
    }
    let filling = acquire(storage, start, key, length)?;
    let incoming = IncomingShard::new(filling, manifest.clone(), bytes.to_vec(), false);
    // A silent node may have a good copy.
    let fetched = fetch(peers, key, &holders, &incoming, &meter(storage, start, length))
        .map_err(|e| silent.unwrap_or(e))?;
    for why in &fetched.trouble {
        storage.event_log.warn("damaged_copy", Some(key.step.0), format!("{key}: {why}"));
    }
    let filling = incoming
        .take()
        .ok_or_else(|| Error::Bug("the fetch of a checkpoint was completed twice".into()))?;
    keep(storage, manifest, bytes, key, filling)?;
    let took = storage.clock.monotonic().saturating_sub(begun);
    report_fetched(storage, key, length, FetchedFrom::Nodes(&from.join(" and ")), took);
    Ok(true)
}
