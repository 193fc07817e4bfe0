//! The manager of the agent's RAM. It frees memory when a run has been idle, and when a request does not fit
//! the budget.
//!
//! Everything in RAM belongs to a run, and has one place in the eviction order ([`order`]). Within one place,
//! the run that has been idle longest goes first, and its oldest step. [`run`] finds what a run holds and
//! frees it, and [`evidence`] finds out what other tiers and nodes have.
//!
//! # Invariants
//!
//! - The slots of a live trainer, and the replicas and parity that protect them, are never evicted. Only
//!   those of an earlier start's steps give way, and only to their own job.
//! - Time decides only when a run is checked. A shard is freed only on evidence. A clean close frees no
//!   replica at once, because a preempted job closes just before its node goes away.
//! - A request evicts no more than it needs, and only what counts against the limit that it has hit.
//! - A shard of a kept step, or one that a restarted job relies on, is written to this node's disk before it
//!   is evicted. If the disk does not take it, it stays.
//! - A refusal names the last copies that stay, and says whether a running copy will end the shortage.
//! - A request that fits the budget does not come here. One that does not asks a few nodes, and all nodes
//!   only if that has not made room.
//! - Only the newest [`RECORDS_OF_RUNS`] runs keep bare records, because each request counts all files.
//! - A run's files are accessed as its user, on a separate thread. So a disk that hangs blocks no other run.

mod evidence;
mod order;
mod run;

use std::{
    collections::HashMap,
    fmt,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, Weak, mpsc},
    time::Duration,
};

use self::{
    evidence::Scope,
    order::Reason,
    run::{Allocation, Assessment, Eviction},
};
use super::{NodeState, replicas::Replicas};
use crate::{
    cluster::{Peers, RunLocation},
    error::{Context, Result},
    restore::origin::Origin,
    tier::memory::budget::{Evictor, NotFreed, Shortage},
    util::{
        backoff::Backoff,
        clock::{Clock, Deadline},
        notify::locked,
        thread,
    },
};

/// The shortest and the longest pause between two checks of an idle run.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// A check asks all nodes, and all holders become idle together. So they take turns, this far apart.
const TURN: Duration = Duration::from_millis(100);

/// How long a request waits for memory that is about to be free. Its sender waits 30 s for the answer if it
/// is a trainer, and 10 s if it is another agent.
const SESSION_WAIT: Duration = Duration::from_secs(20);
const PEER_WAIT: Duration = Duration::from_secs(5);

/// Pause between two tries of such a request, at first and at most.
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// How long a request waits for the thread that accesses a run's files.
const THREAD_WAIT: Duration = Duration::from_secs(5);

/// A run that has been active this recently keeps its records, because a replica may be about to follow.
const RECORDS_FOR: Duration = Duration::from_secs(10);

/// How many runs may have been active after one that has only records left, before those are deleted.
const RECORDS_OF_RUNS: usize = 32;

/// A run's real directory, and its user.
type RunKey = (PathBuf, u32);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct RamManager {
    runs: Mutex<HashMap<RunKey, TrackedRun>>,
    /// Locked while a request evicts, so that two requests do not both evict for the same shortage.
    evicting: Mutex<()>,
    replicas: OnceLock<Weak<Replicas>>,
}

/// A run that has a directory in the RAM tier.
#[derive(Debug)]
struct TrackedRun {
    location: RunLocation,
    ram_dir: PathBuf,
    /// When the run last had a trainer on this node, or a request about its replicas.
    active: Duration,
    /// When the last check of the idle run started.
    checked: Option<Duration>,
    /// When a request for memory last asked all nodes about the run.
    asked_all: Option<Duration>,
    /// Since when requests have waited for memory of the attempt with this number.
    awaited: Option<(u32, Duration)>,
    /// Set if the run has only small records left here: their bytes.
    records: Option<u64>,
    /// Whether it was checked for that, since it has become one of the old runs.
    is_checked_as_old: bool,
    /// The thread that checks the idle run has a clone of the first, that of a request one of the second.
    threads: [Arc<()>; 2],
    /// Locked while a shard is written to disk before its eviction.
    writing: Arc<Mutex<()>>,
}

