//! Pauses between the tries of an operation.

use std::time::Duration;

/// Pauses that double from `min` to `max`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    pub(crate) const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// The pause that follows `last`. After zero, that is `min`.
    pub(crate) fn after(self, last: Duration) -> Duration {
        (2 * last).clamp(self.min, self.max)
    }
}
