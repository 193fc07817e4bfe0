//! Reserves the upload that `plan` names, and logs the kept steps that the bucket gets late or never.

use super::BucketLane;
use crate::{
    cluster::decisions::Lane,
    error::Result,
    persist::{
        kept::Reason,
        ledger::{Source, Stage},
        plan::Urgency,
        save::Level,
    },
    util::notify::locked,
};

impl BucketLane {
    /// Why this lane must not skip `step`, if it must not.
    pub(super) fn why_kept(&self, step: u64) -> Option<Reason> {
        self.context.plan().why_kept(Lane::Bucket, step)
    }

    /// For the leader: reserves the step to upload now, if there is one.
    pub(super) fn next(&self) -> Option<u64> {
        if !self.context.backlog_for_disk().is_empty() {
            return None; // Those steps are older, and may have to come here too.
        }
        let since = locked(&self.state).since_choice(self.context.clock.monotonic());
        let plan = self.context.plan();
        let mut ledger = self.context.ledger();
        if !plan.is_time_to_upload(&ledger, since) {
            return None;
        }
        plan.prune(&mut ledger);
        let next = plan.next(&ledger, Level::Object, &[])?;
        let urgency = plan.urgency(ledger.bucket.newest_waiting()?);
        ledger.bucket.set(next, Stage::Reserved);
        let waiting = ledger.bucket.waiting();
        drop(ledger);
        for step in waiting.into_iter().take_while(|step| *step < next) {
            let what = match urgency {
                Urgency::Training | Urgency::Stopping => break,
                Urgency::Draining => "it is not in the bucket yet, because the node",
                Urgency::Exiting => {
                    self.context.ledger().bucket.set(step, Stage::Postponed);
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
                let mut ledger = self.context.ledger();
                ledger.bucket.lose(step);
                ledger.uploads.urgent.take_if(|urgent| *urgent == step);
            }
        }
        Ok(())
    }

    /// Warns once if `step`, which no tier has any more, is a kept one.
    pub(in crate::persist) fn warn_too_slow(&self, step: u64) {
        let Some(reason) = self.why_kept(step) else { return };
        let mut ledger = self.context.ledger();
        if let Some(row) = ledger.bucket.row(step).filter(|row| !row.is_reported) {
            row.is_reported = true;
            let what = if row.source == Source::OtherDisk {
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
