//! Shared state of one rank. [`SessionContext`] (settings, clock, ids) exists in the trainer and in the
//! agent. [`RankStorage`] (tiers, slots) exists only in the process that owns the rank.

use std::{
    ops::Deref,
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::{
    cluster::Peers,
    config::Config,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Id,
    persist::{
        disk_replicas::DiskReplicaTarget,
        locate::{Locator, ShardSources},
    },
    tier::{Tier, disk::DiskTier, memory::slots::SlotPool},
    util::{
        clock::SharedClock,
        events::EventLog,
        lock::{Ownership, start_lock_path},
        notify::Notifier,
    },
};

/// Settings of one rank's handle, and what all its parts share.
#[derive(Debug)]
pub(crate) struct SessionContext {
    pub(crate) config: Config,
    pub(crate) event_log: EventLog,
    pub(crate) clock: SharedClock,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) closed: AtomicBool,
    /// True while somebody waits until this session has ended or is recovered. It then asks no agent again
    /// that does not answer.
    pub(crate) is_awaited: Arc<AtomicBool>,
    /// Set if this process looked for an agent and found none. Tells whether one has started since.
    pub(crate) has_agent_now: OnceLock<fn() -> bool>,
    /// Identifies this start of the process. The leader's id becomes the attempt's id.
    pub(crate) start: Id,
    /// Identifies this writer. The id is part of its payloads' names.
    pub(crate) nonce: Id,
    /// The process that opened this handle. A forked child must not use it.
    pub(crate) pid: u32,
}

impl SessionContext {
    pub(crate) fn check_closed(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::invalid("this Checkpointer is closed"));
        }
        Ok(())
    }

    pub(crate) fn check_pid(&self) -> Result<()> {
        if self.is_ours() {
            return Ok(());
        }
        Err(Error::Fenced {
            why: format!(
                "this Checkpointer belongs to process {}: a forked child process cannot use it",
                self.pid
            ),
        })
    }

    /// False in a forked child.
    pub(crate) fn is_ours(&self) -> bool {
        self.pid == std::process::id()
    }
}

/// The tiers and slots of one rank.
pub(crate) struct RankStorage {
    pub(crate) context: Arc<SessionContext>,
    pub(crate) ownership: Ownership,
    pub(crate) ram: Arc<dyn Tier>,
    pub(crate) disk: Arc<dyn Tier>,
    /// The same without its wrappers, to ask how much room is left.
    pub(crate) disk_limits: Arc<DiskTier>,
    /// The bucket that checkpoints are uploaded to.
    pub(crate) bucket: Option<Arc<dyn Tier>>,
    /// True in an agent. Its trainer reads shards through descriptors of files on this node.
    pub(crate) is_hosted: bool,
    /// This rank is the leader, and other nodes learn that it starts an attempt (`start::other_job`).
    pub(crate) is_starting: AtomicBool,
    pub(crate) pool: Arc<SlotPool>,
    /// The slot that a shard is being fetched into. Locked while a fetch takes or publishes a slot.
    pub(crate) fetched_into: Mutex<Option<PathBuf>>,
    /// The name of the leader's error that this rank has raised last (`start::failure`).
    pub(crate) raised_failure: Mutex<Option<String>>,
    /// The agents of other nodes.
    pub(crate) peers: Option<Peers>,
    /// The job has started this agent for itself.
    pub(crate) has_job_agent: bool,
    pub(crate) disk_replicas: Option<DiskReplicaTarget>,
}

impl Deref for RankStorage {
    type Target = SessionContext;
    fn deref(&self) -> &SessionContext {
        &self.context
    }
}

impl RankStorage {
    /// True if the job's ranks may be on several nodes that do not see each other's directories.
    pub(crate) fn is_spread(&self) -> bool {
        self.peers.is_some() && !self.config.is_lone()
    }

    pub(crate) fn sources(&self) -> ShardSources {
        ShardSources {
            here: [self.ram.clone(), self.disk.clone()],
            peers: self.peers.clone(),
            bucket: self.bucket.clone(),
            event_log: self.event_log.clone(),
            nonce: self.nonce,
        }
    }

    /// Begins a search for the shards of `key`.
    pub(crate) fn locator(&self, run_id: Id, key: &CheckpointKey) -> Locator {
        Locator::new(self.sources(), run_id, key)
    }

    /// How many replicas of each shard other nodes should hold.
    pub(crate) fn replicas(&self) -> usize {
        match self.peers {
            Some(_) => self.config.replicas.unwrap_or(1) as usize,
            None => 0,
        }
    }

    /// Takes the lock that is named after this start of the job. While it is held, the other ranks
    /// follow the attempt record with the same id.
    pub(crate) fn start_lock(&self) -> Result<Ownership> {
        let path = start_lock_path(&self.config.home(), &self.start);
        Ownership::take_over(&path, "this start of the job", self.config.lock_wait, &*self.clock)
    }
}
