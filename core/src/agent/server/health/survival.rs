//! Derives which checkpoint survives which loss from where the shards are. Every such claim that tierkeep
//! shows comes from [`survival`].
//!
//! # Invariants
//!
//! - A checkpoint survives a loss if it is in the bucket, or if each of its shards then still has a copy or
//!   can be rebuilt. Settings, seals and earlier acknowledgements prove nothing.
//! - A claim is a lower bound: what a silent node has does not count.
//! - Parity is in RAM, so it does not survive a power cut.
//! - A greater loss never leaves a newer checkpoint:
//!   `process >= node, power >= power_and_node >= cluster`.
//!
//! The simulation and the gameday compare the claims with real resumes.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::paths::CheckpointKey;

pub(super) type Nodes = BTreeSet<String>;

/// Where one shard is.
#[derive(Debug, Default)]
pub(super) struct Copies {
    pub(super) in_ram: Nodes,
    pub(super) on_disk: Nodes,
    /// If it can be rebuilt from parity: the nodes that are all needed for that.
    pub(super) parity: Option<Nodes>,
}

/// What one checkpoint depends on.
#[derive(Debug, Default)]
pub(in crate::agent::server) struct Exposure {
    /// The ranks whose shards are nowhere, and those whose shards are on no disk.
    pub(super) missing: Vec<u32>,
    pub(super) missing_on_disks: Vec<u32>,
    /// The nodes of which each one is indispensable: now, and after a power cut.
    pub(super) needs: Nodes,
    pub(super) needs_disks: Nodes,
    /// The "disk" is a network file system, which no node takes with it.
    pub(super) is_on_file_server: bool,
}

impl Exposure {
    pub(super) fn add(&mut self, rank: u32, copies: &Copies) {
        match copies.on_disk.len() {
            0 => self.missing_on_disks.push(rank),
            _ if self.is_on_file_server => return,
            1 => self.needs_disks.extend(copies.on_disk.clone()),
            _ => {}
        }
        let holders: Vec<&String> = copies.in_ram.union(&copies.on_disk).collect();
        match (&holders[..], &copies.parity) {
            ([], None) => self.missing.push(rank),
            ([], Some(group)) => self.needs.extend(group.clone()),
            ([only], Some(group)) if !group.contains(*only) => {}
            ([only], _) => drop(self.needs.insert((*only).clone())),
            _ => {}
        }
    }
}

pub(in crate::agent::server) type Checkpoints = BTreeMap<CheckpointKey, Exposure>;

/// The newest checkpoint that each loss would leave. See [`Survives`](super::Survives).
#[derive(Debug)]
pub(in crate::agent::server) struct Claims {
    pub(in crate::agent::server) process: Option<CheckpointKey>,
    pub(super) node: Option<CheckpointKey>,
    pub(super) power: Option<CheckpointKey>,
    pub(super) power_and_node: Option<CheckpointKey>,
    pub(super) cluster: Option<CheckpointKey>,
    /// For each node that `process` needs, what is left without it. And the same for `power`.
    pub(super) fallbacks: Fallbacks,
    disk_fallbacks: Fallbacks,
}

type Fallbacks = BTreeMap<String, Option<CheckpointKey>>;

impl Claims {
    pub(in crate::agent::server) fn without(&self, node: &str) -> Option<&CheckpointKey> {
        self.fallbacks.get(node).unwrap_or(&self.process).as_ref()
    }

    /// The checkpoints that some claim rests on.
    pub(super) fn keys(&self) -> impl Iterator<Item = &CheckpointKey> {
        let fallbacks = self.fallbacks.values().chain(self.disk_fallbacks.values());
        [&self.process, &self.power].into_iter().chain(fallbacks).flatten()
    }
}

