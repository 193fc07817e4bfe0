//! Events and counters of one handle. An event is reported once, in words; counters can be read at any
//! time.
//!
//! Nothing here calls the host program. Events go to the log and into a bounded queue, from which the
//! host program takes them.

use std::{
    borrow::Cow,
    collections::VecDeque,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    error::advice, util::clock::Clock, util::failed_saves::FailureLog, util::notify::Notifier,
    util::notify::locked,
};

/// How important an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something was done.
    Info,
    /// Something went wrong and was repaired or skipped.
    Warning,
    /// Something failed.
    Error,
}

/// One thing that happened.
#[derive(Clone, Debug)]
pub struct Event {
    /// How important it is.
    pub severity: Severity,
    /// A fixed word for programs: `restored`, `repaired`, `save_failed`, `skipped`, ...
    pub kind: Cow<'static, str>,
    /// One sentence for people. It does not name the rank: that is the rank of the handle, and a program
    /// that reads the events of several ranks adds it.
    pub text: String,
    /// The step that the event is about.
    pub step: Option<u64>,
    /// The remedy: a rollback to this step. `text` then ends with the words before it.
    pub go_back: Option<u64>,
}

impl Event {
    /// An event without a remedy.
    pub fn new(
        severity: Severity,
        kind: &'static str,
        step: Option<u64>,
        text: impl Into<String>,
    ) -> Self {
        Self { severity, kind: kind.into(), text: text.into(), step, go_back: None }
    }

    pub(crate) fn warning(kind: &'static str, step: Option<u64>, text: impl Into<String>) -> Self {
        Self::new(Severity::Warning, kind, step, text)
    }

    /// The text with its remedy, for the user of `call` (`error::advice`).
    #[must_use]
    pub fn message(&self, call: Option<&str>) -> String {
        advice::with_way_back(&self.text, self.go_back, call)
    }
}

/// Sums of bytes, nanoseconds and numbers since the handle was opened. They never decrease.
#[derive(Debug, Default)]
pub struct Counters {
    /// Saves that were copied into a slot.
    pub saves: AtomicU64,
    /// Saves that failed.
    pub saves_failed: AtomicU64,
    /// Saves that were due and skipped because every slot was in use.
    pub saves_skipped: AtomicU64,
    /// Bytes copied into slots.
    pub captured_bytes: AtomicU64,
    /// Nanoseconds that `save` took on the caller's thread. In an agent: the time from the request for a
    /// slot until the shard was published.
    pub stall_ns: AtomicU64,
    /// Bytes written to disk.
    pub disk_bytes: AtomicU64,
    /// Nanoseconds of writing to disk.
    pub disk_ns: AtomicU64,
    /// Checkpoints sealed on disk, as far as this rank has seen.
    pub disk_sealed: AtomicU64,
    /// Steps that were complete in RAM and skipped for disk.
    pub disk_passed_over: AtomicU64,
    /// Bytes sent to peers, for all replicas together.
    pub peer_bytes: AtomicU64,
    /// Nanoseconds of sending to peers.
    pub peer_ns: AtomicU64,
    /// Checkpoints whose replicas are complete, as far as this rank has seen.
    pub peer_whole: AtomicU64,
    /// Steps that did not get all their replicas.
    pub peer_failed: AtomicU64,
    /// Replicas that a peer refused or did not finish. The next peer was then asked.
    pub peer_refused: AtomicU64,
    /// Bytes sent to the bucket.
    pub object_bytes: AtomicU64,
    /// Nanoseconds of sending to the bucket.
    pub object_ns: AtomicU64,
    /// Checkpoints sealed in the bucket, as far as this rank has seen.
    pub object_sealed: AtomicU64,
    /// Steps that were due for the bucket and skipped because a newer step was uploaded.
    pub object_passed_over: AtomicU64,
    /// Steps that failed for the bucket.
    pub object_failed: AtomicU64,
    /// Bytes that a restore read from peers.
    pub peer_fetched_bytes: AtomicU64,
    /// Bytes that a restore read from the bucket.
    pub object_fetched_bytes: AtomicU64,
    /// Chunks that did not match their checksum.
    pub checksum_failures: AtomicU64,
    /// Damaged copies that were repaired from a good one.
    pub repairs: AtomicU64,
}

/// Calls a macro with the names of all counters that agents, trainers and commands exchange. They have
/// the same names in [`Counters`], in both protocols and in `RankView`.
#[macro_export]
macro_rules! each_counter {
    ($call:ident) => {
        $call! {
            saves saves_failed saves_skipped captured_bytes checksum_failures repairs
            disk_bytes disk_ns disk_sealed disk_passed_over
            peer_bytes peer_ns peer_whole peer_failed peer_refused peer_fetched_bytes
            object_bytes object_ns object_sealed object_passed_over object_failed object_fetched_bytes
        }
    };
}

/// The capacity of the queue. If it is full, the oldest event is dropped and counted.
const EVENTS_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<Event>,
    lost: u64,
    closed: bool,
    /// The reader has taken an event, and has not asked for the next one yet.
    is_delivering: bool,
}

