//! Comparisons for the plan of a restore that would be slow in Python.

use std::collections::BTreeSet;

use pyo3::{prelude::*, pybacked::PyBackedStr};
use tierkeep::{restore::differing::differing, state::Memory};

use crate::{found::Found, glance::TensorSnapshot, tree::form_of, types::types, wait};

/// The address range of `tensor`, if it is a contiguous torch tensor on the CPU, not of a subclass, and has
/// the saved dtype and shape.
#[pyfunction]
pub(crate) fn plain_span(
    tensor: &Bound<'_, PyAny>,
    saved: Option<(PyBackedStr, Vec<u64>)>,
) -> PyResult<Option<(usize, usize)>> {
    let py = tensor.py();
    let (Some(torch), Some((dtype, shape))) = (types(py)?.torch(py)?, saved) else {
        return Ok(None);
    };
    if !torch.is_exact(tensor) {
        return Ok(None);
    }
    // `Found.read` checks the storage before it writes.
    let seen = torch.glancer.as_ref().and_then(|glancer| glancer.see(tensor));
    if let Some((start, live_dtype, live_shape)) = seen.as_ref().and_then(TensorSnapshot::plain) {
        // A simulated device has its memory on the CPU.
        let fits = tensor.getattr(pyo3::intern!(py, "is_cpu"))?.is_truthy()?
            && live_dtype.name() == &*dtype
            && live_shape.iter().map(|size| *size as u64).eq(shape.iter().copied());
        return Ok(live_dtype
            .bytes_of(&shape)
            .filter(|_| fits)
            .map(|bytes| (start, start + bytes as usize)));
    }
    let Ok(form) = form_of(tensor)? else { return Ok(None) };
    let is_plain = form.device.is_none() && matches!(form.memory, Memory::Contiguous(_));
    Ok((is_plain && form.dtype.name() == &*dtype && form.shape == shape).then_some(form.span))
}

/// Whether no two of these address ranges overlap.
#[pyfunction]
pub(crate) fn are_disjoint(mut spans: Vec<((usize, usize), bool)>) -> bool {
    spans.sort_unstable();
    spans.is_sorted_by(|((_, end), _), ((start, _), _)| end <= start)
}

/// The paths of the tensors whose bytes differ between these shards of one checkpoint.
#[pyfunction]
pub(crate) fn differing_tensors(
    py: Python<'_>,
    shards: Vec<Bound<'_, Found>>,
) -> PyResult<BTreeSet<String>> {
    let shards: Vec<_> = shards.into_iter().map(|shard| shard.get().core.clone()).collect();
    wait::apart(py, move || Ok(differing(&shards, |_| true)))
}
