//! The public handle of one rank on a run: open it, begin a start of the job, save, close. It turns
//! each state into a filled slot. Who owns the rank is not decided here: `session::local` in this
//! process, or the node's agent.
//!
//! The calls come in this order: `open`, `begin` (decides which checkpoint to resume from, and records it),
//! `save` as often as needed, `close`.
//!
//! # Invariants
//!
//! - Nothing is saved before the start of the job is recorded and this rank has claimed its place in it.
//! - The steps of one start increase, and each step is published once.
//! - A save that fails is reported. It leaves the training, the older checkpoints and the
//!   slots as they were.
//! - In a forked child process every call is refused, and nothing is changed.

mod auto;
mod close;
mod loss;
mod refusal;
mod resumed;
pub mod device;
pub mod folder;
pub mod idle;
mod save;
pub mod snapshot;
mod stop;
mod stopwatch;
mod stored;

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet, HashMap},
    ffi::OsStr,
    path::PathBuf,
    sync::{
        Arc, LazyLock, Mutex, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc,
    },
    time::Duration,
};

use crate::{
    agent::client::{Agent, AgentSession, has_default_agent, wait_for_agent_of},
    catalog::attempt::{AttemptRecord, Parent},
    catalog::resume::{Request, Target},
    checkpointer::device::DeviceCopier,
    config::{Config, Resolved, variables},
    error::{Error, Result},
    format::{layout::Layout, manifest::Meta},
    ids::Id,
    persist::save::{Level, Save},
    restore::{reader::Reader, shard::ShardReader, sources::RestoreEnd},
    session::{
        RunningAttempt, Session,
        context::SessionContext,
        local::{LocalSession, SessionMode},
    },
    state::{State, Tensor, TensorSpec},
    tier::{
        Tier,
        disk::DiskTier,
        fallback::optional_disk,
        memory::{MemoryTier, map::Pin},
    },
    util::{
        clock::{Deadline, SharedClock, SystemClock},
        events::EventLog,
        lock::FileId,
        notify::locked,
    },
};

/// How long a pin waits for the other ranks to save its step.
const PIN_WAIT: Duration = Duration::from_secs(30);

/// The arguments of one save.
pub struct SaveRequest {
    /// The number of training steps that are complete.
    pub step: u64,
    /// The state. Its memory must stay readable until the save is staged, and nobody may write to it before
    /// that. The owners of `late` tensors wait for it. A rank that does not save ignores the state.
    pub state: State,
    /// The metrics and tags that the user gives with the save.
    pub meta: Meta,
    /// Copy `late` tensors in the background, after `save` has returned.
    pub overlap: bool,
    /// Copies the tensors that lie on a device into the slot ([`Memory::InSlot`]).
    ///
    /// [`Memory::InSlot`]: crate::state::Memory::InSlot
    pub bring: Option<Box<dyn DeviceCopier>>,
    /// Skip the step if every slot is in use, instead of waiting for one.
    pub skip_if_busy: bool,
    /// Dropped after the copy. It holds whatever keeps the state's memory alive.
    pub keep_alive: Box<dyn Any + Send + Sync>,
    /// Called about every 100 ms while the save waits for a slot. If it returns true, the wait ends and
    /// the step is not saved.
    pub interrupted: Option<Interrupted>,
}

/// Whether the caller wants to stop waiting, for example after Ctrl-C.
pub(crate) type Interrupted = Box<dyn Fn() -> bool + Send + Sync>;

struct Inner {
    owner: Arc<dyn Session>,
    saves: Mutex<BTreeMap<u64, Save>>,
    kept: Mutex<stored::KeptSaves>,
    layout: Mutex<Option<Arc<Layout>>>,
    /// A pattern that matches no tensor was reported. That happens only once.
    warned_unused: AtomicBool,
    stopping: Mutex<stop::Stopping>,
    /// How many copies run in the background. While there are any, tensors must not change.
    copying: AtomicUsize,
    /// How many of them read host memory.
    copying_host: AtomicUsize,
    /// How many saves are not published yet, including those that are still being copied.
    publishing: AtomicUsize,
    /// Sends work to the thread that copies in the background, once there is one.
    copier: Mutex<Option<mpsc::Sender<save::Work>>>,
    /// The restore that reads this start's checkpoint, while it exists.
    reading: Mutex<Weak<RestoreEnd>>,
    /// Why that restore has failed.
    refusal: Mutex<Option<String>>,
    auto: Mutex<Option<auto::AutoSchedule>>,
    stopwatch: Mutex<Option<stopwatch::Stopwatch>>,
    /// When the caller began to prepare the next save.
    blocked_since: Mutex<Option<Duration>>,
}

