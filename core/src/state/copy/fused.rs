//! The copy of a restore: one load of each byte feeds both the store and the CRC-32.
//!
//! The checksum is computed in registers while the loop waits for memory, so it costs no time. It is the
//! checksum of the bytes that were stored, even if the source changes meanwhile.
//!
//! A CRC is the remainder of a polynomial. Multiplying 16 bytes by a constant moves them 128 bytes further
//! without changing that remainder, so the loop folds any number of bytes into the last 128, and crc32fast
//! finishes those (Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ", 2009).

use crc32fast::Hasher;

use super::BLOCK_BYTES;

/// Copies `n` bytes and adds them to `sum`.
///
/// # Safety
///
/// As [`std::ptr::copy_nonoverlapping`].
pub(super) unsafe fn copy(from: *const u8, to: *mut u8, n: usize, sum: &mut Hasher) {
    // SAFETY: the caller's promise, and the processor has the instructions of the kernel.
    unsafe { copy_with(kernels().next(), from, to, n, sum) }
}

const STEP_BYTES: usize = 128;

/// Copies one or more steps to the start of a cache line, and returns the folded bytes.
type Kernel = unsafe fn(*const u8, *mut u8, usize) -> [u8; STEP_BYTES];

unsafe fn copy_with(
    kernel: Option<Kernel>,
    from: *const u8,
    to: *mut u8,
    n: usize,
    sum: &mut Hasher,
) {
    let through_cache = |begin: usize, end: usize, sum: &mut Hasher| {
        for at in (begin..end).step_by(BLOCK_BYTES) {
            let len = BLOCK_BYTES.min(end - at);
            // SAFETY: [at, at + len) is inside [0, n).
            unsafe {
                std::ptr::copy_nonoverlapping(from.add(at), to.add(at), len);
                sum.update(std::slice::from_raw_parts(to.add(at), len));
            }
        }
    };
    let head = to.align_offset(64).min(n);
    let len = (n - head) / STEP_BYTES * STEP_BYTES;
    let Some(kernel) = kernel.filter(|_| len > 0) else { return through_cache(0, n, sum) };
    through_cache(0, head, sum);
    // The folded bytes include the initial register, so this hasher begins with an empty one.
    let mut body = Hasher::new_with_initial_len(!0, (len - STEP_BYTES) as u64);
    // SAFETY: [head, head + len) is inside [0, n), and begins at a cache line of the target.
    body.update(&unsafe { kernel(from.add(head), to.add(head), len) });
    sum.combine(&body);
    through_cache(head + len, n, sum);
}

#[cfg(not(target_arch = "x86_64"))]
fn kernels() -> impl Iterator<Item = Kernel> {
    std::iter::empty()
}

/// The kernels that this processor can run, the fastest first.
#[cfg(target_arch = "x86_64")]
fn kernels() -> impl Iterator<Item = Kernel> {
    use std::{arch::x86_64::*, mem::transmute};

    /// x to the power of `bits`, modulo the CRC-32 polynomial, in the bit order of the multiplication.
    const fn power(mut bits: usize) -> u64 {
        let mut rest: u32 = 1 << 31;
        while bits > 0 {
            (rest, bits) = ((rest >> 1) ^ ((rest & 1) * 0xEDB8_8320), bits - 1);
        }
        (rest as u64) << 1
    }
    const FOLD: [[u64; 2]; 2] = [[power(8 * STEP_BYTES + 32), power(8 * STEP_BYTES - 32)]; 2];
    /// Hardware prefetch stops at each page, and this reaches into the next one.
    const AHEAD_BYTES: usize = 4 << 10;

    macro_rules! kernel {
        ($features:literal, $word:ty, $store:ident, $multiply:ident, $xor:ident) => {{
            #[target_feature(enable = $features)]
            unsafe fn kernel(from: *const u8, to: *mut u8, n: usize) -> [u8; STEP_BYTES] {
                type Step = [$word; STEP_BYTES / size_of::<$word>()];
                // SAFETY: all loads and stores are inside [0, n), and the stores are aligned. Any bits are
                // a valid `Step`. A prefetch may point anywhere.
                unsafe {
                    let by = FOLD.as_ptr().cast::<$word>().read_unaligned();
                    let mut first = from.cast::<[u8; STEP_BYTES]>().read_volatile();
                    to.cast::<[u8; STEP_BYTES]>().write(first);
                    // A CRC-32 begins with all bits of its register set.
                    first[..4].iter_mut().for_each(|byte| *byte = !*byte);
                    let mut folded = transmute::<[u8; STEP_BYTES], Step>(first);
                    for at in (STEP_BYTES..n).step_by(STEP_BYTES) {
                        _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(at + AHEAD_BYTES).cast());
                        _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(at + AHEAD_BYTES + 64).cast());
                        let words = from.add(at).cast::<Step>().read_unaligned();
                        for (index, sum) in folded.iter_mut().enumerate() {
                            $store(to.add(at).cast::<$word>().add(index), words[index]);
                            let moved = $xor($multiply::<0x00>(*sum, by), $multiply::<0x11>(*sum, by));
                            *sum = $xor(moved, words[index]);
                        }
                    }
                    // Locks and atomics do not order stores that bypass the cache.
                    _mm_sfence();
                    transmute::<Step, [u8; STEP_BYTES]>(folded)
                }
            }
            kernel as Kernel
        }};
    }
    let wide = kernel!(
        "avx2,vpclmulqdq",
        __m256i,
        _mm256_stream_si256,
        _mm256_clmulepi64_epi128,
        _mm256_xor_si256
    );
    let narrow =
        kernel!("pclmulqdq", __m128i, _mm_stream_si128, _mm_clmulepi64_si128, _mm_xor_si128);
    let has_wide = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq");
    has_wide
        .then_some(wide)
        .into_iter()
        .chain(is_x86_feature_detected!("pclmulqdq").then_some(narrow))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kernel_copies_and_checksums_any_length_at_any_alignment() {
        let source =
            Vec::from_iter((0..20_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8));
        for kernel in kernels().map(Some).chain([None]) {
            for (n, start) in (0..700).chain([8192, 19_001]).zip((0..67).cycle()) {
                let (mut target, mut sum) = (vec![0; start + n + 64], Hasher::new());
                sum.update(&source[..3]);
                // SAFETY: both vectors have `n` bytes from there on.
                unsafe {
                    copy_with(
                        kernel,
                        source[3..].as_ptr(),
                        target[start..].as_mut_ptr(),
                        n,
                        &mut sum,
                    )
                };
                assert_eq!(sum.finalize(), crc32fast::hash(&source[..3 + n]), "{n} bytes");
                assert!(target == [&vec![0; start], &source[3..3 + n], &[0; 64]].concat());
            }
        }
    }
}
