//! Sends the chunks of a restore to an NVIDIA GPU. The reading threads call the driver themselves, because
//! the GIL could not keep up with the link.
//!
//! `tierkeep._device.cuda.driver` finds the driver's functions, so nothing is linked against CUDA.

use std::ffi::c_void;

use pyo3::prelude::*;
use tierkeep::{
    Error, Result,
    restore::sender::{Channel, DeviceCopy, Link},
};

/// `CUresult`
type Code = i32;
/// `CU_STREAM_PER_THREAD`
const OWN_STREAM: usize = 2;
/// `CU_MEMHOSTREGISTER_PORTABLE | CU_MEMHOSTREGISTER_DEVICEMAP`
const PORTABLE_AND_MAPPED: u32 = 3;
/// `CU_STREAM_CAPTURE_MODE_RELAXED`
const RELAXED: i32 = 2;

/// Shorter ranges share one launch of `scatter`, because each call of the driver takes as long as the link
/// needs for these bytes.
const SHARED_BYTES_MAX: usize = 128 << 10;
/// `RANGES` and `THREADS` of `kernels.cu`.
const RANGES: usize = 240;
const THREADS: u32 = 512;

/// `Range` of `kernels.cu`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Range {
    to: u64,
    from: u32,
    len: u32,
}

/// The function, three sizes of the grid and of a block, shared memory, the stream, arguments and options.
type Launch = unsafe extern "C" fn(
    usize,
    u32,
    u32,
    u32,
    u32,
    u32,
    u32,
    u32,
    usize,
    *const *const c_void,
    usize,
) -> Code;

/// One GPU.
pub(crate) struct Gpu {
    context: usize,
    /// The kernel `scatter`, or 0 if it is not available.
    scatter: usize,
    push_context: unsafe extern "C" fn(usize) -> Code,
    pop_context: unsafe extern "C" fn(*mut usize) -> Code,
    exchange_mode: unsafe extern "C" fn(*mut i32) -> Code,
    register: unsafe extern "C" fn(*const u8, usize, u32) -> Code,
    unregister: unsafe extern "C" fn(*const u8) -> Code,
    device_pointer: unsafe extern "C" fn(*mut u64, *const u8, u32) -> Code,
    copy: unsafe extern "C" fn(usize, *const u8, usize, usize) -> Code,
    launch: Launch,
    synchronize: unsafe extern "C" fn(usize) -> Code,
}

impl Gpu {
    /// # Safety
    /// `gpu` is a `Gpu` of `tierkeep._device.cuda.driver`.
    pub(crate) unsafe fn of(gpu: &Bound<'_, PyAny>) -> PyResult<Self> {
        /// # Safety
        /// `F` is the type of the driver's function with this name.
        unsafe fn find<F>(gpu: &Bound<'_, PyAny>, name: &str) -> PyResult<F> {
            let address: usize = gpu.call_method1("address_of", (name,))?.extract()?;
            let pointer = std::ptr::with_exposed_provenance::<c_void>(address);
            // SAFETY: the caller's promise. A pointer to a function is as large as any other.
            Ok(unsafe { std::mem::transmute_copy(&pointer) })
        }
        // SAFETY: the fields have the types that cuda.h declares.
        unsafe {
            Ok(Self {
                context: gpu.getattr("context")?.extract()?,
                scatter: gpu.getattr("scatter")?.extract()?,
                push_context: find(gpu, "cuCtxPushCurrent_v2")?,
                pop_context: find(gpu, "cuCtxPopCurrent_v2")?,
                exchange_mode: find(gpu, "cuThreadExchangeStreamCaptureMode")?,
                register: find(gpu, "cuMemHostRegister_v2")?,
                unregister: find(gpu, "cuMemHostUnregister")?,
                device_pointer: find(gpu, "cuMemHostGetDevicePointer_v2")?,
                copy: find(gpu, "cuMemcpyHtoDAsync_v2")?,
                launch: find(gpu, "cuLaunchKernel")?,
                synchronize: find(gpu, "cuStreamSynchronize")?,
            })
        }
    }
}

impl Link for Gpu {
    unsafe fn open(&self, buffer: *const [u8]) -> Result<Box<dyn Channel + '_>> {
        let start = buffer.cast();
        let mut mode = RELAXED;
        let mut on_device = 0;
        // SAFETY: the caller keeps the buffer allocated, and all other pointers are to local variables.
        let is_pinned = unsafe {
            checked((self.push_context)(self.context))?;
            // Otherwise this thread's calls would invalidate a graph that another thread captures.
            (self.exchange_mode)(&raw mut mode);
            let is_pinned = (self.register)(start, buffer.len(), PORTABLE_AND_MAPPED) == 0;
            if is_pinned && self.scatter != 0 {
                (self.device_pointer)(&raw mut on_device, start, 0);
            }
            is_pinned
        };
        Ok(Box::new(Buffer { gpu: self, start, is_pinned, on_device, mode }))
    }
}

/// The buffer of one thread.
struct Buffer<'a> {
    gpu: &'a Gpu,
    start: *const u8,
    is_pinned: bool,
    /// The address at which `scatter` reads the buffer, or 0 if it cannot.
    on_device: u64,
    /// The thread's earlier capture mode.
    mode: i32,
}

impl Buffer<'_> {
    /// # Safety
    /// As [`Channel::send`].
    unsafe fn start(&self, copies: &mut dyn Iterator<Item = DeviceCopy>) -> Result<()> {
        let mut short = Vec::new();
        for DeviceCopy { from, to, len } in copies {
            if len <= SHARED_BYTES_MAX && self.on_device != 0 {
                short.push(Range { to: to as u64, from: from as u32, len: len as u32 });
            } else {
                // SAFETY: the caller's promise.
                checked(unsafe { (self.gpu.copy)(to, self.start.add(from), len, OWN_STREAM) })?;
            }
        }
        for some in short.chunks(RANGES) {
            let mut ranges = [Range::default(); RANGES];
            ranges[..some.len()].copy_from_slice(some);
            let arguments = [(&raw const self.on_device).cast(), ranges.as_ptr().cast()];
            let Gpu { launch, scatter, .. } = *self.gpu;
            let blocks = some.len() as u32;
            // SAFETY: the caller's promise, and these are the kernel's arguments. The driver copies them.
            checked(unsafe {
                launch(scatter, blocks, 1, 1, THREADS, 1, 1, 0, OWN_STREAM, arguments.as_ptr(), 0)
            })?;
        }
        Ok(())
    }
}

impl Channel for Buffer<'_> {
    unsafe fn send(&mut self, copies: &mut dyn Iterator<Item = DeviceCopy>) -> Result<()> {
        // SAFETY: the caller's promise. After an error, earlier copies may be running too.
        unsafe { self.start(copies).and(checked((self.gpu.synchronize)(OWN_STREAM))) }
    }
}

impl Drop for Buffer<'_> {
    fn drop(&mut self) {
        // SAFETY: this undoes `open`, on the same thread.
        unsafe {
            if self.is_pinned {
                (self.gpu.unregister)(self.start);
            }
            (self.gpu.exchange_mode)(&raw mut self.mode);
            (self.gpu.pop_context)(&mut 0);
        }
    }
}

fn checked(code: Code) -> Result<()> {
    if code == 0 {
        return Ok(());
    }
    let why = format!("CUDA's driver returned error {code}. Run `tierkeep doctor --devices`");
    Err(Error::Io { what: "copy tensors to their GPU".into(), source: std::io::Error::other(why) })
}
