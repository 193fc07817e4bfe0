//! Writes the newest step from RAM to disk after a node of the job was lost. The ranks cannot do that any
//! more, because a step is sealed only after every rank has written its shard.
//!
//! A node that notices the loss asks all nodes what they have, and has each shard written by a node that has
//! it in RAM. It rebuilds shards from parity itself. Then each of these nodes makes the second copy by its
//! next check.
//!
//! # Invariants
//!
//! - The step is the one that a resume would choose.
//! - It is marked as sealed only after all its shards are on disks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
};

use super::{
    RunReplicas,
    client::{Outcome, store_at},
    holder::write_shard,
    message::{Purpose, Request, Summary},
};
use crate::{
    catalog::{
        attempt::Attempts,
        commit::TierListing,
        nodes::Roster,
        resume_point::{ResumeRequest, decide},
        survey::{CheckpointListing, survey},
    },
    cluster::{
        inventory::{Inventory, PeersTier},
        members::Members,
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    tier::TierKind,
    util::parallel::parallel_map,
};

/// How many nodes write at the same time.
const NODES_AT_ONCE: usize = 256;

/// So many nodes of a job watch all its nodes. A node that was lost early, or whose disk was broken, is
/// nobody's peer.
const JOB_WATCHERS: usize = 3;

/// The nodes of the job that this node watches besides its peers.
#[derive(Debug, Default)]
pub(super) struct JobWatch {
    /// `None` while an older roster stands in for that of the newest attempt.
    attempt: Option<u32>,
    nodes: BTreeSet<String>,
    last_missing: BTreeSet<String>,
}

impl JobWatch {
    pub(super) fn read(run: &RunReplicas, attempt: u32) -> Result<Self> {
        let Some(roster) = Roster::newest(&[&run.folder.ram(), &run.folder.disk])? else {
            return Ok(Self::default());
        };
        let nodes = roster.missing(&BTreeSet::new());
        let me = run.peers.network.me();
        let watches = nodes.iter().take(JOB_WATCHERS).any(|node| *node == me);
        let nodes: BTreeSet<String> = nodes.into_iter().filter(|_| watches).collect();
        let last_missing = &nodes - &run.peers.members().alive;
        Ok(Self { attempt: roster.is_of(attempt).then_some(attempt), nodes, last_missing })
    }

    pub(super) fn is_of(&self, attempt: u32) -> bool {
        self.attempt == Some(attempt)
    }

    pub(super) fn missing(&self, members: &Members) -> BTreeSet<String> {
        &self.nodes - &members.alive
    }

    /// Whether a node has come or gone since the last call.
    pub(super) fn has_changed(&mut self, members: &Members) -> bool {
        let missing = self.missing(members);
        std::mem::replace(&mut self.last_missing, missing) != self.last_missing
    }
}

/// `own` is what this node's disk has. `was_running`: the job has been active since this agent started.
pub(super) fn rescue(run: &RunReplicas, own: &Summary, was_running: bool) -> Result<()> {
    let peers = &run.peers;
    let members = run.peers.members();
    let is_resumed = peers.cluster.led(&peers.location).is_some_and(|led| {
        led.record.attempt.number > own.rules.attempt && members.alive.contains(&led.node)
    });
    // Most often this node's RAM shows that there is nothing to do, and nobody has to be asked.
    let is_on_disk =
        survey(&[&run.folder.ram()])?.last().map(|CheckpointListing { key, listings }| {
            own.sealed.contains(key)
                && listings[0].manifests.iter().all(|rank| own.has(key, rank.0))
        });
    if is_resumed || is_on_disk.unwrap_or(!was_running || own.saved_in >= own.rules.attempt) {
        return Ok(());
    }
    let (inventory, _) = Inventory::take(peers, &Vec::from_iter(members.alive.iter().cloned()));
    let [rams, disks] = PeersTier::both(&inventory);
    // Other nodes may have another history under the same path, with the same attempt numbers.
    let attempts = Attempts::load(&[&run.folder.disk, &disks, &rams])?;
    let foreign = attempts.records().iter().filter(|record| Some(record.run_id) != own.run_id);
    let foreign = foreign.map(|record| record.attempt).collect();
    let attempts = attempts.without(&foreign);
    let newest = decide(&[&rams, &disks], &disks, &attempts, &ResumeRequest::default())?;
    let Some(key) = newest.parent.map(|parent| parent.key()) else { return Ok(()) };
    let on_disks = TierListing::of(&disks, &key)?;
    if on_disks.sealed && on_disks.missing(&newest.savers).is_empty() {
        return Ok(());
    }
    let mut places = inventory.places(&key);
    let mut candidates = BTreeMap::new();
    for rank in newest.savers {
        let mut places = places.remove(&rank).unwrap_or_default();
        places.sort_by_key(|(_, kind)| *kind != TierKind::Disk);
        let mut nodes = Vec::from_iter(places.into_iter().map(|(node, _)| node));
        if nodes.is_empty() {
            let parity = Arc::new(PeersTier::of_parity(&inventory));
            write_shard(run, parity, (&key, Rank(rank)), &AtomicU64::new(0))?;
            nodes.push(peers.network.me());
        }
        candidates.insert(rank, nodes);
    }
    let mut summary = own.clone();
    let writers = write_shards(run, candidates, &key, &mut summary)?;
    summary.sealed.insert(key.clone());
    for result in ask_all(run, &writers, &key, &summary) {
        result?;
    }
    tracing::info!(
        "{}: a node of the job is gone; {key} is on disk now",
        peers.location.destination.display()
    );
    Ok(())
}

/// Has each rank's shard written by the first of its `candidates` whose disk takes it. Returns those nodes.
fn write_shards(
    run: &RunReplicas,
    mut candidates: BTreeMap<u32, Vec<String>>,
    key: &CheckpointKey,
    summary: &mut Summary,
) -> Result<Vec<(String, BTreeSet<u32>)>> {
    let mut written = Vec::new();
    while !candidates.is_empty() {
        let mut writers = BTreeMap::<String, BTreeSet<u32>>::new();
        for (rank, nodes) in &mut candidates {
            writers.entry(nodes.remove(0)).or_default().insert(*rank);
        }
        let writers = Vec::from_iter(writers);
        for (result, (node, ranks)) in ask_all(run, &writers, key, summary).into_iter().zip(writers)
        {
            match result {
                Ok(has_non_finite) => {
                    summary.non_finite.extend(has_non_finite.then(|| key.clone()));
                    for rank in &ranks {
                        candidates.remove(rank);
                    }
                    written.push((node, ranks));
                }
                Err(e) if ranks.iter().any(|rank| candidates[rank].is_empty()) => return Err(e),
                Err(e) => tracing::debug!("{}", e.chain()),
            }
        }
    }
    Ok(written)
}

/// Has each node store its ranks' shards. Returns for each whether it has found NaN or infinity.
fn ask_all(
    run: &RunReplicas,
    writers: &[(String, BTreeSet<u32>)],
    key: &CheckpointKey,
    summary: &Summary,
) -> Vec<Result<bool>> {
    parallel_map(NODES_AT_ONCE, writers, |(node, ranks)| {
        let request = Request::to_store(summary.clone(), None, (key, ranks, 0), Purpose::Rescue);
        let why = match store_at(run, node, &request, &|_| Ok(())) {
            Ok((Outcome::Failed(why), _)) => why,
            Ok((_, theirs)) => return Ok(theirs.non_finite.contains(key)),
            Err(e) => e.chain(),
        };
        Err(Error::invalid(format!(
            "{key} is only in RAM, because {node} could not write it to disk: {why}"
        )))
    })
}
