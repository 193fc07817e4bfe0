//! The placement for a group whose failure domains differ in size, if its nodes have no spare RAM.
//!
//! [`place`](super::place) puts every replica into another domain, so a node of a small domain holds those of
//! more nodes than the others. Here the group forms a ring, and each node sends to the next ones.
//!
//! # Invariants
//!
//! - Each node of the ring holds the replicas of exactly as many nodes as a shard has replicas.
//! - All nodes of a group compute the same ring.

use std::cmp::Reverse;

use super::{Node, Partners, groups, nearest};

/// The alternative for one node.
#[derive(Debug)]
pub(crate) struct EvenPlacement {
    /// The nodes of its group that would hold more than their share, each with the nodes that send to it.
    pub(crate) crowded: Vec<(String, Vec<String>)>,
    /// The holders of its replicas in the ring.
    pub(crate) holders: Vec<String>,
    /// These are nearer to it, or to each other, than its usual holders.
    pub(crate) is_nearer: bool,
}

/// `None` if the usual placement is even in the group of node `own`.
pub(crate) fn even_placement(nodes: &[Node], own: usize, copies: usize) -> Option<EvenPlacement> {
    let group = groups(nodes, copies + 1).into_iter().find(|group| group.contains(&own))?;
    let mut usual = Partners::new(nodes);
    usual.shards.fill(1);
    (0..group.len()).for_each(|at| usual.choose(&group, at, copies));
    let name = |node: &usize| nodes[*node].name.clone();
    let senders = |holder: usize| {
        let sends = |node: &&usize| usual.of[**node].iter().any(|(other, _)| *other == holder);
        group.iter().filter(sends).map(name).collect()
    };
    let crowded = group.iter().filter(|node| usual.loads[**node] > copies);
    let crowded: Vec<_> = crowded.map(|node| (name(node), senders(*node))).collect();
    if crowded.is_empty() {
        return None;
    }
    let mut ring = ring(nodes, group.clone(), copies);
    let at = ring.iter().position(|node| *node == own)?;
    ring.rotate_left(at);
    let distance: usize = (1..=copies).map(|at| nearest(nodes, ring[at], &ring[..at])).sum();
    let is_nearer = distance < usual.of[own].iter().map(|(_, far)| far).sum();
    Some(EvenPlacement { crowded, holders: ring[1..=copies].iter().map(name).collect(), is_nearer })
}

/// Orders a group so that each node is far from the `copies` before it. The largest domain goes first.
fn ring(nodes: &[Node], mut left: Vec<usize>, copies: usize) -> Vec<usize> {
    let mut ring = Vec::with_capacity(left.len());
    loop {
        let before = &ring[ring.len().saturating_sub(copies)..];
        let grade = |at: &usize| {
            let domain = nodes[left[*at]].path(0);
            let size = left.iter().filter(|other| nodes[**other].path(0) == domain).count();
            (nearest(nodes, left[*at], before), size, Reverse(*at))
        };
        let Some(next) = (0..left.len()).max_by_key(grade) else { return ring };
        ring.push(left.remove(next));
    }
}
