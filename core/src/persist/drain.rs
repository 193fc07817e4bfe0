//! Copies the newest step to disk ahead of the schedule, because a node is being drained or because nobody
//! will save anything newer.
//!
//! # Invariants
//!
//! - The newest step goes first. An older one is never copied ahead of the schedule for its own sake.
//! - If the node stays after all, its normal schedules apply again.
//! - After the first such step, copies ahead of the schedule take at most a fifth of the time.

use std::time::Duration;

use super::{Persister, ledger::Event};
use crate::util::notify::locked;

/// After a copy ahead of the schedule, the next one waits this many times as long as that copy took.
const PAUSE: u32 = 4;

/// Limits how often steps are copied ahead of the schedule while a node is being drained.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The last such step, and since when it has been wanted.
    expedited: Option<(u64, Duration)>,
    /// No other step before this time.
    not_before: Duration,
}

impl Persister {
    /// Copies the newest step in RAM to disk, whatever the schedule says, because this node is being drained
    /// or nobody will save anything newer. If its copy to disk has failed before, it is tried again from time
    /// to time.
    pub(crate) fn flush_now(&self) {
        let shards = self.shards.lock(); // The step stays the newest one until the ledger has it.
        let Some(newest) = shards.newest.clone() else { return };
        let step = newest.step.0;
        let is_new = !self.context.schedule().is_expedited(step);
        self.context.apply(Event::Expedited(step));
        drop(shards);
        self.context.resuming.end();
        if let Some(older) = self.disk.protected_in_slot().filter(|key| key.step < newest.step) {
            self.disk.want_slot_of(older);
        }
        self.shards.lock().shards.get(&step).iter().for_each(|shard| self.mark_due(&shard.save));
        if self.disk.ask_for_retry(step) || is_new {
            self.context.notifier.notify();
        }
    }

    /// Called with true while a node that has a rank of this run is being drained, and with false if the
    /// node stays after all. During a drain the newest step goes to disk and from there to the bucket,
    /// whatever the schedules say, because the node's own disk goes with it.
    ///
    /// The leader chooses for all ranks, so it is called whichever node is being drained. The first step goes
    /// at once. Later ones pause in between: a node may stay cordoned for days, and must not slow down all
    /// the others.
    pub(crate) fn leave(&self, is_draining: bool) {
        if self.context.schedule().is_draining != is_draining {
            *locked(&self.pace) = Pace::default();
            self.context.apply(Event::Draining(is_draining));
            self.context.notifier.notify();
        }
        if !is_draining {
            return;
        }
        let now = self.context.clock.monotonic();
        let (there, is_busy) = if self.context.is_bucket_only() {
            (self.in_bucket(), self.is_sending())
        } else {
            (self.sealed(), self.is_in_round())
        };
        let Some(newest) = self.newest().map(|key| key.step.0) else { return };
        let mut pace = locked(&self.pace);
        if let Some((_, since)) = pace.expedited.filter(|(step, _)| there >= Some(*step)) {
            (pace.expedited, pace.not_before) = (None, now + PAUSE * now.saturating_sub(since));
        }
        if now < pace.not_before || is_busy || there >= Some(newest) {
            return;
        }
        if pace.expedited.is_none_or(|(step, _)| step != newest) {
            pace.expedited = Some((newest, now));
        }
        drop(pace);
        self.flush_now();
    }
}
