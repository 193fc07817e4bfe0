//! Tells a node that a job has left what became of its run. If the job's new nodes are lost, a start on the
//! old ones would otherwise take their steps for the newest.
//!
//! # Invariants
//!
//! - A node with records of a run stores the record of each later rollback or fresh start that it hears of.
//! - Each node that appears is asked once for later attempts, and only by the few that monitor the run. So a
//!   restart of all nodes costs a number of requests that is linear in their count.
//! - Of other later attempts it stores only a pointer, which changes no history.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    agent::server::{
        NodeState,
        health::{alive, is_monitor, nodes::known_locations},
        local_run::LocalRun,
        replicas::Replicas,
    },
    catalog::{
        attempt::{self, AttemptRecord, Attempts},
        pointer::Pointer,
        survey::survey,
    },
    cluster::{
        Network, Peers,
        inventory::{Inventory, PeersTier},
    },
    error::Result,
    ids::Id,
    tier::{Tier, disk::DiskTier},
    util::{clock::Clock, notify::locked, thread},
};

/// Pause after nodes were asked, and after some did not answer.
const PAUSE: Duration = Duration::from_secs(2);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);

/// The live nodes that were asked since they appeared.
#[derive(Debug, Default)]
struct Asked {
    nodes: BTreeSet<String>,
    /// `Duration::MAX` while a thread asks.
    next: Duration,
}

#[derive(Debug)]
pub(in crate::agent::server) struct LaterAttempts {
    node: Arc<NodeState>,
    replicas: Arc<Replicas>,
    asked: Mutex<Asked>,
}

impl LaterAttempts {
    pub(in crate::agent::server) fn new(replicas: Arc<Replicas>) -> Self {
        Self { node: replicas.node.clone(), replicas, asked: Mutex::default() }
    }

    /// Asks the nodes that have appeared since the last call, on a thread of its own.
    pub(in crate::agent::server) fn ask_new_nodes(self: &Arc<Self>) {
        let Some(network) = self.node.network.get().filter(|it| it.is_settled()).cloned() else {
            return;
        };
        let members = self.node.cluster.members(&*network);
        let mut asked = locked(&self.asked);
        asked.nodes.retain(|node| members.alive.contains(node));
        let new = members.neighbours().filter(|node| !asked.nodes.contains(*node));
        let new: Vec<String> = new.map(String::from).collect();
        if new.is_empty() || self.node.clock.monotonic() < asked.next {
            return;
        }
        asked.nodes.extend(new.clone());
        let this = self.clone();
        let work = move || {
            let silent = this.ask_for_all_runs(&network, &new);
            let mut asked = locked(&this.asked);
            asked.nodes.retain(|node| !silent.contains(node));
            let pause = if silent.is_empty() { PAUSE } else { PAUSE_AFTER_FAILURE };
            asked.next = this.node.clock.monotonic() + pause;
        };
        match thread::spawn("tierkeep-ask", work) {
            Ok(_) => asked.next = Duration::MAX,
            Err(_) => asked.nodes.clear(),
        }
    }

    /// Returns the nodes that did not answer.
    fn ask_for_all_runs(&self, network: &Arc<dyn Network>, nodes: &[String]) -> BTreeSet<String> {
        let alive = alive(&**network);
        let mut silent = BTreeSet::new();
        for location in known_locations(&self.replicas) {
            let network = network.clone();
            let cluster = self.node.cluster.clone();
            let peers = Peers { network, location, cluster };
            let ask = || {
                self.node.act_as(&peers.location)?;
                let run = self.node.run(&peers.location);
                if run.live_ranks().is_empty() && is_monitor(run, &alive) {
                    learn_from(&self.node, &peers, nodes)
                } else {
                    Ok(Vec::new())
                }
            };
            // A thread that has acted as one user cannot act as another.
            match std::thread::scope(|threads| threads.spawn(ask).join()) {
                Ok(Ok(nodes)) => silent.extend(nodes),
                Ok(Err(e)) => tracing::warn!(
                    "could not find out whether {} has gone on elsewhere: {}",
                    peers.location.destination.display(),
                    e.chain()
                ),
                Err(_) => {} // The panic was logged.
            }
        }
        silent
    }
}

