//! The way from a rank to the leader's agent.
//!
//! ```text
//! ranks of a node -> their agent -> a relay, for about sqrt(N) nodes -> the leader's agent
//! ```
//!
//! At each level, requests about the same thing become one. A node's relay is the agent that told it who
//! leads (`cluster::relay`). Small jobs have no relays.
//!
//! # Invariants
//!
//! - A relay answers only with what the leader's agent has answered. So nothing is lost with a relay, and a
//!   node may change between its relay and the leader's agent at any request.
//! - A node whose relay fails asks the leader's agent itself for a while.
//! - A request is answered by a message that left after the request came. Only news and rosters, which stay
//!   true, may be up to [`REMEMBERED`] old.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{
    Peers, answer_of,
    batch::BatchWait,
    inventory::{numbers, numbers_text},
    reply_of, unexpected_answer,
};
use crate::{
    error::{Error, ErrorKind, Result},
    format::ranks::RANKS_MAX,
    util::{
        clock::{Clock, SystemClock},
        notify::locked,
        recent::Recent,
    },
};

/// How long a report waits for those of other ranks or nodes. The leader needs them all anyway.
const REPORTS_WAIT: Duration = Duration::from_millis(100);

/// How long a relay collects joins. It cannot know how many will come.
const JOINS_WAIT: Duration = Duration::from_millis(50);

/// How long a node does without a relay that has failed.
const AVOIDED: Duration = Duration::from_secs(30);

/// How long a relay gives the same answer to the same request.
const REMEMBERED: Duration = Duration::from_secs(5);

/// A node that has not asked its relay for this long has left. Live ones ask for news every 5 s.
const CHILD_FOR: Duration = Duration::from_secs(12);

/// The answer to a request, once it has come, and until when others may have it too.
type SharedReply = Arc<OnceLock<(wire::Reply, Duration)>>;

/// What an agent knows about the tree of one attempt.
#[derive(Debug, Default)]
pub(super) struct Tree {
    avoids_relay_until: Mutex<Duration>,
    /// On a relay: the nodes with saving ranks that use it, and when each last did.
    children: Mutex<BTreeMap<String, Duration>>,
    replies: Mutex<Recent<Ask, SharedReply, 16>>,
}

impl Peers {
    /// Asks the leader's agent, which is on `leader`, together with the other ranks of this node.
    pub(crate) fn ask_leader(&self, leader: &str, ask: Ask) -> Result<Answer> {
        let attempt = attempt_of(&ask)?.to_owned();
        let savers = self.cluster.local_savers(&self.location, &attempt);
        let company = company(&ask, savers, Duration::ZERO);
        self.combine(("ranks", leader), ask, company, |ask| {
            let through = self.ask_relay(leader, &attempt, &ask, savers > 0);
            through.unwrap_or_else(|| self.ask(leader, ask))
        })
    }

    /// `None` if this node has no relay, or if the relay did not bring the leader's answer.
    fn ask_relay(
        &self,
        leader: &str,
        attempt: &str,
        ask: &Ask,
        saves: bool,
    ) -> Option<Result<Answer>> {
        let led = self.cluster.led(&self.location).filter(|led| led.node == leader)?;
        let relay =
            led.relay.as_ref().filter(|_| led.record.savers.len() > self.network.fan_out())?;
        let tree = self.cluster.tree(&self.location, attempt);
        if SystemClock.monotonic() < *locked(&tree.avoids_relay_until) {
            return None;
        }
        let request = Some(wire::Request { ask: Some(ask.clone()), ..Default::default() }.into());
        let forward = wire::Forward { leader: leader.into(), request, saves };
        let trouble = match self.ask(relay, Ask::Forward(forward.into())) {
            Ok(Answer::Relayed(mut relayed)) => {
                match answer_of(leader, relayed.replies.pop().unwrap_or_default()) {
                    Err(e) if e.kind() == ErrorKind::Unavailable => e,
                    answer => return Some(answer),
                }
            }
            Ok(_) => unexpected_answer(relay),
            Err(e) => e,
        };
        tracing::debug!(
            "contacting {leader} directly, because forwarding through {relay} failed: {}",
            trouble.chain()
        );
        *locked(&tree.avoids_relay_until) = SystemClock.monotonic() + AVOIDED;
        None
    }

    /// On a relay: asks the leader's agent for the node `from`, together with the other nodes that ask.
    pub(crate) fn forward(&self, from: &str, forward: wire::Forward) -> Result<wire::Reply> {
        let ask = forward.request.and_then(|request| request.ask).ok_or_else(not_for_a_leader)?;
        let leader = forward.leader.as_str();
        let now = SystemClock.monotonic();
        let tree = self.cluster.tree(&self.location, attempt_of(&ask)?);
        let children = {
            let mut children = locked(&tree.children);
            children.extend(forward.saves.then(|| (from.to_owned(), now)));
            children.retain(|_, last| now < *last + CHILD_FOR);
            children.len()
        };
        let stays_true = match &ask {
            Ask::News(news) => !news.life.is_empty(),
            other => matches!(other, Ask::Roster(_)),
        };
        if stays_true {
            return Ok(tree.share(&ask, || self.ask(leader, ask.clone())));
        }
        let company = company(&ask, children, JOINS_WAIT);
        Ok(reply_of(self.combine(("nodes", leader), ask, company, |ask| self.ask(leader, ask))))
    }

