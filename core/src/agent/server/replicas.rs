//! The replicas that this node holds for ranks of other nodes. Each rank has a `ReplicaStore`.
//!
//! # Invariants
//!
//! - A rank that this agent owns has no `ReplicaStore` of the same user here. After a restart, the agent also
//!   creates none for a rank that a live process on this node owns without an agent.
//! - If a trainer on this node is dead and a newer attempt has its rank on another node, its shards
//!   become replicas. None is deleted for that: the rank or the manager of the RAM frees them later.
//! - Replicas are repaired only for a known owner. After a restart, the agent reads the owner from a
//!   file beside the slots. If this file is damaged or in the wrong place, the agent logs that once,
//!   and repairs nothing for it.
//! - The owner of this file decides which user the replicas belong to, never its content. The agent
//!   reads it as that user.

use std::{
    collections::{BTreeMap, HashMap},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use tierkeep_proto::peer as wire;

use super::{NodeState, rank::HostedRank, recover};
use crate::{
    catalog::survey::{CheckpointListing, survey},
    cluster::{
        RunLocation,
        replica::ReplicaStore,
        replica_owner::{self, NOTES, Note},
    },
    error::{Error, Result},
    format::paths::agent_rank_file,
    ids::Rank,
    persist::stale_slots::ranks_in,
    restore::origin::Origin,
    session::CloseMode,
    tier::memory::MemoryTier,
    util::{lock, notify::locked, thread, umask::Umask},
};

/// The run that a rank of another node belongs to, and the replicas that this node holds for that rank.
type RemoteRank = (RunLocation, Arc<ReplicaStore>);

#[derive(Debug)]
pub(super) struct Replicas {
    pub(super) node: Arc<NodeState>,
    /// By the run's directory in RAM and the rank. So each user of a run has separate stores.
    pub(super) stores: Mutex<HashMap<(PathBuf, u32), RemoteRank>>,
}

impl Replicas {
    /// The runs that have ranks or replicas on this node.
    pub(super) fn locations(&self) -> Vec<RunLocation> {
        let mut locations: BTreeMap<(PathBuf, u32), RunLocation> = BTreeMap::new();
        let mut add = |location: RunLocation| {
            locations.entry((location.destination.clone(), location.uid)).or_insert(location);
        };
        self.node.hosted_ranks().iter().for_each(|hosted| add(hosted.location()));
        locked(&self.stores).values().for_each(|(location, _)| add(location.clone()));
        locations.into_values().collect()
    }

    /// Whether this agent owns the rank, with its slots in `ram_dir`.
    fn owns(&self, place: &(PathBuf, u32), ram_dir: &Path) -> bool {
        let is_there = |hosted: &Arc<HostedRank>| {
            Some(&*hosted.session.storage.config.ram_root) == ram_dir.parent()
        };
        let rank_entry = self.node.entry_at(place);
        // A rank that another thread is opening or closing counts as owned.
        rank_entry.is_some_and(|rank_entry| {
            rank_entry.try_lock().is_none_or(|taken| taken.as_ref().is_some_and(is_there))
        })
    }

    /// The store for replicas of a rank of another node. Creates it if there is none.
    pub(super) fn store(
        &self,
        location: &RunLocation,
        rank: Rank,
    ) -> Result<((PathBuf, u32), Arc<ReplicaStore>)> {
        let place = (location.real(), rank.0);
        self.node.ram.touch(&self.node, location);
        let newest = self.node.cluster.led(location).map(|led| led.record.attempt.number);
        self.leave_to_replicas(location, &place, &|attempt| Some(attempt) < newest);
        self.open_store(location, place)
    }

    fn open_store(
        &self,
        location: &RunLocation,
        place: (PathBuf, u32),
    ) -> Result<((PathBuf, u32), Arc<ReplicaStore>)> {
        let rank = Rank(place.1);
        let ram_dir = self.node.ram_dir(location);
        let mut budget = self.node.budget(location, false)?;
        if self.node.cluster.optional_replicas.are_optional() {
            budget = budget.optional(0);
        }
        let mut replica_stores = locked(&self.stores);
        if self.owns(&place, &ram_dir) {
            return Err(Error::Fenced {
                why: format!(
                    "this node refuses the replica, because {rank} runs on this node now, and \
                     a replica must be on another node"
                ),
            });
        }
        let place = (ram_dir.clone(), rank.0);
        if let Some((held, replica_store)) = replica_stores.get(&place) {
            held.umask.follow(&location.umask);
            return Ok((place, replica_store.clone()));
        }
        Origin::check(&ram_dir, &location.destination)?;
        let replica_store = Arc::new(ReplicaStore::open(
            location.destination.clone(),
            ram_dir.clone(),
            rank,
            budget,
        )?);
        Origin::name(&ram_dir, &location.destination)?;
        replica_stores.insert(place.clone(), (location.clone(), replica_store.clone()));
        Ok((place, replica_store))
    }

    /// All stores of a run, with their ranks. First gives a store to the files that nobody owns. With
    /// `has_trainer`, a payload without a manifest may be one that a restore is writing.
    pub(super) fn adopt_stores(
        &self,
        location: &RunLocation,
        has_trainer: bool,
    ) -> Result<Vec<(u32, Arc<ReplicaStore>)>> {
        let dir = location.real();
        let ram_dir = self.node.ram_dir(location);
        let ram = MemoryTier::reader(&ram_dir);
        let found = survey(&[&ram])?;
        self.drop_empty_stores();
        for rank in ranks_in(&ram)? {
            let place = (dir.clone(), rank.0);
            let mut listings = found.iter().flat_map(|found| &found.listings);
            let is_written = has_trainer
                && listings
                    .any(|at| at.payloads.contains_key(&rank) && !at.manifests.contains(&rank));
            let is_hosted = self.node.entry_at(&place).is_some_and(|entry| entry.seen().is_some());
            if is_hosted || is_written || self.node.may_reconnect(location, rank) {
                continue;
            }
            let known = locked(&self.stores)
                .get(&(ram_dir.clone(), rank.0))
                .map(|(_, store)| store.clone());
            if let Some(store) = known {
                // A restore may have fetched this rank's shard for another rank.
                let has = |at: &&CheckpointListing| at.listings[0].manifests.contains(&rank);
                if !found.iter().filter(has).all(|at| store.holds(&at.key)) {
                    store.adopt_again()?;
                }
            } else if !lock::live_lock(&ram_dir, rank).exists()
                && !lock::is_held(&lock::rank_lock(&self.node.home(location), rank))?
            {
                match self.open_store(location, place) {
                    Ok(_) | Err(Error::Fenced { .. }) => {} // The rank may have come meanwhile.
                    Err(e) => return Err(e),
                }
            }
        }
        let stores = locked(&self.stores);
        let of_run =
            stores.iter().filter(|(place, (of, _))| place.0 == ram_dir && of.uid == location.uid);
        Ok(of_run.map(|(place, (_, store))| (place.1, store.clone())).collect())
    }

    /// Frees the extra slots of replicas if their memory is wanted.
    pub(super) fn review_extra_slots(&self) {
        let mut stores = Vec::from_iter(locked(&self.stores).values().cloned());
        stores.retain(|(_, store)| store.has_extra_slots());
        let Some(network) = self.node.network.get().filter(|_| !stores.is_empty()) else { return };
        let members = self.node.cluster.members(&**network);
        for (location, store) in stores {
            let is_alive = store.owner().is_some_and(|owner| members.alive.contains(&owner.node));
            let review = || {
                let reviewed =
                    self.node.act_as(&location).and_then(|()| store.review_extra_slots(is_alive));
                if let Err(e) = reviewed {
                    tracing::debug!("could not review the extra slots of replicas: {}", e.chain());
                }
            };
            // A thread cannot stop acting as a user. If there is none now, the next round tries again.
            std::thread::scope(|scope| {
                drop(std::thread::Builder::new().spawn_scoped(scope, review))
            });
        }
    }

    /// Forgets the stores that have no memory, unless a request is using them.
    pub(super) fn drop_empty_stores(&self) {
        let is_used = |store: &Arc<ReplicaStore>| Arc::strong_count(store) > 1 || store.bytes() > 0;
        locked(&self.stores).retain(|_, (_, store)| is_used(store));
    }

    /// Whether the run has a session, a store or a shard on this node.
    pub(super) fn has_ranks_of(&self, location: &RunLocation) -> Result<bool> {
        let dir = location.real();
        let ram_dir = self.node.ram_dir(location);
        let has_store = locked(&self.stores).keys().any(|place| place.0 == ram_dir);
        Ok(has_store
            || self
                .node
                .rank_entries()
                .iter()
                .any(|(place, _)| place.0 == dir && self.owns(place, &ram_dir))
            || !ranks_in(&MemoryTier::reader(&ram_dir))?.is_empty())
    }

    /// Ends the session of a rank whose trainer is dead, if its attempt `is_over`. Its shards stay, and
    /// become replicas.
    pub(super) fn leave_to_replicas(
        &self,
        location: &RunLocation,
        place: &(PathBuf, u32),
        is_over: &dyn Fn(u32) -> bool,
    ) {
        let Some(rank_entry) = self.node.entry_at(place) else { return };
        rank_entry.end_recovery_if(is_over);
        let has_ended = |hosted: &HostedRank| {
            let running = hosted.session.running();
            hosted.who.uid == location.uid
                && running.is_some_and(|(own, _)| is_over(own.attempt.number))
        };
        if !rank_entry.seen().is_some_and(|hosted| has_ended(&hosted)) {
            return;
        }
        // If another thread is opening or closing the rank, it has a trainer.
        let Some(mut taken) = rank_entry.try_lock() else { return };
        let Some(hosted) = taken.clone().filter(|hosted| has_ended(hosted)) else { return };
        hosted.check_trainer(&self.node.clock);
        if hosted.trainer().is_some() {
            return; // The trainer finds out about the newer attempt itself.
        }
        hosted.end(CloseMode::HandOver);
        // A thread that waits for a frozen node would keep the lock, and no store would take the slots.
        hosted.session.storage.ownership.release();
        if let Err(e) = hosted.forget() {
            tracing::warn!("{}: {}", hosted.name(), e.chain());
        }
        tracing::info!(
            "{} does not run on this node any more: this node keeps its shards as replicas",
            hosted.name()
        );
        *taken = None;
        drop(taken);
        self.node.forget(place, &rank_entry);
    }

    /// Called when the rank itself comes to this node. Its replicas here become its own shards.
    pub(super) fn release(&self, ram_dir: &Path, rank: Rank) {
        let place = &(ram_dir.into(), rank.0);
        let replica_store = locked(&self.stores).remove(place);
        replica_store.iter().for_each(|(_, replica_store)| replica_store.end());
        // Delete the file also if this agent has never read it.
        if let Err(e) = replica_owner::forget(&MemoryTier::reader(ram_dir), rank) {
            tracing::warn!("{rank}: {}", e.chain());
        }
        self.node.transfers.end_arrivals(place);
    }

    /// Finds out for whom earlier agents held replicas. Reads each file on a thread of its own.
    pub(super) fn recover(self: &Arc<Self>) {
        for file in recover::files_in(&self.node, NOTES) {
            let replicas = self.clone();
            let know = move || {
                if let Err(e) = replicas.recover_store(&file) {
                    let file = file.display();
                    tracing::warn!(
                        "{file}: could not recover the replicas that this file lists: {}",
                        e.chain()
                    );
                }
            };
            if let Err(e) = thread::try_spawn("tierkeep-held", know) {
                tracing::error!("could not start a thread to recover replicas: {e}");
            }
        }
    }

    fn recover_store(&self, file: &Path) -> Result<()> {
        let (who, bytes) = self.node.read_as_its_user(file)?;
        let name = file.display().to_string();
        let note = Note::open(&bytes, &name)?;
        let rank = Rank(note.rank);
        let location = RunLocation::of(wire::Location {
            destination: note.destination.as_os_str().as_bytes().to_vec(),
            uid: who.uid,
            gid: who.gid,
            groups: who.groups,
            umask: Umask::from(note.owner.umask).wire(),
            real_path: None,
        })?;
        self.node.act_as(&location)?;
        let ram_dir = self.node.ram_dir(&location);
        if file != ram_dir.join(replica_owner::name(rank)) {
            return Err(Error::damaged(name, "it is stored in the wrong directory"));
        }
        let lock = lock::rank_lock(&self.node.home(&location), rank);
        if ram_dir.join(agent_rank_file(rank.0)).exists() || lock::is_held(&lock)? {
            return Ok(()); // The rank is on this node now, and owns the slots.
        }
        let (_, replica_store) = self.store(&location, rank)?;
        if !replica_store.held().is_empty() {
            replica_store.recall(note.owner);
        }
        Ok(())
    }
}
