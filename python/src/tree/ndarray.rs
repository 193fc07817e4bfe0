//! Reads the memory layout of a numpy array through numpy's array interface. The buffer protocol would do
//! the same, but it is not in the stable ABI of Python 3.10.

use std::{
    ffi::{c_char, c_int, c_void},
    slice,
};

use pyo3::{intern, prelude::*, types::PyCapsule};
use tierkeep::state::dtype::Dtype;

/// The first fields of numpy's `PyArrayInterface`.
#[repr(C)]
struct Interface {
    two: c_int,
    ndim: c_int,
    kind: c_char,
    item_bytes: c_int,
    flags: c_int,
    shape: *const usize,
    strides: *const isize,
    data: *mut c_void,
}

const C_CONTIGUOUS: c_int = 0x1;
const NOT_SWAPPED: c_int = 0x200;
const WRITEABLE: c_int = 0x400;

pub(super) struct ArrayLayout {
    /// `None` unless the elements are usual numbers in this machine's byte order.
    pub(super) dtype: Option<Dtype>,
    pub(super) start: usize,
    pub(super) item_bytes: usize,
    pub(super) shape: Vec<usize>,
    /// In bytes.
    pub(super) strides: Vec<isize>,
    pub(super) contiguous: bool,
    pub(super) read_only: bool,
}

impl ArrayLayout {
    /// The layout of `array`, which must be exactly an `ndarray`: a subclass may override the interface.
    pub(super) fn of(array: &Bound<'_, PyAny>) -> PyResult<Self> {
        let capsule = array.getattr(intern!(array.py(), "__array_struct__"))?;
        let pointer = capsule.cast::<PyCapsule>()?.pointer_checked(None)?;
        // SAFETY: numpy's capsule owns such a struct, and lives until this function returns.
        let interface = unsafe { pointer.cast::<Interface>().as_ref() };
        let (shape, mut strides) = match interface.ndim as usize {
            0 => (Vec::new(), Vec::new()),
            // SAFETY: the capsule also owns copies of the shape and the strides, of `ndim` numbers each.
            ndim => unsafe {
                let shape = slice::from_raw_parts(interface.shape, ndim);
                (shape.to_vec(), slice::from_raw_parts(interface.strides, ndim).to_vec())
            },
        };
        let item_bytes = interface.item_bytes as usize;
        let contiguous = interface.flags & C_CONTIGUOUS != 0;
        if contiguous {
            // numpy allows any stride for a dimension of size 1, but equal views must compare equal.
            let mut bytes = item_bytes;
            for (stride, size) in strides.iter_mut().zip(&shape).rev() {
                *stride = bytes as isize;
                bytes *= size;
            }
        }
        let start = interface.data as usize;
        let read_only = interface.flags & WRITEABLE == 0;
        let dtype = dtype_of(interface.kind as u8, item_bytes);
        let dtype = dtype.filter(|_| interface.flags & NOT_SWAPPED != 0);
        Ok(Self { dtype, start, item_bytes, shape, strides, contiguous, read_only })
    }
}

/// numpy computes the name of a dtype in Python, which takes longer than all else for a small array.
fn dtype_of(kind: u8, item_bytes: usize) -> Option<Dtype> {
    Some(match (kind, item_bytes) {
        (b'b', 1) => Dtype::BOOL,
        (b'u', 1) => Dtype::U8,
        (b'i', 4) => Dtype::I32,
        (b'i', 8) => Dtype::I64,
        (b'f', 4) => Dtype::F32,
        (b'f', 8) => Dtype::F64,
        _ => return None,
    })
}
