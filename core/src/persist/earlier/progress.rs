//! How far the copies of an earlier start's step are. The leader's agent reports it to agents that need the
//! memory of its shards (`agent::server::ram`). Without agents, a reader may have to wait for the copy.

use tierkeep_proto::peer::EarlierProgress;

use crate::{
    cluster::decisions::RankProgress,
    error::{Error, Result},
    persist::{Persister, activity::time_left, context::IDLE},
    util::{clock::Deadline, meter::wait_reporter},
};

impl Persister {
    /// If this start has resumed from the RAM of nodes that share only a folder: waits until the folder has
    /// that step.
    ///
    /// # Errors
    /// The copy has failed or makes no progress, or this start has ended.
    pub(crate) fn wait_for_resumed(&self) -> Result<()> {
        let Self { context, disk, .. } = self;
        let Some(parent) = context.record.parent.filter(|_| disk.parent_waits()) else {
            return Ok(());
        };
        if !context.decisions.topology.look_for_other_nodes()? {
            return Ok(());
        }
        let step = parent.step;
        let what = format!("the copy of {} from the RAM of other nodes to disk", parent.key());
        let deadline = Deadline::after(&*context.clock, context.config.disk_wait);
        let mut report = wait_reporter(&*context.clock, &context.event_log, &what);
        loop {
            let seen = context.notifier.seen();
            // In this order, so that a round that begins or ends meanwhile does not look like a failed one.
            let is_pending = disk.may_be_chosen(step) || disk.now() == Some(step);
            if disk.sealed() >= Some(step) {
                return Ok(());
            }
            context.lifecycle.check().and(context.lifecycle.check_fence())?;
            if !is_pending {
                return Err(Error::unavailable(format!("{what} has failed: see the ranks' logs")));
            }
            // Older steps that are kept go first.
            let current = disk.now().unwrap_or(step);
            let Some(left) = time_left(context, current, RankProgress::OnDisk, &deadline) else {
                return Err(deadline.passed(what.clone(), "see the ranks' logs"));
            };
            report();
            context.notifier.wait(seen, left.min(IDLE));
        }
    }

    /// # Errors
    /// The disk did not answer.
    pub(crate) fn earlier_progress(&self, step: u64) -> Result<EarlierProgress> {
        let context = &self.context;
        let disk = &self.disk;
        let bucket = self.bucket.as_ref();
        let key = context.key_of(step);
        let backlog = context.in_backlog(step).filter(|it| it.is_shared);
        if backlog.is_none() && !context.is_parent(step) {
            return Ok(EarlierProgress::default());
        }
        // Read first, so that a copy that ends meanwhile does not look as if it had failed.
        let parent_waits = context.is_parent(step) && disk.parent_waits();
        let for_disk = (parent_waits && disk.may_be_chosen(step))
            || context.backlog_for_disk().contains(&step)
            || disk.now() == Some(step)
            || disk.is_unreplicated(step);
        let for_bucket = context.owed_to_bucket().contains(&key);
        let is_on_disk = !for_disk && !context.is_bucket_only() && disk.is_sealed(&key)?;
        let is_in_bucket = !for_bucket
            && backlog.as_ref().is_none_or(|kept| kept.for_bucket)
            && bucket.is_some_and(|bucket| bucket.has_passed(step));
        let is_kept = backlog.is_some() && !is_on_disk && !is_in_bucket;
        Ok(EarlierProgress {
            is_kept,
            is_on_disk,
            is_in_bucket,
            is_pending: for_disk || for_bucket,
        })
    }
}
