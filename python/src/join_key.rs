//! The key by which the nodes of a job prove access to the run's storage (`tierkeep._cluster.nodes.mesh`).

use std::{
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

use pyo3::{prelude::*, types::PyDict};
use tierkeep::Config;
use tierkeep_agent::service::join_key;

use crate::{errors::Raise, settings::configured};

/// See [`join_key::JoinKey`].
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct JoinKey {
    config: Config,
    key: Mutex<join_key::JoinKey>,
    #[pyo3(get)]
    is_required: bool,
    #[pyo3(get)]
    place: String,
}

impl JoinKey {
    fn with<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut join_key::JoinKey) -> T + Send,
    ) -> T {
        py.detach(|| call(&mut self.key.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

#[pymethods]
impl JoinKey {
    #[new]
    fn new(destination: PathBuf, settings: &Bound<'_, PyDict>, is_shared: bool) -> PyResult<Self> {
        let (config, _) = configured(&destination, settings)?;
        let key = settings.py().detach(|| join_key::JoinKey::new(&config, is_shared));
        Ok(Self { config, is_required: key.is_required, place: key.place(), key: Mutex::new(key) })
    }

    fn id(&self, py: Python<'_>) -> Option<String> {
        self.with(py, |key| key.id())
    }

    fn offer(&self, py: Python<'_>) -> PyResult<String> {
        self.with(py, join_key::JoinKey::offer).raise(py)
    }

    fn fetch(&self, py: Python<'_>, id: &str) -> PyResult<()> {
        self.with(py, |key| key.fetch(id)).raise(py)
    }

    fn withdraw(&self, py: Python<'_>) {
        self.with(py, join_key::JoinKey::withdraw);
    }

    fn keep(&self, py: Python<'_>) {
        self.with(py, |key| key.keep(&self.config));
    }

    fn proof(&self, py: Python<'_>, text: &str) -> String {
        self.with(py, |key| key.proof(text))
    }

    fn is_proof(&self, py: Python<'_>, text: &str, proof: &str) -> bool {
        self.with(py, |key| key.is_proof(text, proof))
    }
}