impl TrackedRun {
    /// When the next check is due. Pauses double up to `idle`, and none is shorter than `pause_min`.
    fn due(&self, idle: Duration, turn: Duration, pause_min: Duration) -> Duration {
        let idle_from = self.active.saturating_add(idle);
        match self.checked.filter(|checked| *checked >= idle_from) {
            Some(checked) => {
                checked + (checked - idle_from).min(idle).min(PAUSE_MAX).max(pause_min) + turn
            }
            None => idle_from.saturating_add(turn),
        }
    }
}

/// One run, as the manager knew it at one moment.
#[derive(Clone, Debug)]
struct RunMemory {
    node: Arc<NodeState>,
    replicas: Arc<Replicas>,
    key: RunKey,
    location: RunLocation,
    ram_dir: PathBuf,
    active: Duration,
    writing: Arc<Mutex<()>>,
}

impl fmt::Display for RunMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.location.destination.display().fmt(f)
    }
}

impl RunMemory {
    fn new(replicas: &Arc<Replicas>, key: &RunKey, run: &TrackedRun) -> Self {
        let location = run.location.clone();
        let ram_dir = run.ram_dir.clone();
        let active = run.active;
        let writing = run.writing.clone();
        let node = replicas.node.clone();
        let replicas = replicas.clone();
        Self { node, replicas, key: key.clone(), location, ram_dir, active, writing }
    }

    fn act_as_user(&self) -> Result<()> {
        self.node.act_as(&self.location)
    }

    fn peers(&self) -> Option<Peers> {
        self.node.run(&self.location).peers().ok()
    }
}

/// Who asks for memory.
#[derive(Clone, Debug)]
pub(super) struct Requester {
    replicas: Weak<Replicas>,
    run: RunKey,
    /// True for a rank of this node, false for replicas and prefetched shards.
    is_session: bool,
}

impl Evictor for Requester {
    fn make_room(&self, retry: &mut dyn FnMut() -> Option<Shortage>) -> Option<NotFreed> {
        let replicas = self.replicas.upgrade()?;
        let wait = if self.is_session { SESSION_WAIT } else { PEER_WAIT };
        let deadline = Deadline::after(&replicas.node.clock, wait);
        let mut pause = RETRY.min;
        let mut scope = Scope::Near;
        loop {
            let left = replicas.node.ram.evict_for(&replicas, self, scope, retry)?;
            let may_help = !left.last_copies.is_empty() && !left.is_copying && !left.is_pending;
            match deadline.left(&replicas.node.clock) {
                Some(_) if scope == Scope::Near && (may_help || left.needs_all) => {
                    scope = Scope::All
                }
                Some(time) if left.is_pending => replicas.node.clock.pause(pause.min(time)),
                _ => return left.into_reason(),
            }
            pause = RETRY.after(pause);
        }
    }
}

/// What stays in RAM after a request has evicted all that it may.
#[derive(Default)]
struct Remainder {
    /// Some of it is about to be on disk or on another node.
    is_pending: bool,
    /// One sentence for each run that has last copies here.
    last_copies: Vec<String>,
    /// A copy is running that will free memory, but that may take longer than a request waits.
    is_copying: bool,
    needs_all: bool,
}

impl Remainder {
    fn into_reason(self) -> Option<NotFreed> {
        let is_temporary = self.is_copying || self.needs_all;
        let pending =
            is_temporary.then(|| "a checkpoint has to be copied out of RAM first".to_owned());
        let parts = pending.into_iter().chain(self.last_copies.into_iter().next());
        let why = parts.reduce(|first, second| format!("{first}; {second}"))?;
        Some(NotFreed { why, is_temporary })
    }
}

impl RamManager {
    /// Lets the manager reach the replicas.
    pub(super) fn attach(&self, replicas: &Arc<Replicas>) {
        let _ = self.replicas.set(Arc::downgrade(replicas));
    }

