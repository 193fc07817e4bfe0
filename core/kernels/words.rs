//! A sum of 32-bit words, each multiplied by a factor for its row and one for its column, modulo 2^64.
//!
//! A GPU computes the same sum with a few calls of PyTorch, which it cannot do for a CRC.

/// The words in one row.
pub const COLUMNS: usize = 2048;
/// The bytes in one row.
pub const ROW_BYTES: usize = 4 * COLUMNS;

/// The sum of `rows`, each of which has a factor in `of_rows`. Words are signed and little-endian.
#[must_use]
pub fn sum(rows: &[[u8; ROW_BYTES]], of_rows: &[u64], of_columns: &[u64; COLUMNS]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx512dq")]
        fn with_avx512(rows: &[[u8; ROW_BYTES]], a: &[u64], b: &[u64; COLUMNS]) -> u64 {
            portable(rows, a, b)
        }
        #[target_feature(enable = "avx2")]
        fn with_avx2(rows: &[[u8; ROW_BYTES]], a: &[u64], b: &[u64; COLUMNS]) -> u64 {
            portable(rows, a, b)
        }
        if is_x86_feature_detected!("avx512dq") {
            // SAFETY: the processor has this feature.
            return unsafe { with_avx512(rows, of_rows, of_columns) };
        }
        if is_x86_feature_detected!("avx2") {
            // SAFETY: the processor has this feature.
            return unsafe { with_avx2(rows, of_rows, of_columns) };
        }
    }
    portable(rows, of_rows, of_columns)
}

/// The compiler turns this into the vector instructions of its caller.
#[inline(always)]
fn portable(rows: &[[u8; ROW_BYTES]], of_rows: &[u64], of_columns: &[u64; COLUMNS]) -> u64 {
    let mut total = 0_u64;
    for (row, of_row) in rows.iter().zip(of_rows) {
        let mut sum = 0_u64;
        for (word, factor) in row.as_chunks().0.iter().zip(of_columns) {
            let word = i64::from(i32::from_le_bytes(*word)).cast_unsigned();
            sum = sum.wrapping_add(word.wrapping_mul(*factor));
        }
        total = total.wrapping_add(sum.wrapping_mul(*of_row));
    }
    total
}
