//! Which nodes get the replicas of this rank's shards.
//!
//! # Invariants
//!
//! - One rank of a node asks for the roster, once for an attempt, and stores it for all.

use std::{collections::BTreeSet, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::PeerLane;
use crate::{
    catalog::nodes::Roster,
    cluster::{
        convert,
        inventory::numbers,
        shared::{JobNode, Protection},
        unexpected_answer,
    },
    error::{Error, Result},
    util::notify::locked,
};

impl PeerLane {
    /// True if too few nodes can take the replicas, and this lane has stopped waiting for more.
    pub(in crate::persist) fn lacks_nodes(&self) -> bool {
        let are_few = self.peers.members().alive.len() <= self.replicas;
        self.has_trouble() && (are_few || self.peers.network.is_split())
    }

    /// The name of this node.
    pub(in crate::persist) fn node(&self) -> String {
        self.peers.network.me()
    }

    pub(in crate::persist) fn has_other_nodes(&self) -> bool {
        self.peers.members().alive.len() > 1
    }

    /// True if too few nodes are alive because a holder outside the job is gone, or the network is split.
    pub(super) fn has_lost_holders(&self) -> bool {
        let alive = &self.peers.members().alive;
        self.peers.network.is_split()
            || (alive.len() <= self.replicas
                && self.lost_node().is_none()
                && !locked(&self.state).holders.is_subset(alive))
    }

    /// The nodes that take this rank's replicas, the next node of the job, and one that is gone.
    pub(in crate::persist) fn awaited_nodes(&self) -> BTreeSet<String> {
        let me = self.peers.network.me();
        let ring =
            self.node.nodes.get().into_iter().flat_map(|all| all.range(me.clone()..).chain(all));
        let next = ring.map(|(node, _)| node.clone()).find(|node| *node != me);
        let asked = locked(&self.state).asked.clone();
        asked.into_iter().chain(next).chain(self.lost_node()).collect()
    }

    /// Whether the agent of `node` answers at all.
    pub(in crate::persist) fn answers(&self, node: &str) -> bool {
        let network = &self.peers.network;
        let ask = Some(Ask::WhoLeads(wire::WhoLeads {}));
        let request =
            wire::Request { from: network.me(), location: Some(self.peers.location.wire()), ask };
        network.ask(node, request, Duration::from_secs(2)).is_ok()
    }

    /// For messages: how many replicas there are, and which nodes are alive or lost.
    pub(super) fn who_is_there(&self, has: usize, trouble: &[(String, Error)]) -> String {
        let alive: Vec<String> = self.peers.others().into_iter().map(|node| node.name).collect();
        let lost = self.peers.network.lost();
        let list = |list: &[String]| {
            if list.is_empty() { "none".into() } else { list.join(", ") }
        };
        let mut who = format!(
            "{has} of {} replicas are there; live peers: {}; lost peers: {}",
            self.replicas,
            list(&alive),
            list(&lost)
        );
        // Each node has one reason, the last one.
        let mut reported = BTreeSet::new();
        for (node, error) in trouble.iter().rev().filter(|(node, _)| reported.insert(node)) {
            who = format!("{who}; {node}: {}", error.chain());
        }
        who
    }

    /// The nodes to ask next, at most `wanted`: those of `first`, then in the order of the placement.
    pub(super) fn next_holders(
        &self,
        first: &[String],
        held: &[String],
        refused: &BTreeSet<String>,
        wanted: usize,
    ) -> Vec<String> {
        let partners = self.peers.members().partners(self.replicas, refused).into_iter();
        let nodes = first.iter().cloned().chain(partners.filter(|node| !first.contains(node)));
        nodes.filter(|node| !held.contains(node) && !refused.contains(node)).take(wanted).collect()
    }

    /// Stores the roster on this node, unless it is there. After a failure the next call tries again.
    pub(in crate::persist) fn keep_roster(&self) {
        if let Err(e) = self.protection() {
            tracing::debug!("could not get the list of the job's nodes: {}", e.chain());
        }
    }

    /// Whether the job has replicas or parity. The leader's agent is asked until all ranks have joined.
    /// Then the roster is stored on this node.
    ///
    /// # Errors
    /// The leader's agent does not answer, or the job has parity and its groups are not known yet.
    pub(super) fn protection(&self) -> Result<Protection> {
        if let Some(known) = locked(&self.node.protection).clone() {
            return Ok(known);
        }
        let Some(reported) = self.nodes_of_ranks()? else { return Ok(Protection::Copies) };
        let mut known = locked(&self.node.protection);
        if let Some(known) = &*known {
            return Ok(known.clone());
        }
        let me = self.peers.network.me();
        let nodes = convert::nodes_of(&reported.nodes)?;
        let protection = match nodes.iter().find(|at| at.node == me) {
            _ if !reported.has_parity => Protection::Copies,
            None => {
                return Err(Error::NotFound {
                    what: "the list of which node each rank runs on".into(),
                });
            }
            Some(own) => {
                let group = nodes.iter().filter(|at| at.group == own.group);
                Protection::Parity(
                    group
                        .map(|at| Ok((at.node.clone(), numbers(&at.ranks)?)))
                        .collect::<Result<_>>()?,
                )
            }
        };
        // The list is empty until all ranks have joined.
        if !nodes.is_empty() {
            self.store_roster(nodes, reported.has_parity);
            *known = Some(protection.clone());
        }
        Ok(protection)
    }

    /// Where the ranks run that have joined. `None`: the leader is not known.
    fn nodes_of_ranks(&self) -> Result<Option<wire::Ranks>> {
        let config = &self.context.config;
        if config.is_lone() {
            let node = self.peers.network.me();
            let own = wire::NodeRanks { node, ranks: config.rank.to_string(), group: 0 };
            return Ok(Some(wire::Ranks {
                nodes: convert::nodes_bytes(vec![own])?,
                has_parity: false,
            }));
        }
        let Some(led) = self.peers.cluster.led(&self.peers.location) else { return Ok(None) };
        let roster = wire::Roster { attempt: self.context.record.attempt.dir() };
        match self.peers.ask_leader(&led.node, Ask::Roster(roster))? {
            Answer::Ranks(ranks) => Ok(Some(ranks)),
            _ => Err(unexpected_answer(&led.node)),
        }
    }

    fn store_roster(&self, nodes: Vec<wire::NodeRanks>, has_parity: bool) {
        let of_node = |wire::NodeRanks { node, ranks, group }| {
            (node, JobNode { ranks, group: has_parity.then_some(group) })
        };
        let nodes = self.node.nodes.get_or_init(|| nodes.into_iter().map(of_node).collect());
        let number = self.context.record.attempt.number;
        let roster = Roster::new(number, nodes.keys().cloned().collect(), self.replicas);
        roster.keep_in([&*self.context.ram, &*self.context.disk]);
    }
}