/// `checkpoints` are those that a resume may choose, and `in_bucket` is the newest such one in the bucket.
pub(in crate::agent::server) fn survival(
    checkpoints: &Checkpoints,
    in_bucket: Option<&CheckpointKey>,
) -> Claims {
    let newest = |survives: &dyn Fn(&Exposure) -> bool| {
        let on_nodes = checkpoints.iter().rev().find(|(_, exposure)| survives(exposure));
        on_nodes.map(|(key, _)| key).max(in_bucket).cloned()
    };
    // `needs` is `None` for a checkpoint that is incomplete even with all nodes.
    let with_and_without_a_node = |needs: fn(&Exposure) -> Option<&Nodes>| {
        let with_all = newest(&|one| needs(one).is_some());
        let exposed = with_all.as_ref().filter(|key| Some(*key) != in_bucket);
        let needed = exposed.and_then(|key| needs(&checkpoints[key])).into_iter().flatten();
        let without = |node| newest(&|one| needs(one).is_some_and(|nodes| !nodes.contains(node)));
        let fallbacks: Fallbacks = needed.map(|node| (node.clone(), without(node))).collect();
        let worst = fallbacks.values().min().unwrap_or(&with_all).clone();
        (with_all, worst, fallbacks)
    };
    let (process, node, fallbacks) =
        with_and_without_a_node(|one| one.missing.is_empty().then_some(&one.needs));
    let (power, power_and_node, disk_fallbacks) =
        with_and_without_a_node(|one| one.missing_on_disks.is_empty().then_some(&one.needs_disks));
    let cluster = newest(&|one| one.is_on_file_server && one.missing_on_disks.is_empty());
    debug_assert!([&node, &power].iter().all(|it| process >= **it && **it >= power_and_node));
    debug_assert!(power_and_node >= cluster);
    Claims { process, node, power, power_and_node, cluster, fallbacks, disk_fallbacks }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{format::paths::AttemptDir, ids::Step};

    fn key(step: u64) -> CheckpointKey {
        CheckpointKey { step: Step(step), attempt: AttemptDir::parse("00000001-0a0a0a0a").unwrap() }
    }

    /// `steps` count from 1. A shard is `RAM/disks[/parity]`, with a letter for each node. 0 means none.
    fn claims(steps: &[&str], bucket: Option<u64>, is_on_file_server: bool) -> [u64; 5] {
        let exposure = |shards: &&str| {
            let mut exposure = Exposure { is_on_file_server, ..Exposure::default() };
            for (rank, shard) in (0..).zip(shards.split(' ')) {
                let mut parts =
                    shard.split('/').map(|part| part.chars().map(String::from).collect());
                let in_ram = parts.next().unwrap();
                let on_disk = parts.next().unwrap();
                exposure.add(rank, &Copies { in_ram, on_disk, parity: parts.next() });
            }
            exposure
        };
        let checkpoints = (1..).map(key).zip(steps.iter().map(exposure)).collect();
        let all = survival(&checkpoints, bucket.map(key).as_ref());
        [all.process, all.node, all.power, all.power_and_node, all.cluster]
            .map(|key| key.map_or(0, |key| key.step.0))
    }

    #[test]
    fn status_reports_the_newest_step_that_survives_each_kind_of_failure() {
        let tiers = ["/ /", "/ab /ab", "/a /b", "ab/a ab/", "a/ ab/", "a/ /"];
        assert_eq!(claims(&tiers, Some(1), false), [5, 4, 3, 2, 1]);
        assert_eq!(claims(&tiers, Some(6), false), [6; 5]);
        assert_eq!(claims(&["a/a"], None, false), [1, 0, 1, 0, 0], "two copies on one node");
        assert_eq!(claims(&["/a", "/b"], None, false), [2, 1, 2, 1, 0], "the job has moved");
        assert_eq!(claims(&["/a", "a/"], None, true), [2, 1, 1, 1, 1], "a file server");
    }

    #[test]
    fn parity_protects_against_one_lost_node_but_not_a_power_cut() {
        assert_eq!(claims(&["a/a/bc b/b/ac c/c/ab"], None, false), [1, 1, 1, 0, 0]);
        assert_eq!(claims(&["ab/a ab/b //ab"], None, false), [1, 0, 0, 0, 0], "c is lost");
        assert_eq!(claims(&["ab/ ab/ a//ab"], None, false), [1, 0, 0, 0, 0], "rebuilt on a");
    }
}
