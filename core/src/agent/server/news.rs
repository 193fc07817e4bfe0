//! Finds what has changed for a trainer since the last message that `notify` sent to it.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use tierkeep_proto::trainer as wire;

use super::{
    rank::{HostedRank, is_busy},
    reported::SaveProgress,
};
use crate::{
    agent::protocol::convert,
    each_counter,
    error::Error,
    util::{events::Counters, notify::locked},
};

/// How many events one message has at most.
const EVENTS_MAX: usize = 64;

/// What was last sent through this connection.
#[derive(Default)]
pub(super) struct LastSent {
    /// The number of the attempt that `saves` belong to.
    attempt: Option<u32>,
    saves: BTreeMap<u64, wire::SaveState>,
    pub(super) busy: bool,
    fenced: bool,
    /// Set after the first message, which is sent in any case.
    begun: bool,
    /// The last progress of a copy. Any message without events tells the trainer of it.
    progress_at: Option<Duration>,
}

impl LastSent {
    /// A new attempt may save a step again, and reach the state that was last sent for the old save.
    pub(super) fn follow_attempt(&mut self, hosted: &HostedRank) {
        let attempt = hosted.session.running().map(|(record, _)| record.attempt.number);
        if attempt.is_some() && std::mem::replace(&mut self.attempt, attempt) != attempt {
            self.saves.clear();
        }
    }

    pub(super) fn news(
        &mut self,
        hosted: &HostedRank,
        progress: &BTreeMap<u64, SaveProgress>,
    ) -> Option<wire::Update> {
        let mut news =
            wire::Update { busy: is_busy(hosted), gone: hosted.gone(), ..Default::default() };
        let saves: BTreeMap<u64, _> =
            progress.iter().map(|(step, seen)| (*step, seen.state.clone())).collect();
        let changed = saves.iter().filter(|(step, state)| self.saves.get(step) != Some(state));
        news.saves = changed.map(|(_, state)| state.clone()).collect();
        let event_log = &hosted.session.storage.event_log;
        while news.events.len() < EVENTS_MAX
            && let Ok(Some(event)) = event_log.next(Duration::ZERO)
        {
            news.events.push(convert::event(&event));
        }
        if !self.fenced
            && let Err(e @ Error::Fenced { .. }) = hosted.session.check_open(true)
        {
            news.fenced = e.chain();
            self.fenced = true;
        }
        news.counts = new_counts(&event_log.counters, &mut locked(&hosted.reported_counts));
        let before = std::mem::replace(&mut self.progress_at, event_log.progress_at());
        let any = !self.begun
            || before != self.progress_at
            || news.busy != self.busy
            || !news.saves.is_empty()
            || !news.events.is_empty()
            || !news.gone.is_empty()
            || !news.fenced.is_empty()
            || news.counts.is_some();
        (self.saves, self.busy, self.begun) = (saves, news.busy, true);
        any.then_some(news)
    }
}

/// How much the counters have grown since the last message.
fn new_counts(counters: &Counters, reported: &mut wire::Counts) -> Option<wire::Counts> {
    macro_rules! now {
        ($($name:ident)*) => {
            wire::Counts { $($name: counters.$name.load(Ordering::Relaxed)),* }
        };
    }
    let now = each_counter!(now);
    let before = std::mem::replace(reported, now);
    macro_rules! difference {
        ($($name:ident)*) => {
            wire::Counts { $($name: now.$name - before.$name),* }
        };
    }
    let new = each_counter!(difference);
    (new != wire::Counts::default()).then_some(new)
}
