//! Writes the chosen step again after its copy has failed: if it is kept, or a drain asks for it.
//!
//! # Invariants
//!
//! - A kept step is tried until its slot is reused, and once more before a newer step is chosen. If the
//!   disk is full, no newer step is chosen (`full`).
//! - The leader begins a try by deleting the record of the failure, and the other ranks follow.
//! - A node keeps the shard that it has written, because its report counts for the next try too.

use std::time::Duration;

use super::{DiskLane, DiskTransfer};
use crate::{
    cluster::decisions::Lane,
    persist::ledger::Event,
    util::{backoff::Backoff, clock::Deadline, notify::locked},
};

/// The pause between two tries.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How long a try that nobody has asked for waits for other ranks. They may have closed.
pub(super) const RANKS_WITHIN: Duration = Duration::from_secs(30);

/// The tries of the chosen step.
#[derive(Debug, Default)]
pub(super) struct Retry {
    is_asked_for: bool,
    /// This rank has seen the record of the last failure.
    was_recorded: bool,
    /// The last try has begun.
    is_over: bool,
    step: Option<u64>,
    not_before: Option<Duration>,
    pause: Duration,
}

impl Retry {
    /// For the first round of `step`, whose failure was reported before.
    pub(super) fn silent(step: u64) -> Self {
        Self { step: Some(step), ..Self::default() }
    }

    /// Whether a failure of `step` only repeats one that was reported.
    pub(super) fn is_silent(&self, step: u64) -> bool {
        self.step == Some(step) && !self.is_asked_for
    }
}

impl DiskLane {
    /// The chosen step, if it has failed and may be written again.
    pub(in crate::persist) fn may_be_retried(&self) -> Option<u64> {
        let (step, is_asked_for) = {
            let state = locked(&self.state);
            let is_open = state.now.is_none() && !state.retry.is_over;
            (self.chosen().filter(|it| is_open && self.has_failed(*it))?, state.retry.is_asked_for)
        };
        let is_asked_for = is_asked_for && self.context.schedule().is_expedited(step);
        (is_asked_for || !self.context.config.leads() || self.is_kept_in_ram(step)).then_some(step)
    }

    fn is_kept_in_ram(&self, step: u64) -> bool {
        // This rank may have written its shard. If the shard is gone, the next try ends the wait for room.
        self.context.ask(|plan| plan.waits_for_room()) == Some(step)
            || (self.context.ask(|plan| plan.why_kept(Lane::Disk, step)).is_some()
                && (self.context.is_earlier(step) || self.shards.get(step).is_some()))
    }

    /// Asks for further tries of `step`, if it has failed. True the first time.
    pub(in crate::persist) fn ask_for_retry(&self, step: u64) -> bool {
        let mut state = locked(&self.state);
        let has_failed = self.chosen() == Some(step) && self.has_failed(step);
        has_failed && !std::mem::replace(&mut state.retry.is_asked_for, true)
    }

    /// Begins the next try, if it is time.
    pub(in crate::persist) fn retry(&self) -> bool {
        let Some(step) = self.may_be_retried() else { return false };
        let is_recorded = if self.context.config.leads() {
            Ok(false)
        } else {
            self.context.decisions.gave_up(step).map(|why| why.is_some())
        };
        let Ok(is_recorded) = is_recorded else { return false };
        let now = self.context.clock.monotonic();
        let is_kept = self.is_kept_in_ram(step);
        let is_due = {
            let retry = &mut locked(&self.state).retry;
            let pause = if retry.is_asked_for { retry.pause } else { retry.pause.max(PAUSE.min) };
            let is_time = now >= *retry.not_before.get_or_insert(now + pause);
            let was_recorded = std::mem::replace(&mut retry.was_recorded, is_recorded);
            !is_recorded && (was_recorded || (is_time && (is_kept || retry.is_asked_for)))
        };
        is_due && self.begin_try(step)
    }

    /// For the leader, before it chooses a newer step. True if a last try has begun.
    pub(super) fn retry_before_next(&self) -> bool {
        let Some(step) = self.may_be_retried() else { return false };
        locked(&self.state).retry.is_over = true;
        self.is_kept_in_ram(step) && !self.context.schedule().is_draining && self.begin_try(step)
    }

    pub(super) fn begin_try(&self, step: u64) -> bool {
        let context = &self.context;
        let may_begin = !context.config.leads() || context.decisions.try_again(step).is_ok();
        let _shards = self.shards.lock(); // No slot is reused meanwhile.
        let state = &mut *locked(&self.state);
        let pause = PAUSE.after(state.retry.pause);
        state.retry = Retry { step: Some(step), not_before: None, pause, ..state.retry };
        if may_begin && state.now.is_none() {
            let wait = if state.retry.is_asked_for { Duration::MAX } else { RANKS_WITHIN };
            let deadline = Deadline::after(&*context.clock, wait.min(context.config.disk_wait));
            let may_have_reported = true; // The report of an earlier try counts.
            state.now = Some(DiskTransfer { deadline, may_have_reported, ..self.transfer(step) });
            context.apply(Event::Retried(step));
        }
        may_begin
    }
}
