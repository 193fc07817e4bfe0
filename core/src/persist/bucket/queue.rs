//! Gives the `ledger` the facts that only a running job has: why a step is kept, and how urgent the newest
//! one is. Logs the steps that the bucket will not get.

use super::{
    BucketLane,
    ledger::{Claim, Ledger, Stage, Urgency},
};
use crate::{
    cluster::decisions::Lane, error::Result, format::paths::CheckpointKey, persist::kept::Reason,
    util::notify::locked,
};

impl BucketLane {
    /// Whether `step` is uploaded as soon as it can be, whatever `object_every_minutes` says. All ranks get
    /// the same answer. Other kept steps do not wait for the clock either, but only the leader knows that.
    pub(super) fn ignores_clock(&self, step: u64) -> bool {
        self.settings.keeps(step)
            || self.context.kept.is_due(Lane::Bucket, step)
            || self.waited_at_start(step)
    }

    fn waited_at_start(&self, step: u64) -> bool {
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

    pub(super) fn claim(&self, step: u64, stage: Stage) -> Claim {
        let context = &self.context;
        let stays_on_disk = !context.is_bucket_only()
            && context.config.keep_every.is_some_and(|every| step.is_multiple_of(every));
        let claim = match self.why_kept(step) {
            None => return Claim::None,
            Some(_) if stays_on_disk => Claim::WhileOnDisk,
            Some(Reason::Multiple) => Claim::UntilUploaded,
            Some(_) if context.kept.is_promoted(step) => Claim::UntilUploaded,
            Some(_) => Claim::WhileOnDisk,
        };
        if context.config.leads() || stage != Stage::Passed {
            return claim;
        }
        // Another rank follows a catch-up only if it would otherwise delete what that reads.
        let has_source = context.decisions.is_spread()
            && (!context.is_bucket_only() || context.is_earlier(step));
        if has_source && claim == Claim::UntilUploaded { claim } else { Claim::None }
    }

    pub(super) fn prune(&self, ledger: &mut Ledger) {
        ledger.prune(|step, stage| self.claim(step, stage), |step| self.waited_at_start(step));
    }

    /// Records that `step` is due and can be read.
    pub(super) fn enqueue(&self, step: u64) {
        let mut state = locked(&self.state);
        if self.is_left_to_leader(step) {
            state.ledger.set(step, Stage::Passed);
            return;
        }
        if self.ignores_clock(step) {
            state.urgent = state.urgent.max(Some(step));
        }
        state.ledger.add(step);
        self.prune(&mut state.ledger);
        let is_passed = state.ledger.stage(step) == Some(Stage::Passed);
        if is_passed && self.context.config.leads() && state.now.is_none() {
            state.collect_after = state.ledger.chosen();
        }
    }

    fn urgency(&self, newest: u64) -> Urgency {
        let context = &self.context;
        if context.schedule.is_draining() {
            Urgency::Draining
        } else if !context.schedule.is_last(newest) {
            Urgency::Training
        } else if context.is_embedded && !context.is_bucket_only() {
            Urgency::Exiting
        } else {
            Urgency::Stopping
        }
    }

    /// For the leader: reserves the step to upload now, if there is one.
    pub(super) fn next(&self) -> Option<u64> {
        if !self.context.backlog_for_disk().is_empty() {
            return None; // Those steps are older, and may have to come here too.
        }
        let newest = locked(&self.state).ledger.newest_waiting()?;
        if !self.is_time(newest) {
            return None;
        }
        let urgency = self.urgency(newest);
        let ledger = &mut locked(&self.state).ledger;
        self.prune(ledger);
        let next = ledger.next(urgency)?;
        ledger.set(next, Stage::Reserved);
        for step in ledger.waiting().into_iter().take_while(|step| *step < next) {
            let what = match urgency {
                Urgency::Training | Urgency::Stopping => break,
                Urgency::Draining => "it is not in the bucket yet, because the node",
                Urgency::Exiting => {
                    ledger.set(step, Stage::Postponed);
                    "it stays on disk until the next start uploads it, because the job"
                }
            };
            if let Some(reason) = self.why_kept(step) {
                let what = format!("{what} is stopping and step {next} is uploaded first");
                self.context.warn_not_kept(step, reason, &what);
            }
        }
        Some(next)
    }

    /// The checkpoints that must stay on disk or, without one, in RAM.
    pub(in crate::persist) fn owed(&self) -> Vec<CheckpointKey> {
        let state = locked(&self.state);
        let mut steps = state.ledger.owed(|step, stage| self.claim(step, stage));
        steps.extend(state.now.as_ref().map(|now| now.step));
        steps.into_iter().map(|step| self.context.key_of(step)).collect()
    }

    /// Gives up `count` of the owed `candidates`, because the disk needs their space. Returns them.
    pub(in crate::persist) fn drop_owed(
        &self,
        candidates: &[CheckpointKey],
        count: usize,
    ) -> Vec<CheckpointKey> {
        let context = &self.context;
        let ledger = &mut locked(&self.state).ledger;
        let mut steps = ledger.droppable(|step, stage| self.claim(step, stage));
        steps.retain(|(_, step)| candidates.contains(&context.key_of(*step)));
        steps.truncate(count);
        for &(claim, step) in &steps {
            ledger.lose(step);
            if let (Claim::UntilUploaded, Some(reason)) = (claim, self.why_kept(step)) {
                let text = format!(
                    "step {step} {}, but it is deleted before the bucket has confirmed it, because {} has \
                     no room for new steps: free some space, and check the bucket with `tierkeep doctor`",
                    reason.in_words(),
                    context.config.destination.display(),
                );
                context.event_log.warn("not_kept", Some(step), text);
            }
        }
        steps.into_iter().map(|(_, step)| context.key_of(step)).collect()
    }

    /// Removes the steps that a rank has skipped because it needed the slot. The leader may never choose a
    /// newer one, and closing waits for the queue.
    pub(super) fn forget_skipped(&self) -> Result<()> {
        if self.context.config.leads() || !self.context.is_bucket_only() {
            return Ok(());
        }
        let waiting = locked(&self.state).ledger.waiting();
        for step in waiting {
            if self.context.decisions.was_step_skipped(Lane::Bucket, step)? {
                let mut state = locked(&self.state);
                state.ledger.lose(step);
                state.urgent.take_if(|urgent| *urgent == step);
            }
        }
        Ok(())
    }

    /// Warns once if `step`, which no tier has any more, is a kept one.
    pub(in crate::persist) fn warn_too_slow(&self, step: u64) {
        let Some(reason) = self.why_kept(step) else { return };
        let mut state = locked(&self.state);
        if let Some(row) = state.ledger.row(step).filter(|row| !row.is_reported) {
            row.is_reported = true;
            let what = "the bucket skips it, because uploads are too far behind: check the bucket \
                        with `tierkeep doctor`, or keep fewer steps";
            self.context.warn_not_kept(step, reason, what);
        }
    }
}
