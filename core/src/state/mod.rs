//! A training state as the core sees it: a tree of plain values whose leaves name tensors, and the
//! tensors as views into the caller's memory.
//!
//! [`copy`] copies the tensors into a slot and back. Nothing here knows PyTorch, JAX or Python.

pub mod copy;
pub mod dtype;
pub mod headroom;
pub mod packed;
pub mod path;
pub mod region;
pub mod replicated;
pub mod strided;
pub mod value;

use std::sync::Arc;

use self::{dtype::Dtype, value::Value};

use crate::{
    error::{Error, Result},
    state::strided::{Address, Strided},
};

/// What stays the same about a tensor from save to save.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TensorSpec {
    /// The tensor's escaped path (`state::path`). For a box, its name by [`region::box_name`].
    pub name: Arc<str>,
    /// Element type.
    pub dtype: Dtype,
    /// Shape of the part that this rank holds, in elements.
    pub shape: Vec<u64>,
    /// If this is a box of a larger tensor: the shape of the whole tensor, and the first element of the
    /// box in it.
    pub part_of: Option<(Vec<u64>, Vec<u64>)>,
    /// All ranks that hold the same bytes, this one included, in ascending order, if the tensor's
    /// sharding says so. Empty otherwise: then the rules of the user apply.
    pub held_by: Vec<u32>,
}

impl TensorSpec {
    /// Length in the payload, in bytes.
    ///
    /// # Errors
    /// The size overflows, or is not a whole number of bytes.
    pub fn bytes(&self) -> Result<u64> {
        self.dtype.bytes_of(&self.shape).ok_or_else(|| {
            Error::invalid(format!(
                "tensor {}: the size of {} {:?} is too large, or is not a whole number of bytes",
                self.name, self.dtype, self.shape
            ))
        })
    }
}

/// Where a tensor's bytes are.
#[derive(Clone, Debug)]
pub enum Memory {
    /// One contiguous run, in row-major order.
    Contiguous(Address),
    /// Memory with strides.
    Strided(Strided),
    /// Already in the slot, because a device wrote it there by DMA. The copy only computes its checksum.
    InSlot,
}

/// One tensor of a state, as a view into the caller's memory. The caller keeps the memory alive and
/// unchanged until the save has copied it.
#[derive(Clone, Debug)]
pub struct Tensor {
    /// Name, type and shape. The layout shares this [`Arc`], so that comparing addresses recognises an
    /// unchanged tensor.
    pub spec: Arc<TensorSpec>,
    /// Where its bytes are.
    pub memory: Memory,
    /// True if the tensor may be copied after `save` has returned. It then belongs to a guarded
    /// optimizer, which waits for the copy before it changes the tensor.
    pub late: bool,
}

/// The training state of one rank at one step.
#[derive(Clone, Debug)]
pub struct State {
    /// The tree. Its `Value::Tensor` leaves name entries of `tensors`. Tied tensors have one entry.
    pub tree: Value,
    /// The tensors in any order. Every name occurs once.
    pub tensors: Vec<Tensor>,
}
