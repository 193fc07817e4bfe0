//! Waits for another job under the same path to end, and refuses the start if it does not.
//!
//! The lock of a rank covers one host, and a run is its path on all nodes. So an agent reports in its
//! inventory that it has a leader with a live trainer, and a new leader reads that from the answers that it
//! needs anyway. Jobs without common agents rely on a lease, in their shared folder or in the bucket.
//!
//! # Invariants
//!
//! - A leader is reported before it asks the other nodes. So of two leaders that start at the same moment, at
//!   least one sees the other. If both do, the one on the node with the higher name stands back.
//! - Only a live trainer keeps a start out. A leader that is dead, does not answer, or has been replaced by a
//!   newer attempt costs no time.
//! - Nothing is recorded before this check, so a job that is refused changes nothing for the other one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    failure,
    waiting::{AGAIN, notify_ranks},
};
use crate::{
    catalog::{
        attempt::{self, Attempts, StartInfo},
        bucket_lease,
        resume::Sources,
    },
    cluster::{
        Peers,
        inventory::{Inventory, LiveLeader},
        notice::Notice,
    },
    error::{Error, Result},
    session::context::RankStorage,
    tier::fallback::is_broken,
    util::{
        lock::{
            LOG_AFTER, Ownership, is_held,
            lease::{Lease, NETWORK_LEASE},
        },
        sys::host,
    },
};

/// How long a rank that has given up waits to learn the reason.
const REASON_WITHIN: Duration = Duration::from_secs(2);

/// A job that has shown to be alive gets this much more time for each renewal of its lease in the bucket.
/// Otherwise one slow request during the long wait would let a duplicate displace it.
const LIVE_PATIENCE: Duration = Duration::from_secs(4);

/// The wait for another job's end. That job may be this one's predecessor, in its grace period.
struct JobWait<'a> {
    storage: &'a RankStorage,
    begun: Duration,
    is_logged: bool,
}

impl<'a> JobWait<'a> {
    fn new(storage: &'a RankStorage) -> Self {
        Self { storage, begun: storage.clock.monotonic(), is_logged: false }
    }

    /// Called while the job with its leader on `node` has the run at `path`. Fails when the time is over.
    fn check(&mut self, path: impl std::fmt::Display, node: &str) -> Result<()> {
        let storage = self.storage;
        // The other ranks wait for all of `attempt_wait`.
        let limit = storage.config.lock_wait.min(storage.config.attempt_wait / 2);
        let waited = storage.clock.monotonic().saturating_sub(self.begun);
        if waited >= limit {
            return Err(Error::Fenced { why: refusal(path, node) });
        }
        if waited >= LOG_AFTER && !self.is_logged {
            self.is_logged = true;
            let text = format!(
                "{path} is locked by a job on node {node}: waiting up to {} s for it to end",
                limit.as_secs()
            );
            storage.event_log.warn("waiting", None, text);
        }
        storage.check_closed()
    }
}

/// The nodes that did not answer, each with the reason.
type UnreachableNodes = Vec<(String, Error)>;

/// For the leader: [`Inventory::take_within`], at a moment when no other job is alive.
///
/// # Errors
/// [`Error::Fenced`] if another job stays alive.
pub(super) fn take_inventory(
    storage: &RankStorage,
    peers: &Peers,
    nodes: &[String],
    within: Duration,
) -> Result<(Arc<Inventory>, UnreachableNodes)> {
    let mut wait = JobWait::new(storage);
    let mut other: Option<String> = None;
    loop {
        let stands_back = other.as_ref().is_some_and(|node| *node < peers.network.me());
        storage.is_starting.store(!stands_back, Ordering::SeqCst);
        let (found, silent) = Inventory::take_within(peers, nodes, within);
        // One late answer does not show that the job has ended.
        let is_slow = |node: &String| {
            silent.iter().any(|(silent, _)| silent == node) && peers.members().alive.contains(node)
        };
        other = other_leader(storage, peers, &found).or(other.filter(is_slow));
        match &other {
            None if stands_back => continue,
            None => return Ok((found, silent)),
            Some(node) => wait.check(storage.config.destination.display(), node)?,
        }
        storage.clock.pause(AGAIN);
    }
}

/// For a leader that knows the last start only from the bucket: waits until that job has ended. True if it
/// was still alive at first, so that it may have saved another step.
///
/// # Errors
/// [`Error::Fenced`] if it stays alive.
pub(super) fn wait_for_bucket_lease(
    storage: &RankStorage,
    sources: &Sources<'_>,
    attempts: &Attempts,
    outage: Duration,
) -> Result<bool> {
    let Some((bucket, last)) = sources.bucket().zip(attempts.newest()) else { return Ok(false) };
    if (last.pid == std::process::id() && last.host == host())
        || sources.nodes_have(last.attempt.number)
    {
        return Ok(false);
    }
    let mut wait = JobWait::new(storage);
    let mut patience = outage;
    let mut was_alive = false;
    while bucket_lease::is_alive(bucket, &last.attempt, patience, &*storage.clock)? {
        wait.check(bucket.address(), &last.host)?;
        patience = outage.max(LIVE_PATIENCE);
        was_alive = true;
    }
    Ok(was_alive)
}

