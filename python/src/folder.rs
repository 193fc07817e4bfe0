//! The local folder of a run that has a bucket and a disk (`tierkeep._cluster.nodes.folder`).

use std::{ffi::OsString, path::PathBuf};

use pyo3::{prelude::*, types::PyDict};
use tierkeep::{
    Fallback,
    agent::client::{Agent, agent_of},
    checkpointer::folder::{self, View},
};

use crate::{errors::invalid, settings::configured, wait};

/// What this rank sees of the run's folders, as JSON. With `claims`, it reserves a free one.
#[pyfunction]
pub(crate) fn view_folder(
    py: Python<'_>,
    usual: PathBuf,
    settings: &Bound<'_, PyDict>,
    claims: bool,
) -> PyResult<String> {
    let (mut config, requested_agent) = configured(&usual, settings)?;
    let view = wait::apart(py, move || {
        if let Agent::At { socket, .. } = agent_of(&config, requested_agent.as_deref())? {
            config.agent = Some(socket);
        }
        Ok(if claims { folder::claim(&config) } else { folder::look(&config) })
    })?;
    serde_json::to_string(&view).map_err(|e| invalid(py, e.to_string()))
}

/// The folder for ranks with these views, whether that choice is final, a warning, and the error for a start
/// that accepts no older step. If the run moves there, this brings the node's steps along.
#[pyfunction]
pub(crate) fn choose_folder(
    py: Python<'_>,
    usual: PathBuf,
    settings: &Bound<'_, PyDict>,
    views: Vec<String>,
) -> PyResult<(OsString, bool, Option<String>, Option<String>)> {
    let (config, _) = configured(&usual, settings)?;
    let views: Result<Vec<View>, _> = views.iter().map(|view| serde_json::from_str(view)).collect();
    let choice = folder::choose(&config, &views.map_err(|e| invalid(py, e.to_string()))?);
    py.detach(|| choice.bring_steps(&config));
    Ok((choice.folder.into(), choice.is_final, choice.warning, choice.refusal))
}

/// Whether a start with this `accept_older` may resume from an older step than the newest.
#[pyfunction]
pub(crate) fn may_fall_back(py: Python<'_>, accept_older: Option<bool>) -> PyResult<bool> {
    let fallback = Fallback::of(accept_older).map_err(|e| invalid(py, e.chain()))?;
    Ok(fallback != Fallback::Never)
}
