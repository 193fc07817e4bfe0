//! `LocalSession` owns one rank of a run: its lock, its tiers and slots, its attempt, and the threads
//! that copy its shards to other tiers.
//!
//! open -> begin (choose the resume point, record it) -> lease a slot, publish it -> shut
//!
//! It works with slots and manifests, never with tensors, so it can run in another process than the
//! training. Copying the state and its checksums belong to `checkpointer`.
//!
//! # Invariants
//!
//! - Nothing is published before the attempt is recorded and the rank is claimed.
//! - A leased slot stays busy until it is published or returned.
//! - In a forked child every call is refused and changes nothing.

mod adapter;
mod close;
mod home;
mod leading;
mod loss;
mod pin;
mod pressure;
pub(crate) mod reclaim;
mod resume;
mod run;
mod slots;
mod timeline;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::JoinHandle,
};

pub(crate) use self::adapter::LocalAttempt;
use self::{
    home::Home,
    leading::{Leading, StartingGuard},
    run::Running,
};
use crate::{
    catalog::{
        attempt::AttemptRecord, bucket_lease::BucketLease, copies::ShardCopy, resume::Request,
    },
    cluster::{
        Peers,
        decisions::{Decisions, remote::RemoteDecisions},
    },
    config::Config,
    error::{Error, Result},
    format::chunk::CHUNK_BYTES,
    ids::{Id, Rank},
    persist::{Persister, save::Save, shards::Shard, stale_slots::clear_strangers},
    restore::{origin::Origin, removal::Gate, shard::ShardReader, sources::RestoreEnd},
    session::{
        context::{RankStorage, SessionContext},
        start::{begin, failure, if_full, lease_run},
    },
    tier::{
        Tier, TierKind,
        fallback::is_broken,
        memory::{
            MemoryTier, budget::Budget, overflow::Overflow, slot::SlotPayload, slots::SlotPool,
        },
        quota::Quota,
    },
    util::{
        clock::{SharedClock, SystemClock},
        events::EventLog,
        lock::{FileId, Ownership},
        notify::{Notifier, locked},
        thread,
    },
};

/// The error of an older session after a newer one of the same process has taken its rank.
pub(crate) const TAKEN_OVER: &str = "a newer Checkpointer of this process has taken over this run";

/// How many calls of `prepare` may be running or waiting.
const PREPARES_MAX: usize = 8;

/// Which kind of process a `LocalSession` runs in.
pub(crate) enum SessionMode {
    /// The process that trains.
    Trainer,
    /// An agent, with the limits that it sets for the run. `peers` are the agents of other nodes, if there
    /// are any. The trainer has drawn the ids.
    Agent {
        budget: Box<Budget>,
        disk_quotas: Arc<[Quota]>,
        start: Id,
        nonce: Id,
        peers: Option<Peers>,
        /// The run's bucket, as the trainer's user may use it.
        bucket: Option<Arc<dyn Tier>>,
    },
}

/// Owns one rank of a run. See the module's documentation.
pub(crate) struct LocalSession {
    pub(crate) storage: RankStorage,
    /// A lock beside the slots, for a session without an agent. While it is held, other runs leave this
    /// memory alone.
    live: Option<Ownership>,
    /// Held by the leader. The other ranks recognise its attempt record by this lock.
    start_lock: Mutex<Option<Ownership>>,
    /// See [`lease_run`]. Released with `start_lock`.
    run_lease: Mutex<Option<Ownership>>,
    bucket_lease: Mutex<Option<BucketLease>>,
    /// The trainer is gone, so a start that is still under way takes no lease.
    has_ended: AtomicBool,
    running: Mutex<Option<Running>>,
    /// Number of resume decisions so far. Locked while one is being made.
    resume_decisions: Mutex<u32>,
    /// The newest thread that prepares slots, if there was one.
    preparing: Mutex<Option<JoinHandle<()>>>,
    /// Number of these threads. Each waits for the one before it.
    prepares: Arc<AtomicUsize>,
    watcher: Mutex<Option<pressure::Watcher>>,
    /// What the leader knows about the other ranks.
    leading: Mutex<Arc<Leading>>,
}

