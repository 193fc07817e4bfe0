//! Answers the requests of other nodes, and writes their shards to this node's disk.
//!
//! # Invariants
//!
//! - A shard is written from this node's RAM if that has it, and is fetched from the sender otherwise.
//!   No slot is kept for this: if a newer replica overwrites the slot meanwhile, the checksums show it.
//! - Every chunk is checked, and the order of writes and syncs is that of any shard.
//! - A replica is refused if it would take the room that this node's own ranks need for their next steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{
    RunReplicas,
    folder::ranks_in,
    message::{Progress, Purpose, Reply, Request, Store, Summary},
    spawn,
};
use crate::{
    catalog::commit::{TierListing, mark_non_finite},
    cluster::{ANSWER_WITHIN, remote_tier::PeerTier},
    config::retention::{KEEP_ALL, KEEP_LAST_ON_DISK},
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    restore::find::Wanted,
    restore::priority::RESTORES,
    tier::{Tier, TierKind, read_manifest},
    util::{
        clock::{Deadline, SystemClock},
        events::EventLog,
        notify::{Notifier, locked},
        parallel::parallel_map,
    },
};

/// The ranks of a node write their shards at the same time, and their holder has to keep up with them.
const SHARDS_AT_ONCE: usize = 8;

/// The writes that are running, and those whose senders have not asked for the result yet.
#[derive(Debug, Default)]
pub(super) struct Holder(Mutex<BTreeMap<WriteId, Arc<Write>>>);

/// A checkpoint, and the ranks whose shards are written.
type WriteId = (CheckpointKey, BTreeSet<u32>);

#[derive(Debug, Default)]
struct Write {
    bytes: AtomicU64,
    result: OnceLock<Result<()>>,
    ended: Notifier,
}

pub(super) fn answer(run: &Arc<RunReplicas>, from: &str, request: &Request) -> Result<Reply> {
    run.check_running()?;
    if let Some(own) = run.summary_in_memory().filter(|_| request.store.is_none()) {
        return Ok(Reply::Summary(Summary::clone(&own).into(), Progress::Done));
    }
    let deadline = Deadline::after(&SystemClock, ANSWER_WITHIN / 3);
    let folder = &run.folder;
    let theirs = &request.summary;
    if let Some(attempt) = &request.running
        && folder.is_used_by(attempt, from)?
    {
        return Ok(Reply::SharedFolder);
    }
    // Only a job that still runs creates a deleted folder again. A request can outlive its attempt.
    if let Some(saved_in) = folder.was_deleted()
        && request.running.as_ref().map_or(Ok(true), |attempt| folder.is_replaced(attempt))?
    {
        return Ok(Reply::Deleted { saved_in });
    }
    if request.running.is_some() || request.store.is_some() {
        folder.create()?;
        run.repair.was_active(false);
    }
    let mut progress = Progress::Done;
    if folder.record()?.is_some() {
        folder.learn_run(&run.peers, from, theirs)?;
        if !request.is_one_off {
            run.add_peer(from, theirs)?;
        }
        if let Some(store) = &request.store {
            progress = run.holder.store(run, (from, theirs), store, &deadline)?;
        }
        folder.learn_steps(&run.peers, from, theirs)?;
        match &request.store {
            Some(store) => {
                // Before the seal, a rescue that fails would begin again without a pause.
                let is_rescued =
                    store.purpose == Purpose::Rescue && theirs.sealed.contains(&store.key);
                run.repair.was_active(is_rescued);
            }
            None => drop(folder.collect(&[theirs])?),
        }
    }
    Ok(Reply::Summary(folder.summary()?.into(), progress))
}

impl Holder {
    /// Starts to write the shards, unless that has begun, and waits for the result until `deadline`.
    fn store(
        &self,
        run: &Arc<RunReplicas>,
        (from, theirs): (&str, &Summary),
        store: &Store,
        deadline: &Deadline,
    ) -> Result<Progress> {
        let id = (store.key.clone(), store.ranks.clone());
        let write = {
            let mut writes = locked(&self.0);
            writes.retain(|other, write| *other == id || write.result.get().is_none());
            if !writes.contains_key(&id) {
                let write = Arc::new(Write::default());
                writes.insert(id.clone(), write.clone());
                let run = run.clone();
                let from = from.to_owned();
                let store = store.clone();
                let theirs = theirs.clone();
                let spawned = spawn(move || {
                    write
                        .result
                        .get_or_init(|| write_all(&run, (&from, &theirs), &store, &write.bytes));
                    write.ended.notify();
                });
                spawned.inspect_err(|_| drop(writes.remove(&id)))?;
            }
            writes[&id].clone()
        };
        let Some(result) = write.ended.wait_for(&SystemClock, deadline, || write.result.get())
        else {
            return Ok(Progress::Writing(write.bytes.load(Ordering::Relaxed)));
        };
        locked(&self.0).remove(&id);
        match result {
            Ok(()) => Ok(Progress::Done),
            Err(e) if is_bad_source(e) => Ok(Progress::BadSource(e.chain())),
            Err(e) => Err(e.shared()),
        }
    }
}

