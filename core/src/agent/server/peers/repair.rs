//! Repairs the replicas of ranks whose own node is lost. The nodes that hold a replica send it to other
//! nodes, because nobody else would do so before the job comes back.
//!
//! # Invariants
//!
//! - A rank whose node is alive repairs its own replicas. Nobody else does it for that rank.
//! - Replicas of an old attempt are not repaired if the leader of a newer one is alive. The ranks of
//!   the newer attempt decide what can go. The step that it resumes from is repaired until all of them
//!   have joined, because the rank that is in charge of the shard may never start.
//! - The newest step goes first, one shard at a time. These bytes count towards the rate limit of
//!   everything that this agent sends.
//! - No replica of the rank is deleted to make room, neither here nor on the node that receives one.
//! - The search for such ranks touches no disk. The repair does, on a thread of its own.

use std::{
    collections::{BTreeSet, HashMap},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    agent::server::{NodeState, replicas::Replicas},
    cluster::{
        Peers, RunLocation,
        replica::ReplicaStore,
        replica_owner::ReplicaOwner,
        send::{Keep, Outbound, inform, send},
        shared::ask_who_leads,
    },
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    tier::read_manifest,
    util::{clock::Clock, events::add, notify::locked, thread},
};

/// A node that is away for less than this may be restarting.
const REPAIR_AFTER: Duration = Duration::from_secs(10);

/// Pause between two tries for the same rank.
const AGAIN: Duration = Duration::from_secs(30);

/// How many agents are asked for the leader, if this one does not know it.
const ASKED_MAX: usize = 3;

/// The repair of one rank whose node is lost.
#[derive(Debug)]
struct Repair {
    /// When the next try may start.
    next: Duration,
    /// The other nodes that have a replica. Set as soon as there are enough.
    copies: Option<BTreeSet<String>>,
}

/// A rank whose replicas need repair.
struct LostRank {
    /// The run's directory in RAM, and the rank.
    place: (PathBuf, u32),
    location: RunLocation,
    replica_store: Arc<ReplicaStore>,
    owner: ReplicaOwner,
}

/// The ranks of lost nodes whose replicas this node has to repair.
#[derive(Debug)]
pub(in crate::agent::server) struct Repairs {
    node: Arc<NodeState>,
    replicas: Arc<Replicas>,
    ranks: Mutex<HashMap<(PathBuf, u32), Repair>>,
    /// The thread that repairs holds a clone, so that there is only one such thread.
    token: Arc<()>,
}

