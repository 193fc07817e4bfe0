//! Converts errors of the core to Python exceptions. The match over all kinds is exhaustive, so a new
//! kind does not compile until it has an exception here.
//!
//! Each exception class inherits from a built-in class and from one of ours, which pyo3 cannot define. So
//! the classes are defined in `tierkeep/errors.py`, and this module finds them by name.

use std::collections::BTreeSet;

use pyo3::{prelude::*, types::PyModule};
use tierkeep::{Error, ErrorKind, Rollback, error::advice};

/// Converts a result of the core for Python.
pub(crate) trait Raise<T> {
    fn raise(self, py: Python<'_>) -> PyResult<T>;
}

impl<T> Raise<T> for tierkeep::Result<T> {
    fn raise(self, py: Python<'_>) -> PyResult<T> {
        self.map_err(|error| exception(py, &error))
    }
}

/// The name of the exception class in `tierkeep.errors`.
fn class_of(error: &Error) -> &'static str {
    // These errors have classes of their own, so that callers can catch them.
    match error.plain() {
        Error::Deadline { .. } => return "DeadlineError",
        Error::Mismatch(_) => return "MismatchError",
        _ => {}
    }
    match error.kind() {
        ErrorKind::Unavailable => "UnavailableError",
        ErrorKind::Corrupt => "CorruptError",
        ErrorKind::Fenced => "FencedError",
        ErrorKind::NotFound => "CheckpointNotFoundError",
        ErrorKind::Invalid | ErrorKind::Unsupported => "InvalidError",
        ErrorKind::Bug => "BugError",
    }
}

/// Converts `error` to an exception.
pub(crate) fn exception(py: Python<'_>, error: &Error) -> PyErr {
    let make = || {
        let class = PyModule::import(py, "tierkeep.errors")?.getattr(class_of(error))?;
        match error {
            Error::Mismatch(differences) => class.call1((error.to_string(), differences.clone())),
            _ => {
                let call =
                    PyModule::import(py, "tierkeep._base._advice")?.call_method0("current_call")?;
                let call: Option<String> = call.extract()?;
                class.call1((advice::message(error, call.as_deref()),))
            }
        }
    };
    make().map_or_else(|failure| failure, PyErr::from_value)
}

/// How the user of `call` passes `request` as `rollback_to`, with a new label if it is among the `used` ones.
#[pyfunction]
#[pyo3(signature = (request, call, used = BTreeSet::new()))]
pub(crate) fn spell_go_back(request: &str, call: Option<&str>, used: BTreeSet<String>) -> String {
    match request.parse::<Rollback>() {
        Ok(it) if it.is_in(&used) => advice::go_back(&format!("'{}'", it.again(&used)), call),
        Ok(_) if request.contains(':') => advice::go_back(&format!("'{request}'"), call),
        _ => advice::go_back(request, call),
    }
}

pub(crate) fn rollback(py: Python<'_>, text: &str) -> PyResult<Rollback> {
    text.parse().map_err(|why| invalid(py, format!("rollback_to = {text:?}: {why}")))
}

/// Checks a value of `rollback_to`, and returns its step and the steps to skip.
#[pyfunction]
pub(crate) fn rollback_steps(py: Python<'_>, request: &str) -> PyResult<(u64, u64)> {
    rollback(py, request).map(|it| (it.step, it.skip))
}

/// The message for a `request` that is no longer pending.
#[pyfunction]
pub(crate) fn repeat_notice(py: Python<'_>, request: &str, remedy: &str) -> PyResult<String> {
    Ok(rollback(py, request)?.repeat_notice(remedy))
}

/// An exception for arguments that cannot work.
pub(crate) fn invalid(py: Python<'_>, why: impl Into<String>) -> PyErr {
    exception(py, &Error::Invalid { why: why.into() })
}

/// An exception for an object in a state that cannot be stored.
pub(crate) fn unstorable(py: Python<'_>, path: &str, why: impl Into<String>) -> PyErr {
    exception(py, &Error::Unstorable { path: path.into(), why: why.into() })
}
