//! What this node has of one run: its directories, its ranks, and who may use it.
//!
//! # Invariants
//!
//! - A reader gets a run's folder only if it could resume the run: as its owner, or with the right to write.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc};

use super::{NodeState, rank::HostedRank, users::on_own_thread};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord},
        nodes::ROSTER,
    },
    cluster::{Peers, RunLocation},
    error::{Error, Result},
    format::paths::ATTEMPTS,
    restore::removal,
    tier::{Tier, TierKind, disk::DiskTier, fallback::FallbackTier, memory::MemoryTier},
    util::lock::is_held,
};

/// A run on this node. Each call reads the node's current state.
#[derive(Clone, Copy)]
pub(super) struct LocalRun<'a> {
    pub(super) node: &'a NodeState,
    pub(super) location: &'a RunLocation,
}

impl LocalRun<'_> {
    pub(super) fn ram_dir(self) -> PathBuf {
        self.node.ram_dir(self.location)
    }

    pub(super) fn home(self) -> PathBuf {
        self.node.home(self.location)
    }

    /// A tier of the run on this node, for reading. `None`: the run has nothing here.
    pub(super) fn tier(self, kind: TierKind) -> Option<Box<dyn Tier>> {
        let root = match kind {
            TierKind::Ram => self.ram_dir(),
            _ => self.home(),
        };
        root.is_dir().then(|| match kind {
            TierKind::Ram => Box::new(MemoryTier::reader(&root)) as Box<dyn Tier>,
            _ => Box::new(FallbackTier::new(DiskTier::reader(&root), &self.ram_dir())),
        })
    }

    pub(super) fn peers(self) -> Result<Peers> {
        let network = self.node.network.get().cloned();
        let network = network
            .ok_or_else(|| Error::invalid("this agent has no peers: start it with --gossip"))?;
        Ok(Peers { network, location: self.location.clone(), cluster: self.node.cluster.clone() })
    }

    /// The run's ranks on this node.
    pub(super) fn ranks(self) -> Vec<Arc<HostedRank>> {
        let real = self.location.real();
        let of_it = self.node.rank_entries().into_iter().filter(|((dir, _), _)| *dir == real);
        of_it.filter_map(|(_, rank_entry)| rank_entry.seen()).collect()
    }

    /// Those of them whose trainers are alive.
    pub(super) fn live_ranks(self) -> Vec<Arc<HostedRank>> {
        let mut ranks = self.ranks();
        ranks.retain(|hosted| hosted.has_live_trainer() && hosted.who.uid == self.location.uid);
        ranks
    }

    /// Refuses a record if a live job on this node has another history under the same path. The record's
    /// leader started without knowing that job, so its higher attempt number must not stop it.
    pub(super) fn check_same_run(self, record: &AttemptRecord) -> Result<()> {
        let is_other = |hosted: &Arc<HostedRank>| {
            let running = hosted.session.running().filter(|(_, persister)| !persister.is_fenced());
            let Some((own, _)) = running else { return false };
            // If a user has chosen the other history, this one's records were set aside.
            let stands = || {
                let stored = attempt::read(&[&*hosted.session.storage.ram], own.attempt.number);
                stored.is_ok_and(|(stored, _)| stored.attempt == own.attempt)
            };
            own.run_id != record.run_id || (record.has_missed(&own.attempt) && stands())
        };
        // If that start has a rank here too, this node is one of its own.
        let is_awaited = |hosted: &Arc<HostedRank>| {
            hosted.session.storage.config.attempt_id == Some(record.attempt.id)
        };
        let live = self.live_ranks();
        if !live.iter().any(is_other) || live.iter().any(is_awaited) {
            return Ok(());
        }
        Err(Error::Fenced {
            why: format!("another job uses {} on that node", self.location.destination.display()),
        })
    }

    /// Whether a process on this node has a rank of the run, with or without this agent.
    pub(super) fn is_in_use(self) -> bool {
        let ranks = self.ranks();
        ranks.iter().for_each(|hosted| hosted.check_trainer(&self.node.clock));
        let is_locked = || {
            let live = crate::util::lock::live_lock(&self.ram_dir(), crate::ids::Rank(0));
            let mut locks = live.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
            locks.any(|lock| is_held(&lock.path()).unwrap_or(false))
        };
        self.node.may_have_trainer(self.location) || (ranks.is_empty() && is_locked())
    }

    pub(super) fn as_owner<T: Send>(self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        on_own_thread(|| {
            self.node.act_as(self.location).and_then(|()| self.check_owner()).and_then(|()| work())
        })
    }

    pub(super) fn check_owner(self) -> Result<()> {
        let home = self.home();
        removal::check_path(&self.location.destination, &home, &self.ram_dir())?;
        let paths = [home.join(ATTEMPTS), home.join(ROSTER), home.clone()];
        let meta = paths.iter().find_map(|path| fs::metadata(path).ok());
        let Some(meta) = meta.filter(|meta| ![0, meta.uid()].contains(&self.location.uid)) else {
            return Ok(());
        };
        let is_member =
            self.location.gid == meta.gid() || self.location.groups.contains(&meta.gid());
        if meta.mode() & if is_member { 0o020 } else { 0o002 } != 0 {
            return Ok(());
        }
        let home = home.display();
        let user = meta.uid();
        let why = format!("{home} belongs to user {user}: run this as that user or as root");
        Err(Error::OtherUser { why })
    }
}
