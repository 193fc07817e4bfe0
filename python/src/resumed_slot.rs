//! `ResumedSlot`: the slot that `tierkeep._restore._direct` sends to a device.

use pyo3::{
    prelude::*,
    types::{PyDict, PyTuple},
};
use tierkeep::{
    checkpointer::resumed_slot,
    format::manifest::ShardManifest,
    state::region::{name_of_all, path_of},
};

/// The slot with the shard that this rank resumes from. It stays mapped while this object lives.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct ResumedSlot {
    core: resumed_slot::ResumedSlot,
    /// The length of the payload.
    #[pyo3(get)]
    nbytes: u64,
    /// The byte range of each tensor and box in the payload, by its `_builder.Key`.
    #[pyo3(get)]
    ranges: Py<PyDict>,
}

impl ResumedSlot {
    pub(crate) fn new(
        py: Python<'_>,
        core: resumed_slot::ResumedSlot,
        manifest: &ShardManifest,
    ) -> PyResult<Self> {
        let ranges = PyDict::new(py);
        let tuple = |numbers: &[u64]| PyTuple::new(py, numbers);
        for tensor in &manifest.tensors {
            let range = (tensor.at[0], tensor.at[1]);
            if let (path, true) = path_of(&tensor.name) {
                let offset = tuple(&tensor.region().offset)?;
                let size = tuple(&tensor.shape)?;
                ranges.set_item(
                    (name_of_all(path), tuple(tensor.global())?, offset, size, py.None()),
                    range,
                )?;
            } else {
                ranges.set_item(&tensor.name, range)?;
            }
        }
        Ok(Self { core, nbytes: manifest.payload.length, ranges: ranges.unbind() })
    }
}

#[pymethods]
impl ResumedSlot {
    /// The address of the payload.
    #[getter]
    fn address(&self) -> usize {
        self.core.address()
    }

    /// Checks the chunks that have bytes in this range. Returns the ranges of the damaged ones.
    fn damaged(&self, py: Python<'_>, start: usize, end: usize) -> Vec<(usize, usize)> {
        py.detach(|| self.core.damaged(start..end))
    }
}
