//! Copies past the cache. On the way, the copy hands the source bytes to the checksum and checks floats.
//!
//! x86-64 processors with AVX2 have stores that do not read the cache line that they overwrite. On other
//! processors `available` returns false.
//!
//! The loop checks floats in the registers that it copies with, while it waits for memory. Measured with
//! 512 MiB and one thread, as medians of ratios to the copy with its checksum alone, 2 x 25 interleaved
//! rounds on a busy Xeon: f32 1.01 and 0.99, bf16 0.96 and 0.99, f64 0.98 and 0.99. Reading the floats
//! again from the first-level cache instead took 1.13 for f32.

use super::floats::{Float, Numbers, numbers};

pub(super) use kernel::{available, copy};

/// If the copy checks floats: their type, and the piece's first byte in the payload.
pub(super) type FloatCheck = Option<(Float, usize)>;

#[cfg(target_arch = "x86_64")]
mod kernel {
    use std::arch::x86_64::{
        __m256i, _MM_HINT_T0, _mm_prefetch, _mm_sfence, _mm256_add_epi64, _mm256_and_si256,
        _mm256_loadu_si256, _mm256_max_epu8, _mm256_max_epu16, _mm256_max_epu32,
        _mm256_set1_epi64x, _mm256_setzero_si256, _mm256_stream_si256,
    };

    use super::{FloatCheck, Numbers, numbers};
    use crate::state::copy::BLOCK_BYTES;

    /// How far ahead the loop prefetches. Hardware prefetch stops at each 4 KiB page, and this reaches
    /// into the next one. Any value from 1 to 4 KiB is equally fast.
    const AHEAD_BYTES: usize = 1 << 10;

    const STEP_BYTES: usize = 128;

    pub(crate) fn available() -> bool {
        is_x86_feature_detected!("avx2")
    }

    /// The findings about floats so far: for each lane the greatest number without its sign, and a sum.
    struct LaneStats {
        mask: __m256i,
        greatest: __m256i,
        sum: __m256i,
    }

    /// Copies `n` bytes block by block. After each block, calls `look` with its bytes at `from`, which
    /// the cache still has. Computing the checksum before the copy took a tenth longer.
    ///
    /// # Safety
    ///
    /// As [`std::ptr::copy_nonoverlapping`], and [`available`] has returned true.
    pub(crate) unsafe fn copy(
        from: *const u8,
        to: *mut u8,
        n: usize,
        looked: FloatCheck,
        look: impl FnMut(&[u8]),
    ) -> Numbers {
        // SAFETY: the caller promises it.
        unsafe {
            match looked.map(|(float, _)| float.lane_bytes()) {
                None => copy_lanes::<0>(from, to, n, looked, look),
                Some(1) => copy_lanes::<1>(from, to, n, looked, look),
                Some(2) => copy_lanes::<2>(from, to, n, looked, look),
                Some(_) => copy_lanes::<4>(from, to, n, looked, look),
            }
        }
    }

    /// # Safety
    ///
    /// As [`copy`].
    unsafe fn copy_lanes<const LANE: usize>(
        from: *const u8,
        to: *mut u8,
        n: usize,
        looked: FloatCheck,
        mut look: impl FnMut(&[u8]),
    ) -> Numbers {
        let mask = looked.map_or(0, |(float, _)| float.mask());
        // SAFETY: the processor has AVX2.
        let mut seen = unsafe {
            let zero = _mm256_setzero_si256();
            LaneStats { mask: _mm256_set1_epi64x(mask.cast_signed()), greatest: zero, sum: zero }
        };
        let mut ends = Numbers::default();
        for done in (0..n).step_by(BLOCK_BYTES) {
            let m = BLOCK_BYTES.min(n - done);
            // SAFETY: [done, done + m) is inside both, and the processor has AVX2.
            let (steps, bytes) = unsafe {
                let steps = block::<LANE>(from.add(done), to.add(done), m, &mut seen);
                (steps, std::slice::from_raw_parts(from.add(done), m))
            };
            look(bytes);
            if let Some((float, at)) = looked {
                let at = at + done;
                ends.add(numbers(float, &bytes[..steps.start], at));
                ends.add(numbers(float, &bytes[steps.end..], at + steps.end));
            }
        }
        // The locks and atomics through which another thread later learns of these bytes do not order
        // such stores. The fence does.
        // SAFETY: every x86-64 processor has this instruction.
        unsafe { _mm_sfence() };
        ends.add(reduce_lanes::<LANE>(&seen));
        ends
    }

