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

/// When an operation may be tried next. The default is at once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NextTry {
    pub(crate) not_before: Duration,
    pause: Duration,
}

impl NextTry {
    pub(crate) fn is_due(self, now: Duration) -> bool {
        now >= self.not_before
    }

    /// The try that follows this one, after the next pause of `backoff`.
    pub(crate) fn later(self, backoff: Backoff, now: Duration) -> Self {
        let pause = backoff.after(self.pause);
        Self { not_before: now + pause, pause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_try_is_due_at_once_and_the_pauses_double_up_to_the_limit() {
        let seconds = Duration::from_secs;
        let mut next = NextTry::default();
        assert!(next.is_due(Duration::ZERO));
        for pause in [1, 2, 4, 5, 5] {
            next = next.later(Backoff::new(seconds(1), seconds(5)), seconds(100));
            assert!(!next.is_due(seconds(99 + pause)) && next.is_due(seconds(100 + pause)));
        }
    }
}
