//! Reads type, shape and address of a torch tensor with a single call of PyTorch's C interface for
//! DLPack, if this PyTorch has it. Five method calls return the same, but take five times as long: a
//! millisecond for two thousand tensors.
//!
//! The structs are those of "DLPackExchangeAPI" in `dlpack.h` 1.3. Another major version may have other
//! structs, so this code does not use one.

use std::{ffi::c_void, ptr, slice};

use pyo3::{
    ffi,
    prelude::*,
    types::{PyCapsule, PyCapsuleMethods},
};
use tierkeep::state::dtype::Dtype;

#[repr(C)]
struct DlTensor {
    data: *mut c_void,
    device_type: i32,
    device_id: i32,
    ndim: i32,
    code: u8,
    bits: u8,
    lanes: u16,
    shape: *const i64,
    strides: *const i64,
    byte_offset: u64,
}

type TensorOf = unsafe extern "C" fn(*mut ffi::PyObject, *mut DlTensor) -> i32;

#[repr(C)]
struct ExchangeApi {
    major: u32,
    minor: u32,
    prev_api: *const c_void,
    managed_tensor_allocator: *const c_void,
    managed_tensor_from_py_object: *const c_void,
    managed_tensor_to_py_object: *const c_void,
    dltensor_from_py_object: Option<TensorOf>,
}

/// PyTorch's function that describes a tensor.
pub(crate) struct TensorInspector {
    tensor_of: TensorOf,
}

impl TensorInspector {
    /// The function of `tensor_type`, which is `torch.Tensor`. `None` if this PyTorch has none.
    pub(crate) fn of(tensor_type: &Bound<'_, PyAny>) -> Option<Self> {
        let capsule = tensor_type.getattr("__dlpack_c_exchange_api__").ok()?;
        let capsule = capsule.cast_into::<PyCapsule>().ok()?;
        let api = capsule.pointer_checked(Some(c"dlpack_exchange_api")).ok()?;
        // SAFETY: a capsule with this name has a pointer to such a struct, which is never freed. Every
        // version begins with the two fields for its version.
        let api = unsafe { api.cast::<ExchangeApi>().as_ref() };
        if api.major != 1 || api.minor < 3 {
            return None;
        }
        Some(Self { tensor_of: api.dltensor_from_py_object? })
    }

    /// True if `tensor` still is as `seen` describes it. `tensor` must be exactly a `Tensor` or a
    /// `Parameter`. False if PyTorch returns an error.
    pub(crate) fn is_still(&self, tensor: &Bound<'_, PyAny>, seen: &TensorSnapshot) -> bool {
        self.look(tensor, |now| seen.is(now)).unwrap_or(false)
    }

    /// Describes `tensor` as it is now.
    pub(crate) fn see(&self, tensor: &Bound<'_, PyAny>) -> Option<TensorSnapshot> {
        self.look(tensor, |now| {
            let (shape, strides) = now.dims();
            TensorSnapshot {
                start: now.data as usize,
                device: (now.device_type, now.device_id),
                dtype: (now.code, now.bits, now.lanes),
                shape: shape.into(),
                strides: strides.into(),
            }
        })
    }

    fn look<T>(&self, tensor: &Bound<'_, PyAny>, read: impl FnOnce(&DlTensor) -> T) -> Option<T> {
        let mut now = DlTensor {
            data: ptr::null_mut(),
            device_type: 0,
            device_id: 0,
            ndim: 0,
            code: 0,
            bits: 0,
            lanes: 0,
            shape: ptr::null(),
            strides: ptr::null(),
            byte_offset: 0,
        };
        // SAFETY: `tensor` is a torch tensor, this thread is attached, and the function fills the struct.
        let failed = unsafe { (self.tensor_of)(tensor.as_ptr(), &raw mut now) } != 0;
        if failed {
            // Ignore the error. The slower methods are used instead, and report a problem if there is
            // one.
            drop(PyErr::take(tensor.py()));
            return None;
        }
        (now.byte_offset == 0).then(|| read(&now))
    }
}

impl DlTensor {
    /// Shape and strides in elements. Their memory belongs to the tensor, which is alive.
    fn dims(&self) -> (&[i64], &[i64]) {
        let count = usize::try_from(self.ndim).unwrap_or(0);
        if count == 0 || self.shape.is_null() || self.strides.is_null() {
            return (&[], &[]);
        }
        // SAFETY: both have `ndim` numbers until the tensor is reshaped in place. PyTorch does not allow
        // that while another thread reads the tensor, with or without a GIL.
        unsafe {
            (slice::from_raw_parts(self.shape, count), slice::from_raw_parts(self.strides, count))
        }
    }
}

/// The description of a tensor at an earlier time.
pub(crate) struct TensorSnapshot {
    start: usize,
    device: (i32, i32),
    dtype: (u8, u8, u16),
    shape: Box<[i64]>,
    strides: Box<[i64]>,
}

impl TensorSnapshot {
    /// Address, type and shape, if the tensor is on the CPU, is contiguous and has floats of a usual type.
    pub(crate) fn plain(&self) -> Option<(usize, Dtype, &[i64])> {
        const CPU: i32 = 1;
        const FLOAT: u8 = 2;
        const BFLOAT: u8 = 4;
        let dtype = match (self.device.0, self.dtype) {
            (CPU, (FLOAT, 16, 1)) => Dtype::F16,
            (CPU, (FLOAT, 32, 1)) => Dtype::F32,
            (CPU, (FLOAT, 64, 1)) => Dtype::F64,
            (CPU, (BFLOAT, 16, 1)) => Dtype::BF16,
            _ => return None,
        };
        let mut dims = self.shape.iter().zip(&self.strides).rev();
        let count = dims.try_fold(1_i64, |count, (size, stride)| {
            count.checked_mul(*size).filter(|_| *stride == count)
        })?;
        (count > 0 && self.start != 0).then_some((self.start, dtype, &self.shape))
    }

    fn is(&self, now: &DlTensor) -> bool {
        let (shape, strides) = now.dims();
        self.start == now.data as usize
            && self.device == (now.device_type, now.device_id)
            && self.dtype == (now.code, now.bits, now.lanes)
            && same(&self.shape, shape)
            && same(&self.strides, strides)
    }
}

/// Compares the numbers one by one. `==` would call memcmp, which takes a tenth of a microsecond for
/// empty slices, because its masked load reads from an address without a page.
fn same(a: &[i64], b: &[i64]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a == b)
}
