//! The parts of stopping a job that Python cannot express.

use std::{
    ffi::{c_int, c_void},
    sync::atomic::{AtomicI32, AtomicU32, AtomicUsize, Ordering},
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

/// From now on, each SIGTERM also writes a byte to `pipe`, which must not block. That happens at once, while
/// Python runs its handler only when the main thread returns from native code. It lasts until the next call
/// of `signal.signal` for SIGTERM.
#[pyfunction]
pub(crate) fn report_sigterm(pipe: c_int) -> PyResult<()> {
    static PIPE: AtomicI32 = AtomicI32::new(-1);
    /// A forked child inherits the handler and the pipe.
    static PID: AtomicU32 = AtomicU32::new(0);
    static OF_PYTHON: AtomicUsize = AtomicUsize::new(0);
    extern "C" fn handle(number: c_int) {
        // SAFETY: a signal handler may call these, and `OF_PYTHON` is the address of such a handler.
        unsafe {
            let errno = *libc::__errno_location();
            if PID.load(Ordering::Relaxed) == std::process::id() {
                libc::write(PIPE.load(Ordering::Relaxed), b"T".as_ptr().cast(), 1);
            }
            *libc::__errno_location() = errno;
            let of_python = OF_PYTHON.load(Ordering::Relaxed);
            std::mem::transmute::<usize, extern "C" fn(c_int)>(of_python)(number);
        }
    }
    PIPE.store(pipe, Ordering::Relaxed);
    PID.store(std::process::id(), Ordering::Relaxed);
    // SAFETY: zeros are a valid `sigaction`.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: it only fills `action`.
    unsafe { libc::sigaction(libc::SIGTERM, std::ptr::null(), &raw mut action) };
    let own = handle as *const () as usize;
    let is_plain_handler = ![libc::SIG_DFL, libc::SIG_IGN, own].contains(&action.sa_sigaction)
        && action.sa_flags & libc::SA_SIGINFO == 0;
    // A second handler may call this one, and the two would then call each other for ever.
    let first = OF_PYTHON.load(Ordering::Relaxed);
    if !is_plain_handler || (first != 0 && first != action.sa_sigaction) {
        return Ok(());
    }
    OF_PYTHON.store(action.sa_sigaction, Ordering::Relaxed);
    action.sa_sigaction = own;
    // SAFETY: `handle` has the signature of a plain handler, and Python never unloads an extension.
    match unsafe { libc::sigaction(libc::SIGTERM, &raw const action, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error().into()),
    }
}

/// Ends this process as the signal would without any handler. Any thread may call this.
#[pyfunction]
pub(crate) fn end_by_signal(number: c_int) {
    // SAFETY: none of these calls accesses memory of this process.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
        libc::_exit(128 + number) // The kernel drops the signal of a container's first process.
    }
}

/// Makes this process exit with 1 if it would exit with 0. Nothing undoes that.
#[pyfunction]
pub(crate) fn fail_at_exit() {
    /// The process that has asked, because a forked child inherits the handler.
    static PID: AtomicU32 = AtomicU32::new(0);
    extern "C" fn replace(status: c_int, _: *mut c_void) {
        if status != 0 || PID.load(Ordering::Relaxed) != std::process::id() {
            return;
        }
        if cfg!(target_env = "gnu") {
            // SAFETY: glibc lets a handler call it. It then runs the other handlers and flushes the streams.
            unsafe { libc::exit(1) }
        }
        // SAFETY: null stands for all streams.
        unsafe { libc::fflush(std::ptr::null_mut()) };
        // SAFETY: an exit handler may call it.
        unsafe { libc::_exit(1) }
    }
    if PID.swap(std::process::id(), Ordering::Relaxed) != 0 {
        return;
    }
    #[cfg(target_env = "gnu")]
    {
        unsafe extern "C" {
            fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
        }
        // SAFETY: Python never unloads an extension.
        unsafe { on_exit(replace, std::ptr::null_mut()) };
    }
    #[cfg(not(target_env = "gnu"))]
    {
        // Only glibc passes the status.
        extern "C" fn replace_any() {
            replace(0, std::ptr::null_mut());
        }
        // SAFETY: Python never unloads an extension.
        unsafe { libc::atexit(replace_any) };
    }
}

/// For benchmarks, before the first copy: chooses the copy kernel. False if this processor lacks it.
#[pyfunction(name = "_force_kernel")]
pub(crate) fn force_kernel(name: &str) -> bool {
    tierkeep_kernels::fused::force_kernel(name)
}
