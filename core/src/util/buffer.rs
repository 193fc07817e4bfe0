//! Memory for O_DIRECT: address and length are multiples of 4096 bytes.
//!
//! The kernel also copies to and from such memory at full speed. A large `Vec` begins 16 bytes after a
//! page border, because the allocator puts its header there. Copying a page of a file to such an address
//! took twice the time on an AMD EPYC (`rep movsb` through a socket, 1.6 instead of 2.9 GB/s). 64 bytes
//! after a border are as fast as 0.
//!
//! A large buffer asks for huge pages. A disk takes a limited number of memory segments in one request, so
//! the kernel splits a direct read into scattered pages of 4 KiB. Four threads read 1 GB from a virtio disk
//! in 0.40 s into huge pages, and in 1.24 s into small ones (medians of 4, in turns).

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};

use memmap2::{Advice, MmapMut};

use super::huge_pages::HUGE_PAGE;

/// The alignment that O_DIRECT needs for addresses, offsets and lengths, on every file system that we
/// know.
pub(crate) const ALIGN: usize = 4096;

/// `len` rounded up to [`ALIGN`].
#[must_use]
pub fn padded(len: usize) -> usize {
    len.next_multiple_of(ALIGN)
}

/// A buffer of zeros with an aligned address and an aligned length.
#[derive(Debug)]
pub struct AlignedBuf {
    ptr: *mut u8,
    len: usize,
    /// The map that `ptr` points into. `None`: the memory comes from the allocator.
    map: Option<MmapMut>,
}

// SAFETY: only this value owns the buffer, like a `Vec`.
unsafe impl Send for AlignedBuf {}
// SAFETY: shared access only reads.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// A buffer of at least `len` bytes, and at least one block of [`ALIGN`].
    #[must_use]
    pub fn new(len: usize) -> Self {
        let len = padded(len.max(1));
        if len >= HUGE_PAGE
            && let Some(buffer) = Self::in_huge_pages(len)
        {
            return buffer;
        }
        let layout = Self::layout(len);
        // SAFETY: the layout has a length above zero.
        let ptr = unsafe { alloc_zeroed(layout) };
        if ptr.is_null() {
            handle_alloc_error(layout);
        }
        Self { ptr, len, map: None }
    }

    /// A map of its own, because memory that the allocator has used before keeps its small pages.
    fn in_huge_pages(len: usize) -> Option<Self> {
        let mut map = MmapMut::map_anon(len.checked_add(HUGE_PAGE)?).ok()?;
        let skipped = map.as_ptr().align_offset(HUGE_PAGE);
        // A kernel without huge pages refuses, and small pages work too.
        let _ = map.advise_range(Advice::HugePage, skipped, len);
        Some(Self { ptr: map[skipped..][..len].as_mut_ptr(), len, map: Some(map) })
    }

    /// Grows the buffer to at least `len` bytes. If it grows, its content is lost.
    pub fn ensure(&mut self, len: usize) {
        if self.len < len {
            *self = Self::new(len);
        }
    }

    fn layout(len: usize) -> Layout {
        match Layout::from_size_align(len, ALIGN) {
            Ok(layout) => layout,
            // The length of a buffer is limited by CHUNK_BYTES_MAX, so this is a bug.
            Err(_) => panic!("cannot allocate a buffer of {len} bytes"),
        }
    }
}

impl std::ops::Deref for AlignedBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `ptr` is valid for `len` initialised bytes while `self` exists.
        unsafe { std::slice::from_raw_parts(self.ptr, self.len) }
    }
}

impl std::ops::DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and `&mut self` makes this the only access.
        unsafe { std::slice::from_raw_parts_mut(self.ptr, self.len) }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if self.map.is_none() {
            // SAFETY: `new` allocated it with this layout, and it is freed once.
            unsafe { dealloc(self.ptr, Self::layout(self.len)) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_zeroed_and_large_ones_are_huge_page_aligned() {
        for len in [0, 1, HUGE_PAGE - ALIGN, HUGE_PAGE, 2 * HUGE_PAGE + 1] {
            let mut buffer = AlignedBuf::new(1);
            buffer.ensure(len);
            assert_eq!(buffer.len(), padded(len.max(1)));
            let border = if len < HUGE_PAGE { ALIGN } else { HUGE_PAGE };
            assert!(buffer.as_ptr().addr().is_multiple_of(border), "{len} bytes");
            assert!(buffer.iter().all(|byte| *byte == 0));
            buffer.fill(1);
        }
    }
}