impl LocalSession {
    /// Takes the rank: opens its tiers and takes its locks. Records nothing yet. `wrap` may put a
    /// wrapper around each tier. `takes_over` gets the id of the rank's lock, and ends an older session
    /// of this process that has the same lock, before anything touches its slots.
    ///
    /// # Errors
    /// A directory cannot be used, or another live process has the rank.
    pub(crate) fn open(
        config: Config,
        ground: SessionMode,
        wrap: &dyn Fn(Arc<dyn Tier>) -> Arc<dyn Tier>,
        takes_over: &dyn Fn(FileId) -> Result<()>,
    ) -> Result<Self> {
        config.check()?;
        let clock: SharedClock = Arc::new(SystemClock);
        let (budget, disk_quotas, start, nonce, mapped, peers, bucket) = match ground {
            SessionMode::Trainer => {
                let budget = Budget::open(&config.ram_root, config.ram_bytes_max)?;
                let start = config.attempt_id.or(config.start).map_or_else(Id::random, Ok)?;
                let bucket =
                    config.bucket.as_ref().map(|bucket| bucket.open(&clock)).transpose()?;
                (budget, Arc::default(), start, Id::random()?, true, None, bucket)
            }
            SessionMode::Agent { budget, disk_quotas, start, nonce, peers, bucket } => {
                (*budget, disk_quotas, start, nonce, false, peers, bucket)
            }
        };
        Origin::check(&config.ram_dir(), &config.destination)?;
        let notifier = Arc::new(Notifier::default());
        let event_log = EventLog::notifying(notifier.clone());
        let rank = Some((Rank(config.rank), event_log.clone()));
        let take_rank = || {
            let home = Home::open(&config, peers.is_some(), disk_quotas.clone())?;
            let overflow = (mapped || budget.overflow().is_some())
                .then(|| Overflow::new(&config.home(), &config.ram_dir(), rank.clone()));
            let budget = budget.clone().with_overflow(overflow.flatten().map(Arc::new));
            let ram = wrap(Arc::new(MemoryTier::open(&config.ram_dir(), budget.clone())?));
            let ownership = home
                .lock(&config, peers.as_ref().map(|peers| peers.network.me()), &clock)
                .inspect_err(|e| failure::report(&config, peers.as_ref(), start, e))?;
            Ok((home, budget, ram, ownership))
        };
        // An agent has waited for `tierkeep rm` already.
        let (home, budget, ram, ownership) =
            if mapped { Gate::pass(&config, &*clock, take_rank) } else { take_rank() }
                .map_err(|e| if_full(&config, e))?;
        takes_over(ownership.id())?;
        Origin::write(&config)?;
        let live = mapped.then(|| reclaim::announce(&config, &*clock)).transpose()?;
        home.sweep(&config)?;
        let disk_limits = home.limits();
        let disk = wrap(home.into_tier(&config, &clock));
        let bucket = bucket.map(wrap);
        let pool = SlotPool::new(
            ram.clone(),
            config.ram_dir(),
            Rank(config.rank),
            config.slots,
            budget,
            notifier.clone(),
            mapped,
        );
        pool.place_on(config.numa_node);
        pool.adopt()?;
        let (closed, is_awaited, has_agent_now) = Default::default();
        let pid = std::process::id();
        let context = Arc::new(SessionContext {
            config,
            event_log,
            clock,
            notifier,
            closed,
            is_awaited,
            has_agent_now,
            start,
            nonce,
            pid,
        });
        let is_hosted = !mapped;
        let storage = RankStorage {
            context,
            ownership,
            ram,
            disk,
            disk_limits,
            bucket,
            is_hosted,
            is_starting: false.into(),
            pool,
            fetched_into: Mutex::default(),
            raised_failure: Mutex::default(),
            peers,
            has_job_agent: false,
            disk_replicas: None,
        };
        let start_lock = match storage.config.leads().then(|| storage.start_lock()) {
            // Ranks with peers find their leader through its agent.
            Some(Err(e)) if storage.peers.is_some() && is_broken(&e) => None,
            other => {
                other.transpose().map_err(|e| if_full(&storage.config, e)).inspect_err(|e| {
                    failure::report(&storage.config, storage.peers.as_ref(), start, e)
                })?
            }
        };
        Ok(Self {
            storage,
            live,
            start_lock: Mutex::new(start_lock),
            run_lease: Mutex::default(),
            bucket_lease: Mutex::default(),
            has_ended: false.into(),
            running: Mutex::new(None),
            resume_decisions: Mutex::new(0),
            preparing: Mutex::new(None),
            prepares: Arc::default(),
            watcher: Mutex::default(),
            leading: Mutex::default(),
        })
    }

