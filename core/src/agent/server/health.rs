//! The health of runs: which step survives which loss, how old it is, and what to do about it. `status`,
//! `top`, the status page and the metrics all show this one result.
//!
//! | part | job |
//! |---|---|
//! | `report` | the result |
//! | `known_runs` | remembers this node's runs after their jobs and after a reboot |
//! | `locate` | asks all nodes where the shards of a run are |
//! | `survival` | derives from that which step survives which loss |
//! | `nodes` | what agents report besides their files: trainers, failed saves, uploads |
//! | `findings` | names the problems, each with advice |
//!
//! # Invariants
//!
//! - A check changes no file of a run, reads no payload, and sends no request to a bucket.
//! - A run that cannot be checked is reported as such. It is neither omitted nor shown as healthy.

mod findings;
mod known_runs;
pub(super) mod locate;
pub(super) mod nodes;
mod report;
pub(super) mod survival;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

pub use self::report::{Finding, Health, Level, RunHealth, Survivor};
use self::report::{ShardPlace, Survives};
use self::{findings::Situation, known_runs::KnownRuns, locate::Located, nodes::RunReport};
use super::{NodeState, local_run::LocalRun, replicas::Replicas};
use crate::{
    catalog::{
        nodes::Roster,
        pointer::Pointer,
        resume::{Fallback, Refusal, preview},
    },
    cluster::{
        Network, Peers, RunLocation,
        answers::NodeAnswers,
        inventory::{Inventory, PeersTier},
    },
    error::{ErrorKind, Result},
    format::paths::CheckpointKey,
    tier::{TierKind, disk::DiskTier, memory::MemoryTier},
    util::{clock::Clock, notify::locked, parallel::parallel_map},
};

/// How long a node may take to answer. A person waits for the result.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

const RUNS_AT_ONCE: usize = 8;

/// How many nodes of a job export its metrics. More than one, because a replaced node does not know the run.
const MONITORS: usize = 3;

/// How long a periodic check reuses its result for a run that is only on disks, while no node comes or goes.
const RESTING_FOR: Duration = Duration::from_secs(60);

/// Which runs to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Those that this node has or had a part of.
    Node,
    /// Those of all nodes.
    Cluster,
    /// Those whose metrics this node exports. If all nodes did, each would ask all others at every scrape.
    Monitored,
}

type RunId = (PathBuf, u32);

/// What an agent keeps between checks.
#[derive(Debug, Default)]
pub(super) struct HealthState {
    pub(super) known: Arc<KnownRuns>,
    resting: Mutex<RestingRuns>,
}

#[derive(Debug, Default)]
struct RestingRuns {
    alive: Vec<String>,
    results: BTreeMap<RunId, (Duration, Option<RunHealth>)>,
}

pub(super) fn check(
    replicas: &Replicas,
    network: &Arc<dyn Network>,
    scope: Scope,
    is_periodic: bool,
) -> Health {
    let node = &*replicas.node;
    let alive = alive(&**network);
    let mut locations = nodes::known_locations(replicas);
    let mut findings = Vec::new();
    let mut certificates = BTreeMap::new();
    certificates.extend(network.certificate_expiry().map(|at| (network.me(), at)));
    let mut silent = BTreeMap::new();
    if scope == Scope::Cluster {
        for (name, report) in nodes::ask_nodes(node, network, &alive) {
            match report {
                Ok(report) => {
                    certificates.extend(report.certificate_expiry.map(|at| (name, at)));
                    locations.extend(report.runs.iter().filter_map(|location| location.location()));
                }
                Err(e) if e.kind() == ErrorKind::Invalid => {} // It runs as another user, for that one only.
                Err(e) => drop(silent.insert(name, e.chain())),
            }
        }
    }
    locations.sort_by_key(run_id);
    locations.dedup_by_key(|location| run_id(location));
    let check = Check { node, network, alive: &alive, silent: Mutex::new(silent) };
    check.expire_results(&replicas.locations(), is_periodic);
    let runs = parallel_map(RUNS_AT_ONCE, &locations, |location| {
        // A thread that has acted as one user cannot act as another.
        let run = std::thread::scope(|threads| threads.spawn(|| check.run(location, scope)).join());
        run.unwrap_or_else(|_| Some(findings::unchecked(location, "the check has panicked")))
    });
    let mut runs: Vec<RunHealth> = runs.into_iter().flatten().collect();
    runs.sort_by_key(|run| (std::cmp::Reverse(run.level), !run.is_running));
    let mut lost: BTreeSet<String> = network.lost().into_iter().collect();
    lost.extend(runs.iter().flat_map(|run| run.lost_nodes.clone()));
    let now = node.clock.unix_ms();
    findings.extend(findings::of_certificates(&certificates, now));
    let is_new =
        |new: &Finding| runs.iter().flat_map(|run| &run.findings).all(|it| it.text != new.text);
    findings.extend(findings::of_silent_nodes(&locked(&check.silent)).filter(is_new));
    let levels = runs.iter().map(|run| run.level).chain(findings.iter().map(|one| one.level));
    Health {
        checked_unix_ms: now,
        level: levels.max().unwrap_or_default(),
        lost_nodes: lost.into_iter().collect(),
        certificate_expires_unix_ms: network.certificate_expiry(),
        findings,
        runs,
    }
}

