//! Type, shape and memory of one tensor, and a quick check whether they have changed.

use std::sync::Arc;

use pyo3::{intern, prelude::*, types::PyString};
use tierkeep::state::{
    Memory, TensorSpec,
    dtype::Dtype,
    strided::{Address, Strided},
};

use super::ndarray::ArrayLayout;
use crate::{
    glance::TensorSnapshot,
    types::{Torch, ml_dtype, numpy_dtype, types},
};

/// The description of a tensor that the core needs.
#[derive(Clone, Debug)]
pub(crate) struct Form {
    pub(crate) dtype: Dtype,
    pub(crate) shape: Vec<u64>,
    /// Not the real memory if `device` is set.
    pub(crate) memory: Memory,
    /// Address of element 0.
    pub(crate) start: usize,
    /// Bytes between two elements in each dimension of `shape`. Empty for float4, whose elements have no
    /// addresses of their own.
    pub(crate) strides: Vec<isize>,
    /// The address of the tensor's first byte in memory, and the one after its last.
    pub(crate) span: (usize, usize),
    pub(crate) bytes: u64,
    /// The device, as in `cuda:0`. `None` for the CPU.
    pub(crate) device: Option<String>,
    /// True for a numpy array that does not allow writing.
    pub(crate) read_only: bool,
}

impl Form {
    /// True if a checkpoint can be restored into this tensor.
    pub(crate) fn writable(&self) -> bool {
        let overlaps = match &self.memory {
            Memory::Strided(strided) => strided.overlaps(),
            Memory::Contiguous(_) | Memory::InSlot => false,
        };
        !self.read_only && !overlaps
    }

    /// True if `other` is the same tensor: same memory, type, shape and strides.
    pub(crate) fn is_tied_to(&self, other: &Self) -> bool {
        self.start == other.start
            && self.bytes == other.bytes
            && self.dtype == other.dtype
            && self.shape == other.shape
            && self.device == other.device
            && match (&self.memory, &other.memory) {
                (Memory::Contiguous(_), Memory::Contiguous(_)) => true,
                // `Debug` prints the whole geometry, so equal texts mean equal geometries.
                (Memory::Strided(a), Memory::Strided(b)) => format!("{a:?}") == format!("{b:?}"),
                _ => false,
            }
    }
}

/// The description of a tensor, or the reason why it cannot be stored.
pub(crate) type Inspection = Result<Form, String>;

/// Describes a torch tensor or a numpy array.
pub(crate) fn form_of(tensor: &Bound<'_, PyAny>) -> PyResult<Inspection> {
    let py = tensor.py();
    let types = types(py)?;
    if let Some(torch) = types.torch(py)?
        && tensor.is_instance(torch.tensor.bind(py))?
    {
        return describe_torch(tensor, torch);
    }
    if let Some(numpy) = types.numpy(py)?
        && tensor.get_type().is(numpy.ndarray.bind(py))
    {
        return describe_numpy(tensor);
    }
    if tensor.get_type().fully_qualified_name()? == "tierkeep._device.jax.Shard" {
        return describe_shard(tensor);
    }
    Ok(Err(format!("{} is neither a torch tensor nor a numpy array", tensor.get_type())))
}

/// Describes a shard of a JAX array. Its address only identifies it: either it has a device, or the walk
/// only measures.
fn describe_shard(shard: &Bound<'_, PyAny>) -> PyResult<Inspection> {
    let (name, shape, start, device): (String, Vec<u64>, usize, Option<String>) =
        shard.call_method0("form")?.extract()?;
    let Some(dtype) = numpy_dtype(&name).or_else(|| ml_dtype(&name)) else {
        return Ok(Err(format!("an array of dtype {name}, which safetensors does not support")));
    };
    let form = checked_form(dtype, shape, (start, 0), (&[], &[]), true);
    Ok(form.map(|form| Form { device, read_only: true, ..form }))
}

/// The reason why a torch tensor has no bytes that can be copied, if there is one.
fn refusal(tensor: &Bound<'_, PyAny>, torch: &Torch) -> PyResult<Option<String>> {
    let py = tensor.py();
    let ty = tensor.get_type();
    if !ty.is(torch.tensor.bind(py)) && !ty.is(torch.parameter.bind(py)) {
        let name = ty.fully_qualified_name()?.to_string();
        if !ty.getattr("__torch_dispatch__")?.is(&torch.no_dispatch) {
            return Ok(Some(format!(
                "{name} is not a plain tensor: store the plain tensors that it is made of"
            )));
        }
    }
    let flag = |name: &Bound<'_, PyString>| tensor.getattr(name)?.is_truthy();
    if flag(intern!(py, "is_nested"))? {
        return Ok(Some("a nested tensor: store its parts, `tensor.unbind()`".into()));
    }
    let layout = tensor.getattr(intern!(py, "layout"))?;
    if !layout.is(&torch.strided) {
        return Ok(Some(format!("a tensor of layout {layout}: store `tensor.to_dense()`")));
    }
    if flag(intern!(py, "is_quantized"))? {
        return Ok(Some(
            "a quantized tensor: store `tensor.int_repr()`, its scale and its zero point".into(),
        ));
    }
    if flag(intern!(py, "is_meta"))? {
        return Ok(Some(
            "a tensor on the meta device has no bytes: call `module.to_empty(device=...)` and compute \
             the module's non-persistent buffers before you restore"
                .into(),
        ));
    }
    Ok(None)
}