impl Inner {
    fn context(&self) -> &SessionContext {
        self.owner.context()
    }
}

/// The public handle of one rank on a run. Clones are the same handle.
#[derive(Clone)]
pub struct Checkpointer {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Checkpointer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let config = self.config();
        f.debug_struct("Checkpointer")
            .field("destination", &config.destination)
            .field("rank", &config.rank)
            .finish_non_exhaustive()
    }
}

/// Identifies a rank in this process, so that a second handle of the same rank finds the first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum HandleKey {
    /// The file of the rank's lock.
    Lock(FileId),
    /// The agent's socket, the run and the rank.
    Agent(PathBuf, PathBuf, u32),
}

impl HandleKey {
    /// Ends an earlier handle of the same rank in this process.
    fn take_over(&self) -> Result<()> {
        let first = locked(&HANDLES).get(self).and_then(Weak::upgrade);
        match first.filter(|first| first.context().is_ours()) {
            Some(first) => first.taken_over(),
            None => Ok(()),
        }
    }
}

/// The handles of this process. A second handle of a rank ends the first one before it touches the slots.
static HANDLES: LazyLock<Mutex<HashMap<HandleKey, Weak<Inner>>>> = LazyLock::new(Mutex::default);

/// How many past saves are remembered. Saving an older step than those again is an error.
const SAVES_KEPT: usize = 64;

impl Checkpointer {
    /// Takes the rank: opens the tiers and locks, or connects to the agent that does so.
    /// Nothing is recorded yet.
    ///
    /// # Errors
    /// A directory cannot be used, or another live process has the rank.
    pub fn open(mut config: Config) -> Result<Self> {
        if config.leads() {
            variables::warn_of_unknown();
        }
        if !config.is_folder_chosen {
            folder::choose(&config, &[folder::claim(&config)]).apply(&mut config);
        }
        let Some(socket) = config.agent.clone() else {
            return Self::open_local(config, &|tier| tier);
        };
        config.resolved = Resolved::now(&config.destination);
        let hosted = HandleKey::Agent(socket.clone(), config.real(), config.rank);
        hosted.take_over()?;
        Ok(Self::of(Arc::new(AgentSession::open(config, socket)?), hosted))
    }

    /// The same as [`open`](Self::open), with the node's agent if there is one (`find_agent`). A handle
    /// without an agent reports that once. A process with a token waits for its agent, and never runs
    /// without one.
    ///
    /// # Errors
    /// As [`open`](Self::open), or the agent that `requested` names does not answer.
    pub fn find(mut config: Config, requested: Option<&OsStr>) -> Result<Self> {
        let found = wait_for_agent_of(&config, requested)?;
        if let Agent::At { socket, .. } = &found {
            config.agent = Some(socket.clone());
        }
        let handle = Self::open(config)?;
        if matches!(found, Agent::None { .. }) {
            handle.inner.context().has_agent_now.get_or_init(|| has_default_agent);
        }
        found.report(handle.event_log());
        Ok(handle)
    }

    /// The tiers that [`open`](Self::open) would use, for reading only. This takes no lock and creates
    /// nothing, so it works beside a live owner and on a read-only file system.
    ///
    /// # Errors
    /// The options do not fit the bucket.
    pub fn look(config: &Config) -> Result<Reader> {
        let destination = folder::choose(config, &[folder::look(config)]).folder;
        Self::look_in_chosen_folder(&Config { destination, ..config.clone() })
    }

