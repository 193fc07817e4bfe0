//! Shares of a node: how much of its RAM and disk one run, and all runs of one user, may take.
//!
//! With tenants, all runs of a namespace are one user's. Without, the file system's own quotas limit what a
//! user has on disk, because the agent writes as that user. A file system that nodes share is no part of a
//! node, so no limit holds there.
//!
//! # Invariants
//!
//! - A save that would exceed a share fails. Saves of other users' runs do not notice.
//! - Replicas that this node holds for other nodes count for the run that they belong to.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use super::{AgentServer, NodeState, tenants::namespace_of};
use crate::{
    cluster::RunLocation,
    error::Result,
    restore::{origin::Origin, probe::filesystem},
    tier::{
        TierKind,
        memory::budget::Budget,
        quota::{Dirs, Quota},
    },
    util::notify::locked,
};

/// Limits for parts of a node. [`Settings::run_bytes_max`](super::Settings::run_bytes_max) is one more: the
/// RAM of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shares {
    /// RAM of all runs of one user. With tenants: of one namespace.
    pub user_bytes_max: Option<u64>,
    /// Disk of all runs of one namespace. Needs tenants.
    pub user_disk_bytes_max: Option<u64>,
    /// Disk of one run.
    pub run_disk_bytes_max: Option<u64>,
}

/// How much of a share is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareView {
    /// As in `run /ckpt/gpt`, `user 1000` or `namespace team-a`.
    pub owner: String,
    /// [`TierKind::Ram`] or [`TierKind::Disk`].
    pub tier: TierKind,
    /// Bytes in use.
    pub bytes: u64,
    /// The limit.
    pub bytes_max: u64,
}

/// Runs by their directory in the RAM tier. The directory itself names its run only if the run has had ranks
/// on this node.
pub(super) type RunsInRam = Arc<Mutex<BTreeMap<PathBuf, PathBuf>>>;

/// With this many runs, those that are gone are forgotten.
const RUNS_MAX: usize = 1024;

impl AgentServer {
    /// Sets limits for runs that start from now on. Only the first call has an effect.
    pub fn limit(&self, shares: Shares) {
        let _ = self.node.shares.set(shares);
    }

    /// How much of each share of a tier is in use, for all runs with ranks or replicas on this node. Blocks
    /// as long as a disk hangs.
    pub fn shares(&self, tier: TierKind) -> Vec<ShareView> {
        let quotas = self.replicas.locations();
        let quotas = quotas.iter().flat_map(|location| self.node.quotas(location));
        let quotas: BTreeMap<String, Quota> = quotas
            .filter(|quota| quota.tier == tier)
            .map(|quota| (quota.owner.clone(), quota))
            .collect();
        let view = |(owner, quota): (String, Quota)| {
            let reported =
                |e: &std::io::Error| tracing::warn!("could not count the files of {owner}: {e}");
            let bytes = quota.used().inspect_err(reported).ok()?;
            Some(ShareView { owner, tier, bytes, bytes_max: quota.bytes_max })
        };
        quotas.into_iter().filter_map(view).collect()
    }
}

impl NodeState {
    /// The memory budget of a run: for a rank of this node if `is_session`, else for replicas.
    pub(super) fn budget(&self, location: &RunLocation, is_session: bool) -> Result<Budget> {
        if self.settings.tenancy.is_some() {
            let ram_dir = self.ram_dir(location); // This may wait for a disk. So do not lock before.
            let mut runs = locked(&self.runs_in_ram);
            if runs.len() >= RUNS_MAX {
                runs.retain(|ram_dir, _| ram_dir.exists());
            }
            runs.insert(ram_dir, location.destination.clone());
        }
        let quotas = self.quotas(location).into_iter().filter(|quota| quota.tier == TierKind::Ram);
        let budget = self.users.budget(location.uid, &self.settings)?;
        let budget = match &self.job {
            Some(job) => job.budget(budget),
            None => budget,
        };
        Ok(budget
            .with_quotas(quotas.collect())
            .evicting_by(Arc::new(self.ram.requester(location, is_session))))
    }

    /// The limits for a run's files on disk.
    pub(super) fn disk_quotas(&self, location: &RunLocation) -> Arc<[Quota]> {
        let quotas = self.quotas(location).into_iter().filter(|quota| quota.tier == TierKind::Disk);
        quotas.collect()
    }

    /// All limits that hold for a run.
    fn quotas(&self, location: &RunLocation) -> Vec<Quota> {
        let shares = self.shares.get().copied().unwrap_or_default();
        let run = format!("run {}", location.destination.display());
        let (user, ram, disk) = self.user_of(location);
        let run_ram = only(self.ram_dir(location));
        let run_disk = only(self.home(location));
        let limit = |max: Option<u64>, setting, tier, owner: &str, dirs: Dirs| {
            max.map(|bytes_max| Quota { owner: owner.into(), tier, bytes_max, setting, dirs })
        };
        use TierKind::{Disk, Ram};
        let quotas = [
            limit(self.settings.run_bytes_max, "run_bytes_max", Ram, &run, run_ram),
            limit(shares.run_disk_bytes_max, "run_disk_bytes_max", Disk, &run, run_disk),
            limit(shares.user_bytes_max, "user_bytes_max", Ram, &user, ram),
            disk.and_then(|disk| {
                limit(shares.user_disk_bytes_max, "user_disk_bytes_max", Disk, &user, disk)
            }),
        ];
        // The run's own directory may not exist yet.
        let is_shared = |dir: PathBuf| {
            let found = dir.ancestors().find_map(|dir| filesystem(dir).ok());
            found.is_some_and(|found| found.is_network)
        };
        let is_local =
            |quota: &Quota| quota.tier == Ram || !(quota.dirs)().into_iter().any(is_shared);
        quotas.into_iter().flatten().filter(is_local).collect()
    }

    /// The user whose share a run belongs to, with that user's directories in RAM and on disk. `None` for the
    /// disk: they may be anywhere.
    fn user_of(&self, location: &RunLocation) -> (String, Dirs, Option<Dirs>) {
        let tenancy = self.settings.tenancy.as_ref();
        let disk_dir = tenancy.map(|tenancy| tenancy.disk_dir.clone());
        let places = self.settings.buckets.clone();
        let of = move |destination: &Path| {
            namespace_of(disk_dir.as_deref()?, &places, destination).map(String::from)
        };
        let root = self.users.root_of(location.uid);
        let Some((tenancy, namespace)) = tenancy.zip(of(&location.destination)) else {
            return (format!("user {}", location.uid), only(root), None);
        };
        let disk = only(tenancy.disk_dir.join(&namespace));
        let runs = self.runs_in_ram.clone();
        let name = format!("namespace {namespace}");
        let ram = move || -> Vec<PathBuf> {
            let known = locked(&runs).clone();
            let entries = std::fs::read_dir(&root).into_iter().flatten().flatten();
            let is_theirs = |dir: &PathBuf| {
                let named = || Origin::read(dir).map(|origin| origin.destination);
                let run = known.get(dir).cloned().or_else(named);
                run.is_some_and(|run| of(&run).as_ref() == Some(&namespace))
            };
            entries.map(|entry| entry.path()).filter(is_theirs).collect()
        };
        (name, Arc::new(ram), Some(disk))
    }
}

fn only(dir: PathBuf) -> Dirs {
    Arc::new(move || vec![dir.clone()])
}
