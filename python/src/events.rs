//! `Events`: the event queue of a handle, from which a Python thread takes events. It does not keep the
//! handle alive, and still works after the handle is gone.

use pyo3::{exceptions::PyStopIteration, prelude::*};
use tierkeep::util::events::{EventLog, Severity};

use crate::{log::flush_log, save::check_pid, wait};

/// Severity (`info`, `warning` or `error`), kind, a sentence for people, the step, and the remedy.
type Event = (&'static str, String, String, Option<u64>, Option<u64>);

/// The event queue of one handle.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct Events {
    event_log: EventLog,
    pid: u32,
}

impl Events {
    pub(crate) fn new(event_log: EventLog) -> Self {
        Self { event_log, pid: std::process::id() }
    }
}

#[pymethods]
impl Events {
    /// Waits up to `timeout_s` seconds for the next event: (severity, kind, text, step, go_back), or `None`.
    /// Raises `StopIteration` after the last event of a closed handle.
    fn next(&self, py: Python<'_>, timeout_s: f64) -> PyResult<Option<Event>> {
        check_pid(py, self.pid, "Checkpointer")?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s)?;
        let next = py.detach(|| self.event_log.next(timeout));
        flush_log(py)?;
        let event = next.map_err(|()| PyStopIteration::new_err(()))?;
        Ok(event.map(|event| {
            let severity = match event.severity {
                Severity::Info => "info",
                Severity::Warning => "warning",
                Severity::Error => "error",
            };
            (severity, event.kind.into_owned(), event.text, event.step, event.go_back)
        }))
    }
}
