//! Access to a mapped file that another user may truncate.
//!
//! Touching a page beyond the end of such a file raises SIGBUS. Inside [`guarded`], the handler sets a flag
//! and maps an anonymous page there, so that the access completes. The caller then discards the map.
//!
//! # Invariants
//!
//! - The flag is set before a page is replaced. If it is clear after an access, the access reached the file.
//! - Any other SIGBUS has the effect that it had without this handler.

use std::{
    cell::Cell,
    ops::Range,
    ptr,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering, fence},
    },
};

use libc::{SIGBUS, c_int, c_void, sigaction, siginfo_t};

thread_local! {
    /// The start and the end of the bytes that this thread accesses, and their flag.
    static GUARDED: Cell<Option<(usize, usize, *const AtomicBool)>> = const { Cell::new(None) };
}

/// The earlier action for SIGBUS, and the size of a page.
static EARLIER: OnceLock<(sigaction, usize)> = OnceLock::new();

/// Installs the handler at the first call. Returns false if the program has replaced it since.
pub(crate) fn install() -> bool {
    let handler = on_sigbus as *const () as usize;
    // SAFETY: zeros are a valid `sigaction`, the pointers are valid, and the handler fits `SA_SIGINFO`.
    unsafe {
        let mut action: sigaction = std::mem::zeroed();
        EARLIER.get_or_init(|| {
            let mut earlier = action;
            (action.sa_sigaction, action.sa_flags) = (handler, libc::SA_SIGINFO | libc::SA_ONSTACK);
            sigaction(SIGBUS, &action, &mut earlier);
            (earlier, libc::sysconf(libc::_SC_PAGESIZE) as usize)
        });
        sigaction(SIGBUS, ptr::null(), &mut action) == 0 && action.sa_sigaction == handler
    }
}

/// Calls `access` with `bytes`, which are part of a mapped file. Returns `None` if any page of that map was
/// replaced, now or earlier. `is_detached` records that. [`install`] must have returned true.
pub(crate) fn guarded<T>(
    bytes: &mut [u8],
    is_detached: &AtomicBool,
    access: impl FnOnce(&mut [u8]) -> T,
) -> Option<T> {
    let start = bytes.as_mut_ptr() as usize;
    guarded_range(start..start + bytes.len(), is_detached, || access(std::hint::black_box(bytes)))
}

/// As [`guarded`], for any access to these addresses of a mapped file.
pub(crate) fn guarded_range<T>(
    addresses: Range<usize>,
    is_detached: &AtomicBool,
    access: impl FnOnce() -> T,
) -> Option<T> {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            GUARDED.set(None);
        }
    }
    let _reset = Reset;
    GUARDED.set(Some((addresses.start, addresses.end, is_detached)));
    fence(Ordering::SeqCst);
    // The compiler must not move the access out from between the fences.
    let result = std::hint::black_box(std::hint::black_box(access)());
    fence(Ordering::SeqCst);
    (!is_detached.load(Ordering::SeqCst)).then_some(result)
}

extern "C" fn on_sigbus(_: c_int, info: *mut siginfo_t, _: *mut c_void) {
    let Some((earlier, page)) = EARLIER.get() else { return };
    // SAFETY: the kernel passes a valid `info`. The flag lives while `GUARDED` is set. The replaced page is
    // part of the guarded map, whose owner unmaps it.
    unsafe {
        let address = (*info).si_addr() as usize;
        let is_fault = (*info).si_code > 0;
        if let Some((start, end, is_detached)) = GUARDED.get()
            && is_fault
            && (start..end).contains(&address)
        {
            (*is_detached).store(true, Ordering::SeqCst);
            let at = (address - address % page) as *mut c_void;
            let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
            if libc::mmap(at, *page, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) == at {
                return;
            }
        }
        // A fault happens again after this handler returns. A signal from a process does not.
        sigaction(SIGBUS, earlier, ptr::null_mut());
        if !is_fault {
            libc::raise(SIGBUS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_or_writing_a_truncated_map_fails_and_so_does_every_later_access() {
        assert!(install());
        let accesses: [fn(&mut [u8]); 2] =
            [|bytes| bytes.fill(7), |bytes| _ = std::hint::black_box(crc32fast::hash(bytes))];
        for access in accesses {
            let file = tempfile::tempfile().unwrap();
            let is_detached = AtomicBool::new(false);
            file.set_len(1 << 18).unwrap();
            // SAFETY: every access is guarded.
            let mut map = unsafe { memmap2::MmapMut::map_mut(&file) }.unwrap();
            assert!(guarded(&mut map, &is_detached, access).is_some());
            for len in [100, 1 << 18] {
                file.set_len(len).unwrap();
                assert!(guarded(&mut map, &is_detached, access).is_none());
            }
        }
    }

    #[test]
    fn sigbus_outside_checkpoint_memory_still_kills_the_process() {
        assert!(install());
        let file = tempfile::tempfile().unwrap();
        file.set_len(1).unwrap();
        let other = memmap2::MmapRaw::map_raw(&file).unwrap();
        let mut status = 0;
        file.set_len(0).unwrap();
        // SAFETY: the child makes only system calls and one load.
        unsafe {
            let child = libc::fork();
            if child == 0 {
                libc::prctl(libc::PR_SET_DUMPABLE, 0);
                libc::_exit(other.as_ptr().read_volatile().into());
            }
            libc::waitpid(child, &raw mut status, 0);
        }
        assert_eq!(libc::WTERMSIG(status), SIGBUS);
    }
}
