//! Arrays of JAX, and the nodes of its trees. `tierkeep/_state/_jax.py` has the Python part.

use pyo3::{
    intern,
    prelude::*,
    sync::PyOnceLock,
    types::{PyModule, PyString, PyTuple},
};
use tierkeep::state::value::{Lib, TensorRef, Value};

use super::Walk;
use crate::types::{ml_dtype, numpy_dtype};

/// A function of `tierkeep._state._jax`.
fn helper<'py>(
    py: Python<'py>,
    cell: &'static PyOnceLock<Py<PyAny>>,
    name: &str,
) -> PyResult<Bound<'py, PyAny>> {
    let found = cell.get_or_try_init(py, || {
        PyModule::import(py, "tierkeep._state._jax")?.getattr(name).map(Bound::unbind)
    })?;
    Ok(found.bind(py).clone())
}

impl<'py> Walk<'_, 'py> {
    pub(super) fn is_jax(&self, object: &Bound<'py, PyAny>) -> PyResult<bool> {
        let Some(jax) = self.types.jax(self.py)? else { return Ok(false) };
        object.is_instance(jax.array.bind(self.py))
    }

    pub(super) fn jax_array(&mut self, array: &Bound<'py, PyAny>) -> PyResult<Value> {
        static LOOK: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        if self.hashed {
            return Err(self.refuse("a tensor cannot be stored in a key of a dict or in a set"));
        }
        let arguments = (array, self.options.sizes_only, self.options.defers_jax);
        let found = helper(self.py, &LOOK, "look")?.call1(arguments).map_err(|cause| {
            let error = self.refuse(cause.value(self.py).to_string());
            error.set_cause(self.py, Some(cause));
            error
        })?;
        if found.is_none() {
            return self
                .encoded(array)?
                .ok_or_else(|| self.refuse("the JAX array has no data in host memory"));
        }
        self.lends = true;
        let value = self.lent(array, &found);
        self.lends = false;
        value
    }

    fn lent(&mut self, array: &Bound<'py, PyAny>, found: &Bound<'py, PyAny>) -> PyResult<Value> {
        let is_unsharded = !found.is_instance_of::<PyTuple>();
        // For JAX, `param` marks a weak type, which takes on the dtype of the other operand.
        let param = array.getattr(intern!(self.py, "weak_type"))?.is_truthy()?;
        if is_unsharded {
            let form = self.form(found, false)?;
            let name = self.plain(array, found, form);
            let tensor = TensorRef { name, lib: Lib::Jax, param, global: None };
            return Ok(Value::Tensor(tensor));
        }
        let name = array.getattr(intern!(self.py, "dtype"))?.getattr(intern!(self.py, "name"))?;
        let name = name.cast_into::<PyString>()?.to_string();
        let dtype = numpy_dtype(&name).or_else(|| ml_dtype(&name));
        let dtype = dtype.ok_or_else(|| {
            self.refuse(format!("an array of {name}, which safetensors does not support"))
        })?;
        self.boxes_of(array, found, dtype, (Lib::Jax, param))
    }

    /// A tree node whose class is registered with JAX, stored as its children. JAX can recreate the node
    /// from them.
    pub(super) fn jax_node(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Option<Value>> {
        static CHILDREN: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        if self.types.jax(self.py)?.is_none() {
            return Ok(None);
        }
        let rows = helper(self.py, &CHILDREN, "children")?.call1((object,))?;
        if rows.is_none() {
            return Ok(None);
        }
        let rows: Vec<(Bound<'py, PyAny>, Bound<'py, PyAny>)> = rows.extract()?;
        let outer = std::mem::replace(&mut self.in_node, true);
        let value = self.inside(object, |walk| {
            let entries = walk.entries(rows.into_iter().map(Ok))?;
            Ok(Value::Object(Box::new(Value::Dict(entries))))
        });
        self.in_node = outer;
        value.map(Some)
    }
}
