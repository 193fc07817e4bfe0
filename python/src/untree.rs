//! Converts a stored tree to Python. Plain values become Python objects. Values that have children, or
//! whose type must be looked up, become markers of `tierkeep._state._markers`, from which Python creates the
//! state later.
//!
//! This code imports no module and runs no code that the checkpoint names.

mod plain;
mod unpack;

use std::cell::RefCell;

use pyo3::{
    ffi, intern,
    prelude::*,
    sync::PyOnceLock,
    types::{
        PyBytes, PyComplex, PyDict, PyFloat, PyInt, PyList, PyModule, PyString, PyTuple, PyType,
    },
};
use tierkeep::{
    ids::Rank,
    state::{
        headroom::Headroom,
        packed,
        value::{Lib, TensorRef, Value},
    },
};

pub(crate) use self::{
    plain::plain_values,
    unpack::{Unpacked, unpack},
};
use crate::errors::{Raise, exception};

static MARKS: PyOnceLock<Py<PyModule>> = PyOnceLock::new();

/// Returns the rank whose shard has a tensor, if it is not the shard that the tree came from.
type Home<'a> = &'a dyn Fn(&TensorRef) -> Option<Rank>;

/// Creates the markers of one tree.
struct Marks<'a, 'py> {
    py: Python<'py>,
    module: Bound<'py, PyModule>,
    tensor_class: Bound<'py, PyType>,
    mapping_class: Bound<'py, PyType>,
    scalar_class: Bound<'py, PyType>,
    packed: &'a [Unpacked],
    home: Home<'a>,
    headroom: RefCell<Headroom>,
}

/// Converts a tree that refers to these packed values.
pub(crate) fn marked<'py>(
    py: Python<'py>,
    value: &Value,
    packed: &[Unpacked],
    home: Home<'_>,
) -> PyResult<Bound<'py, PyAny>> {
    Marks::new(py, packed, home)?.value(value)
}

/// Converts a tree that is given as JSON.
#[pyfunction]
pub(crate) fn decode_tree<'py>(py: Python<'py>, json: &str) -> PyResult<Bound<'py, PyAny>> {
    let json = pyo3_json(py, json)?;
    let value = Value::decode(&json).map_err(|e| damaged(py, e.to_string()))?;
    marked(py, &value, &[], &|_| None)
}

fn pyo3_json(py: Python<'_>, json: &str) -> PyResult<serde_json::Value> {
    serde_json::from_str(json).map_err(|e| damaged(py, e.to_string()))
}

fn damaged(py: Python<'_>, why: String) -> PyErr {
    exception(py, &tierkeep::Error::Damaged { file: "the saved state".into(), why })
}

pub(crate) fn markers(py: Python<'_>) -> PyResult<&Bound<'_, PyModule>> {
    let import = || Ok::<_, PyErr>(PyModule::import(py, "tierkeep._state._markers")?.unbind());
    Ok(MARKS.get_or_try_init(py, import)?.bind(py))
}

/// A marker whose fields the caller sets, which is faster than its `__init__`.
fn empty_marker<'py>(class: &Bound<'py, PyType>) -> PyResult<Bound<'py, PyAny>> {
    // SAFETY: this is how `object.__new__` creates an instance of a Python class with slots.
    let marker = unsafe {
        Bound::from_owned_ptr_or_err(class.py(), ffi::PyType_GenericAlloc(class.as_type_ptr(), 0))
    };
    marker.map(untracked)
}

