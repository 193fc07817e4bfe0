//! The memory map through which a process fills a slot, with all pages allocated.
//!
//! The slot's owner may be another process: with an agent, the trainer receives the slot's descriptor over a
//! socket and maps it, and the agent itself touches a map only through [`SlotMap::fill`].
//!
//! # Invariants
//!
//! - All bytes that may be stored to have pages, so that no store faults or finds tmpfs full.
//! - The map is unpinned before it is unmapped.

use std::fmt::Debug;
use std::{
    fs::File,
    mem::ManuallyDrop,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use super::pages::{PIECE_BYTES, check_open};
use crate::{
    error::{Context, Result},
    util::{buffer::padded, huge_pages::AlignedMap, mount::is_in_memory, notify::locked, sigbus},
};

/// A map reserves addresses for this many bytes and an eighth more than its file has, so that it can grow.
const SPARE_BYTES: usize = 4 << 20;

/// Whether the slot is pinned for a device.
#[derive(Debug, Default)]
enum PinState {
    #[default]
    Unasked,
    /// The device refused. Copies work without pinning, so it is not asked again.
    Refused,
    Pinned(Arc<dyn Pin>),
}

/// The memory map of one slot file.
#[derive(Debug)]
pub(crate) struct SlotMap {
    file: Arc<File>,
    map: ManuallyDrop<AlignedMap>,
    /// The file's last known length, rounded up to whole pages.
    len: AtomicUsize,
    /// The largest `len` so far.
    capacity: AtomicUsize,
    known: Mutex<PinState>,
    /// Set if some pages of the map no longer belong to the file (`util::sigbus`).
    is_detached: AtomicBool,
    /// The pages of a file on disk are neither populated nor pinned: the kernel must be able to evict them.
    is_in_memory: bool,
}

impl Drop for SlotMap {
    fn drop(&mut self) {
        if let PinState::Pinned(pin) = std::mem::take(&mut *locked(&self.known))
            && !pin.unpin(self.map.as_mut_ptr() as usize)
        {
            tracing::info!(
                "a checkpoint's RAM buffer stays mapped because a device may still use it"
            );
            return;
        }
        // SAFETY: `drop` runs once, and nothing uses the map after it.
        unsafe { ManuallyDrop::drop(&mut self.map) };
    }
}

impl SlotMap {
    /// Maps the first `len` bytes of a file that is at least that long.
    ///
    /// # Errors
    /// Those of the system calls.
    pub(crate) fn new(file: Arc<File>, len: u64) -> Result<Self> {
        let capacity = padded(usize::try_from(len.max(1)).unwrap_or(usize::MAX));
        let reserved = capacity.saturating_add(padded(capacity / 8) + SPARE_BYTES);
        let map = AlignedMap::writable(&file, reserved);
        let map = map.with_context(|| "map a checkpoint's shared memory file".into())?;
        // Ask for huge pages. Most kernels do not grant them for tmpfs, which does no harm.
        let is_in_memory = is_in_memory(&file);
        if is_in_memory {
            let _ = map.advise(0..reserved, libc::MADV_HUGEPAGE);
        }
        let len = capacity.into();
        let capacity = capacity.into();
        Ok(Self {
            file,
            map: ManuallyDrop::new(map),
            len,
            capacity,
            known: Mutex::default(),
            is_detached: false.into(),
            is_in_memory,
        })
    }

    /// The mapped file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Whether this map can follow if its file grows to `len` bytes.
    pub(super) fn can_grow_to(&self, len: u64) -> bool {
        let is_fixed =
            || matches!(&*locked(&self.known), PinState::Pinned(pin) if !pin.allows_growth());
        len <= self.map.len() as u64 && !is_fixed()
    }

    /// Follows the file, which has `len` bytes now. Returns false if this map cannot grow that far.
    pub(crate) fn resize(&self, len: u64) -> Result<bool> {
        let before = self.len.load(Ordering::Acquire);
        let after = padded(usize::try_from(len.max(1)).unwrap_or(usize::MAX));
        if after > before {
            if !self.can_grow_to(len) {
                return Ok(false);
            }
            self.map
                .populate(before, after - before)
                .with_context(|| "allocate the pages of a checkpoint's shared memory".into())?;
            self.capacity.fetch_max(after, Ordering::AcqRel);
        } else if after < before
            && let PinState::Pinned(pin) = &*locked(&self.known)
        {
            pin.truncate(self.map.as_mut_ptr() as usize, after);
        }
        self.len.store(after, Ordering::Release);
        Ok(true)
    }

    /// Maps every page, so that no store into the slot faults. Calls `go_on` before each piece,
    /// and stops if it returns false.
    ///
    /// # Errors
    /// tmpfs is full, or [`Fenced`](crate::error::Error::Fenced) if `go_on` returned false.
    pub(crate) fn populate(&self, go_on: &dyn Fn() -> bool) -> Result<()> {
        if !self.is_in_memory {
            return Ok(());
        }
        let piece = usize::try_from(PIECE_BYTES).unwrap_or(usize::MAX);
        for offset in (0..self.capacity()).step_by(piece) {
            check_open(go_on())?;
            loop {
                let here = self.mapped()?;
                if here <= offset {
                    return Ok(());
                }
                let len = (here - offset).min(piece);
                match self.map.populate(offset, len) {
                    // The file was shortened meanwhile, for the next payload.
                    Err(e) if e.raw_os_error() == Some(libc::EFAULT) && self.mapped()? < here => {}
                    other => {
                        break other.with_context(|| {
                            "allocate the pages of a checkpoint's shared memory".into()
                        })?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Bytes of the map that are inside the file now. A file that was shortened has no pages behind its end.
    fn mapped(&self) -> Result<usize> {
        let len = self
            .file
            .metadata()
            .with_context(|| "get the size of a checkpoint's shared memory file".into())?
            .len();
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        Ok(padded(len.max(1)).min(self.capacity()))
    }

    /// Pins the map for a device, once. All its pages must be mapped.
    pub(crate) fn pin(&self, pin: &Arc<dyn Pin>) -> Result<()> {
        let mut known = locked(&self.known);
        if self.is_in_memory && matches!(*known, PinState::Unasked) {
            let len = self.mapped()?;
            *known = if pin.pin(self.map.as_mut_ptr() as usize, len) {
                PinState::Pinned(pin.clone())
            } else {
                PinState::Refused
            };
        }
        Ok(())
    }

    /// The address of the slot's first byte.
    #[must_use]
    pub(crate) fn as_mut_ptr(&self) -> *mut u8 {
        self.map.as_mut_ptr()
    }

    /// How many bytes may be stored to.
    #[must_use]
    pub(crate) fn capacity(&self) -> usize {
        self.capacity.load(Ordering::Acquire)
    }

    /// Whether [`fill`](Self::fill) may be used.
    pub(crate) fn can_fill(&self) -> bool {
        !self.is_detached() && sigbus::install()
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::SeqCst)
    }

    /// Lets `access` write and read `len` bytes at `at`. Returns `None` if the file was truncated, or if
    /// tmpfs is full.
    pub(crate) fn fill<T>(
        &self,
        at: u64,
        len: usize,
        access: impl FnOnce(&mut [u8]) -> T,
    ) -> Option<T> {
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        assert!(at.saturating_add(len) <= self.capacity(), "{at}+{len} of {}", self.capacity());
        // SAFETY: the range is inside the map. No other reference to it exists, because each chunk is
        // received by one call at a time, and readers cannot find a slot that is being filled.
        let bytes = unsafe { std::slice::from_raw_parts_mut(self.map.as_mut_ptr().add(at), len) };
        sigbus::guarded(bytes, &self.is_detached, access)
    }

    /// The first `len` bytes, rounded up to whole pages.
    pub(crate) fn bytes(&self, len: usize) -> &[u8] {
        assert!(padded(len) <= self.capacity(), "{len} bytes of {}", self.capacity());
        // SAFETY: the first `capacity` bytes of the map are inside the file. Nobody stores to a slot that
        // holds a checkpoint, except repairs, and readers check the bytes that those write. A thread that
        // fills a slot uses its own pointer.
        unsafe { std::slice::from_raw_parts(self.map.as_mut_ptr(), padded(len)) }
    }
}

/// Pins memory for a device's DMA, and unpins it.
///
/// Any thread may call this, while it holds locks of the core. If an implementation needs a lock of its own,
/// such as Python's, its users must never call the core while they hold that lock.
pub trait Pin: Send + Sync + Debug {
    /// Pins `len` bytes from `start`. Returns false if the device cannot do that. Copies then still work, but
    /// take longer; the implementation reports that.
    fn pin(&self, start: usize, len: usize) -> bool;
    /// Unpins the memory at `start`, which is about to be unmapped. Returns false if the device may still
    /// use the memory. The caller then keeps it mapped, because the device could otherwise write to a
    /// later map at the same address.
    fn unpin(&self, start: usize) -> bool;
    /// True if the device can fill a slot that has grown since it was pinned.
    fn allows_growth(&self) -> bool {
        false
    }
    /// Reports that the pinned pages after the first `len` bytes have left the slot. If it grows again, it
    /// has other pages there.
    fn truncate(&self, _start: usize, _len: usize) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::huge_pages::HUGE_PAGE;

    #[test]
    fn map_of_a_slot_begins_at_a_huge_page() {
        let file = Arc::new(tempfile::tempfile_in("/dev/shm").unwrap());
        for len in [1, 5000, 100_000] {
            file.set_len(len).unwrap();
            let map = SlotMap::new(file.clone(), len).unwrap();
            assert_eq!(map.as_mut_ptr().align_offset(HUGE_PAGE), 0);
        }
    }
}
