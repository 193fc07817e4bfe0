//! Finds out whether the threads of a `Persister` have work left, for `checkpointer::idle`.
//!
//! A *version* counts the notifications and the turns that made progress. Each thread records the version
//! at which its last idle turn began. If all have recorded the current version, then each has checked for
//! work since the last change, and has found none.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::{Persister, context::Turn};

/// A thread that takes turns.
#[derive(Clone, Copy, Debug)]
pub(super) enum Thread {
    Steps,
    Disk,
    Peers,
    Bucket,
    Collector,
}

impl Thread {
    fn work(self) -> &'static str {
        match self {
            Self::Steps => "checks the steps in RAM",
            Self::Disk => "writes and deletes on disk",
            Self::Peers => "sends replicas",
            Self::Bucket => "uploads",
            Self::Collector => "deletes in the bucket",
        }
    }
}

/// What the turns of all threads have found.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// How many turns have made progress. Such a turn may leave work for another thread without notifying it.
    moves: AtomicU64,
    /// By [`Thread`].
    idle_at: [AtomicU64; 5],
}

impl Turns {
    /// `notifications` is the notifier's count.
    pub(super) fn version(&self, notifications: u64) -> u64 {
        notifications + self.moves.load(SeqCst)
    }

    /// Records the result of a turn that began at `version`.
    pub(super) fn record(&self, thread: Thread, version: u64, turn: &Turn) {
        match turn {
            Turn::Moved => {
                self.moves.fetch_add(1, SeqCst);
            }
            Turn::Waits => {}
            Turn::Idle => self.idle_at[thread as usize].store(version, SeqCst),
        }
    }
}

impl Persister {
    /// Describes a copy that has not ended, or a thread that has not confirmed that it is idle.
    ///
    /// `woken_at` is the version at which an earlier call woke the threads. If anything has changed since,
    /// this wakes them again.
    pub(crate) fn unfinished_work(&self, woken_at: &mut Option<u64>) -> Option<String> {
        if let Some(copy) = self.unfinished_copy() {
            return Some(copy);
        }
        let context = &self.context;
        let current = || context.turns.version(context.notifier.seen());
        if *woken_at != Some(current()) {
            context.notifier.notify();
            *woken_at = Some(current());
        }
        for thread in self.threads() {
            if *woken_at != Some(context.turns.idle_at[thread as usize].load(SeqCst)) {
                return Some(format!("the thread that {} is busy", thread.work()));
            }
        }
        if *woken_at != Some(current()) {
            return Some("a background thread has just found more work".into());
        }
        None
    }

    fn unfinished_copy(&self) -> Option<String> {
        if let Some(trouble) = self.disk.trouble() {
            return Some(format!("the disk is failing: {trouble}"));
        }
        if let Some(step) = self.disk.may_be_retried().filter(|_| self.context.config.leads()) {
            return Some(format!("step {step} has failed on disk, and will be written again"));
        }
        if !self.is_busy() {
            return None;
        }
        for save in self.shards.lock().saves() {
            let missing = save.waiting_for();
            if save.is_open() && !missing.is_empty() {
                return Some(format!("step {} is waiting for {missing}", save.step()));
            }
        }
        if let Some(step) = self.disk.now() {
            return Some(format!("step {step} is being written to disk"));
        }
        if self.is_sending() {
            return Some("an upload or a deletion in the bucket has not ended".into());
        }
        Some("a step has not reached all its tiers".into())
    }

    /// The threads that this rank has, including those that have not started yet.
    fn threads(&self) -> Vec<Thread> {
        let config = &self.context.config;
        let mut threads = vec![Thread::Steps];
        if config.saves() {
            threads.push(Thread::Disk);
        }
        if self.peers.as_ref().is_some_and(|peers| peers.replicas() > 0) {
            threads.push(Thread::Peers);
        }
        if self.bucket.is_some() {
            threads.push(Thread::Bucket);
        }
        if self.bucket.is_some() && config.leads() {
            threads.push(Thread::Collector);
        }
        threads
    }
}
