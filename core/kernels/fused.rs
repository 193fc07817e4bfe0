//! The copy of long pieces: one load of each byte feeds the store, the CRC-32 and the check of floats.
//!
//! Both are computed in registers while the loop waits for memory. They describe the bytes that were stored,
//! even if the source changes meanwhile. The stores bypass the cache: others would first read the line that
//! they overwrite, which is half as much memory traffic again.
//!
//! A CRC is the remainder of a polynomial. Multiplying 16 bytes by a constant moves them 128 bytes further
//! without changing that remainder, so the loop folds any number of bytes into the last 128, and crc32fast
//! finishes those (Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ", 2009).

use std::sync::OnceLock;

use crc32fast::Hasher;

use crate::{
    BLOCK_BYTES,
    floats::{Float, Numbers, numbers},
};

/// If the copy checks floats: their type, and the first byte's place in the payload.
type FloatCheck = Option<(Float, usize)>;

const STEP_BYTES: usize = 128;

/// Copies one or more steps to the start of a cache line. Continues a CRC, and returns the folded bytes.
type Kernel =
    unsafe fn(*const u8, *mut u8, usize, u32, Option<Float>) -> ([u8; STEP_BYTES], Numbers);

static CHOSEN: OnceLock<Option<Kernel>> = OnceLock::new();

/// For benchmarks, before the first copy: uses `vpclmulqdq`, `pclmulqdq`, or `portable` as on arm64. False
/// if this processor cannot.
#[doc(hidden)]
#[must_use]
pub fn force_kernel(name: &str) -> bool {
    let kernel = kernels().find_map(|(own, kernel)| (own == name).then_some(kernel));
    (kernel.is_some() || name == "portable") && CHOSEN.set(kernel).is_ok()
}

/// The CRC-32 of the bytes that `crc` is of, and then `bytes`.
pub fn continued(crc: u32, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(crc);
    hasher.update(bytes);
    hasher.finalize()
}

/// Copies `n` bytes and adds them to `crc`.
///
/// # Safety
///
/// As [`std::ptr::copy_nonoverlapping`].
pub unsafe fn copy(
    from: *const u8,
    to: *mut u8,
    n: usize,
    crc: &mut u32,
    check: FloatCheck,
) -> Numbers {
    let kernel = *CHOSEN.get_or_init(|| kernels().next().map(|(_, kernel)| kernel));
    // SAFETY: the caller's promise, and the processor has the instructions of the kernel.
    unsafe { copy_with(kernel, from, to, n, crc, check) }
}

unsafe fn copy_with(
    kernel: Option<Kernel>,
    from: *const u8,
    to: *mut u8,
    n: usize,
    crc: &mut u32,
    check: FloatCheck,
) -> Numbers {
    let through_cache = |begin: usize, end: usize, crc: &mut u32| {
        let mut seen = Numbers::default();
        for at in (begin..end).step_by(BLOCK_BYTES) {
            let len = BLOCK_BYTES.min(end - at);
            // SAFETY: [at, at + len) is inside [0, n).
            let bytes = unsafe {
                std::ptr::copy_nonoverlapping(from.add(at), to.add(at), len);
                std::slice::from_raw_parts(to.add(at), len)
            };
            *crc = continued(*crc, bytes);
            if let Some((float, start)) = check {
                seen.add(numbers(float, bytes, start + at));
            }
        }
        seen
    };
    let head = to.align_offset(64).min(n);
    let len = (n - head) / STEP_BYTES * STEP_BYTES;
    let Some(kernel) = kernel.filter(|_| len > 0) else { return through_cache(0, n, crc) };
    let (mut seen, float) = (through_cache(0, head, crc), check.map(|(float, _)| float));
    // SAFETY: [head, head + len) is inside [0, n), and begins at a cache line of the target.
    let (folded, body) = unsafe { kernel(from.add(head), to.add(head), len, *crc, float) };
    // The folded bytes include the register, so this begins with an empty one.
    *crc = continued(!0, &folded);
    seen.add(body);
    seen.add(through_cache(head + len, n, crc));
    seen
}

#[cfg(not(target_arch = "x86_64"))]
fn kernels() -> impl Iterator<Item = (&'static str, Kernel)> {
    std::iter::empty()
}

