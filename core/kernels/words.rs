//! A sum of 32-bit words, each multiplied by a factor for its row and one for its column, modulo 2^64.
//!
//! Any device can compute the same sum with a few calls of PyTorch, which it cannot do for a CRC.

/// The words in one row.
pub const COLUMNS: usize = 2048;
/// The bytes in one row.
pub const ROW_BYTES: usize = 4 * COLUMNS;

/// The factors of the columns, each as `low + (high << 32)`. Most processors have no fast vector
/// instruction for a product of 64 bits, and of the product with `high` only 32 bits count.
pub struct Columns {
    low: [i32; COLUMNS],
    high: [i32; COLUMNS],
}

impl Columns {
    /// Splits the factors.
    #[must_use]
    pub fn new(factors: &[u64; COLUMNS]) -> Self {
        let low = |factor: u64| factor as i32;
        let high = |factor: u64| (factor.wrapping_sub(low(factor) as u64) >> 32) as i32;
        Self { low: factors.map(low), high: factors.map(high) }
    }
}

/// What `bytes` add to the two sums of a tensor of `len` bytes, in which they begin at byte `at`. The first
/// sum is that of the complete rows, whose words are signed and little-endian. The second is that of the
/// remaining bytes, each of which counts as a row of its own.
///
/// # Panics
/// If `of_rows` is too short for the tensor.
#[must_use]
pub fn sums(bytes: &[u8], at: usize, len: usize, of_rows: &[u64], columns: &Columns) -> [u64; 2] {
    let rows_end = len - len % ROW_BYTES;
    let (mut words, rest) = bytes.split_at(rows_end.saturating_sub(at).min(bytes.len()));
    let factors = &of_rows[at.saturating_sub(rows_end)..][..rest.len()];
    let products = rest.iter().zip(factors).map(|(byte, it)| it.wrapping_mul(u64::from(*byte)));
    let mut sums = [0, products.fold(0, u64::wrapping_add)];
    let mut at = at;
    while !words.is_empty() {
        let within = at % ROW_BYTES;
        let (part, after) = words.split_at(words.len().min(ROW_BYTES - within));
        let sum = match part.try_into() {
            Ok(row) => of_row(row, columns),
            Err(_) => {
                // Each byte adds its own term, so a part counts as a row whose other bytes are zero.
                let mut row = [0; ROW_BYTES];
                row[within..][..part.len()].copy_from_slice(part);
                of_row(&row, columns)
            }
        };
        sums[0] = sum.wrapping_mul(of_rows[at / ROW_BYTES]).wrapping_add(sums[0]);
        at += part.len();
        words = after;
    }
    sums
}

fn of_row(row: &[u8; ROW_BYTES], columns: &Columns) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has this feature.
        return unsafe { with_avx2(row, columns) };
    }
    portable(row, columns)
}

fn portable(row: &[u8; ROW_BYTES], columns: &Columns) -> u64 {
    let mut low = 0_i64;
    let mut high = 0_i32;
    for (column, word) in row.as_chunks().0.iter().enumerate() {
        let word = i32::from_le_bytes(*word);
        low = low.wrapping_add(i64::from(word) * i64::from(columns.low[column]));
        high = high.wrapping_add(word.wrapping_mul(columns.high[column]));
    }
    joined(low, high)
}

fn joined(low: i64, high: i32) -> u64 {
    low.wrapping_add(i64::from(high) << 32).cast_unsigned()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn with_avx2(row: &[u8; ROW_BYTES], columns: &Columns) -> u64 {
    use std::arch::x86_64::*;

    let mut low = _mm256_setzero_si256();
    let mut high = _mm256_setzero_si256();
    for column in (0..COLUMNS).step_by(8) {
        // SAFETY: the row has eight words from this column on.
        let words = unsafe { _mm256_loadu_si256(row.as_ptr().add(4 * column).cast()) };
        // SAFETY: so have the factors.
        let of_low = unsafe { _mm256_loadu_si256(columns.low.as_ptr().add(column).cast()) };
        // SAFETY: as above.
        let of_high = unsafe { _mm256_loadu_si256(columns.high.as_ptr().add(column).cast()) };
        // The processor's own prefetching stops at the end of each page.
        _mm_prefetch::<_MM_HINT_T0>(row.as_ptr().wrapping_add(4 * column + 2048).cast());
        let even = _mm256_mul_epi32(words, of_low);
        let odd = _mm256_mul_epi32(_mm256_srli_epi64::<32>(words), _mm256_srli_epi64::<32>(of_low));
        low = _mm256_add_epi64(low, _mm256_add_epi64(even, odd));
        high = _mm256_add_epi32(high, _mm256_mullo_epi32(words, of_high));
    }
    // SAFETY: both types have 32 bytes, and any bits are valid.
    let low = unsafe { std::mem::transmute::<__m256i, [i64; 4]>(low) };
    // SAFETY: as above.
    let high = unsafe { std::mem::transmute::<__m256i, [i32; 8]>(high) };
    joined(low.into_iter().fold(0, i64::wrapping_add), high.into_iter().fold(0, i32::wrapping_add))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kernel_gives_the_sum_of_the_definition() {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state ^ (state >> 29)
        };
        let factors: [u64; COLUMNS] = std::array::from_fn(|_| next());
        let row: [u8; ROW_BYTES] = std::array::from_fn(|_| next() as u8);
        let words = row.as_chunks().0.iter().map(|word| i32::from_le_bytes(*word) as u64);
        let products = words.zip(factors).map(|(word, factor)| word.wrapping_mul(factor));
        let expected = products.fold(0, u64::wrapping_add);
        assert_eq!(portable(&row, &Columns::new(&factors)), expected);
        assert_eq!(of_row(&row, &Columns::new(&factors)), expected);
    }

    #[test]
    fn sums_of_two_parts_add_up_to_those_of_the_tensor() {
        let bytes = crate::pattern(2 * ROW_BYTES + 77, 3);
        let factors: [u64; COLUMNS] =
            std::array::from_fn(|at| (at as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        let columns = Columns::new(&factors);
        let of = |from, to| sums(&bytes[from..to], from, bytes.len(), &factors, &columns);
        for cut in (0..bytes.len()).step_by(37) {
            let parts = [of(0, cut), of(cut, bytes.len())];
            let added = [0, 1].map(|sum| parts[0][sum].wrapping_add(parts[1][sum]));
            assert_eq!(added, of(0, bytes.len()), "cut at {cut}");
        }
    }
}