impl Repairs {
    pub(in crate::agent::server) fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            node: replicas.node.clone(),
            replicas,
            ranks: Mutex::default(),
            token: Arc::default(),
        }
    }

    /// Finds ranks whose nodes are lost, and repairs their replicas on a thread of its own. Only one
    /// such thread runs at a time.
    pub(in crate::agent::server) fn start(self: &Arc<Self>) {
        let Some(network) = self.node.network.get().filter(|network| network.is_settled()) else {
            return;
        };
        if Arc::strong_count(&self.token) > 1 {
            return; // A repair is running.
        }
        let members = self.node.cluster.members(&**network);
        let lost_ranks = self.lost_ranks(&members.alive, &members.staying);
        if lost_ranks.is_empty() {
            return;
        }
        let this = self.clone();
        let turn = self.token.clone();
        let work = move || {
            let _turn = turn;
            for lost_rank in &lost_ranks {
                if !this.is_led_elsewhere(lost_rank, &members.alive) || this.lacks_ranks(lost_rank)
                {
                    this.repair_rank(lost_rank);
                }
            }
        };
        if let Err(e) = thread::try_spawn("tierkeep-heal", work) {
            tracing::error!("could not start a thread to repair replicas: {e}");
        }
    }

    /// The ranks whose next try is due, newest step first.
    fn lost_ranks(&self, alive: &BTreeSet<String>, staying: &BTreeSet<String>) -> Vec<LostRank> {
        let now = self.node.clock.monotonic();
        let mut repairs = locked(&self.ranks);
        let mut due = Vec::new();
        let mut known = BTreeSet::new();
        for (place, (location, replica_store)) in locked(&self.replicas.stores).iter() {
            let lost = |owner: &ReplicaOwner| owner.replicas > 0 && !alive.contains(&owner.node);
            let Some(owner) = replica_store.owner().filter(lost) else { continue };
            let is_replaced = self.has_new_leader(location, &owner, alive) == Some(true)
                && !self.holds_resumed(location, replica_store);
            if replica_store.held().is_empty() || is_replaced {
                continue;
            }
            known.insert(place.clone());
            let new = || Repair { next: now.saturating_add(REPAIR_AFTER), copies: None };
            let one = repairs.entry(place.clone()).or_insert_with(new);
            // A node with a replica may be lost by now. Or it may be about to go away, while another
            // node could have the replica.
            let good = |all: &BTreeSet<String>| {
                all.is_subset(alive) && (all.is_subset(staying) || staying.is_subset(all))
            };
            let enough = one.copies.as_ref().is_some_and(good);
            if enough || now < one.next {
                continue;
            }
            one.next = now.saturating_add(AGAIN);
            due.push(LostRank {
                place: place.clone(),
                location: location.clone(),
                replica_store: replica_store.clone(),
                owner,
            });
        }
        repairs.retain(|place, _| known.contains(place));
        due.sort_by_cached_key(|lost_rank| {
            std::cmp::Reverse(lost_rank.replica_store.held().into_iter().next())
        });
        due
    }

    /// Whether the leader of a newer attempt is alive. `None`: this agent knows no leader.
    fn has_new_leader(
        &self,
        location: &RunLocation,
        owner: &ReplicaOwner,
        alive: &BTreeSet<String>,
    ) -> Option<bool> {
        let led = self.node.cluster.led(location)?;
        Some(led.record.attempt.number > owner.attempt && alive.contains(&led.node))
    }

    /// The same. If this agent knows no leader, because it was away when the record was sent, it asks
    /// others.
    fn is_led_elsewhere(&self, lost_rank: &LostRank, alive: &BTreeSet<String>) -> bool {
        let LostRank { location, owner, .. } = lost_rank;
        let led = || self.has_new_leader(location, owner, alive);
        let Some(peers) = self.node.run(location).peers().ok().filter(|_| led().is_none()) else {
            return led() == Some(true);
        };
        for node in peers.others().iter().take(ASKED_MAX) {
            if let Err(e) = ask_who_leads(&peers, &node.name) {
                tracing::debug!(
                    "could not ask {} for the leader of the run: {}",
                    node.name,
                    e.chain()
                );
            }
        }
        led() == Some(true)
    }

    /// Whether `store` has the step that the newest attempt resumes from.
    fn holds_resumed(&self, location: &RunLocation, store: &ReplicaStore) -> bool {
        let parent = self.node.cluster.led(location).and_then(|led| led.record.parent);
        parent.is_some_and(|parent| store.held().contains(&parent.key()))
    }

    /// Whether the newest attempt resumes from a step that is held for `lost`, and still waits for ranks.
    fn lacks_ranks(&self, lost: &LostRank) -> bool {
        let LostRank { location, replica_store, .. } = lost;
        let Ok(peers) = self.node.run(location).peers() else { return false };
        let Some(led) = peers.cluster.led(location) else {
            return false;
        };
        let savers = led.record.savers.len();
        if savers == 1 || !self.holds_resumed(location, replica_store) {
            return false;
        }
        let ask = Ask::Roster(wire::Roster { attempt: led.record.attempt.dir() });
        match peers.ask_leader(&led.node, ask) {
            Ok(Answer::Ranks(joined)) => joined.nodes.is_empty(),
            _ => true, // The attempt has ended, or its leader does not answer.
        }
    }

    fn repair_rank(&self, lost_rank: &LostRank) {
        let LostRank { place, location, replica_store, owner } = lost_rank;
        let run = location.destination.display();
        let rank = Rank(place.1);
        let repaired = self.node.act_as(location).and_then(|()| self.send_replicas(lost_rank));
        match repaired {
            Ok(copies) if copies.len() >= owner.replicas => {
                let all: Vec<&str> = copies.iter().map(String::as_str).collect();
                let step = replica_store.held().into_iter().next();
                let step = step.map_or_else(String::new, |key| key.step.to_string());
                tracing::info!(
                    "{run}, {rank}: node {} is gone; {step} is on this node and on {}",
                    owner.node,
                    all.join(" and ")
                );
                let mut repairs = locked(&self.ranks);
                if let Some(one) = repairs.get_mut(place) {
                    one.copies = Some(copies);
                }
            }
            Ok(copies) => tracing::warn!(
                "{run}, {rank}: node {} is gone, and only {} of {} other nodes accepted a replica",
                owner.node,
                copies.len(),
                owner.replicas
            ),
            Err(e) => tracing::warn!("{run}, {rank}: could not repair the replicas: {}", e.chain()),
        }
    }

    /// Sends everything that this node holds for the rank to other nodes, newest step first. Returns
    /// the nodes that now have the newest one.
    fn send_replicas(&self, lost_rank: &LostRank) -> Result<BTreeSet<String>> {
        let LostRank { place, location, replica_store, owner } = lost_rank;
        let rank = Rank(place.1);
        let Ok(peers) = self.node.run(location).peers() else { return Ok(BTreeSet::new()) };
        let held = replica_store.held();
        let mut first = None;
        for key in &held {
            let mut copies = BTreeSet::new();
            let mut refused = BTreeSet::new();
            while copies.len() < owner.replicas {
                // The placement treats this node as the rank's own.
                let partners = peers.members().partners(owner.replicas, &refused);
                let next = partners.into_iter().find(|node| !copies.contains(node));
                let Some(node) = next else { break };
                match self.copy_to(&peers, &node, replica_store, rank, owner, key) {
                    Ok(()) => copies.insert(node),
                    Err(e) => {
                        tracing::debug!(
                            "{node} did not accept the replica of {key}, {rank}: {}",
                            e.chain()
                        );
                        refused.insert(node)
                    }
                };
            }
            first.get_or_insert(copies);
        }
        Ok(first.unwrap_or_default())
    }

    fn copy_to(
        &self,
        peers: &Peers,
        node: &str,
        replica_store: &ReplicaStore,
        rank: Rank,
        owner: &ReplicaOwner,
        key: &CheckpointKey,
    ) -> Result<()> {
        let ram = &**replica_store.ram();
        let (manifest, bytes) = read_manifest(ram, key, rank, None)?;
        let source = ram.open(&key.file(&manifest.payload.file))?;
        inform(peers, node, &[ram])?;
        let outbound = Outbound {
            key,
            rank,
            manifest: &bytes,
            payload: &manifest.payload,
            source: &*source,
            arrived: &|bytes| add(&self.node.transfers.counters.repaired_bytes, bytes),
            attempt: owner.attempt,
            replicas: owner.replicas,
            owner: Some(&owner.node),
            keep: &Keep::default(),
            senders: 1,
        };
        send(peers, node, &outbound).map(drop)
    }
}
