//! What a copy finds out about a tensor's floats while the cache has their bytes anyway: whether one is
//! NaN or infinite, and a sum that shows whether they have changed since another copy.
//!
//! # Invariants
//!
//! - The findings about the parts of a tensor add up to those about the whole, however it was cut and in
//!   any order.
//! - Without the sign bit, infinity is greater than every finite number and NaN is greater than infinity.
//!   So the greatest number shows which of them a tensor has.

/// A type of floats that is checked. Types without NaN are not checked, nor those whose only NaN needs
/// the sign bit (E8M0 and the FNUZ types).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Float {
    F64,
    F32,
    F16,
    BF16,
    E5M2,
    E4M3,
}

impl Float {
    /// Removes the signs from a word of eight bytes. For a double this keeps the upper half only, which
    /// is enough to recognise infinity and NaN.
    #[cfg_attr(not(any(target_arch = "x86_64", target_arch = "aarch64")), allow(dead_code))]
    pub(crate) fn mask(self) -> u64 {
        match self {
            Self::F64 => 0x7fff_ffff_0000_0000,
            Self::F32 => 0x7fff_ffff_7fff_ffff,
            Self::F16 | Self::BF16 => 0x7fff_7fff_7fff_7fff,
            Self::E5M2 | Self::E4M3 => 0x7f7f_7f7f_7f7f_7f7f,
        }
    }

    /// The width of the lanes that the greatest number is taken over, in bytes.
    #[cfg_attr(not(any(target_arch = "x86_64", target_arch = "aarch64")), allow(dead_code))]
    pub(crate) fn lane_bytes(self) -> usize {
        match self {
            Self::F64 | Self::F32 => 4,
            Self::F16 | Self::BF16 => 2,
            Self::E5M2 | Self::E4M3 => 1,
        }
    }
}

/// The worst kind of number in a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FloatClass {
    Finite,
    Infinite,
    Nan,
}

/// The findings about the floats of a tensor, or of a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    /// The bits of the greatest number, without the sign. For doubles the upper half.
    greatest: u64,
    /// The sum of all words of eight bytes. Words count from byte 0 of the payload.
    sum: u64,
}

impl Numbers {
    /// From two registers: the greatest number of each lane, and sums of words.
    #[cfg_attr(not(any(target_arch = "x86_64", target_arch = "aarch64")), allow(dead_code))]
    pub(crate) fn of_lanes(float: Float, greatest: &[u8], sums: &[u8]) -> Self {
        Self { sum: sum(sums, 0), ..plain(float, greatest, 0) }
    }

    pub fn add(&mut self, other: Self) {
        self.greatest = self.greatest.max(other.greatest);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    pub fn worst(self, float: Float) -> FloatClass {
        let infinity = match float {
            Float::F64 => 0x7ff0_0000,
            Float::F32 => 0x7f80_0000,
            Float::F16 => 0x7c00,
            Float::BF16 => 0x7f80,
            Float::E5M2 => 0x7c,
            // E4M3 has no infinity.
            Float::E4M3 if self.greatest == 0x7f => return FloatClass::Nan,
            Float::E4M3 => return FloatClass::Finite,
        };
        match self.greatest.cmp(&infinity) {
            std::cmp::Ordering::Less => FloatClass::Finite,
            std::cmp::Ordering::Equal => FloatClass::Infinite,
            std::cmp::Ordering::Greater => FloatClass::Nan,
        }
    }
}

/// The findings about whole numbers whose first byte is byte `at` of the payload.
pub fn numbers(float: Float, bytes: &[u8], at: usize) -> Numbers {
    if bytes.is_empty() {
        return Numbers::default();
    }
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has AVX2.
        return unsafe { with_avx2(float, bytes, at) };
    }
    plain(float, bytes, at)
}

/// The same code, compiled for processors with AVX2.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn with_avx2(float: Float, bytes: &[u8], at: usize) -> Numbers {
    plain(float, bytes, at)
}

