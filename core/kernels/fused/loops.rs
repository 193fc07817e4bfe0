//! The loop of the copy, and its instructions on each kind of processor.

use std::mem::transmute;

use super::{Kernel, STEP_BYTES};
use crate::floats::{Float, Numbers};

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
    ($features:literal, prefetches_target: $prefetches_target:literal) => {{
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
                let mut greatest = splat(0);
                let mut total = splat(0);
                // The register of the CRC is added to the first four bytes.
                let mut register = [0; STEP_BYTES / 4];
                register[0] = !crc;
                let mut moved = transmute::<[u32; STEP_BYTES / 4], [Word; WORDS]>(register);
                let mut folded = moved;
                for at in (0..n).step_by(STEP_BYTES) {
                    prefetch(from.wrapping_add(at + AHEAD_BYTES));
                    prefetch(from.wrapping_add(at + AHEAD_BYTES + 64));
                    if $prefetches_target {
                        prefetch(to.wrapping_add(at + AHEAD_BYTES / 2));
                        prefetch(to.wrapping_add(at + AHEAD_BYTES / 2 + 64));
                    }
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
                order_stores();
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

/// The kernels that this processor can run, the fastest first.
#[cfg(target_arch = "x86_64")]
pub(super) fn kernels() -> impl Iterator<Item = (&'static str, Kernel)> {
    // Locks and atomics do not order stores that bypass the cache.
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch, _mm_sfence as order_stores};

    #[inline]
    #[target_feature(enable = "sse")]
    fn prefetch(line: *const u8) {
        _mm_prefetch::<_MM_HINT_T0>(line.cast());
    }

    let wide: Kernel = {
        use std::arch::x86_64::{
            __m256i as Word, _mm256_add_epi64 as add, _mm256_and_si256 as and,
            _mm256_clmulepi64_epi128 as multiply, _mm256_max_epu8 as max8,
            _mm256_max_epu16 as max16, _mm256_max_epu32 as max32, _mm256_set1_epi64x as splat,
            _mm256_stream_si256 as store, _mm256_xor_si256 as xor,
        };
        kernel!("avx2,vpclmulqdq", prefetches_target: false)
    };
    let (narrow, cached) = {
        use std::arch::x86_64::{
            __m128i as Word, _mm_add_epi64 as add, _mm_and_si128 as and,
            _mm_clmulepi64_si128 as multiply, _mm_max_epu8 as max8, _mm_max_epu16 as max16,
            _mm_max_epu32 as max32, _mm_set1_epi64x as splat, _mm_xor_si128 as xor,
        };
        let narrow: Kernel = {
            use std::arch::x86_64::_mm_stream_si128 as store;
            kernel!("avx,pclmulqdq", prefetches_target: false)
        };
        let cached: Kernel = {
            use std::arch::x86_64::_mm_store_si128 as store;
            kernel!("avx,pclmulqdq", prefetches_target: true)
        };
        (narrow, cached)
    };
    let has_wide = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq");
    let has_narrow = is_x86_feature_detected!("avx") && is_x86_feature_detected!("pclmulqdq");
    let mut all = Vec::new();
    if has_wide {
        all.push(("vpclmulqdq", wide));
    }
    if has_narrow {
        all.extend([("pclmulqdq", narrow), ("pclmulqdq-cached", cached)]);
    }
    // On Xeons from Skylake to Cooper Lake, a core's stores are slower if they bypass the cache.
    let is_skylake = is_x86_feature_detected!("avx512bw") && !has_wide;
    if is_skylake {
        all.reverse();
    }
    all.into_iter()
}

/// The stores are ordinary ones. Arm's server cores notice a stream of whole lines, and do not read those.
#[cfg(target_arch = "aarch64")]
pub(super) fn kernels() -> impl Iterator<Item = (&'static str, Kernel)> {
    use std::{
        arch::aarch64::{
            uint64x2_t as Word, vaddq_u64 as add, vandq_u64 as and, veorq_u64 as xor, *,
        },
        ptr::write as store,
    };

    macro_rules! maximum {
        ($name:ident, $max:ident, $to_lanes:ident, $to_word:ident) => {
            #[inline]
            #[target_feature(enable = "neon")]
            fn $name(a: Word, b: Word) -> Word {
                $to_word($max($to_lanes(a), $to_lanes(b)))
            }
        };
    }
    maximum!(max8, vmaxq_u8, vreinterpretq_u8_u64, vreinterpretq_u64_u8);
    maximum!(max16, vmaxq_u16, vreinterpretq_u16_u64, vreinterpretq_u64_u16);
    maximum!(max32, vmaxq_u32, vreinterpretq_u32_u64, vreinterpretq_u64_u32);

    #[inline]
    #[target_feature(enable = "neon")]
    fn splat(bits: i64) -> Word {
        vdupq_n_u64(bits.cast_unsigned())
    }

    /// Multiplies the lower halves without carries if `HALVES` is 0, and else the upper ones.
    #[inline]
    #[target_feature(enable = "neon,aes")]
    fn multiply<const HALVES: i32>(a: Word, b: Word) -> Word {
        vreinterpretq_u64_p128(if HALVES == 0 {
            vmull_p64(vgetq_lane_u64::<0>(a), vgetq_lane_u64::<0>(b))
        } else {
            vmull_high_p64(vreinterpretq_p64_u64(a), vreinterpretq_p64_u64(b))
        })
    }

    fn prefetch(_line: *const u8) {}
    fn order_stores() {}

    let kernel: Kernel = kernel!("neon,aes", prefetches_target: false);
    std::arch::is_aarch64_feature_detected!("aes").then_some(("pmull", kernel)).into_iter()
}
