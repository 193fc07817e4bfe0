//! What the RAM and the disks of other nodes have of a run, as their agents report it.
//!
//! An agent reports sets of ranks, some 100 bytes for a checkpoint, and checks its shards itself. So the
//! leader of a job on thousands of nodes reads no manifests, and holds no list of their files.
//!
//! # Invariants
//!
//! - An inventory is taken once for a decision and does not change. A node that does not answer is in no
//!   tier of it, and is reported.
//! - Nothing in an answer becomes a path or an allocation before it was checked.

mod parity;
mod peers_tier;
mod report;
mod states;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, TakeInventory, reply::Answer, request::Ask};

use self::report::checked_of;
pub(crate) use self::{
    peers_tier::PeersTier,
    report::{check_reply, numbers, numbers_text, ranks_of, tier_report},
    states::LiveLeader,
};
use super::{ANSWER_WITHIN, Peers, convert, key_of, parity::PARITY, unexpected_answer, wire_key};
use crate::{
    catalog::nodes::ROSTER,
    error::{Error, Result},
    format::paths::{AttemptDir, CheckpointKey},
    ids::Rank,
    tier::{CheckedShards, TierKind},
};

/// The most nodes that are noted for one shard. Nodes that share a directory all report all shards in it, and
/// thousands of nodes for each of thousands of ranks would take gigabytes.
const HOLDERS_MAX: usize = 16;

/// What other nodes have of a run.
#[derive(Debug)]
pub(crate) struct Inventory {
    peers: Peers,
    /// The nodes that answered. The tiers below refer to them by index.
    nodes: Vec<String>,
    /// The answer of each node, without its tiers.
    states: Vec<wire::Inventory>,
    ram: Contents,
    disk: Contents,
    parity: parity::KnownParity,
}

/// What one tier of all nodes has.
#[derive(Debug, Default)]
struct Contents {
    /// Sets of attempts whose records are there, each with the nodes that have this set.
    records: BTreeMap<Vec<u32>, Vec<usize>>,
    /// Attempts that had a complete checkpoint.
    joined: BTreeSet<u32>,
    /// Other small files, each with the nodes that have it.
    files: BTreeMap<String, Vec<usize>>,
    checkpoints: BTreeMap<CheckpointKey, CheckpointContents>,
}

#[derive(Debug, Default)]
struct CheckpointContents {
    /// The nodes that have the shard of each rank, or [`HOLDERS_MAX`] of them.
    shards: BTreeMap<Rank, Vec<usize>>,
    sealed: bool,
    deleted: bool,
    non_finite: bool,
}

/// What one tier of one node has, as it was reported. All of it was checked.
struct TierReport {
    is_ram: bool,
    records: Vec<u32>,
    joined: Vec<u32>,
    files: Vec<String>,
    checkpoints: Vec<(CheckpointKey, Vec<u32>, wire::CheckpointInventory)>,
}

impl TierReport {
    fn of(message: wire::TierInventory) -> Result<Self> {
        let is_ram = match convert::tier_kind(message.tier)? {
            TierKind::Ram => true,
            TierKind::Disk => false,
            other => {
                return Err(Error::invalid(format!(
                    "another agent listed checkpoints in the {other} tier, but only RAM and disk \
                     are expected"
                )));
            }
        };
        let checkpoint = |message: wire::CheckpointInventory| {
            Ok((key_of(message.key.as_ref())?, numbers(&message.ranks)?, message))
        };
        Ok(Self {
            is_ram,
            records: numbers(&message.records)?,
            joined: numbers(&message.joined)?,
            files: message.files,
            checkpoints: message.checkpoints.into_iter().map(checkpoint).collect::<Result<_>>()?,
        })
    }
}

/// One answer to a request to check shards: the node, and what it found.
type CheckedBy = (usize, Result<CheckedShards>);

impl Inventory {
    /// Asks `nodes` what they have. Returns also the nodes that did not answer.
    pub(crate) fn take(peers: &Peers, nodes: &[String]) -> (Arc<Self>, Vec<(String, Error)>) {
        Self::take_within(peers, nodes, ANSWER_WITHIN)
    }

    /// The same for all other live nodes.
    pub(crate) fn of_others(peers: &Peers) -> (Arc<Self>, Vec<(String, Error)>) {
        let others: Vec<String> = peers.others().into_iter().map(|node| node.name).collect();
        Self::take(peers, &others)
    }

