//! The part of `tierkeep._state.torch._shard_sums` that reads tensors on the CPU.

use pyo3::prelude::*;
use tierkeep::state::{
    Memory,
    copy::{threads_for, word_sums},
};
use tierkeep_kernels::words::ROW_BYTES;

use crate::{errors::invalid, tree::form_of};

/// The two sums of each contiguous tensor: see `word_sums`. Each factor has eight bytes, and is made odd.
#[pyfunction]
pub(crate) fn sums_of_words(
    py: Python<'_>,
    tensors: Vec<Bound<'_, PyAny>>,
    of_rows: &[u8],
    of_columns: &[u8],
) -> PyResult<Vec<[i64; 2]>> {
    let factors = |bytes: &[u8]| {
        Vec::from_iter(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word) | 1))
    };
    let too_few = || invalid(py, "a checksum of tensors has too few factors");
    let of_rows = factors(of_rows);
    let of_columns: Box<_> = factors(of_columns).try_into().map_err(|_| too_few())?;
    let mut all = Vec::with_capacity(tensors.len());
    for tensor in &tensors {
        let form = form_of(tensor)?.map_err(|why| invalid(py, why))?;
        if form.device.is_some() || !matches!(form.memory, Memory::Contiguous(_)) {
            return Err(invalid(py, "a checksum needs contiguous memory on the CPU"));
        }
        let len = form.bytes as usize;
        if of_rows.len() < (len / ROW_BYTES).max(len % ROW_BYTES) {
            return Err(too_few());
        }
        let start = std::ptr::with_exposed_provenance(form.start);
        // SAFETY: `tensors` keeps this memory alive. As during a save, the script does not change it.
        all.push(if len == 0 { &[] } else { unsafe { std::slice::from_raw_parts(start, len) } });
    }
    let threads = threads_for(all.iter().map(|bytes| bytes.len()).sum());
    let sums = py.detach(|| word_sums(&all, &of_rows, &of_columns, threads));
    Ok(sums.into_iter().map(|both| both.map(u64::cast_signed)).collect())
}
