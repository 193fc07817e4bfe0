//! Lets a second save of a step compare device tensors by value.

use pyo3::prelude::*;

use crate::{
    device::OnDevice,
    tree::{Walked, form_of},
};

/// How many elements a second save of a step copies from devices, to compare them.
const SAMPLE_ELEMENTS: u64 = 16 << 20;

/// Copies the smallest torch tensors to the host, where the core compares them with the first save of the
/// step. A tensor's version misses fused optimizers and writes through `.data`.
pub(crate) fn sample_to_host(py: Python<'_>, walked: &mut Walked) -> PyResult<()> {
    let elements = |it: &OnDevice| walked.tensors[it.index].spec.shape.iter().product::<u64>();
    let mut by_size: Vec<_> = walked.on_device.iter().map(|it| (elements(it), it)).collect();
    by_size.sort_by_key(|(elements, _)| *elements);
    let mut total = 0;
    for (elements, on_device) in by_size {
        total += elements;
        let tensor = on_device.tensor.bind(py);
        if total <= SAMPLE_ELEMENTS && tensor.hasattr("cpu")? {
            let copy = tensor.call_method0("detach")?.call_method0("cpu")?;
            if let Ok(form) = form_of(&copy)? {
                walked.tensors[on_device.index].memory = form.memory;
                walked.keep.push(copy.unbind());
            }
        }
    }
    Ok(())
}
