//! The live nodes, as all ranks of one agent share them.
//!
//! Copying the list of members takes milliseconds in a cluster of thousands, and each rank looks at it many
//! times a second. So a copy serves for a time that grows with the cluster, and the work a second does not.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{
    Network,
    placement::{
        Node, Shard,
        even::{EvenPlacement, even_placement},
        place,
    },
};
use crate::util::{
    clock::{Clock, SystemClock},
    notify::locked,
};

/// For each node beyond [`FEW`], a copy of the members serves this much longer.
const AGE_A_NODE: Duration = Duration::from_millis(1);
const FEW: usize = 64;

/// How many results of [`Members::partners`] are remembered.
const PARTNERS_MAX: usize = 16;

/// A number of replicas, and the nodes that have refused one.
type Request = (usize, BTreeSet<String>);

/// The live nodes at one moment.
#[derive(Debug)]
pub(crate) struct Members {
    me: String,
    /// Sorted by name, with this node.
    pub(crate) nodes: Vec<Node>,
    pub(crate) alive: BTreeSet<String>,
    /// The nodes that are being drained.
    pub(crate) leaving: BTreeSet<String>,
    /// The other nodes that should get replicas: those that are not being drained. If more than half are,
    /// all others, because the few that stay would have no room.
    pub(crate) staying: BTreeSet<String>,
    partners: Mutex<BTreeMap<Request, Vec<String>>>,
    /// By the number of replicas.
    even: Mutex<BTreeMap<usize, Option<Arc<EvenPlacement>>>>,
}

/// The last copy of the members, and until when it serves.
#[derive(Debug, Default)]
pub(super) struct MembersCache(Mutex<Option<(Arc<Members>, Duration)>>);

impl MembersCache {
    pub(super) fn get(&self, network: &dyn Network) -> Arc<Members> {
        let mut last = locked(&self.0);
        let now = SystemClock.monotonic();
        if let Some((members, _)) = last.as_ref().filter(|(_, until)| now < *until) {
            return members.clone();
        }
        let nodes = network.nodes();
        let leaving = network.leaving();
        let many = u32::try_from(nodes.len().saturating_sub(FEW)).unwrap_or(u32::MAX);
        let members = match last.take() {
            Some((same, _)) if same.nodes == nodes && same.leaving == leaving => same,
            _ => Arc::new(Members::new(network.me(), nodes, leaving)),
        };
        last.insert((members, now + AGE_A_NODE * many)).0.clone()
    }
}

impl Members {
    fn new(me: String, nodes: Vec<Node>, leaving: BTreeSet<String>) -> Self {
        let alive: BTreeSet<String> = nodes.iter().map(|node| node.name.clone()).collect();
        let most_leave = 2 * leaving.intersection(&alive).count() > alive.len();
        let stays = |node: &&String| **node != me && (most_leave || !leaving.contains(*node));
        let staying = alive.iter().filter(stays).cloned().collect();
        Self {
            me,
            nodes,
            alive,
            leaving,
            staying,
            partners: Mutex::default(),
            even: Mutex::default(),
        }
    }

    /// The other nodes, beginning with the one after this node. So agents that look for somebody to ask do
    /// not all begin with the same one.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = &str> + Clone {
        let (before, after) =
            self.nodes.split_at(self.nodes.partition_point(|node| node.name <= self.me));
        after.iter().chain(before).map(|node| node.name.as_str()).filter(|node| *node != self.me)
    }

    /// The nodes to ask for `copies` replicas of this node's shards, in that order. Nodes that are being
    /// drained come last.
    pub(crate) fn partners(&self, copies: usize, refused: &BTreeSet<String>) -> Vec<String> {
        let mut known = locked(&self.partners);
        if known.len() >= PARTNERS_MAX {
            known.clear();
        }
        let choose = || {
            let mut chosen = self.partners_among(&self.staying, copies, refused);
            if chosen.len() < copies {
                let mut more = self.partners_among(&self.alive, copies, refused);
                more.retain(|node| !chosen.contains(node));
                chosen.extend(more);
            }
            chosen
        };
        known.entry((copies, refused.clone())).or_insert_with(choose).clone()
    }

    /// The alternative to [`partners`](Self::partners), if some of those would hold more than their share.
    pub(crate) fn even_placement(&self, copies: usize) -> Option<Arc<EvenPlacement>> {
        let find = || {
            let counts = |node: &&Node| node.name == self.me || self.staying.contains(&node.name);
            let nodes: Vec<Node> = self.nodes.iter().filter(counts).cloned().collect();
            let own = nodes.iter().position(|node| node.name == self.me)?;
            even_placement(&nodes, own, copies.min(nodes.len())).map(Arc::new)
        };
        locked(&self.even).entry(copies).or_insert_with(find).clone()
    }

    fn partners_among(
        &self,
        among: &BTreeSet<String>,
        copies: usize,
        refused: &BTreeSet<String>,
    ) -> Vec<String> {
        let counts =
            |name: &String| *name == self.me || (among.contains(name) && !refused.contains(name));
        let nodes: Vec<Node> =
            self.nodes.iter().filter(|node| counts(&node.name)).cloned().collect();
        let Some(own) = nodes.iter().position(|node| node.name == self.me) else {
            return Vec::new();
        };
        // All shards of a node have the same holders, so one stands for them.
        let shards: Vec<Shard> =
            (0..nodes.len()).map(|node| Shard { name: String::new(), node }).collect();
        let placed = place(&nodes, &shards, copies.min(nodes.len()));
        placed.holders[own].iter().map(|node| nodes[*node].name.clone()).collect()
    }
}