    /// The same, if each node may take as long as `within`.
    pub(crate) fn take_within(
        peers: &Peers,
        nodes: &[String],
        within: Duration,
    ) -> (Arc<Self>, Vec<(String, Error)>) {
        let (states, ram, disk, parity) = Default::default();
        let mut all = Self { peers: peers.clone(), nodes: Vec::new(), states, ram, disk, parity };
        let mut silent = Vec::new();
        let answers = peers.ask_each(nodes, &Ask::TakeInventory(TakeInventory {}), within);
        for (node, answer) in nodes.iter().zip(answers) {
            if let Err(e) = answer.and_then(|answer| all.add(node, answer)) {
                silent.push((node.clone(), e));
            }
        }
        if all.ram.files.keys().any(|name| name.starts_with(PARITY)) {
            let me = peers.network.me();
            let (own, failed) = (!nodes.contains(&me)).then(|| Self::take(peers, &[me])).unzip();
            silent.extend(failed.into_iter().flatten());
            all.find_parity(own);
        }
        (Arc::new(all), silent)
    }

    fn add(&mut self, name: &str, answer: Answer) -> Result<()> {
        let Answer::Inventory(mut state) = answer else { return Err(unexpected_answer(name)) };
        // An answer counts whole or not at all. Else its first half would be taken for the next node's.
        let tiers = std::mem::take(&mut state.tiers).into_iter();
        let reports: Vec<_> = tiers.map(TierReport::of).collect::<Result<_>>()?;
        let node = self.nodes.len();
        self.states.push(state);
        self.nodes.push(name.to_owned());
        for report in reports {
            let contents = if report.is_ram { &mut self.ram } else { &mut self.disk };
            contents.records.entry(report.records).or_default().push(node);
            contents.joined.extend(report.joined);
            for file in report.files {
                contents.files.entry(file).or_default().push(node);
            }
            for (key, ranks, message) in report.checkpoints {
                let found = contents.checkpoints.entry(key).or_default();
                for rank in ranks {
                    let holders = found.shards.entry(Rank(rank)).or_default();
                    if holders.len() < HOLDERS_MAX {
                        holders.push(node);
                    }
                }
                found.sealed |= message.sealed;
                found.deleted |= message.deleted;
                found.non_finite |= message.non_finite;
            }
        }
        Ok(())
    }

    fn contents(&self, kind: TierKind) -> &Contents {
        if kind == TierKind::Ram { &self.ram } else { &self.disk }
    }

    /// The nodes that answered.
    pub(crate) fn nodes(&self) -> &[String] {
        &self.nodes
    }

    /// Whether no disk has the run's records, and a node has seen that it was deleted. The absence proves
    /// nothing by itself: a disk may have failed, or a node may have been replaced.
    pub(crate) fn is_deleted(&self) -> bool {
        let has_none = self.disk.records.keys().all(Vec::is_empty);
        self.states.iter().any(|state| state.was_deleted) && (has_none || self.has_only_leftovers())
    }

    /// Whether the newest attempt was deleted on all its nodes, and no disk has a shard. A holder of disk
    /// replicas may have written the records again while the run was deleted.
    fn has_only_leftovers(&self) -> bool {
        let Some(newest) = self.newest_attempt() else { return false };
        let is_newest = |dir: &str| AttemptDir::parse(dir).is_some_and(|dir| dir.number == newest);
        self.deletions().iter().any(|(attempt, _)| is_newest(attempt))
            && !self.disk.files.contains_key(&format!("{ROSTER}/{newest:08}.json"))
            && self.disk.checkpoints.values().all(|found| found.shards.is_empty())
    }

    /// Whether `node` has any shard of `rank` in RAM.
    pub(crate) fn has_in_ram(&self, node: &str, rank: Rank) -> bool {
        let holders = self.ram.checkpoints.values().filter_map(|found| found.shards.get(&rank));
        holders.flatten().any(|at| self.nodes[*at] == node)
    }

