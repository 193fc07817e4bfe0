//! Decisions that another node's agent keeps: the leader's.
//!
//! A new decision is sent there at once. Decisions of other ranks arrive a few moments later, and are then
//! read from a copy on this node.
//!
//! # Invariants
//!
//! - A decision that was recorded through this module is in the copy when the call returns.
//! - All ranks of a node share one [`DecisionFeed`], so the leader's agent serves one listener a
//!   node, not one a rank.
//! - If the leader's agent does not answer, it is asked again for a while. An agent that is being upgraded
//!   is back within seconds, and no step may fail because of that.
//! - Training waits for that agent for [`SOON`] at most, and then not at all until it answers again.
//! - While somebody waits for the rank's session to end, nobody is asked again: the next start of the job
//!   would be late.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc, Mutex, MutexGuard, TryLockError, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::topic::Topic;
use crate::{
    cluster::{Peers, unexpected_answer},
    error::{Error, ErrorKind, Result},
    ids::Id,
    util::{
        backoff::Backoff,
        clock::{Deadline, SharedClock},
        notify::{Notifier, locked},
        thread,
    },
};

/// How long the leader's agent is asked again if it does not answer.
const AWAY: Duration = Duration::from_secs(30);
/// How long training waits for it.
const SOON: Duration = Duration::from_secs(1);
/// Pause between two tries. If nobody waits for the answer, it doubles each time.
const AGAIN: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
/// Pause between two looks whether another rank has started the feed.
const LOCKED: Duration = Duration::from_millis(5);
/// How long the leader's agent waits for a change before it answers that there is none.
const NEWS_WAIT: Duration = Duration::from_secs(5);

/// One rank's access to the decisions of one start of the job.
#[derive(Debug)]
pub(crate) struct RemoteDecisions {
    line: Arc<DecisionFeed>,
    /// True while somebody waits for the rank's session to end.
    is_awaited: Arc<AtomicBool>,
    /// An answer is overdue. The thread that waits for it clears this.
    is_silent: Arc<AtomicBool>,
    /// Reports that did not get through in the background, each with its rank.
    unsent: Arc<Mutex<Vec<(u32, Entries)>>>,
}

/// Topics, each with the text that a rank reports.
type Entries = Vec<(String, String)>;

/// The copy of the decisions on this node, which all its ranks share. One thread receives
/// the changes for all.
#[derive(Debug)]
pub(crate) struct DecisionFeed {
    peers: Peers,
    node: String,
    /// The name of the attempt's directory.
    attempt: String,
    received: Mutex<BTreeMap<String, String>>,
    clock: SharedClock,
    /// The ranks of this node. They are notified when changes arrive.
    ranks: Mutex<Vec<Weak<Notifier>>>,
    /// Locked while the feed is being started. True: the copy has all earlier decisions.
    begun: Mutex<bool>,
    /// The last request for changes has failed.
    is_broken: AtomicBool,
}

impl RemoteDecisions {
    /// Starts to receive changes, unless another rank of this node has done so.
    pub(crate) fn new(
        peers: &Peers,
        node: String,
        attempt: String,
        clock: &SharedClock,
        notifier: &Arc<Notifier>,
        is_awaited: &Arc<AtomicBool>,
    ) -> Result<Self> {
        let begin = |node, attempt| {
            let received = Mutex::default();
            let ranks = Mutex::default();
            let begun = Mutex::default();
            DecisionFeed {
                peers: peers.clone(),
                node,
                attempt,
                received,
                clock: clock.clone(),
                ranks,
                begun,
                is_broken: AtomicBool::new(false),
            }
        };
        let line = peers.cluster.line(&peers.location, node, attempt, begin);
        {
            let mut ranks = locked(&line.ranks);
            ranks.retain(|rank| rank.strong_count() > 0);
            ranks.push(Arc::downgrade(notifier));
        }
        DecisionFeed::begin(&line, is_awaited)?;
        let (unsent, is_silent) = Default::default();
        Ok(Self { line, unsent, is_silent, is_awaited: is_awaited.clone() })
    }

    /// The recorded names that begin with `prefix`, sorted.
    pub(crate) fn names(&self, prefix: &str) -> Vec<String> {
        let received = locked(&self.line.received);
        let from = received.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.map(|(name, _)| name).take_while(|name| name.starts_with(prefix)).cloned().collect()
    }

    pub(crate) fn get(&self, name: &str) -> Option<String> {
        locked(&self.line.received).get(name).cloned()
    }

    /// The text that the leader's agent has now.
    pub(crate) fn ask_for(&self, name: &str) -> Result<Option<String>> {
        self.ask_soon(name, None)
    }

