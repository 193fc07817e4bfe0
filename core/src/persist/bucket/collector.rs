//! The leader's thread that deletes old checkpoints in the bucket.
//!
//! # Invariants
//!
//! - No upload waits for a deletion.
//! - A collection begins after every upload. Uploads that end during one collection share the next.
//! - The payloads of a deleted step go when their readers' time is over, without waiting for an upload.
//! - The lane is busy until the last collection has ended, so a clean close waits for it.

use super::{BucketLane, is_worth_retrying};
use crate::{
    persist::{context::Turn, ledger::Event, turns::Thread},
    util::notify::locked,
};

impl BucketLane {
    /// The loop of that thread. It returns after the `Persister` was stopped.
    pub(in crate::persist) fn run_collector(&self) {
        self.context.run(Thread::Collector, drop, || Ok(self.collect()));
    }

    /// For the end of a job: how to free the deleted steps, if they take more room than the newest ones.
    pub(in crate::persist) fn advice_on_deleted(&self) -> Option<String> {
        let count = locked(&self.state).in_grace.count();
        let text = format!(
            "the data of {count} deleted steps stays in the bucket, because readers get {} s to finish. \
             After that, the next start frees it, or `tierkeep gc {}`",
            self.settings.grace.as_secs(),
            self.settings.url,
        );
        if Some(count) > self.settings.keep_last {
            return Some(text);
        }
        if count > 0 {
            tracing::info!("{text}");
        }
        None
    }

    /// Deletes the payloads whose readers have had their time.
    fn end_grace(&self) {
        let due = locked(&self.state).in_grace.take_due(self.context.clock.unix_ms());
        if !due.is_empty()
            && let Err(e) = self.delete(&due)
        {
            // The next collection finds their tombstones, and reports its own failure.
            tracing::debug!("could not free deleted steps in the bucket: {}", e.chain());
        }
    }

    fn collect(&self) -> Turn {
        self.end_grace();
        let Some(step) = self.context.ledger().uploads.collect_after else { return Turn::Idle };
        if let Err(e) = self.retain(step) {
            tracing::warn!(
                "could not delete old checkpoints in the bucket after step {step}: {}",
                e.chain()
            );
            if is_worth_retrying(&e) {
                self.warn_away(step, "could not delete older checkpoints in the bucket", &e);
            }
        }
        self.context.apply(Event::Collected(step));
        self.context.notifier.notify();
        Turn::Moved
    }
}
