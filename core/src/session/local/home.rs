//! Opens a run's directory on this node, and takes the rank's lock there.
//!
//! # Invariants
//!
//! - If the rank's agent gossips, a disk that is full, read-only or failing does not keep the rank from
//!   starting. The agent then is the only process that can own the rank, and the lock is beside the slots.
//! - A wrong path or a missing permission is always an error. So is a new run of one rank that would have
//!   only this node's RAM, because its path is most likely wrong.

use std::{fs, os::unix::fs::symlink, path::Path, sync::Arc};

use crate::{
    config::{Config, job::agent_lock, node_disk},
    error::{Context, Error, Result},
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
        files::{remove, staging_path},
        free_name::is_by_program,
        lock::{Ownership, is_held, lease::Lease, live_lock, rank_lock},
        mount::is_local,
        mount_table::mount_of,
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
        if !config.is_lone() {
            check_links(&root)?;
        }
        Ok(Self { disk: node_disk::writer(&root)?.within(quotas).on_its_volume(), ..home })
    }

    /// `None` in place of an error that the job can live with. The first step that fails on disk logs it.
    fn tolerate<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(e) if self.is_optional && is_broken(&e) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Whether the agent of the rank's former node has its lock in a shared directory. That agent keeps it
    /// until it hears of the next attempt.
    fn is_locked_elsewhere(&self, config: &Config) -> Result<bool> {
        let rank = Rank(config.rank);
        let ram_dir = config.ram_dir();
        let may_be_shared = !is_local(self.disk.root()) || is_held(&agent_lock(&ram_dir))?;
        Ok(may_be_shared
            && is_held(&rank_lock(self.disk.root(), rank))?
            && !is_held(&live_lock(&ram_dir, rank))?)
    }

    /// Takes the rank's lock. `node` is the name of its agent, if that gossips.
    pub(super) fn lock(
        &self,
        config: &Config,
        node: Option<String>,
        clock: &SharedClock,
    ) -> Result<Ownership> {
        let rank = Rank(config.rank);
        let wait = config.lock_wait;
        let what = format!("{rank} of {}", config.destination.display());
        let mut path = rank_lock(&config.home(), rank);
        // Agents that gossip find out by themselves which of them are dead.
        let has_lease = node.is_none() && !config.is_bucket_only();
        if let Some(node) = node.filter(|_| self.is_locked_elsewhere(config).unwrap_or(false)) {
            path.as_mut_os_string().push(format!(".{node}"));
        }
        let on_disk = if has_lease {
            let lease = Lease::new(&path, &config.ram_root)?;
            let on_expiry = || if config.leads() { self.remove_start_locks() } else { Ok(()) };
            Ownership::lease((&path, &lease), &what, wait, &**clock, &on_expiry)
        } else {
            Ownership::take_over(&path, &what, wait, &**clock)
        };
        let in_ram =
            || Ownership::beside_slots(&live_lock(&config.ram_dir(), rank), &what, wait, &**clock);
        self.tolerate(on_disk)?.map_or_else(in_ram, Ok)
    }

    /// Otherwise the start of a displaced leader would count as running.
    fn remove_start_locks(&self) -> Result<()> {
        let locks = self.disk.list("_locks")?;
        let mut starts = locks.iter().filter(|lock| lock.name.starts_with("start-"));
        starts.try_for_each(|lock| remove(&self.disk.root().join("_locks").join(&lock.name)))
    }

    /// Deletes what earlier processes of the rank have left half written. The caller has the rank's lock.
    pub(super) fn sweep(&self, config: &Config) -> Result<()> {
        self.tolerate(self.disk.sweep(Rank(config.rank), true)).map(drop)
    }

    pub(super) fn limits(&self) -> Arc<DiskTier> {
        Arc::new(self.disk.with_same_limits())
    }

    /// The disk tier.
    pub(super) fn into_tier(self, config: &Config, clock: &SharedClock) -> Arc<dyn Tier> {
        let disk = RetryTier::new(self.disk, clock.clone());
        if self.has_fallback {
            Arc::new(FallbackTier::new(disk, &config.ram_dir()))
        } else {
            Arc::new(disk)
        }
    }
}

/// Refuses a directory in which several ranks could not record their decisions.
fn check_links(root: &Path) -> Result<()> {
    let probe = staging_path(root, "probe");
    match symlink("probe", &probe) {
        Ok(()) => remove(&probe),
        // rclone returns an I/O error.
        Err(e)
            if matches!(e.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EPERM | libc::ENOSYS))
                || (e.raw_os_error() == Some(libc::EIO) && is_by_program(root)) =>
        {
            Err(Error::invalid(format!(
                "a job with several ranks needs symbolic links in {path}, and {} has none ({e}): mount SMB \
                 with `mfsymlinks`, or give the run as file://{path}, which needs no links there",
                mount_of(root),
                path = root.display(),
            )))
        }
        Err(_) => Ok(()), // A broken disk is reported by the first step that needs it.
    }
}
