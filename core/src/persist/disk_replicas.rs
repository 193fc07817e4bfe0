//! Disk replicas: a second copy of each shard that goes to disk, on the disk of another node. With them a
//! run survives a power cut together with the loss of a node.
//!
//! A replica is stored in the holder's run folder in the ordinary layout, so a resume finds it like any shard
//! of that disk. One rule serves new steps and repairs: each shard of each sealed checkpoint is on two
//! disks. A node that has a shard asks another one to store it, and the two are peers from then on.
//!
//! | part | job |
//! |---|---|
//! | `folder` | this node's run folder: what it has, what it learns from a peer, what it deletes |
//! | `message` | what peers send each other |
//! | `client` | asks other nodes, and chooses the holder |
//! | `holder` | answers them, and writes replicas |
//! | `new_steps` | gets the replicas of a step before it is sealed |
//! | `repair` | compares with the peers from time to time, and replaces lost copies |
//! | `rescue` | writes a step to disk that a lost node has left only in RAM |
//! | `stand_in` | has another disk store the shards that this one refuses |
//! | `run_list` | finds the runs again after a reboot |
//!
//! # Invariants
//!
//! - A node talks only to its peers and to the nodes that may become peers. All nodes are asked only for
//!   a rescue, before a deleted run's replicas go, and by the leader's node after a change of pins.
//! - Everything here runs on threads that act as the run's user.
//! - No save waits for a disk replica, and no step fails for the lack of one.

mod client;
mod folder;
mod holder;
mod message;
pub(super) mod new_steps;
mod repair;
mod rescue;
mod run_list;
pub(super) mod stand_in;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep_proto::peer::reply::Answer;

use self::{
    client::Client, folder::Folder, holder::Holder, new_steps::NewSteps, repair::Repair,
    run_list::RunList,
};
use crate::{
    cluster::{ANSWER_WITHIN, Peers, RunLocation, json, members::Members},
    error::{Error, Result},
    ids::AttemptRef,
    tier::quota::Quota,
    util::{
        clock::{Clock, Deadline, SystemClock},
        notify::locked,
        thread,
    },
};

/// The runs that have disk replicas on this node, by real directory and user.
#[derive(Debug, Default)]
pub(crate) struct DiskReplicas {
    runs: Mutex<HashMap<(PathBuf, u32), Arc<RunReplicas>>>,
    list: Arc<RunList>,
    is_ending: Arc<AtomicBool>,
}

impl DiskReplicas {
    /// The run of `peers`. `ram_root` is the ram tier of its user, and `quotas` limit its files on disk.
    pub(crate) fn run(
        &self,
        peers: Peers,
        ram_root: &Path,
        quotas: Arc<[Quota]>,
    ) -> Arc<RunReplicas> {
        let key = (peers.location.real(), peers.location.uid);
        let umask = peers.location.umask.clone();
        let create = || RunReplicas {
            folder: Folder::new(peers.location.clone(), ram_root.into(), quotas, self.list.clone()),
            peers,
            client: Client::default(),
            holder: Holder::default(),
            new_steps: NewSteps::default(),
            repair: Repair::default(),
            in_memory: Mutex::default(),
            is_ending: self.is_ending.clone(),
            is_removed: AtomicBool::new(false),
        };
        let run = locked(&self.runs).entry(key).or_insert_with(|| Arc::new(create())).clone();
        if run.location().umask.follow(&umask) && run.folder.is_listed() {
            self.list.set(run.location(), true);
        }
        run
    }

    /// The runs for which the caller has to call [`RunReplicas::check`] now. Touches no disk.
    pub(crate) fn due(&self, members: &Members) -> Vec<Arc<RunReplicas>> {
        let mut runs = locked(&self.runs);
        let is_over =
            |run: &Arc<RunReplicas>| Arc::strong_count(run) == 1 && run.folder.is_long_gone();
        for (_, run) in runs.extract_if(|_, run| is_over(run)) {
            self.list.set(run.location(), false);
        }
        runs.values().filter(|run| run.repair.begin_if_due(members)).cloned().collect()
    }

