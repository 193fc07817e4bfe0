//! Chooses between the usual placement of replicas and the even one (`cluster::placement::even`), and warns
//! before the first save if the replicas fit nowhere.
//!
//! # Invariants
//!
//! - The usual placement holds unless a node reports that its budget is too small for it.
//! - All nodes of a group ask the same nodes and compute the same need, so they agree without a message.
//! - A crowded node is asked again for each step, because another job may have started there. Its smallest
//!   answer counts, so the replicas do not move back while that job restarts.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use tierkeep_proto::peer::{Room, reply::Answer, request::Ask};

use super::PeerLane;
use crate::{
    cluster::{inventory::numbers, shared::Protection},
    util::{notify::locked, size::human},
};

const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// After so many nodes without room, the others are taken to have none either.
const FULL_NODES_MAX: usize = 3;

impl PeerLane {
    pub(in crate::persist) fn expect_shards_of(&self, bytes: u64) {
        let mut sizes = locked(&self.node.sizes);
        let is_new = sizes.by_rank.insert(self.context.config.rank, bytes) != Some(bytes);
        sizes.is_unchecked |= is_new && !sizes.has_warned;
        self.context.notifier.notify();
    }

    /// The RAM that this node must keep free for other nodes, if shards have `len` bytes: its parity of two
    /// steps, or the replicas of the first steps, until they have arrived. Asks no other node.
    pub(in crate::persist) fn promised_bytes(&self, len: u64) -> u64 {
        if self.has_given_up() {
            return 0;
        }
        let me = self.peers.network.me();
        let bytes = len.saturating_mul(self.ranks_on(&me) as u64);
        if self.context.config.redundancy == Default::default() {
            return bytes.saturating_mul(self.slots_to_come() * self.replicas as u64);
        }
        let mut group_size = 3; // The smallest group has the largest parity.
        if let Some(nodes) = self.node.nodes.get() {
            let Some(group) = nodes.get(&me).and_then(|own| own.group) else { return 0 };
            group_size = nodes.values().filter(|node| node.group == Some(group)).count();
        }
        parity_of_two_steps(bytes, group_size)
    }

    /// Warns, once for the node, if its replicas or its parity will not fit. Other nodes' ranks are taken to
    /// be as large as this node's.
    pub(super) fn check_room(&self) {
        let (bytes, ranks) = {
            let mut sizes = locked(&self.node.sizes);
            if !std::mem::take(&mut sizes.is_unchecked) || self.are_optional() {
                return;
            }
            (
                sizes.by_rank.values().fold(0, |sum, bytes| bytes.saturating_add(sum)),
                sizes.by_rank.len() as u64,
            )
        };
        let is_copies = self.context.config.redundancy == Default::default();
        if is_copies && self.lack_for_copies(bytes, ranks).is_none() {
            return; // Most jobs end here, without a request to the leader.
        }
        let lack = match self.protection().ok().filter(|_| self.node.nodes.get().is_some()) {
            Some(Protection::Copies) => self.lack_for_copies(bytes, ranks),
            Some(Protection::Parity(group)) => {
                let parity = parity_of_two_steps(bytes, group.len());
                self.lack_on(&self.peers.network.me(), bytes, parity)
            }
            None => {
                locked(&self.node.sizes).is_unchecked = true; // Some ranks have not joined yet.
                None
            }
        };
        if let Some(lack) = lack
            && !std::mem::replace(&mut locked(&self.node.sizes).has_warned, true)
        {
            let less = match (self.context.config.slots, &self.disks) {
                (1, None) => "disk_replicas=True or ",
                (1, Some(_)) => "",
                _ => "slots=1 or ",
            };
            let text = format!(
                "the replicas of this node will not fit, so new steps in RAM will not survive its loss: \
                 {lack}. Raise ram_bytes_max of the agents, or save memory with \
                 {less}redundancy=\"xor:8\""
            );
            self.context.event_log.warn("replicas_do_not_fit", None, text);
        }
    }

