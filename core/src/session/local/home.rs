//! Opens a run's directory on this node, and takes the rank's lock there.
//!
//! # Invariants
//!
//! - If the rank's agent gossips, a disk that is full, read-only or failing does not keep the rank from
//!   starting. The agent then is the only process that can own the rank, and the lock is beside the slots.
//! - A wrong path or a missing permission is always an error. So is a new run of one rank that would have
//!   only this node's RAM, because its path is most likely wrong.

use std::{fs, sync::Arc};

use crate::{
    config::{Config, node_disk::bytes_to_leave},
    error::{Context, Result},
    ids::Rank,
    tier::{
        Tier,
        disk::DiskTier,
        fallback::{FallbackTier, is_broken},
        quota::Quota,
        retry::RetryTier,
    },
    util::{
        clock::SharedClock,
        lock::{Ownership, live_lock, rank_lock},
    },
};

/// The run's directory on this node, as one rank uses it.
pub(super) struct Home {
    disk: DiskTier,
    has_fallback: bool,
    /// The job can do without this disk.
    is_optional: bool,
}

impl Home {
    /// `has_peers`: the rank belongs to an agent that gossips.
    pub(super) fn open(config: &Config, has_peers: bool, quotas: Arc<[Quota]>) -> Result<Self> {
        let root = config.home();
        let has_fallback = has_peers && !config.is_bucket_only();
        let has_other_tier = config.replicas != Some(0) || config.bucket.is_some();
        let is_optional = has_fallback && (has_other_tier || !config.is_lone() || root.is_dir());
        let home = Self { disk: DiskTier::reader(&root), has_fallback, is_optional };
        if home.tolerate(DiskTier::open(&root))?.is_none() {
            // A read-only disk gives the same error to a user who may not enter the directory.
            match fs::read_dir(&root) {
                Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => {
                    return Err(e).at("list", &root);
                }
                _ => {}
            }
        }
        Ok(Self { disk: home.disk.leaving(bytes_to_leave(&root)?).within(quotas), ..home })
    }

    /// `None` in place of an error that the job can live with. The first step that fails on disk logs it.
    fn tolerate<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(e) if self.is_optional && is_broken(&e) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Takes the rank's lock.
    pub(super) fn lock(&self, config: &Config, clock: &SharedClock) -> Result<Ownership> {
        let (rank, wait) = (Rank(config.rank), config.lock_wait);
        let what = format!("{rank} of {}", config.destination.display());
        let on_disk = Ownership::take_over(&rank_lock(&config.home(), rank), &what, wait, &**clock);
        let in_ram =
            || Ownership::beside_slots(&live_lock(&config.ram_dir(), rank), &what, wait, &**clock);
        self.tolerate(on_disk)?.map_or_else(in_ram, Ok)
    }

    /// Deletes what earlier processes of the rank have left half written. The caller has the rank's lock.
    pub(super) fn sweep(&self, config: &Config) -> Result<()> {
        self.tolerate(self.disk.sweep(Rank(config.rank), true)).map(drop)
    }

    /// The disk tier.
    pub(super) fn into_tier(self, config: &Config, clock: &SharedClock) -> Arc<dyn Tier> {
        let disk = RetryTier::new(self.disk, clock.clone());
        match self.has_fallback {
            true => Arc::new(FallbackTier::new(disk, &config.ram_dir())),
            false => Arc::new(disk),
        }
    }
}
