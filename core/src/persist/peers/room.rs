//! Chooses between the usual placement of replicas and the even one (`cluster::placement::even`).
//!
//! # Invariants
//!
//! - The usual placement holds unless a node reports that its budget is too small for it.
//! - All nodes of a group ask the same nodes and compute the same need, so they agree without a message.
//! - A node is asked only if it would hold more than its share, and until it has answered once.

use std::{sync::atomic::Ordering, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::PeerLane;
use crate::{cluster::inventory::numbers, util::notify::locked};

/// The name of a decision that is not recorded: any agent answers with the bytes of its RAM budget that the
/// run can have. Older agents have no answer.
pub(crate) const ROOM: &str = "ram-room";

const ANSWER_WITHIN: Duration = Duration::from_secs(2);

impl PeerLane {
    /// The nodes to ask first for the replicas of a shard of `bytes`. Empty if the usual placement fits.
    pub(super) fn holders_with_room(&self, bytes: u64) -> Vec<String> {
        let even = self.peers.members().even_placement(self.replicas);
        let Some(even) = even.filter(|_| self.context.decisions.is_spread()) else {
            return Vec::new();
        };
        let lacks_room = |(holder, senders): &&(String, Vec<String>)| {
            let held: usize = senders.iter().map(|node| self.ranks_on(node)).sum();
            let shards = self.context.config.slots * self.ranks_on(holder) + 2 * held;
            self.room_of(holder).is_some_and(|room| room < bytes.saturating_mul(shards as u64))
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
            self.context.observer.warn("replicas_in_same_domain", None, text);
        }
        even.holders.clone()
    }

    /// How many ranks save on `node`. Until all ranks have joined, every node is taken to be like this one.
    fn ranks_on(&self, node: &str) -> usize {
        let Some(nodes) = self.node.nodes.get() else {
            return std::sync::Arc::strong_count(&self.node);
        };
        nodes.get(node).and_then(|at| numbers(&at.ranks).ok()).map_or(0, |ranks| ranks.len())
    }

    fn room_of(&self, node: &str) -> Option<u64> {
        let mut rooms = locked(&self.node.rooms);
        if !rooms.contains_key(node) {
            let attempt = self.context.record.attempt.dir();
            let ask =
                Ask::Decide(wire::Decide { attempt, name: ROOM.into(), text: None, remove: false });
            let Ok(Answer::Decided(room)) = self.peers.ask_within(node, ask, ANSWER_WITHIN) else {
                return None;
            };
            rooms.insert(node.into(), room.text?.parse().ok()?);
        }
        rooms.get(node).copied()
    }
}
