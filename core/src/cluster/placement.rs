//! Chooses the nodes that hold the replicas of each shard. Every agent computes the same result, so they
//! need not negotiate.
//!
//! Nodes hold each other's shards, in groups of one more node than a shard has replicas: with one replica
//! these are mirrored pairs. So a node has few partners, and an operator can say "the replicas of node 17 are
//! on node 18". Many partners would be worse, because a checkpoint is lost if any node is lost together with
//! its partners: of 10,000 nodes in pairs, 100 random ones can go at once, and it survives with 61 %.
//!
//! The nodes are sorted by a hash of their names, and the list is cut in two by each bit of the hash. Each
//! part forms as many groups as it can, and passes on the nodes that are left over. So a node that joins or
//! leaves changes few groups: those of the parts that it is in, about the logarithm of all nodes.
//!
//! The caller says which nodes are alive. This module moves no bytes.
//!
//! # Invariants
//!
//! - The same nodes and shards have the same placement, in whatever order they are given.
//! - A replica is never on its shard's own node, and two replicas of a shard are never on the same node.
//! - No two replicas of a shard share the widest failure domain while a live node is in another one, unless
//!   one domain has so many nodes that those in the others would hold several times their share. Each group
//!   is spread over the narrower levels too, as far as it can be.
//! - If all nodes have the same number of shards, they hold the same number of replicas, unless domains make
//!   that impossible. A node without shards may hold those of its partner.

pub(crate) mod even;

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    hash::Hasher,
};

use siphasher::sip::SipHasher13;

/// A live node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's unique name.
    pub name: String,
    /// The node's failure domains, the widest first, such as zone, rack, host. All nodes
    /// name the same levels.
    pub domains: Vec<String>,
}

/// A shard that should have replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The shard's unique name.
    pub name: String,
    /// The shard's own node, as an index into the nodes.
    pub node: usize,
}

/// Where the replicas go, and which guarantees are impossible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// For each shard, the nodes of its replicas, as indices. Its own node is never one of them.
    pub holders: Vec<Vec<usize>>,
    /// For each node, how many replicas it holds.
    pub loads: Vec<usize>,
    /// Guarantees that these nodes cannot give.
    pub lacks: Vec<Lack>,
}

/// A guarantee that is impossible with these nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// There are too few nodes for all replicas of this shard.
    Copies {
        /// The shard, as an index.
        shard: usize,
        /// How many replicas it has.
        has: usize,
    },
    /// This shard and its replicas, or some of them, share a failure domain and may be lost together.
    Together {
        /// The shard, as an index.
        shard: usize,
        /// The widest level at which one replica is apart from all other copies. If there is none,
        /// the number of levels.
        apart: usize,
    },
    /// One node holds at least two replicas more than another.
    Uneven {
        /// The smallest load of a node.
        least: usize,
        /// The largest load of a node.
        most: usize,
    },
}

/// Places `copies` replicas of each shard.
///
/// # Panics
/// The node of a shard is not among `nodes`.
#[must_use]
pub fn place(nodes: &[Node], shards: &[Shard], copies: usize) -> Placement {
    let mut partners = Partners::new(nodes);
    shards.iter().for_each(|shard| partners.shards[shard.node] += 1);
    for group in groups(nodes, copies + 1) {
        (0..group.len()).for_each(|at| partners.choose(&group, at, copies));
    }
    let Partners { loads, of, .. } = partners;
    let levels = levels(nodes);
    let mut lacks = Vec::new();
    for copy in 0..copies {
        for (index, shard) in shards.iter().enumerate() {
            match of[shard.node].get(copy) {
                None => lacks.push(Lack::Copies { shard: index, has: copy }),
                Some((_, far)) if *far < levels => {
                    lacks.push(Lack::Together { shard: index, apart: levels - far });
                }
                Some(_) => {}
            }
        }
    }
    if let (Some(&least), Some(&most)) = (loads.iter().min(), loads.iter().max())
        && most > least + 1
    {
        lacks.push(Lack::Uneven { least, most });
    }
    let holders = |shard: &Shard| of[shard.node].iter().map(|(node, _)| *node).collect();
    Placement { holders: shards.iter().map(holders).collect(), loads, lacks }
}

/// Where the hash puts a node. It is part of the protocol, because agents of different builds have to agree.
fn position(node: &Node) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(node.name.as_bytes());
    hasher.finish()
}

/// The distance of two nodes: 0 on the same host, and the number of levels if even their
/// widest domains differ.
fn apart(a: &Node, b: &Node) -> usize {
    let same = a.domains.iter().zip(&b.domains).take_while(|(a, b)| a == b).count();
    a.domains.len().max(b.domains.len()) - same
}

/// How many levels of domains the nodes have.
fn levels(nodes: &[Node]) -> usize {
    nodes.iter().map(|node| node.domains.len()).max().unwrap_or(0)
}

/// The nodes that hold the replicas of each node.
struct Partners<'a> {
    nodes: &'a [Node],
    /// How many shards each node has.
    shards: Vec<usize>,
    /// How many replicas each node holds.
    loads: Vec<usize>,
    /// For each node, its partners, and how far each is from the node and from the partners before it.
    of: Vec<Vec<(usize, usize)>>,
}

