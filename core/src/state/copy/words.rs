//! Weighted sums of the bytes of many tensors, on several threads (`tierkeep_kernels::words`).

use tierkeep_kernels::words::{self, Columns, ROW_BYTES};

use super::on_threads;

/// The bytes that a thread takes at a time.
const UNIT_BYTES: usize = 128 * ROW_BYTES;

/// The numbers by which the words of a tensor are multiplied.
pub struct Factors {
    /// One for each row of the largest tensor, and at least one for each byte after a tensor's last row.
    pub rows: Vec<u64>,
    /// Those of the columns.
    pub columns: Columns,
}

/// The two [sums](words::sums) of each tensor.
///
/// # Panics
/// If a tensor has too many rows for `factors`.
#[must_use]
pub fn word_sums(tensors: &[&[u8]], factors: &Factors, threads: usize) -> Vec<[u64; 2]> {
    let mut units = Vec::new();
    for (index, bytes) in tensors.iter().enumerate() {
        units.extend((0..bytes.len()).step_by(UNIT_BYTES).map(|at| (index, at)));
    }
    let of_units = on_threads(units.len(), threads, |unit| {
        let (index, at) = units[unit];
        let len = tensors[index].len();
        let bytes = &tensors[index][at..len.min(at + UNIT_BYTES)];
        Some((index, words::sums(bytes, at, len, &factors.rows, &factors.columns)))
    });
    let mut sums = vec![[0_u64; 2]; tensors.len()];
    for (index, more) in of_units {
        sums[index] = [0, 1].map(|sum| sums[index][sum].wrapping_add(more[sum]));
    }
    sums
}