#[inline(always)]
fn plain(float: Float, bytes: &[u8], at: usize) -> Numbers {
    macro_rules! greatest {
        ($word:ty) => {{
            const SIZE: usize = size_of::<$word>();
            let numbers = bytes.as_chunks::<SIZE>().0.iter();
            numbers.fold(0, |max, n| max.max(<$word>::from_le_bytes(*n) & (<$word>::MAX >> 1)))
        }};
    }
    let greatest = match float {
        Float::F64 => greatest!(u64) >> 32,
        Float::F32 => u64::from(greatest!(u32)),
        Float::F16 | Float::BF16 => u64::from(greatest!(u16)),
        Float::E5M2 | Float::E4M3 => u64::from(greatest!(u8)),
    };
    Numbers { greatest, sum: sum(bytes, at) }
}

#[inline(always)]
fn sum(bytes: &[u8], at: usize) -> u64 {
    let part = |bytes: &[u8], from: usize| {
        let mut word = [0; 8];
        word[from..from + bytes.len()].copy_from_slice(bytes);
        u64::from_le_bytes(word)
    };
    let head = (at.next_multiple_of(8) - at).min(bytes.len());
    let (first, rest) = bytes.split_at(head);
    let (words, last) = rest.as_chunks::<8>();
    let total = words.iter().fold(0_u64, |sum, word| sum.wrapping_add(u64::from_le_bytes(*word)));
    total.wrapping_add(part(first, at % 8)).wrapping_add(part(last, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The findings about numbers with these bits.
    fn of(float: Float, bits: &[u64]) -> Numbers {
        let size = match float {
            Float::F64 => 8,
            Float::F32 => 4,
            Float::F16 | Float::BF16 => 2,
            Float::E5M2 | Float::E4M3 => 1,
        };
        let bytes: Vec<u8> = bits.iter().flat_map(|n| n.to_le_bytes()[..size].to_vec()).collect();
        numbers(float, &bytes, 0)
    }

    #[test]
    fn nan_and_infinity_are_found_in_every_type_whatever_their_sign() {
        // Type, greatest finite number, infinity, a NaN, the sign bit.
        for (float, finite, infinity, nan, sign) in [
            (Float::F64, f64::MAX.to_bits(), f64::INFINITY.to_bits(), f64::NAN.to_bits(), 1 << 63),
            (Float::F32, 0x7f7f_ffff, 0x7f80_0000, 0x7fc0_0000, 1 << 31),
            (Float::F16, 0x7bff, 0x7c00, 0x7e00, 1 << 15),
            (Float::BF16, 0x7f7f, 0x7f80, 0x7fc0, 1 << 15),
            (Float::E5M2, 0x7b, 0x7c, 0x7e, 1 << 7),
        ] {
            for signs in [0, sign] {
                let worst = |odd: u64| {
                    let mut all = vec![finite | signs; 77];
                    all[40] = odd | signs;
                    of(float, &all).worst(float)
                };
                assert_eq!(worst(0), FloatClass::Finite, "{float:?}");
                assert_eq!(worst(infinity), FloatClass::Infinite, "{float:?}");
                assert_eq!(worst(nan), FloatClass::Nan, "{float:?}");
            }
        }
        assert_eq!(of(Float::E4M3, &[0x7e, 0xfe]).worst(Float::E4M3), FloatClass::Finite);
        assert_eq!(of(Float::E4M3, &[0, 0xff]).worst(Float::E4M3), FloatClass::Nan);
    }

    #[test]
    fn float_statistics_do_not_depend_on_how_the_data_is_split() {
        let bytes = crate::pattern(4096, 7);
        for at in [0, 2, 6, 8, 14] {
            let total = numbers(Float::BF16, &bytes, at);
            for cut in [0, 2, 30, 1000, 4094] {
                let mut parts = numbers(Float::BF16, &bytes[cut..], at + cut);
                parts.add(numbers(Float::BF16, &bytes[..cut], at));
                assert_eq!(parts, total, "at {at}, cut at {cut}");
            }
        }
        let mut changed = bytes.clone();
        changed[100] ^= 1;
        assert_ne!(numbers(Float::BF16, &changed, 0), numbers(Float::BF16, &bytes, 0));
    }
}
