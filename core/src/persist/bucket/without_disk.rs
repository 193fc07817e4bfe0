//! Uploads a step from RAM before the disk has it, or after its copy to disk has failed, so that a bad disk
//! does not also cost the bucket.
//!
//! # Invariants
//!
//! - No save waits for such an upload. It keeps its slot only if the rank can have another one, and otherwise
//!   fails if a later save overtakes it. The check of each chunk notices that.
//! - Once this node's disk has the shard, the upload lets go of the slot, and goes on from the disk.
//! - Until then it makes no call to the disk, which may hang.

use super::BucketLane;
use crate::{
    cluster::decisions::{Cause, CauseKind},
    config::SLOTS_TO_BUCKET,
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    persist::{ledger::Source, locate::Place},
    restore::{reader::Reader, shard::ShardReader},
    util::failed_saves::Stage,
};

const OVERTAKEN: &str =
    "the disk is slower than the saves, and a newer step replaced this one in RAM";

impl BucketLane {
    pub(super) fn source(&self, step: u64) -> Source {
        self.context.ledger().bucket.source(step)
    }

    /// The nearest copies of a shard. If they go during the upload, it looks for others on this node.
    pub(super) fn open_shard(&self, key: &CheckpointKey, rank: Rank) -> Result<ShardReader> {
        let context = &self.context;
        let locator = context.locator(key);
        let is_own = context.is_own(key) && rank.0 == context.config.rank;
        let here = || Reader::of(vec![context.ram.clone(), context.disk.clone()]).shard(key, rank);
        let in_slot =
            || locator.wanted(rank).find([context.ram.clone()])?.require(&context.event_log);
        let mut shard = match self.source(key.step.0) {
            Source::Usual if is_own => here()?,
            Source::Slot if is_own => in_slot().or_else(|_| here())?,
            _ => context.find_shard(key, rank)?,
        };
        shard.more_copies = Some(locator.later(rank, Place::Here));
        Ok(shard)
    }

    /// The outcome to record if this rank's upload of `step` has failed with `error`.
    pub(super) fn why_failed(&self, step: u64, error: &Error) -> Cause {
        let blame = |error: &Error| self.context.blame(Stage::Bucket, step, error);
        let has_left_slot = self.shards.get(step).is_none();
        let lacks_source = matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound);
        match self.source(step) {
            Source::Slot if lacks_source && has_left_slot => {
                Cause { kind: CauseKind::Overtaken, text: OVERTAKEN.into() }
            }
            Source::Substitute if has_left_slot => blame(&Error::unavailable(format!(
                "it is not on disk, and a newer step replaced it in RAM (with \
                 slots={SLOTS_TO_BUCKET} a step stays in RAM until it is uploaded)"
            ))),
            _ => blame(error),
        }
    }

    /// Reports a failed upload. While the disk fails too, each cause is logged once.
    pub(super) fn report_failure(&self, step: u64, error: &Error) {
        let log = &self.context.event_log;
        let text = error.to_string();
        if self.source(step) == Source::Substitute {
            self.failures.report(log, "object_failed", Some(step), &text)
        } else {
            log.error("object_failed", Some(step), text)
        }
    }
}
