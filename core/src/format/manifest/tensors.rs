//! The tensor table of a manifest: where each tensor lies in the payload, and which box of a larger
//! tensor it is.

use serde::{Deserialize, Serialize};

use super::PayloadInfo;
use crate::state::{
    dtype::Dtype,
    region::{Region, box_name, path_of},
};

/// The required feature of a manifest that has boxes of larger tensors.
pub(crate) const BOXES: &str = "boxes";

/// One tensor of the payload, or one box of a larger tensor, and its place in the payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TensorEntry {
    /// The tensor's escaped path (`state::path`). For a box, its name by [`box_name`].
    pub name: String,
    /// Element type, by its safetensors name (or `C32`, `C128`).
    pub dtype: String,
    /// Shape of the tensor or the box, in elements.
    pub shape: Vec<u64>,
    /// Shape of the whole tensor, if this is a box of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub global_shape: Option<Vec<u64>>,
    /// First element of the box in the whole tensor, in each dimension.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<Vec<u64>>,
    /// First byte in the payload and the byte after the last one, counted from byte 0 of the file.
    pub at: [u64; 2],
}

impl TensorEntry {
    pub(super) fn check(&self, payload: &PayloadInfo) -> Result<(), String> {
        let [begin, end] = self.at;
        let dtype = Dtype::parse(&self.dtype)
            .ok_or_else(|| format!("{}: unknown dtype {:?}", self.name, self.dtype))?;
        if begin > end || end > payload.length {
            return Err(format!(
                "tensor {} has the invalid byte range {begin}..{end} in {} bytes of data",
                self.name, payload.length
            ));
        }
        if dtype.bytes_of(&self.shape) != Some(end - begin) {
            return Err(format!(
                "tensor {} is {dtype} {:?}, which does not match its size of {} bytes",
                self.name,
                self.shape,
                end - begin
            ));
        }
        check_box(&self.name, &self.shape, self.global_shape.as_deref(), self.offset.as_deref())
    }

    /// Which part of the whole tensor this is.
    #[must_use]
    pub fn region(&self) -> Region {
        let offset = self.offset.clone().unwrap_or_else(|| vec![0; self.shape.len()]);
        Region { offset, shape: self.shape.clone() }
    }

    /// The shape of the whole tensor.
    #[must_use]
    pub fn global(&self) -> &[u64] {
        self.global_shape.as_deref().unwrap_or(&self.shape)
    }
}

/// Checks that a box lies inside its tensor and has the name of its position.
pub(super) fn check_box(
    name: &str,
    shape: &[u64],
    global: Option<&[u64]>,
    offset: Option<&[u64]>,
) -> Result<(), String> {
    let (path, is_box) = path_of(name);
    let (global, offset) = match (global, offset) {
        (None, None) if !is_box => return Ok(()),
        (Some(global), Some(offset)) if is_box => (global, offset),
        _ => {
            return Err(format!(
                "tensor {name} has incomplete sharding information: a slice needs both a global \
                 shape and an offset"
            ));
        }
    };
    let region = Region { offset: offset.into(), shape: shape.into() };
    if name != box_name(path, offset) || !region.is_inside(global) {
        return Err(format!(
            "tensor {name}: the slice at {offset:?} with shape {shape:?} does not fit the global \
             shape {global:?}"
        ));
    }
    Ok(())
}