/// The events and counters of one handle. All its parts report here.
#[derive(Clone, Debug, Default)]
pub struct EventLog {
    queue: Arc<(Mutex<Queue>, Condvar)>,
    /// Notified of each event as well, for a thread that forwards them.
    notifier: Option<Arc<Notifier>>,
    /// The counters.
    pub counters: Arc<Counters>,
    pub(crate) failures: Arc<Mutex<FailureLog>>,
    /// When a copy to another tier last made progress, on any rank.
    progress_at: Arc<Mutex<Option<Duration>>>,
}

impl EventLog {
    /// An event log that notifies `notifier` of each event.
    pub(crate) fn notifying(notifier: Arc<Notifier>) -> Self {
        Self { notifier: Some(notifier), ..Self::default() }
    }

    pub(crate) fn note_progress(&self, clock: &dyn Clock) {
        *locked(&self.progress_at) = Some(clock.monotonic());
    }

    pub(crate) fn progress_at(&self) -> Option<Duration> {
        *locked(&self.progress_at)
    }

    /// The time since a copy to another tier last made progress. `Duration::MAX` if none has.
    #[must_use]
    pub fn idle_for(&self, clock: &dyn Clock) -> Duration {
        self.progress_at().map_or(Duration::MAX, |at| clock.monotonic().saturating_sub(at))
    }

    /// Reports `event`: writes it to the log at once, and puts it into the queue for the host program.
    pub fn report(&self, event: Event) {
        if let Some(step) = event.step {
            locked(&self.failures).observe(&event.kind, step, &event.text);
        }
        match event.severity {
            // It repeats a failure that is in the log already (`util::failures`).
            Severity::Info if event.kind.ends_with("_failed") => {
                tracing::debug!(kind = &*event.kind, step = event.step, "{}", event.text);
            }
            Severity::Info => {
                tracing::info!(kind = &*event.kind, step = event.step, "{}", event.text)
            }
            Severity::Warning => {
                tracing::warn!(
                    kind = &*event.kind,
                    step = event.step,
                    "{}",
                    event.message(advice::SCRIPT)
                );
            }
            Severity::Error => {
                tracing::error!(kind = &*event.kind, step = event.step, "{}", event.text);
            }
        }
        let mut queue = locked(&self.queue.0);
        if queue.events.len() == EVENTS_MAX {
            queue.events.pop_front();
            queue.lost += 1;
        }
        queue.events.push_back(event);
        drop(queue);
        self.queue.1.notify_all();
        if let Some(notifier) = &self.notifier {
            notifier.notify();
        }
    }

    pub(crate) fn info(&self, kind: &'static str, step: Option<u64>, text: impl Into<String>) {
        self.report(Event::new(Severity::Info, kind, step, text));
    }

    pub(crate) fn warn(&self, kind: &'static str, step: Option<u64>, text: impl Into<String>) {
        self.report(Event::new(Severity::Warning, kind, step, text));
    }

    pub(crate) fn error(&self, kind: &'static str, step: Option<u64>, text: impl Into<String>) {
        self.report(Event::new(Severity::Error, kind, step, text));
    }

    /// Takes the next event, and waits up to `timeout` for one. Returns `Err(())` after
    /// [`close`](Self::close), once the queue is empty.
    ///
    /// # Errors
    /// The event log is closed and its queue is empty.
    #[allow(clippy::result_unit_err)]
    pub fn next(&self, timeout: Duration) -> Result<Option<Event>, ()> {
        let mut queue = locked(&self.queue.0);
        queue.is_delivering = false;
        if queue.events.is_empty() && !queue.closed {
            queue = self
                .queue
                .1
                .wait_timeout(queue, timeout)
                .map_or_else(|e| e.into_inner().0, |r| r.0);
        }
        queue.is_delivering = queue.lost > 0 || !queue.events.is_empty();
        if queue.lost > 0 {
            let text = format!("dropped {} events because no process read them", queue.lost);
            queue.lost = 0;
            return Ok(Some(Event {
                severity: Severity::Warning,
                kind: "events_lost".into(),
                text,
                step: None,
                go_back: None,
            }));
        }
        match queue.events.pop_front() {
            Some(event) => Ok(Some(event)),
            None if queue.closed => Err(()),
            None => Ok(None),
        }
    }

    /// Whether the reader has handled all events so far. There must be only one reader.
    pub(crate) fn is_delivered(&self) -> bool {
        let queue = locked(&self.queue.0);
        queue.events.is_empty() && !queue.is_delivering
    }

    /// Ends the event log: no more events will be reported.
    pub fn close(&self) {
        locked(&self.queue.0).closed = true;
        self.queue.1.notify_all();
    }
}

/// Adds `time` to a counter of nanoseconds.
pub(crate) fn add_time(counter: &AtomicU64, time: Duration) {
    add(counter, u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
}

pub(crate) fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}
