//! Finds the tensors that belong to guarded optimizers. Only the optimizer writes to them, and it waits
//! until the save has copied them.

use std::collections::HashSet;

use pyo3::{
    intern,
    prelude::*,
    types::{PyDict, PyList},
};

use crate::{
    address::ByAddress,
    types::{Torch, is_sharded, types},
};

/// The parameters and the state of guarded optimizers, by the identity of the tensor object. Another
/// tensor object with the same memory is not included. It is then copied before `save` returns, which is
/// always safe.
#[derive(Default)]
pub(crate) struct Owned {
    tensors: HashSet<usize, ByAddress>,
}

impl Owned {
    /// Finds the tensors of these optimizers. An optimizer creates its state in its first step.
    pub(crate) fn of(optimizers: &Bound<'_, PyList>) -> PyResult<Self> {
        let py = optimizers.py();
        let mut owned = Self::default();
        let Some(torch) = types(py)?.torch(py)? else { return Ok(owned) };
        for optimizer in optimizers {
            for group in optimizer.getattr(intern!(py, "param_groups"))?.try_iter()? {
                for param in group?.get_item(intern!(py, "params"))?.try_iter()? {
                    owned.add(&param?, torch);
                }
            }
            let state = optimizer.getattr(intern!(py, "state"))?;
            for of_param in state.call_method0(intern!(py, "values"))?.try_iter()? {
                // Look at the first level only. Tensors below it are copied before `save` returns.
                if let Ok(of_param) = of_param?.cast_into::<PyDict>() {
                    // A copy, because another thread may change the dict.
                    for value in of_param.values() {
                        owned.add(&value, torch);
                    }
                }
            }
        }
        Ok(owned)
    }

    fn add(&mut self, object: &Bound<'_, PyAny>, torch: &Torch) {
        let ty = object.get_type_ptr().cast();
        let is_plain = ty == torch.parameter.as_ptr() || ty == torch.tensor.as_ptr();
        if is_plain || is_sharded(object).unwrap_or(false) {
            self.tensors.insert(object.as_ptr() as usize);
        }
    }

    /// True if `tensor` belongs to a guarded optimizer.
    pub(crate) fn contains(&self, tensor: &Bound<'_, PyAny>) -> bool {
        self.tensors.contains(&(tensor.as_ptr() as usize))
    }
}
