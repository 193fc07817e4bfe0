//! Tensors that are cut into boxes, of which this rank holds some (a `DTensor`). Each box becomes a
//! tensor of its own. The tree has one name for the boxes of all ranks (`path#`).
//!
//! # Invariants
//!
//! - A box has the same name on every rank that holds it, whichever rank stores it.
//! - If a tensor says which ranks hold it, some of these ranks store it. Otherwise the save is refused.

use std::sync::Arc;

use pyo3::{intern, prelude::*, sync::PyOnceLock, types::PyModule};
use tierkeep::state::{
    TensorSpec,
    dtype::Dtype,
    region::{box_name, name_of_all},
    value::{GlobalTensor, Lib, TensorRef, Value},
};

use super::{Walk, form::Form};
use crate::types::Torch;

/// A cut tensor as an earlier walk has found it.
pub(super) struct KnownSharded {
    /// The address of its class. Another object may have the tensor's address by now.
    class: usize,
    /// True if it was a `Parameter`.
    is_param: bool,
    /// The object that describes the cut. While the tensor has the same one, the other fields are still
    /// right.
    layout: Py<PyAny>,
    path: String,
    global: Arc<GlobalTensor>,
    spec: Arc<TensorSpec>,
}

/// `tierkeep._state._sharded.Sharded`.
#[derive(FromPyObject)]
struct Sharded<'py> {
    shape: Vec<u64>,
    boxes: Vec<Box<'py>>,
    ranks: Vec<u32>,
    layout: Bound<'py, PyAny>,
}

/// `tierkeep._state._sharded.Box`.
#[derive(FromPyObject)]
struct Box<'py> {
    offset: Vec<u64>,
    local: Bound<'py, PyAny>,
    ranks: Vec<u32>,
}

