//! Preempts threads before they take a lock. Otherwise a thread runs until it waits, and no other thread
//! ever sees the state between two of its lock sections.

use std::time::Duration;

use super::{CURRENT, give_way, wait, with};

/// One in so many preemptions lets time pass, so that a message or a timer can come in between.
const PAUSE_ONCE_IN: usize = 8;

/// About as long as a message or a sync takes.
const PAUSE_MICROS_MAX: usize = 300;

#[derive(Default)]
pub(super) struct Preemption {
    /// Zero turns it off.
    once_in: usize,
    /// The end of the last pause. A paused thread may hold other locks.
    pub(super) paused_until: Duration,
}

/// From now on, [`before_lock`] preempts its caller once in so many calls, or never if that is zero.
pub fn preempt_once_in(calls: usize) {
    with(|os| os.locks.once_in = calls);
}

/// The code under test calls this before it takes a lock. The test's own process is never preempted.
pub fn before_lock() {
    if CURRENT.get().is_none_or(|(_, pid)| pid == 0) {
        return;
    }
    if !with(|os| os.locks.once_in > 0 && os.dice.once_in(os.locks.once_in)) {
        return;
    }
    let pause_end = with(|os| {
        if !os.dice.once_in(PAUSE_ONCE_IN) {
            return None;
        }
        let end = os.now + Duration::from_micros(os.dice.below(PAUSE_MICROS_MAX) as u64);
        os.locks.paused_until = os.locks.paused_until.max(end);
        Some(end)
    });
    match pause_end {
        Some(end) => _ = wait(&[], Some(end)),
        None => give_way(),
    }
}