    /// Sends one request with `send` for all callers of this level that ask about the same thing.
    fn combine(
        &self,
        (level, leader): (&str, &str),
        ask: Ask,
        company: BatchWait,
        send: impl FnOnce(Ask) -> Result<Answer>,
    ) -> Result<Answer> {
        let topic = match &ask {
            Ask::Report(report) => {
                format!("{level} {} {:?}", report.attempt, report.entries.last().map(|e| &e.topic))
            }
            Ask::Joins(joins) => format!("{level} {} joins", joins.attempt),
            same => format!("{level} {same:?}"),
        };
        self.cluster.batcher(&self.location, leader, topic).ask(ask, company, |asks| {
            let mut reply = reply_of(merge(&asks).and_then(send));
            asks.iter().map(|ask| answer_of(leader, next_part(&mut reply, ask))).collect()
        })
    }
}

impl Tree {
    /// The answer to `ask`. Only the first of those who ask calls `send`.
    fn share(&self, ask: &Ask, send: impl FnOnce() -> Result<Answer>) -> wire::Reply {
        let shared = {
            let mut replies = locked(&self.replies);
            let now = SystemClock.monotonic();
            replies.retain(|_, reply| reply.get().is_none_or(|(_, until)| now < *until));
            replies.entry(ask.clone()).clone()
        };
        let (reply, _) = shared.get_or_init(|| {
            let answer = send();
            let is_final = match &answer {
                Ok(Answer::Update(update)) => !update.words.is_empty(),
                Ok(Answer::Ranks(roster)) => !roster.nodes.is_empty(),
                _ => false,
            };
            let until =
                if is_final { SystemClock.monotonic() + REMEMBERED } else { Duration::ZERO };
            (reply_of(answer), until)
        });
        reply.clone()
    }
}

/// Whom a request waits for, at a level where `reporters` make reports.
fn company(ask: &Ask, reporters: usize, joins_wait: Duration) -> BatchWait {
    match ask {
        Ask::Report(_) => BatchWait { count: reporters, within: REPORTS_WAIT },
        Ask::Joins(_) => BatchWait { count: usize::MAX, within: joins_wait },
        _ => BatchWait::NONE,
    }
}

fn not_for_a_leader() -> Error {
    Error::invalid(
        "another agent sent a request that this agent cannot pass on to rank 0's node: \
         run the same version of tierkeep on all nodes",
    )
}

fn attempt_of(ask: &Ask) -> Result<&str> {
    match ask {
        Ask::Decide(wire::Decide { attempt, .. })
        | Ask::Holders(wire::Holders { attempt, .. })
        | Ask::Joins(wire::Joins { attempt, .. })
        | Ask::News(wire::News { attempt, .. })
        | Ask::Report(wire::Report { attempt, .. })
        | Ask::Roster(wire::Roster { attempt, .. }) => Ok(attempt),
        _ => Err(not_for_a_leader()),
    }
}

/// One request that says what all of `asks` say. They have the same topic.
fn merge(asks: &[Ask]) -> Result<Ask> {
    let mut merged = asks.first().cloned().ok_or_else(not_for_a_leader)?;
    for ask in &asks[1..] {
        match (&mut merged, ask) {
            (Ask::Report(all), Ask::Report(one)) => all.entries.extend_from_slice(&one.entries),
            (Ask::Joins(all), Ask::Joins(one)) => {
                all.claims.extend_from_slice(&one.claims);
                let known = numbers(&one.known)?;
                let of_both =
                    numbers(&all.known)?.into_iter().filter(|n| known.binary_search(n).is_ok());
                all.known = numbers_text(of_both);
            }
            _ => {}
        }
    }
    if let Ask::Report(report) = &mut merged {
        let mut grouped: BTreeMap<_, BTreeSet<u32>> = BTreeMap::new();
        let mut count = 0;
        for entry in report.entries.drain(..) {
            let ranks = numbers(&entry.ranks)?;
            count += ranks.len();
            if count > RANKS_MAX {
                return Err(Error::invalid(format!(
                    "a progress report from another agent covers more than the limit of \
                     {RANKS_MAX} ranks"
                )));
            }
            grouped.entry((entry.topic, entry.text)).or_default().extend(ranks);
        }
        let entry =
            |((topic, text), ranks)| wire::Reported { topic, text, ranks: numbers_text(ranks) };
        report.entries = grouped.into_iter().map(entry).collect();
    }
    Ok(merged)
}

/// Takes from the reply to a merged request what belongs to `ask`, the next one of its requests.
fn next_part(reply: &mut wire::Reply, ask: &Ask) -> wire::Reply {
    let (Some(Answer::Admitted(all)), Ask::Joins(joins)) = (&mut reply.answer, ask) else {
        return reply.clone();
    };
    let ranks = all.ranks.drain(..joins.claims.len().min(all.ranks.len())).collect();
    let own =
        wire::Admitted { records: all.records.clone(), fallback: all.fallback.clone(), ranks };
    reply_of(Ok(Answer::Admitted(own)))
}
