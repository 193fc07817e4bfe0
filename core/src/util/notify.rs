//! Wakes threads that wait for a change. The notification does not say what has changed: the woken
//! threads check again.

use std::{
    pin::pin,
    sync::{Condvar, Mutex, OnceLock},
    time::Duration,
};

use tokio::sync::Notify;

use super::clock::{Clock, Deadline};

/// A counter of changes that threads can wait for.
#[derive(Debug, Default)]
pub struct Notifier {
    count: Mutex<u64>,
    changed: Condvar,
    /// Wakes those that wait without a thread.
    woken: Notify,
}

impl Notifier {
    /// Counts a change and wakes all waiting threads.
    pub fn notify(&self) {
        *locked(&self.count) += 1;
        self.changed.notify_all();
        self.woken.notify_waiters();
    }

    /// The current count. Read it before checking the state, and pass it to [`wait`](Self::wait)
    /// afterwards: then no change is missed.
    #[must_use]
    pub fn seen(&self) -> u64 {
        *locked(&self.count)
    }

    /// Waits for a change after `seen`, up to `timeout`.
    pub(crate) fn wait(&self, seen: u64, timeout: Duration) {
        let count = locked(&self.count);
        if *count == seen {
            // Notified, timed out or woken for no reason: the caller checks again in each case.
            let _ = self.changed.wait_timeout(count, timeout);
        }
    }

    /// Calls `ready` after each change until it has a value. `None`: the deadline has passed.
    pub(crate) fn wait_for<T>(
        &self,
        clock: &dyn Clock,
        deadline: &Deadline,
        ready: impl Fn() -> Option<T>,
    ) -> Option<T> {
        loop {
            let seen = self.seen();
            if let Some(value) = ready() {
                return Some(value);
            }
            self.wait(seen, deadline.left(clock)?);
        }
    }

    /// Waits for a change after `seen`, without a thread.
    pub(crate) async fn changed(&self, seen: u64) {
        let mut woken = pin!(self.woken.notified());
        woken.as_mut().enable(); // From here on, a change wakes this future.
        if self.seen() == seen {
            woken.await;
        }
    }
}

/// Only the simulation sets this, so that it can switch threads before each lock.
pub static BEFORE_LOCK: OnceLock<fn()> = OnceLock::new();

/// Call this before taking a lock in another way than by [`locked`]. Outside the simulation it is one load.
#[inline]
pub(crate) fn before_lock() {
    if let Some(hook) = BEFORE_LOCK.get() {
        hook();
    }
}

/// Locks a mutex, even if a thread has panicked while it held the lock. The data is still valid, because
/// it is always replaced as a whole.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    before_lock();
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
