//! Writes floats as another type than the checkpoint has.

use std::collections::{HashMap, HashSet};

use half::{bf16, f16};
use tierkeep::{state::dtype::Dtype, util::glob};

use super::{listed, output::Output, record::Model};
use crate::{
    cli::{self, Float},
    exit::{Failure, NOT_FOUND, print_line},
};

impl Float {
    pub(super) fn dtype(self) -> Dtype {
        match self {
            Self::Bf16 => Dtype::BF16,
            Self::F16 => Dtype::F16,
            Self::F32 => Dtype::F32,
        }
    }
}

/// Changes the plan for `--dtype`. These tensors keep their type:
///
/// - those that `--keep-dtype` selects;
/// - those that the model's library loads as f32 in any case;
/// - the f32 tensors of a module that is mostly in 16 bits, because the script has chosen that.
pub(super) fn plan(
    outputs: &mut [Output],
    args: &cli::Export,
    models: &[Model],
) -> Result<(), Failure> {
    let Some(to) = args.dtype.map(Float::dtype) else { return Ok(()) };
    let mut kept = HashSet::new();
    for pattern in &args.keep_dtype {
        let matches =
            |o: &&Output| glob::covers(pattern, &o.path) || glob::covers(pattern, &o.name);
        if !outputs.iter().any(|output| matches(&output)) {
            let why = format!("--keep-dtype: no tensor matches {pattern:?}");
            return Err(Failure::own(NOT_FOUND, why, "`tierkeep inspect` lists the names"));
        }
        kept.extend(outputs.iter().filter(matches).map(|output| output.stored.clone()));
    }
    let mut of_library = HashSet::new();
    for model in models {
        for name in model.layouts.iter().filter_map(|layout| layout.fp32.get(to.name())).flatten() {
            of_library.extend(model.inners().map(|inner| format!("{}/{inner}{name}", model.path)));
        }
    }
    // For each module, how many more numbers have 16 bits than 32.
    let mut halves: HashMap<&str, i128> = HashMap::new();
    for output in outputs.iter() {
        *halves.entry(parent(output)).or_default() += match output.dtype {
            Dtype::F16 | Dtype::BF16 => i128::from(output.bytes / 2),
            Dtype::F32 => -i128::from(output.bytes / 4),
            _ => 0,
        };
    }
    let is_spared = |o: &&Output| {
        of_library.contains(&o.path) || (o.dtype == Dtype::F32 && halves[parent(o)] > 0)
    };
    kept.extend(outputs.iter().filter(is_spared).map(|output| output.stored.clone()));
    let mut names = Vec::new();
    for output in outputs.iter_mut().filter(|o| is_float(o.dtype) && o.dtype != to) {
        if kept.contains(&output.stored) {
            names.push(output.name.clone());
        } else {
            convert(output, to);
        }
    }
    if !names.is_empty() {
        print_line(&format!(
            "note: not converted to {to}, to keep their precision: {}",
            listed(&names)
        ));
    }
    Ok(())
}

fn parent(output: &Output) -> &str {
    output.path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

pub(super) fn is_float(dtype: Dtype) -> bool {
    matches!(dtype, Dtype::F64 | Dtype::F32 | Dtype::F16 | Dtype::BF16)
}

/// Plans to write a float tensor as `to`.
pub(super) fn convert(output: &mut Output, to: Dtype) {
    let saved = output.cast_from.unwrap_or(output.dtype);
    output.bytes = output.bytes / u64::from(output.dtype.bits() / 8) * u64::from(to.bits() / 8);
    output.cast_from = (saved != to).then_some(saved);
    output.dtype = to;
}

/// Converts the numbers, rounded to the nearest.
///
/// # Errors
/// The first finite number that would become infinite.
pub(super) fn cast(bytes: &[u8], from: Dtype, to: Dtype) -> Result<Vec<u8>, f64> {
    let mut made = Vec::with_capacity(bytes.len() * to.bits() as usize / from.bits() as usize);
    let mut put = |number: f64| {
        #[allow(clippy::cast_possible_truncation)] // Rounds to the nearest.
        let single = number as f32;
        let is_finite = match to {
            // Convert to f32 first, as torch does, because `from_f64` ignores the lower half of the bits.
            Dtype::BF16 => {
                let number = bf16::from_f32(single);
                made.extend_from_slice(&number.to_le_bytes());
                number.is_finite()
            }
            Dtype::F16 => {
                let number = f16::from_f32(single);
                made.extend_from_slice(&number.to_le_bytes());
                number.is_finite()
            }
            _ => {
                made.extend_from_slice(&single.to_le_bytes());
                single.is_finite()
            }
        };
        if is_finite || !number.is_finite() { Ok(()) } else { Err(number) }
    };
    match from {
        Dtype::F64 => numbers(bytes).try_for_each(|b| put(f64::from_le_bytes(b)))?,
        Dtype::F32 => numbers(bytes).try_for_each(|b| put(f32::from_le_bytes(b).into()))?,
        Dtype::F16 => numbers(bytes).try_for_each(|b| put(f16::from_le_bytes(b).into()))?,
        _ => numbers(bytes).try_for_each(|b| put(bf16::from_le_bytes(b).into()))?,
    }
    Ok(made)
}

fn numbers<const N: usize>(bytes: &[u8]) -> impl Iterator<Item = [u8; N]> {
    bytes.as_chunks::<N>().0.iter().copied()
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
        let small = cast(&of(&numbers), Dtype::F32, Dtype::BF16).unwrap();
        let back = cast(&small, Dtype::BF16, Dtype::F32).unwrap();
        assert_eq!(back, of(&[1.0, -2.5, 1.007_812_5, f32::INFINITY, f32::MIN_POSITIVE]));
        // A number just above the middle between two that BF16 has.
        let above = cast(&of(&[f32::from_bits(0x3f80_8001)]), Dtype::F32, Dtype::BF16).unwrap();
        assert_eq!(above, [0x81, 0x3f]);
        assert_eq!(cast(&of(&[1.0, 70_000.0]), Dtype::F32, Dtype::F16), Err(70_000.0));
        let nan = cast(&of(&[f32::NAN]), Dtype::F32, Dtype::F16).unwrap();
        assert!(f16::from_le_bytes([nan[0], nan[1]]).is_nan());
        let large = 1e300_f64.to_le_bytes();
        assert_eq!(cast(&large, Dtype::F64, Dtype::F32), Err(1e300));
    }
}
