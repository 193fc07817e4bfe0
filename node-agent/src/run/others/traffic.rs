//! What the requests for other files are doing, for threads that decide whether to wait for them.

use std::{
    sync::{Mutex, MutexGuard, PoisonError, mpsc},
    time::Duration,
};

use tierkeep::{
    ErrorKind,
    util::clock::{Clock, SystemClock},
};

/// Parallel uploads share a slow link and end together. Until they would at this rate, no answer is due.
const SLOW_BYTES_PER_SECOND: u64 = 2 << 20;
/// How long a step waits for a snapshot that makes no progress.
pub(in crate::run) const STALL: Duration = Duration::from_secs(10);

/// `None` if `request` takes longer than [`STALL`]. It then continues in the background.
pub(super) fn unless_stalled<T: Send + 'static>(
    request: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (reply, answer) = mpsc::channel();
    std::thread::spawn(move || reply.send(request()).is_ok());
    answer.recv_timeout(STALL).ok()
}

#[derive(Default)]
pub(super) struct Traffic(Mutex<State>);

#[derive(Default)]
struct State {
    open_requests: usize,
    open_bytes: u64,
    /// Since when requests have had no answer.
    silent_since: Option<Duration>,
    /// The last request to end got no answer.
    is_down: bool,
    /// The current snapshot has too much work for a step to wait for it.
    is_bulk: bool,
}

impl Traffic {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a request that uploads `bytes`.
    pub(super) fn track<T>(
        &self,
        bytes: u64,
        request: impl FnOnce() -> tierkeep::Result<T>,
    ) -> tierkeep::Result<T> {
        let mut state = self.state();
        state.open_requests += 1;
        state.open_bytes += bytes;
        state.silent_since.get_or_insert(SystemClock.monotonic());
        drop(state);

        let answer = request();

        let mut state = self.state();
        state.open_requests -= 1;
        state.open_bytes -= bytes;
        state.is_down = answer.as_ref().is_err_and(|e| e.kind() == ErrorKind::Unavailable);
        if !state.is_down {
            state.silent_since = (state.open_requests > 0).then(|| SystemClock.monotonic());
        }
        answer
    }

    pub(super) fn silent_for(&self) -> Duration {
        let state = self.state();
        let Some(since) = state.silent_since else { return Duration::ZERO };
        let due = since + Duration::from_secs(state.open_bytes / SLOW_BYTES_PER_SECOND);
        SystemClock.monotonic().saturating_sub(due)
    }

    pub(super) fn is_down(&self) -> bool {
        self.state().is_down
    }

    pub(super) fn is_bulk(&self) -> bool {
        self.state().is_bulk
    }

    pub(super) fn set_bulk(&self, is_bulk: bool) {
        self.state().is_bulk = is_bulk;
    }
}
