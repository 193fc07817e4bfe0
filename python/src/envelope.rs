//! Encrypts the key of a job's own agents for its nodes (`tierkeep._cluster.nodes.mesh`).

use std::sync::Mutex;

use pyo3::prelude::*;
use tierkeep_agent::service::envelope;

use crate::errors::invalid;

/// A key pair that decrypts one message.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct KeyPair {
    unused: Mutex<Option<envelope::KeyPair>>,
    #[pyo3(get)]
    public: Vec<u8>,
}

#[pymethods]
impl KeyPair {
    #[new]
    fn new(py: Python<'_>) -> PyResult<Self> {
        let pair = envelope::KeyPair::new().map_err(|_| failed(py))?;
        Ok(Self { public: pair.public.clone(), unused: Mutex::new(Some(pair)) })
    }

    fn decrypt(&self, py: Python<'_>, header: &[u8], body: &[u8]) -> PyResult<Vec<u8>> {
        let pair = self.unused.lock().ok().and_then(|mut pair| pair.take());
        pair.and_then(|pair| pair.decrypt(header, body).ok()).ok_or_else(|| failed(py))
    }
}

/// Returns a header for each public key, and the body for all.
#[pyfunction]
pub(crate) fn encrypt(
    py: Python<'_>,
    message: &[u8],
    recipients: Vec<Vec<u8>>,
) -> PyResult<(Vec<Vec<u8>>, Vec<u8>)> {
    envelope::encrypt(message, &recipients).map_err(|_| failed(py))
}

fn failed(py: Python<'_>) -> PyErr {
    let why = "the nodes could not exchange the job's key: check that no other program writes to \
               the job's store, and start the job again";
    invalid(py, why)
}
