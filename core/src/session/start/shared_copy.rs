//! Copies another rank's shard to this node's RAM, once for all its ranks (`cluster::shared_fetch`).
//!
//! # Invariants
//!
//! - A node waits for another one only while that makes progress.
//! - Every chunk is checked against the manifest of the shard's holders, whichever node sends it.

use std::{
    sync::{Arc, MutexGuard, TryLockError, atomic::Ordering},
    time::Duration,
};

use super::{AGAIN, POLL};
use crate::{
    catalog::{attempt::AttemptRecord, commit::publish_shard},
    cluster::{
        remote_tier::PeerTier,
        shared_fetch::{SharedFetch, ask_parent, ask_progress},
    },
    error::Result,
    restore::shard::ShardReader,
    session::context::RankStorage,
    tier::{Receipt, Source, Tier, TierKind, payload::ObservedPayload},
    util::{clock::Deadline, meter::wait_reporter},
};

/// For a smaller shard, waiting for another node takes longer than it saves.
const PASS_ON_BYTES_MIN: u64 = 32 << 20;

/// More holders than this would only make the request for a parent long.
const HOLDERS_MAX: usize = 16;

/// Called with the bytes that have just arrived.
type OnBytes<'a> = &'a (dyn Fn(u64) + Sync);

/// Waits until no other rank of this node works on `fetch`.
pub(super) fn take_turn<'a>(
    storage: &RankStorage,
    fetch: &'a SharedFetch,
) -> Result<MutexGuard<'a, Option<Arc<dyn Source>>>> {
    let mut report = wait_reporter(&*storage.clock, &storage.event_log, "another rank's fetch");
    let mut seen = 0;
    let mut pause = POLL;
    loop {
        match fetch.copy.try_lock() {
            Ok(turn) => return Ok(turn),
            Err(TryLockError::Poisoned(e)) => return Ok(e.into_inner()),
            Err(TryLockError::WouldBlock) => storage.check_closed()?,
        }
        let progress = fetch.progress.load(Ordering::Relaxed);
        if std::mem::replace(&mut seen, progress) != progress {
            report();
        }
        storage.clock.pause(pause);
        pause = AGAIN.min(pause + pause / 8);
    }
}

/// Writes the payload of `shard` to the file `name` in RAM.
pub(super) fn put(
    storage: &RankStorage,
    fetch: &SharedFetch,
    name: &str,
    shard: &ShardReader,
    on_bytes: OnBytes<'_>,
) -> Result<Receipt> {
    let on_block = |_, bytes: &[u8]| {
        fetch.progress.fetch_add(1, Ordering::Relaxed);
        on_bytes(bytes.len() as u64);
        Ok(())
    };
    storage.ram.put(name, &ObservedPayload::new(&shard.payload(), on_block))
}

/// Publishes a copy of `shard`, which the nodes `holders` have. Returns the bytes that this call has fetched.
pub(super) fn publish_copy(
    storage: &RankStorage,
    record: &AttemptRecord,
    shard: &ShardReader,
    holders: &[&str],
    on_bytes: OnBytes<'_>,
) -> Result<u64> {
    let manifest = shard.manifest();
    let name = shard.key.file(&manifest.payload.file);
    let fetch = SharedFetch::join(storage.ram.address(), &name);
    let _turn = take_turn(storage, &fetch)?;
    if !shard.wanted().find([storage.ram.clone()])?.good.is_empty() {
        return Ok(0);
    }
    let from_parent = || {
        let peers =
            storage.peers.as_ref().filter(|_| manifest.payload.length >= PASS_ON_BYTES_MIN)?;
        let roots = &holders[..holders.len().min(HOLDERS_MAX)];
        let parent = ask_parent(peers, record.attempt.number, &name, roots)?;
        wait_for_parent(storage, &fetch, || ask_progress(peers, &parent, &name), on_bytes);
        storage.check_closed().ok()?;
        let tier = PeerTier::list_files(peers, &parent, TierKind::Ram, Some(&shard.key)).ok()?;
        let mut found = shard.wanted().find_on(&[Arc::new(tier)]).ok()?;
        found.good.retain(|copy| copy.bytes.as_slice() == shard.manifest_bytes());
        let passed_on = found.require(&storage.event_log).ok()?;
        put(storage, &fetch, &name, &passed_on, on_bytes)
            .inspect_err(|e| tracing::debug!("could not fetch {name} from {parent}: {}", e.chain()))
            .ok()
    };
    let receipt = match from_parent() {
        Some(receipt) => receipt,
        None => {
            storage.check_closed()?;
            put(storage, &fetch, &name, shard, on_bytes)?
        }
    };
    publish_shard(&*storage.ram, &manifest.identity, shard.manifest_bytes(), receipt)?;
    Ok(manifest.payload.length)
}

/// Returns when the parent's fetch has ended or stalled.
fn wait_for_parent(
    storage: &RankStorage,
    fetch: &SharedFetch,
    parent_progress: impl Fn() -> Option<u64>,
    on_bytes: OnBytes<'_>,
) {
    let clock = &*storage.clock;
    let wait = storage.config.attempt_wait;
    let mut report = wait_reporter(clock, &storage.event_log, "another node's fetch");
    let mut deadline = Deadline::after(clock, wait);
    let mut pause = Duration::from_millis(20);
    while let Some(progress) = parent_progress() {
        if fetch.progress.fetch_max(progress, Ordering::Relaxed) < progress {
            deadline = Deadline::after(clock, wait);
            on_bytes(0); // Keeps the other ranks waiting for this one.
            report();
        }
        if deadline.left(clock).is_none() || storage.check_closed().is_err() {
            return;
        }
        clock.pause(pause);
        pause = AGAIN.min(pause + pause / 8);
    }
}