impl<'py> Walk<'_, 'py> {
    pub(super) fn sharded(&mut self, tensor: &Bound<'py, PyAny>, torch: &Torch) -> PyResult<Value> {
        let is_param = tensor.is_instance(torch.parameter.bind(self.py))?;
        static LOOK: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let look = LOOK.get_or_try_init(self.py, || {
            PyModule::import(self.py, "tierkeep._state._sharded")?
                .getattr("look")
                .map(Bound::unbind)
        })?;
        let found = look.bind(self.py).call1((tensor,)).map_err(|cause| {
            let error = self.refuse(cause.value(self.py).to_string());
            error.set_cause(self.py, Some(cause));
            error
        })?;
        let dtype = self.dtype_of(tensor, torch)?;
        self.boxes_of(tensor, &found, dtype, (Lib::Torch, is_param))
    }

    /// Adds the boxes of a tensor to the state. `found` describes them.
    pub(super) fn boxes_of(
        &mut self,
        tensor: &Bound<'py, PyAny>,
        found: &Bound<'py, PyAny>,
        dtype: Dtype,
        (lib, is_param): (Lib, bool),
    ) -> PyResult<Value> {
        let param = is_param && !self.in_module;
        let Sharded { shape, boxes, ranks, layout } = found.extract()?;
        let global = Arc::new(GlobalTensor { dtype, shape });
        let mut forms = Vec::with_capacity(boxes.len());
        for found in boxes {
            let exact = self.is_exact_tensor(&found.local);
            let form = self.form(&found.local, exact)?;
            if form.dtype != dtype {
                return Err(self.refuse(format!(
                    "the tensor has dtype {dtype}, but its shard on this rank has dtype {}",
                    form.dtype
                )));
            }
            forms.push((found, form));
        }
        let (path, tied) = self.path_of_forms(forms.iter().map(|(_, form)| form));
        for (found, form) in forms.into_iter().filter(|_| !tied) {
            let held_by = self.held_by(&found, &global, &ranks)?;
            let spec = Arc::new(TensorSpec {
                name: box_name(&path, &found.offset).into(),
                dtype,
                shape: form.shape.clone(),
                part_of: Some((global.shape.clone(), found.offset)),
                held_by,
            });
            if !layout.is_none() {
                let known = KnownSharded {
                    class: tensor.get_type_ptr() as usize,
                    is_param,
                    layout: layout.clone().unbind(),
                    path: path.clone(),
                    global: global.clone(),
                    spec: spec.clone(),
                };
                self.remember_sharded(tensor, known);
            }
            self.add(tensor, &found.local, form, spec);
        }
        Ok(leaf(&path, (lib, param), global))
    }

    /// The value of a tensor that the last walk found at the same path and that has not changed. `None`
    /// for all other objects.
    pub(super) fn known_sharded(&mut self, tensor: &Bound<'py, PyAny>) -> PyResult<Option<Value>> {
        let py = self.py;
        let (Some(torch), Some(known)) = (self.torch, self.sharded_known(tensor)) else {
            return Ok(None);
        };
        if known.class != tensor.get_type_ptr() as usize
            || !self.is_here(&known.path)
            || self.hashed
            || !tensor.getattr(intern!(py, "_spec"))?.is(known.layout.bind(py))
        {
            return Ok(None);
        }
        let param = known.is_param && !self.in_module;
        let spec = known.spec.clone();
        let global = known.global.clone();
        let path = known.path.clone();
        let local = tensor.getattr(intern!(py, "_local_tensor"))?;
        if !local.get_type().is(torch.tensor.bind(py)) {
            return Ok(None);
        }
        let form = self.form(&local, true)?;
        if (form.dtype, &form.shape) != (spec.dtype, &spec.shape) || self.tied(&form).is_some() {
            return Ok(None);
        }
        self.add(tensor, &local, form, spec);
        Ok(Some(leaf(&path, (Lib::Torch, param), global)))
    }

    /// The path for boxes with these forms: the current one, or the path under which the same tensor was
    /// found before. The second value is true in the latter case.
    fn path_of_forms<'f>(&self, forms: impl Iterator<Item = &'f Arc<Form>>) -> (String, bool) {
        for form in forms {
            if let Some(index) = self.tied(form) {
                let (path, is_box) = tierkeep::state::region::path_of(self.name_of(index));
                if is_box {
                    return (path.to_owned(), true);
                }
            }
        }
        (self.place_name(), false)
    }

    /// The ranks that hold the same box and that save.
    fn held_by(&self, found: &Box<'_>, global: &GlobalTensor, all: &[u32]) -> PyResult<Vec<u32>> {
        let Some(job) = self.options.job else { return Ok(found.ranks.clone()) };
        if found.ranks.is_empty() {
            return Ok(Vec::new());
        }
        if !found.ranks.contains(&job.rank) {
            return Err(self.refuse(format!(
                "ranks {:?} hold it, but this Checkpointer has rank {}: leave rank= out",
                found.ranks, job.rank
            )));
        }
        let is_unsharded = found.offset.iter().all(|o| *o == 0) && found.ranks.len() == all.len();
        let savers = |ranks: &[u32]| -> Vec<u32> {
            ranks.iter().copied().filter(|rank| job.savers.contains(rank)).collect()
        };
        if !is_unsharded && savers(all).len() < all.len() {
            return Err(self.refuse(format!(
                "ranks {all:?} hold parts of it (shape {:?}), but only {:?} save: leave ranks= out",
                global.shape,
                savers(all)
            )));
        }
        Ok(savers(&found.ranks))
    }

    fn dtype_of(&self, tensor: &Bound<'py, PyAny>, torch: &Torch) -> PyResult<Dtype> {
        let dtype = tensor.getattr(intern!(self.py, "dtype"))?;
        torch.dtype_of(&dtype).ok_or_else(|| {
            self.refuse(format!("a tensor of {dtype}, which safetensors does not support"))
        })
    }
}

fn leaf(path: &str, (lib, param): (Lib, bool), global: Arc<GlobalTensor>) -> Value {
    let name = name_of_all(path).into();
    Value::Tensor(TensorRef { name, lib, param, global: Some(global) })
}