    /// Why too few nodes have room for the replicas of this node's `ranks`, which have `bytes` together.
    fn lack_for_copies(&self, bytes: u64, ranks: u64) -> Option<String> {
        let members = self.peers.members();
        let mut full = BTreeSet::new();
        let mut first = None;
        let senders =
            self.node.nodes.get().map_or(self.replicas, |job| self.replicas.min(job.len()));
        let held = bytes.saturating_mul((self.replica_slots() * senders) as u64);
        while full.len() < FULL_NODES_MAX {
            let holders = members.partners(self.replicas, &full);
            let lack = holders.iter().find_map(|node| {
                let own = (bytes / ranks).saturating_mul(self.ranks_on(node) as u64);
                Some((node.clone(), self.lack_on(node, own, held)?))
            });
            let Some((node, lack)) = lack else {
                return first.filter(|_| holders.len() < self.replicas);
            };
            full.insert(node);
            first.get_or_insert(lack);
        }
        first
    }

    fn lack_on(&self, node: &str, state: u64, held: u64) -> Option<String> {
        let own = state.saturating_mul(self.context.config.slots as u64);
        let room = self.room_of(node, None).filter(|room| *room < own.saturating_add(held))?;
        let [own, held, room] = [own, held, room].map(human);
        Some(format!(
            "node {node} needs {own} for its slots and {held} for other nodes, but has {room}"
        ))
    }

    /// How many slots the holders have yet to create for each rank. Each of the first steps takes one.
    pub(super) fn slots_to_come(&self) -> u64 {
        let arrived = self.context.event_log.counters.peer_whole.load(Ordering::Relaxed);
        (self.replica_slots() as u64).saturating_sub(arrived)
    }

    fn replica_slots(&self) -> usize {
        if self.disks.is_some() { self.context.config.replica_slots() } else { 2 }
    }

    /// The nodes to ask first for the replicas of a shard of `bytes`. Empty if the usual placement fits.
    pub(super) fn holders_with_room(&self, step: u64, bytes: u64) -> Vec<String> {
        let even = self.peers.members().even_placement(self.replicas);
        let Some(even) = even.filter(|_| self.context.decisions.is_spread()) else {
            return Vec::new();
        };
        let lacks_room = |(holder, senders): &&(String, Vec<String>)| {
            let held: usize = senders.iter().map(|node| self.ranks_on(node)).sum();
            let shards =
                self.context.config.slots * self.ranks_on(holder) + self.replica_slots() * held;
            self.room_of(holder, Some(step))
                .is_some_and(|room| room < bytes.saturating_mul(shards as u64))
        };
        let Some((small, senders)) = even.crowded.iter().find(lacks_room) else {
            return Vec::new();
        };
        let is_known = self.node.nodes.get().is_some();
        if even.is_nearer && is_known && !self.node.has_near_holders.swap(true, Ordering::Relaxed) {
            let text = format!(
                "the replicas of this node go to {}, so some share a failure domain with another copy: the \
                 RAM budget of {small} is too small for the replicas of {} nodes; raise its ram_bytes_max, \
                 or use failure domains of equal size",
                even.holders.join(" and "),
                senders.len()
            );
            self.context.event_log.warn("replicas_in_same_domain", None, text);
        }
        even.holders.clone()
    }

    /// How many ranks save on `node`. Until all ranks have joined, every node is taken to be like this one.
    pub(super) fn ranks_on(&self, node: &str) -> usize {
        let Some(nodes) = self.node.nodes.get() else {
            return std::sync::Arc::strong_count(&self.node);
        };
        nodes.get(node).and_then(|at| numbers(&at.ranks).ok()).map_or(0, |ranks| ranks.len())
    }

    fn room_of(&self, node: &str, step: Option<u64>) -> Option<u64> {
        let mut rooms = locked(&self.node.rooms);
        if rooms.get(node).is_none_or(|(_, asked)| *asked < step)
            && let Ok(Answer::Bytes(room)) =
                self.peers.ask_within(node, Ask::Room(Room {}), ANSWER_WITHIN)
        {
            let least = rooms.get(node).map_or(room, |(before, _)| room.min(*before));
            rooms.insert(node.into(), (least, step));
        }
        rooms.get(node).map(|(room, _)| *room)
    }
}

/// For a node whose shards of one step have `bytes` together.
fn parity_of_two_steps(bytes: u64, group_size: usize) -> u64 {
    bytes.saturating_mul(2) / (group_size.max(2) - 1) as u64
}
