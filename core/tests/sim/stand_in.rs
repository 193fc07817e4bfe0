//! Nodes without processes and files, for clusters that are too large for whole nodes.
//!
//! A whole node of 8 ranks has some 80 threads. A stand-in has one, which sends the requests of such a node
//! to the real relays and the real leader. It moves no shards, and only notes where they would be. If it is
//! asked to be a relay, or to hold a replica of a whole node, it gets a real agent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tierkeep::{catalog::attempt::AttemptRecord, cluster::Network, ids::Id};
use tierkeep_proto::{
    peer::{self as wire, reply::Answer, request::Ask},
    trainer::Tier,
};

use crate::{cluster::name, job::Outcome, network::Link, os};

/// The name of the run that stand-ins take part in.
pub const RUN: &str = "run";

/// Three round trips: the offer, the chunk and the receipt.
const TRANSFER: Duration = Duration::from_millis(2);

/// The same as `ANSWER_WITHIN` of the core.
const WITHIN: Duration = Duration::from_secs(10);

/// The shards of a stand-in's ranks, in one tier of some node.
#[derive(Clone)]
pub struct Shards {
    tier: Tier,
    step: u64,
    ranks: String,
    record: Arc<AttemptRecord>,
}

impl Shards {
    fn key(&self) -> Option<wire::Key> {
        Some(wire::Key { step: self.step, attempt: self.record.attempt.dir() })
    }
}

/// The answer of a node that has nothing, if the request needs no agent.
pub fn empty_answer(ask: &Ask, led: Option<&wire::Led>) -> Option<Answer> {
    Some(match ask {
        Ask::TakeInventory(_) => Answer::Inventory(Default::default()),
        Ask::CheckShards(_) => Answer::CheckedShards(Default::default()),
        Ask::Lead(_) | Ask::Notice(_) => Answer::Done(wire::Done {}),
        Ask::WhoLeads(_) => led.cloned().map_or(Answer::Failure(Default::default()), Answer::Led),
        _ => return None,
    })
}

/// Adds the shards of stand-ins that a node holds to its answer.
pub fn add_shards(held: &[Shards], ask: &Ask, answer: &mut Answer) {
    for shards in held {
        let tier = shards.tier.into();
        let key = shards.key();
        let ranks = shards.ranks.clone();
        match (ask, &mut *answer) {
            (_, Answer::Inventory(all)) => {
                let checkpoints =
                    vec![wire::CheckpointInventory { key, ranks, ..Default::default() }];
                all.tiers.push(wire::TierInventory { tier, checkpoints, ..Default::default() });
            }
            (Ask::CheckShards(check), Answer::CheckedShards(all))
                if (check.tier, &check.key) == (tier, &key) =>
            {
                let AttemptRecord { run_id, attempt, savers, .. } = &*shards.record;
                all.good.push(wire::GoodShards {
                    ranks,
                    run_id: run_id.0.to_vec(),
                    attempt: attempt.number,
                    attempt_id: attempt.id.0.to_vec(),
                    savers: format!("0-{}", savers.len() - 1),
                    replicated: String::new(),
                });
            }
            _ => {}
        }
    }
}

/// The ranks of one stand-in, in one start of the job.
pub struct StandIn {
    link: Link,
    partner: usize,
    ranks: std::ops::Range<u32>,
    record: Arc<AttemptRecord>,
    led: wire::Led,
    news: wire::News,
    decisions: BTreeSet<String>,
    has_roster: bool,
}

