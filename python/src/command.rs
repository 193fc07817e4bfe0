//! The command `tierkeep` that `pip install` provides. It is the command of `node-agent/`.

use std::ffi::OsString;

use pyo3::prelude::*;

/// Runs the command with these arguments, of which the first is the program's name. Returns the exit
/// code.
#[pyfunction]
pub(crate) fn command(py: Python<'_>, arguments: Vec<OsString>) -> i32 {
    let code = py.detach(move || tierkeep_agent::run(arguments));
    crate::log::start(); // The command has sent the warnings to stderr.
    code
}