    pub(super) fn requester(&self, location: &RunLocation, is_session: bool) -> Requester {
        let replicas = self.replicas.get().cloned().unwrap_or_default();
        Requester { replicas, run: key_of(location), is_session }
    }

    /// Records that a run is active on this node.
    pub(super) fn touch(&self, node: &NodeState, location: &RunLocation) {
        let key = key_of(location);
        let ram_dir = node.ram_dir(location);
        let now = node.clock.monotonic();
        let mut runs = locked(&self.runs);
        let run = runs.entry(key).or_insert_with(|| TrackedRun {
            location: location.clone(),
            ram_dir,
            active: now,
            checked: None,
            asked_all: None,
            awaited: None,
            records: None,
            is_checked_as_old: false,
            threads: Default::default(),
            writing: Arc::default(),
        });
        run.location.umask.follow(&location.umask);
        (run.active, run.records, run.is_checked_as_old) = (now, None, false);
    }

    /// The runs that have a directory in the RAM tier.
    pub(super) fn locations(&self) -> Vec<RunLocation> {
        locked(&self.runs).values().map(|run| run.location.clone()).collect()
    }

    pub(super) fn forget(&self, location: &RunLocation) {
        let key = key_of(location);
        locked(&self.runs).remove(&key);
    }

    /// Finds the runs that earlier agents have left in RAM.
    pub(super) fn recover(replicas: &Arc<Replicas>) {
        for dir in replicas.node.run_dirs() {
            let replicas = replicas.clone();
            spawn(move || {
                if let Err(e) = replicas.node.ram.track_dir(&replicas.node, &dir) {
                    tracing::warn!("could not find the run of {}: {}", dir.display(), e.chain());
                }
            });
        }
    }

    /// Tracks the run of a RAM directory, for the user who owns the directory.
    fn track_dir(&self, node: &NodeState, dir: &Path) -> Result<()> {
        let Some(origin) = Origin::read(dir) else { return Ok(()) };
        let meta = std::fs::symlink_metadata(dir).at("stat", dir)?;
        let location =
            RunLocation::new(origin.destination, meta.uid(), meta.gid(), vec![meta.gid()])?;
        node.act_as(&location)?;
        if node.ram_dir(&location) == dir && !locked(&self.runs).contains_key(&key_of(&location)) {
            self.touch(node, &location);
        }
        Ok(())
    }

    /// Starts the checks of idle runs that are due, each on a thread of its own. Touches no disk.
    pub(super) fn check_idle_runs(&self, replicas: &Arc<Replicas>) {
        let (turn, pause_min) = turns(&replicas.node);
        let now = replicas.node.clock.monotonic();
        let entries = replicas.node.rank_entries();
        let hosted: Vec<_> =
            entries.iter().filter_map(|((dir, _), entry)| Some((dir, entry.seen()?))).collect();
        let mut runs = locked(&self.runs);
        let mut times = Vec::from_iter(runs.values().map(|run| run.active));
        times.sort_unstable();
        let newest_old = times.iter().rev().nth(RECORDS_OF_RUNS).copied();
        for (key, run) in runs.iter_mut() {
            let ranks = || hosted.iter().filter(|(dir, _)| **dir == key.0);
            if ranks().any(|(_, rank)| rank.trainer().is_some()) {
                run.active = now;
                continue;
            }
            if Arc::strong_count(&run.threads[0]) > 1 {
                continue;
            }
            let is_old = Some(run.active) <= newest_old && now >= run.active + RECORDS_FOR;
            // Ranks of this node write their newest step first, and need no other node for that.
            let is_first = run.checked.is_none_or(|checked| checked < run.active);
            let (scope, turn) = match ranks().next() {
                Some(_) if is_first => (Scope::Local, Duration::ZERO),
                _ => (Scope::All, turn),
            };
            let is_due = now >= run.due(replicas.node.idle(), turn, pause_min);
            let is_due = is_due && run.records.is_none();
            if !is_due && (!is_old || run.is_checked_as_old) {
                continue;
            }
            run.checked = is_due.then_some(now).or(run.checked);
            run.is_checked_as_old = is_old;
            let memory = RunMemory::new(replicas, key, run);
            let thread = run.threads[0].clone();
            spawn(move || {
                let _thread = thread;
                let freed = if is_due { memory.free_idle(scope) } else { memory.act_as_user() };
                if let Err(e) =
                    freed.and_then(|()| if is_old { memory.free_records() } else { Ok(()) })
                {
                    tracing::warn!("{memory}: could not free its memory: {}", e.chain());
                }
            });
        }
    }