    /// The nodes that have this shard in RAM, or on a disk where its checkpoint is sealed and not deleted.
    pub(crate) fn copies_of(&self, key: &CheckpointKey, rank: Rank) -> Vec<(&str, TierKind)> {
        let mut copies = Vec::new();
        for kind in [TierKind::Ram, TierKind::Disk] {
            let found = self.contents(kind).checkpoints.get(key);
            let found = found.filter(|at| kind == TierKind::Ram || (at.sealed && !at.deleted));
            let nodes = found.and_then(|found| found.shards.get(&rank)).into_iter().flatten();
            copies.extend(nodes.map(|at| (self.nodes[*at].as_str(), kind)));
        }
        copies
    }

    /// For each rank, the nodes that have a shard of it in RAM.
    pub(crate) fn ram_holders(&self) -> BTreeMap<u32, Vec<String>> {
        let mut holders: BTreeMap<u32, BTreeSet<usize>> = BTreeMap::new();
        for found in self.ram.checkpoints.values() {
            for (rank, nodes) in &found.shards {
                holders.entry(rank.0).or_default().extend(nodes);
            }
        }
        let names = |nodes: BTreeSet<usize>| nodes.iter().map(|n| self.nodes[*n].clone()).collect();
        holders.into_iter().map(|(rank, nodes)| (rank, names(nodes))).collect()
    }

    /// The nodes that have the rank's shard of `key`: those with a copy in RAM first.
    pub(crate) fn places(&self, key: &CheckpointKey) -> BTreeMap<u32, Vec<(String, TierKind)>> {
        let mut places: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for kind in [TierKind::Ram, TierKind::Disk] {
            let Some(found) = self.contents(kind).checkpoints.get(key) else { continue };
            for (rank, nodes) in &found.shards {
                let here = nodes.iter().map(|node| (self.nodes[*node].clone(), kind));
                places.entry(rank.0).or_default().extend(here);
            }
        }
        places
    }

    /// The same for one rank.
    pub(crate) fn holders_of(&self, key: &CheckpointKey, rank: Rank) -> Vec<(String, TierKind)> {
        let in_tier = |kind| {
            let found = self.contents(kind).checkpoints.get(key);
            let nodes = found.and_then(|found| found.shards.get(&rank)).into_iter().flatten();
            nodes.map(move |node| (self.nodes[*node].clone(), kind))
        };
        [TierKind::Ram, TierKind::Disk].into_iter().flat_map(in_tier).collect()
    }

    /// For each rank, the newest step in one tier of each node.
    pub(crate) fn newest_shards(&self, kind: TierKind) -> BTreeMap<(Rank, &str), u64> {
        let mut newest = BTreeMap::new();
        for (key, found) in &self.contents(kind).checkpoints {
            for (rank, nodes) in &found.shards {
                for node in nodes {
                    let step = newest.entry((*rank, self.nodes[*node].as_str())).or_insert(0);
                    *step = key.step.0.max(*step);
                }
            }
        }
        newest
    }

    /// Has each node check all its copies of a checkpoint, and returns the result for each of its tiers.
    pub(crate) fn check_copies(
        &self,
        key: &CheckpointKey,
    ) -> Vec<((String, TierKind), Result<CheckedShards>)> {
        let mut all = Vec::new();
        for kind in [TierKind::Ram, TierKind::Disk] {
            let Some(found) = self.contents(kind).checkpoints.get(key) else { continue };
            let ranks: Vec<Rank> = found.shards.keys().copied().collect();
            let checked = self.check(kind, key, &ranks).into_iter();
            all.extend(checked.map(|(node, shards)| ((self.nodes[node].clone(), kind), shards)));
        }
        all
    }

    /// Asks the nodes that have shards of these ranks to check them.
    fn check(&self, kind: TierKind, key: &CheckpointKey, ranks: &[Rank]) -> Vec<CheckedBy> {
        let Some(found) = self.contents(kind).checkpoints.get(key) else { return Vec::new() };
        let here = ranks.iter().filter_map(|rank| found.shards.get(rank)).flatten().copied();
        let asked: Vec<usize> = here.collect::<BTreeSet<_>>().into_iter().collect();
        let names: Vec<String> = asked.iter().map(|node| self.nodes[*node].clone()).collect();
        let question = wire::CheckShards {
            tier: convert::tier(kind).into(),
            key: Some(wire_key(key)),
            ranks: numbers_text(ranks.iter().map(|rank| rank.0)),
        };
        let answers = self.peers.ask_each(&names, &Ask::CheckShards(question), ANSWER_WITHIN);
        let answers = names.iter().zip(answers).map(|(node, answer)| match answer {
            Ok(Answer::CheckedShards(message)) => checked_of(message),
            Ok(_) => Err(unexpected_answer(node)),
            Err(e) => Err(e),
        });
        asked.iter().copied().zip(answers).collect()
    }
}

