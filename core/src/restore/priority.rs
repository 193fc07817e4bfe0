//! A restore comes before copies in the background, because a training waits for it.
//!
//! [`Restores`] pauses the writers to disk and bucket of the same process between two blocks. [`Resuming`]
//! delays the first copies of a rank, also in an agent, until its trainer has read the resumed step.
//!
//! # Invariants
//!
//! - Restores delay one payload by [`YieldingPayload`]'s limit at most, however many follow each other. So a
//!   thread that reads checkpoints without a pause does not keep a step from the disk.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::util::clock::{Clock, Deadline};

/// How often a waiting writer checks whether the restores have ended.
const POLL: Duration = Duration::from_millis(2);

/// The longest that one payload waits for restores.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Counts the restores that are copying bytes. The upper half is the id of their process, because a forked
/// child and the processes of the simulation see this memory too.
#[derive(Debug, Default)]
pub(crate) struct Restores(AtomicU64);

/// Those of this process.
pub(crate) static RESTORES: Restores = Restores(AtomicU64::new(0));

/// The number of this process's restores in a value of [`Restores`].
fn own_count(value: u64) -> u32 {
    let count = value as u32;
    if count > 0 && value >> 32 == u64::from(std::process::id()) { count } else { 0 }
}

impl Restores {
    /// Writers wait until the result is dropped.
    pub(crate) fn begin(&self) -> Restoring<'_> {
        let pid = u64::from(std::process::id());
        let add = |value| Some((pid << 32) + u64::from(own_count(value)) + 1);
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        Restoring(self)
    }

    /// For the threads that must write one payload within `allowed`. They wait for a quarter of that at most.
    pub(crate) fn giving_way(&self, allowed: Duration) -> YieldingPayload<'_> {
        YieldingPayload { restores: self, limit: wait_within(allowed), until: OnceLock::new() }
    }
}

/// How long a copy that must end within `allowed` may wait for restores.
pub(crate) fn wait_within(allowed: Duration) -> Duration {
    WAIT_MAX.min(allowed / 4)
}

/// Whether a rank's trainer still reads the checkpoint that it resumes from.
#[derive(Debug)]
pub(crate) struct Resuming {
    begun: Duration,
    is_reading: AtomicBool,
}

impl Resuming {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        Self { begun: clock.monotonic(), is_reading: true.into() }
    }

    /// Whether a copy still waits for the trainer. It waits for `limit` at most, because the trainer may have
    /// died.
    pub(crate) fn delays(&self, clock: &dyn Clock, limit: Duration) -> bool {
        self.is_reading.load(Ordering::Acquire)
            && clock.monotonic().saturating_sub(self.begun) < limit
    }

    pub(crate) fn is_reading(&self) -> bool {
        self.is_reading.load(Ordering::Acquire)
    }

    /// The trainer has read the checkpoint, or will not read it. False if that was known.
    pub(crate) fn end(&self) -> bool {
        self.is_reading.swap(false, Ordering::AcqRel)
    }
}

/// A restore that is copying bytes.
pub(crate) struct Restoring<'a>(&'a Restores);

impl Drop for Restoring<'_> {
    fn drop(&mut self) {
        let subtract = |value| (own_count(value) > 0).then(|| value - 1);
        let _ = self.0.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
    }
}

/// See [`Restores::giving_way`].
pub(crate) struct YieldingPayload<'a> {
    restores: &'a Restores,
    limit: Duration,
    until: OnceLock<Deadline>,
}

impl YieldingPayload<'_> {
    /// Called before each block is written.
    pub(crate) fn wait(&self, clock: &dyn Clock) {
        while own_count(self.restores.0.load(Ordering::Relaxed)) > 0
            && self.until.get_or_init(|| Deadline::after(clock, self.limit)).left(clock).is_some()
        {
            clock.pause(POLL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Its time passes only in pauses.
    #[derive(Debug, Default)]
    struct Paused(Mutex<Duration>);

    impl Clock for Paused {
        fn monotonic(&self) -> Duration {
            *self.0.lock().unwrap()
        }
        fn unix_ms(&self) -> u64 {
            0
        }
        fn pause(&self, time: Duration) {
            *self.0.lock().unwrap() += time;
        }
    }

    #[test]
    fn background_copy_waits_for_the_restore_or_a_timeout() {
        let clock = Paused::default();
        let limit = Duration::from_secs(1);
        let quick = Resuming::new(&clock);
        let dead = Resuming::new(&clock);
        assert!(quick.delays(&clock, limit) && quick.end());
        assert!(!quick.delays(&clock, limit) && dead.delays(&clock, limit));
        clock.pause(limit);
        assert!(!dead.delays(&clock, limit));
    }

    #[test]
    fn background_writer_waits_a_bounded_time_for_restores() {
        let restores = Restores::default();
        let clock = Paused::default();
        let limit = Duration::from_secs(1);
        let writer = restores.giving_way(4 * limit);
        drop(restores.begin());
        writer.wait(&clock);
        assert_eq!(clock.monotonic(), Duration::ZERO);
        for _ in 0..3 {
            let _restoring = restores.begin();
            writer.wait(&clock);
            assert_eq!(clock.monotonic(), limit);
        }
    }
}
