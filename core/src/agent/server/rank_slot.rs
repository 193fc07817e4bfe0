//! A rank's entry in an agent. One thread at a time may open or close the rank. Any thread may look at
//! it.

use std::{
    ops::{Deref, DerefMut},
    sync::{
        Arc, Mutex, MutexGuard, TryLockError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::rank::HostedRank;
use crate::util::{
    clock::{Clock, Deadline},
    notify::{before_lock, locked},
};

/// How often a thread that waits for a locked entry tries again.
const LOOK: Duration = Duration::from_millis(5);

/// One rank of one run. A thread that opens or closes the rank keeps the entry locked, possibly for as
/// long as a disk hangs.
#[derive(Debug, Default)]
pub(super) struct RankEntry {
    taken: Mutex<Option<Arc<HostedRank>>>,
    /// The rank as it was when the entry was last unlocked.
    seen: Mutex<Option<Arc<HostedRank>>>,
    waiting: Mutex<RankWaiters>,
}

/// Trainers that wait for a rank, and the session that they wait for.
#[derive(Debug, Default)]
struct RankWaiters {
    trainers: usize,
    /// The attempt and the flag of a session that is being recovered (`SessionContext::is_awaited`).
    recovered: Option<(u32, Arc<AtomicBool>)>,
}

/// A session that is being recovered.
pub(super) struct Recovering<'a>(&'a RankEntry);

impl RankEntry {
    /// Locks the entry for a trainer. If the agent is recovering the rank, it stops waiting for a leader that
    /// may be gone for good.
    pub(super) fn lock_for_trainer(&self) -> RankGuard<'_> {
        locked(&self.waiting).trainers += 1;
        self.end_recovery_if(&|_| true);
        let taken = self.lock();
        locked(&self.waiting).trainers -= 1;
        taken
    }

    /// Ends the wait of a recovery for its leader, if its attempt `is_over`.
    pub(super) fn end_recovery_if(&self, is_over: &dyn Fn(u32) -> bool) {
        if let Some((attempt, is_awaited)) = &locked(&self.waiting).recovered
            && is_over(*attempt)
        {
            is_awaited.store(true, Ordering::Release);
        }
    }

    /// The agent recovers the rank with this session until the result is dropped.
    pub(super) fn recovers(&self, attempt: u32, is_awaited: &Arc<AtomicBool>) -> Recovering<'_> {
        let mut waiting = locked(&self.waiting);
        is_awaited.store(waiting.trainers > 0, Ordering::Release);
        waiting.recovered = Some((attempt, is_awaited.clone()));
        Recovering(self)
    }

    pub(super) fn lock(&self) -> RankGuard<'_> {
        RankGuard { rank_entry: self, guard: locked(&self.taken) }
    }

    /// `None`: another thread has locked the entry at this moment.
    pub(super) fn try_lock(&self) -> Option<RankGuard<'_>> {
        before_lock();
        let guard = match self.taken.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        Some(RankGuard { rank_entry: self, guard })
    }

    /// `None`: another thread has kept the entry locked until `deadline`.
    pub(super) fn lock_by(&self, clock: &dyn Clock, deadline: &Deadline) -> Option<RankGuard<'_>> {
        loop {
            if let Some(taken) = self.try_lock() {
                return Some(taken);
            }
            deadline.left(clock)?;
            clock.pause(LOOK);
        }
    }

    /// The rank as it was when the entry was last unlocked. Never waits, and keeps nobody from locking
    /// the entry.
    pub(super) fn seen(&self) -> Option<Arc<HostedRank>> {
        locked(&self.seen).clone()
    }
}

impl Drop for Recovering<'_> {
    fn drop(&mut self) {
        if let Some((_, is_awaited)) = locked(&self.0.waiting).recovered.take() {
            is_awaited.store(false, Ordering::Release);
        }
    }
}

/// A locked [`RankEntry`].
pub(super) struct RankGuard<'a> {
    rank_entry: &'a RankEntry,
    guard: MutexGuard<'a, Option<Arc<HostedRank>>>,
}

impl Deref for RankGuard<'_> {
    type Target = Option<Arc<HostedRank>>;
    fn deref(&self) -> &Self::Target {
        &self.guard
    }
}

impl DerefMut for RankGuard<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.guard
    }
}

impl Drop for RankGuard<'_> {
    fn drop(&mut self) {
        locked(&self.rank_entry.seen).clone_from(&self.guard);
    }
}
