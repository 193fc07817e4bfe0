//! A plain `.safetensors` file.
//!
//! Tied tensors are written once for each name, because the format cannot share bytes.
//! `load_state_dict(load_file(path))` then finds every name.

use std::sync::Arc;

use tierkeep::{format::layout::Layout, restore::shard::ShardReader, state::TensorSpec};

use super::{Place, assemble::assemble, output::Output};
use crate::exit::{Failure, print_line};

pub(super) fn write(
    sources: &[ShardReader],
    outputs: &[&Output],
    place: &Place<'_>,
) -> Result<(), Failure> {
    let spec = |o: &&Output| {
        let name = o.name.as_str().into();
        Arc::new(TensorSpec {
            name,
            dtype: o.dtype,
            shape: o.shape.clone(),
            part_of: None,
            held_by: Vec::new(),
        })
    };
    for o in outputs.iter().filter(|o| o.dtype.stored().0 != o.dtype) {
        let stored = o.dtype.stored().0;
        print_line(&format!(
            "note: safetensors has no {}: {} is {stored} there, with a last dimension of 2",
            o.dtype, o.name
        ));
    }
    let layout = Layout::new(outputs.iter().map(spec).collect())?;
    place.write(&layout.header, 0)?;
    place.set_len(layout.len)?;
    let tensors: Vec<(&Output, u64)> =
        layout.order.iter().map(|(index, at, _)| (outputs[*index], *at)).collect();
    assemble(sources, &tensors, place)
}
