//! Tells the other ranks of a start that a long fetch makes progress, so that they keep waiting.

use std::time::Duration;

use super::{KnownReplicas, waiting::notify_ranks};
use crate::{
    catalog::attempt::{self, AttemptRecord},
    cluster::{
        convert, decisions::heartbeats::beat_while_fetching, notice::Notice,
        start_news::LeaderFetch,
    },
    ids::{AttemptRef, Rank},
    session::context::RankStorage,
    tier::TierKind,
    util::meter::Meter,
};

/// A shorter fetch is not worth a message to all nodes.
const LONG_AFTER: Duration = Duration::from_secs(1);

/// Every node gets the places of all shards. If nodes hold more shards than this, no rank fetches early.
const PLACES_MAX: usize = 4096;

/// A function to call with the bytes that a fetch of `total` bytes has just received. Only the leader has
/// `seen`.
pub(super) fn meter<'a>(
    storage: &'a RankStorage,
    record: &'a AttemptRecord,
    seen: Option<&'a KnownReplicas>,
    total: u64,
) -> impl Fn(u64) + Sync + 'a {
    let step = record.parent.map_or(0, |parent| parent.step);
    let of_rank = rank_meter(storage, record.attempt, step, total);
    move |bytes| {
        let (true, Some(seen)) = (of_rank(bytes), seen) else { return };
        let left = storage.config.attempt_wait;
        if !storage.is_spread() {
            // In a shared directory the ranks wait only for this claim. A failure shows when it is repeated.
            let _ = attempt::claim(
                &*storage.disk,
                &record.attempt,
                Rank(storage.config.rank),
                &storage.nonce,
            );
        } else if let Some(parent) = record.parent.filter(|_| seen.places.len() <= PLACES_MAX) {
            let place =
                |(node, tier): &(String, TierKind)| (node.clone(), convert::tier(*tier).into());
            let places =
                seen.places.iter().map(|(rank, all)| (*rank, all.iter().map(place).collect()));
            let attempt = record.attempt;
            let run_id = record.run_id;
            let key = parent.key();
            let fetch = LeaderFetch { attempt, run_id, key, places: places.collect() };
            notify_ranks(storage, Notice::Fetching { left, fetch });
        } else {
            notify_ranks(storage, Notice::Waiting { left });
        }
    }
}

/// The part of [`meter`] for ranks that do not lead. It returns whether a heartbeat was due.
pub(super) fn rank_meter(
    storage: &RankStorage,
    attempt: AttemptRef,
    step: u64,
    total: u64,
) -> impl Fn(u64) -> bool + Sync {
    let config = &storage.config;
    let clock = &*storage.clock;
    let lanes_wait = config.peer_wait.min(config.disk_wait);
    let (wait, first) =
        if config.leads() { (config.attempt_wait, LONG_AFTER) } else { (lanes_wait, lanes_wait) };
    let meter = Meter::new((clock, &storage.event_log), (step, "fetching"), total, wait)
        .first_beat_by(first);
    let begun = clock.monotonic();
    move |bytes| {
        let is_due = meter.add(bytes);
        if let Some(peers) = storage.peers.as_ref().filter(|_| is_due && !config.leads()) {
            let number =
                4 * clock.monotonic().saturating_sub(begun).as_nanos() / wait.as_nanos().max(1);
            beat_while_fetching(peers, &attempt, step, number);
        }
        is_due
    }
}
