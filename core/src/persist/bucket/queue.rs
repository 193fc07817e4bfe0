//! The steps that wait for the bucket: the newest one that is due, and kept steps before it
//! (`persist::kept`).
//!
//! # Invariants
//!
//! - Steps are uploaded in ascending order, so kept steps go before the newest one. While a node is being
//!   drained, or a job with a disk and no agent is asked to stop, the newest goes first: there may be time
//!   for one upload only.
//! - The queue is bounded, because each step in it stays on disk and delays the newest one. The backlog has
//!   its own bound, so its steps do not count.

use super::BucketLane;
use crate::{cluster::decisions::Lane, error::Result, persist::kept::Reason, util::notify::locked};

/// How many steps may wait for the same reason.
pub(super) const WAITING_MAX: usize = 8;

impl BucketLane {
    /// Whether `step` is uploaded as soon as it can be, whatever `object_every_minutes` says. All ranks get
    /// the same answer. Other kept steps do not wait for the clock either, but only the leader knows that.
    pub(super) fn ignores_clock(&self, step: u64) -> bool {
        self.settings.keeps(step)
            || self.context.kept.is_due(Lane::Bucket, step)
            || self.waited_at_start(step)
    }

    pub(super) fn waited_at_start(&self, step: u64) -> bool {
        self.context.in_backlog(step).is_some_and(|earlier| earlier.for_bucket)
    }

    pub(super) fn is_left_to_leader(&self, step: u64) -> bool {
        self.context.in_backlog(step).is_some_and(|earlier| !earlier.is_shared)
    }

    /// Why this lane must not skip `step`, if it must not.
    pub(super) fn why_kept(&self, step: u64) -> Option<Reason> {
        let is_disks = |reason: &Reason| {
            *reason == Reason::LastFinite && self.settings.every_minutes.is_some()
        };
        self.context.why_kept(Lane::Bucket, step).filter(|reason| !is_disks(reason))
    }

    /// Adds `step` to the queue, and removes the older steps that need not wait or cannot.
    pub(super) fn enqueue(&self, step: u64) {
        let mut surplus = Vec::new();
        let mut state = locked(&self.state);
        if self.is_left_to_leader(step) {
            state.missed.insert(step);
            return;
        }
        if self.ignores_clock(step) {
            state.urgent = state.urgent.max(Some(step));
        }
        let is_passed = Some(step) <= state.chosen && state.sealed != Some(step);
        if is_passed && self.context.config.leads() && self.why_kept(step).is_some() {
            state.missed.insert(step);
            if state.now.is_none() {
                state.collect_after = state.chosen;
            }
        }
        state.offered.insert(step);
        let mut older = state.waiting();
        state.offered = older.pop().into_iter().collect();
        let mut reasons = Vec::new();
        for step in older.into_iter().rev() {
            let Some(reason) = self.why_kept(step) else { continue };
            if self.waited_at_start(step) {
                state.offered.insert(step);
            } else if reasons.iter().filter(|other| **other == reason).count() < WAITING_MAX {
                reasons.push(reason);
                state.offered.insert(step);
            } else {
                surplus.push(step);
            }
        }
        if self.context.config.leads() {
            state.missed.extend(&surplus);
        }
        drop(state);
        surplus.into_iter().for_each(|step| self.warn_too_slow(step));
    }

    /// For the leader: the step to upload now, if there is one.
    pub(super) fn next(&self) -> Option<u64> {
        if !self.context.backlog_for_disk().is_empty() {
            return None; // Those steps are older, and may have to come here too.
        }
        let waiting = locked(&self.state).waiting();
        let (newest, older) = waiting.split_last().filter(|(newest, _)| self.is_time(**newest))?;
        let mut kept = older.iter().filter_map(|step| Some((*step, self.why_kept(*step)?)));
        // Without a disk, no later start could upload a kept step.
        let may_postpone = self.context.is_embedded && !self.context.is_bucket_only();
        let stops = may_postpone && self.context.schedule.is_last(*newest);
        if !stops && !self.context.schedule.is_draining() {
            return Some(kept.next().map_or(*newest, |(step, _)| step));
        }
        for (step, reason) in kept {
            let what = if stops {
                locked(&self.state).postponed.insert(step);
                "it stays on disk until the next start uploads it, because the job"
            } else {
                "the bucket skips it, because the node"
            };
            let what = format!("{what} is stopping and step {newest} is uploaded first");
            self.context.warn_not_kept(step, reason, &what);
        }
        Some(*newest)
    }

    /// Keeps `step` on disk while the leader records its choice. False: a newer step has pushed it out of the
    /// queue, and retention may be deleting it.
    pub(super) fn reserve(&self, step: u64) -> bool {
        let mut state = locked(&self.state);
        state.choosing = state.offered.get(&step).copied();
        state.choosing.is_some()
    }

    /// Removes the steps that a rank has skipped because it needed the slot. The leader may never choose a
    /// newer one, and closing waits for the queue.
    pub(super) fn forget_skipped(&self) -> Result<()> {
        if self.context.config.leads() || !self.context.is_bucket_only() {
            return Ok(());
        }
        let waiting = locked(&self.state).waiting();
        for step in waiting {
            if self.context.decisions.was_step_skipped(Lane::Bucket, step)? {
                let mut state = locked(&self.state);
                state.offered.remove(&step);
                state.urgent.take_if(|urgent| *urgent == step);
            }
        }
        Ok(())
    }

    /// Warns if `step`, which this lane skips, is a kept one.
    pub(super) fn warn_too_slow(&self, step: u64) {
        if let Some(reason) = self.why_kept(step) {
            let what = "the bucket skips it, because uploads are too far behind: check the bucket \
                        with `tierkeep doctor`, or keep fewer steps";
            self.context.warn_not_kept(step, reason, what);
        }
    }
}
