//! Arithmetic on little-endian floats, for exports. It rounds as torch does: to the nearest, and through
//! f32.

use half::{bf16, f16};

/// The type of the numbers in some bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Float {
    /// IEEE 754 with 16 bits.
    F16,
    /// The upper half of an f32.
    BF16,
    /// IEEE 754 with 32 bits.
    F32,
    /// IEEE 754 with 64 bits.
    F64,
}

impl Float {
    /// The size of one number.
    #[must_use]
    pub fn bytes(self) -> usize {
        match self {
            Self::F16 | Self::BF16 => 2,
            Self::F32 => 4,
            Self::F64 => 8,
        }
    }

    /// The type in which such numbers are summed.
    #[must_use]
    pub fn of_sums(self) -> Self {
        if self == Self::F64 { self } else { Self::F32 }
    }
}

fn numbers<const N: usize>(bytes: &[u8]) -> impl Iterator<Item = [u8; N]> + Clone {
    bytes.as_chunks().0.iter().copied()
}

fn from_f16(bytes: [u8; 2]) -> f32 {
    f16::from_le_bytes(bytes).to_f32()
}

fn from_bf16(bytes: [u8; 2]) -> f32 {
    f32::from_bits(u32::from(u16::from_le_bytes(bytes)) << 16)
}

/// Adds each number to its sum. `sums` has the type [`Float::of_sums`].
pub fn add(sums: &mut [u8], bytes: &[u8], float: Float) {
    fn singles(sums: &mut [u8], numbers: impl Iterator<Item = f32>) {
        for (sum, number) in sums.as_chunks_mut().0.iter_mut().zip(numbers) {
            *sum = (f32::from_le_bytes(*sum) + number).to_le_bytes();
        }
    }
    match float {
        Float::F16 => singles(sums, numbers(bytes).map(from_f16)),
        Float::BF16 => singles(sums, numbers(bytes).map(from_bf16)),
        Float::F32 => singles(sums, numbers(bytes).map(f32::from_le_bytes)),
        Float::F64 => {
            for (sum, number) in sums.as_chunks_mut().0.iter_mut().zip(numbers(bytes)) {
                *sum = (f64::from_le_bytes(*sum) + f64::from_le_bytes(number)).to_le_bytes();
            }
        }
    }
}

/// Divides the sums that [`add`] has made of numbers of the type `float`.
pub fn divide(sums: &mut [u8], float: Float, count: u16) {
    if float == Float::F64 {
        for sum in sums.as_chunks_mut().0 {
            *sum = (f64::from_le_bytes(*sum) / f64::from(count)).to_le_bytes();
        }
    } else {
        for sum in sums.as_chunks_mut().0 {
            *sum = (f32::from_le_bytes(*sum) / f32::from(count)).to_le_bytes();
        }
    }
}

/// Converts the numbers.
///
/// # Errors
/// The first finite number that would become infinite.
pub fn convert(bytes: &[u8], from: Float, to: Float) -> Result<Vec<u8>, f64> {
    match from {
        Float::F16 => converted(numbers(bytes).map(|it| from_f16(it).into()), to),
        Float::BF16 => converted(numbers(bytes).map(|it| from_bf16(it).into()), to),
        Float::F32 => converted(numbers(bytes).map(|it| f32::from_le_bytes(it).into()), to),
        Float::F64 => converted(numbers(bytes).map(f64::from_le_bytes), to),
    }
}

fn converted(numbers: impl Iterator<Item = f64> + Clone, to: Float) -> Result<Vec<u8>, f64> {
    match to {
        Float::F16 => each(
            numbers,
            |it| f16::from_f32(it).to_le_bytes(),
            |it| f16::from_le_bytes(it).is_finite(),
        ),
        Float::BF16 => {
            each(numbers, |it| bf16::from_f32(it).to_le_bytes(), |it| from_bf16(it).is_finite())
        }
        Float::F32 => each(numbers, f32::to_le_bytes, |it| f32::from_le_bytes(it).is_finite()),
        Float::F64 => Ok(numbers.flat_map(f64::to_le_bytes).collect()),
    }
}

fn each<const N: usize>(
    numbers: impl Iterator<Item = f64> + Clone,
    encode: impl Fn(f32) -> [u8; N],
    is_finite: impl Fn([u8; N]) -> bool,
) -> Result<Vec<u8>, f64> {
    #[allow(clippy::cast_possible_truncation)] // Rounds to the nearest.
    let made: Vec<_> = numbers.clone().map(|number| encode(number as f32)).collect();
    let overflows = |(number, made): &(f64, &[u8; N])| number.is_finite() && !is_finite(**made);
    // A loop without an early exit is vectorized, and most blocks have only finite numbers.
    let are_finite = made.iter().fold(true, |all, it| all & is_finite(*it));
    if !are_finite && let Some((number, _)) = numbers.zip(&made).find(overflows) {
        return Err(number);
    }
    Ok(made.into_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(numbers: &[f32]) -> Vec<u8> {
        numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
    }

    #[test]
    fn float_cast_rounds_to_nearest_and_fails_on_overflow() {
        let numbers = [1.0, -2.5, 1.005, f32::INFINITY, f32::MIN_POSITIVE];
        let small = convert(&of(&numbers), Float::F32, Float::BF16).unwrap();
        let back = convert(&small, Float::BF16, Float::F32).unwrap();
        assert_eq!(back, of(&[1.0, -2.5, 1.007_812_5, f32::INFINITY, f32::MIN_POSITIVE]));
        // A number just above the middle between two that BF16 has.
        let above = convert(&of(&[f32::from_bits(0x3f80_8001)]), Float::F32, Float::BF16).unwrap();
        assert_eq!(above, [0x81, 0x3f]);
        assert_eq!(convert(&of(&[1.0, 70_000.0]), Float::F32, Float::F16), Err(70_000.0));
        let nan = convert(&of(&[f32::NAN]), Float::F32, Float::F16).unwrap();
        assert!(f16::from_le_bytes([nan[0], nan[1]]).is_nan());
        let large = 1e300_f64.to_le_bytes();
        assert_eq!(convert(&large, Float::F64, Float::F32), Err(1e300));
    }
}
