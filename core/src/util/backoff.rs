//! Pauses between the tries of an operation.

use std::time::Duration;

/// Pauses that double from `min` to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The first pause.
    pub min: Duration,
    /// The longest pause.
    pub max: Duration,
}

impl Backoff {
    /// `min` must not exceed `max`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// The pause that follows `last`. After zero, that is `min`.
    #[must_use]
    pub fn after(self, last: Duration) -> Duration {
        (2 * last).clamp(self.min, self.max)
    }
}
