//! The tiers and nodes that a resume decision reads, and those that do not answer.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::request::Target;
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts},
        commit::TierListing,
        nodes::{Roster, names},
    },
    config::{self, Config, job::JobNames},
    error::Result,
    format::paths::CheckpointKey,
    tier::{
        Tier, TierKind,
        object::{
            address::{Options, is_url},
            identity::store_of,
        },
    },
};

/// All tiers here have just answered.
pub(crate) struct Sources<'a> {
    /// For messages.
    pub(crate) path: String,
    /// Every tier that a restore could read, nearest first.
    pub(crate) tiers: Vec<&'a dyn Tier>,
    /// The RAM and the disk of this node, unless `others` has them too.
    pub(crate) own: Vec<&'a dyn Tier>,
    /// The run's folder on this node.
    pub(crate) home: &'a dyn Tier,
    /// The run's directories in RAM and on disk, for `seal_notes`.
    pub(crate) dirs: Option<(PathBuf, PathBuf)>,
    pub(crate) others: Option<&'a dyn OtherNodes>,
    /// The tiers that do not answer, each with the reason.
    pub(crate) silent: Vec<String>,
    /// `None` for a reader.
    pub(crate) starter: Option<&'a dyn Starter>,
    /// For a reader that has opened the run by its path.
    pub(crate) read_run: Option<&'a ReadRun>,
    /// What such a reader has in place of [`Starter::deleted_after`].
    pub(crate) seen_deletion: Option<String>,
}

/// Where a reader looks for a run. This gives it the facts about a deletion that a start has.
#[derive(Clone, Debug)]
pub(crate) struct ReadRun {
    pub(crate) destination: PathBuf,
    pub(crate) ram_dir: PathBuf,
    /// For a URL: see [`store_of`].
    pub(super) store: Option<String>,
}

impl ReadRun {
    pub(crate) fn new(destination: &Path, ram_root: &Path, options: &Options) -> Self {
        let ram_dir = config::ram_dir(ram_root, destination);
        let run = Self { destination: destination.into(), ram_dir, store: None };
        Self { store: run.url().and_then(|url| store_of(url, options)), ..run }
    }

    pub(crate) fn url(&self) -> Option<&str> {
        self.destination.to_str().filter(|text| is_url(text))
    }
}

/// What connected agents have answered.
pub(crate) trait OtherNodes {
    fn liveness(&self) -> &NodeLiveness;
    /// Their RAM, and their disks.
    fn tiers(&self) -> [&dyn Tier; 2];
    /// The places that have shards of `key`.
    fn places(&self, key: &CheckpointKey) -> Vec<(String, TierKind)>;
    /// Asks one node for its records.
    fn records_on(&self, node: &str) -> Result<Attempts>;
    /// The nodes that have seen the deletion of the run, each after the directory name of its last attempt.
    fn deletions(&self) -> Vec<(&str, &str)>;
}

/// What only the leader of a job knows, or can do.
pub(crate) trait Starter {
    fn job(&self) -> &JobNames;
    fn config(&self) -> &Config;
    /// Whether nodes keep steps on disks that other nodes cannot mount.
    fn has_node_disks(&self, attempts: &Attempts) -> bool;
    /// Whether the nodes share the run's folder, and nobody has asked for the replicas that they may have.
    fn needs_no_nodes(&self) -> bool;
    /// The newest step that was complete in the RAM of an attempt, if its decisions are on this disk.
    fn newest_in_ram(&self, attempt: &AttemptRecord) -> Option<u64>;
    /// Whether the run has a bucket, and only that would show a later start on other nodes.
    fn meets_in_bucket(&self) -> bool;
    /// Whether this node's agent is down, and not turned off.
    fn misses_agent(&self) -> bool;
    /// If this node's folder has lost the run: its last attempt here, and how it was lost.
    fn deleted_after(&self) -> Option<&str>;
    /// Whether the ranks of an attempt have recorded that they share this folder from several nodes.
    fn has_several_nodes(&self, attempt: &AttemptRecord) -> Result<bool>;
    /// Whether they have recorded the commit of a step.
    fn was_sealed(&self, attempt: &AttemptRecord, step: u64) -> Result<bool>;
    /// If the ranks cannot read each other's RAM: has them check the step that `target` needs, or copy it to
    /// the folder.
    fn share_ram(&self, attempts: &Attempts, target: Target) -> Result<Option<SharedRam>>;
}

/// The result of [`Starter::share_ram`].
#[derive(Default)]
pub(crate) struct SharedRam {
    /// The complete steps that are lost, each with the reason.
    pub(crate) lost: Vec<String>,
    /// A tier with the step that each rank can restore from its own node's RAM, if there is one.
    pub(crate) in_place: Option<Arc<dyn Tier>>,
}

