//! A tensor of the exported file, and the sources of its bytes.

use std::rc::Rc;

use tierkeep::{
    format::paths::CheckpointKey,
    ids::Rank,
    restore::shard::ShardReader,
    state::{dtype::Dtype, region::Runs},
};

use super::expression::Expression;
use crate::exit::Failure;

/// One tensor of the file.
#[derive(Clone, Debug)]
pub(super) struct Output {
    pub(super) name: String,
    /// Its path in the state, without what module wrappers have added unless names are kept.
    pub(super) path: String,
    pub(super) dtype: Dtype,
    pub(super) shape: Vec<u64>,
    pub(super) bytes: u64,
    pub(super) pieces: Vec<Piece>,
    /// The stored tensor that the bytes come from; tied tensors have the same one. It is a path and, for a
    /// tensor that is not in parts, the rank that stores it.
    pub(super) stored: (Option<Rank>, String),
    /// Whether this is another name of that tensor.
    pub(super) is_tied: bool,
    /// The float type that the tensor was saved as, if the export converts it.
    pub(super) cast_from: Option<Dtype>,
    /// In place of `pieces`: how it is made of other tensors.
    pub(super) rearranged: Option<Rearranged>,
    /// In place of `pieces`: the tensors of which it is the mean.
    pub(super) mean_of: Rc<[Term]>,
}

/// Bytes of one rank's payload that belong to a tensor.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    /// Index of the rank's shard in the sources.
    pub(super) source: usize,
    /// First byte in the payload and the one after the last.
    pub(super) at: [u64; 2],
    /// Where the bytes belong in the tensor.
    pub(super) runs: Runs,
}

#[derive(Clone, Debug)]
pub(super) struct Rearranged {
    pub(super) expression: Expression,
    pub(super) inputs: Rc<[Output]>,
}

/// One of the checkpoints of a mean.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) key: CheckpointKey,
    pub(super) sources: Vec<ShardReader>,
}

/// A tensor as one step has it.
#[derive(Clone, Debug)]
pub(super) struct Term {
    pub(super) step: Rc<Step>,
    pub(super) output: Output,
    /// The term is `output.lerp(end, weight)`.
    pub(super) towards: Option<(Output, f64)>,
}

/// Takes bytes, and their position.
pub(super) type Sink<'a> = &'a mut dyn FnMut(&[u8], u64) -> Result<(), Failure>;
