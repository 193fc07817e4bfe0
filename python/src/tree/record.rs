//! Stores the arrays in a tree's record as plain values.
//!
//! The record has the state of a loop's data. As tensors, its arrays would be exported, compared between
//! ranks and searched for NaN, and each new size would allocate the slots again. Its gradients are tensors
//! nevertheless, because they are large and may be sharded.

use pyo3::{intern, prelude::*, types::PyBytes};
use tierkeep::state::value::Value;

use super::Walk;

/// `Array` in `tierkeep/_state/_encoded.py`.
const ARRAY_TYPE: &str = "tierkeep:Array";

impl<'py> Walk<'_, 'py> {
    pub(super) fn array_in_record(&mut self, array: &Bound<'py, PyAny>) -> PyResult<Value> {
        let module = PyModule::import(self.py, "tierkeep._state._encoded")?;
        let parts = module.call_method1(intern!(self.py, "array_of"), (array,))?;
        if parts.is_none() {
            return Err(self.refuse(format!("a {} without plain bytes", array.get_type())));
        }
        let mut fields = Vec::new();
        for name in ["lib", "dtype", "shape"] {
            fields.push((name.into(), self.same_place(&parts.getattr(name)?)?));
        }
        let data = parts.getattr(intern!(self.py, "data"))?;
        let data = if data.is_exact_instance_of::<PyBytes>() {
            self.same_place(&data)?
        } else {
            self.pack_memory(&data)?
        };
        fields.push(("data".into(), data));
        Ok(Value::NamedTuple { type_name: ARRAY_TYPE.into(), fields })
    }
}