impl<'a> Sources<'a> {
    /// For a caller that has only the answers of all nodes, its own included.
    pub(crate) fn of_nodes(path: String, all: &'a dyn OtherNodes) -> Self {
        let (own, dirs, silent, starter, read_run, seen_deletion) = Default::default();
        let tiers = all.tiers().into();
        let home = all.tiers()[1];
        Self {
            path,
            tiers,
            own,
            home,
            dirs,
            others: Some(all),
            silent,
            starter,
            read_run,
            seen_deletion,
        }
    }

    pub(crate) fn bucket(&self) -> Option<&'a dyn Tier> {
        self.tiers.iter().copied().find(|tier| tier.kind() == TierKind::Object)
    }

    /// The RAM or the disks of all nodes that answer.
    pub(crate) fn on_nodes(&self, kind: TierKind) -> Vec<&'a dyn Tier> {
        let others = self.others.map(|all| all.tiers()[usize::from(kind == TierKind::Disk)]);
        self.own.iter().copied().filter(|tier| tier.kind() == kind).chain(others).collect()
    }

    /// The order in which records are read.
    pub(crate) fn durable_first(&self) -> Vec<&'a dyn Tier> {
        let others = self.others.into_iter().flat_map(OtherNodes::tiers);
        self.own.iter().rev().copied().chain(others).chain(self.bucket()).collect()
    }

    /// All tiers but the bucket.
    pub(super) fn without_bucket(&self) -> Vec<&dyn Tier> {
        self.tiers.iter().copied().filter(|tier| tier.kind() != TierKind::Object).collect()
    }

    /// Whether one of those has a readable record of the attempt `number`.
    pub(crate) fn nodes_have(&self, number: u32) -> bool {
        self.without_bucket().into_iter().any(|tier| attempt::read(&[tier], number).is_ok())
    }

    pub(crate) fn attempts(&self) -> Result<Attempts> {
        Attempts::load(&self.durable_first())
    }

    /// For messages: " on" and the nodes that have shards of `key`, if any are known.
    pub(super) fn place_of(&self, key: &CheckpointKey) -> String {
        let Some(others) = self.others else { return String::new() };
        let has_shards = |tier| TierListing::of(tier, key).is_ok_and(|at| !at.manifests.is_empty());
        let me = self.own.iter().copied().any(has_shards).then(|| others.liveness().me.clone());
        let nodes: BTreeSet<_> = others.places(key).into_iter().map(|at| at.0).chain(me).collect();
        if nodes.is_empty() { String::new() } else { format!(" on {}", names(&nodes)) }
    }
}

/// Which nodes answer. Without an agent that gossips, all lists are empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeLiveness {
    pub(crate) me: String,
    /// The newest roster that any node has.
    pub(crate) roster: Option<Roster>,
    /// The nodes that answer, this one included.
    pub(crate) answering: BTreeSet<String>,
    /// Those on which a trainer has opened the run.
    pub(crate) training: BTreeSet<String>,
    /// The nodes of the roster that do not answer.
    pub(crate) missing: Vec<String>,
    /// The nodes whose agents are alive and do not answer, each with the reason.
    pub(crate) silent: Vec<(String, String)>,
    /// The nodes whose agents this one has seen, and that are gone.
    pub(crate) lost: Vec<String>,
    /// This agent has just started, and may not know all others yet.
    pub(crate) is_unsettled: bool,
    /// The job has started the agents, so none will ever run on another node.
    pub(crate) are_of_job: bool,
}

impl NodeLiveness {
    pub(super) fn has_agents(&self) -> bool {
        !self.answering.is_empty()
    }

    /// Whether a node that may have a part of the run has not answered.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_unsettled || !self.missing.is_empty() || !self.silent.is_empty()
    }

    /// Whether waiting can bring more answers.
    pub(crate) fn may_grow(&self) -> bool {
        !self.are_of_job || self.is_unsettled || !self.silent.is_empty()
    }

    /// If most live nodes are out of reach, the fault is here, and the run may have gone on there.
    pub(super) fn is_cut_off(&self) -> bool {
        self.is_unsettled || self.silent.len() > self.answering.len()
    }

    /// For messages: the nodes that do not answer, and the reason of one that is alive.
    pub(crate) fn who(&self) -> String {
        let mut parts = Vec::new();
        if !self.missing.is_empty() {
            parts.push(format!("{} (part of the last start)", names(&self.missing)));
        } else if !self.lost.is_empty() {
            parts.push(format!("{} (lost)", names(&self.lost)));
        }
        if let Some((_, why)) = self.silent.first() {
            parts.push(format!("{}: {why}", names(self.silent.iter().map(|(node, _)| node))));
        }
        if self.is_unsettled {
            parts.push("agents that have not been discovered yet".into());
        }
        parts.join("; ")
    }
}
