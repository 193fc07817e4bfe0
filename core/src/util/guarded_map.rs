//! A map of a file that another process may truncate.
//!
//! A load behind the end of a mapped file raises SIGBUS. For these maps, a handler replaces the whole map
//! with zeros and lets the load continue. The reader's checksum then fails, and it reads the same bytes with
//! a system call, which returns the real error.
//!
//! # Invariants
//!
//! - The handler is installed only while such a map exists.
//! - Every other SIGBUS reaches the handler that the process had before.
//! - The handler takes no lock and allocates nothing.

use std::{
    fs::File,
    ops::Range,
    ptr::{null, null_mut},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use super::huge_pages::AlignedMap;

/// Locked by the thread that has the map. There is one at a time, because one restore uses all its cores.
static OWNER: Mutex<()> = Mutex::new(());
static START: AtomicUsize = AtomicUsize::new(0);
static LEN: AtomicUsize = AtomicUsize::new(0);
// SAFETY: zeros are a valid `sigaction`: the default action.
static mut PREVIOUS: libc::sigaction = unsafe { std::mem::zeroed() };

/// A read-only map whose bytes may change, or turn into zeros, at any time.
pub(crate) struct GuardedMap {
    map: AlignedMap,
    _owner: std::sync::MutexGuard<'static, ()>,
}

impl GuardedMap {
    /// Maps the first `len` bytes. `None` if the system refuses, or another thread has such a map.
    pub(crate) fn new(file: &File, len: u64) -> Option<Self> {
        let (_owner, map) = (OWNER.try_lock().ok()?, AlignedMap::new(file, len)?);
        // SAFETY: the lock's owner is the only writer of `PREVIOUS`, and writes it before the handler runs.
        unsafe {
            // Ours is still installed if another library has saved it and put it back later.
            if current().sa_sigaction != handler() {
                PREVIOUS = current();
                let ours = libc::sigaction {
                    sa_sigaction: handler(),
                    sa_flags: libc::SA_SIGINFO,
                    ..std::mem::zeroed()
                };
                if libc::sigaction(libc::SIGBUS, &raw const ours, null_mut()) != 0 {
                    return None;
                }
            }
        }
        START.store(map.addresses.start, SeqCst);
        LEN.store(map.addresses.len(), SeqCst);
        Some(Self { map, _owner })
    }

    pub(crate) fn as_ptr(&self) -> *const u8 {
        self.map.addresses.start as _
    }

    /// Unmaps the pages of a range that has been read, so that they do not count as this process's memory.
    pub(crate) fn release(&self, range: Range<usize>) {
        self.map.advise(range, libc::MADV_DONTNEED);
    }
}

impl Drop for GuardedMap {
    fn drop(&mut self) {
        LEN.store(0, SeqCst);
        if current().sa_sigaction == handler() {
            // SAFETY: `PREVIOUS` is an action that the kernel has returned.
            unsafe { libc::sigaction(libc::SIGBUS, &raw const PREVIOUS, null_mut()) };
        }
    }
}

fn current() -> libc::sigaction {
    // SAFETY: zeros are a valid `sigaction`, and the call only writes to it.
    unsafe {
        let mut action = std::mem::zeroed();
        libc::sigaction(libc::SIGBUS, null(), &raw mut action);
        action
    }
}

fn handler() -> usize {
    on_sigbus as *const () as usize
}

extern "C" fn on_sigbus(signal: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    let (start, len) = (START.load(SeqCst), LEN.load(SeqCst));
    let zeros = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
    // SAFETY: the kernel passes a valid `info`. A thread that faults inside the map borrows it, so the
    // addresses are still ours. All three functions are plain system calls.
    unsafe {
        let is_fault = (libc::BUS_ADRALN..=libc::BUS_MCEERR_AR).contains(&(*info).si_code);
        let is_ours = is_fault && ((*info).si_addr() as usize).wrapping_sub(start) < len;
        if is_ours && libc::mmap(start as _, len, libc::PROT_READ, zeros, -1, 0) != libc::MAP_FAILED
        {
            return;
        }
        // After the return, a fault repeats by itself.
        libc::sigaction(signal, &raw const PREVIOUS, null_mut());
        if !is_fault {
            libc::raise(signal);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::{fs::FileExt, process::ExitStatusExt};

    use super::*;

    fn mapped() -> (File, GuardedMap) {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[7], 0).unwrap();
        let map = std::iter::repeat_with(|| GuardedMap::new(&file, 1)).flatten().next().unwrap();
        (file, map)
    }

    #[test]
    fn a_truncated_file_reads_as_zeros_through_the_map() {
        let (file, map) = mapped();
        // SAFETY: the map has one byte.
        let load = || unsafe { map.as_ptr().read_volatile() };
        assert_eq!(load(), 7);
        file.set_len(0).unwrap();
        assert_eq!(load(), 0);
        drop(map);
        let _idle = OWNER.lock().unwrap();
        assert_ne!(current().sa_sigaction, handler());
    }

    #[test]
    fn sigbus_in_another_map_still_ends_the_process() {
        let (file, _map) = mapped();
        let (other, mut status) = (memmap2::MmapRaw::map_raw(&file).unwrap(), 0);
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
        assert_eq!(std::process::ExitStatus::from_raw(status).signal(), Some(libc::SIGBUS));
    }
}
