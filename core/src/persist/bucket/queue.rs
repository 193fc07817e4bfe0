//! Reserves the upload that `plan` names, and logs the kept steps that the bucket gets late or never.

use super::BucketLane;
use crate::{
    cluster::decisions::Lane,
    error::Result,
    persist::{
        kept::Reason,
        ledger::{Event, Source},
        plan::Urgency,
        save::Level,
    },
    util::notify::locked,
};

impl BucketLane {
    /// Why this lane must not skip `step`, if it must not.
    pub(super) fn why_kept(&self, step: u64) -> Option<Reason> {
        self.context.ask(|plan| plan.why_kept(Lane::Bucket, step))
    }

    /// For the leader: reserves the step to upload now, if there is one.
    pub(super) fn next(&self) -> Option<u64> {
        let since = locked(&self.state).since_choice(self.context.clock.monotonic());
        let shards = self.shards.lock(); // No slot is reused before the step is reserved.
        let mut ledger = self.context.ledger();
        if !ledger.disk.waiting().is_empty() && !ledger.plan().reads_slots() {
            return None; // The steps of the backlog are older, and may have to come here too.
        }
        ledger.apply(Event::InSlots(shards.complete_steps().collect()));
        let plan = ledger.plan();
        if !plan.is_time_to_upload(since) {
            return None;
        }
        let next = plan.next(Level::Object, &[])?;
        let urgency = plan.urgency(ledger.bucket.newest_waiting()?);
        ledger.apply(Event::Reserved(next));
        let waiting = ledger.bucket.waiting();
        drop(ledger);
        drop(shards);
        for step in waiting.into_iter().take_while(|step| *step < next) {
            let what = match urgency {
                Urgency::Training | Urgency::Stopping => break,
                Urgency::Draining => "it is not in the bucket yet, because the node",
                Urgency::Exiting => {
                    self.context.apply(Event::Postponed(step));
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

    /// Removes the steps that a rank has skipped because it needed the slot. The leader may never choose a
    /// newer one, and closing waits for the queue.
    pub(super) fn forget_skipped(&self) -> Result<()> {
        if self.context.config.leads() || !self.context.is_bucket_only() {
            return Ok(());
        }
        let waiting = self.context.ledger().bucket.waiting();
        for step in waiting {
            if self.context.decisions.was_step_skipped(Lane::Bucket, step)? {
                self.context.apply(Event::Lost(Level::Object, step));
            }
        }
        Ok(())
    }

    /// Warns once if `step`, which no tier has any more, is a kept one.
    pub(in crate::persist) fn warn_too_slow(&self, step: u64) {
        let Some(reason) = self.why_kept(step) else { return };
        let mut ledger = self.context.ledger();
        if ledger.bucket.is_unreported(step) {
            ledger.apply(Event::Reported(step));
            let what = if ledger.bucket.source(step) == Source::OtherDisk {
                "it was deleted before its upload, because the disks had no room for new steps: free \
                 some space, and check the bucket with `tierkeep doctor`"
            } else {
                "the bucket skips it, because uploads are too far behind: check the bucket with \
                 `tierkeep doctor`, or keep fewer steps"
            };
            drop(ledger);
            self.context.warn_not_kept(step, reason, what);
        }
    }
}