/// Describes the most common tensors with five calls instead of fifteen. `None` for all others.
fn describe_plain(tensor: &Bound<'_, PyAny>, torch: &Torch) -> Option<Form> {
    let seen = torch.glancer.as_ref().filter(|_| torch.is_exact(tensor))?.see(tensor)?;
    let (start, dtype, shape) = seen.plain()?;
    // A simulated device has its memory on the CPU.
    if !tensor.getattr(intern!(tensor.py(), "is_cpu")).ok()?.is_truthy().ok()? {
        return None;
    }
    let shape: Vec<u64> = shape.iter().map(|size| *size as u64).collect();
    let bytes = dtype.bytes_of(&shape)?;
    let strides = shape.iter().scan(bytes, |stride, size| {
        *stride /= size;
        Some(*stride as isize)
    });
    let strides = strides.collect();
    let span = (start, start.checked_add(bytes as usize)?);
    let memory = Memory::Contiguous(Address::new(std::ptr::with_exposed_provenance_mut(start)));
    let form =
        Form { dtype, shape, memory, start, strides, span, bytes, device: None, read_only: false };
    let is_intact = storage_bytes(tensor).ok()? >= storage_bytes_needed(tensor, &form).ok()?;
    (is_intact && !is_lazy(tensor, dtype).ok()?).then_some(form)
}

fn describe_torch(tensor: &Bound<'_, PyAny>, torch: &Torch) -> PyResult<Inspection> {
    if let Some(form) = describe_plain(tensor, torch) {
        return Ok(Ok(form));
    }
    let py = tensor.py();
    if let Some(why) = refusal(tensor, torch)? {
        return Ok(Err(why));
    }
    let dtype_object = tensor.getattr(intern!(py, "dtype"))?;
    let Some(dtype) = torch.dtype_of(&dtype_object) else {
        return Ok(Err(format!("a tensor of {dtype_object}, which safetensors does not support")));
    };
    if is_lazy(tensor, dtype)? {
        return Ok(Err("a lazily conjugated or negated tensor: store `tensor.resolve_conj()\
                       .resolve_neg()`"
            .into()));
    }
    let shape: Vec<usize> = tensor.getattr(intern!(py, "shape"))?.extract()?;
    let strides: Vec<isize> = tensor.call_method0(intern!(py, "stride"))?.extract()?;
    let start: usize = tensor.call_method0(intern!(py, "data_ptr"))?.extract()?;
    let item: usize = dtype_object.getattr(intern!(py, "itemsize"))?.extract()?;
    let device = if tensor.getattr(intern!(py, "is_cpu"))?.is_truthy()? {
        None
    } else {
        Some(tensor.getattr(intern!(py, "device"))?.str()?.to_string())
    };
    // Tied tensors are found by their addresses, which lazy devices such as XLA do not have.
    let has_addresses = |device: &str| device.starts_with("cuda") || device.starts_with("xpu");
    if let Some(device) = device.as_ref().filter(|device| !has_addresses(device)) {
        return Ok(Err(format!("a tensor on {device}: store `tensor.cpu()`")));
    }
    let strides: Vec<isize> = strides.iter().map(|s| s.saturating_mul(item as isize)).collect();
    let mut logical: Vec<u64> = shape.iter().map(|d| *d as u64).collect();
    if dtype == Dtype::F4 {
        // Each element of torch's tensor has two float4 numbers, and safetensors counts the numbers.
        match logical.last_mut() {
            Some(last) => *last *= 2,
            None => {
                return Ok(Err(
                    "a float4 tensor with no dimensions: store `tensor.reshape(1)`".into()
                ));
            }
        }
    }
    let contiguous = tensor.call_method0(intern!(py, "is_contiguous"))?.is_truthy()?;
    let form = checked_form(dtype, logical, (start, item), (&shape, &strides), contiguous);
    let form = match form {
        Ok(form) => Form { device, ..form },
        Err(why) => return Ok(Err(why)),
    };
    if form.bytes > 0 {
        let needed = storage_bytes_needed(tensor, &form)?;
        let available = if start == 0 { 0 } else { storage_bytes(tensor)? };
        if available < needed {
            return Ok(Err(format!(
                "a tensor that needs {needed} bytes of storage, but its storage has {available} (freed or \
                 offloaded with `resize_`?): load the tensor back before you save or restore"
            )));
        }
    }
    Ok(Ok(form))
}

