//! What all ranks of one agent share about the cluster: the decisions of each run, its
//! leader, and the live nodes.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{
    Network, Peers, RunLocation,
    batch::Batcher,
    members::{Members, MembersCache},
    optional::OptionalReplicas,
    parity::build::Group,
    start_news::StartNews,
    tree::Tree,
    unexpected_answer,
};
use crate::{
    catalog::attempt::AttemptRecord,
    cluster::{
        convert,
        decisions::{local::LocalDecisions, remote::DecisionFeed},
    },
    config::Config,
    error::Result,
    format::paths::CheckpointKey,
    util::{notify::locked, recent::Recent},
};

/// Who leads a run, as last reported.
#[derive(Clone, Debug)]
pub(crate) struct LeaderInfo {
    pub(crate) node: String,
    /// The agent through which this node reaches the leader's (`cluster::tree`).
    pub(crate) relay: Option<String>,
    pub(crate) record: AttemptRecord,
    /// The record as it is stored.
    pub(crate) bytes: Vec<u8>,
}

/// A run's real directory on this node, and the user who owns it.
type Run = (PathBuf, u32);

/// A run, the node that keeps its decisions, and the start of the job.
type FeedKey = (Run, String, String);

/// What all ranks of one agent share about the cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterState {
    decisions_by_dir: Mutex<HashMap<PathBuf, Weak<LocalDecisions>>>,
    lines: Mutex<HashMap<FeedKey, Weak<DecisionFeed>>>,
    leads: Mutex<HashMap<Run, Arc<LeaderInfo>>>,
    /// What leaders have reported that have no attempt yet.
    starts: Mutex<Recent<Run, Option<StartNews>, 64>>,
    members: MembersCache,
    savers: Mutex<HashMap<(Run, String), Weak<LocalSavers>>>,
    /// By attempt. If one that is in use is forgotten, some requests travel alone.
    trees: Mutex<Recent<(RunLocation, String), Arc<Tree>, 32>>,
    /// By node and topic. The same holds here.
    batchers: Mutex<Recent<BatchKey, Arc<Batcher>, 128>>,
    pub(crate) optional_replicas: OptionalReplicas,
}

type BatchKey = (String, String, RunLocation);

/// What the saving ranks of one attempt on this node share. Each of them has one reference.
#[derive(Debug, Default)]
pub(crate) struct LocalSavers {
    /// For each holder, whether it has received the records of the run, with that of this attempt.
    pub(crate) informed: Mutex<HashMap<String, Arc<Mutex<bool>>>>,
    /// Known once the roster of the attempt is stored on this node.
    pub(crate) protection: Mutex<Option<Protection>>,
    /// The nodes of that roster, by name.
    pub(crate) nodes: OnceLock<BTreeMap<String, JobNode>>,
    /// The last checkpoint whose parity this node has made, with its digest.
    pub(crate) parity: Mutex<Option<(CheckpointKey, String)>>,
    /// The least RAM that each node has reported for the run, and the step for which it was last asked.
    pub(crate) rooms: Mutex<HashMap<String, (u64, Option<u64>)>>,
    /// The sizes of their shards.
    pub(crate) sizes: Mutex<ShardSizes>,
    /// It was logged that the replicas go to nearer nodes for lack of room.
    pub(crate) has_near_holders: std::sync::atomic::AtomicBool,
}

/// What the ranks of a node have announced before their first save.
#[derive(Debug, Default)]
pub(crate) struct ShardSizes {
    pub(crate) by_rank: BTreeMap<u32, u64>,
    /// They have changed since they were compared with the budgets of other nodes.
    pub(crate) is_unchecked: bool,
    pub(crate) has_warned: bool,
}

/// A node with ranks that save.
#[derive(Debug)]
pub(crate) struct JobNode {
    /// Its ranks, as ranges.
    pub(crate) ranks: String,
    /// Its parity group, if the job has parity.
    pub(crate) group: Option<u32>,
}

/// What other nodes hold of this node's shards, as the leader has decided.
#[derive(Clone, Debug)]
pub(crate) enum Protection {
    Copies,
    Parity(Group),
}

impl ClusterState {
    /// The decisions of an attempt that this node keeps. Only this agent writes to them.
    pub(crate) fn local_decisions(
        &self,
        config: &Config,
        record: &AttemptRecord,
    ) -> Arc<LocalDecisions> {
        let shared = config.home();
        let dir = LocalDecisions::dir(&shared, &record.attempt);
        let mut decisions_by_dir = locked(&self.decisions_by_dir);
        if let Some(decisions) = decisions_by_dir.get(&dir).and_then(Weak::upgrade) {
            return decisions;
        }
        decisions_by_dir.retain(|_, decisions| decisions.strong_count() > 0);
        let roots = [shared.as_path(), &config.ram_dir()];
        let decisions = Arc::new(LocalDecisions::sole(roots, &record.attempt, record.savers.len()));
        decisions_by_dir.insert(dir, Arc::downgrade(&decisions));
        decisions
    }