/// The kernels that this processor can run, the fastest first.
#[cfg(target_arch = "x86_64")]
fn kernels() -> impl Iterator<Item = (&'static str, Kernel)> {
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

    /// Defines a kernel from the `Word` and the instructions that are in scope.
    macro_rules! kernel {
        ($features:literal) => {{
            const WORD_BYTES: usize = size_of::<Word>();
            const WORDS: usize = STEP_BYTES / WORD_BYTES;

            /// `LANE` is [`Float::lane_bytes`], or 0 for other data.
            #[target_feature(enable = $features)]
            unsafe fn run<const LANE: usize>(
                from: *const u8,
                to: *mut u8,
                n: usize,
                crc: u32,
                float: Option<Float>,
            ) -> ([u8; STEP_BYTES], Numbers) {
                // SAFETY: all loads and stores are inside [0, n), and the stores are aligned. Any bits are
                // valid words. A prefetch may point anywhere.
                unsafe {
                    let by = FOLD.as_ptr().cast::<Word>().read_unaligned();
                    let mask = splat(float.map_or(0, Float::mask).cast_signed());
                    let (mut greatest, mut total) = (splat(0), splat(0));
                    // The register of the CRC is added to the first four bytes.
                    let mut register = [0; STEP_BYTES / 4];
                    register[0] = !crc;
                    let mut moved = transmute::<[u32; STEP_BYTES / 4], [Word; WORDS]>(register);
                    let mut folded = moved;
                    for at in (0..n).step_by(STEP_BYTES) {
                        _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(at + AHEAD_BYTES).cast());
                        _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(at + AHEAD_BYTES + 64).cast());
                        let words = from.add(at).cast::<[Word; WORDS]>().read_unaligned();
                        for index in 0..WORDS {
                            let word = words[index];
                            store(to.add(at).cast::<Word>().add(index), word);
                            let sum = xor(moved[index], word);
                            folded[index] = sum;
                            moved[index] = xor(multiply::<0x00>(sum, by), multiply::<0x11>(sum, by));
                            greatest = match LANE {
                                0 => continue,
                                1 => max8(greatest, and(word, mask)),
                                2 => max16(greatest, and(word, mask)),
                                _ => max32(greatest, and(word, mask)),
                            };
                            total = add(total, word);
                        }
                    }
                    // Locks and atomics do not order stores that bypass the cache.
                    _mm_sfence();
                    let [greatest, total] = transmute::<[Word; 2], [[u8; WORD_BYTES]; 2]>([greatest, total]);
                    let seen = float.map(|float| Numbers::of_lanes(float, &greatest, &total));
                    (transmute::<[Word; WORDS], [u8; STEP_BYTES]>(folded), seen.unwrap_or_default())
                }
            }
            // SAFETY: the promise of the kernel's caller.
            |from, to, n, crc, float| unsafe {
                match float.map(Float::lane_bytes) {
                    None => run::<0>(from, to, n, crc, float),
                    Some(1) => run::<1>(from, to, n, crc, float),
                    Some(2) => run::<2>(from, to, n, crc, float),
                    Some(_) => run::<4>(from, to, n, crc, float),
                }
            }
        }};
    }
    let wide: Kernel = {
        use std::arch::x86_64::{
            __m256i as Word, _mm256_add_epi64 as add, _mm256_and_si256 as and,
            _mm256_clmulepi64_epi128 as multiply, _mm256_max_epu8 as max8,
            _mm256_max_epu16 as max16, _mm256_max_epu32 as max32, _mm256_set1_epi64x as splat,
            _mm256_stream_si256 as store, _mm256_xor_si256 as xor,
        };
        kernel!("avx2,vpclmulqdq")
    };
    let narrow: Kernel = {
        use std::arch::x86_64::{
            __m128i as Word, _mm_add_epi64 as add, _mm_and_si128 as and,
            _mm_clmulepi64_si128 as multiply, _mm_max_epu8 as max8, _mm_max_epu16 as max16,
            _mm_max_epu32 as max32, _mm_set1_epi64x as splat, _mm_stream_si128 as store,
            _mm_xor_si128 as xor,
        };
        kernel!("avx,pclmulqdq")
    };
    let has_wide = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq");
    let has_narrow = is_x86_feature_detected!("avx") && is_x86_feature_detected!("pclmulqdq");
    has_wide
        .then_some(("vpclmulqdq", wide))
        .into_iter()
        .chain(has_narrow.then_some(("pclmulqdq", narrow)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kernel_copies_and_checks_any_length_at_any_alignment() {
        let source = crate::pattern(80_000, 7);
        let floats = [(Float::E5M2, 1), (Float::BF16, 2), (Float::F32, 4), (Float::F64, 8)];
        for kernel in kernels().map(|(_, kernel)| Some(kernel)).chain([None]) {
            for (float, size) in
                floats.map(|(it, size)| (Some(it), size)).into_iter().chain([(None, 1)])
            {
                for (n, start) in (0..700 / size).chain([8192, 9001]).zip((0..67).cycle()) {
                    let (bytes, start) = (&source[3..3 + n * size], start * size);
                    let mut target = vec![0; start + bytes.len() + 64];
                    let (to, mut crc) =
                        (target[start..].as_mut_ptr(), crc32fast::hash(&source[..3]));
                    let check = float.map(|float| (float, start));
                    // SAFETY: both vectors have that many bytes from there on.
                    let seen = unsafe {
                        copy_with(kernel, bytes.as_ptr(), to, bytes.len(), &mut crc, check)
                    };
                    assert_eq!(crc, crc32fast::hash(&source[..3 + bytes.len()]), "{n} numbers");
                    assert_eq!(seen, float.map(|it| numbers(it, bytes, start)).unwrap_or_default());
                    assert!(target == [&vec![0; start], bytes, &[0; 64]].concat());
                }
            }
        }
    }
}
