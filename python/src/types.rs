//! Python types that the walk needs. Each is looked up once.
//!
//! This code never imports torch or numpy. A script that uses them has imported them already, and for
//! other scripts the import would take most of their start.

use pyo3::{
    intern,
    prelude::*,
    sync::PyOnceLock,
    types::{PyDict, PyModule, PyType},
};
use tierkeep::state::dtype::Dtype;

use crate::glance::TensorInspector;

/// Each dtype with its name in torch and in numpy ("" if it has none there).
///
/// The most common ones come first, because the list is searched in this order.
const DTYPES: [(Dtype, &str, &str); 21] = [
    (Dtype::F32, "float32", "float32"),
    (Dtype::BF16, "bfloat16", ""),
    (Dtype::F16, "float16", "float16"),
    (Dtype::I64, "int64", "int64"),
    (Dtype::U8, "uint8", "uint8"),
    (Dtype::BOOL, "bool", "bool"),
    (Dtype::I32, "int32", "int32"),
    (Dtype::F64, "float64", "float64"),
    (Dtype::F8_E4M3, "float8_e4m3fn", ""),
    (Dtype::F8_E5M2, "float8_e5m2", ""),
    (Dtype::F8_E8M0, "float8_e8m0fnu", ""),
    (Dtype::F8_E4M3FNUZ, "float8_e4m3fnuz", ""),
    (Dtype::F8_E5M2FNUZ, "float8_e5m2fnuz", ""),
    (Dtype::I8, "int8", "int8"),
    (Dtype::I16, "int16", "int16"),
    (Dtype::U16, "uint16", "uint16"),
    (Dtype::U32, "uint32", "uint32"),
    (Dtype::U64, "uint64", "uint64"),
    (Dtype::C64, "complex64", "complex64"),
    (Dtype::C128, "complex128", "complex128"),
    (Dtype::C32, "complex32", ""),
];

/// torch packs two such numbers into one element; safetensors counts each.
pub(crate) const TORCH_F4: &str = "float4_e2m1fn_x2";

/// Types of Python's standard library.
pub(crate) struct Types {
    pub(crate) ordered_dict: Py<PyType>,
    pub(crate) default_dict: Py<PyType>,
    pub(crate) counter: Py<PyType>,
    pub(crate) deque: Py<PyType>,
    pub(crate) enumeration: Py<PyType>,
    pub(crate) posix_path: Py<PyType>,
    pub(crate) pure_path: Py<PyType>,
    torch: PyOnceLock<Torch>,
    numpy: PyOnceLock<Numpy>,
    jax: PyOnceLock<Jax>,
}

/// The types of JAX that the walk needs.
pub(crate) struct Jax {
    pub(crate) array: Py<PyAny>,
}

/// The types of torch that the walk needs.
pub(crate) struct Torch {
    pub(crate) tensor: Py<PyType>,
    pub(crate) parameter: Py<PyType>,
    pub(crate) size: Py<PyType>,
    pub(crate) dtype: Py<PyType>,
    pub(crate) device: Py<PyType>,
    pub(crate) module: Py<PyType>,
    /// `torch.nn.Module.state_dict`. A class that has another one defines its own.
    pub(crate) module_state_dict: Py<PyAny>,
    pub(crate) strided: Py<PyAny>,
    /// The value of `__torch_dispatch__` in a class that does not define it.
    pub(crate) no_dispatch: Py<PyAny>,
    /// Describes a tensor quickly, if this torch supports it.
    pub(crate) glancer: Option<TensorInspector>,
    dtypes: Vec<(Py<PyAny>, Dtype)>,
}

/// The types of numpy that the walk needs.
pub(crate) struct Numpy {
    pub(crate) ndarray: Py<PyType>,
    pub(crate) generic: Py<PyType>,
}

static TYPES: PyOnceLock<Types> = PyOnceLock::new();

