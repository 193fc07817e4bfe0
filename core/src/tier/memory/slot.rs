//! One slot: a file on tmpfs that holds one payload.
//!
//! # Invariants
//!
//! - The file shrinks only if no other process has it open. Otherwise the slot cannot be used for the shorter
//!   length, and the pool creates another one.
//! - If another process may truncate the slot, this process never loads or stores its bytes through a memory
//!   map. It uses system calls, which fail at the end of the file.

use std::{
    fs::{File, OpenOptions},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use super::{
    budget::Budget,
    map::SlotMap,
    numa::Placement,
    overflow::{self, remove},
    pages::{self, Content},
};
use crate::{
    error::{Context, Error, Result},
    format::chunk::CHUNK_BYTES,
    tier::{Created, Payload, Source},
    util::{
        buffer::{AlignedBuf, padded},
        files::move_file,
        notify::locked,
        sys,
    },
};

/// Bytes to read at a time from a slot that this process has not mapped.
const READ_BYTES: u64 = 512 << 10;

/// One slot file.
#[derive(Debug)]
pub struct Slot {
    file: Arc<File>,
    /// `None` if another process fills the slot.
    map: Option<Arc<SlotMap>>,
    /// A map that only system calls write to. See [`Slot::map_for_arrivals`].
    arrivals: OnceLock<Option<Arc<SlotMap>>>,
    /// The slot's capacity in bytes, rounded up to whole pages.
    capacity: AtomicUsize,
    /// False if the process that fills the slot may not know of a truncation.
    is_confirmed: AtomicBool,
    inode: u64,
    is_overflow: bool,
    path: Mutex<PathBuf>,
}

impl Slot {
    /// Creates a slot. With `go_on`, allocates all its pages now (see [`Budget::grow`]); without it, pages
    /// are allocated when they are written.
    pub(super) fn create(
        path: &Path,
        (len, numa_node): (u64, Option<u32>),
        mapped: bool,
        budget: &Budget,
        go_on: Option<&dyn Fn() -> bool>,
    ) -> Result<Self> {
        let file = budget.create(path)?;
        let placement = Placement::on(numa_node);
        placement.apply(&file, len);
        let grown = match go_on {
            Some(go_on) => placement.run_near(|| budget.grow(&file, path, len, go_on)),
            None => budget.reserve(&file, path, len),
        };
        let made = grown.and_then(|()| Self::new(file, path, len, mapped));
        if made.is_err() {
            // Return the first error.
            let _ = remove(path);
        }
        made.inspect(Self::confirm_length)
    }

    pub(super) fn adopt(path: &Path, mapped: bool) -> Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path).at("open", path)?;
        let len = file.metadata().at("stat", path)?.len();
        Self::new(file, path, len, mapped)
    }

    fn new(file: File, path: &Path, len: u64, mapped: bool) -> Result<Self> {
        if file.metadata().at("stat", path)?.len() == 0 {
            file.set_len(1).at("set the length of", path)?; // An empty file cannot be mapped.
        }
        let is_overflow = overflow::target(path).is_some();
        // A slot on tmpfs may have the same number as one on disk.
        let inode = file.metadata().at("stat", path)?.ino() | u64::from(is_overflow) << 63;
        let file = Arc::new(file);
        let map = mapped.then(|| SlotMap::new(file.clone(), len)).transpose()?.map(Arc::new);
        let capacity = padded(usize::try_from(len.max(1)).unwrap_or(usize::MAX));
        let arrivals = OnceLock::new();
        let path = Mutex::new(path.into());
        Ok(Self {
            file,
            map,
            arrivals,
            capacity: capacity.into(),
            is_confirmed: false.into(),
            inode,
            is_overflow,
            path,
        })
    }

    /// The memory map through which this process fills the slot. `None` if another process fills it.
    #[must_use]
    pub(crate) fn map(&self) -> Option<&Arc<SlotMap>> {
        self.map.as_ref()
    }

    /// A memory map that only system calls write to, such as a receive from a socket. They return an error if
    /// the file was truncated, while a store would kill the process. Returns `None` if the slot cannot be
    /// mapped; bytes must then go through a buffer.
    pub(crate) fn map_for_arrivals(&self) -> Option<Arc<SlotMap>> {
        let map = || {
            let mapped = self.file_len().and_then(|len| SlotMap::new(self.file.clone(), len));
            let result = mapped.inspect_err(|e| tracing::debug!("{}", e.chain()));
            result.ok().map(Arc::new)
        };
        self.arrivals.get_or_init(map).clone()
    }

    /// The slot's capacity in bytes.
    #[must_use]
    pub(crate) fn capacity(&self) -> usize {
        self.capacity.load(Ordering::Acquire)
    }

    /// The id of the slot between processes. It stays the same when the file is renamed.
    #[must_use]
    pub fn inode(&self) -> u64 {
        self.inode
    }

    /// Whether the slot's path is a link to a file on disk.
    pub(super) fn is_overflow(&self) -> bool {
        self.is_overflow
    }

    /// The open file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Allocates the pages of the whole file, because the process that created the file may have
    /// died before it did so. The file's length does not change, since the slot may be reused
    /// for a smaller state meanwhile.
    pub(super) fn allocate(&self, go_on: &dyn Fn() -> bool) -> Result<()> {
        let check = |_| pages::check_open(go_on());
        pages::allocate(&self.file, &self.path(), 0..self.file_len()?, Content::Live, &check)
    }

    /// The file's current length.
    ///
    /// # Errors
    /// The file system did not answer.
    pub(crate) fn file_len(&self) -> Result<u64> {
        Ok(self.file.metadata().at("stat", &self.path())?.len())
    }

    /// The file's current path.
    #[must_use]
    pub(crate) fn path(&self) -> PathBuf {
        locked(&self.path).clone()
    }

    /// The file's length, or `None` if somebody deleted the file or replaced it at its path.
    pub(super) fn len_at_its_path(&self) -> Option<u64> {
        let ours = self.file.metadata().ok()?;
        let stat = if self.is_overflow { std::fs::metadata } else { std::fs::symlink_metadata };
        let there = stat(self.path()).ok()?;
        (ours.dev() == there.dev() && ours.ino() == there.ino()).then_some(ours.len())
    }

    /// Deletes the file, unless its path leads to another file. Frees the memory at once, even if the process
    /// that filled the slot still has it mapped.
    pub(super) fn remove(&self) -> Result<()> {
        let path = self.path();
        if self.len_at_its_path().is_none() {
            return if overflow::is_lost(&path) { remove(&path) } else { Ok(()) };
        }
        if self.map.is_none() && sys::nobody_else_has_it_open(&self.file) {
            self.file.set_len(0).at("set the length of", &path)?;
        }
        remove(&path)
    }

    /// Changes the file's length from `now` to `len`. Returns false if that is not possible, because the slot
    /// is too small or because another process has mapped the pages that would go.
    pub(super) fn fit(&self, now: u64, len: u64) -> Result<bool> {
        if padded(usize::try_from(len).unwrap_or(usize::MAX)) > self.capacity() {
            return Ok(false);
        }
        let pages = |n: u64| n.div_ceil(4096);
        if pages(len) > pages(now) {
            return Ok(false); // Pages that a shrink has freed must come from the budget again.
        }
        if now != len {
            if pages(len) < pages(now) && !sys::nobody_else_has_it_open(&self.file) {
                return Ok(false);
            }
            self.is_confirmed.fetch_and(pages(len) == pages(now), Ordering::AcqRel);
            self.file.set_len(len).at("set the length of", &self.path())?;
        }
        Ok(true)
    }

    /// Records that the process that fills the slot knows its current length.
    pub(crate) fn confirm_length(&self) {
        self.is_confirmed.store(true, Ordering::Release);
    }

    pub(super) fn is_length_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// Extends the file to `len` bytes, with their pages. Returns false if a map of the slot cannot follow.
    pub(super) fn grow(&self, len: u64, budget: &Budget) -> Result<bool> {
        if self.arrivals.get().is_some() {
            return Ok(false);
        }
        budget.grow(&self.file, &self.path(), len, &|| true)?;
        let capacity = padded(usize::try_from(len).unwrap_or(usize::MAX));
        self.capacity.fetch_max(capacity, Ordering::AcqRel);
        Ok(true)
    }

    /// Renames the slot to its payload name. The file must have exactly `len` bytes.
    pub(crate) fn publish(&self, dest: &Path, len: u64) -> Result<Created> {
        if self.file_len()? != len {
            return Err(Error::Bug(format!(
                "{} does not have the expected size of {len} bytes",
                self.path().display()
            )));
        }
        let mut path = locked(&self.path);
        let created = match crate::util::files::move_file(&path, dest, false) {
            Ok(()) => Created::New,
            Err(_) if dest.exists() => Created::Exists,
            Err(e) => return Err(e),
        };
        if created == Created::New {
            *path = dest.into();
        }
        Ok(created)
    }

    /// Renames the slot from its payload name to `free`.
    pub(super) fn take_back(&self, free: &Path) -> Result<()> {
        let mut path = locked(&self.path);
        move_file(&path, free, false)?;
        *path = free.into();
        Ok(())
    }
}