    /// The feed of the decisions of `attempt` that `node` keeps. `begin` creates it if there is none.
    pub(crate) fn line(
        &self,
        location: &RunLocation,
        node: String,
        attempt: String,
        begin: impl FnOnce(String, String) -> DecisionFeed,
    ) -> Arc<DecisionFeed> {
        let far = (run(location), node.clone(), attempt.clone());
        let mut lines = locked(&self.lines);
        if let Some(line) = lines.get(&far).and_then(Weak::upgrade) {
            return line;
        }
        lines.retain(|_, line| line.strong_count() > 0);
        let line = Arc::new(begin(node, attempt));
        lines.insert(far, Arc::downgrade(&line));
        line
    }

    /// The short requests about a topic that wait for `node`.
    pub(super) fn batcher(
        &self,
        location: &RunLocation,
        node: &str,
        topic: String,
    ) -> Arc<Batcher> {
        locked(&self.batchers).entry((topic, node.into(), location.clone())).clone()
    }

    pub(super) fn tree(&self, location: &RunLocation, attempt: &str) -> Arc<Tree> {
        locked(&self.trees).entry((location.clone(), attempt.into())).clone()
    }

    pub(crate) fn members(&self, network: &dyn Network) -> Arc<Members> {
        self.members.get(network)
    }

    /// Counts a saving rank of the attempt on this node, until the result is dropped.
    pub(crate) fn add_saver(&self, location: &RunLocation, attempt: String) -> Arc<LocalSavers> {
        let key = (run(location), attempt);
        let mut all = locked(&self.savers);
        all.retain(|_, savers| savers.strong_count() > 0);
        let savers = all.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key, Arc::downgrade(&savers));
        savers
    }

    /// How many ranks of the attempt save on this node.
    pub(super) fn local_savers(&self, location: &RunLocation, attempt: &str) -> usize {
        let key = (run(location), attempt.into());
        locked(&self.savers).get(&key).map_or(0, Weak::strong_count)
    }

    /// Reads or replaces the last notice of the run's starting leader.
    pub(crate) fn with_start_news<T>(
        &self,
        location: &RunLocation,
        work: impl FnOnce(&mut Option<StartNews>) -> T,
    ) -> T {
        let run = run(location);
        work(locked(&self.starts).entry(run))
    }

    pub(crate) fn led(&self, location: &RunLocation) -> Option<Arc<LeaderInfo>> {
        let (real, uid) = run(location);
        self.led_at(&real, uid)
    }

    /// The same by the run's real directory, so that no disk is read.
    pub(crate) fn led_at(&self, real: &Path, uid: u32) -> Option<Arc<LeaderInfo>> {
        locked(&self.leads).get(&(real.into(), uid)).cloned()
    }

    /// Forgets the leader of a run that was removed.
    pub(crate) fn forget(&self, location: &RunLocation) {
        let run = run(location);
        locked(&self.leads).remove(&run);
    }

    /// Notes who leads a run, unless the leader of a newer start is known. The numbers of another run that
    /// had this path say nothing.
    pub(crate) fn lead(&self, location: &RunLocation, led: LeaderInfo) {
        let mut leads = locked(&self.leads);
        let known =
            leads.get(&run(location)).filter(|known| known.record.run_id == led.record.run_id);
        let known = known.map_or(0, |led| led.record.attempt.number);
        if led.record.attempt.number >= known {
            leads.insert(run(location), led.into());
        }
    }
}

/// An agent knows the leader without a disk, and any other agent can answer in its place.
const WHO_LEADS_WITHIN: Duration = Duration::from_secs(1);

/// Asks another agent who leads the run, and notes the answer.
///
/// # Errors
/// The agent does not answer, or does not know.
pub(crate) fn ask_who_leads(peers: &Peers, node: &str) -> Result<()> {
    let Answer::Led(reply) =
        peers.ask_within(node, Ask::WhoLeads(wire::WhoLeads {}), WHO_LEADS_WITHIN)?
    else {
        return Err(unexpected_answer(node));
    };
    let record = convert::record_of(&reply.record)?;
    // That agent may still remember an earlier run with this path.
    if peers.cluster.led(&peers.location).is_some_and(|led| led.record.run_id != record.run_id) {
        return Ok(());
    }
    peers.cluster.lead(
        &peers.location,
        LeaderInfo { node: reply.node, relay: reply.relay, record, bytes: reply.record },
    );
    Ok(())
}

fn run(location: &RunLocation) -> Run {
    (location.real(), location.uid)
}
