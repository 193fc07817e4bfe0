//! Runs every long call of the core: releases the GIL, and checks for signals every tenth of a second.
//!
//! Python runs signal handlers on its main thread, between two instructions. During a call into Rust,
//! Ctrl-C has to wait. So no call runs longer than [`SLICE`] without a check.

use std::{
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use pyo3::prelude::*;
use tierkeep::{
    Error, Result,
    util::clock::{Deadline, SystemClock},
};

use crate::{
    errors::{Raise, exception},
    log::flush_log,
};

/// The time between two checks for signals. Ctrl-C must work within 0.2 s, and the other half of that is
/// for delays of the machine.
const SLICE: Duration = Duration::from_millis(100);

static SLICES: AtomicU64 = AtomicU64::new(0);

/// Called after each slice of a wait. Runs Python's signal handlers, which may raise.
pub(crate) fn keep_waiting(py: Python<'_>) -> PyResult<()> {
    SLICES.fetch_add(1, Ordering::Relaxed);
    py.check_signals()
}

/// A number that grows several times a second while some thread waits for tierkeep.
#[pyfunction]
pub(crate) fn slices_waited() -> u64 {
    SLICES.load(Ordering::Relaxed)
}

/// Calls `poll` until it returns true, or until `timeout` has passed; then returns false. `poll` may wait
/// for the time that it is given.
pub(crate) fn poll(
    py: Python<'_>,
    timeout: Duration,
    mut poll: impl FnMut(Duration) -> Result<bool> + Send,
) -> PyResult<bool> {
    let deadline = Deadline::after(&SystemClock, timeout);
    loop {
        let left = deadline.left(&SystemClock);
        let slice = left.unwrap_or_default().min(SLICE);
        if py.detach(|| poll(slice)).raise(py)? {
            return Ok(true);
        }
        if left.is_none() {
            return Ok(false);
        }
        keep_waiting(py)?;
    }
}

/// Runs `work`, which cannot be interrupted, on a thread of its own. After Ctrl-C the thread continues,
/// and its result is dropped. So `work` must own everything that it uses.
pub(crate) fn apart<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> PyResult<T> {
    let (sender, mut receiver) = mpsc::channel();
    let spawned = thread::Builder::new().name("tierkeep-call".into()).spawn(move || {
        // After Ctrl-C nobody receives the result.
        let _ = sender.send(work());
    });
    spawned
        .map_err(|source| Error::Io { what: "start a thread".into(), source })
        .map(drop)
        .raise(py)?;
    loop {
        let (received, back) = py.detach(move || (receiver.recv_timeout(SLICE), receiver));
        receiver = back;
        flush_log(py)?;
        match received {
            Ok(result) => return result.raise(py),
            Err(RecvTimeoutError::Timeout) => keep_waiting(py)?,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(exception(py, &Error::Bug("a thread panicked".into())));
            }
        }
    }
}

/// Converts a timeout in seconds. `name` is for the error message.
pub(crate) fn seconds(py: Python<'_>, name: &str, timeout_s: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(timeout_s.min(1e9)).map_err(|_| {
        crate::errors::invalid(py, format!("{name} = {timeout_s}: must be seconds, 0 or more"))
    })
}