/// The size of the tensor's storage. `untyped_storage().resize_()` changes it without changing the shape
/// of the tensors that use the storage.
fn storage_bytes(tensor: &Bound<'_, PyAny>) -> PyResult<usize> {
    let py = tensor.py();
    tensor
        .call_method0(intern!(py, "untyped_storage"))?
        .call_method0(intern!(py, "nbytes"))?
        .extract()
}

/// The smallest storage that contains all elements of the tensor, in bytes.
fn storage_bytes_needed(tensor: &Bound<'_, PyAny>, form: &Form) -> PyResult<usize> {
    if form.bytes == 0 {
        return Ok(0);
    }
    let offset: usize = tensor.call_method0(intern!(tensor.py(), "storage_offset"))?.extract()?;
    let item = form.dtype.bits().div_ceil(8) as usize;
    Ok(offset.saturating_mul(item).saturating_add(form.span.1 - form.span.0))
}

/// True if the bytes in memory are not the tensor's values, because torch has not yet computed a
/// conjugate or a negation.
fn is_lazy(tensor: &Bound<'_, PyAny>, dtype: Dtype) -> PyResult<bool> {
    let py = tensor.py();
    Ok(match dtype {
        Dtype::C32 | Dtype::C64 | Dtype::C128 => {
            tensor.call_method0(intern!(py, "is_conj"))?.is_truthy()?
                || tensor.call_method0(intern!(py, "is_neg"))?.is_truthy()?
        }
        // May be the imaginary part of a lazy conjugate.
        Dtype::F16 | Dtype::F32 | Dtype::F64 => {
            tensor.call_method0(intern!(py, "is_neg"))?.is_truthy()?
        }
        _ => false,
    })
}

fn describe_numpy(array: &Bound<'_, PyAny>) -> PyResult<Inspection> {
    // Nobody resizes the tensors of a state during a save.
    let ArrayLayout { dtype, start, item_bytes, shape, strides, contiguous, read_only } =
        ArrayLayout::of(array)?;
    let dtype = match dtype.map_or_else(|| rarer_dtype(array), |dtype| Ok(Ok(dtype)))? {
        Ok(dtype) => dtype,
        Err(why) => return Ok(Err(why)),
    };
    let logical = shape.iter().map(|size| *size as u64).collect();
    let form = checked_form(dtype, logical, (start, item_bytes), (&shape, &strides), contiguous);
    Ok(form.map(|form| Form { read_only, ..form }))
}

/// The dtype of a numpy array by its name, or the reason why it cannot be stored.
fn rarer_dtype(array: &Bound<'_, PyAny>) -> PyResult<Result<Dtype, String>> {
    let dtype_object = array.getattr("dtype")?;
    let name = dtype_object.getattr("name")?.to_string();
    let Some(dtype) = ml_dtype(&name).or_else(|| numpy_dtype(&name)) else {
        return Ok(Err(format!(
            "an array of dtype {dtype_object}: only bool, int, float and complex of the usual \
             sizes can be stored (try a view with one of these dtypes)"
        )));
    };
    if !dtype_object.getattr("isnative")?.is_truthy()? {
        return Ok(Err(format!(
            "a numpy array of the other byte order ({dtype_object}): store \
             `array.astype(array.dtype.newbyteorder(\"=\"))`"
        )));
    }
    Ok(Ok(dtype))
}

/// Builds the description. `(start, item)` are the first byte and the bytes of one element. The strides
/// are in bytes.
fn checked_form(
    dtype: Dtype,
    shape: Vec<u64>,
    (start, item): (usize, usize),
    (dims, strides): (&[usize], &[isize]),
    contiguous: bool,
) -> Inspection {
    let bytes = dtype.bytes_of(&shape).ok_or_else(|| format!("{shape:?} has too many elements"))?;
    let address = Address::new(std::ptr::with_exposed_provenance_mut(start));
    let memory = if contiguous {
        Memory::Contiguous(address)
    } else {
        let strided = Strided::new(address, item, dims, strides).map_err(|e| e.to_string())?;
        match strided.contiguous() {
            Some(address) => Memory::Contiguous(address),
            None => Memory::Strided(strided),
        }
    };
    let span = span(start, item, dims, strides);
    let strides = if dims.len() == shape.len() { strides.to_vec() } else { Vec::new() };
    Ok(Form { dtype, shape, memory, start, strides, span, bytes, device: None, read_only: false })
}

