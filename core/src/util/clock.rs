//! The only source of time in this crate. Deadlines use monotonic time. Wall time is only for display and
//! for the retention rule keep-every-hours.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// A source of time. Tests use one of their own.
pub trait Clock: Send + Sync + std::fmt::Debug {
    /// Time since a fixed moment. Never decreases.
    fn monotonic(&self) -> Duration;
    /// Wall time in milliseconds since 1970.
    fn unix_ms(&self) -> u64;
    /// Waits. The clock of a test returns at once and advances its time.
    fn pause(&self, time: Duration);
}

/// A clock shared by all parts of one handle.
pub type SharedClock = Arc<dyn Clock>;

/// The system clock.
#[derive(Debug, Default)]
pub struct SystemClock;

#[allow(clippy::disallowed_methods)] // All other code takes a `Clock`.
impl Clock for SystemClock {
    fn monotonic(&self) -> Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
    }

    fn unix_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

/// The time at which a wait ends.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    at: Duration,
    length: Duration,
}

impl Deadline {
    /// A deadline `length` from now.
    #[must_use]
    pub fn after(clock: &dyn Clock, length: Duration) -> Self {
        Self { at: clock.monotonic().saturating_add(length), length }
    }

    /// The remaining time. `None` after the deadline.
    #[must_use]
    pub fn left(&self, clock: &dyn Clock) -> Option<Duration> {
        self.at.checked_sub(clock.monotonic()).filter(|d| !d.is_zero())
    }

    /// The error for a wait that has reached the deadline. `what` is what it waited for, `missing` who
    /// did not answer.
    #[must_use]
    pub(crate) fn passed(
        &self,
        what: impl Into<String>,
        missing: impl Into<String>,
    ) -> crate::Error {
        let missing = missing.into();
        let missing = if missing.is_empty() { missing } else { format!(": {missing}") };
        crate::Error::Deadline { what: what.into(), seconds: self.length.as_secs_f64(), missing }
    }
}
