//! Fetches the shards of ranks that will come to this node, before their trainers ask. Whoever replaces
//! a node (an operator, or a scheduler's prolog) knows which ranks the new one will have.
//!
//! # Invariants
//!
//! - A prefetch decides nothing. It only adds a copy of a shard. The checkpoint that an attempt resumes
//!   from is chosen and recorded as always.
//! - No replica of a live job, and no shard of this step, is deleted to make room.
//! - If a rank comes during its prefetch, it waits for the rest, but no longer than for a lock. After
//!   that, the prefetch writes nothing to the rank's slots any more.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    agent::server::{NodeState, replicas::Replicas},
    catalog::{
        attempt,
        commit::TierListing,
        resume::{Fallback, preview},
    },
    cluster::{
        Peers, RunLocation,
        answers::NodeAnswers,
        fetch::fetch,
        inventory::Inventory,
        remote_tier::{PeerTier, list_all},
        replica::OfferResult,
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{Id, Rank},
    restore::find::Wanted,
    restore::origin::Origin,
    tier::{Tier, disk::DiskTier, memory::MemoryTier},
    util::{
        clock::{Clock, Deadline},
        notify::locked,
    },
};

/// The result of a prefetch.
#[derive(Clone, Debug)]
pub struct Prefetched {
    /// The step that the run would resume from. `None`: there is no checkpoint.
    pub step: Option<u64>,
    /// The result for each rank, in the order of the request.
    pub ranks: Vec<RankPrefetched>,
    /// Nodes that did not answer. They may have a newer checkpoint.
    pub silent: Vec<String>,
}

/// The result for one rank.
#[derive(Clone, Debug)]
pub struct RankPrefetched {
    /// The rank.
    pub rank: u32,
    /// Bytes that were fetched. 0 if the shard was here before.
    pub bytes: u64,
    /// Why the shard is not here, if it is missing.
    pub trouble: Option<String>,
}

/// How often to check whether gossip has found all agents.
const LOOK: Duration = Duration::from_millis(250);

/// The checkpoint that a run would resume from, and where it is.
struct PrefetchTarget {
    key: CheckpointKey,
    run_id: Id,
    remotes: Vec<Arc<PeerTier>>,
    inventory: Arc<Inventory>,
    ram: MemoryTier,
}

#[derive(Debug)]
pub(in crate::agent::server) struct Prefetcher {
    node: Arc<NodeState>,
    replicas: Arc<Replicas>,
    /// Ranks that are expected on this node, and whose shards are being fetched.
    ranks: Mutex<HashSet<(PathBuf, u32)>>,
}

impl Prefetcher {
    pub(in crate::agent::server) fn new(replicas: Arc<Replicas>) -> Self {
        Self { node: replicas.node.clone(), replicas, ranks: Mutex::default() }
    }

    pub(super) fn prefetch(
        &self,
        destination: &Path,
        user: Option<(u32, u32)>,
        ranks: &[u32],
        within: Duration,
    ) -> Result<Prefetched> {
        let network = self.node.network.get().cloned();
        let network = network
            .ok_or_else(|| Error::invalid("this agent has no peers: start it with --gossip"))?;
        let own = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let (uid, gid) = user.unwrap_or(own);
        let location = RunLocation::new(destination.to_path_buf(), uid, gid, Vec::new())?;
        let peers = Peers { network, location, cluster: self.node.cluster.clone() };
        // `prefetch_as` makes its thread act as the run's user, so that thread must serve nobody else
        // later.
        let deadline = Deadline::after(&self.node.clock, within);
        std::thread::scope(|scope| {
            let work = scope.spawn(|| self.prefetch_as(&peers, ranks, &deadline));
            work.join().unwrap_or_else(|_| Err(Error::Bug("a prefetch panicked".into())))
        })
    }

    fn prefetch_as(&self, peers: &Peers, ranks: &[u32], deadline: &Deadline) -> Result<Prefetched> {
        self.node.act_as(&peers.location)?;
        while !peers.network.is_settled() {
            if deadline.left(&self.node.clock).is_none() {
                let who = "this agent has not discovered all of them yet";
                return Err(deadline.passed("all agents of the cluster", who));
            }
            self.node.clock.pause(LOOK);
        }
        let (chosen, silent) = self.choose(peers)?;
        let Some(chosen) = chosen else {
            return Ok(Prefetched { step: None, ranks: Vec::new(), silent });
        };
        let one = |rank: &u32| {
            let place = (peers.location.real(), *rank);
            locked(&self.ranks).insert(place.clone());
            let came = self.prefetch_one(peers, &chosen, Rank(*rank));
            locked(&self.ranks).remove(&place);
            self.node.changed.notify();
            match came {
                Ok(bytes) => RankPrefetched { rank: *rank, bytes, trouble: None },
                Err(e) => RankPrefetched { rank: *rank, bytes: 0, trouble: Some(e.chain()) },
            }
        };
        let ranks = ranks.iter().map(one).collect();
        Ok(Prefetched { step: Some(chosen.key.step.0), ranks, silent })
    }

