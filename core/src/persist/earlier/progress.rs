//! How far the copies of an earlier start's step are. The leader's agent reports it to agents that need the
//! memory of its shards (`agent::server::ram`).

use crate::{error::Result, persist::Persister};

/// The state of the resumed step, or of a step of the backlog.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EarlierProgress {
    /// It is a kept step, and neither the disks nor the bucket have all its shards.
    pub(crate) is_kept: bool,
    pub(crate) is_on_disk: bool,
    /// For the resumed step, a newer one in the bucket counts too.
    pub(crate) is_in_bucket: bool,
    /// It is being copied to disk or to the bucket, or waits for its turn.
    pub(crate) is_pending: bool,
}

const WORDS: [&str; 4] = ["kept", "disk", "bucket", "pending"];

impl EarlierProgress {
    pub(crate) fn text(self) -> String {
        let flags = [self.is_kept, self.is_on_disk, self.is_in_bucket, self.is_pending];
        let words =
            WORDS.into_iter().zip(flags).filter_map(|(word, is_set)| is_set.then_some(word));
        words.collect::<Vec<_>>().join(" ")
    }

    pub(crate) fn parse(text: &str) -> Self {
        let [is_kept, is_on_disk, is_in_bucket, is_pending] =
            WORDS.map(|word| text.split(' ').any(|other| other == word));
        Self { is_kept, is_on_disk, is_in_bucket, is_pending }
    }
}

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