    /// Asks on another thread: a request travels with those of other ranks, and cannot be cancelled.
    fn ask_soon(&self, name: &str, text: Option<&str>) -> Result<Option<String>> {
        if !self.is_silent() {
            let line = self.line.clone();
            let is_awaited = self.is_awaited.clone();
            let name = name.to_owned();
            let text = text.map(str::to_owned);
            let (sender, answer) = mpsc::sync_channel(0);
            let is_silent = Arc::downgrade(&self.is_silent);
            let ask = move || {
                if sender.send(line.decide(&name, text.as_deref(), false, &is_awaited)).is_ok() {
                    return;
                }
                let is_needed =
                    || is_silent.strong_count() > 0 && !is_awaited.load(Ordering::Acquire);
                while is_needed() && line.try_decide(&Topic::Stop.name(), None, false).is_err() {
                    line.clock.pause(AGAIN.max);
                }
                is_silent.upgrade().inspect(|it| it.store(false, Ordering::Release));
            };
            thread::spawn("tierkeep-decide", ask)?;
            match answer.recv_timeout(SOON) {
                Ok(answer) => return answer,
                Err(_) => self.is_silent.store(true, Ordering::Release),
            }
        }
        let why = format!("the agent of rank 0 on {} does not answer", self.line.node);
        self.get(name).map(Some).ok_or_else(|| Error::unavailable(why))
    }

    pub(super) fn is_feed_broken(&self) -> bool {
        self.line.is_broken.load(Ordering::Acquire)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Acquire)
    }

    pub(crate) fn record(&self, name: &str, text: &str) -> Result<String> {
        let reply = if Topic::of(name).is_some_and(Topic::delays_training) {
            self.ask_soon(name, Some(text))?
        } else {
            self.line.decide(name, Some(text), false, &self.is_awaited)?
        };
        reply.ok_or_else(|| unexpected_answer(&self.line.node))
    }

    /// Sends a report in the background, because it waits for those of other ranks.
    pub(super) fn report(&self, rank: u32, entries: Entries) -> Result<()> {
        let line = self.line.clone();
        let is_awaited = self.is_awaited.clone();
        let unsent = self.unsent.clone();
        let send = move || {
            if line.retried(&is_awaited, || line.try_report(rank, &entries)).is_err() {
                locked(&unsent).push((rank, entries));
            }
        };
        thread::spawn("tierkeep-report", send).map(drop)
    }

    /// Sends a report now, and tries only once.
    pub(super) fn try_report(&self, rank: u32, entries: &Entries) -> Result<()> {
        self.line.try_report(rank, entries)
    }

    pub(super) fn resend_reports(&self) -> Result<()> {
        loop {
            let Some((rank, entries)) = locked(&self.unsent).pop() else { return Ok(()) };
            self.try_report(rank, &entries)
                .inspect_err(|_| locked(&self.unsent).push((rank, entries)))?;
        }
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.line.decide(name, None, true, &self.is_awaited).map(drop)
    }
}

/// How far changes were received.
#[derive(Default)]
struct FeedPosition {
    life: Option<Id>,
    upto: u64,
}

impl DecisionFeed {
    /// Starts the feed. When this returns, the copy has all earlier decisions. Several ranks of this node may
    /// try at the same time. None of them waits for another one, because a new trainer may wait for its rank.
    fn begin(line: &Arc<Self>, is_awaited: &AtomicBool) -> Result<()> {
        line.retried(is_awaited, || Self::try_begin(line, is_awaited))
    }

