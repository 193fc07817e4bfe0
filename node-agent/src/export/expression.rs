//! Describes how a tensor of the file is made of the elements of saved tensors.

use serde::Deserialize;

/// A sequence of elements.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Expression {
    /// A tensor of the model, in row-major order.
    Tensor(String),
    /// A strided view. Each dimension is a size and a stride.
    View {
        of: Box<Self>,
        offset: u64,
        dims: Vec<(u64, u64)>,
    },
    /// So many elements of each part in turn, again and again.
    Cat(Vec<(u64, Self)>),
    Zeros,
}

/// Consecutive elements of an expression that are evenly spaced in one tensor.
pub(super) struct Run<'a> {
    pub(super) tensor: Option<&'a str>,
    pub(super) start: u64,
    pub(super) stride: u64,
    pub(super) len: u64,
}

impl Expression {
    /// The names of the tensors that it reads.
    pub(super) fn inputs(&self) -> Vec<&str> {
        match self {
            Self::Tensor(name) => vec![name],
            Self::View { of, .. } => of.inputs(),
            Self::Cat(parts) => parts.iter().flat_map(|(_, part)| part.inputs()).collect(),
            Self::Zeros => Vec::new(),
        }
    }

    /// Finds the elements `start`, `start + stride` and so on: at least one, and at most `len`.
    pub(super) fn run(&self, start: u64, stride: u64, len: u64) -> Option<Run<'_>> {
        let within = |left: u64| len.min(left.div_ceil(stride.max(1)));
        match self {
            Self::Tensor(name) => Some(Run { tensor: Some(name), start, stride, len }),
            Self::Zeros => Some(Run { tensor: None, start, stride, len }),
            Self::View { of, offset, dims } => {
                let mut rest = start;
                let mut at = *offset;
                for (size, step) in dims.iter().rev() {
                    at = at.checked_add(rest.checked_rem(*size)?.checked_mul(*step)?)?;
                    rest /= size;
                }
                let (size, step) = dims.last()?;
                of.run(at, stride.checked_mul(*step)?, within(size - start % size))
            }
            Self::Cat(parts) => {
                let width =
                    parts.iter().try_fold(0_u64, |sum, (size, _)| sum.checked_add(*size))?;
                let row = start.checked_div(width)?;
                let mut at = start % width;
                for (size, part) in parts {
                    if at < *size {
                        return part.run(row * size + at, stride, within(size - at));
                    }
                    at -= size;
                }
                None
            }
        }
    }
}
