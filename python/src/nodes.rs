//! What the ranks of a job on several nodes need to know about their own node (`tierkeep._cluster.nodes`).

use std::{path::PathBuf, time::Duration};

use pyo3::{prelude::*, types::PyDict};
use tierkeep::{
    Checkpointer, Error,
    agent::client::{ask_for_peers, has_used_peers},
    config::{job::agent_dir, token_file},
    tier::memory::budget::Budget,
    util::mount::is_local,
};

use crate::{errors::Raise, settings::configured, wait};

/// Where a rank with these settings has its files on this node, and whether the run has used installed agents
/// that gossip.
#[pyfunction]
pub(crate) fn node_facts<'py>(
    py: Python<'py>,
    destination: PathBuf,
    settings: &Bound<'py, PyDict>,
) -> PyResult<Bound<'py, PyDict>> {
    let (config, _) = configured(&destination, settings)?;
    let facts = PyDict::new(py);
    facts.set_item("home", config.home().as_os_str())?;
    facts.set_item("ram_root", config.ram_root.as_os_str())?;
    facts.set_item("agent_dir", agent_dir(&config.ram_dir()).as_os_str())?;
    facts.set_item("has_token", config.token_file.is_some())?;
    facts.set_item("wait_s", config.attempt_wait.as_secs_f64())?;
    facts.set_item("lock_wait_s", config.lock_wait.as_secs_f64())?;
    facts.set_item("had_installed", wait::apart(py, move || Ok(has_used_peers(&config)))?)?;
    Ok(facts)
}

/// Sends one request to the run's bucket.
#[pyfunction]
pub(crate) fn check_bucket(
    py: Python<'_>,
    destination: PathBuf,
    settings: &Bound<'_, PyDict>,
) -> PyResult<()> {
    let (config, _) = configured(&destination, settings)?;
    let (done, answer) = std::sync::mpsc::channel();
    let list = move || {
        let reader = Checkpointer::look_in_chosen_folder(&config)?;
        reader.tiers().last().map_or(Ok(()), |bucket| bucket.list("attempts").map(drop))
    };
    // The bucket's own retries take minutes.
    std::thread::Builder::new().spawn(move || done.send(list()).is_ok())?;
    let source = std::io::ErrorKind::TimedOut.into();
    let silent = Err(Error::Io { what: "list the bucket within 10 s".into(), source });
    wait::apart(py, move || answer.recv_timeout(Duration::from_secs(10)).unwrap_or(silent))
}

/// The name of the agent at `socket` and, with `all`, those of the live agents that it knows.
#[pyfunction]
pub(crate) fn agent_peers(py: Python<'_>, socket: PathBuf, all: bool) -> Option<Vec<String>> {
    py.detach(move || ask_for_peers(&socket, token_file().as_deref(), all))
}

/// Whether `path` is on a file system that only this host has mounted.
#[pyfunction]
pub(crate) fn is_local_folder(py: Python<'_>, path: PathBuf) -> bool {
    py.detach(move || is_local(&path))
}

/// A new certificate and its key for the agents of a job, in PEM.
#[pyfunction]
pub(crate) fn job_certificate(py: Python<'_>) -> PyResult<(String, String)> {
    tierkeep_agent::service::job::certificate().raise(py)
}

/// The bytes that this process's memory limit leaves, if it has one.
#[pyfunction]
pub(crate) fn memory_left() -> Option<u64> {
    tierkeep::util::cgroup::group_headroom()
}

/// The memory budget of the RAM tier in `root`, in bytes.
#[pyfunction]
pub(crate) fn ram_limit(py: Python<'_>, root: PathBuf, bytes_max: Option<u64>) -> PyResult<u64> {
    wait::apart(py, move || {
        let budget = Budget::open(&root, bytes_max)?;
        Ok(budget.limit(budget.used()?)?.0)
    })
}

/// The part of that budget that other runs have left for the run in `ram_dir`.
#[pyfunction]
pub(crate) fn ram_room(py: Python<'_>, ram_dir: PathBuf, bytes_max: Option<u64>) -> PyResult<u64> {
    wait::apart(py, move || {
        Budget::open(ram_dir.parent().unwrap_or(&ram_dir), bytes_max)?.room_for(&ram_dir)
    })
}