/// All these types. The first call looks them up.
pub(crate) fn types(py: Python<'_>) -> PyResult<&Types> {
    TYPES.get_or_try_init(py, || {
        let class = |module: &str, name: &str| -> PyResult<Py<PyType>> {
            Ok(PyModule::import(py, module)?.getattr(name)?.cast_into::<PyType>()?.unbind())
        };
        Ok(Types {
            ordered_dict: class("collections", "OrderedDict")?,
            default_dict: class("collections", "defaultdict")?,
            counter: class("collections", "Counter")?,
            deque: class("collections", "deque")?,
            enumeration: class("enum", "Enum")?,
            posix_path: class("pathlib", "PosixPath")?,
            pure_path: class("pathlib", "PurePath")?,
            torch: PyOnceLock::new(),
            numpy: PyOnceLock::new(),
            jax: PyOnceLock::new(),
        })
    })
}

/// A module, if the script has imported it.
pub(crate) fn imported<'py>(py: Python<'py>, name: &str) -> PyResult<Option<Bound<'py, PyAny>>> {
    let modules = PyModule::import(py, "sys")?.getattr("modules")?.cast_into::<PyDict>()?;
    Ok(modules.get_item(name)?.filter(|module| !module.is_none()))
}

impl Types {
    /// The types of torch, if the script has imported it completely.
    pub(crate) fn torch(&self, py: Python<'_>) -> PyResult<Option<&Torch>> {
        if let Some(torch) = self.torch.get(py) {
            return Ok(Some(torch));
        }
        let Some(module) = imported(py, "torch")? else { return Ok(None) };
        match Torch::of(&module) {
            Ok(torch) => Ok(Some(self.torch.get_or_init(py, || torch))),
            // Another thread is importing it now.
            Err(_) => Ok(None),
        }
    }

    /// The types of numpy, if the script has imported it.
    pub(crate) fn numpy(&self, py: Python<'_>) -> PyResult<Option<&Numpy>> {
        if let Some(numpy) = self.numpy.get(py) {
            return Ok(Some(numpy));
        }
        let Some(module) = imported(py, "numpy")? else { return Ok(None) };
        let class = |name: &str| -> PyResult<Py<PyType>> {
            Ok(module.getattr(name)?.cast_into::<PyType>()?.unbind())
        };
        match (class("ndarray"), class("generic")) {
            (Ok(ndarray), Ok(generic)) => {
                Ok(Some(self.numpy.get_or_init(py, || Numpy { ndarray, generic })))
            }
            _ => Ok(None),
        }
    }
}

impl Types {
    /// The types of JAX, if the script has imported it.
    pub(crate) fn jax(&self, py: Python<'_>) -> PyResult<Option<&Jax>> {
        if let Some(jax) = self.jax.get(py) {
            return Ok(Some(jax));
        }
        let Some(module) = imported(py, "jax")? else { return Ok(None) };
        // Another thread may be importing it now.
        let Ok(array) = module.getattr("Array") else { return Ok(None) };
        Ok(Some(self.jax.get_or_init(py, || Jax { array: array.unbind() })))
    }
}

impl Torch {
    fn of(module: &Bound<'_, PyAny>) -> PyResult<Self> {
        let nn = module.getattr("nn")?;
        let class = |name: &str| -> PyResult<Py<PyType>> {
            Ok(module.getattr(name)?.cast_into::<PyType>()?.unbind())
        };
        let mut dtypes = Vec::with_capacity(DTYPES.len() + 1);
        let f4 = (Dtype::F4, TORCH_F4, "");
        for (dtype, name, _) in DTYPES.iter().chain([&f4]) {
            // Older versions of torch lack some of them.
            if let Ok(found) = module.getattr(*name) {
                dtypes.push((found.unbind(), *dtype));
            }
        }
        let tensor = class("Tensor")?;
        let no_dispatch = tensor.bind(module.py()).getattr("__torch_dispatch__")?.unbind();
        let module_type = nn.getattr("Module")?.cast_into::<PyType>()?;
        // `import torch` defines this last, of all that we need.
        module.getattr("optim")?.getattr("Optimizer")?;
        Ok(Self {
            glancer: TensorInspector::of(tensor.bind(module.py())),
            tensor,
            parameter: nn.getattr("Parameter")?.cast_into::<PyType>()?.unbind(),
            size: class("Size")?,
            dtype: class("dtype")?,
            device: class("device")?,
            module_state_dict: module_type.getattr("state_dict")?.unbind(),
            module: module_type.unbind(),
            strided: module.getattr("strided")?.unbind(),
            no_dispatch,
            dtypes,
        })
    }

