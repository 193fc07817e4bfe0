//! Writes floats as another type than the checkpoint has.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
};

use tierkeep::{state::dtype::Dtype, util::glob};
use tierkeep_kernels::numbers;

use super::{listed, output::Output, record::Model};
use crate::{
    cli::{self, Float},
    exit::{FAILED, Failure, NOT_FOUND, print_line},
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

/// The type of the numbers, or of the two parts of complex ones.
pub(super) fn float_of(dtype: Dtype) -> Option<numbers::Float> {
    match dtype {
        Dtype::F16 | Dtype::C32 => Some(numbers::Float::F16),
        Dtype::BF16 => Some(numbers::Float::BF16),
        Dtype::F32 | Dtype::C64 => Some(numbers::Float::F32),
        Dtype::F64 | Dtype::C128 => Some(numbers::Float::F64),
        _ => None,
    }
}

/// Converts some numbers of `output`.
pub(super) fn numbers_of<'a>(
    output: &Output,
    bytes: &'a [u8],
    from: numbers::Float,
    to: numbers::Float,
) -> Result<Cow<'a, [u8]>, Failure> {
    if from == to {
        return Ok(bytes.into());
    }
    numbers::convert(bytes, from, to).map(Cow::Owned).map_err(|number| {
        Failure::own(
            FAILED,
            format!("{} has {number}, which is infinite as {}", output.name, output.dtype),
            "use --dtype bf16, which has the range of f32, or exclude the tensor with --keep-dtype",
        )
    })
}
