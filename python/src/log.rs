//! Passes the core's warnings that belong to no handle on to Python's `logging`.
//!
//! A thread of the core may hold locks, so it only queues its warning. Python's threads empty the queue:
//! after each long call, and while they wait for the events of a handle.

use std::sync::{Mutex, PoisonError};

use pyo3::prelude::*;

static WAITING: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(crate) fn start() {
    tierkeep_agent::log::forward_warnings(|text| {
        WAITING.lock().unwrap_or_else(PoisonError::into_inner).push(text);
    });
}

/// Logs the warnings that wait.
#[pyfunction]
pub(crate) fn flush_log(py: Python<'_>) -> PyResult<()> {
    // In a forked child, the lock may belong to a thread that does not exist.
    let waiting = WAITING.try_lock().map(|mut all| std::mem::take(&mut *all)).unwrap_or_default();
    for text in waiting {
        let logger = py.import("logging")?.call_method1("getLogger", ("tierkeep",))?;
        logger.call_method1("warning", ("%s", text))?;
    }
    Ok(())
}
