//! The parts of stopping a job that Python cannot express.

use std::{
    ffi::{c_int, c_void},
    sync::atomic::{AtomicI32, Ordering},
};

use pyo3::prelude::*;

/// From now on the signal `number` is ignored, unless the process `sender` sends it: then this process exits
/// with 0. Programs that it starts are not affected. The last `sender` counts for all signals.
#[pyfunction]
pub(crate) fn ignore_signal_unless_from(number: c_int, sender: i32) -> PyResult<()> {
    static SENDER: AtomicI32 = AtomicI32::new(0);
    extern "C" fn handle(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
        // SAFETY: with SA_SIGINFO, the kernel passes a valid `info`.
        let info = unsafe { &*info };
        // SAFETY: it reads an integer of an initialised structure.
        if unsafe { info.si_pid() } == SENDER.load(Ordering::Relaxed) {
            // SAFETY: a signal handler may call it.
            unsafe { libc::_exit(0) }
        }
    }
    SENDER.store(sender, Ordering::Relaxed);
    // SAFETY: zeros are a valid `sigaction`, with an empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = handle as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
    // SAFETY: `handle` has the signature for SA_SIGINFO, and Python never unloads an extension.
    match unsafe { libc::sigaction(number, &raw const action, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error().into()),
    }
}