/// Stores `record` on this node's disk if it abandons steps of the run that the disk has.
pub(super) fn keep_rollback(run: LocalRun<'_>, record: &AttemptRecord, bytes: &[u8]) -> Result<()> {
    if is_rollback(record) {
        keep_later(&DiskTier::reader(&run.home()), record, bytes)?;
    }
    Ok(())
}

/// Stores what `nodes` have of later attempts than this node's disk. Returns those that did not answer.
fn learn_from(node: &NodeState, peers: &Peers, nodes: &[String]) -> Result<Vec<String>> {
    let disk = DiskTier::reader(&node.home(&peers.location));
    let Some(own) = newest_record(&disk)? else { return Ok(Vec::new()) };
    let (inventory, silent) = Inventory::take(peers, nodes);
    // Records may have come without their steps.
    let saved = survey(&[&disk])?.iter().map(|found| found.key.attempt.number).max();
    if inventory.newest_attempt() > saved {
        let [rams, disks] = PeersTier::both(&inventory);
        let attempts = Attempts::load(&[&disks, &rams])?;
        if let Some(pointer) = pointer_after(own.run_id, saved, &attempts, &inventory)? {
            pointer.keep(&disk)?;
        }
        for record in attempts.records() {
            let number = record.attempt.number;
            // A fresh start is no rollback if the nodes with the run's steps were away.
            let is_meant = attempts.start_info(&record.attempt).is_some_and(|it| !it.took_newest);
            let starts_over =
                is_meant && record.parent.is_none() && attempts.joined().contains(&number);
            if number > own.attempt.number && (starts_over || is_rollback(record)) {
                let (_, bytes) = attempt::read(&[&disks, &rams], number)?;
                if keep_later(&disk, record, &bytes)? && starts_over {
                    attempt::join_number(&disk, number)?;
                }
            }
        }
    }
    Ok(silent.into_iter().map(|(name, _)| name).collect())
}

fn is_rollback(record: &AttemptRecord) -> bool {
    record.rollback || record.withdraws.is_some()
}

/// Stores `record` if it follows those that `disk` has. Returns whether it does.
fn keep_later(disk: &dyn Tier, record: &AttemptRecord, bytes: &[u8]) -> Result<bool> {
    // An attempt that knew another one under the number of this node's is of another history.
    let follows = newest_record(disk)?.is_some_and(|own| {
        own.run_id == record.run_id
            && own.attempt.number < record.attempt.number
            && !record.has_missed(&own.attempt)
    });
    follows.then(|| attempt::keep(disk, record, bytes)).transpose()?;
    Ok(follows)
}

fn newest_record(disk: &dyn Tier) -> Result<Option<AttemptRecord>> {
    let attempts = Attempts::load(&[disk])?;
    Ok(attempts.newest().filter(|_| !attempts.are_copied()).cloned())
}

/// A pointer to the newest step of the lineage, preferably on disk, if a later attempt than `saved` has it.
fn pointer_after(
    run_id: Id,
    saved: Option<u32>,
    attempts: &Attempts,
    inventory: &Arc<Inventory>,
) -> Result<Option<Pointer>> {
    let [rams, disks] = PeersTier::both(inventory);
    let lineage = attempts.lineage([]);
    let found = survey(&[&disks, &rams])?.into_iter().filter(|found| {
        let is_later = Some(found.key.attempt.number) > saved;
        is_later && !found.deleted() && lineage.contains(&found.key)
    });
    let Some(found) = found.max_by_key(|it| (it.key.attempt.number, it.sealed(), it.key.step))
    else {
        return Ok(None);
    };
    let places = inventory.places(&found.key).into_values().flatten();
    let nodes: BTreeSet<String> = places.map(|(node, _)| node).collect();
    let record = attempts.find_or_rebuild(&found.key.attempt);
    Ok(record.filter(|it| it.run_id == run_id && !nodes.is_empty()).map(|record| {
        let checkpoint = attempt::Parent { attempt: record.attempt, step: found.key.step.0 };
        let mut pointer = Pointer::new(record.run_id, checkpoint, nodes.into_iter());
        pointer.is_in_ram = !found.sealed();
        pointer
    }))
}