    /// The checkpoint that the run would resume from, as far as nodes answer. Also stores the run's
    /// attempt records on this node.
    fn choose(&self, peers: &Peers) -> Result<(Option<PrefetchTarget>, Vec<String>)> {
        let (remotes, silent) = list_all(peers);
        let silent = silent.into_iter().map(|(node, e)| format!("{node}: {}", e.chain())).collect();
        let dir = self.node.ram_dir(&peers.location);
        self.node.ram.touch(&self.node, &peers.location);
        let budget = self.node.budget(&peers.location, false)?;
        let ram = MemoryTier::open(&dir, budget)?;
        let disk = DiskTier::reader(&self.node.home(&peers.location));
        let own: [&dyn Tier; 2] = [&ram, &disk];
        let answers = NodeAnswers::new(peers.clone(), Inventory::of_others(peers), &own)?;
        let mut sources = answers.sources();
        let inventory = answers.inventory.clone();
        sources.tiers.splice(0..0, own);
        sources.own = own.into();
        let (facts, plan) = preview(&sources, sources.attempts()?, Fallback::AnyStep)?;
        let parent = plan.ok().and_then(|plan| plan.parent());
        let attempts = facts.attempts;
        let (Some(parent), Some(newest)) = (parent, attempts.newest()) else {
            return Ok((None, silent));
        };
        let run_id = newest.run_id;
        Origin::name(&dir, &peers.location.destination)?;
        for record in attempts.records() {
            let (_, bytes) = attempt::read(&sources.tiers, record.attempt.number)?;
            attempt::keep(&ram, record, &bytes)?;
        }
        let joined = attempts.joined().iter();
        joined.copied().try_for_each(|number| attempt::join_number(&ram, number))?;
        Ok((Some(PrefetchTarget { key: parent.key(), run_id, remotes, inventory, ram }), silent))
    }

    /// Fetches the shard of one rank. Returns the bytes that were fetched.
    fn prefetch_one(&self, peers: &Peers, chosen: &PrefetchTarget, rank: Rank) -> Result<u64> {
        let PrefetchTarget { key, run_id, remotes, inventory, ram } = chosen;
        let disk = DiskTier::reader(&self.node.home(&peers.location));
        for tier in [ram as &dyn Tier, &disk] {
            if TierListing::of(tier, key)?.manifests.contains(&rank) {
                return Ok(0);
            }
        }
        let good = Wanted(key, rank, Some(run_id)).find_on(remotes)?.good;
        let Some(first) = good.first() else {
            if inventory.plan(key, rank)?.is_some() {
                return Err(Error::invalid(
                    "cannot prefetch this rank's shard: it must be rebuilt from parity data, \
                     which only a restore or an export does",
                ));
            }
            return Err(Error::NotFound { what: format!("{rank}'s shard of {key}") });
        };
        let holders: Vec<_> = good.iter().map(|copy| remotes[copy.tier].clone()).collect();
        let (_, replica_store) = self.replicas.store(&peers.location, rank)?;
        // This replica has no owner yet. If the rank does not come to this node, its owner releases the
        // replica later.
        let offered = replica_store.offer(key, first.bytes.to_vec(), None, None, 0)?;
        let OfferResult::Wanted(incoming) = offered else { return Ok(0) };
        let fetched = fetch(peers, key, &holders, &incoming, &|_| {})?;
        for why in &fetched.trouble {
            tracing::warn!("{key}, {rank}: {why}; used another copy");
        }
        replica_store.publish(&incoming)?;
        replica_store.fetched_from(&holders[0].node);
        Ok(first.manifest.payload.length)
    }

    /// Called when a rank comes to this node. Waits for a prefetch of its shard to end, for at most
    /// `within`.
    pub(in crate::agent::server) fn wait_for(&self, place: &(PathBuf, u32), within: Duration) {
        let deadline = Deadline::after(&self.node.clock, within);
        let has_ended = || (!locked(&self.ranks).contains(place)).then_some(());
        self.node.changed.wait_for(&self.node.clock, &deadline, has_ended);
    }
}
