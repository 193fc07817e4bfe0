//! A sum of 32-bit words, each multiplied by a factor for its row and one for its column, modulo 2^64.
//!
//! Any device can compute the same sum with a few calls of PyTorch, which it cannot do for a CRC.

/// The words in one row.
pub const COLUMNS: usize = 2048;
/// The bytes in one row.
pub const ROW_BYTES: usize = 4 * COLUMNS;

/// The factors of the columns, each as `low + (high << 32)`. Most processors have no fast vector
/// instruction for a product of 64 bits, and of the product with `high` only 32 bits count.
#[repr(align(64))]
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

type Kernel = unsafe fn(&[u8; ROW_BYTES], &Columns) -> u64;

/// The kernels that this processor can run, the fastest first.
fn kernels() -> impl Iterator<Item = Kernel> {
    #[cfg(target_arch = "x86_64")]
    let vectors = [
        is_x86_feature_detected!("avx512f").then_some(x86::avx512::of_row as Kernel),
        is_x86_feature_detected!("avx2").then_some(x86::avx2::of_row as Kernel),
    ];
    #[cfg(not(target_arch = "x86_64"))]
    let vectors = [None; 0];
    vectors.into_iter().flatten().chain([portable as Kernel])
}

fn of_row(row: &[u8; ROW_BYTES], columns: &Columns) -> u64 {
    // SAFETY: the processor has the instructions of the kernel.
    unsafe { kernels().next().unwrap_or(portable)(row, columns) }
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
mod x86 {
    /// Defines `of_row` from the `Word` and the instructions that are in scope.
    macro_rules! kernel {
        ($feature:literal) => {
            use std::{
                arch::x86_64::{_MM_HINT_T0, _mm_prefetch},
                mem::transmute,
            };

            use crate::words::{COLUMNS, Columns, ROW_BYTES, joined};

            const LANES: usize = size_of::<Word>() / 4;

            #[target_feature(enable = $feature)]
            pub(in crate::words) fn of_row(row: &[u8; ROW_BYTES], columns: &Columns) -> u64 {
                let mut low = zero();
                let mut high = zero();
                for column in (0..COLUMNS).step_by(LANES) {
                    let load = |all: *const i32| {
                        // SAFETY: the row and the factors have a vector from this column on.
                        unsafe { all.add(column).cast::<Word>().read_unaligned() }
                    };
                    let words = load(row.as_ptr().cast());
                    let of_low = load(columns.low.as_ptr());
                    // The processor's own prefetching stops at the end of each page.
                    _mm_prefetch::<_MM_HINT_T0>(
                        row.as_ptr().wrapping_add(4 * column + 2048).cast(),
                    );
                    let odd = multiply(shift::<32>(words), shift::<32>(of_low));
                    low = add64(low, add64(multiply(words, of_low), odd));
                    high = add32(high, multiply_low(words, load(columns.high.as_ptr())));
                }
                // SAFETY: the arrays are as large as a vector, and any bits are valid.
                let (low, high) = unsafe {
                    (
                        transmute::<Word, [i64; LANES / 2]>(low),
                        transmute::<Word, [i32; LANES]>(high),
                    )
                };
                let low = low.into_iter().fold(0, i64::wrapping_add);
                joined(low, high.into_iter().fold(0, i32::wrapping_add))
            }
        };
    }

    pub(super) mod avx2 {
        use std::arch::x86_64::{
            __m256i as Word, _mm256_add_epi32 as add32, _mm256_add_epi64 as add64,
            _mm256_mul_epi32 as multiply, _mm256_mullo_epi32 as multiply_low,
            _mm256_setzero_si256 as zero, _mm256_srli_epi64 as shift,
        };
        kernel!("avx2");
    }

    pub(super) mod avx512 {
        use std::arch::x86_64::{
            __m512i as Word, _mm512_add_epi32 as add32, _mm512_add_epi64 as add64,
            _mm512_mul_epi32 as multiply, _mm512_mullo_epi32 as multiply_low,
            _mm512_setzero_si512 as zero, _mm512_srli_epi64 as shift,
        };
        kernel!("avx512f");
    }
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
        for kernel in kernels() {
            // SAFETY: the processor has the instructions of the kernel.
            assert_eq!(unsafe { kernel(&row, &Columns::new(&factors)) }, expected);
        }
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