    /// Lists the runs in `dir` from now on, and calls `found` in the background for those listed there.
    pub(crate) fn list_in(
        &self,
        dir: PathBuf,
        found: impl Fn(&RunLocation) + Send + 'static,
    ) -> Result<()> {
        self.list.open(dir, found)
    }

    /// Whether the newest step of a job that has lost a node is on its way to the disks.
    pub(crate) fn is_rescuing(&self) -> bool {
        locked(&self.runs).values().any(|run| run.repair.is_rescuing())
    }

    /// The job is ending, so its rescue need not wait for a node to come back.
    pub(crate) fn expedite(&self) {
        locked(&self.runs).values().for_each(|run| run.repair.end_grace());
    }

    /// The runs that this node knows.
    pub(crate) fn locations(&self) -> Vec<RunLocation> {
        locked(&self.runs).values().map(|run| run.location().clone()).collect()
    }

    /// Forgets a run, and waits until no thread works on it.
    pub(crate) fn remove(&self, location: &RunLocation) -> Result<()> {
        let key = (location.real(), location.uid);
        let Some(run) = locked(&self.runs).remove(&key) else { return Ok(()) };
        run.is_removed.store(true, Ordering::Release);
        let deadline = Deadline::after(&SystemClock, 3 * ANSWER_WITHIN);
        while Arc::strong_count(&run) > 1 {
            deadline.left(&SystemClock).ok_or_else(|| {
                deadline.passed("the run's disk replicas to finish copying", "this node's disk")
            })?;
            SystemClock.pause(Duration::from_millis(10));
        }
        self.list.set(run.location(), false);
        Ok(())
    }

    /// Stops all work at its next block or request.
    pub(crate) fn end(&self) {
        self.is_ending.store(true, Ordering::Release);
    }
}

/// The disk replicas of one run, as this node takes part in them.
#[derive(Debug)]
pub(crate) struct RunReplicas {
    peers: Peers,
    folder: Folder,
    client: Client,
    holder: Holder,
    new_steps: NewSteps,
    repair: Repair,
    /// See [`stand_in`]. The newest is last.
    in_memory: Mutex<Vec<Weak<message::Summary>>>,
    is_ending: Arc<AtomicBool>,
    is_removed: AtomicBool,
}

impl RunReplicas {
    pub(crate) fn location(&self) -> &RunLocation {
        &self.peers.location
    }

    /// Compares this node's disk with those of its peers, deletes what has expired, and replaces lost copies.
    pub(crate) fn check(self: &Arc<Self>) {
        repair::check(self);
    }

    /// The check that was due cannot run now.
    pub(crate) fn skip_check(&self) {
        self.repair.postpone();
    }

    /// Answers a request of the node `from`, if `admit` accepts the newest attempt of that node.
    pub(crate) fn answer(
        self: &Arc<Self>,
        from: &str,
        request: &str,
        admit: impl Fn(AttemptRef) -> Result<()>,
    ) -> Result<Answer> {
        let request: message::Request = json::decode(request)?;
        request.running.or(request.summary.newest).map_or(Ok(()), admit)?;
        json::answer(&holder::answer(self, from, &request)?)
    }

    fn add_peer(&self, node: &str, theirs: &message::Summary) -> Result<()> {
        self.repair.watch(node);
        self.folder.update(|record| record.peers.extend([(node.into(), theirs.saved_in)]))
    }

    fn check_running(&self) -> Result<()> {
        if self.is_ending.load(Ordering::Acquire) {
            return Err(Error::Fenced { why: "the agent is stopping".into() });
        }
        if self.is_removed.load(Ordering::Acquire) {
            return Err(Error::Fenced { why: "the run was removed".into() });
        }
        Ok(())
    }
}

/// What the session of a rank needs for disk replicas.
#[derive(Clone, Debug)]
pub(crate) struct DiskReplicaTarget {
    pub(crate) run: Arc<RunReplicas>,
    /// The user's `disk_replicas`.
    pub(crate) setting: Option<bool>,
}

/// Starts a thread, which acts as the same user as this one.
fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    thread::spawn("tierkeep-mirror", work).map(drop)
}