    /// Locks `begun`. `None`: another rank is still asking the leader's agent.
    fn lock_begun(&self, is_awaited: &AtomicBool) -> Option<MutexGuard<'_, bool>> {
        let deadline = Deadline::after(&*self.clock, AGAIN.min);
        loop {
            match self.begun.try_lock() {
                Ok(begun) => return Some(begun),
                Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
                Err(TryLockError::WouldBlock) => {}
            }
            if is_awaited.load(Ordering::Acquire) || deadline.left(&*self.clock).is_none() {
                return None;
            }
            self.clock.pause(LOCKED);
        }
    }

    fn try_begin(line: &Arc<Self>, is_awaited: &AtomicBool) -> Result<()> {
        let Some(mut begun) = line.lock_begun(is_awaited) else {
            let what = format!("{} to send the status of the job's checkpoints", line.node);
            return Err(Error::NotFound { what });
        };
        if *begun {
            return Ok(());
        }
        let mut known = FeedPosition::default();
        line.listen(&mut known, Duration::ZERO)?;
        let listening = Arc::downgrade(line);
        let clock = line.clock.clone();
        let listen = move || {
            let mut pause = AGAIN.min;
            // The thread ends after the last rank of this node has dropped the feed.
            while let Some(line) = listening.upgrade() {
                let received = line.listen(&mut known, NEWS_WAIT);
                line.is_broken.store(received.is_err(), Ordering::Release);
                if let Err(e) = &received {
                    tracing::debug!(
                        "could not receive checkpoint status updates from {}: {}",
                        line.node,
                        e.chain()
                    );
                }
                drop(line);
                match received {
                    Ok(()) => pause = AGAIN.min,
                    Err(_) => {
                        clock.pause(pause);
                        pause = AGAIN.after(pause);
                    }
                }
            }
        };
        thread::spawn("tierkeep-news", listen)?;
        *begun = true;
        Ok(())
    }

    fn retried<T>(
        &self,
        is_awaited: &AtomicBool,
        mut operation: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let deadline = Deadline::after(&*self.clock, AWAY);
        loop {
            match operation() {
                Err(e)
                    if is_lost_answer(&e)
                        && !is_awaited.load(Ordering::Acquire)
                        && deadline.left(&*self.clock).is_some() =>
                {
                    self.clock.pause(AGAIN.min);
                }
                other => return other,
            }
        }
    }

    fn decide(
        &self,
        name: &str,
        text: Option<&str>,
        remove: bool,
        is_awaited: &AtomicBool,
    ) -> Result<Option<String>> {
        self.retried(is_awaited, || self.try_decide(name, text, remove))
    }

    fn try_report(&self, rank: u32, entries: &Entries) -> Result<()> {
        let entry = |(topic, text)| wire::Reported { topic, text, ranks: rank.to_string() };
        let report = wire::Report {
            attempt: self.attempt.clone(),
            entries: entries.iter().cloned().map(entry).collect(),
        };
        self.peers.ask_leader(&self.node, Ask::Report(report)).map(drop)
    }

    fn try_decide(&self, name: &str, text: Option<&str>, remove: bool) -> Result<Option<String>> {
        let decide = wire::Decide {
            attempt: self.attempt.clone(),
            name: name.into(),
            text: text.map(Into::into),
            remove,
        };
        let Answer::Decided(decided) = self.peers.ask_leader(&self.node, Ask::Decide(decide))?
        else {
            return Err(unexpected_answer(&self.node));
        };
        let reply = decided.text;
        let mut received = locked(&self.received);
        match &reply {
            Some(reply) => received.insert(name.into(), reply.clone()),
            None => received.remove(name),
        };
        Ok(reply)
    }

    fn listen(&self, known: &mut FeedPosition, wait: Duration) -> Result<()> {
        let news = wire::News {
            attempt: self.attempt.clone(),
            life: known.life.map_or_else(Vec::new, |life| life.0.to_vec()),
            since: known.upto,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        };
        let Answer::Update(reply) = self.peers.ask_leader(&self.node, Ask::News(news))? else {
            return Err(unexpected_answer(&self.node));
        };
        let mut received = locked(&self.received);
        if reply.is_snapshot {
            received.clear();
        }
        let any = !reply.words.is_empty();
        for word in reply.words {
            match word.text {
                Some(text) => received.insert(word.name, text),
                None => received.remove(&word.name),
            };
        }
        drop(received);
        known.life = reply.life.try_into().ok().map(Id);
        known.upto = reply.upto;
        if any {
            let ranks = locked(&self.ranks).clone();
            ranks.iter().filter_map(Weak::upgrade).for_each(|rank| rank.notify());
        }
        Ok(())
    }
}

/// Whether the leader's agent may answer later.
fn is_lost_answer(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::{cluster::double, util::clock::SystemClock};

    /// Two ranks of one node look for a leader whose node is lost. A new trainer waits for the second one.
    #[test]
    fn rank_blocking_a_restart_gives_up_on_a_lost_node_without_waiting_for_other_ranks() {
        let (asks, asked) = channel();
        let peers = double::peers(move |node, _| {
            let _ = asks.send(()); // The test may have ended.
            Err(Error::NotFound { what: node.into() })
        });
        let begin = |is_awaited: &Arc<AtomicBool>| {
            let (clock, notifier): (SharedClock, _) = (Arc::new(SystemClock), Arc::default());
            let node = "lost".into();
            let attempt = "00000001-0a0a0a0a".into();
            RemoteDecisions::new(&peers, node, attempt, &clock, &notifier, is_awaited)
        };
        let first = Arc::new(AtomicBool::new(false));
        let second = Arc::new(AtomicBool::new(true));
        std::thread::scope(|scope| {
            let looks = scope.spawn(|| begin(&first));
            asked.recv().expect("the first rank asks");
            assert!(begin(&second).is_err());
            assert!(!looks.is_finished(), "the first rank has not given up");
            first.store(true, Ordering::Release);
            assert!(looks.join().expect("no panic").is_err());
        });
    }
}
