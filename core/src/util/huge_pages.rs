//! Huge pages for files on tmpfs, and maps that can use them.
//!
//! With pages of 4 KiB, a new process spends as long on a slot's page tables as on its bytes. Most systems
//! mount `/dev/shm` without huge pages, but since Linux 6.1 a process can ask for them with `MADV_COLLAPSE`.
//! An administrator forbids that with `deny` in `/sys/kernel/mm/transparent_hugepage/shmem_enabled`.

use std::{fs::File, io, ops::Range, os::fd::AsRawFd, os::unix::fs::MetadataExt, ptr::null_mut};

use rustix::fs::{FallocateFlags, fallocate};

use super::sys::page_bytes;

/// The size of a huge page if ordinary pages have 4 KiB, and a multiple of every ordinary page size.
pub(crate) const HUGE_PAGE: usize = 2 << 20;

const MADV_COLLAPSE: libc::c_int = 25;

/// For smaller files, the time of the page tables does not matter.
const FILE_BYTES_MIN: u64 = 32 << 20;

/// A shared map of a file, at an address where the kernel can map huge pages with one entry each. At other
/// addresses each takes 512 entries, and a copy into them can be slower than one into ordinary pages.
///
/// A forked child, such as a data loader, does not inherit it, and so does not keep the file's memory.
#[derive(Debug)]
pub(crate) struct AlignedMap {
    reserved: Range<usize>,
    pub(crate) addresses: Range<usize>,
}

impl AlignedMap {
    /// Maps the first `len` bytes for reading. `None` if the system refuses.
    pub(crate) fn new(file: &File, len: u64) -> Option<Self> {
        Self::with_protection(file, usize::try_from(len).ok()?, libc::PROT_READ).ok()
    }

    pub(crate) fn writable(file: &File, len: usize) -> io::Result<Self> {
        Self::with_protection(file, len, libc::PROT_READ | libc::PROT_WRITE)
    }

    fn with_protection(file: &File, len: usize, protection: libc::c_int) -> io::Result<Self> {
        let room = len.saturating_add(HUGE_PAGE);
        let anonymous = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: the kernel chooses unused addresses.
        let base = unsafe { libc::mmap(null_mut(), room, libc::PROT_NONE, anonymous, -1, 0) };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let base = base as usize;
        let start = base.next_multiple_of(HUGE_PAGE);
        let map = Self { reserved: base..base + room, addresses: start..start + len };
        let flags = libc::MAP_SHARED | libc::MAP_FIXED;
        // SAFETY: this replaces only addresses that were reserved above.
        let at = unsafe { libc::mmap(start as _, len, protection, flags, file.as_raw_fd(), 0) };
        if at == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        map.advise(0..len, libc::MADV_DONTFORK)?;
        Ok(map)
    }

    pub(crate) fn as_mut_ptr(&self) -> *mut u8 {
        self.addresses.start as *mut u8
    }

    pub(crate) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Maps a range of pages for writing, so that later stores cause no page fault. Pages without memory get
    /// it. Kernels before 5.14 return `EINVAL`. Then this function touches every page with an atomic add of
    /// zero, which changes no byte.
    pub(crate) fn populate(&self, offset: usize, len: usize) -> io::Result<()> {
        // Each call holds the lock of the address space, so other threads cannot allocate memory meanwhile.
        const CALL_BYTES: usize = 2 << 20;
        let advise = |at: usize| {
            self.advise(at..(at + CALL_BYTES).min(offset + len), libc::MADV_POPULATE_WRITE)
        };
        match (offset..offset + len).step_by(CALL_BYTES).try_for_each(advise) {
            Err(e)
                if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS | libc::EPERM)) =>
            {
                assert!(offset + len <= self.len(), "{offset}+{len} of {}", self.len());
                for at in (offset..offset + len).step_by(4096) {
                    // SAFETY: `at` is inside the map, which is writable. The atomic add of zero changes no
                    // byte, even if another process has mapped the same page.
                    unsafe {
                        (*self.as_mut_ptr().add(at).cast::<std::sync::atomic::AtomicU8>())
                            .fetch_add(0, std::sync::atomic::Ordering::Relaxed)
                    };
                }
                Ok(())
            }
            other => other,
        }
    }

    /// The advice also covers the rest of the pages in which `range` begins and ends.
    pub(crate) fn advise(&self, range: Range<usize>, advice: libc::c_int) -> io::Result<()> {
        assert!(range.end <= self.len());
        let start = range.start - range.start % page_bytes() as usize;
        // SAFETY: the range is inside this map, and no advice that is used here changes the file's bytes.
        match unsafe {
            libc::madvise(self.as_mut_ptr().add(start).cast(), range.end - start, advice)
        } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for AlignedMap {
    fn drop(&mut self) {
        // SAFETY: these addresses are ours, and no reference to them exists.
        unsafe { libc::munmap(self.reserved.start as _, self.reserved.len()) };
    }
}

/// Allocates huge pages for a range inside a file that has no pages from there on. Returns false if the
/// kernel gave fewer than that: asking again would only make it compact memory in vain. The caller allocates
/// the rest in either case.
pub(crate) fn allocate(file: &File, range: Range<u64>) -> bool {
    let huge = HUGE_PAGE as u64;
    let start = range.start.next_multiple_of(huge);
    let end = range.end / huge * huge;
    let is_new =
        |meta: std::fs::Metadata| meta.len() >= FILE_BYTES_MIN && meta.blocks() * 512 <= start;
    if page_bytes() != 4096
        || start >= end
        || !file.metadata().is_ok_and(is_new)
        || !rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type == libc::TMPFS_MAGIC)
    {
        return false;
    }
    // The kernel collapses only ranges that have a page. It takes the huge page from that page's NUMA node.
    let seed = |at| fallocate(file, FallocateFlags::KEEP_SIZE, at, 1).is_ok();
    let Some(map) = AlignedMap::new(file, end) else { return false };
    (start..end).step_by(HUGE_PAGE).all(seed)
        && map.advise(start as usize..end as usize, MADV_COLLAPSE).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn allocating_huge_pages_for_a_file_keeps_its_length_and_existing_bytes() {
        let _reserved = crate::testing::folders::reserve_shared_memory().unwrap();
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        let len = FILE_BYTES_MIN + 5000;
        file.set_len(len).unwrap();
        file.write_all_at(b"kept", 0).unwrap();
        assert!(!allocate(&file, 0..len), "collapsing would copy the pages that exist");
        let is_granted = allocate(&file, 4..len);
        let meta = file.metadata().unwrap();
        let mut first = [0; 4];
        file.read_exact_at(&mut first, 0).unwrap();
        assert_eq!((&first, meta.len()), (b"kept", len));
        let least = if is_granted { FILE_BYTES_MIN - HUGE_PAGE as u64 } else { 0 };
        assert!((least..=FILE_BYTES_MIN).contains(&(meta.blocks() * 512)));
    }
}
