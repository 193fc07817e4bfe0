//! Uploads the shards of ranks that closed before they knew that a step goes to the bucket.
//!
//! With `object_every_minutes` only the leader knows when a step is due: by its clock, or because a pin or a
//! metric came after the save. The other ranks do not wait for that when they close.
//!
//! # Invariants
//!
//! - The leader uploads another rank's shard only after that rank has closed, and only of a step that the
//!   rank could not know to be due.

use super::BucketLane;
use crate::{
    cluster::decisions::RankProgress,
    error::Result,
    ids::Rank,
    util::lock::{is_held, rank_lock},
};

impl BucketLane {
    /// For the leader: uploads the shards of `step` for those of the `missing` ranks that have closed.
    pub(super) fn send_for_closed(&self, step: u64, missing: &[u32]) -> Result<()> {
        if self.settings.every_minutes.is_none()
            || self.context.ask(|plan| plan.ignores_clock(step))
        {
            return Ok(());
        }
        let context = &self.context;
        let key = self.context.key_of(step);
        for &rank in missing.iter().filter(|rank| **rank != context.config.rank) {
            let has_closed = if context.decisions.is_spread() {
                context.decisions.progress.all_closed(std::iter::once(rank))?
            } else {
                !is_held(&rank_lock(&context.config.home(), Rank(rank)))?
            };
            if has_closed {
                self.send_shards(&key, context.shards_of(step, &[rank])?)?;
                context.decisions.progress.report(step, rank, RankProgress::InBucket)?;
                context.notifier.notify();
            }
        }
        Ok(())
    }
}
