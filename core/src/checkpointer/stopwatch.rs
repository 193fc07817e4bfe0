//! Measures where the trainer's time goes, for the run's timeline (`catalog::timeline`).
//!
//! # Invariants
//!
//! - Nothing here fails a call. If the owner of the rank gives no file, the start is not recorded.
//! - A step costs one write of a kilobyte to RAM, and no request.

use std::{fs::File, os::unix::fs::FileExt, time::Duration};

use super::{Checkpointer, Inner};
use crate::{
    catalog::timeline::{End, Outcome, Start, Timeline},
    session::ProgressFile,
    util::{clock::Clock, notify::locked},
};

/// Longer than any record of one start, so that each write replaces all of the one before.
const RECORD_BYTES: usize = 1024;

/// The first step and the last eight saves. A restart almost always resumes from one of those.
const POINTS_MAX: usize = 9;

/// The measurements of the running start.
pub(super) struct Stopwatch {
    file: File,
    /// Has only this start.
    record: Timeline,
    /// When `begin` returned.
    ready: Duration,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Stopwatch {
    /// Training has reached `step`, and was then blocked for `stall`.
    fn advance(&mut self, clock: &dyn Clock, step: u64, stall: Duration) -> &mut Start {
        let start = &mut self.record.starts[0];
        start.stall_us += micros(stall);
        start.training_us =
            micros(clock.monotonic().saturating_sub(self.ready)).saturating_sub(start.stall_us);
        start.last_unix_ms = clock.unix_ms();
        if start.points.is_empty() && step > start.step {
            start.points.push((step, start.training_us));
        }
        if step > start.step {
            start.step = step;
            start.aborted = false; // The script has caught its error.
            start.outcome = None;
        }
        start
    }

    fn write(&self) {
        if let Ok(bytes) = self.record.encode(RECORD_BYTES) {
            let _ = self.file.write_all_at(&bytes, 0); // If RAM is full, the next step tries again.
        }
    }
}

impl Checkpointer {
    /// Records that training has completed `step`. Without this, the report knows only the saved steps.
    pub fn note_step(&self, step: u64) {
        self.inner.measure(|watch, clock| {
            watch.advance(clock, step, Duration::ZERO);
        });
    }

    /// Records that this start has failed, although the handle stays open for the next one.
    pub fn note_failure(&self) {
        self.inner.end_stopwatch(End::Failed);
    }

    /// Records whether the script itself is ending with an error. A further step withdraws that.
    pub fn note_abort(&self, is_aborted: bool) {
        self.inner.measure(|watch, _| watch.record.starts[0].aborted = is_aborted);
    }

    /// Records whether training has ended for good, or is left to the next start. A later step withdraws it.
    pub fn note_outcome(&self, is_finished: bool) {
        let outcome = if is_finished { Outcome::Finished } else { Outcome::Stopped };
        self.inner.measure(|watch, _| watch.record.starts[0].outcome = Some(outcome));
    }

    /// Training is blocked from now on, by the caller's preparations for the next `save`.
    pub fn will_save(&self) {
        let context = self.inner.context();
        if context.is_ours() {
            *locked(&self.inner.blocked_since) = Some(context.clock.monotonic());
        }
    }

    /// Records that this process was started `age` ago, which is when its restart began.
    pub fn note_process_age(&self, age: Duration) {
        self.inner.measure(|watch, _| {
            let start = &mut watch.record.starts[0];
            start.launch_us = micros(age).saturating_sub(start.resume_us);
        });
    }
}

impl Inner {
    fn measure(&self, change: impl FnOnce(&mut Stopwatch, &dyn Clock)) {
        let context = self.context();
        if context.is_ours()
            && let Some(watch) = &mut *locked(&self.stopwatch)
        {
            change(watch, &*context.clock);
            watch.write();
        }
    }

    /// Called at the end of a `begin` that was called at `called`.
    pub(super) fn start_stopwatch(&self, called: Duration) {
        self.end_stopwatch(End::Closed);
        let context = self.context();
        let config = &self.context().config;
        let may_record = config.leads() || config.savers.last() == Some(&config.rank);
        let Some(running) = self.owner.running_attempt().filter(|_| may_record) else { return };
        let opened = running.open_progress().unwrap_or_else(|e| {
            tracing::debug!("this start will have no times in the report: {}", e.chain());
            None
        });
        let Some(ProgressFile { file, tiers }) = opened else { return };
        let ready = context.clock.monotonic();
        let now = context.clock.unix_ms();
        let resume_us = micros(ready.saturating_sub(called));
        let mut record = Timeline::new(running.record().run_id);
        record.starts.push(Start {
            tiers,
            leader: config.leads(),
            measured: true,
            exact: true,
            began_unix_ms: now.saturating_sub(resume_us / 1000),
            last_unix_ms: now,
            resume_us,
            ..Start::of(running.record())
        });
        locked(&self.stopwatch).insert(Stopwatch { file, record, ready }).write();
    }

    /// Training was blocked from `since` until now: by the save of `step`, or by a wait for its copy.
    pub(super) fn note_stall(&self, step: Option<u64>, since: Duration) {
        let stall = self.context().clock.monotonic().saturating_sub(since);
        self.measure(|watch, clock| {
            let start = watch.advance(clock, step.unwrap_or(0), stall);
            start.saves += u64::from(step.is_some());
            if step == Some(start.step) && start.points.last().is_some_and(|it| it.0 < start.step) {
                start.points.push((start.step, start.training_us));
            }
            if start.points.len() > POINTS_MAX {
                start.points.remove(1);
            }
        });
    }

    /// Records how this start has ended. False if it is not being measured.
    pub(super) fn end_stopwatch(&self, end: End) -> bool {
        self.measure(|watch, _| watch.record.starts[0].end = Some(end));
        locked(&self.stopwatch).take().is_some()
    }
}