    /// The same as [`look`](Self::look), if the ranks have agreed on the destination already.
    pub fn look_in_chosen_folder(config: &Config) -> Result<Reader> {
        let clock: SharedClock = Arc::new(SystemClock);
        let mut tiers: Vec<Arc<dyn Tier>> = vec![
            Arc::new(MemoryTier::reader(&config.ram_dir())),
            if config.bucket.is_some() || config.agent.is_some() {
                optional_disk(&config.home(), &config.ram_dir())
            } else {
                Arc::new(DiskTier::reader(&config.home()))
            },
        ];
        if let Some(bucket) = &config.bucket {
            tiers.push(bucket.open(&clock)?);
        }
        Ok(Reader::of(tiers))
    }

    /// The same as [`open`](Self::open), but without an agent, and with `wrap` around each tier. For
    /// tests.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    #[cfg(any(test, feature = "testing"))]
    pub fn open_wrapped(
        mut config: Config,
        wrap: &dyn Fn(Arc<dyn Tier>) -> Arc<dyn Tier>,
    ) -> Result<Self> {
        folder::choose(&config, &[folder::claim(&config)]).apply(&mut config);
        Self::open_local(config, wrap)
    }

    fn open_local(
        mut config: Config,
        wrap: &dyn Fn(Arc<dyn Tier>) -> Arc<dyn Tier>,
    ) -> Result<Self> {
        config.resolved = Resolved::now(&config.destination);
        let by_lock = |lock| HandleKey::Lock(lock).take_over();
        let session = LocalSession::open(config, SessionMode::Trainer, wrap, &by_lock)?;
        if session.storage.config.allows_extra_slots {
            session.storage.pool.allow_further();
        }
        let hosted = HandleKey::Lock(session.id());
        Ok(Self::of(Arc::new(Arc::new(session)), hosted))
    }

    fn of(owner: Arc<dyn Session>, hosted: HandleKey) -> Self {
        let inner = Arc::new(Inner {
            owner,
            saves: Mutex::new(BTreeMap::new()),
            kept: Mutex::default(),
            layout: Mutex::new(None),
            warned_unused: AtomicBool::new(false),
            stopping: Mutex::default(),
            copying: AtomicUsize::new(0),
            copying_host: AtomicUsize::new(0),
            publishing: AtomicUsize::new(0),
            copier: Mutex::new(None),
            reading: Mutex::default(),
            refusal: Mutex::default(),
            auto: Mutex::default(),
            stopwatch: Mutex::default(),
            blocked_since: Mutex::default(),
        });
        locked(&HANDLES).insert(hosted, Arc::downgrade(&inner));
        Self { inner }
    }

    /// Decides which checkpoint this start of the job resumes from, or follows the leader's decision, and
    /// claims the rank. `None`: the job begins at step 0. Another call in the same process is a rollback,
    /// and begins a new start.
    ///
    /// # Errors
    /// A tier did not answer, the leader's record did not appear in time, another process has claimed the
    /// rank, or no good copy of this rank's shard was found.
    pub fn begin(&self, request: &Request) -> Result<Option<ShardReader>> {
        let inner = &self.inner;
        let quiet = || inner.wait_for_copies(self.config().slot_wait);
        let called = inner.context().clock.monotonic();
        let found = inner
            .owner
            .begin(*request, &quiet, &|| locked(&inner.saves).clear())
            .inspect_err(|_| folder::release(self.config()))?;
        self.set_refusal(None);
        inner.start_stopwatch(called);
        let resumed = found.as_ref().map(|shard| (shard.step().0, shard.manifest().payload.length));
        let config = self.config_in_force();
        *locked(&inner.auto) =
            Some(auto::AutoSchedule::new(config, inner.context().clock.monotonic(), resumed));
        let reading = found.as_ref().and_then(|found| found.restore_end.as_ref());
        *locked(&inner.reading) = reading.map_or_else(Weak::new, Arc::downgrade);
        Ok(found.map(|found| {
            let near = || resumed::other_shards(&inner.owner, &found.key);
            let rest = found.other_shards.clone().unwrap_or_else(near);
            ShardReader { other_shards: Some(rest), ..found }
        }))
    }

