//! The part of `tierkeep._device.sums` that reads host memory.

use pyo3::{intern, prelude::*, types::PyBytes};
use tierkeep::state::{
    Memory,
    copy::{Factors, threads_for, word_sums},
};
use tierkeep_kernels::words::{COLUMNS, Columns, ROW_BYTES};

use crate::{errors::invalid, tree::form_of};

/// The checksum of each tensor, or `None` if it is not contiguous in host memory. `factors` is
/// `factor_bytes` of that module.
#[pyfunction]
pub(crate) fn sums_of_words(
    py: Python<'_>,
    tensors: Vec<Bound<'_, PyAny>>,
    factors: &Bound<'_, PyAny>,
) -> PyResult<Vec<Option<i128>>> {
    // SAFETY: `tensors` keeps this memory alive. As during a save, the script does not change it.
    let memory = tensors.iter().map(|tensor| unsafe { bytes_of(tensor) });
    let memory = memory.collect::<PyResult<Vec<_>>>()?;
    let on_host: Vec<&[u8]> = memory.iter().flatten().copied().collect();
    if on_host.is_empty() {
        return Ok(vec![None; tensors.len()]);
    }
    let factors = factors_for(on_host.iter().map(|bytes| bytes.len()), factors)?;
    let threads = threads_for(on_host.iter().map(|bytes| bytes.len()).sum());
    let mut totals = py.detach(|| word_sums(&on_host, &factors, threads)).into_iter().map(total);
    Ok(memory.iter().map(|bytes| bytes.and_then(|_| totals.next())).collect())
}

/// The checksum of a tensor with these two sums.
pub(crate) fn total(sums: [u64; 2]) -> i128 {
    sums.iter().map(|sum| i128::from(sum.cast_signed())).sum()
}

/// Enough factors for tensors of these sizes in bytes.
pub(crate) fn factors_for(
    sizes: impl Iterator<Item = usize>,
    factor_bytes: &Bound<'_, PyAny>,
) -> PyResult<Factors> {
    let odd_factors = |dim: u8, count: usize| -> PyResult<Vec<u64>> {
        let bytes = factor_bytes.call1((dim, 0, count))?.cast_into::<PyBytes>()?;
        let words = bytes.as_bytes().as_chunks().0.iter();
        Ok(words.map(|word| u64::from_le_bytes(*word) | 1).collect())
    };
    let rows = sizes.map(|size| (size / ROW_BYTES).max(size % ROW_BYTES)).max();
    let columns: Box<_> = (odd_factors(1, COLUMNS)?.try_into())
        .map_err(|_| invalid(factor_bytes.py(), "a checksum of tensors has too few factors"))?;
    Ok(Factors { rows: odd_factors(0, rows.unwrap_or(0))?, columns: Columns::new(&columns) })
}

/// # Safety
/// The caller uses the result only while `tensor` keeps its memory, and nobody writes to it.
unsafe fn bytes_of<'a>(tensor: &Bound<'_, PyAny>) -> PyResult<Option<&'a [u8]>> {
    let is_cpu = tensor.getattr_opt(intern!(tensor.py(), "is_cpu"))?;
    if !is_cpu.map_or(Ok(true), |it| it.is_truthy())? {
        return Ok(None);
    }
    let form = form_of(tensor)?.ok().filter(|form| matches!(form.memory, Memory::Contiguous(_)));
    Ok(form.map(|form| match form.bytes as usize {
        0 => &[],
        // SAFETY: the tensor has these bytes, and the caller's promise.
        len => unsafe {
            std::slice::from_raw_parts(std::ptr::with_exposed_provenance(form.start), len)
        },
    }))
}