    /// The id of the rank's lock. It identifies an older session of the same rank.
    pub(crate) fn id(&self) -> FileId {
        self.storage.ownership.id()
    }

    /// Chooses the checkpoint to resume from, or reads the leader's choice, and claims the rank.
    /// Returns a reader of this rank's shard, or `None` to start at step 0. A second call in the same
    /// process (a rollback) starts a new attempt. `quiet` then waits for running copies of the old
    /// attempt, and `forget` drops its saves.
    ///
    /// # Errors
    /// A tier did not answer, the leader's record did not appear in time, another process has claimed
    /// the rank, or no good copy of the shard was found.
    pub(crate) fn begin(
        &self,
        request: Request,
        quiet: &dyn Fn() -> Result<()>,
        forget: &dyn Fn(),
    ) -> Result<Option<ShardReader>> {
        self.check_open(true)?;
        let mut decisions = locked(&self.resume_decisions);
        let storage = &self.storage;
        if locked(&self.run_lease).is_none()
            && let Some(lease) = lease_run(storage)?
        {
            let mut held = locked(&self.run_lease);
            // The trainer may have ended during the wait.
            *held = locked(&self.start_lock).is_some().then_some(lease);
        }
        let _starting = StartingGuard(storage);
        self.stop_watching_memory();
        let before = (self.fetched_bytes(), storage.pool.holds());
        // The old attempt keeps running until the new one is recorded.
        let started = begin(storage, request, *decisions);
        *locked(&storage.fetched_into) = None;
        let started = started?;
        *decisions += 1;
        quiet()?;
        let old = locked(&self.running).take();
        if let Some(old) = old {
            // Open saves of the old attempt fail with this error. The new attempt itself copies the
            // checkpoint that it resumes from to the other tiers.
            let newer = Error::Fenced { why: "a newer start of this run has begun".into() };
            old.stop(storage, Some(&newer), storage.config.slot_wait)?;
        } else {
            self.avoid_earlier_shortage(&started.record)?;
        }
        let keep = started.record.parent.map(|p| p.key());
        if !storage.is_hosted && storage.config.leads() {
            let backlog = started.elsewhere.backlog.iter().map(|step| step.key.clone());
            let needed: Vec<_> = backlog.chain(keep.clone()).collect();
            clear_strangers(&*storage.ram, &storage.config, &needed);
        }
        let is_durable = started.stands.is_durable;
        // A rank that does not save may have the only copy of the resumed checkpoint from an earlier attempt.
        let keeps_slot = storage.config.saves() || !is_durable;
        forget();
        let restorable = started.restorable.map(|mut found| {
            let slot = storage.pool.find(&found.key).filter(|_| keeps_slot);
            found.slot = slot.and_then(|slot| slot.map().cloned());
            found
        });
        let mut stands = started.stands;
        if started.elsewhere.lacks_disk_copy(storage) {
            // A checkpoint in the bucket is durable, so no slot waits to bring it to disk.
            stands.is_durable = stands.complete_in_bucket;
        }
        let in_ram = stands.waits_in_ram(&started.record);
        // A shard that is not durable goes to disk from its slot. Replicas are sent from the slot in
        // either case.
        let is_own =
            |found: &&ShardReader| found.rank.0 == storage.config.rank && storage.config.saves();
        let resumed =
            restorable.as_ref().filter(is_own).filter(|_| in_ram || storage.replicas() > 0);
        let resumed = resumed.and_then(|found| resumed_shard(&storage.pool, found));
        let resumed = resumed.into_iter().collect();
        let record = started.record.clone();
        let persister = self.run(started.record, started.elsewhere, stands, resumed)?;
        self.free_spare_slots(&persister, keep.as_ref().filter(|_| keeps_slot))?;
        if (keep.is_none() || is_durable) && !record.rollback && !record.replaces {
            self.sweep_overflow(&persister);
        }
        if let Some(kept) = persister.decisions().kept_here().filter(|_| storage.config.leads()) {
            self.join_as_leader(kept)?;
        }
        self.announce(&record)?;
        self.lease_bucket(&record)?;
        restorable.iter().for_each(|shard| self.note_source(shard, &before, &persister));
        let persister = Arc::downgrade(&persister);
        if self.has_memory_limit() || storage.pool.has_further() {
            self.watch_memory(&record, persister.clone())?;
        }
        Ok(restorable.map(|found| {
            let over = RestoreEnd::new(move || {
                let Some(persister) = persister.upgrade() else { return };
                persister.was_read();
                if is_durable {
                    persister.clear_strangers(); // The first save may need the memory.
                }
            });
            ShardReader { restore_end: Some(over), ..found }
        }))
    }

