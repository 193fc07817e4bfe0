//! Comparisons for the plan of a restore that would be slow in Python.

use std::collections::BTreeSet;

use pyo3::{
    intern,
    prelude::*,
    pybacked::PyBackedStr,
    types::{PyDict, PyList, PyString},
};
use tierkeep::{restore::differing::differing, state::Memory};

use crate::{
    found::Found, glance::TensorSnapshot, tree::form_of, types::types, untree::markers, wait,
};

type Object<'py> = Bound<'py, PyAny>;

/// Finds the `rows` of a saved dict that are unsharded tensors of this rank, and that [`plain_span`]
/// accepts in `live`. Adds each to `targets` and `spans` of `CopyPlan`, and returns the other rows.
#[pyfunction]
pub(crate) fn match_plain<'py>(
    rows: &Bound<'py, PyList>,
    live: &Bound<'py, PyDict>,
    table: &Bound<'py, PyDict>,
    targets: &Bound<'py, PyDict>,
    spans: &Bound<'py, PyDict>,
) -> PyResult<Vec<Object<'py>>> {
    let py = rows.py();
    let tensor_class = markers(py)?.getattr("Tensor")?;
    let is_matched = |row: &Object<'py>| -> PyResult<bool> {
        let (key, saved): (Object<'py>, Object<'py>) = row.extract()?;
        if !saved.is_exact_instance(&tensor_class) || !saved.getattr(intern!(py, "rank"))?.is_none()
        {
            return Ok(false);
        }
        let name = saved.getattr(intern!(py, "name"))?.cast_into::<PyString>()?;
        if name.to_str()?.ends_with('#') || targets.contains(&name)? {
            return Ok(false);
        }
        let (Some(tensor), Some(entry)) = (live.get_item(key)?, table.get_item(&name)?) else {
            return Ok(false);
        };
        let Some(span) = plain_span(&tensor, entry.extract()?)? else { return Ok(false) };
        targets.set_item(&name, tensor)?;
        spans.set_item(name, (span, true))?;
        Ok(true)
    };
    let mut rest = Vec::new();
    for row in rows {
        if !is_matched(&row)? {
            rest.push(row);
        }
    }
    Ok(rest)
}

/// The address range of `tensor`, if it is a contiguous torch tensor on the CPU, not of a subclass, and has
/// the saved dtype and shape.
fn plain_span(
    tensor: &Bound<'_, PyAny>,
    (dtype, shape): (PyBackedStr, Vec<u64>),
) -> PyResult<Option<(usize, usize)>> {
    let py = tensor.py();
    let Some(torch) = types(py)?.torch(py)?.filter(|torch| torch.is_exact(tensor)) else {
        return Ok(None);
    };
    // `Found.read` checks the storage before it writes.
    let seen = torch.glancer.as_ref().and_then(|glancer| glancer.see(tensor));
    if let Some((start, live_dtype, live_shape)) = seen.as_ref().and_then(TensorSnapshot::plain) {
        // A simulated device has its memory on the CPU.
        let fits = tensor.getattr(intern!(py, "is_cpu"))?.is_truthy()?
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