    /// The element type for a `torch.dtype`, if safetensors has it.
    pub(crate) fn dtype_of(&self, dtype: &Bound<'_, PyAny>) -> Option<Dtype> {
        self.dtypes.iter().find(|(known, _)| known.is(dtype)).map(|(_, dtype)| *dtype)
    }

    /// True for a `Tensor` or a `Parameter`, but not for their subclasses.
    pub(crate) fn is_exact(&self, object: &Bound<'_, PyAny>) -> bool {
        let ty = object.get_type_ptr().cast();
        ty == self.tensor.as_ptr() || ty == self.parameter.as_ptr()
    }
}

/// The element types that the package `ml_dtypes` adds to numpy, with its names. JAX uses them.
const ML_DTYPES: [(Dtype, &str); 6] = [
    (Dtype::BF16, "bfloat16"),
    (Dtype::F8_E4M3, "float8_e4m3fn"),
    (Dtype::F8_E5M2, "float8_e5m2"),
    (Dtype::F8_E8M0, "float8_e8m0fnu"),
    (Dtype::F8_E4M3FNUZ, "float8_e4m3fnuz"),
    (Dtype::F8_E5M2FNUZ, "float8_e5m2fnuz"),
];

/// The element type with this name in `ml_dtypes`.
pub(crate) fn ml_dtype(name: &str) -> Option<Dtype> {
    ML_DTYPES.iter().find(|(_, known)| *known == name).map(|(dtype, _)| *dtype)
}

/// A dict from the names in manifests to the names of the attributes of `ml_dtypes`.
#[pyfunction]
pub(crate) fn ml_dtypes(py: Python<'_>) -> PyResult<Bound<'_, PyDict>> {
    let names = PyDict::new(py);
    for (dtype, name) in &ML_DTYPES {
        names.set_item(dtype.name(), name)?;
    }
    Ok(names)
}

/// The element type for the name of a numpy dtype.
pub(crate) fn numpy_dtype(name: &str) -> Option<Dtype> {
    let named = |(.., numpy): &&(Dtype, &str, &str)| !numpy.is_empty() && *numpy == name;
    DTYPES.iter().find(named).map(|(dtype, ..)| *dtype)
}

/// A dict from the names in manifests to the names of the attributes of `torch`.
#[pyfunction]
pub(crate) fn torch_dtypes(py: Python<'_>) -> PyResult<Bound<'_, PyDict>> {
    let names = PyDict::new(py);
    for (dtype, torch, _) in &DTYPES {
        names.set_item(dtype.name(), torch)?;
    }
    names.set_item(Dtype::F4.name(), TORCH_F4)?;
    Ok(names)
}

/// A dict from the names in manifests to the names of the attributes of `numpy`, for the types that numpy
/// has.
#[pyfunction]
pub(crate) fn numpy_dtypes(py: Python<'_>) -> PyResult<Bound<'_, PyDict>> {
    let names = PyDict::new(py);
    for (dtype, _, numpy) in DTYPES.iter().filter(|(.., numpy)| !numpy.is_empty()) {
        names.set_item(dtype.name(), numpy)?;
    }
    Ok(names)
}

/// True if the tensor is cut into boxes.
pub(crate) fn is_sharded(tensor: &Bound<'_, PyAny>) -> PyResult<bool> {
    tensor.get_type().hasattr(intern!(tensor.py(), "__create_chunk_list__"))
}
