//! Watches a job's memory limit, and moves its slots to files before the kernel would kill it.
//!
//! A job needs the most memory between two saves, and more as time passes. So a thread samples the control
//! groups. It exists only under a limit or with further slots, which go first. No save waits for a sample.

use std::{
    sync::{
        Arc, Weak,
        mpsc::{self, RecvTimeoutError},
    },
    thread::JoinHandle,
    time::Duration,
};

use super::LocalSession;
use crate::{
    catalog::{
        attempt::AttemptRecord,
        timeline::{End, Start, Timeline},
    },
    error::Result,
    format::paths::CheckpointKey,
    persist::Persister,
    tier::memory::slots::SlotPool,
    util::{notify::locked, size::human, thread},
};

/// The samples are frequent enough for a job that allocates at this rate.
const BYTES_PER_MS: u64 = 8 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Other jobs may be waiting for the further slots.
const PAUSE_WITH_FURTHER: Duration = Duration::from_millis(250);

/// One start that is killed before its first upload is an ordinary preemption.
const KILLED_STARTS: u32 = 2;

/// The thread, which ends when the sender is dropped.
pub(super) struct Watcher(mpsc::Sender<()>, JoinHandle<()>);

impl LocalSession {
    /// Uses files from the start, also for the resumed step, if earlier starts may have lacked memory.
    /// Otherwise a job that grows too suddenly for the thread would be killed each time.
    pub(super) fn avoid_earlier_shortage(&self, record: &AttemptRecord) -> Result<()> {
        let pool = &self.storage.pool;
        let Some(overflow) = pool.budget().overflow() else { return Ok(()) };
        let limits: Vec<_> = pool.budget().groups().iter().map(|group| group.high).collect();
        let why = if let Some(&limit) = limits.iter().find(|&&limit| overflow.had_shortage(limit)) {
            reason("an earlier start", limit)
        } else if let Some(&limit) = limits.iter().min().filter(|_| self.keeps_being_killed(record))
        {
            format!(
                "the last {KILLED_STARTS} starts were killed and left no checkpoint, possibly by the \
                 memory limit of {}",
                human(limit)
            )
        } else {
            return Ok(());
        };
        let moved =
            overflow.activate(&why, || pool.check_overflow()).and_then(|()| pool.move_to(overflow));
        if let Err(e) = moved {
            tracing::warn!("could not move checkpoints from memory to files: {}", e.chain());
        }
        pool.adopt_again()
    }

    /// Asks the bucket, because the note of a shortage is lost with a pod.
    fn keeps_being_killed(&self, record: &AttemptRecord) -> bool {
        let first = record.attempt.number.saturating_sub(KILLED_STARTS);
        let is_stuck = !record.rollback && first > record.parent.map_or(0, |it| it.attempt.number);
        let has_answered = !record.is_without_bucket();
        let bucket = self.storage.bucket.as_deref().filter(|_| is_stuck && has_answered);
        // The leader raises an exception if another rank is killed.
        let was_not_killed = |start: &Start| match start.end {
            Some(End::Failed) => self.storage.config.world == 1 || start.saves == 0,
            end => end.is_some(),
        };
        let mut known = Timeline::new(record.run_id);
        bucket.is_some_and(|bucket| known.read(bucket).unwrap_or(false))
            && !known.starts.iter().filter(|start| start.attempt >= first).any(was_not_killed)
    }

    /// Whether the slots share a limit with the job, and can move to files.
    pub(super) fn has_memory_limit(&self) -> bool {
        let budget = self.storage.pool.budget();
        budget.overflow().is_some() && self.storage.config.saves() && !budget.groups().is_empty()
    }

    /// Starts the thread, unless it runs.
    pub(super) fn watch_memory(
        &self,
        record: &AttemptRecord,
        persister: Weak<Persister>,
    ) -> Result<()> {
        let pool = Arc::clone(&self.storage.pool);
        let config = &self.storage.config;
        let mut watcher = locked(&self.watcher);
        if watcher.is_some() {
            return Ok(());
        }
        let attempt = record.attempt.number;
        let parent = record.parent;
        let slots = config.slots;
        // A replaced start frees no slot by itself, so nobody should wait for that. An agent evicts them.
        let start = persister.clone();
        let is_current = move || start.upgrade().is_some_and(|it| !it.is_fenced());
        // An only slot, and the steps that a rollback abandons, give way only to a save.
        let may_go = move |key: &CheckpointKey| {
            slots > 1
                && (key.attempt.number == attempt || parent.is_some_and(|it| key.step.0 <= it.step))
                && persister.upgrade().is_some_and(|persister| persister.release(key, true))
        };
        let (stop, stopped) = mpsc::channel();
        let work = move || {
            let mut pause = Duration::ZERO;
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                if pool.has_further()
                    && is_current()
                    && let Err(e) = pool.review_further(&may_go)
                {
                    tracing::debug!("could not give back a further slot: {}", e.chain());
                }
                pause = sample(&pool, &may_go)
                    .inspect_err(|e| tracing::debug!("could not free memory: {}", e.chain()))
                    .unwrap_or(PAUSE_MAX);
                if pool.has_further() {
                    pause = pause.min(PAUSE_WITH_FURTHER);
                }
            }
        };
        self.storage.check_closed()?;
        *watcher = Some(Watcher(stop, thread::spawn("tierkeep-memory", work)?));
        Ok(())
    }

    pub(super) fn stop_watching_memory(&self) {
        if let Some(Watcher(stop, thread)) = locked(&self.watcher).take() {
            drop(stop);
            let _ = thread.join(); // A panic was printed.
        }
    }

    /// Deletes the slot files that this rank has left on other nodes or before a reboot. The newest step
    /// must be durable.
    pub(super) fn sweep_overflow(&self, persister: &Persister) {
        let config = &self.storage.config;
        if let Some(overflow) = self.storage.pool.budget().overflow()
            && overflow.exists()
            // The files of a replacement have their links on another node.
            && !persister.is_fenced()
            && self.storage.ownership.confirm().is_ok()
            && persister.backlog().is_ok_and(|steps| steps.is_empty())
        {
            overflow
                .sweep_ranks(|rank| rank == config.rank || config.leads() && rank >= config.world);
        }
    }
}

/// Frees memory if it is short. Returns the time until the next sample.
fn sample(pool: &SlotPool, may_go: &dyn Fn(&CheckpointKey) -> bool) -> Result<Duration> {
    let budget = pool.budget();
    let bytes = pool.bytes_in_memory();
    let overflow = budget.overflow().filter(|overflow| bytes > 0 || !overflow.is_active());
    let tightest = budget.groups().into_iter().min_by_key(|group| group.free());
    let Some((overflow, group)) = overflow.zip(tightest) else { return Ok(PAUSE_MAX) };
    let slack = group.free().checked_sub(budget.low_mark(bytes));
    if slack.is_none() && !overflow.is_active() {
        overflow.note_shortage(group.high)?;
        overflow.activate(&reason("the job", group.high), || pool.check_overflow())?;
    }
    if overflow.is_active() {
        pool.free_memory(may_go)?;
    }
    Ok(Duration::from_millis(slack.unwrap_or(0) / BYTES_PER_MS).clamp(PAUSE_MIN, PAUSE_MAX))
}

fn reason(who: &str, limit: u64) -> String {
    format!("{who} has come close to its memory limit of {} (its control group)", human(limit))
}