/// A payload in a slot.
#[derive(Clone, Debug)]
pub(crate) struct SlotPayload {
    /// The slot.
    pub(crate) slot: Arc<Slot>,
    /// Its exact length in bytes.
    pub(crate) len: u64,
}

impl SlotPayload {
    /// Reads one block with a system call, which fails if the file was truncated.
    fn read<'a>(&self, offset: u64, len: usize, scratch: &'a mut AlignedBuf) -> Result<&'a [u8]> {
        let there = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX).min(len);
        scratch.ensure(len);
        self.read_at(offset, &mut scratch[..there])?;
        scratch[there..len].fill(0);
        Ok(&scratch[..len])
    }
}

impl Source for SlotPayload {
    fn len(&self) -> u64 {
        self.len
    }

    fn file(&self) -> Option<&File> {
        Some(self.slot.file())
    }

    /// All bytes must be within the payload.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        match self.slot.file.read_exact_at(into, offset) {
            Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => {
                let file = self.slot.path().display().to_string();
                Err(Error::damaged(file, "it was truncated by the process that writes it"))
            }
            other => other.at("read", &self.slot.path()),
        }
    }
}

impl Payload for SlotPayload {
    fn len(&self) -> u64 {
        self.len
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        let Some(map) = self.slot.map() else { return self.read(offset, len, scratch) };
        let begin = usize::try_from(offset).unwrap_or(usize::MAX);
        let all = map.bytes(usize::try_from(self.len).unwrap_or(usize::MAX));
        all.get(begin..begin.saturating_add(len)).ok_or_else(|| {
            Error::Bug(format!(
                "tried to read {len} bytes at offset {offset} of a file of {} bytes",
                self.len
            ))
        })
    }

    /// Without a memory map, blocks go through buffers. These are small because an agent serves many ranks,
    /// and because bytes that fit a core's cache are checksummed from there.
    fn block_bytes(&self) -> u64 {
        if self.slot.map().is_some() { CHUNK_BYTES } else { READ_BYTES }
    }

    fn slot(&self) -> Option<&Slot> {
        Some(&self.slot)
    }
}