impl StandIn {
    /// Waits until the node is told who leads, and joins.
    pub fn join(
        link: Link,
        partner: usize,
        ranks: std::ops::Range<u32>,
        record: Arc<AttemptRecord>,
    ) -> Outcome<Self> {
        let cluster = link.cluster;
        let attempt = record.attempt.dir();
        let mut asked = link.node;
        let mut pause = Duration::from_millis(20);
        let led = loop {
            os::sleep(pause);
            if let Some(led) = cluster.state().machines[asked].led.clone() {
                break led;
            }
            (asked, pause) = (os::below(cluster.size()), Duration::from_millis(250));
        };
        let claim = |rank| wire::Claim {
            rank,
            nonce: Id::random().unwrap().0.to_vec(),
            node: name(link.node),
        };
        let claims = ranks.clone().map(claim).collect();
        let news = wire::News { attempt: attempt.clone(), wait_ms: 5000, ..Default::default() };
        let mut node = Self {
            link,
            partner,
            ranks,
            record,
            led,
            news,
            decisions: BTreeSet::new(),
            has_roster: false,
        };
        match node.ask_leader(Ask::Joins(wire::Joins { attempt, known: String::new(), claims }))? {
            Answer::Admitted(all) if all.ranks.iter().all(|rank| rank.failure.is_none()) => {}
            other => return Err(format!("a node could not join: {other:?}")),
        }
        node.listen().map(|()| node)
    }

    /// Takes part in a step until it is on other nodes and on disk.
    pub fn save(&mut self, step: u64) -> Outcome<()> {
        self.has(self.link.node, Tier::Ram, step);
        self.report("inram", step)?;
        self.wait_for("copy", step)?;
        if !std::mem::replace(&mut self.has_roster, true) {
            self.ask_leader(Ask::Roster(wire::Roster { attempt: self.news.attempt.clone() }))?;
        }
        os::sleep(TRANSFER);
        self.has(self.partner, Tier::Ram, step);
        self.report("held", step)?;
        self.wait_for("peers", step)?;
        self.has(self.link.node, Tier::Disk, step);
        self.report("ondisk", step)?;
        self.wait_for("sealed", step)
    }

    fn ranks(&self) -> String {
        match self.ranks.len() {
            1 => self.ranks.start.to_string(),
            _ => format!("{}-{}", self.ranks.start, self.ranks.end - 1),
        }
    }

    fn has(&self, node: usize, tier: Tier, step: u64) {
        let held = &mut self.link.cluster.state().machines[node].held;
        held.retain(|older| older.step + 1 >= step);
        held.push(Shards { tier, step, ranks: self.ranks(), record: self.record.clone() });
    }

    fn report(&mut self, what: &str, step: u64) -> Outcome<()> {
        let entries = vec![wire::Reported {
            topic: format!("{what}-{step:020}"),
            text: "whole".into(),
            ranks: self.ranks(),
        }];
        self.ask_leader(Ask::Report(wire::Report { attempt: self.news.attempt.clone(), entries }))
            .map(drop)
    }

    fn wait_for(&mut self, decision: &str, step: u64) -> Outcome<()> {
        while !self.decisions.contains(&format!("{decision}-{step:020}")) {
            self.listen()?;
        }
        Ok(())
    }

    fn listen(&mut self) -> Outcome<()> {
        let Answer::Update(update) = self.ask_leader(Ask::News(self.news.clone()))? else {
            return Err("the leader's agent sends no news".into());
        };
        self.decisions.extend(update.words.into_iter().map(|word| word.name));
        (self.news.life, self.news.since) = (update.life, update.upto);
        Ok(())
    }

    fn ask_leader(&mut self, ask: Ask) -> Outcome<Answer> {
        let send = |to: &str, ask| {
            let uid = rustix::process::geteuid().as_raw();
            let destination = RUN.into();
            let location = Some(wire::Location { uid, destination, ..Default::default() });
            let request = wire::Request { from: self.link.me(), location, ask: Some(ask) };
            self.link.ask(to, request, WITHIN).map(|reply| reply.answer).map_err(|e| e.chain())
        };
        let request = Some(wire::Request { ask: Some(ask.clone()), ..Default::default() }.into());
        let forward = Ask::Forward(
            wire::Forward { leader: self.led.node.clone(), request, saves: true }.into(),
        );
        let answer = match self.led.relay.as_ref().map(|relay| send(relay, forward)) {
            Some(Ok(Some(Answer::Relayed(mut relayed)))) => relayed.replies.remove(0).answer,
            _ => {
                self.led.relay = None;
                send(&self.led.node, ask)?
            }
        };
        match answer.unwrap() {
            Answer::Failure(failure) => Err(failure.message),
            answer => Ok(answer),
        }
    }
}