    /// Creates the slots for a state of this form and allocates their pages, in the background. A rank that
    /// does not save has no slots.
    ///
    /// # Errors
    /// [`Error::Budget`] at once, with the calculation, if neither memory nor the run's folder has room;
    /// or a replicated tensor is on a device.
    pub fn prepare(&self, tensors: &[Tensor]) -> Result<()> {
        self.slot_len(tensors)?.map_or(Ok(()), |len| self.inner.owner.prepare(len))
    }

    /// Makes the checks of [`prepare`](Self::prepare), but allocates nothing.
    ///
    /// # Errors
    /// As `prepare`. Unless `may_overflow`, also if the slots would have to be files on disk.
    pub fn check_slots(&self, tensors: &[Tensor], may_overflow: bool) -> Result<()> {
        self.slot_len(tensors)?
            .map_or(Ok(()), |len| self.inner.owner.check_slots(len, may_overflow))
    }

    /// The bytes of this rank's shard of such a state. `None` if it does not save.
    ///
    /// # Errors
    /// The handle is closed, or the state cannot be saved.
    pub fn slot_len(&self, tensors: &[Tensor]) -> Result<Option<u64>> {
        self.check_open()?;
        if !self.config().saves() {
            return Ok(None);
        }
        let layout = self.layout(tensors.iter().map(|t| &t.spec))?;
        layout.check_memory(tensors)?;
        Ok(Some(layout.len))
    }

