//! How long the leader waits for other nodes before it chooses a resume point.

use std::time::Duration;

use super::silent::LATE_PART;
use crate::{
    error::{Error, Result},
    persist::shards::absent::REPORT_AFTER,
    session::context::RankStorage,
    util::clock::Deadline,
};

/// Pause before agents are asked again that are alive but did not answer.
pub(super) const AGAIN: Duration = Duration::from_millis(250);

/// The wait of one resume decision.
pub(super) struct Waiting<'a> {
    storage: &'a RankStorage,
    /// The caller allows a start without the nodes that do not answer.
    pub(super) may_skip: bool,
    begun: Duration,
    deadline: Deadline,
    late: Deadline,
    is_reported: bool,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(storage: &'a RankStorage, may_skip: bool) -> Self {
        let (clock, wait) = (&*storage.clock, storage.config.attempt_wait);
        Self {
            storage,
            may_skip,
            begun: clock.monotonic(),
            deadline: Deadline::after(clock, wait),
            late: Deadline::after(clock, wait / LATE_PART),
            is_reported: false,
        }
    }

    /// Whether a start that may skip nodes has waited long enough. That is well before the deadline, because
    /// the other ranks wait for the leader's record only as long as the leader waits here.
    pub(super) fn is_late(&self) -> bool {
        self.late.left(&*self.storage.clock).is_none()
    }

    pub(super) fn is_over(&self) -> bool {
        self.deadline.left(&*self.storage.clock).is_none()
    }

    /// Pauses before all agents are asked again, each time for longer.
    ///
    /// # Errors
    /// The handle was closed.
    pub(super) fn pause(&mut self, who: &str) -> Result<()> {
        let storage = self.storage;
        let waited = storage.clock.monotonic().saturating_sub(self.begun);
        if !self.is_reported && waited >= REPORT_AFTER {
            self.is_reported = true;
            let text = format!("the restore waits for an answer from {who}");
            storage.observer.warn("waiting", None, text);
        }
        let left = self.deadline.left(&*storage.clock).unwrap_or_default();
        storage.clock.pause(AGAIN.max((waited / 8).min(left)));
        storage.check_closed()
    }

    /// The error after the deadline.
    pub(super) fn timed_out(&self, who: String) -> Error {
        self.deadline.passed("an answer of every node that may hold a newer checkpoint", who)
    }
}
