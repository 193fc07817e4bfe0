//! What becomes of a step whose copy to disk has failed.
//!
//! # Invariants
//!
//! - The step still goes to other nodes and to the bucket.
//! - While one of those takes the place of the disk, each cause of a failure is logged once. A kept
//!   step that is lost by it is named all the same.

use super::DiskLane;
use crate::{
    cluster::decisions::Lane,
    cluster::decisions::{Cause, CauseKind},
    error::Result,
    persist::{
        ledger::{Event, Source},
        outcome::Outcome,
        save::Level,
    },
    util::{events::add, notify::locked},
};

/// The decisions about so many failed steps stay, for ranks that are behind.
const FAILED_KEPT: usize = 64;

impl DiskLane {
    /// Fails the copy of `step` on this rank, and deletes what older failed steps left on disk. What this
    /// step left stays while the step is the newest one in RAM: another try goes on from there.
    pub(in crate::persist) fn fail(&self, step: u64, why: &Cause) {
        self.note_cause(step, why); // First, because a waiter may save again or close at once.
        if !locked(&self.state).retry.is_silent(step) {
            self.fail_save(step, &why.text);
        }
        let mut state = locked(&self.state);
        state.now.take_if(|now| now.step == step);
        state.unreplicated.remove(&step);
        self.context.apply(Event::Failed(Level::Disk, step));
        state.has_leftovers = true;
        if self.is_same_disk() && why.kind == CauseKind::OverQuota {
            state.room.note_full();
        }
        let old = self.failed_steps().into_iter().nth_back(FAILED_KEPT).map(|old| old.min(step));
        drop(state);
        self.context.notifier.notify();
        self.forget_unreplicated(step);
        // Else only a seal deletes decisions, and a job may run for days without one.
        if let Some(old) = old.filter(|_| self.context.config.leads())
            && !self.context.decisions.need_disk()
            && let Err(e) = self.context.decisions.forget_saves_before(old)
        {
            tracing::debug!("could not delete older coordination records: {}", e.chain());
        }
        if self.context.manages_disk() {
            self.retain();
        }
    }

    pub(super) fn fail_save(&self, step: u64, why: &str) {
        let error = Level::Disk.not_reached(step, why);
        // For an older step no save of this start has failed, and most often not the disk: a shard is gone.
        let is_older = self.context.is_earlier(step) && !self.context.is_parent(step);
        if !is_older {
            self.report_failure(Some(step), error.to_string());
            add(&self.context.event_log.counters.saves_failed, 1);
        }
        let is_in_ram = self.shards.get(step).is_some_and(|shard| shard.complete);
        let goes_on = is_in_ram
            && !self.context.lifecycle.has_ended()
            && self.context.note_readable(step, Source::Substitute);
        let is_unnamed = self.is_logged_once() && !goes_on;
        if let Some(reason) = self.context.ask(|plan| plan.why_kept(Lane::Disk, step))
            && (is_older || is_unnamed)
            && !self.has_failed(step)
        {
            let in_full = format!("the copy to disk failed: {why}");
            let what = if is_older { &in_full } else { "its copy to disk has failed" };
            self.context.warn_not_kept(step, reason, what);
        }
        let outcome =
            if goes_on { Outcome::Bypassed(why.into()) } else { Outcome::Failed(why.into()) };
        if let Some(save) = self.shards.lock().take_for_disk(step) {
            self.context.set_outcome(&save, Level::Disk, outcome);
        }
    }

    pub(super) fn leave_in_ram(&self, step: u64, why: &str) {
        locked(&self.state).now.take_if(|now| now.step == step);
        let text = format!("step {step} is in RAM only: {why}");
        self.context.event_log.warn("in_ram_only", Some(step), text);
        self.shards.set_outcome(step, Level::Disk, Outcome::Skipped(why.into()));
        self.context.notifier.notify();
    }

    /// Records for all ranks that the copy of `step` failed, and fails it here.
    pub(super) fn give_up(&self, step: u64, why: &Cause) -> Result<bool> {
        self.context.decisions.give_up(step, why)?;
        self.fail(step, why);
        Ok(true)
    }

    /// Whether another tier takes the place of the disk.
    fn is_logged_once(&self) -> bool {
        self.context.config.bucket.is_some()
            || self.peers.as_ref().is_some_and(|peers| peers.replicas() > 0)
    }

    /// Reports a failure of the disk.
    pub(in crate::persist) fn report_failure(&self, step: Option<u64>, text: String) {
        if self.is_logged_once() {
            self.failures.report(&self.context.event_log, "disk_failed", step, &text)
        } else {
            self.context.event_log.error("disk_failed", step, text)
        }
    }

    /// Why the copy of `step` failed: as recorded for all ranks or, if that was not possible, as known to
    /// this rank.
    pub(in crate::persist) fn why_failed(&self, step: u64) -> Result<Option<String>> {
        let recorded = self.context.decisions.gave_up(step)?.map(|why| why.text);
        let here = self.has_failed(step);
        Ok(recorded.or_else(|| here.then(|| "the disk did not answer".into())))
    }
}