/// Hides a part of a tree from Python's collector of cycles. A tree has none, and searching a large one
/// takes as long as making it.
fn untracked<T>(object: Bound<'_, T>) -> Bound<'_, T> {
    // SAFETY: the object is alive, and the second call is for objects that the collector knows.
    unsafe {
        if ffi::PyObject_GC_IsTracked(object.as_ptr()) != 0 {
            ffi::PyObject_GC_UnTrack(object.as_ptr().cast());
        }
    }
    object
}

impl<'a, 'py> Marks<'a, 'py> {
    fn new(py: Python<'py>, packed: &'a [Unpacked], home: Home<'a>) -> PyResult<Self> {
        let module = markers(py)?.clone();
        let tensor_class = module.getattr("Tensor")?.cast_into()?;
        let mapping_class = module.getattr("Mapping")?.cast_into()?;
        let scalar_class = module.getattr("NumpyScalar")?.cast_into()?;
        Ok(Self {
            py,
            module,
            scalar_class,
            tensor_class,
            mapping_class,
            packed,
            home,
            headroom: RefCell::default(),
        })
    }

    /// Announces an object with `bytes` of content, because pyo3 panics if Python cannot allocate it.
    fn reserve(&self, bytes: usize) -> PyResult<()> {
        self.headroom.borrow_mut().take(128 + bytes).raise(self.py)
    }

    fn mark<A>(&self, class: &Bound<'py, PyString>, arguments: A) -> PyResult<Bound<'py, PyAny>>
    where
        A: pyo3::call::PyCallArgs<'py>,
    {
        self.module.getattr(class)?.call1(arguments)
    }

    fn value(&self, value: &Value) -> PyResult<Bound<'py, PyAny>> {
        let py = self.py;
        if let Some(index) = packed::index_of(value) {
            return self
                .unpacked(self.packed.get(index).ok_or_else(|| packed::missing(index)).raise(py)?);
        }
        self.reserve(match value {
            Value::Str(text) => text.len(),
            Value::Bytes(bytes) | Value::Pickle(bytes) => bytes.len(),
            _ => 0,
        })?;
        Ok(match value {
            Value::None => py.None().into_bound(py),
            Value::Bool(x) => x.into_pyobject(py)?.to_owned().into_any(),
            Value::Int(x) => x.into_pyobject(py)?.into_any(),
            Value::BigInt(x) => py.get_type::<PyInt>().call1((x.text(), 16))?,
            Value::Float(bits) => PyFloat::new(py, f64::from_bits(*bits)).into_any(),
            Value::Complex(re, im) => {
                PyComplex::from_doubles(py, f64::from_bits(*re), f64::from_bits(*im)).into_any()
            }
            Value::Str(text) => text.into_pyobject(py)?.into_any(),
            Value::SurrogateStr(text) => {
                PyBytes::new(py, text.bytes()).call_method1("decode", ("utf-8", "surrogatepass"))?
            }
            Value::Bytes(bytes) => PyBytes::new(py, bytes).into_any(),
            Value::List(items)
            | Value::Tuple(items)
            | Value::Set(items)
            | Value::FrozenSet(items)
            | Value::Deque { items, .. } => {
                self.container(value, items.iter().map(|item| self.value(item)))?
            }
            Value::Dict(entries)
            | Value::OrderedDict(entries)
            | Value::Counter(entries)
            | Value::DefaultDict { entries, .. } => {
                let items = entries.iter().flat_map(|(key, value)| [key, value]);
                self.container(value, items.map(|item| self.value(item)))?
            }
            Value::NamedTuple { type_name, fields } => {
                self.mark(intern!(py, "NamedTuple"), (type_name, self.fields(fields)?))?
            }
            Value::Dataclass { type_name, fields } => {
                self.mark(intern!(py, "Dataclass"), (type_name, self.fields(fields)?))?
            }
            Value::Enum { type_name, name } => self.mark(intern!(py, "Enum"), (type_name, name))?,
            Value::NumpyScalar { dtype, bytes } => {
                let marker = empty_marker(&self.scalar_class)?;
                marker.setattr(intern!(py, "dtype"), dtype)?;
                marker.setattr(intern!(py, "data"), PyBytes::new(py, bytes))?;
                marker
            }
            Value::TorchDtype(name) => self.mark(intern!(py, "TorchDtype"), (name,))?,
            Value::TorchSize(dims) => {
                self.mark(intern!(py, "TorchSize"), (PyTuple::new(py, dims)?,))?
            }
            Value::TorchDevice(name) => self.mark(intern!(py, "TorchDevice"), (name,))?,
            Value::Path(text) => PyModule::import(py, "pathlib")?.call_method1("Path", (text,))?,
            Value::Object(state) => self.mark(intern!(py, "Object"), (self.value(state)?,))?,
            Value::Tensor(tensor) => self.tensor(tensor)?,
            Value::Pickle(bytes) => self.mark(intern!(py, "Pickle"), (PyBytes::new(py, bytes),))?,
        })
    }

    fn tensor(&self, tensor: &TensorRef) -> PyResult<Bound<'py, PyAny>> {
        let py = self.py;
        let marker = empty_marker(&self.tensor_class)?;
        let lib = match tensor.lib {
            Lib::Torch => intern!(py, "torch"),
            Lib::Numpy => intern!(py, "numpy"),
            Lib::Jax => intern!(py, "jax"),
        };
        marker.setattr(intern!(py, "name"), &*tensor.name)?;
        marker.setattr(intern!(py, "lib"), lib)?;
        marker.setattr(intern!(py, "param"), tensor.param)?;
        marker.setattr(intern!(py, "rank"), (self.home)(tensor).map(|rank| rank.0))?;
        Ok(marker)
    }

    fn unpacked(&self, value: &Unpacked) -> PyResult<Bound<'py, PyAny>> {
        match value {
            Unpacked::Leaf(object) => Ok(object.bind(self.py).clone()),
            Unpacked::Container(container) => {
                let (empty, items) = &**container;
                self.reserve(16 * items.len())?;
                self.container(empty, items.iter().map(|item| self.unpacked(item)))
            }
        }
    }

    /// A container of the same kind as `like`. The items of a mapping are its keys and values in turn.
    fn container(
        &self,
        like: &Value,
        mut items: impl Iterator<Item = PyResult<Bound<'py, PyAny>>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = self.py;
        let list = PyList::empty(self.py);
        let (kind, factory) = match like {
            Value::Dict(_) => (intern!(py, "dict"), None),
            Value::OrderedDict(_) => (intern!(py, "OrderedDict"), None),
            Value::Counter(_) => (intern!(py, "Counter"), None),
            Value::DefaultDict { factory, .. } => (intern!(py, "defaultdict"), factory.as_deref()),
            _ => {
                items.try_for_each(|item| list.append(item?))?;
                return match like {
                    Value::Tuple(_) => list.as_sequence().to_tuple().map(Bound::into_any),
                    Value::Set(_) => self.mark(intern!(py, "Set"), ("set", list)),
                    Value::FrozenSet(_) => self.mark(intern!(py, "Set"), ("frozenset", list)),
                    Value::Deque { maxlen, .. } => self.mark(intern!(py, "Deque"), (maxlen, list)),
                    _ => Ok(list.into_any()),
                };
            }
        };
        while let (Some(key), Some(value)) = (items.next(), items.next()) {
            self.reserve(0)?;
            list.append(untracked((key?, value?).into_pyobject(py)?))?;
        }
        let marker = empty_marker(&self.mapping_class)?;
        marker.setattr(intern!(py, "kind"), kind)?;
        marker.setattr(intern!(py, "entries"), untracked(list))?;
        marker.setattr(intern!(py, "factory"), factory)?;
        Ok(marker)
    }

    fn fields(&self, fields: &[(String, Value)]) -> PyResult<Bound<'py, PyDict>> {
        let rows = PyDict::new(self.py);
        for (name, value) in fields {
            rows.set_item(name, self.value(value)?)?;
        }
        Ok(rows)
    }
}
