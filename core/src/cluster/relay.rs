//! Asks many nodes the same question. Above `Network::fan_out` nodes, some of them ask the others, because
//! one agent cannot ask thousands: a request and its answer take about 0.3 ms of a core.
//!
//! # Invariants
//!
//! - Each node has exactly one result, its own answer or an error.
//! - If a relay is silent or lost, the nodes behind it are asked directly.
//! - A relay passes on only short requests that may be repeated.

use std::time::Duration;

use tierkeep_proto::peer::{Relay, Request, reply::Answer, request::Ask};

use super::{ANSWER_WITHIN, ASKED_AT_ONCE, Peers, answer_of};
use crate::{error::Result, util::parallel::parallel_map};

/// How many relays are asked at the same time: all of them, up to 16,000 nodes.
const RELAYS_AT_ONCE: usize = 128;

/// How many nodes of one group are asked at the same time if their relay does not help. Many groups may need
/// this together, as when all agents restart.
const WITHOUT_RELAY: usize = 8;

/// How many nodes one relay may be asked for.
pub(crate) const RELAYED_MAX: usize = 4096;

/// True if a relay passes on this question.
pub(crate) fn may_relay(ask: &Ask) -> bool {
    use Ask::{CheckShards, Lead, NodeHealth, Notice, Query, RunHealth, TakeInventory};
    matches!(
        ask,
        CheckShards(_)
            | Lead(_)
            | NodeHealth(_)
            | Notice(_)
            | Query(_)
            | RunHealth(_)
            | TakeInventory(_)
    )
}

impl Peers {
    /// Asks all `nodes` the same question. Returns their answers in the order of `nodes`. Each node may
    /// take as long as `within`.
    pub(crate) fn ask_each(
        &self,
        nodes: &[String],
        ask: &Ask,
        within: Duration,
    ) -> Vec<Result<Answer>> {
        let from = self.network.me();
        let request =
            Request { from, location: Some(self.location.wire()), ask: Some(ask.clone()) };
        match self.network.ask_all(nodes, &request) {
            Some(Ok(all)) => {
                nodes.iter().zip(all).map(|(node, reply)| answer_of(node, reply)).collect()
            }
            Some(Err(e)) => nodes.iter().map(|_| Err(e.shared())).collect(),
            None => self.ask_each_for(&request.from, nodes, ask, within),
        }
    }

    /// The same in the name of `from`.
    pub(crate) fn ask_each_for(
        &self,
        from: &str,
        nodes: &[String],
        ask: &Ask,
        within: Duration,
    ) -> Vec<Result<Answer>> {
        if nodes.len() <= self.network.fan_out() {
            return parallel_map(ASKED_AT_ONCE, nodes, |node| {
                self.ask_for(from.into(), node, ask.clone(), within)
            });
        }
        let groups: Vec<&[String]> = nodes.chunks(nodes.len().isqrt().max(2)).collect();
        let answers =
            parallel_map(RELAYS_AT_ONCE, &groups, |group| self.ask_group(from, group, ask, within));
        answers.into_iter().flatten().collect()
    }

    fn ask_group(
        &self,
        from: &str,
        group: &[String],
        ask: &Ask,
        within: Duration,
    ) -> Vec<Result<Answer>> {
        let request = Request { ask: Some(ask.clone()), ..Request::default() };
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        let relay = Ask::Relay(
            Relay { within_ms, nodes: group.to_vec(), request: Some(request.into()) }.into(),
        );
        match group.first().map(|node| self.ask_for(from.into(), node, relay, within + within / 4))
        {
            Some(Ok(Answer::Relayed(response))) if response.replies.len() == group.len() => {
                let answers = group.iter().zip(response.replies);
                answers.map(|(node, reply)| answer_of(node, reply)).collect()
            }
            _ => parallel_map(WITHOUT_RELAY, group, |node| {
                self.ask_for(from.into(), node, ask.clone(), within)
            }),
        }
    }

    /// Asks `nodes` for the agent of `from`, which waits for all their answers.
    pub(crate) fn relay(
        &self,
        from: &str,
        nodes: &[String],
        ask: &Ask,
        within: Duration,
    ) -> Vec<Result<Answer>> {
        let ask =
            |node: &String| self.ask_for(from.into(), node, ask.clone(), within.min(ANSWER_WITHIN));
        parallel_map(ASKED_AT_ONCE, nodes, ask)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use tierkeep_proto::peer::{BadShard, CheckShards, CheckedShards, Replies, Reply};

    use super::*;
    use crate::{
        cluster::{convert, double},
        error::Error,
    };

    fn number(node: &str) -> usize {
        node.parse().expect("a number")
    }

    /// Each node answers with its name. Every 50th is lost, and every third refuses to relay.
    fn answer(node: &str, ask: &Ask) -> Reply {
        let answer = match ask {
            Ask::CheckShards(_) => {
                let bad = vec![BadShard { rank: 0, why: node.into() }];
                Answer::CheckedShards(CheckedShards { good: Vec::new(), bad })
            }
            Ask::Relay(relay) if !number(node).is_multiple_of(3) => {
                let ask = relay.request.as_ref().and_then(|request| request.ask.as_ref());
                let reply = |node: &String| {
                    if is_lost(node) {
                        failure(&lost())
                    } else {
                        answer(node, ask.expect("a question"))
                    }
                };
                Answer::Relayed(Replies { replies: relay.nodes.iter().map(reply).collect() })
            }
            _ => return failure(&Error::invalid("it refuses")),
        };
        Reply { answer: Some(answer) }
    }

    fn failure(error: &Error) -> Reply {
        Reply { answer: Some(Answer::Failure(convert::failure(error))) }
    }

    fn is_lost(node: &str) -> bool {
        number(node).is_multiple_of(50)
    }

    fn lost() -> Error {
        Error::Io { what: "reach it".into(), source: std::io::ErrorKind::HostUnreachable.into() }
    }

    fn ask(nodes: &[String]) -> (usize, Vec<Result<Answer>>) {
        let asked = Arc::<AtomicUsize>::default();
        let count = asked.clone();
        let peers = double::peers(move |node, request| {
            count.fetch_add(1, Ordering::Relaxed);
            let ask = request.ask.expect("a question");
            if is_lost(node) { Err(lost()) } else { Ok(answer(node, &ask)) }
        });
        let answers =
            peers.ask_each(nodes, &Ask::CheckShards(CheckShards::default()), ANSWER_WITHIN);
        (asked.load(Ordering::Relaxed), answers)
    }

    #[test]
    fn relayed_query_returns_one_reply_per_node_even_if_a_relay_fails() {
        let nodes: Vec<String> = (0..400).map(|node| format!("{node}")).collect();
        let (_, answers) = ask(&nodes);
        assert_eq!(answers.len(), nodes.len());
        for (node, answer) in nodes.iter().zip(answers) {
            match answer {
                Ok(Answer::CheckedShards(reply)) => assert_eq!(reply.bad[0].why, *node),
                Ok(other) => panic!("{node}: {other:?}"),
                Err(e) => assert!(is_lost(node), "{node}: {e}"),
            }
        }
    }

    #[test]
    fn agent_contacts_few_nodes_directly_in_a_large_cluster() {
        // None of these is lost or refuses.
        let good = (1..).filter(|node| node % 50 != 0 && node % 3 != 0).take(10_000);
        let nodes: Vec<String> = good.map(|node| node.to_string()).collect();
        let (asked, answers) = ask(&nodes);
        assert!(answers.iter().all(Result::is_ok));
        assert_eq!(asked, 100);
    }
}