/// How long a leader takes to refuse its start, or to see the other job end.
pub(super) fn decided_within(storage: &RankStorage) -> Duration {
    let config = &storage.config;
    (config.lock_wait + REASON_WITHIN).min(config.attempt_wait * 3 / 4)
}

/// Adds to the error of a rank that the leader on `node` may be that of another job.
pub(super) fn may_be_cause(error: &Error, node: &str) -> Error {
    let message = format!(
        "{}. If the leader on node {node} belongs to another job, give this job a path of its own",
        error.chain()
    );
    Error::Shared { kind: error.kind(), message }
}

/// The node of another job's leader, the first by name.
fn other_leader(storage: &RankStorage, peers: &Peers, found: &Inventory) -> Option<String> {
    let leaders = found.live_leaders();
    if leaders.is_empty() {
        return None;
    }
    let own = [&storage.ram, &storage.disk].map(|tier| attempt::stored_in(&[&**tier]));
    let newest = own.into_iter().flatten().flatten().chain(found.newest_attempt()).max();
    // A job that restores again, as for a rollback, has the run already.
    let has_run = peers.cluster.led(&peers.location).is_some_and(|led| {
        led.record.attempt.id == storage.start && Some(led.record.attempt.number) >= newest
    });
    let counts = |leader: &LiveLeader| match leader {
        LiveLeader::Starting => !has_run,
        LiveLeader::Running(number) => Some(*number) >= newest,
    };
    let nodes = leaders.into_iter().filter(|(leader, _)| counts(leader));
    nodes.map(|(_, node)| node).min().map(Into::into)
}

/// For a rank that has waited for its leader in vain: `error`, or the refusal that its leader has got if
/// another job is alive. Asks one node.
pub(super) fn explain(storage: &RankStorage, error: Error) -> Error {
    let Some(peers) = storage.peers.as_ref().filter(|_| !error.is_not_found()) else {
        return error;
    };
    let led = peers.cluster.led(&peers.location);
    let Some(led) = led.filter(|led| storage.config.attempt_id != Some(led.record.attempt.id))
    else {
        return error;
    };
    let (found, _) = Inventory::take_within(peers, std::slice::from_ref(&led.node), REASON_WITHIN);
    let running = LiveLeader::Running(led.record.attempt.number);
    if !found.live_leaders().iter().any(|(leader, _)| *leader == running) {
        return error;
    }
    let refusal = refusal(storage.config.destination.display(), &led.node);
    Error::Fenced { why: format!("{refusal} ({})", error.chain()) }
}

fn refusal(path: impl std::fmt::Display, node: &str) -> String {
    format!(
        "{path} is in use by a live job whose leader is on node {node}. A path names the same run on all \
         nodes: give this job a path of its own, or stop the other job first"
    )
}

/// Checks that a rank may follow the leader that has recorded `start`.
///
/// # Errors
/// The leader belongs to another job.
pub(super) fn check_leader(storage: &RankStorage, start: Option<&StartInfo>) -> Result<()> {
    // A rank that knows the id of its start finds no other leader than its own.
    let start = start.filter(|_| storage.config.attempt_id.is_none());
    let Some(other) = start.filter(|start| storage.config.job.contradict(&start.job)) else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "{} is in use by {}, and this rank belongs to {}: give each job a path of its own, and all \
         ranks of a job the same job= or TIERKEEP_JOB",
        storage.config.destination.display(),
        other.job.describe(),
        storage.config.job.describe(),
    )))
}

/// For the leader of a job with its own agents, which cannot ask those of another job whether it is alive.
/// The rank's lock does not show that, because an agent keeps it after its trainer has ended.
pub(crate) fn lease_run(storage: &RankStorage) -> Result<Option<Ownership>> {
    let config = &storage.config;
    if !storage.has_job_agent || !config.leads() || config.is_bucket_only() {
        return Ok(None);
    }
    let path = config.home().join("_locks/job");
    let what = config.destination.display().to_string();
    if is_held(&path).unwrap_or(false) {
        let text =
            format!("{what} is locked by another job: waiting until it ends or its lease expires");
        storage.event_log.warn("waiting", None, text);
        notify_ranks(storage, Notice::Waiting { left: NETWORK_LEASE.max(config.lock_wait) });
    }
    let lease = Lease::new(&path, &config.ram_root)?;
    match Ownership::lease((&path, &lease), &what, config.lock_wait, &*storage.clock, &|| Ok(())) {
        Ok(lease) => Ok(Some(lease)),
        Err(e) if is_broken(&e) => Ok(None),
        Err(e) => {
            failure::report(config, storage.peers.as_ref(), storage.start, &e);
            Err(e)
        }
    }
}
