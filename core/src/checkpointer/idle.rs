//! Lets tests find out when a handle is idle, so that they can look at its files, slots and events.
//!
//! # Invariants
//!
//! If [`IdleCheck::unfinished_work`] returns `None`, and no other thread uses the handle meanwhile:
//! - Each save of this rank has reached the tiers that it is due for, or has failed or was skipped there.
//! - The deletions that this rank makes after those saves have ended. In a shared folder and in the bucket,
//!   only the leader deletes.
//! - No slot is being prepared.
//! - The reader of the events has taken each of them, and has come back for the next.
//! - Each thread that copies or deletes has finished a turn that began after the first call, and has found
//!   nothing to do. The time that has passed proves nothing, and is not used.
//!
//! While a tier is stalled, or a step lacks the shard of another rank, the handle is not idle. With an
//! agent the check is an error, because the threads are in another process.
//!
//! Work that only a timer starts is not covered: the timeline, leases, scrubbing, samples of free memory,
//! uploads that are scheduled by the clock, and deletions in the bucket after a grace period.

use std::sync::atomic::Ordering;

use super::Checkpointer;
use crate::error::Result;

/// The state of one wait for an idle handle.
#[derive(Debug, Default)]
pub struct IdleCheck {
    /// See `Persister::unfinished_work`.
    woken_at: Option<u64>,
}

impl IdleCheck {
    /// Describes work that `handle` has not finished. Does not wait, so call it until it returns `None`.
    ///
    /// # Errors
    /// The rank has an agent, or the handle is closed, was taken over, or belongs to another process.
    pub fn unfinished_work(&mut self, handle: &Checkpointer) -> Result<Option<String>> {
        handle.check_open()?;
        // Each kind of work is checked before the kinds that it can cause.
        let is_publishing = handle.inner.publishing.load(Ordering::Acquire) > 0;
        let of_owner = handle.inner.owner.unfinished_work(&mut self.woken_at)?;
        if is_publishing {
            return Ok(Some("a save or its metrics are still being stored".into()));
        }
        if of_owner.is_some() {
            return Ok(of_owner);
        }
        if !handle.event_log().is_delivered() {
            return Ok(Some("an event has not been delivered".into()));
        }
        Ok(None)
    }
}
