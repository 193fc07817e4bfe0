//! Keeps a long fetch from delaying or failing the other ranks of a start.
//!
//! Ranks join an attempt only after the leader has its shard. If that takes more than a moment, the leader
//! says which checkpoint it fetches, and repeats that while bytes arrive. The other ranks then keep waiting,
//! and fetch their own shards meanwhile.
//!
//! # Invariants
//!
//! - An early fetch takes only a free slot, and publishes it only after the rank has joined an attempt that
//!   resumes from that checkpoint. So the notice of a dead start changes nothing.
//! - If an early fetch fails, the ordinary one follows and reports the error.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{Scope, ScopedJoinHandle},
    time::Duration,
};

use super::{
    fetch::{self, FetchedFrom},
    fetch_progress::rank_meter,
};
use crate::{
    catalog::{attempt::AttemptRecord, survey::has_manifest},
    cluster::{
        Peers, convert,
        start_news::{LeaderFetch, StartNews},
    },
    error::{Error, Result},
    ids::{AttemptRef, Rank},
    persist::locate::Place,
    restore::shard::ShardReader,
    session::context::RankStorage,
    tier::{TierKind, memory::slots::SlotGuard, payload::ObservedPayload},
};

/// A filled slot, its source, and how long that took.
type Filled = (SlotGuard, ShardReader, Duration);

/// The fetch of a rank that waits for the leader. Dropping it cancels the fetch.
pub(super) struct EarlyFetch<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    storage: &'env RankStorage,
    running: Option<(AttemptRef, ScopedJoinHandle<'scope, Result<Option<Filled>>>)>,
    is_cancelled: Arc<AtomicBool>,
}

impl<'scope, 'env> EarlyFetch<'scope, 'env> {
    pub(super) fn new(scope: &'scope Scope<'scope, 'env>, storage: &'env RankStorage) -> Self {
        Self { scope, storage, running: None, is_cancelled: Arc::default() }
    }

    /// Begins the fetch, if the leader has announced its own.
    pub(super) fn poll(&mut self, peers: &Peers) {
        let storage = self.storage;
        if self.running.is_some()
            || self.is_cancelled.load(Ordering::Relaxed)
            || !storage.config.saves()
        {
            return;
        }
        let announced = peers.cluster.with_start_news(&peers.location, |news| match news {
            Some(StartNews::Fetching { until, fetch }) if storage.clock.monotonic() < *until => {
                Some(fetch.clone())
            }
            _ => None,
        });
        let is_ours = |it: &Arc<LeaderFetch>| {
            let is_past = peers
                .cluster
                .led(&peers.location)
                .is_some_and(|led| led.record.attempt.number >= it.attempt.number);
            !is_past && storage.config.attempt_id.is_none_or(|id| id == it.attempt.id)
        };
        if let Some(announced) = announced.filter(is_ours) {
            let attempt = announced.attempt;
            let is_cancelled = self.is_cancelled.clone();
            let work = move || fetch_early(storage, &announced, &is_cancelled);
            let thread = std::thread::Builder::new().name("tierkeep-fetch".into());
            self.running =
                thread.spawn_scoped(self.scope, work).ok().map(|thread| (attempt, thread));
        }
    }

    /// Called after the rank has joined `record`. Waits for the fetch, and publishes its shard.
    pub(super) fn finish(&mut self, record: &AttemptRecord) -> Result<()> {
        let Some((attempt, thread)) = self.running.take() else { return Ok(()) };
        self.is_cancelled.store(attempt != record.attempt, Ordering::Relaxed);
        match thread
            .join()
            .map_err(|_| Error::Bug("a thread that fetches the checkpoint panicked".into()))?
        {
            Ok(Some((slot, there, took))) if attempt == record.attempt => {
                let storage = self.storage;
                let bytes = there.manifest().payload.length;
                fetch::keep(storage, there.manifest(), there.manifest_bytes(), &there.key, slot)?;
                let from = match there.tiers[0].kind() {
                    TierKind::Object => FetchedFrom::Bucket,
                    _ => FetchedFrom::Nodes("other nodes"),
                };
                fetch::report_fetched(storage, &there.key, bytes, from, took);
            }
            Ok(_) => {}
            Err(e) => tracing::debug!("the early fetch failed: {}", e.chain()),
        }
        Ok(())
    }
}

impl Drop for EarlyFetch<'_, '_> {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

fn fetch_early(
    storage: &RankStorage,
    announced: &LeaderFetch,
    is_cancelled: &AtomicBool,
) -> Result<Option<Filled>> {
    let key = &announced.key;
    let rank = Rank(storage.config.rank);
    let begun = storage.clock.monotonic();
    if has_manifest(&*storage.ram, key, rank)? || has_manifest(&*storage.disk, key, rank)? {
        return Ok(None);
    }
    let holders = announced.places.iter().filter(|(of, _)| *of == rank.0).flat_map(|it| &it.1);
    let holders = holders.map(|(node, tier)| Ok((node.clone(), convert::tier_kind(*tier)?)));
    let holders = holders.collect::<Result<Vec<_>>>()?;
    let place = if holders.is_empty() { Place::Bucket } else { Place::Known(&holders) };
    let found = storage.locator(announced.run_id, key).copies(rank, place)?;
    let Some(there) = found.reader(&storage.event_log)? else { return Ok(None) };
    let length = there.manifest().payload.length;
    let Some(slot) = fetch::try_acquire(storage, length, None)? else { return Ok(None) };
    let moved = rank_meter(storage, announced.attempt, key.step.0, length);
    let on_block = |_, bytes: &[u8]| {
        moved(bytes.len() as u64);
        if is_cancelled.load(Ordering::Relaxed) {
            Err(Error::unavailable(
                "the restore has ended, so the fetch of its checkpoint was cancelled",
            ))
        } else {
            storage.check_closed()
        }
    };
    fetch::fill(slot.slot(), &ObservedPayload::new(&there.payload(), on_block))?;
    Ok(Some((slot, there, storage.clock.monotonic().saturating_sub(begun))))
}
