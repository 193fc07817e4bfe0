//! How far the copies of an earlier start's step are. The leader's agent reports it to agents that need the
//! memory of its shards (`agent::server::ram`).

use tierkeep_proto::peer::EarlierProgress;

use crate::{error::Result, persist::Persister};

impl Persister {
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
