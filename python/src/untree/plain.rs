//! Makes the values of saved containers in one go, if no part of them needs a plan of its own.

use std::cell::RefCell;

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
    let scalar = module.getattr("NumpyScalar")?;
    Maker { mapping, named_tuple, scalar, make_other, recipes: RefCell::default() }.all(items)
}

struct Maker<'py> {
    mapping: Object<'py>,
    named_tuple: Object<'py>,
    scalar: Object<'py>,
    make_other: Object<'py>,
    recipes: RefCell<Vec<Recipe<'py>>>,
}

/// How NumPy's own pickles make a number of one dtype: `make(dtype, bytes)`.
struct Recipe<'py> {
    saved_dtype: Object<'py>,
    bytes: usize,
    make: Object<'py>,
    dtype: Object<'py>,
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
        let made = if saved.is_exact_instance(&self.scalar) {
            self.numpy_scalar(&saved)?
        } else if saved.is_exact_instance(&self.named_tuple) {
            let fields = saved.getattr(intern!(py, "fields"))?.cast_into::<PyDict>()?;
            let Some(values) = self.all(&fields.values())? else { return Ok(None) };
            self.make_other.call1((saved, values))?
        } else {
            self.make_other.call1((saved,))?
        };
        Ok(Some(made).filter(|made| !made.is_none()))
    }

    /// `make_other` checks and makes the first number of each dtype, which gives the recipe for the rest.
    fn numpy_scalar(&self, saved: &Object<'py>) -> PyResult<Object<'py>> {
        let py = saved.py();
        let saved_dtype = saved.getattr(intern!(py, "dtype"))?;
        let data = saved.getattr(intern!(py, "data"))?;
        let bytes = data.len()?;
        for recipe in self.recipes.borrow().iter() {
            if recipe.bytes == bytes && recipe.saved_dtype.eq(&saved_dtype)? {
                return recipe.make.call1((&recipe.dtype, data));
            }
        }
        let made = self.make_other.call1((saved,))?;
        let (make, (dtype, _)): (_, (Object<'py>, Object<'py>)) =
            made.call_method0(intern!(py, "__reduce__"))?.extract()?;
        // Strings have a dtype for each length, and a number in another byte order gets a new one.
        let is_number = "biufc".contains(dtype.getattr(intern!(py, "kind"))?.extract::<char>()?);
        if is_number && dtype.getattr(intern!(py, "str"))?.eq(&saved_dtype)? {
            self.recipes.borrow_mut().push(Recipe { saved_dtype, bytes, make, dtype });
        }
        Ok(made)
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
