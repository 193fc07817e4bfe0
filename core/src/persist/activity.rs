//! Makes the deadlines of the lanes count from the last progress of any rank.
//!
//! # Invariants
//!
//! - A transfer that is shorter than a quarter of its deadline and of `SLOT_WAIT` sends no message.
//! - A heartbeat extends only the wait for other ranks. It does not extend a rank's own retries, so a
//!   transfer that fails again and again cannot keep a step open.
//! - A step without progress fails after one to two times its deadline.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use super::context::{Extension, PersistContext};
use crate::{
    cluster::decisions::RankProgress,
    config::SLOT_WAIT,
    error::Result,
    restore::priority::RESTORES,
    util::{clock::Deadline, meter::Meter, notify::locked},
};

/// A lane's deadline, and its work in words.
fn lane(context: &PersistContext, towards: RankProgress) -> (Duration, &'static str) {
    match (towards, &context.config.bucket) {
        (RankProgress::Held, _) => (context.config.peer_wait, "replicating"),
        (RankProgress::InBucket, Some(bucket)) => (bucket.wait, "uploading"),
        _ => (context.config.disk_wait, "writing to disk"),
    }
}

/// A function to call with the bytes that a transfer of `total` bytes has just moved.
pub(super) fn meter(
    context: &PersistContext,
    step: u64,
    towards: RankProgress,
    total: u64,
) -> impl Fn(u64) + Sync {
    let (wait, what) = lane(context, towards);
    let wait = wait.min(SLOT_WAIT); // Saves and `close` wait for heartbeats too.
    let meter = Meter::new((&*context.clock, &context.event_log), (step, what), total, wait);
    let seen = AtomicUsize::new(0);
    move |bytes| {
        if meter.add(bytes) {
            match context.decisions.heartbeats.beat(step, towards, seen.load(Ordering::Relaxed)) {
                Ok(heartbeats) => {
                    seen.store(heartbeats, Ordering::Relaxed);
                    extend(context, step, towards, heartbeats);
                }
                Err(e) => {
                    tracing::debug!("could not report the progress of step {step}: {}", e.chain())
                }
            }
        }
    }
}

/// The same for a copy to a disk or the bucket. The function waits for restores, and fails after a stop.
pub(super) fn on_block(
    context: &PersistContext,
    step: u64,
    towards: RankProgress,
    total: u64,
) -> impl Fn(&[u8]) -> Result<()> + Sync {
    let giving_way = RESTORES.giving_way(lane(context, towards).0);
    let moved = meter(context, step, towards, total);
    move |block| {
        moved(block.len() as u64);
        giving_way.wait(&*context.clock);
        context.lifecycle.check()
    }
}

fn extend(context: &PersistContext, step: u64, towards: RankProgress, heartbeats: usize) {
    let deadline = Deadline::after(&*context.clock, lane(context, towards).0);
    locked(&context.extensions)[towards as usize] = Some(Extension { step, heartbeats, deadline });
}

/// How long `step` may still take, if it began with `deadline`. `None`: it is overdue.
pub(super) fn time_left(
    context: &PersistContext,
    step: u64,
    towards: RankProgress,
    deadline: &Deadline,
) -> Option<Duration> {
    let clock = &*context.clock;
    let last = locked(&context.extensions)[towards as usize].filter(|last| last.step == step);
    deadline.left(clock).max(last.and_then(|last| last.deadline.left(clock))).or_else(|| {
        let heartbeats = context.decisions.heartbeats.count(step, towards).ok()?;
        (heartbeats > last.map_or(0, |last| last.heartbeats)).then(|| {
            extend(context, step, towards, heartbeats);
            lane(context, towards).0
        })
    })
}