    fn decisions(&self, record: &AttemptRecord) -> Result<Decisions> {
        let storage = &self.storage;
        let lone = storage.config.is_lone();
        let Some(peers) = storage.peers.as_ref().filter(|_| !lone) else {
            return Ok(Decisions::of_rank(&storage.config, &record.attempt));
        };
        let led =
            peers.cluster.led(&peers.location).filter(|led| led.record.attempt == record.attempt);
        let node = match led {
            Some(led) => led.node.clone(),
            None if storage.config.leads() => peers.network.me(),
            None => {
                return Err(Error::NotFound { what: format!("the leader of {}", record.attempt) });
            }
        };
        if node == peers.network.me() {
            let decisions = peers.cluster.local_decisions(&storage.config, record);
            decisions.notify_of_changes(&storage.notifier);
            return Ok(Decisions::spread_from(decisions));
        }
        let home = RemoteDecisions::new(
            peers,
            node,
            record.attempt.dir(),
            &storage.clock,
            &storage.notifier,
            &storage.is_awaited,
        )?;
        Ok(Decisions::at_home(home))
    }

    /// Checks that all slots can be created with `len` bytes. If `may_overflow`, they may be files on disk.
    fn check_slots(&self, len: u64, may_overflow: bool) -> Result<()> {
        let pool = &self.storage.pool;
        let check = || {
            self.with_room(|| pool.check_budget(len))?;
            // An installed agent has tested its RAM tier at its start.
            let is_tested = self.storage.is_hosted && pool.budget().overflow().is_none();
            if !is_tested && pool.missing(len) > 0 { pool.probe(len) } else { Ok(()) }
        };
        if may_overflow { pool.budget().or_overflow(pool.missing(len), check) } else { check() }
    }

    /// Prepares every slot for `len` bytes, in the background.
    ///
    /// # Errors
    /// [`Error::Budget`] at once, with the sum for all slots.
    pub(crate) fn prepare(&self, len: u64) -> Result<()> {
        let pool = self.storage.pool.clone();
        let event_log = self.storage.event_log.clone();
        match self.check_slots(len, true) {
            // The save that needs the slot waits for it.
            Err(Error::BudgetPending { .. }) => return Ok(()),
            checked => checked?,
        }
        self.running().iter().for_each(|(_, persister)| persister.expect_shards_of(len));
        self.prepare_in_background(move || {
            match pool.budget().or_overflow(pool.missing(len), || pool.prepare(len)) {
                Ok(()) | Err(Error::Fenced { .. } | Error::BudgetPending { .. }) => {}
                Err(e) => {
                    let text = format!("could not reserve shared memory for saves: {}", e.chain());
                    event_log.warn("prepare_failed", None, text);
                }
            }
        })
    }

    /// Runs `create`, which creates slots, on a thread of its own.
    fn prepare_in_background(&self, create: impl FnOnce() + Send + 'static) -> Result<()> {
        let event_log = self.storage.event_log.clone();
        let mut preparing = locked(&self.preparing);
        self.storage.check_closed()?;
        let waiting = self.prepares.clone();
        if waiting.fetch_add(1, Ordering::AcqRel) >= PREPARES_MAX {
            waiting.fetch_sub(1, Ordering::AcqRel);
            return Ok(()); // The earlier calls reserve the slots, and a save adds what they lack.
        }
        let before = preparing.take();
        let work = move || {
            // Wait for the thread before this one. Two at once would skip the slots that the other one
            // keeps busy.
            if let Some(before) = before
                && before.join().is_err()
            {
                event_log.error(
                    "prepare_failed",
                    None,
                    "the thread that reserves shared memory panicked",
                );
            }
            create();
            waiting.fetch_sub(1, Ordering::AcqRel);
        };
        *preparing = Some(thread::spawn("tierkeep-prepare", work)?);
        Ok(())
    }

