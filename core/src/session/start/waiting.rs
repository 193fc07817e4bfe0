//! How long the leader waits for other nodes before it chooses a resume point, and what it reports to the
//! other ranks meanwhile.

use std::time::Duration;

use super::{LATE_PART, failure};
use crate::{
    catalog::resume::Waited,
    cluster::{ANSWER_WITHIN, notice::Notice},
    error::Result,
    persist::shards::absent::REPORT_AFTER,
    session::context::RankStorage,
    util::{backoff::Backoff, clock::Deadline},
};

/// Pause before agents are asked again that are alive but did not answer.
pub(super) const AGAIN: Duration = Duration::from_millis(250);

/// How long a node may take at first to say what it has. Most often the others prove that a slower one is
/// not needed. If they do not, it is asked again and gets more time.
const ANSWER: Backoff = Backoff::new(Duration::from_secs(2), ANSWER_WITHIN);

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
        let clock = &*storage.clock;
        let wait = storage.config.attempt_wait;
        let begun = clock.monotonic();
        Self {
            storage,
            begun,
            deadline: Deadline::after(clock, wait),
            late: Deadline::after(clock, wait / LATE_PART),
            within: ANSWER.min,
            round_begun: begun,
            is_announced: false,
            is_reported: false,
        }
    }

    pub(super) fn waited(&self) -> Waited {
        match [self.late, self.deadline].map(|end| end.left(&*self.storage.clock)) {
            [_, None] => Waited::Long,
            [None, _] => Waited::Short,
            _ => Waited::None,
        }
    }

    /// How long a tier may have kept this start waiting, as far as the other ranks can wait that long again.
    pub(super) fn outage(&self) -> Duration {
        let clock = &*self.storage.clock;
        let waited = clock.monotonic().saturating_sub(self.begun + ANSWER.min);
        waited.min(self.deadline.left(clock).unwrap_or_default() / 4)
    }

    /// Pauses before the next round, each time for longer. Reports a long wait to the other ranks, so that
    /// they wait as long.
    ///
    /// # Errors
    /// The handle was closed.
    pub(super) fn pause(&mut self, until: Waited, who: &str) -> Result<()> {
        let storage = self.storage;
        let clock = &*self.storage.clock;
        let [waited, round] =
            [self.begun, self.round_begun].map(|since| clock.monotonic().saturating_sub(since));
        let end = if until == Waited::Long { self.deadline } else { self.late };
        let left = end.left(clock).unwrap_or_default();
        let text = format!("the restore waits for an answer from {who}");
        if self.round_begun == self.begun {
            storage.event_log.info("waiting", None, text.clone());
        }
        if until == Waited::Long {
            failure::record_wait(storage);
            if !std::mem::replace(&mut self.is_announced, true) {
                notify_ranks(storage, Notice::Waiting { left: left + round });
            }
            if waited >= REPORT_AFTER && !std::mem::replace(&mut self.is_reported, true) {
                storage.event_log.warn("waiting", None, text);
            }
        }
        if round >= self.within {
            self.within = ANSWER.after(self.within);
        }
        clock.pause(AGAIN.max((waited / 8).min(left)));
        self.round_begun = clock.monotonic();
        storage.check_closed()
    }
}

/// Sends a notice to all agents, this one included, because the leader does not know where its ranks are.
pub(super) fn notify_ranks(storage: &RankStorage, notice: Notice) {
    if let Some(peers) = storage.peers.as_ref().filter(|_| storage.is_spread()) {
        let nodes: Vec<String> = peers.network.nodes().into_iter().map(|node| node.name).collect();
        notice.send(peers, &nodes);
    }
}
