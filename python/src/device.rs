//! Copies tensors of a device into a slot: passes the core's calls on to `tierkeep._device.Devices`, which
//! uses PyTorch or JAX.
//!
//! # Invariants
//!
//! - This code takes the GIL while the core may hold locks. So no code calls the core while it holds the
//!   GIL, except for calls that take no lock of `SlotPool` or `Persister`.

use std::sync::{Arc, Mutex, PoisonError};

use pyo3::{
    exceptions::{PyException, PyKeyboardInterrupt},
    ffi,
    prelude::*,
};
use tierkeep::{
    Error, Result,
    checkpointer::device::{DeviceCopier, PendingCopy, Placement},
    ids::Step,
    tier::memory::map::Pin,
};

/// Registers slots with CUDA, so that the device can write into them.
#[derive(Debug)]
pub(crate) struct Pins {
    pub(crate) devices: Py<PyAny>,
    /// A device of this process by its name in PyTorch, as in `cuda:0`.
    pub(crate) device: String,
}

impl Pin for Pins {
    fn pin(&self, start: usize, len: usize) -> bool {
        let pinned = Python::try_attach(|py| {
            let devices = self.devices.bind(py);
            let pin = || devices.call_method1("pin", (&self.device, start, len))?.extract();
            pin().unwrap_or_else(|e: PyErr| {
                if e.is_instance_of::<PyKeyboardInterrupt>(py) {
                    // Set the signal again, so that the next check for signals raises it.
                    // SAFETY: it sets a flag.
                    unsafe { ffi::PyErr_SetInterrupt() };
                } else {
                    e.write_unraisable(py, Some(devices));
                }
                true // The slot may be registered. If it is, `unpin` undoes that.
            })
        });
        pinned.unwrap_or(false)
    }

    fn unpin(&self, start: usize) -> bool {
        // Without an interpreter the process is exiting, which ends CUDA too.
        let unpinned = Python::try_attach(|py| {
            let devices = self.devices.bind(py);
            let unpin = || devices.call_method1("unpin", (&self.device, start))?.extract();
            unpin().unwrap_or_else(|e: PyErr| {
                e.write_unraisable(py, Some(devices));
                false
            })
        });
        unpinned.unwrap_or(false)
    }

    fn allows_growth(&self) -> bool {
        true
    }

    fn truncate(&self, start: usize, len: usize) {
        Python::try_attach(|py| {
            // This runs no Python code, so that an exception of a signal handler cannot lose the report.
            let devices = self.devices.bind(py);
            let list = devices.getattr("truncations");
            if let Err(e) = list.and_then(|list| list.call_method1("append", ((start, len),))) {
                e.write_unraisable(py, Some(devices));
            }
        });
    }
}

/// The tensors of one save that are on a device.
pub(crate) struct DeviceTensors {
    pub(crate) devices: Py<PyAny>,
    pub(crate) tensors: Vec<OnDevice>,
    pub(crate) interrupt: InterruptSlot,
    /// For a second save of a step: whether they differ from those of the first.
    pub(crate) has_changed: bool,
}

/// One tensor on a device.
pub(crate) struct OnDevice {
    /// Its index in the tensors of the state. The list is sorted by this index.
    pub(crate) index: usize,
    pub(crate) tensor: Py<PyAny>,
    pub(crate) late: bool,
}

impl DeviceCopier for DeviceTensors {
    fn has_changed(&self) -> bool {
        self.has_changed
    }

    fn begin(
        self: Box<Self>,
        slot: usize,
        len: usize,
        places: &[Placement],
    ) -> Result<Box<dyn PendingCopy>> {
        let Self { devices, tensors, interrupt, .. } = *self;
        let begin = |py: Python<'_>| {
            let mut rows = Vec::with_capacity(places.len());
            for place in places {
                let found = tensors.binary_search_by_key(&place.tensor, |t| t.index);
                let row = found.map(|at| &tensors[at]).map_err(|_| {
                    crate::errors::invalid(py, "a tensor moved to another device during the save")
                })?;
                rows.push((row.tensor.bind(py), place.offset, place.len, row.late));
            }
            let all: Vec<_> = tensors.iter().map(|it| it.tensor.bind(py)).collect();
            Ok(devices
                .bind(py)
                .call_method1("download", (interrupt.step, all, slot, len, rows))?
                .unbind())
        };
        let download = interrupt.attached(begin)?;
        Ok(Box::new(PythonCopy { download, interrupt }))
    }
}

struct PythonCopy {
    download: Py<PyAny>,
    interrupt: InterruptSlot,
}

impl PendingCopy for PythonCopy {
    fn wait(&mut self, upto: usize) -> Result<()> {
        let wait = |py: Python<'_>| self.download.bind(py).call_method1("wait", (upto,)).map(drop);
        self.interrupt.attached(wait)
    }

    fn changed(&mut self) -> Result<Option<usize>> {
        self.interrupt.attached(|py| self.download.bind(py).call_method0("changed")?.extract())
    }
}

/// Stores what Python raised during a save and what is not an error of the save: Ctrl-C, or `sys.exit` in
/// a signal handler. The save then ends, and its caller raises the exception.
#[derive(Clone)]
pub(crate) struct InterruptSlot {
    pub(crate) step: u64,
    pub(crate) raised: Arc<Mutex<Option<PyErr>>>,
}

impl InterruptSlot {
    fn attached<T>(&self, work: impl FnOnce(Python<'_>) -> PyResult<T>) -> Result<T> {
        let failed = |why: String| Error::Io {
            what: "copy tensors from their device".into(),
            source: std::io::Error::other(why),
        };
        let done = Python::try_attach(|py| {
            work(py).map_err(|e| {
                if e.is_instance_of::<PyException>(py) {
                    return failed(e.value(py).to_string());
                }
                let mut raised = self.raised.lock().unwrap_or_else(PoisonError::into_inner);
                *raised = Some(e);
                Error::Skipped { step: Step(self.step), why: "the save was interrupted".into() }
            })
        });
        done.unwrap_or_else(|| Err(failed("the Python interpreter is shutting down".into())))
    }
}