    fn reduce_lanes<const LANE: usize>(seen: &LaneStats) -> Numbers {
        // SAFETY: all types have 32 bytes, and any bits are valid numbers.
        let (greatest, sums) = unsafe {
            (
                std::mem::transmute::<__m256i, [u8; 32]>(seen.greatest),
                std::mem::transmute::<__m256i, [u64; 4]>(seen.sum),
            )
        };
        let lane = |lane: &[u8]| lane.iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte));
        let greatest = greatest.chunks(LANE.max(1)).map(lane).max().unwrap_or(0);
        Numbers::of(greatest, sums.into_iter().fold(0, u64::wrapping_add))
    }

    /// Copies one block. Returns the range of bytes whose floats were checked.
    ///
    /// # Safety
    ///
    /// As [`std::ptr::copy_nonoverlapping`], on a processor with AVX2.
    #[target_feature(enable = "avx2")]
    unsafe fn block<const LANE: usize>(
        from: *const u8,
        to: *mut u8,
        n: usize,
        seen: &mut LaneStats,
    ) -> std::ops::Range<usize> {
        let head = to.align_offset(size_of::<__m256i>()).min(n);
        let aligned_len = (n - head) / STEP_BYTES * STEP_BYTES;
        let LaneStats { mask, mut greatest, mut sum } = *seen;
        // SAFETY: head, steps and tail together are [0, n). The stores of the steps are aligned. A
        // prefetch is a hint and may point anywhere.
        unsafe {
            std::ptr::copy_nonoverlapping(from, to, head);
            for at in (head..head + aligned_len).step_by(STEP_BYTES) {
                let (from, to) = (from.add(at), to.add(at));
                let ahead = from.wrapping_add(AHEAD_BYTES);
                _mm_prefetch::<_MM_HINT_T0>(ahead.cast());
                _mm_prefetch::<_MM_HINT_T0>(ahead.wrapping_add(64).cast());
                let (from, to) = (from.cast::<__m256i>(), to.cast::<__m256i>());
                let a = _mm256_loadu_si256(from);
                let b = _mm256_loadu_si256(from.add(1));
                let c = _mm256_loadu_si256(from.add(2));
                let d = _mm256_loadu_si256(from.add(3));
                _mm256_stream_si256(to, a);
                _mm256_stream_si256(to.add(1), b);
                _mm256_stream_si256(to.add(2), c);
                _mm256_stream_si256(to.add(3), d);
                if LANE > 0 {
                    for word in [a, b, c, d] {
                        sum = _mm256_add_epi64(sum, word);
                        let word = _mm256_and_si256(word, mask);
                        greatest = match LANE {
                            1 => _mm256_max_epu8(greatest, word),
                            2 => _mm256_max_epu16(greatest, word),
                            _ => _mm256_max_epu32(greatest, word),
                        };
                    }
                }
            }
            let tail = head + aligned_len;
            std::ptr::copy_nonoverlapping(from.add(tail), to.add(tail), n - tail);
        }
        *seen = LaneStats { mask, greatest, sum };
        head..head + aligned_len
    }
}

/// For other processors. `available` returns false, so nothing calls `copy`.
#[cfg(not(target_arch = "x86_64"))]
mod kernel {
    use super::{FloatCheck, Numbers, numbers};

    pub(crate) fn available() -> bool {
        false
    }

    /// # Safety
    ///
    /// As [`std::ptr::copy_nonoverlapping`].
    pub(crate) unsafe fn copy(
        from: *const u8,
        to: *mut u8,
        n: usize,
        looked: FloatCheck,
        mut look: impl FnMut(&[u8]),
    ) -> Numbers {
        // SAFETY: promised by the caller.
        let bytes = unsafe {
            std::ptr::copy_nonoverlapping(from, to, n);
            std::slice::from_raw_parts(to, n)
        };
        look(bytes);
        looked.map_or_else(Numbers::default, |(float, at)| numbers(float, bytes, at))
    }
}