fn span(start: usize, item: usize, dims: &[usize], strides: &[isize]) -> (usize, usize) {
    if dims.contains(&0) {
        return (start, start);
    }
    let mut low = start;
    let mut high = start.saturating_add(item);
    for (dim, stride) in dims.iter().zip(strides) {
        // `Strided::new` has refused a geometry that overflows.
        let reach = stride.unsigned_abs().saturating_mul(dim - 1);
        if *stride < 0 {
            low = low.saturating_sub(reach);
        } else {
            high = high.saturating_add(reach);
        }
    }
    (low, high)
}

/// A torch tensor that an earlier walk has described, and what is needed to check whether the description
/// still holds.
pub(crate) struct CachedTensor {
    then: EarlierDescription,
    /// True if torch may not have computed its values yet, as for a conjugate.
    may_be_lazy: bool,
    /// A storage that was freed and allocated again may have its old address and a smaller size.
    storage_bytes_min: usize,
    pub(crate) form: Arc<Form>,
    /// The name, type and shape under which the last walk found it.
    pub(crate) spec: Option<Arc<TensorSpec>>,
}

/// The tensor as it was, described by torch's C interface or by the tensor's methods.
enum EarlierDescription {
    Seen(TensorSnapshot),
    Asked { dtype: Py<PyAny>, shape: Py<PyAny>, stride: Py<PyAny> },
}

impl CachedTensor {
    /// Describes `tensor` for later checks.
    pub(crate) fn of(tensor: &Bound<'_, PyAny>, torch: &Torch, form: Arc<Form>) -> PyResult<Self> {
        let py = tensor.py();
        let seen = torch.glancer.as_ref().and_then(|glancer| glancer.see(tensor));
        let then = match seen {
            Some(seen) => EarlierDescription::Seen(seen),
            None => EarlierDescription::Asked {
                dtype: tensor.getattr(intern!(py, "dtype"))?.unbind(),
                shape: tensor.getattr(intern!(py, "shape"))?.unbind(),
                stride: tensor.call_method0(intern!(py, "stride"))?.unbind(),
            },
        };
        // The imaginary part of a lazy conjugate is negated lazily. It is the second half of a complex
        // number, and it is contiguous only if it has one element. So most tensors of a state need no
        // check.
        let item = form.dtype.bits() as usize / 8;
        let may_be_lazy = match form.dtype {
            Dtype::C32 | Dtype::C64 | Dtype::C128 => true,
            Dtype::F16 | Dtype::F32 | Dtype::F64 => match form.memory {
                Memory::Contiguous(_) => {
                    form.bytes == item as u64 && !form.start.is_multiple_of(2 * item)
                }
                _ => true,
            },
            _ => false,
        };
        let storage_bytes_min = storage_bytes_needed(tensor, &form)?;
        Ok(Self { then, may_be_lazy, storage_bytes_min, form, spec: None })
    }

    /// True if the description still holds for `tensor`, which must be exactly a `Tensor` or a
    /// `Parameter`. Its identity proves nothing: `tensor.data = other` keeps it, and a new tensor may get
    /// the address of a dead one.
    pub(crate) fn still(&self, tensor: &Bound<'_, PyAny>, torch: &Torch) -> PyResult<bool> {
        let same = match (&self.then, &torch.glancer) {
            (EarlierDescription::Seen(seen), Some(glancer)) => glancer.is_still(tensor, seen),
            (EarlierDescription::Seen(_), None) => false,
            (EarlierDescription::Asked { dtype, shape, stride }, _) => {
                self.answers_the_same(tensor, dtype, shape, stride)?
            }
        };
        Ok(same
            && storage_bytes(tensor)? >= self.storage_bytes_min
            && !(self.may_be_lazy && is_lazy(tensor, self.form.dtype)?))
    }

    /// Does not compare the device, because memory at the same address is on the same device.
    fn answers_the_same(
        &self,
        tensor: &Bound<'_, PyAny>,
        dtype: &Py<PyAny>,
        shape: &Py<PyAny>,
        stride: &Py<PyAny>,
    ) -> PyResult<bool> {
        let py = tensor.py();
        let start: usize = tensor.call_method0(intern!(py, "data_ptr"))?.extract()?;
        Ok(start == self.form.start
            && tensor.getattr(intern!(py, "dtype"))?.is(dtype)
            && tensor.getattr(intern!(py, "shape"))?.eq(shape)?
            && tensor.call_method0(intern!(py, "stride"))?.eq(stride)?)
    }
}
