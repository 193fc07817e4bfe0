//! Counts the bytes of one transfer. A long one logs its progress, and tells those who wait for it.

use std::{sync::Mutex, time::Duration};

use super::{clock::Clock, events::EventLog, notify::locked};

/// The time between two log lines.
const LOG_EVERY: Duration = Duration::from_secs(15);

/// The kind of the events that report progress. They extend a trainer's wait for its agent.
pub(crate) const PROGRESS_EVENT: &str = "progress";

/// Returns a function to call during a wait for another rank's transfer. It logs the wait once a minute.
pub(crate) fn wait_reporter<'a>(
    clock: &'a dyn Clock,
    log: &'a EventLog,
    what: &'a str,
) -> impl FnMut() + 'a {
    let mut last = clock.monotonic();
    move || {
        if clock.monotonic() >= last + 4 * LOG_EVERY {
            last = clock.monotonic();
            log.info(PROGRESS_EVENT, None, format!("the restore is still waiting for {what}"));
        }
    }
}

pub(crate) struct Meter<'a> {
    clock: &'a dyn Clock,
    log: &'a EventLog,
    /// The step, and words such as "writing to disk".
    what: (u64, &'static str),
    /// 0 if it is not known.
    total: u64,
    begun: Duration,
    beat_every: Duration,
    state: Mutex<State>,
}

struct State {
    bytes: u64,
    next_log: Duration,
    next_beat: Duration,
}

impl<'a> Meter<'a> {
    /// `wait` is how long others wait for a sign of progress.
    pub(crate) fn new(
        (clock, log): (&'a dyn Clock, &'a EventLog),
        what: (u64, &'static str),
        total: u64,
        wait: Duration,
    ) -> Self {
        let begun = clock.monotonic();
        let beat_every = wait / 4;
        let state = Mutex::new(State { bytes: 0, next_log: LOG_EVERY, next_beat: beat_every });
        Self { clock, log, what, total, begun, beat_every, state }
    }

    /// The same meter, whose first heartbeat is due after `time` at the latest.
    pub(crate) fn first_beat_by(self, time: Duration) -> Self {
        locked(&self.state).next_beat = time.min(self.beat_every);
        self
    }

    /// Counts bytes. Returns whether the caller has to send a heartbeat now.
    pub(crate) fn add(&self, bytes: u64) -> bool {
        let mut state = locked(&self.state);
        let elapsed = self.clock.monotonic().saturating_sub(self.begun);
        state.bytes += bytes;
        self.log.note_progress(self.clock);
        if elapsed >= state.next_log && state.bytes > 0 {
            state.next_log = elapsed + LOG_EVERY;
            self.log.info(PROGRESS_EVENT, Some(self.what.0), self.sentence(state.bytes, elapsed));
        }
        let is_due = elapsed >= state.next_beat;
        if is_due {
            state.next_beat = elapsed.saturating_add(self.beat_every);
        }
        is_due
    }

    #[allow(clippy::cast_precision_loss)] // Few digits are shown.
    fn sentence(&self, bytes: u64, elapsed: Duration) -> String {
        let (step, what) = self.what;
        let [done, total] = [bytes, self.total].map(|bytes| bytes as f64 / f64::from(1 << 20));
        let rate = done / elapsed.as_secs_f64();
        let rest = if total >= done {
            format!(", {:.0} %, about {:.0} s left", 100.0 * done / total, (total - done) / rate)
        } else {
            String::new()
        };
        format!("step {step}: {what}: {done:.0} MiB at {rate:.1} MiB/s{rest}")
    }
}
