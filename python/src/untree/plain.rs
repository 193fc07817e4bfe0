//! Makes the values of saved containers in one go, if no part of them needs a plan of its own.

use std::cell::RefCell;

use pyo3::{
    ffi, intern,
    prelude::*,
    types::{PyDict, PyList, PyString, PyTuple},
};

use super::markers;

type Object<'py> = Bound<'py, PyAny>;

/// The values of the saved `items`, in new containers. `make_other` gets each marker that is not handled
/// here and, for a named tuple, the values of its fields. If it returns `None`, so does this function.
#[pyfunction]
pub(crate) fn plain_values<'py>(
    items: &Object<'py>,
    make_other: Object<'py>,
    memory: Option<NewMemory<'py>>,
) -> PyResult<Option<Vec<Object<'py>>>> {
    let module = markers(items.py())?;
    let mapping = module.getattr("Mapping")?;
    let named_tuple = module.getattr("NamedTuple")?;
    let scalar = module.getattr("NumpyScalar")?;
    let tensor = module.getattr("Tensor")?;
    let recipes = RefCell::default();
    Maker { mapping, named_tuple, scalar, tensor, make_other, memory, recipes }.all(items)
}

/// The attributes of a `_builder.Builder` that allocate tensors.
#[derive(FromPyObject)]
pub(crate) struct NewMemory<'py> {
    table: Bound<'py, PyDict>,
    targets: Bound<'py, PyDict>,
    strides: Object<'py>,
    requires_grad: Object<'py>,
    before_allocation: Object<'py>,
    allocator: Object<'py>,
}

impl<'py> NewMemory<'py> {
    /// Allocates an unsharded tensor of this rank, and makes it the target of its name. Returns `None` for
    /// one that needs more than memory, and for a further name of a tied tensor.
    fn tensor(&self, saved: &Object<'py>) -> PyResult<Option<Object<'py>>> {
        let py = saved.py();
        let name = saved.getattr(intern!(py, "name"))?.cast_into::<PyString>()?;
        let lib = saved.getattr(intern!(py, "lib"))?.cast_into::<PyString>()?;
        let is_usual = saved.getattr(intern!(py, "rank"))?.is_none()
            && !saved.getattr(intern!(py, "param"))?.is_truthy()?
            && lib != "jax"
            && !name.to_cow()?.ends_with('#')
            && !self.strides.contains(&name)?
            && !self.requires_grad.contains(&name)?
            && !self.targets.contains(&name)?;
        let (true, Some(form)) = (is_usual, self.table.get_item(&name)?) else { return Ok(None) };
        let made = self.allocator.call1((lib, form))?.call0()?;
        self.before_allocation.call1((&name,))?;
        self.targets.set_item(name, &made)?;
        Ok(Some(made))
    }
}

struct Maker<'py> {
    mapping: Object<'py>,
    named_tuple: Object<'py>,
    scalar: Object<'py>,
    tensor: Object<'py>,
    make_other: Object<'py>,
    memory: Option<NewMemory<'py>>,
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
        if let Some(memory) = &self.memory
            && saved.is_exact_instance(&self.tensor)
            && let Some(made) = memory.tensor(&saved)?
        {
            return Ok(Some(made));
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
