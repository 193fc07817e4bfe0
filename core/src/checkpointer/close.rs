//! How a handle ends: it is closed, taken over by another one, dropped, or left in a forked child process.
//!
//! # Invariants
//!
//! - A handle ends only after its background copies have ended, because they still use its slots.

use std::{sync::atomic::Ordering, time::Duration};

use super::{Checkpointer, Inner};
use crate::{
    catalog::timeline::End,
    error::Result,
    persist::save::Save,
    session::CloseMode,
    util::{clock::Deadline, notify::locked},
};

impl Checkpointer {
    /// Waits up to `timeout` for everything that is being copied, and then closes the handle. True: it is
    /// closed, and every save that could reach disk is there or has failed. False: not yet, so call this
    /// again. With `now`, closing does not wait for copies to other tiers.
    ///
    /// # Errors
    /// This process is a forked child.
    pub fn close(&self, timeout: Duration, now: bool) -> Result<bool> {
        self.end(timeout, if now { CloseMode::Now } else { CloseMode::Done })
    }

    /// The same for a process that has failed. An agent keeps the state in RAM for the process that is
    /// started in its place, and frees it after a while. Without an agent the memory is freed at once, as
    /// by [`close`](Self::close).
    ///
    /// # Errors
    /// This process is a forked child.
    pub fn close_failed(&self, timeout: Duration) -> Result<bool> {
        self.end(timeout, CloseMode::Failed)
    }

    /// Waits as [`close`](Self::close) does, but leaves the handle open.
    ///
    /// # Errors
    /// This process is a forked child.
    pub fn finish(&self, timeout: Duration) -> Result<bool> {
        self.wait_for_tiers(timeout, CloseMode::Done)
    }

    fn end(&self, timeout: Duration, how: CloseMode) -> Result<bool> {
        let has_ended = self.wait_for_tiers(timeout, how)?;
        if has_ended {
            self.inner.shut(how);
        }
        Ok(has_ended)
    }

    fn wait_for_tiers(&self, timeout: Duration, how: CloseMode) -> Result<bool> {
        let place = self.inner.context();
        place.check_pid()?;
        let deadline = Deadline::after(&*place.clock, timeout);
        let running = self.inner.owner.running_attempt();
        self.inner.give_up_failed(u64::MAX);
        // After a failure, the other ranks may not be there to write their shards.
        if how == CloseMode::Done || (how == CloseMode::Failed && place.config.is_lone()) {
            self.inner.promote(None);
        }
        // A restore that failed may still be in somebody's hands, as in the traceback of a notebook.
        if let Some(reading) = locked(&self.inner.reading).upgrade() {
            reading.report();
        }
        if how != CloseMode::Now {
            self.inner.report_refusal(how);
        }
        let finishing = running.as_deref().filter(|_| how == CloseMode::Done);
        loop {
            let seen = place.notifier.seen();
            let publishing = self.inner.publishing.load(Ordering::Acquire) > 0;
            if !publishing
                && (how == CloseMode::Now
                    || running.as_ref().is_none_or(|running| !running.is_busy()))
                && !finishing.is_some_and(|running| self.inner.is_retrying_disk(running))
            {
                break;
            }
            let Some(left) = deadline.left(&*place.clock) else { return Ok(false) };
            place.notifier.wait(seen, left.min(Duration::from_millis(50)));
        }
        if let Some(running) = finishing {
            self.inner.look_for_lost_steps(running);
        }
        Ok(true)
    }
}

impl Inner {
    /// Waits until every save that runs in the background is published or has failed.
    pub(super) fn wait_for_copies(&self, wait: Duration) -> Result<()> {
        let context = self.context();
        let deadline = Deadline::after(&*context.clock, wait);
        let has_ended = || (self.publishing.load(Ordering::Acquire) == 0).then_some(());
        let ended = context.notifier.wait_for(&*context.clock, &deadline, has_ended);
        ended.ok_or_else(|| deadline.passed("the copy of the state to end", ""))
    }

    /// Called when another handle of this process takes over the rank. Ends everything
    /// that runs for this one.
    pub(super) fn taken_over(&self) -> Result<()> {
        self.wait_for_copies(self.context().config.slot_wait)?;
        self.end_stopwatch(End::Closed);
        self.owner.taken_over();
        self.shut(CloseMode::Now);
        Ok(())
    }

    /// Reports the steps before `end` whose saves failed here and will not be tried again. The other ranks
    /// wait for them and keep a slot in use.
    pub(super) fn give_up_failed(&self, end: u64) {
        let Some(running) = self.owner.running_attempt().filter(|_| self.context().config.saves())
        else {
            return;
        };
        let unreported = |(step, save): (&u64, &Save)| save.take_unreported().then_some(*step);
        let failed: Vec<u64> = locked(&self.saves).range(..end).filter_map(unreported).collect();
        if !failed.is_empty() {
            running.give_up(&failed);
        }
    }

    /// Ends the session. Memory is freed only if the newest checkpoint is durable elsewhere.
    fn shut(&self, how: CloseMode) {
        self.give_up_failed(u64::MAX);
        let end = if how == CloseMode::Done { End::Closed } else { End::Failed };
        if self.end_stopwatch(end)
            && how != CloseMode::Now
            && let Some(running) = self.owner.running_attempt()
        {
            // After an error, the next start finds the progress in RAM.
            if let (Ok(Some(advice)), CloseMode::Done) = (running.flush_progress(), how) {
                self.context().event_log.info("not_freed", None, advice);
            }
        }
        self.owner.shut(how);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.context().is_ours() {
            self.shut(CloseMode::Now);
            return;
        }
        // The copying thread does not exist in a forked child process.
        if let Ok(mut copier) = self.copier.try_lock() {
            std::mem::forget(copier.take());
        }
    }
}
