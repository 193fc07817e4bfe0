//! Uploads a step from RAM after its copy to disk has failed, so that a broken disk does not also cost the
//! bucket.
//!
//! # Invariants
//!
//! - No save waits for such an upload. It keeps its slot only if the rank has one to spare, and otherwise
//!   fails if a later save overtakes it. The check of each chunk notices that.

use super::BucketLane;
use crate::{config::SLOTS_TO_BUCKET, error::Error, persist::ledger::Source};

impl BucketLane {
    pub(super) fn is_not_on_disk(&self, step: u64) -> bool {
        self.source(step) == Source::Substitute
    }

    pub(super) fn source(&self, step: u64) -> Source {
        self.context.ledger().bucket.source(step)
    }

    /// The reason for a failed upload of `step`, if it had only a slot to read from and has lost that.
    pub(super) fn why_overtaken(&self, step: u64) -> Option<String> {
        (self.is_not_on_disk(step) && self.shards.get(step).is_none()).then(|| {
            format!(
                "it is not on disk, and a newer step replaced it in RAM (with \
                 slots={SLOTS_TO_BUCKET} a step stays in RAM until it is uploaded)"
            )
        })
    }

    /// Reports a failed upload. While the disk fails too, each cause is logged once.
    pub(super) fn report_failure(&self, step: u64, error: &Error) {
        let log = &self.context.event_log;
        let text = error.to_string();
        if self.is_not_on_disk(step) {
            self.failures.report(log, "object_failed", Some(step), &text)
        } else {
            log.error("object_failed", Some(step), text)
        }
    }
}