    fn layout<'a>(
        &self,
        specs: impl ExactSizeIterator<Item = &'a Arc<TensorSpec>> + Clone,
    ) -> Result<Arc<Layout>> {
        let mut kept = locked(&self.inner.layout);
        if let Some(layout) = kept.as_ref().filter(|l| l.fits(specs.clone())) {
            return Ok(layout.clone());
        }
        let layout = Arc::new(Layout::of_rank(
            specs.cloned().collect(),
            &self.config().replicated,
            self.config().rank,
        )?);
        *kept = Some(layout.clone());
        Ok(layout)
    }

    /// The checkpoint of another run that all ranks of this start begin with. The first rank that asks
    /// decides, by its `proposal`, so the answer stays the same if the other run goes on meanwhile.
    ///
    /// # Errors
    /// The directory did not answer.
    pub fn agree_on_init(&self, proposal: &str) -> Result<String> {
        self.check_open()?;
        self.running_attempt()?.init(proposal)
    }

    /// Registers slots with a device from now on: new ones before they are used, existing ones at the next
    /// [`prepare`](Self::prepare).
    pub fn pin_with(&self, pin: Arc<dyn Pin>) {
        self.inner.owner.pin_with(pin);
    }

    /// Waits up to `timeout` until no copy runs in the background. After true, any tensor may be changed.
    ///
    /// # Errors
    /// This process is a forked child.
    pub fn fence(&self, timeout: Duration) -> Result<bool> {
        self.wait_for_none(&self.inner.copying, timeout)
    }

    /// The same as [`fence`](Self::fence), but only for tensors in host memory. Tensors on a
    /// device may still be read.
    ///
    /// # Errors
    /// This process is a forked child.
    pub fn fence_host(&self, timeout: Duration) -> Result<bool> {
        self.wait_for_none(&self.inner.copying_host, timeout)
    }

    fn wait_for_none(&self, copying: &AtomicUsize, timeout: Duration) -> Result<bool> {
        let place = self.inner.context();
        place.check_pid()?;
        let deadline = Deadline::after(&*place.clock, timeout);
        loop {
            let seen = place.notifier.seen();
            let since = place.clock.monotonic();
            if copying.load(Ordering::Acquire) == 0 {
                return Ok(true);
            }
            let Some(left) = deadline.left(&*place.clock) else { return Ok(false) };
            place.notifier.wait(seen, left);
            self.inner.note_stall(None, since);
            self.inner.auto_has_waited(since);
        }
    }

    fn running_attempt(&self) -> Result<Arc<dyn RunningAttempt>> {
        if let Some(running) = self.inner.owner.running_attempt() {
            return Ok(running);
        }
        // The first save came without `restore`. That is right for a new run, and an error for any other.
        self.begin(&Target::New.strict())?;
        self.inner.owner.running_attempt().ok_or_else(|| {
            Error::Bug("the Checkpointer has no open run right after it opened one".into())
        })
    }

    fn check_open(&self) -> Result<()> {
        self.inner.owner.check_open(false)
    }

    /// Events and counters.
    #[must_use]
    pub fn event_log(&self) -> &EventLog {
        &self.inner.context().event_log
    }

    /// The settings.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.inner.context().config
    }

    /// The same with the run's retention, which is known once this start has begun.
    #[must_use]
    pub fn config_in_force(&self) -> Config {
        let running = self.inner.owner.running_attempt();
        self.config().in_force(running.as_ref().and_then(|it| it.record().retention.as_ref()))
    }

    /// The id of this process start. If rank 0 gives its id to the other ranks, all of them belong to
    /// one start of the job.
    #[must_use]
    pub fn start_id(&self) -> Id {
        self.inner.context().start
    }

    /// The record of this start of the job, once it has begun.
    #[must_use]
    pub fn attempt(&self) -> Option<AttemptRecord> {
        self.inner.owner.running_attempt().map(|running| running.record().clone())
    }

    /// The tiers, nearest first.
    #[must_use]
    pub fn tiers(&self) -> Vec<Arc<dyn Tier>> {
        resumed::tiers(&self.inner.owner)
    }

    /// The step with NaN or infinity that the run has abandoned for the checkpoint that this start resumes
    /// from. A framework's own steps after that checkpoint are then abandoned too. Ask on the leader.
    pub fn abandoned_non_finite(&self) -> Option<Parent> {
        self.attempt().filter(|record| record.parent.is_some())?.start?.non_finite
    }

    /// The values of `rollback_to` that the run had carried out when this attempt began.
    pub fn rollbacks(&self) -> BTreeSet<String> {
        self.attempt().and_then(|record| record.start?.rollbacks).unwrap_or_default()
    }

    /// The steps whose data this attempt must leave out, even if an earlier start had the `rollback_to`.
    pub fn steps_to_skip(&self) -> u64 {
        self.attempt().and_then(|record| record.start?.skip).unwrap_or(0)
    }

    /// The run's last tier through the agent, which accepts writes of this rank's names below `_files/`.
    /// `None` without an agent.
    #[must_use]
    pub fn agent_files(&self) -> Option<Arc<dyn Tier>> {
        self.inner.owner.agent_files()
    }

    /// Pins a checkpoint of this run's lineage, so that retention keeps it, or removes the pin.
    ///
    /// # Errors
    /// There is no such complete checkpoint, or the tier did not answer.
    pub fn pin(&self, step: u64, pinned: bool) -> Result<()> {
        self.check_open()?;
        if pinned {
            self.inner.promote(Some(step));
        }
        let saves = Vec::from_iter(locked(&self.inner.saves).range(step..).map(|it| it.1.clone()));
        let replaces = |newer: &Save| self.config().savers.len() > 1 || !newer.stays_in_memory();
        if let [save, newer @ ..] = &saves[..]
            && pinned
            && save.step() == step
            && save.stays_in_memory()
            && newer.iter().any(replaces)
        {
            let run = crate::util::text::shell_word(&self.config().destination);
            let text = format!(
                "step {step} is only in memory, where newer steps replace it although it is \
                 pinned: copy it, as in `tierkeep restore {run} --step {step} --to kept/gpt`, \
                 and pin a step before the next save"
            );
            self.inner.context().event_log.warn("pin_in_memory", Some(step), text);
        }
        if let Some(save) = saves.first().filter(|save| pinned && save.step() == step) {
            // Other ranks may still be saving the step. If it stays incomplete, the next call reports that.
            let _ = save.poll(Level::Ram, false, PIN_WAIT);
        }
        self.inner.owner.pin(step, pinned)?;
        locked(&self.inner.kept).set_pinned(step, pinned);
        Ok(())
    }
}
