//! What agents report for a check besides their files.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{ANSWER_WITHIN, known_runs::RawLocation, run_id};
use crate::{
    agent::server::{
        NodeState, local_run::LocalRun, rank::HostedRank, replicas::Replicas,
        run_folders::runs_of_tenants,
    },
    cluster::{
        Network, Peers, RunLocation,
        inventory::{Inventory, PeersTier},
        json,
    },
    error::Result,
    format::{manifest::head::Head, paths::CheckpointKey},
    ids::Rank,
    tier::{Tier, TierKind, read_record},
    util::{failed_saves::FailedSaves, failed_saves::Stage, mount, sys},
};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeReport {
    pub(super) certificate_expiry: Option<u64>,
    pub(super) runs: Vec<RawLocation>,
}

/// What one node knows about a run, or all together.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RunReport {
    pub(super) is_running: bool,
    pub(super) is_on_file_server: bool,
    /// The nodes on which the run's folder is on tmpfs.
    pub(super) without_disk: BTreeSet<String>,
    /// When the job began that has `bucket`.
    started_unix_ms: u64,
    pub(super) bucket: Option<String>,
    /// Checkpoints that were seen sealed there, and when they were saved.
    pub(super) uploads: BTreeMap<CheckpointKey, Option<u64>>,
    pub(super) failures: Vec<Failure>,
    /// Kept checkpoints that wait for their first durable tier.
    pub(super) kept_in_ram: BTreeSet<CheckpointKey>,
    pub(super) do_uploads_wait_for_disk: bool,
}

/// The saves of one rank that failed at one stage.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) node: String,
    pub(super) rank: u32,
    pub(super) attempt: u32,
    pub(super) stage: Stage,
    pub(super) saves: FailedSaves,
}

impl RunReport {
    pub(super) fn collect(peers: &Peers, nodes: &[String]) -> Self {
        let mut reports: Vec<Self> =
            ask(peers, nodes, Ask::RunHealth(wire::RunHealth {})).flat_map(|(_, it)| it).collect();
        reports.sort_by_key(|report| report.started_unix_ms);
        let mut all = reports.pop().unwrap_or_default();
        for report in reports {
            all.is_running |= report.is_running;
            all.is_on_file_server &= report.is_on_file_server || report.started_unix_ms == 0;
            all.without_disk.extend(report.without_disk);
            all.failures.extend(report.failures);
            all.kept_in_ram.extend(report.kept_in_ram);
            all.do_uploads_wait_for_disk |= report.do_uploads_wait_for_disk;
            for (key, time) in report.uploads.into_iter().filter(|_| report.bucket == all.bucket) {
                let known = all.uploads.entry(key).or_default();
                *known = time.max(*known);
            }
        }
        all
    }
}

fn ask<'a, T: DeserializeOwned>(
    peers: &Peers,
    nodes: &'a [String],
    ask: Ask,
) -> impl Iterator<Item = (String, Result<T>)> + use<'a, T> {
    nodes.iter().zip(peers.ask_each(nodes, &ask, ANSWER_WITHIN)).map(|(node, answer)| {
        (node.clone(), answer.and_then(|answer| json::of_answer(node, answer)))
    })
}

pub(super) fn ask_nodes(
    node: &NodeState,
    network: &Arc<dyn Network>,
    nodes: &[String],
) -> Vec<(String, Result<NodeReport>)> {
    // Every request names a run, although this one is about none.
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let location = RunLocation { destination: "/health".into(), uid, gid, ..Default::default() };
    let peers = Peers { network: network.clone(), location, cluster: node.cluster.clone() };
    ask(&peers, nodes, Ask::NodeHealth(wire::NodeHealth {})).collect()
}

pub(in crate::agent::server) fn answer_for_run(run: LocalRun<'_>) -> Result<Answer> {
    json::answer(&run_report(run))
}

pub(in crate::agent::server) fn answer_for_node(replicas: &Replicas) -> Result<Answer> {
    json::answer(&NodeReport {
        certificate_expiry: replicas.node.network.get().and_then(|it| it.certificate_expiry()),
        runs: known_locations(replicas).into_iter().map(RawLocation::of).collect(),
    })
}

/// The runs that this node has or had a part of.
pub(in crate::agent::server) fn known_locations(replicas: &Replicas) -> Vec<RunLocation> {
    let node = &*replicas.node;
    let alive = node.network.get().map(|it| super::alive(&**it)).unwrap_or_default();
    let mut locations = [
        replicas.locations(),
        node.health.known.locations(&alive),
        node.disk_replicas.locations(),
        runs_of_tenants(node),
    ]
    .concat();
    locations.sort_by_key(run_id);
    locations.dedup_by_key(|location| run_id(location));
    locations
}

pub(super) fn hosted_of(run: LocalRun<'_>) -> impl Iterator<Item = Arc<HostedRank>> {
    let all = run.node.hosted_ranks().into_iter();
    all.filter(move |hosted| run_id(&hosted.location()) == run_id(run.location))
}

fn run_report(run: LocalRun<'_>) -> RunReport {
    let mut report = RunReport::default();
    let node = run.node.network.get().map_or_else(sys::host, |network| network.me());
    for hosted in hosted_of(run) {
        run.node.health.known.note(&hosted);
        report.is_running |= hosted.has_live_trainer();
        let Some((record, persister)) = hosted.session.running() else { continue };
        report.kept_in_ram.extend(persister.kept_only_in_ram());
        report.do_uploads_wait_for_disk |=
            hosted.has_live_trainer() && persister.do_uploads_wait_for_disk();
        let rank = hosted.session.storage.config.rank;
        let attempt = record.attempt.number;
        let failure = |(stage, saves)| Failure { node: node.clone(), rank, attempt, stage, saves };
        report.failures.extend(hosted.failed_saves().into_iter().map(failure));
    }
    if let Some(known) = run.node.health.known.get(run.location) {
        (report.started_unix_ms, report.bucket) = (known.started_unix_ms, known.bucket);
        report.uploads.extend(known.upload);
        report.is_on_file_server = mount::is_on_file_server(&run.home());
    }
    report.without_disk.extend(mount::is_memory(&run.home()).then_some(node));
    report
}

/// When a checkpoint was saved: as a rank of this node remembers it, or from a manifest.
pub(super) fn saved_at(
    run: LocalRun<'_>,
    inventory: &Arc<Inventory>,
    key: &CheckpointKey,
) -> Option<u64> {
    hosted_of(run).find_map(|hosted| hosted.saved_at(key)).or_else(|| {
        let name = key.manifest(Rank(*inventory.places(key).keys().next()?));
        let read = |tier: &dyn Tier| read_record(tier, &name).ok();
        let local = |kind| read(&*run.tier(kind)?);
        let manifest = match run.node.network.get() {
            Some(_) => PeersTier::both(inventory).iter().find_map(|tier| read(tier)),
            None => [TierKind::Ram, TierKind::Disk].into_iter().find_map(local),
        };
        Some(Head::of(&manifest?).meta.saved_unix_ms).filter(|time| *time > 0)
    })
}
