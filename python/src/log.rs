//! Passes the core's warnings that belong to no handle on to Python's `logging`.
//!
//! A thread of the core may hold locks, so it only queues its warning. Python's threads empty the queue:
//! after each long call, and while they wait for the events of a handle.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicUsize, Ordering},
};

use pyo3::prelude::*;

static WAITING: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// The warnings that wait, and those that a thread has taken and is still logging.
static UNDELIVERED: AtomicUsize = AtomicUsize::new(0);

pub(crate) fn start() {
    tierkeep_agent::log::forward_warnings(|text| {
        UNDELIVERED.fetch_add(1, Ordering::AcqRel);
        WAITING.lock().unwrap_or_else(PoisonError::into_inner).push(text);
    });
}

/// Logs the warnings that wait.
#[pyfunction]
pub(crate) fn flush_log(py: Python<'_>) -> PyResult<()> {
    // In a forked child, the lock may belong to a thread that does not exist.
    let waiting = WAITING.try_lock().map(|mut all| std::mem::take(&mut *all)).unwrap_or_default();
    let count = waiting.len();
    let logged = log(py, waiting);
    UNDELIVERED.fetch_sub(count, Ordering::AcqRel);
    logged
}

/// Whether Python has logged all warnings so far.
pub(crate) fn is_delivered() -> bool {
    UNDELIVERED.load(Ordering::Acquire) == 0
}

fn log(py: Python<'_>, warnings: Vec<String>) -> PyResult<()> {
    for text in warnings {
        let logger = py.import("logging")?.call_method1("getLogger", ("tierkeep",))?;
        logger.call_method1("warning", ("%s", text))?;
    }
    Ok(())
}
