//! Makes the values of saved containers in one go, if no part of them needs a plan of its own.

use pyo3::{
    ffi, intern,
    prelude::*,
    types::{PyDict, PyList, PyString, PyTuple},
};

use super::markers;

type Object<'py> = Bound<'py, PyAny>;

/// The values of the saved `items`, in new containers. `make_other` gets each marker other than that of a
/// dict and, for a named tuple, the values of its fields. If it returns `None`, so does this function.
#[pyfunction]
pub(crate) fn plain_values<'py>(
    items: &Object<'py>,
    make_other: Object<'py>,
) -> PyResult<Option<Vec<Object<'py>>>> {
    let module = markers(items.py())?;
    let mapping = module.getattr("Mapping")?;
    let named_tuple = module.getattr("NamedTuple")?;
    Maker { mapping, named_tuple, make_other }.all(items)
}

struct Maker<'py> {
    mapping: Object<'py>,
    named_tuple: Object<'py>,
    make_other: Object<'py>,
}

fn is_scalar(saved: &Object<'_>) -> bool {
    let scalars = [
        &raw mut ffi::PyFloat_Type,
        &raw mut ffi::PyLong_Type,
        &raw mut ffi::PyUnicode_Type,
        &raw mut ffi::PyBool_Type,
        &raw mut ffi::PyBytes_Type,
        &raw mut ffi::PyComplex_Type,
    ];
    scalars.contains(&saved.get_type_ptr()) || saved.is_none()
}

impl<'py> Maker<'py> {
    fn all(&self, items: &Object<'py>) -> PyResult<Option<Vec<Object<'py>>>> {
        items.try_iter()?.map(|item| self.value(item?)).collect()
    }

    fn value(&self, saved: Object<'py>) -> PyResult<Option<Object<'py>>> {
        let py = saved.py();
        if is_scalar(&saved) {
            return Ok(Some(saved));
        }
        if saved.is_exact_instance_of::<PyList>() {
            return self.all(&saved)?.map(|all| Ok(PyList::new(py, all)?.into_any())).transpose();
        }
        if saved.is_exact_instance_of::<PyTuple>() {
            return self.all(&saved)?.map(|all| Ok(PyTuple::new(py, all)?.into_any())).transpose();
        }
        if saved.is_exact_instance(&self.mapping) {
            return self.dict(&saved);
        }
        let made = if saved.is_exact_instance(&self.named_tuple) {
            let fields = saved.getattr(intern!(py, "fields"))?.cast_into::<PyDict>()?;
            let Some(values) = self.all(&fields.values())? else { return Ok(None) };
            self.make_other.call1((saved, values))?
        } else {
            self.make_other.call1((saved,))?
        };
        Ok(Some(made).filter(|made| !made.is_none()))
    }

    fn dict(&self, saved: &Object<'py>) -> PyResult<Option<Object<'py>>> {
        let py = saved.py();
        if saved.getattr(intern!(py, "kind"))?.cast_into::<PyString>()? != "dict" {
            return Ok(None);
        }
        let entries = saved.getattr(intern!(py, "entries"))?.cast_into::<PyList>()?;
        let dict = PyDict::new(py);
        for entry in &entries {
            let (key, value): (Object<'py>, Object<'py>) = entry.extract()?;
            let (true, Some(value)) = (is_scalar(&key), self.value(value)?) else {
                return Ok(None);
            };
            dict.set_item(key, value)?;
        }
        Ok((dict.len() == entries.len()).then(|| dict.into_any()))
    }
}