    /// Runs `work`. If memory is short, frees the memory of dead runs and of ranks that have moved to
    /// another node, and runs `work` once more.
    fn with_room<T>(&self, work: impl Fn() -> Result<T>) -> Result<T> {
        let done = work();
        let may_reclaim = self.live.is_some() || self.storage.has_job_agent;
        if !may_reclaim || !matches!(done, Err(Error::Budget { .. })) {
            return done;
        }
        let freed = reclaim::reclaim(&self.storage.config);
        let has_moved = self.live.is_some()
            && self.running().is_some_and(|(_, persister)| persister.clear_moved());
        if freed.is_empty() && !has_moved {
            return done;
        }
        freed.into_iter().for_each(|text| self.storage.event_log.info("memory_freed", None, text));
        work()
    }

    /// True while slots are being prepared.
    pub(crate) fn is_preparing(&self) -> bool {
        locked(&self.preparing).as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Sets the number of resume decisions that a reconnected trainer has seen. If the answer to one
    /// was lost, the trainer asks again, and this number leads to the recorded decision.
    pub(crate) fn set_decisions(&self, seen: u32) {
        *locked(&self.resume_decisions) = seen;
    }

    /// Number of resume decisions so far.
    pub(crate) fn resume_decisions(&self) -> u32 {
        *locked(&self.resume_decisions)
    }

    /// The record of the running attempt, and its persister.
    pub(crate) fn running(&self) -> Option<(Arc<AttemptRecord>, Arc<Persister>)> {
        let running = locked(&self.running);
        running.as_ref().map(|r| (r.record.clone(), r.persister.clone()))
    }

    /// Fails if this session is closed, was taken over, or belongs to another process. `begins`: the
    /// caller starts a new attempt. Then it is no error if another rank has already recorded that
    /// attempt.
    pub(crate) fn check_open(&self, begins: bool) -> Result<()> {
        self.storage.check_pid()?;
        self.storage.ownership.check()?;
        let superseded = !self.storage.ownership.is_current();
        let fenced = locked(&self.running)
            .as_ref()
            .is_some_and(|r| r.persister.is_fenced() && !(begins && r.persister.is_fenced_by_us()));
        if superseded || fenced {
            let why = if superseded {
                TAKEN_OVER
            } else {
                "a newer start of the job has taken over this run"
            };
            return Err(Error::Fenced { why: why.into() });
        }
        self.storage.check_closed()
    }

    /// The tiers to read from, nearest first.
    pub(crate) fn tiers(&self) -> Vec<Arc<dyn Tier>> {
        let storage = &self.storage;
        [&storage.ram, &storage.disk].into_iter().chain(&storage.bucket).cloned().collect()
    }
}

/// The shard that an attempt resumes from, if a slot of this process holds it.
fn resumed_shard(pool: &SlotPool, found: &ShardReader) -> Option<Shard> {
    let in_ram = |c: &&ShardCopy| found.tiers[c.tier].kind() == TierKind::Ram;
    let copy = found.copies.iter().find(in_ram)?;
    let payload = &copy.manifest.payload;
    if payload.chunk_bytes != CHUNK_BYTES {
        // Another build wrote it with another chunk size. Only a restore can check it, so it is not
        // copied to other tiers. A later save reuses its slot.
        return None;
    }
    Some(Shard {
        key: found.key.clone(),
        identity: copy.manifest.identity.clone(),
        payload: SlotPayload { slot: pool.find(&found.key)?, len: payload.length },
        manifest: copy.bytes.clone(),
        save: Save::new(found.key.step.0),
        published: true,
        complete: false,
        reported: false,
        digest: String::new(),
        chunks: Some(payload.chunks.clone()),
    })
}