/// True on the leader's node and on the job's first live nodes. Others take over if few are left.
pub(super) fn is_monitor(run: LocalRun<'_>, alive: &[String]) -> bool {
    let ram = MemoryTier::reader(&run.ram_dir());
    let disk = DiskTier::reader(&run.home());
    let Ok(Some(roster)) = Roster::newest(&[&ram, &disk]) else { return true };
    let live = roster.nodes().filter(|node| alive.binary_search(node).is_ok());
    let first: Vec<&String> = live.take(MONITORS).collect();
    first.len() < MONITORS
        || run.node.network.get().is_some_and(|network| first.contains(&&network.me()))
        || nodes::hosted_of(run).any(|hosted| hosted.session.storage.config.leads())
}

fn run_id(location: &RunLocation) -> RunId {
    (location.destination.clone(), location.uid)
}

/// The sorted names of the live nodes, including this one.
pub(super) fn alive(network: &dyn Network) -> Vec<String> {
    let names = network.nodes().into_iter().map(|node| node.name).chain([network.me()]);
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

/// One check of several runs.
struct Check<'a> {
    node: &'a NodeState,
    network: &'a Arc<dyn Network>,
    alive: &'a [String],
    /// Live nodes that could not be reached, with the reasons. Later runs do not wait for them again.
    silent: Mutex<BTreeMap<String, String>>,
}