    /// Evicts in order, until `retry` reports no shortage. Then returns `None`.
    fn evict_for(
        &self,
        replicas: &Arc<Replicas>,
        requester: &Requester,
        scope: Scope,
        retry: &mut dyn FnMut() -> Option<Shortage>,
    ) -> Option<Remainder> {
        let _evicting = locked(&self.evicting);
        let mut shortage = retry()?;
        let mut left = Remainder::default();
        let mut holdings = Vec::new();
        for (memory, found) in self.assess(replicas, requester, scope, &shortage) {
            left.is_pending |= found.is_writing || self.may_await(&memory, found.awaits);
            left.is_copying |= found.is_copying;
            left.needs_all |= found.needs_all;
            left.last_copies.extend(found.last_copies(&memory));
            holdings.extend(found.holdings.into_iter().map(|holding| (memory.clone(), holding)));
        }
        holdings.extend(self.records(replicas, &shortage));
        // Before anything goes that exists nowhere else, wait for what is about to.
        let may_go = |reason: Reason| {
            reason != Reason::LastCopy && (!left.is_pending || reason < Reason::Fallback)
        };
        holdings.retain(|(_, holding)| may_go(holding.reason));
        holdings.sort_by_key(|(memory, holding)| (holding.reason, memory.active, holding.age()));
        let mut refused = Vec::new();
        for (memory, holding) in holdings {
            if !shortage.counts(&memory.ram_dir) {
                continue;
            }
            let (done, evicted) = mpsc::channel();
            let needs_disk = holding.reason.needs_disk();
            spawn(move || {
                let evicted = memory.act_as_user().and_then(|()| memory.evict(&holding));
                let evicted = evicted.unwrap_or_else(|e| {
                    tracing::warn!("{memory}: could not free its memory: {}", e.chain());
                    Eviction::Done
                });
                let _ = done.send(evicted); // The request may have gone on.
            });
            match evicted.recv_timeout(THREAD_WAIT) {
                Ok(Eviction::Refused(why)) => refused.push(why),
                Ok(Eviction::Writing) | Err(_) if needs_disk => {
                    (left.is_pending, left.is_copying) = (true, true);
                }
                _ => {}
            }
            shortage = retry()?;
        }
        left.last_copies.splice(..0, refused); // The error names the first that should have gone.
        left.is_pending |= has_ending_rank(&replicas.node, &shortage);
        retry().map(|_| left) // One may have ended since the last try.
    }

    /// What each run holds that counts for `shortage`. Leaves out runs that do not answer in time.
    fn assess(
        &self,
        replicas: &Arc<Replicas>,
        requester: &Requester,
        scope: Scope,
        shortage: &Shortage,
    ) -> Vec<(RunMemory, Assessment)> {
        let (done, assessed) = mpsc::channel();
        let now = replicas.node.clock.monotonic();
        let pause_min = turns(&replicas.node).1;
        for (key, run) in locked(&self.runs).iter_mut() {
            let hangs = Arc::strong_count(&run.threads[1]) > 1;
            if hangs || run.records.is_some() || !shortage.counts(&run.ram_dir) {
                continue;
            }
            let is_early = run.asked_all.is_some_and(|asked| now < asked + pause_min);
            let scope = if is_early { Scope::Near } else { scope };
            if scope == Scope::All {
                run.asked_all = Some(now);
            }
            let memory = RunMemory::new(replicas, key, run);
            let thread = run.threads[1].clone();
            let done = done.clone();
            let requester = requester.clone();
            spawn(move || {
                let found = memory.assess(scope, Some(&requester));
                drop(thread);
                match found {
                    Ok(found) => drop(done.send((memory, found))), // The request may have gone on.
                    Err(e) => tracing::warn!("{memory}: could not check its memory: {}", e.chain()),
                }
            });
        }
        drop(done);
        let deadline = Deadline::after(&replicas.node.clock, THREAD_WAIT);
        std::iter::from_fn(|| assessed.recv_timeout(deadline.left(&replicas.node.clock)?).ok())
            .collect()
    }

