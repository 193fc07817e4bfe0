//! Weighted sums of the bytes of many tensors, on several threads (`tierkeep_kernels::words`).

use tierkeep_kernels::words::{self, COLUMNS, Columns, ROW_BYTES};

use super::on_threads;

/// The rows that a thread takes at a time.
const UNIT_ROWS: usize = 128;

/// For each tensor: the sum of its complete rows, and that of the remaining bytes, each of which counts as
/// a row of its own.
///
/// # Panics
/// If `of_rows` is too short for a tensor.
#[must_use]
pub fn word_sums(
    tensors: &[&[u8]],
    of_rows: &[u64],
    of_columns: &[u64; COLUMNS],
    threads: usize,
) -> Vec<[u64; 2]> {
    let mut sums = Vec::with_capacity(tensors.len());
    let mut units = Vec::new();
    for (index, bytes) in tensors.iter().enumerate() {
        let (rows, rest) = bytes.as_chunks::<ROW_BYTES>();
        let both = rows.chunks(UNIT_ROWS).zip(of_rows[..rows.len()].chunks(UNIT_ROWS));
        units.extend(both.map(|(rows, factors)| (index, rows, factors)));
        let products = rest.iter().zip(&of_rows[..rest.len()]);
        let products = products.map(|(byte, factor)| factor.wrapping_mul(u64::from(*byte)));
        sums.push([0, products.fold(0, u64::wrapping_add)]);
    }
    let columns = Columns::new(of_columns);
    let of_units = on_threads(units.len(), threads, |unit| {
        let (index, rows, factors) = units[unit];
        Some((index, words::sum(rows, factors, &columns)))
    });
    for (index, sum) in of_units {
        sums[index][0] = sum.wrapping_add(sums[index][0]);
    }
    sums
}