#[cfg(test)]
mod tests {
    use tierkeep_proto::peer::{File, Key, Reply, Request, Seen};

    use super::*;
    use crate::{
        cluster::double,
        format::record,
        ids::Step,
        tier::{Tier, find_record},
    };

    const ATTEMPT: &str = "00000001-0a0a0a0a";

    fn report(tier: i32, ranks: &str) -> wire::TierInventory {
        let key = Some(Key { step: 5, attempt: ATTEMPT.into() });
        let ranks = ranks.to_owned();
        let found = wire::CheckpointInventory { key, ranks, ..Default::default() };
        wire::TierInventory {
            tier,
            records: "1".into(),
            checkpoints: vec![found],
            ..Default::default()
        }
    }

    fn take(
        answer: impl Fn(&str, Ask) -> Answer + Send + Sync + 'static,
    ) -> (Arc<Inventory>, usize) {
        take_of(&["a".into(), "b".into()], answer)
    }

    fn take_of(
        nodes: &[String],
        answer: impl Fn(&str, Ask) -> Answer + Send + Sync + 'static,
    ) -> (Arc<Inventory>, usize) {
        let peers = double::peers(move |node, request: Request| {
            Ok(Reply { answer: Some(answer(node, request.ask.expect("a question"))) })
        });
        let (found, silent) = Inventory::take(&peers, nodes);
        (found, silent.len())
    }

    #[test]
    fn listing_a_directory_shared_by_many_nodes_uses_bounded_memory() {
        let nodes: Vec<String> = (0..60).map(|n| format!("node-{n}")).collect();
        let (found, silent) = take_of(&nodes, |_, ask| match ask {
            Ask::TakeInventory(_) => Answer::Inventory(wire::Inventory {
                tiers: vec![report(2, "0-999")],
                ..Default::default()
            }),
            other => panic!("{other:?}"),
        });
        assert_eq!((found.nodes().len(), silent), (60, 0));
        let attempt = crate::format::paths::AttemptDir::parse(ATTEMPT).expect("an attempt");
        let places = found.places(&CheckpointKey { step: Step(5), attempt });
        assert_eq!(places.len(), 1000);
        assert!(places.values().all(|nodes| nodes.len() == HOLDERS_MAX));
    }

    #[test]
    fn half_parsed_reply_of_one_node_does_not_leak_into_the_reply_of_the_next() {
        let (found, silent) = take(|node, _| {
            let second = if node == "a" { "no set of ranks" } else { "1" };
            let tiers = vec![report(1, if node == "a" { "0" } else { "1" }), report(2, second)];
            Answer::Inventory(wire::Inventory { tiers, ..Default::default() })
        });
        assert_eq!((found.nodes(), silent), (&["b".to_owned()][..], 1));
        let attempt = crate::format::paths::AttemptDir::parse(ATTEMPT).expect("an attempt");
        let places = found.places(&CheckpointKey { step: Step(5), attempt });
        assert_eq!(places.into_keys().collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn metadata_file_that_is_damaged_on_one_node_is_read_from_another() {
        let good = record::seal(br#"{"format":1}"#);
        for (is_b_good, expected) in [(true, Some(good.clone())), (false, None)] {
            let good = good.clone();
            let (found, _) = take(move |node, ask| match ask {
                Ask::Look(look) => {
                    let bytes = if node == "b" && is_b_good { good.clone() } else { b"rot".into() };
                    let file = |name| File { name, length: 3, bytes: Some(bytes.clone()) };
                    let files = look.files.into_iter().map(file).collect();
                    Answer::Seen(Seen { address: String::new(), files })
                }
                _ => Answer::Inventory(wire::Inventory {
                    tiers: vec![report(1, "0")],
                    ..Default::default()
                }),
            });
            let [rams, _] = PeersTier::both(&found);
            assert_eq!(rams.kind(), TierKind::Peer);
            match find_record(&rams, "attempts/00000001.json") {
                Ok(read) => assert_eq!(read, expected),
                Err(e) => assert!(expected.is_none() && matches!(e, Error::Damaged { .. }), "{e}"),
            }
        }
    }
}