fn is_bad_source(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound)
}

/// Writes the shards that this disk lacks. One whose source is damaged does not stop the others.
fn write_all(
    run: &RunReplicas,
    (from, theirs): (&str, &Summary),
    store: &Store,
    bytes: &AtomicU64,
) -> Result<()> {
    let disk = &run.folder.disk;
    let key = &store.key;
    let listing = TierListing::of(disk, key)?;
    if listing.deleted {
        return Err(Error::Fenced {
            why: format!("{key} is being deleted on the node that holds its replica"),
        });
    }
    let missing: Vec<u32> = store.ranks.difference(&ranks_in(&listing)).copied().collect();
    if !missing.is_empty() && store.purpose != Purpose::Rescue {
        run.folder.check_room(room_for(run, store)?)?;
    }
    // The marks come first, or retention would take an older step for one that never became complete.
    run.folder.copy_marks(theirs, key)?;
    let written = parallel_map(SHARDS_AT_ONCE, &missing, |rank| {
        let copy = |source: Arc<dyn Tier>| write_shard(run, source, (key, Rank(*rank)), bytes);
        let kind = if theirs.has(key, *rank) { TierKind::Disk } else { TierKind::Ram };
        copy(Arc::new(run.folder.ram())).or_else(|e| {
            if is_bad_source(&e) {
                copy(Arc::new(PeerTier::list_files(&run.peers, from, kind, Some(key))?))
            } else {
                Err(e)
            }
        })
    });
    // If this disk has failed, the sender asks another node. That does not help with a damaged source.
    written.into_iter().filter_map(Result::err).min_by_key(is_bad_source).map_or(Ok(()), Err)?;
    if store.purpose == Purpose::Rescue || !theirs.shards.contains_key(key) {
        for rank in &store.ranks {
            let tensors = read_manifest(disk, key, Rank(*rank), None)?.0.non_finite;
            if !tensors.is_empty() {
                mark_non_finite(disk, key, &tensors)?;
            }
        }
    }
    disk.confirm(&key.dir()) // Another thread may have written a shard a moment ago.
}

/// The bytes that must be free before `store` is written: for it, and for the steps that retention will add.
/// This node's own ranks are assumed to have as many bytes as those of the sender.
fn room_for(run: &RunReplicas, store: &Store) -> Result<u64> {
    let own = run.folder.summary()?;
    let rules = &own.rules;
    if rules.is_forced {
        return Ok(store.bytes);
    }
    let best = rules.best.as_ref().map_or(0, |best| best.count);
    let keeps_all = rules.keep_last >= KEEP_ALL;
    let rotate = if keeps_all { KEEP_LAST_ON_DISK } else { rules.keep_last };
    let most = rotate.saturating_add(best).saturating_add(1);
    // A step that stays for ever makes no room for a later one.
    let pinned = own.pins.pinned();
    let stays = |key: &CheckpointKey| {
        keeps_all
            || pinned.contains(key)
            || rules.keep_every.is_some_and(|every| key.step.0.is_multiple_of(every))
    };
    let rotating = || own.shards.iter().filter(|(key, _)| !stays(key)).map(|(_, ranks)| ranks);
    let copies = rotating().filter(|ranks| store.ranks.is_subset(ranks)).count();
    let others = rotating().filter(|ranks| !ranks.is_subset(&store.ranks)).count();
    let for_own = if own.saved_in >= rules.attempt { most.saturating_sub(others) } else { 0 };
    // A repair takes whatever room is left for replicas, because it writes the newest step first.
    let for_copies =
        if store.purpose == Purpose::Repair { 1 } else { most.saturating_sub(copies).max(1) };
    let steps = for_copies.saturating_add(for_own).min(STEPS_AHEAD_MAX);
    Ok(store.bytes.saturating_mul(steps as u64))
}

/// A huge `keep_last` means "keep everything", and not that the disk must have room for so many steps.
const STEPS_AHEAD_MAX: usize = 32;

/// Copies one shard from `source` to this node's disk. Adds to `bytes` as it goes.
pub(super) fn write_shard(
    run: &RunReplicas,
    source: Arc<dyn Tier>,
    (key, rank): (&CheckpointKey, Rank),
    bytes: &AtomicU64,
) -> Result<()> {
    let is_remote = source.kind() == TierKind::Peer;
    let shard = Wanted(key, rank, None).open(source)?.require(&EventLog::default())?;
    let giving_way = RESTORES.giving_way(Duration::MAX);
    let on_block = |_, block: &[u8]| {
        giving_way.wait(&SystemClock);
        if is_remote {
            run.peers.network.pace(block.len() as u64);
        }
        bytes.fetch_add(block.len() as u64, Ordering::Relaxed);
        run.check_running()
    };
    shard.copy_to(&run.folder.writer()?, on_block)
}
