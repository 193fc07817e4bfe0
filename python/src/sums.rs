//! The part of `tierkeep._state.torch._word_sums` that reads host memory.

use pyo3::{intern, prelude::*, types::PyBytes};
use tierkeep::state::{
    Memory,
    copy::{threads_for, word_sums},
};
use tierkeep_kernels::words::{COLUMNS, ROW_BYTES};

use crate::{errors::invalid, tree::form_of};

/// The checksum of each tensor, or `None` if it is not contiguous in host memory. `factors` is
/// `_word_sums.factor_bytes`.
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
    let rows = on_host.iter().map(|bytes| (bytes.len() / ROW_BYTES).max(bytes.len() % ROW_BYTES));
    let Some(rows) = rows.max() else { return Ok(vec![None; tensors.len()]) };
    let odd_factors = |dim: u8, count: usize| -> PyResult<Vec<u64>> {
        let bytes = factors.call1((dim, 0, count))?.cast_into::<PyBytes>()?;
        let words = bytes.as_bytes().as_chunks().0.iter();
        Ok(words.map(|word| u64::from_le_bytes(*word) | 1).collect())
    };
    let of_rows = odd_factors(0, rows)?;
    let of_columns: Box<_> = (odd_factors(1, COLUMNS)?.try_into())
        .map_err(|_| invalid(py, "a checksum of tensors has too few factors"))?;
    let threads = threads_for(on_host.iter().map(|bytes| bytes.len()).sum());
    let sums = py.detach(|| word_sums(&on_host, &of_rows, &of_columns, threads));
    let mut totals =
        sums.iter().map(|both| both.iter().map(|it| i128::from(it.cast_signed())).sum());
    Ok(memory.iter().map(|bytes| bytes.and_then(|_| totals.next())).collect())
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
