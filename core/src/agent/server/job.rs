//! An agent that a job has started for itself. It serves one run, in the RAM tier that the user's other jobs
//! and the `tierkeep` command use too.
//!
//! # Invariants
//!
//! - It touches no other run, for a trainer, a reader or a peer. So the job's key opens only this one.
//! - No other agent recovers its run while it is alive.
//! - At its end it frees memory only as an idle agent would, so the last copy of a step stays.

use std::{
    fs,
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep_proto::peer::request::Ask;

use super::{AgentServer, NodeState, Settings, readers::is_of_run};
use crate::{
    agent::protocol::query::Query,
    catalog::{
        nodes::ROSTER,
        survey::{InBucket, in_bucket, survey},
    },
    cluster::{RunLocation, json, parity},
    config::{self, Config, Resolved, bucket::Bucket, job::agent_lock},
    error::{Error, Result},
    tier::{
        Tier,
        disk::DiskTier,
        memory::{MemoryTier, budget::Budget, overflow::Overflow},
    },
    util::{
        clock::{SharedClock, SystemClock},
        files::remove_tree,
        lock::is_held,
        notify::locked,
    },
};

/// The run of a job's own agent.
#[derive(Debug)]
pub(super) struct JobRun {
    pub(super) ram_dir: PathBuf,
    destination: PathBuf,
    resolved: Resolved,
    home: PathBuf,
    /// The bucket of the last trainer.
    bucket: Mutex<Option<Bucket>>,
    is_over: AtomicBool,
    /// For replicas and parity. Each rank has its own.
    overflow: Option<Arc<Overflow>>,
    has_default_budget: bool,
}

/// What keeps a job's own agent from ending.
#[derive(Clone, Copy, Debug, Default)]
pub struct JobWork {
    pub has_trainer: bool,
    /// A step is on its way to disk or to the bucket.
    pub is_copying: bool,
    /// The agents write the newest step to their disks in place of a lost node.
    pub is_rescuing: bool,
    /// RAM has shards or parity.
    pub holds_steps: bool,
}

impl JobRun {
    /// Refuses every other run.
    pub(super) fn check(&self, location: &RunLocation) -> Result<()> {
        let RunLocation { destination, .. } = location;
        if *destination == self.destination
            || location.real() == self.resolved.of(&self.destination)
        {
            return Ok(());
        }
        Err(not_served(destination))
    }

    pub(super) fn admit(&self, config: &Config) -> Result<()> {
        if config.real() != self.resolved.of(&self.destination) {
            return Err(not_served(&config.destination));
        }
        locked(&self.bucket).clone_from(&config.bucket);
        Ok(())
    }

    /// Keeps the request of a peer or a reader inside the run.
    pub(super) fn confine(&self, location: &mut RunLocation, ask: Option<&Ask>) -> Result<()> {
        if !ask.is_some_and(is_about_node) {
            self.check(location)?;
        }
        // A link in the sender's path could lead elsewhere a moment later.
        location.destination.clone_from(&self.destination);
        location.resolved.clone_from(&self.resolved);
        let files = match ask {
            Some(Ask::Look(look)) => &look.files[..],
            Some(Ask::Open(open)) => std::slice::from_ref(&open.name),
            _ => &[],
        };
        // The folder may also contain other runs, whose names cannot start with `_`.
        let foreign = files.iter().find(|name| !name.starts_with('_') && !is_of_run(name));
        foreign.map_or(Ok(()), |name| Err(not_served(&self.destination.join(name))))
    }

    /// Adapts the agent's `budget` to the memory limit that it shares with the job.
    pub(super) fn budget(&self, budget: Budget) -> Budget {
        let budget = budget.with_overflow(self.overflow.clone());
        if self.has_default_budget && self.overflow.is_some() {
            budget.with_default_limit()
        } else {
            budget
        }
    }

    pub(super) fn sweep_overflow(&self) {
        self.overflow.iter().for_each(|overflow| overflow.sweep_replicas());
    }

    fn holds_steps(&self) -> Result<bool> {
        let ram = MemoryTier::reader(&self.ram_dir);
        let has_shards = survey(&[&ram])?.iter().any(|at| !at.listings[0].manifests.is_empty());
        Ok(has_shards || !parity::held(&ram)?.is_empty())
    }

    /// Whether the bucket has the last checkpoint that was sealed on `disk`.
    fn is_in_bucket(&self, disk: &DiskTier) -> Result<bool> {
        let Some(bucket) = locked(&self.bucket).clone() else { return Ok(false) };
        let sealed = survey(&[disk])?.into_iter().filter(|at| at.sealed()).map(|at| at.key);
        let Some(last) = sealed.max_by_key(|key| (key.attempt.number, key.step)) else {
            return Ok(false);
        };
        let clock: SharedClock = Arc::new(SystemClock);
        Ok(in_bucket(&*bucket.open(&clock)?, &last, &[])? == InBucket::Sealed)
    }
}

/// Whether the run that the request names is only a placeholder.
fn is_about_node(ask: &Ask) -> bool {
    match ask {
        Ask::Relay(relay) => relay.request.iter().flat_map(|it| &it.ask).any(is_about_node),
        Ask::Query(query) => matches!(json::decode(query), Ok(Query::Runs { .. })),
        _ => matches!(ask, Ask::NodeHealth(_)),
    }
}

fn not_served(path: &Path) -> Error {
    Error::invalid(format!(
        "another job has started this agent for itself, so it does not serve {}: leave out agent= \
         and TIERKEEP_AGENT",
        path.display()
    ))
}

impl NodeState {
    /// The RAM directories of the runs that this agent takes over at its start.
    pub(super) fn run_dirs(&self) -> Vec<PathBuf> {
        if let Some(job) = &self.job {
            return vec![job.ram_dir.clone()];
        }
        let entries = self.users.roots().into_iter().flat_map(fs::read_dir).flatten().flatten();
        let has_agent = |dir: &PathBuf| is_held(&agent_lock(dir)).unwrap_or(false);
        entries.map(|entry| entry.path()).filter(|dir| !has_agent(dir)).collect()
    }

    /// How long a run without trainers keeps its memory.
    pub(super) fn idle(&self) -> Duration {
        match &self.job {
            Some(job) if job.is_over.load(Ordering::Acquire) => Duration::ZERO,
            _ => self.settings.idle,
        }
    }
}

impl AgentServer {
    /// The same as [`open`](Self::open), for the run at `destination` only.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_for_job(
        settings: Settings,
        destination: &Path,
    ) -> Result<(Arc<Self>, UnixListener)> {
        let resolved = Resolved::now(destination);
        let ram_dir = config::ram_dir_of_real(&settings.ram_root, &resolved.of(destination));
        let home = config::home(&settings.ram_root, &resolved.of(destination));
        let job = JobRun {
            destination: destination.into(),
            resolved,
            overflow: Overflow::new(&home, &ram_dir, None).map(Arc::new),
            has_default_budget: settings.ram_bytes_max.is_none(),
            ram_dir,
            home,
            bucket: Mutex::default(),
            is_over: AtomicBool::new(false),
        };
        Self::open_with(settings, Some(job))
    }

    /// While `is_over`, the agent writes the newest step to disk and frees the run's memory.
    #[must_use]
    pub fn job_work(&self, is_over: bool) -> JobWork {
        let Some(job) = &self.node.job else { return JobWork::default() };
        if job.is_over.swap(is_over, Ordering::AcqRel) != is_over {
            self.node.changed.notify();
        }
        let ranks = self.node.hosted_ranks();
        JobWork {
            has_trainer: ranks.iter().any(|rank| rank.trainer().is_some()),
            is_copying: ranks.iter().any(|rank| rank.is_busy() || rank.is_sending()),
            is_rescuing: self.node.disk_replicas.is_rescuing()
                || ranks.iter().any(|rank| rank.is_rescuing()),
            holds_steps: !is_over || job.holds_steps().unwrap_or(true),
        }
    }

    /// After [`end`](Self::end): deletes the run's RAM directory. False if that has steps, and so stays.
    /// `is_shared`: all nodes have the same directory on disk.
    ///
    /// # Errors
    /// RAM, disk or bucket did not answer.
    pub fn clear_job(&self, is_shared: bool) -> Result<bool> {
        let Some(job) = &self.node.job else { return Ok(false) };
        if job.holds_steps()? {
            return Ok(false);
        }
        remove_tree(&job.ram_dir)?;
        job.sweep_overflow();
        // The next job may get other nodes, and need not wait for these.
        let disk = DiskTier::reader(&job.home);
        if is_shared || job.is_in_bucket(&disk)? {
            for entry in disk.list(ROSTER)? {
                disk.delete(&format!("{ROSTER}/{}", entry.name))?;
            }
        }
        Ok(true)
    }
}