    /// Whether a request may wait for an attempt of this run to copy its shards. An attempt that has not
    /// done so in time makes no later request wait.
    fn may_await(&self, memory: &RunMemory, attempt: Option<u32>) -> bool {
        let mut runs = locked(&self.runs);
        let now = memory.node.clock.monotonic();
        let Some((run, attempt)) = runs.get_mut(&memory.key).zip(attempt) else { return false };
        run.awaited.take_if(|(awaited, _)| *awaited != attempt);
        now < run.awaited.get_or_insert((attempt, now)).1 + SESSION_WAIT / 2
    }

    /// The records of runs that have nothing else here, if they are enough to end the shortage.
    fn records(
        &self,
        replicas: &Arc<Replicas>,
        shortage: &Shortage,
    ) -> Vec<(RunMemory, Allocation)> {
        let runs = locked(&self.runs);
        let now = replicas.node.clock.monotonic();
        let may_go = |run: &TrackedRun| {
            run.records.is_some()
                && now >= run.active + RECORDS_FOR
                && shortage.counts(&run.ram_dir)
        };
        let found = || runs.iter().filter(|(_, run)| may_go(run));
        if found().filter_map(|(_, run)| run.records).sum::<u64>() < shortage.bytes {
            return Vec::new();
        }
        found()
            .map(|(key, run)| (RunMemory::new(replicas, key, run), Allocation::RECORDS))
            .collect()
    }

    /// Runs `change`, unless the run has been active since `memory` was made. The run cannot become active
    /// meanwhile.
    fn if_unchanged<T>(
        &self,
        memory: &RunMemory,
        change: impl FnOnce(&mut HashMap<RunKey, TrackedRun>) -> T,
    ) -> Option<T> {
        let mut runs = locked(&self.runs);
        let is_unchanged = runs.get(&memory.key).is_some_and(|run| run.active == memory.active);
        is_unchanged.then(|| change(&mut runs))
    }
}

/// Whether another thread is ending a rank without a trainer. Its slots cannot be evicted meanwhile.
fn has_ending_rank(node: &NodeState, shortage: &Shortage) -> bool {
    node.rank_entries().iter().any(|(_, entry)| {
        let gone = entry.seen().filter(|hosted| hosted.trainer().is_none());
        gone.is_some_and(|hosted| shortage.counts(&hosted.session.storage.config.ram_dir()))
            && entry.try_lock().is_none()
    })
}

fn key_of(location: &RunLocation) -> RunKey {
    (location.real(), location.uid)
}

/// How long this node waits for its turn to ask all nodes, and how long the turns of all nodes take.
fn turns(node: &NodeState) -> (Duration, Duration) {
    let (position, nodes) = node.network.get().map_or((0, 0), |network| {
        let members = node.cluster.members(&**network);
        let me = network.me();
        (members.nodes.partition_point(|node| node.name < me), members.nodes.len())
    });
    let turns = |count: usize| TURN.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
    (turns(position), turns(nodes).max(PAUSE_MIN))
}

/// Runs `work` on a thread of its own, because it acts as a run's user, and a disk may hang.
fn spawn(work: impl FnOnce() + Send + 'static) {
    if let Err(e) = thread::try_spawn("tierkeep-ram", work) {
        tracing::error!("could not start a thread to free memory: {e}");
    }
}
