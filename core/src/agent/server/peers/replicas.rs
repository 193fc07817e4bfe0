//! The replicas that this node holds for ranks of other nodes. Each rank has a `ReplicaStore`.
//!
//! # Invariants
//!
//! - A rank that this agent owns has no `ReplicaStore` here. After a restart, the agent also creates
//!   none for a rank that a live process on this node owns without an agent.
//! - If a trainer on this node is dead and a newer attempt has its rank on another node, its shards
//!   become replicas. None is deleted for that. The rank itself says which of them it still needs.
//! - Replicas are repaired only for a known owner. After a restart, the agent reads the owner from a
//!   file beside the slots. If this file is damaged or in the wrong place, the agent logs that once,
//!   and repairs nothing for it.
//! - The owner of this file decides which user the replicas belong to, never its content. The agent
//!   reads it as that user.

use std::{
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use tierkeep_proto::peer as wire;

use super::Transfer;
use crate::{
    agent::server::{peers::PeerService, recover},
    cluster::{
        RunLocation,
        replica::ReplicaStore,
        replica_owner::{self, NOTES, Note},
    },
    error::{Error, Result},
    ids::Rank,
    session::CloseMode,
    tier::memory::MemoryTier,
    util::{lock, notify::locked},
};

impl PeerService {
    /// Whether this agent owns the rank.
    fn owns(&self, place: &(PathBuf, u32)) -> bool {
        let rank_entry = locked(&self.rank_entries).get(place).cloned();
        // A rank that another thread is opening or closing counts as owned.
        rank_entry
            .is_some_and(|rank_entry| rank_entry.try_lock().is_none_or(|taken| taken.is_some()))
    }

    /// The store for replicas of a rank of another node. Creates it if there is none.
    pub(in crate::agent::server) fn replica_store(
        &self,
        site: &RunLocation,
        rank: Rank,
    ) -> Result<((PathBuf, u32), Arc<ReplicaStore>)> {
        let place = (crate::config::real(&site.destination), rank.0);
        let ram_dir = self.ram_dir(site);
        let budget = self.budget(site)?;
        self.leave_to_replicas(site, &place);
        let mut replica_stores = locked(&self.replica_stores);
        if self.owns(&place) {
            return Err(Error::Fenced { why: format!("{rank} runs on this node now") });
        }
        if let Some((_, replica_store)) = replica_stores.get(&place) {
            return Ok((place, replica_store.clone()));
        }
        let replica_store =
            Arc::new(ReplicaStore::open(site.destination.clone(), ram_dir, rank, budget)?);
        replica_stores.insert(place.clone(), (site.clone(), replica_store.clone()));
        Ok((place, replica_store))
    }

    /// Turns a rank's shards into replicas, if its trainer on this node is dead and a newer attempt has
    /// the rank elsewhere.
    fn leave_to_replicas(&self, site: &RunLocation, place: &(PathBuf, u32)) {
        let Some(rank_entry) = locked(&self.rank_entries).get(place).cloned() else { return };
        // If another thread is opening or closing the rank, it has a trainer.
        let Some(mut taken) = rank_entry.try_lock() else { return };
        let Some(hosted) = taken.clone().filter(|hosted| hosted.who.uid == site.uid) else {
            return;
        };
        let newest = self.cluster.led(site).map(|led| led.record.attempt.number);
        let own = hosted.session.running().map(|(record, _)| record.attempt.number);
        if own.is_none() || newest <= own {
            return;
        }
        hosted.check_trainer(&self.clock);
        if hosted.trainer().is_some() {
            return; // The trainer finds out about the newer attempt itself.
        }
        hosted.end(CloseMode::HandOver);
        if let Err(e) = hosted.forget() {
            tracing::warn!("{}: {}", hosted.name(), e.chain());
        }
        tracing::info!(
            "{} has moved to another node: this node keeps its shards as replicas",
            hosted.name()
        );
        *taken = None;
        drop(taken);
        self.forget(place, &rank_entry);
    }

    /// Called when the rank itself comes to this node. Its replicas here become its own shards.
    pub(in crate::agent::server) fn release_replicas(
        &self,
        place: &(PathBuf, u32),
        ram_dir: &Path,
    ) {
        let replica_store = locked(&self.replica_stores).remove(place);
        replica_store.iter().for_each(|(_, replica_store)| replica_store.end());
        // Delete the file also if this agent has never read it.
        if let Err(e) = replica_owner::forget(&MemoryTier::reader(ram_dir), Rank(place.1)) {
            tracing::warn!("{}: {}", Rank(place.1), e.chain());
        }
        let theirs = |t: &Transfer| matches!(t, Transfer::In { place: p, .. } if p == place);
        locked(&self.transfers).open.retain(|_, (transfer, _)| !theirs(transfer));
    }

    /// Finds out for whom earlier agents held replicas. Reads each file on a thread of its own.
    pub(in crate::agent::server) fn recover_replicas(self: &Arc<Self>) {
        for file in self.users.roots().iter().flat_map(|root| recover::kept_below(root, NOTES)) {
            let host = self.clone();
            let know = move || {
                if let Err(e) = host.recover_store(&file) {
                    let file = file.display();
                    tracing::warn!(
                        "{file}: could not recover the replicas of this record: {}",
                        e.chain()
                    );
                }
            };
            if let Err(e) = std::thread::Builder::new().name("tierkeep-held".into()).spawn(know) {
                tracing::error!("could not start a thread to recover replicas: {e}");
            }
        }
    }

    fn recover_store(&self, file: &Path) -> Result<()> {
        let (who, bytes) = self.read_as_its_user(file)?;
        let name = file.display().to_string();
        let note = Note::open(&bytes, &name)?;
        let rank = Rank(note.rank);
        let site = RunLocation::of(wire::Site {
            destination: note.destination.as_os_str().as_bytes().to_vec(),
            uid: who.uid,
            gid: who.gid,
            groups: who.groups,
        })?;
        let ram_dir = self.ram_dir(&site);
        if file != ram_dir.join(replica_owner::name(rank)) {
            return Err(Error::damaged(name, "it lies in the wrong directory"));
        }
        let lock = lock::rank_lock(&self.home(&site), rank);
        if ram_dir.join(recover::name(rank.0)).exists() || lock::is_held(&lock)? {
            return Ok(()); // The rank is on this node now, and owns the slots.
        }
        let (_, replica_store) = self.replica_store(&site, rank)?;
        if !replica_store.held().is_empty() {
            replica_store.recall(note.owner);
        }
        Ok(())
    }
}
