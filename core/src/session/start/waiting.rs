//! How long the leader waits for other nodes before it chooses a resume point, and what it reports to the
//! other ranks meanwhile.

use std::time::Duration;

use crate::{
    cluster::{ANSWER_WITHIN, notice::Notice},
    error::{Error, Result},
    persist::shards::absent::REPORT_AFTER,
    session::context::RankStorage,
    util::clock::Deadline,
};

/// Pause before agents are asked again that are alive but did not answer.
pub(super) const AGAIN: Duration = Duration::from_millis(250);

/// Nodes on which nothing durable depends get this part of `attempt_wait`: 10 s of the default 120 s. An
/// agent that restarts is back by then.
pub(super) const LATE_PART: u32 = 12;

/// How long a node may take at first to say what it has. Most often the others prove that a slower one is
/// not needed. If they do not, it is asked again and gets more time.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The wait of one resume decision.
pub(super) struct ResumeWait<'a> {
    storage: &'a RankStorage,
    begun: Duration,
    deadline: Deadline,
    late: Deadline,
    /// How long a node may take to answer in the next round.
    pub(super) within: Duration,
    round_begun: Duration,
    is_announced: bool,
    is_reported: bool,
}

impl<'a> ResumeWait<'a> {
    pub(super) fn new(storage: &'a RankStorage) -> Self {
        let (clock, wait) = (&*storage.clock, storage.config.attempt_wait);
        Self {
            storage,
            begun: clock.monotonic(),
            deadline: Deadline::after(clock, wait),
            late: Deadline::after(clock, wait / LATE_PART),
            within: FIRST_ANSWER_WITHIN,
            round_begun: clock.monotonic(),
            is_announced: false,
            is_reported: false,
        }
    }

    /// Whether the short wait is over.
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
    pub(super) fn pause(&mut self) -> Result<()> {
        let clock = &*self.storage.clock;
        if clock.monotonic() >= self.round_begun + self.within {
            self.within = ANSWER_WITHIN.min(2 * self.within);
        }
        let waited = clock.monotonic().saturating_sub(self.begun);
        let left = self.deadline.left(clock).unwrap_or_default();
        clock.pause(AGAIN.max((waited / 8).min(left)));
        self.round_begun = clock.monotonic();
        self.storage.check_closed()
    }

    /// The same in a wait that may last until the deadline. Reports it, also to the other ranks, so that they
    /// wait as long.
    pub(super) fn pause_for(&mut self, who: &str) -> Result<()> {
        let storage = self.storage;
        if !std::mem::replace(&mut self.is_announced, true) {
            let left = self.deadline.left(&*storage.clock).unwrap_or_default();
            notify_ranks(storage, Notice::Waiting { left });
        }
        if !self.is_reported && storage.clock.monotonic() >= self.begun + REPORT_AFTER {
            self.is_reported = true;
            let text = format!("the restore waits for an answer from {who}");
            storage.event_log.warn("waiting", None, text);
        }
        self.pause()
    }

    /// The error after the deadline.
    pub(super) fn timed_out(&self, who: String) -> Error {
        self.deadline.passed("an answer from every node that may hold a newer checkpoint", who)
    }
}

/// Sends a notice to all agents, this one included, because the leader does not know where its ranks are.
pub(super) fn notify_ranks(storage: &RankStorage, notice: Notice) {
    if let Some(peers) = storage.peers.as_ref().filter(|_| storage.is_spread()) {
        let nodes: Vec<String> = peers.network.nodes().into_iter().map(|node| node.name).collect();
        notice.send(peers, &nodes);
    }
}