impl<'a> Partners<'a> {
    fn new(nodes: &'a [Node]) -> Self {
        let shards = vec![0; nodes.len()];
        let loads = vec![0; nodes.len()];
        Self { nodes, shards, loads, of: vec![Vec::new(); nodes.len()] }
    }

    /// Chooses the partners of one node in its group: the farthest ones, then those with the lowest loads,
    /// then the next ones in the group.
    fn choose(&mut self, group: &[usize], at: usize, copies: usize) {
        let node = group[at];
        let mut taken = vec![node];
        for _ in 0..copies {
            let next = (1..group.len()).map(|steps| (steps, group[(at + steps) % group.len()]));
            let next = next.filter(|(_, node)| !taken.contains(node));
            let graded = next.map(|(steps, node)| {
                (self.nearest(node, &taken), Reverse(self.loads[node]), Reverse(steps), node)
            });
            let Some((far, _, _, partner)) = graded.max() else { return };
            self.loads[partner] += self.shards[node];
            self.of[node].push((partner, far));
            taken.push(partner);
        }
    }

    fn nearest(&self, node: usize, taken: &[usize]) -> usize {
        nearest(self.nodes, node, taken)
    }
}

/// The distance to the nearest of several nodes.
fn nearest(nodes: &[Node], node: usize, others: &[usize]) -> usize {
    others.iter().map(|other| apart(&nodes[node], &nodes[*other])).min().unwrap_or(usize::MAX)
}

/// Puts all nodes into groups of `size`. Nodes that are left over make some groups larger.
pub(super) fn groups(nodes: &[Node], size: usize) -> Vec<Vec<usize>> {
    let mut sorted: Vec<(u64, usize)> =
        nodes.iter().enumerate().map(|(index, node)| (position(node), index)).collect();
    sorted.sort_by_key(|(position, index)| (*position, &nodes[*index].name));
    let domains = |level: usize| {
        let all: HashSet<&[String]> = nodes.iter().map(|node| node.path(level)).collect();
        all.len().min(size)
    };
    let spread = (0..levels(nodes)).map(domains).collect();
    let mut grouping = Grouping { nodes, size, spread, groups: Vec::new() };
    let rest = grouping.form(&sorted, 0);
    let mut groups = grouping.groups;
    if groups.is_empty() {
        return vec![rest];
    }
    if rest.len() > groups.len() * size {
        // One domain has most of the nodes. In the groups of the others they would be too many.
        let among: Vec<Node> = rest.iter().map(|node| nodes[*node].clone()).collect();
        let own = self::groups(&among, size);
        groups.extend(own.into_iter().map(|group| group.into_iter().map(|at| rest[at]).collect()));
        return groups;
    }
    let count = rest.len();
    let of = groups.len();
    rest.into_iter().enumerate().for_each(|(i, node)| groups[i * of / count].push(node));
    groups
}

impl Node {
    /// The node's domains down to `level`.
    fn path(&self, level: usize) -> &[String] {
        &self.domains[..self.domains.len().min(level + 1)]
    }
}

struct Grouping<'a> {
    nodes: &'a [Node],
    size: usize,
    /// Over how many domains of each level a group must be spread.
    spread: Vec<usize>,
    groups: Vec<Vec<usize>>,
}

impl Grouping<'_> {
    /// Forms the groups of one part of the sorted nodes, whose hashes begin with the same `bits` bits.
    /// Returns the nodes that are left over.
    fn form(&mut self, part: &[(u64, usize)], bits: u32) -> Vec<usize> {
        if part.len() < 2 || bits == u64::BITS {
            return part.iter().map(|(_, node)| *node).collect();
        }
        let next_bit = 1 << (u64::BITS - 1 - bits);
        let middle = part.partition_point(|(position, _)| position & next_bit == 0);
        let mut left = self.form(&part[..middle], bits + 1);
        left.extend(self.form(&part[middle..], bits + 1));
        while let Some(group) = self.choose(&left) {
            left.retain(|node| !group.contains(node));
            self.groups.push(group);
        }
        left
    }

    /// A group that is spread as it must be, if these nodes have one. It begins with the domain that has the
    /// most nodes, because they would be left over in the end.
    fn choose(&self, left: &[usize]) -> Option<Vec<usize>> {
        if left.len() < self.size {
            return None;
        }
        let mut count: HashMap<&[String], usize> = HashMap::new();
        let widest = |node: usize| self.nodes[node].path(0);
        left.iter().for_each(|node| *count.entry(widest(*node)).or_default() += 1);
        let mut group = Vec::with_capacity(self.size);
        while group.len() < self.size {
            let free = left.iter().enumerate().filter(|(_, node)| !group.contains(*node));
            let best = free.max_by_key(|(at, node)| {
                (nearest(self.nodes, **node, &group), count[widest(**node)], Reverse(*at))
            });
            group.push(*best?.1);
        }
        let is_spread = |(level, wanted): (usize, &usize)| {
            let paths: HashSet<_> =
                group.iter().map(|node| self.nodes[*node].path(level)).collect();
            paths.len() >= *wanted
        };
        self.spread.iter().enumerate().all(is_spread).then_some(group)
    }
}

#[cfg(test)]
mod tests;