impl Check<'_> {
    fn expire_results(&self, in_ram: &[RunLocation], is_periodic: bool) {
        let now = self.node.clock.monotonic();
        let mut resting = locked(&self.node.health.resting);
        if !is_periodic || resting.alive != self.alive {
            *resting = RestingRuns { alive: self.alive.to_vec(), results: BTreeMap::new() };
        }
        resting.results.retain(|id, (at, _)| {
            now < *at + RESTING_FOR && !in_ram.iter().any(|location| run_id(location) == *id)
        });
    }

    /// `None` if the run is outside `scope`, or does not exist any more.
    fn run(&self, location: &RunLocation, scope: Scope) -> Option<RunHealth> {
        let resting = &self.node.health.resting;
        let checked = self.node.act_as(location).and_then(|()| {
            if scope == Scope::Monitored && !is_monitor(self.node.run(location), self.alive) {
                return Ok(None);
            }
            if let Some((_, run)) = locked(resting).results.get(&run_id(location)) {
                return Ok(run.clone());
            }
            // A live job moves shards while the nodes answer, so an alarm needs a second opinion.
            let run = match self.assess(location) {
                Ok(Some(run)) if run.is_running && run.level > Level::Ok => {
                    self.assess(location)?
                }
                Err(_) => self.assess(location)?,
                Ok(run) => run,
            };
            let is_resting = |run: &RunHealth| {
                let is_on_disks = run.shards.iter().all(|shard| shard.on_disk);
                !run.is_running && run.level == Level::Ok && is_on_disks
            };
            if run.as_ref().is_none_or(is_resting) && locked(&self.silent).is_empty() {
                let now = self.node.clock.monotonic();
                locked(resting).results.insert(run_id(location), (now, run.clone()));
            }
            Ok(run)
        });
        checked.unwrap_or_else(|e| Some(findings::unchecked(location, &e.chain())))
    }

    /// The pointer to steps after `newest`, if all its nodes are lost and a resume would wait for them.
    fn lost_ahead(
        &self,
        peers: &Peers,
        inventory: &Arc<Inventory>,
        newest: Option<&CheckpointKey>,
    ) -> Result<Option<Pointer>> {
        let [_, disks] = PeersTier::both(inventory);
        let age = |key: &CheckpointKey| (key.attempt.number, key.step);
        let mut pointers = Pointer::newest(&[&disks], |key| Some(age(key)) > newest.map(age))?;
        pointers.retain(|it| it.nodes.iter().all(|node| self.alive.binary_search(node).is_err()));
        let Some(pointer) = pointers.into_iter().min_by_key(|it| it.is_in_ram) else {
            return Ok(None);
        };
        let strict = refusal(peers, inventory, Fallback::Never)?;
        Ok(matches!(strict, Some(Refusal::MissingNodes { .. })).then_some(pointer))
    }

    fn assess(&self, location: &RunLocation) -> Result<Option<RunHealth>> {
        let network = self.network.clone();
        let peers =
            Peers { network, location: location.clone(), cluster: self.node.cluster.clone() };
        let mut silent = locked(&self.silent).clone();
        let asked: Vec<_> =
            self.alive.iter().filter(|n| !silent.contains_key(*n)).cloned().collect();
        let begun = self.node.clock.monotonic();
        let (inventory, failed) = Inventory::take_within(&peers, &asked, ANSWER_WITHIN);
        silent.extend(failed.into_iter().map(|(node, e)| (node, e.chain())));
        if self.node.clock.monotonic() >= begun + ANSWER_WITHIN {
            locked(&self.silent).extend(silent.clone());
        }
        let report = RunReport::collect(&peers, inventory.nodes());
        let is_empty = inventory.newest_attempt().is_none();
        if let Some(why) = silent.get(&self.network.me()).filter(|_| is_empty) {
            return Ok(Some(findings::unchecked(location, why)));
        }
        if !report.is_running
            && is_empty
            && let Some(pointer) = self.lost_ahead(&peers, &inventory, None)?
        {
            return Ok(Some(findings::without_nodes(location, pointer)));
        }
        if !report.is_running && (is_empty || inventory.is_deleted()) {
            self.node.health.known.is_gone(location);
            return Ok(None);
        }
        let located = Located::find(&inventory, &report)?;
        let uploaded = report.uploads.keys().filter(|key| located.lineage.contains(key)).max();
        let claims = survival::survival(&located.checkpoints, uploaded);
        let mut times = report.uploads.clone();
        times.retain(|_, time| time.is_some());
        let mut survivor = |key: &Option<_>| {
            let key = key.as_ref()?;
            let read = || nodes::saved_at(self.node.run(location), &inventory, key);
            let saved_unix_ms = *times.entry(Clone::clone(key)).or_insert_with(read);
            Some(Survivor { step: key.step.0, attempt: key.attempt.number, saved_unix_ms })
        };
        let job_nodes = || located.roster.iter().flat_map(Roster::nodes);
        let is_lost = |node: &&String| self.alive.binary_search(node).is_err();
        let step_without = |node: &String| (node.clone(), claims.without(node).map(|k| k.step.0));
        let mut run = RunHealth {
            is_running: report.is_running,
            bucket: report.bucket.clone(),
            survives: Survives {
                process: survivor(&claims.process),
                node: survivor(&claims.node),
                power: survivor(&claims.power),
                power_and_node: survivor(&claims.power_and_node),
                cluster: survivor(&claims.cluster),
            },
            critical_nodes: claims.fallbacks.keys().map(step_without).collect(),
            lost_nodes: job_nodes().filter(is_lost).cloned().collect(),
            shards: shard_places(&inventory),
            ..RunHealth::of(location)
        };
        let ahead = if report.is_running {
            None
        } else {
            self.lost_ahead(&peers, &inventory, claims.process.as_ref())?
        };
        if let Some(pointer) = &ahead {
            run.lost_nodes.extend(pointer.nodes.clone());
            run.lost_nodes.sort();
            run.lost_nodes.dedup();
        }
        // A node outside the job may hold replicas, but that matters only if some are missing.
        if claims.node.is_some() && claims.node == claims.process {
            silent.retain(|node, _| job_nodes().any(|own| own == node));
        }
        let situation = Situation {
            run: &run,
            located: &located,
            report: &report,
            silent: &silent,
            leaving: &self.network.leaving(),
            has_peers: self.alive.len() > 1,
            now: self.node.clock.unix_ms(),
        };
        run.findings = situation.findings();
        if let Some(finding) =
            ahead.and_then(|it| findings::needs_lost_nodes(&it, run.survives.process))
        {
            run.findings.retain(|other| other.kind != finding.kind || other.level > finding.level);
            run.findings.insert(0, finding);
        }
        let is_reported = run.findings.iter().any(|finding| finding.kind == "unrestorable");
        if !is_reported
            && !run.is_running
            && let Some(why) = refusal(&peers, &inventory, Fallback::Never)?
        {
            let finding = match why {
                Refusal::MissingNodes { .. } if run.lost_nodes.is_empty() => None,
                Refusal::MissingNodes { .. } => findings::start_waits(&run),
                _ => refusal(&peers, &inventory, Fallback::Automatic)?
                    .and_then(|why| findings::start_fails(location, why)),
            };
            run.findings.extend(finding);
        }
        run.findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
        run.level = run.findings.first().map_or(Level::Ok, |worst| worst.level);
        Ok(Some(run))
    }
}

/// Why a start would fail, as far as the nodes show.
fn refusal(
    peers: &Peers,
    inventory: &Arc<Inventory>,
    fallback: Fallback,
) -> Result<Option<Refusal>> {
    let answers = NodeAnswers::new(peers.clone(), (inventory.clone(), Vec::new()), &[])?;
    let sources = answers.sources();
    Ok(preview(&sources, sources.attempts()?, fallback)?.1.err())
}

/// The newest step of each rank in each tier of each node, with the ranks of one place together.
fn shard_places(inventory: &Inventory) -> Vec<ShardPlace> {
    let mut places: BTreeMap<_, Vec<u32>> = BTreeMap::new();
    for tier in [TierKind::Ram, TierKind::Disk] {
        for ((rank, node), step) in inventory.newest_shards(tier) {
            places.entry((node, tier == TierKind::Disk, step)).or_default().push(rank.0);
        }
    }
    let place = |((node, on_disk, step), ranks): ((&str, _, _), _)| ShardPlace {
        node: node.into(),
        on_disk,
        step,
        ranks,
    };
    places.into_iter().map(place).collect()
}
