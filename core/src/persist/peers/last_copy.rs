//! Finds out whether this rank's slot may have the last copy of the newest protected step.
//!
//! While replicas fail, a save may reuse that slot, so that training goes on. That is wrong if they fail
//! because a node of the job has lost its RAM: no newer step can be complete then. Gossip shows a node that
//! is gone. A node that has rebooted looks alive, so this rank asks the nodes that protect it.
//!
//! # Invariants
//!
//! - A node that does not answer counts as lost.
//! - A rank asks only its holders or its parity group, and only while replicas fail.

use std::time::Duration;

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{AGAIN, PeerLane};
use crate::{
    catalog::resume::Target,
    cluster::{convert, inventory::numbers, shared::JobNode},
    format::paths::{CheckpointKey, parse_step_dir},
    ids::Rank,
    persist::finish::step_to_finish,
    tier::TierKind,
    util::{clock::Deadline, notify::locked, parallel::parallel_map},
};

/// A save waits for the answer, so a silent node gets less time than other requests give it.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Why the slot had to stay when the nodes were last asked, and when to ask them again.
#[derive(Debug)]
pub(super) struct Refusal {
    why: String,
    until: Deadline,
}

impl PeerLane {
    /// A node of the job whose agent is gone. While the network is split, gossip cannot tell.
    pub(in crate::persist) fn lost_node(&self) -> Option<String> {
        self.missing_nodes().next().filter(|_| !self.peers.network.is_split())
    }

    /// The nodes of the job that gossip does not show.
    pub(in crate::persist) fn missing_nodes(&self) -> impl Iterator<Item = String> {
        let members = self.peers.members();
        let nodes = self.node.nodes.get().into_iter().flat_map(|nodes| nodes.keys());
        nodes.filter(move |node| !members.alive.contains(*node)).cloned()
    }

    /// The step that the other nodes store if one is lost: the newest with replicas, or else the one that
    /// this start resumed from, which may still have those of an earlier start.
    pub(in crate::persist) fn surviving_step(&self) -> Option<CheckpointKey> {
        let parent = self.context.record.parent.filter(|_| self.replicas > 0);
        let complete = self.complete().into_iter().chain(parent.map(|parent| parent.key()));
        step_to_finish(&self.context.record, complete, Target::Newest)
    }

    /// The saving ranks on live nodes, if a node of the job is gone.
    pub(in crate::persist) fn surviving_ranks(&self) -> Option<Vec<u32>> {
        self.lost_node()?;
        let members = self.peers.members();
        let mut ranks = self.context.config.savers.clone();
        for (_, lost) in self.node.nodes.get()?.iter().filter(|it| !members.alive.contains(it.0)) {
            let lost = crate::cluster::inventory::numbers(&lost.ranks).ok()?;
            ranks.retain(|rank| !lost.contains(rank));
        }
        Some(ranks)
    }

    /// For messages: which node keeps this rank from reusing a slot.
    pub(in crate::persist) fn why_slot_stays(&self) -> Option<String> {
        let gone = self.lost_node().map(|node| format!("node {node} of this job is gone"));
        gone.or_else(|| Some(locked(&self.state).refusal.as_ref()?.why.clone()))
    }

    /// Whether `key` is the newest protected step, and a node that protects it has lost its RAM. Without
    /// `may_ask`, any such node may have.
    pub(in crate::persist) fn may_be_last_copy(&self, key: &CheckpointKey, may_ask: bool) -> bool {
        let clock = &*self.context.clock;
        {
            let state = locked(&self.state);
            if self.replicas == 0
                || self.peers.network.is_split()
                || self.protected().as_ref() != Some(key)
            {
                return false;
            }
            if state.refusal.as_ref().is_some_and(|last| last.until.left(clock).is_some()) {
                return true;
            }
        }
        let nodes = self.protectors();
        if !may_ask {
            return !nodes.is_empty();
        }
        let lacks = parallel_map(nodes.len(), &nodes, |(node, at)| self.lacks_newer(node, at, key));
        let why = lacks.into_iter().flatten().next();
        let mut state = locked(&self.state);
        state.refusal = why.map(|why| Refusal { why, until: Deadline::after(clock, AGAIN) });
        state.refusal.is_some()
    }

    /// The other nodes of the job that hold this rank's replicas, or are in its parity group.
    fn protectors(&self) -> Vec<(&String, &JobNode)> {
        let Some(nodes) = self.node.nodes.get() else { return Vec::new() };
        let me = self.peers.network.me();
        let holders = locked(&self.state).holders.clone();
        let group = nodes.get(&me).and_then(|own| own.group);
        let protects = |(node, at): &(&String, &JobNode)| {
            **node != me && (holders.contains(*node) || (group.is_some() && at.group == group))
        };
        nodes.iter().filter(protects).collect()
    }

    /// `None` if the node's RAM has a step after `key` of one of its own ranks. A live rank always has one,
    /// because a slot is reused only after a newer step is complete.
    fn lacks_newer(&self, node: &str, at: &JobNode, key: &CheckpointKey) -> Option<String> {
        let tier = convert::tier(TierKind::Ram).into();
        let look = Ask::Look(wire::Look { tier, names_only: true, ..wire::Look::default() });
        let Ok(Answer::Seen(seen)) = self.peers.ask_within(node, look, ANSWER_WITHIN) else {
            return Some(format!("node {node} of this job does not answer"));
        };
        let ranks = numbers(&at.ranks).unwrap_or_default();
        let is_newer = |file: &wire::File| {
            let step = file.name.split('/').next().and_then(parse_step_dir);
            let newer =
                step.filter(|step| *step > key.step).map(|step| self.context.key_of(step.0));
            newer.is_some_and(|key| ranks.iter().any(|rank| key.manifest(Rank(*rank)) == file.name))
        };
        let has_newer = seen.files.iter().any(is_newer);
        (!has_newer).then(|| format!("node {node} of this job has lost its RAM"))
    }
}
