//! The copy of a training state into a slot, which computes checksums in the same pass, and the copy of a
//! slot back into the live tensors, which checks them.
//!
//! A payload has `len` bytes, cut into chunks that count from byte 0, each with a CRC-32. A [`Plan`] says
//! where in memory each byte of the payload lies. Threads take one chunk after the other from a shared
//! counter. So if the scheduler stops a thread, one chunk is late and not a fixed share of the work.
//!
//! This module owns the arithmetic of the plan, the copy, the checksums and the threads of one call. It
//! does not own the slots (`tier::memory::slots`), the bytes of the header (a piece like any other, often
//! [`Memory::InPlace`]), transfers from a GPU (`checkpointer::device`), or the reaction to damage
//! (`restore`).
//!
//! # Invariants
//!
//! - The checksum of a chunk is that of its payload bytes. Combined, the checksums are that of the whole
//!   payload.
//! - A copy in two phases gives the same slot and checksums as a copy in one.
//! - Any number of threads gives the same slot and checksums.
//! - A restore gives the tensors the bytes that were captured, and writes to no other byte.
//! - A restore reports exactly the chunks that are damaged.
//! - A restore does not read a chunk of which no byte is wanted.
//! - [`restore_chunk`] never writes bytes of a damaged chunk into a tensor. [`restore`] and
//!   [`restore_passing`] do, and report the chunk.
//! - The checksum of a tagged piece is that of its bytes, however chunks cut it. Tags do not change other
//!   checksums.
//! - A panic on a copying thread reaches the caller.
//!
//! # Which bytes are checksummed
//!
//! For small and strided pieces, the checksum is computed from the slot, 8 KiB at a time, while the cache
//! still has the bytes of the copy. That of long contiguous pieces is computed from the registers of the
//! copy (`fused`). The caller promises that no thread writes to the source meanwhile: no checksum can show
//! that one half of a state belongs to the next step.
//!
//! `benches/core/copy.rs` measures each kernel. AVX-512 gains about 5 %, which is too little for another one.

use std::{
    ops::Range,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use crc32fast::Hasher;
use tierkeep_kernels::{BLOCK_BYTES, fused};

use self::floats::{Numbers, numbers};
pub(crate) use self::{
    excerpt::Excerpt,
    fill::{restore_checked, restore_passing},
};
pub use self::{
    fill::{restore, restore_chunk},
    plan::{Memory, Piece, Plan},
    words::{Factors, word_sums},
};
use super::strided::Address;
use crate::util::{notify::locked, thread};

/// [`BLOCK_BYTES`] for a strided piece. The more rows of a transpose it has, the longer are the runs of bytes
/// in the tensor.
const BLOCK_BYTES_STRIDED: usize = 1 << 20;

/// The length from which on a contiguous piece is copied by `fused`. In shorter ones the cost of its fence
/// begins to show.
const FUSED_BYTES_MIN: usize = BLOCK_BYTES;

/// The bytes for which another thread is worth its start. Starting a thread takes about 50 us, and
/// copying 4 MiB five to ten times as long.
const THREAD_BYTES_MIN: usize = 4 << 20;

/// The usual limit of the threads. One thread checksums what a device has written at 7 GB/s (host of an
/// H100, 16 cores), and the device's DMA writes 54 GB/s. With eight ranks on a node, this limit takes at
/// most half of the usual number of cores, and only while all ranks wait.
const THREADS_MAX: usize = 8;

/// The result of a capture.
#[derive(Debug, Default)]
pub struct Sums {
    /// The CRC-32 of each chunk.
    pub chunks: Vec<u32>,
    /// The checksums of tagged pieces, in parts, in no order.
    pub(crate) parts: Vec<Part>,
    /// The findings about floats, each with the index of its piece, in no order. A piece has one entry
    /// for each chunk.
    pub(crate) numbers: Vec<(usize, Numbers)>,
}

/// The CRC-32 of a range of a tagged piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Part {
    /// The tag of the piece.
    pub(crate) tag: usize,
    /// First byte of the range in the piece.
    pub(crate) at: usize,
    /// Length of the range in bytes.
    pub(crate) len: usize,
    /// The CRC-32 of the range.
    pub(crate) crc: u32,
}

/// Combines the parts of tagged pieces into one checksum for each tag. A piece of no bytes has no parts,
/// and its checksum is 0, the CRC-32 of no bytes.
///
/// # Panics
///
/// If a piece has a gap between its parts, or a tag is not below `tags`.
#[must_use]
pub(crate) fn combine_parts(mut parts: Vec<Part>, tags: usize) -> Vec<u32> {
    parts.sort_unstable();
    let mut sums: Vec<(Hasher, usize)> = vec![(Hasher::new(), 0); tags];
    for part in parts {
        let (sum, done) = &mut sums[part.tag];
        assert_eq!(*done, part.at, "a part of piece {} is missing", part.tag);
        sum.combine(&Hasher::new_with_initial_len(part.crc, part.len as u64));
        *done += part.len;
    }
    sums.into_iter().map(|(sum, _)| sum.finalize()).collect()
}

/// Copies the whole state into the slot and returns the checksums.
///
/// # Panics
///
/// If a piece is [`Memory::Skip`] or [`Memory::Excerpts`]: a checkpoint must have all bytes of its
/// tensors.
///
/// # Safety
///
/// `slot` is writable for `plan.len()` bytes, and the bytes of [`Memory::InPlace`] pieces are already
/// there. All other memory of the plan is readable and does not overlap the slot. Until this returns, no
/// other thread writes to any of this memory or reads the slot. (The head of the module says what happens
/// if a thread does.)
#[must_use]
pub unsafe fn capture(plan: &Plan, slot: *mut u8, threads: usize) -> Sums {
    // SAFETY: the caller's promise is that of `capture_chunks`.
    unsafe { capture_chunks(plan, slot, 0..plan.chunks(), threads) }
}

/// [`capture`] of some chunks. A device may still be writing the others into the slot.
///
/// # Panics
///
/// If a piece is [`Memory::Skip`] or [`Memory::Excerpts`], or there are no such chunks.
///
/// # Safety
///
/// As [`capture`], for the bytes of these chunks.
#[must_use]
pub(crate) unsafe fn capture_chunks(
    plan: &Plan,
    slot: *mut u8,
    chunks: Range<usize>,
    threads: usize,
) -> Sums {
    let work = Work { to_slot: true, moved: CopySelection::All, checksum: true };
    // SAFETY: the caller's promise is that of `capture_all`.
    unsafe { capture_all(plan, slot, chunks, threads, work) }
}

/// The first of two phases, on the trainer's thread: copies the pieces marked `now`, and no others.
///
/// # Panics
///
/// If a piece is [`Memory::Skip`] or [`Memory::Excerpts`].
///
/// # Safety
///
/// As [`capture`], but only for the pieces marked `now`.
pub unsafe fn capture_now(plan: &Plan, slot: *mut u8, threads: usize) {
    let work = Work { to_slot: true, moved: CopySelection::Now, checksum: false };
    // SAFETY: only pieces marked `now` are touched, in memory and in the slot.
    let _ = unsafe { capture_all(plan, slot, 0..plan.chunks(), threads, work) };
}

/// The second of two phases, on any thread: copies the other pieces and computes all checksums. For the
/// pieces that [`capture_now`] has copied, it reads the slot.
///
/// # Panics
///
/// If a piece is [`Memory::Skip`] or [`Memory::Excerpts`].
///
/// # Safety
///
/// As [`capture`], but this call does not access the memory of the pieces marked `now`. `capture_now` has
/// returned, with the same plan and slot, and its writes happened before this call.
#[must_use]
pub unsafe fn capture_rest(plan: &Plan, slot: *mut u8, threads: usize) -> Sums {
    // SAFETY: the caller's promise.
    unsafe { capture_rest_of(plan, slot, 0..plan.chunks(), threads) }
}

/// # Safety
///
/// As [`capture_rest`], for the bytes of these chunks.
pub(crate) unsafe fn capture_rest_of(
    plan: &Plan,
    slot: *mut u8,
    chunks: Range<usize>,
    threads: usize,
) -> Sums {
    let work = Work { to_slot: true, moved: CopySelection::Rest, checksum: true };
    // SAFETY: only pieces not marked `now` are read outside the slot.
    unsafe { capture_all(plan, slot, chunks, threads, work) }
}

/// # Safety
///
/// As [`capture`], for the pieces of these chunks that `work` moves.
unsafe fn capture_all(
    plan: &Plan,
    slot: *mut u8,
    chunks: Range<usize>,
    threads: usize,
    work: Work,
) -> Sums {
    assert!(!plan.skips, "a capture with bytes to skip");
    let slot = Address::new(slot);
    let mut sums = Sums { chunks: vec![0; chunks.len()], ..Sums::default() };
    let found = on_threads(chunks.len(), threads, |index| {
        let chunk = chunks.start + index;
        // SAFETY: the slot has `plan.len()` bytes, and each chunk is given to one thread.
        let sum = unsafe {
            let range = plan.chunk(chunk);
            pass(plan, range.clone(), slot.get().add(range.start), work)
        };
        Some((index, sum))
    });
    for (index, passed) in found {
        sums.chunks[index] = passed.crc;
        sums.parts.extend(passed.parts);
        sums.numbers.extend(passed.numbers);
    }
    sums
}

/// The number of threads for a copy that the trainer waits for, the calling thread included. One if
/// another thread costs more time than it saves. At most half of the cores, because the others load data
/// or serve other ranks. More than eight only for gigabytes, if the rank has that many cores to itself.
#[must_use]
pub fn threads_for(bytes: usize) -> usize {
    let (cores, ranks) = cores_and_ranks();
    threads_among(bytes, cores).max(threads_of_rank(bytes, cores, ranks))
}

/// [`threads_for`] bytes that come from a device or go to one. These threads must keep up with its link,
/// so they take all cores of this rank.
#[must_use]
pub(crate) fn threads_for_device(bytes: usize) -> usize {
    let (cores, ranks) = cores_and_ranks();
    threads_for(bytes).max((bytes / (32 << 20)).min(cores / ranks).min(2 * THREADS_MAX))
}

/// The cores that this process may use, and the ranks on its node.
fn cores_and_ranks() -> (usize, usize) {
    // Reading the number of cores reads control group files, which takes longer than a small copy.
    static KNOWN: OnceLock<(usize, usize)> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let ranks = crate::util::share::local_ranks(|name| std::env::var(name).ok());
        (std::thread::available_parallelism().map_or(1, usize::from), ranks)
    })
}

/// Up to 32 threads, which check about 220 GB/s. They start one after the other, so each needs 128 MiB.
fn threads_of_rank(bytes: usize, cores: usize, ranks: usize) -> usize {
    (bytes / (128 << 20)).min(cores / ranks.max(2)).min(32)
}

fn threads_among(bytes: usize, cores: usize) -> usize {
    // With two or three cores, use all of them: the trainer, which would need one, is waiting.
    let share = if cores < 4 { cores } else { cores / 2 };
    (bytes / THREAD_BYTES_MIN).min(share).clamp(1, THREADS_MAX)
}

/// What one pass over a range of the payload does.
#[derive(Clone, Copy)]
struct Work {
    to_slot: bool,
    moved: CopySelection,
    checksum: bool,
}

#[derive(Clone, Copy)]
enum CopySelection {
    All,
    Now,
    Rest,
}

impl Work {
    fn moves(self, piece: &Piece) -> bool {
        match self.moved {
            CopySelection::All => true,
            CopySelection::Now => piece.now,
            CopySelection::Rest => !piece.now,
        }
    }
}

/// The checksum of a range while it is copied. It is behind the copy by one block at most.
struct Checksum {
    is_wanted: bool,
    /// The checksum of the bytes after the last cut.
    crc: u32,
    /// The place of that cut, and the checksum of the bytes before it.
    before: Option<(usize, u32)>,
    /// Start of the range in the slot.
    slot: *const u8,
    done: usize,
}

impl Checksum {
    /// Adds the slot's bytes up to `upto` to the checksum, if there are at least `least` new ones.
    ///
    /// # Safety
    ///
    /// The range is readable up to `upto`, and no thread writes to it.
    unsafe fn follow(&mut self, upto: usize, least: usize) {
        let n = upto - self.done;
        if self.is_wanted && n >= least {
            // SAFETY: `done <= upto`, both are inside the range, and the caller promises that it is
            // readable.
            let bytes = unsafe { std::slice::from_raw_parts(self.slot.add(self.done), n) };
            self.crc = fused::continued(self.crc, bytes);
            self.done = upto;
        }
    }

    /// Ends a part of the range at `upto` and begins the next one. Returns the checksum of the part that
    /// ended.
    ///
    /// # Safety
    ///
    /// As [`follow`](Self::follow).
    unsafe fn cut(&mut self, upto: usize) -> u32 {
        // SAFETY: the caller's promise.
        unsafe { self.follow(upto, 1) };
        self.before = Some((self.done, self.total()));
        std::mem::take(&mut self.crc)
    }

    fn total(&self) -> u32 {
        let Some((cut, before)) = self.before else { return self.crc };
        let mut all = Hasher::new_with_initial(before);
        all.combine(&Hasher::new_with_initial_len(self.crc, (self.done - cut) as u64));
        all.finalize()
    }
}

/// The result of one pass.
struct PassResult {
    /// The CRC-32 of the range.
    crc: u32,
    /// The checksums of the tagged pieces in the range.
    parts: Vec<Part>,
    /// The findings about floats, by the index of their piece. Only from a pass that copies to the slot
    /// with checksums.
    numbers: Vec<(usize, Numbers)>,
}

/// Moves a range of the payload between memory and `slot`. The range is a chunk or a part of one, and
/// `slot` points to its first byte.
///
/// # Safety
///
/// The range's bytes in `slot` are readable, and writable if `work.to_slot`. The memory of the pieces
/// that `work` moves is readable, or writable if not `work.to_slot`. The two do not overlap. No other
/// thread accesses what this writes, or writes to what this reads.
unsafe fn pass(plan: &Plan, range: Range<usize>, slot: *mut u8, work: Work) -> PassResult {
    let mut checksum = Checksum { is_wanted: work.checksum, crc: 0, before: None, slot, done: 0 };
    let mut parts = Vec::new();
    let mut all = Vec::new();
    for (index, piece) in plan.pieces_in(&range) {
        let start = piece.offset.max(range.start);
        let n = piece.end().min(range.end) - start;
        let within = start - piece.offset;
        let at = start - range.start;
        let float = plan.float(index).filter(|_| work.to_slot && work.checksum);
        let mut seen = Numbers::default();
        let mut look = |done: usize, bytes: &[u8]| {
            if let Some(float) = float {
                seen.add(numbers(float, bytes, start + done));
            }
        };
        // SAFETY: [within, within + n) is inside the piece and [at, at + n) inside the range, and the
        // caller vouches for both. All bytes before `at` have been moved.
        unsafe {
            if piece.tag.is_some() {
                checksum.cut(at);
            }
            let flat = |done: usize, m| std::slice::from_raw_parts(slot.add(at + done), m);
            match &piece.memory {
                _ if !work.moves(piece) || matches!(piece.memory, Memory::InPlace) => {
                    if float.is_some() {
                        blocks(at, n, BLOCK_BYTES, &mut checksum, |done, m| {
                            look(done, flat(done, m));
                        });
                    }
                }
                Memory::InPlace | Memory::Skip => {}
                Memory::Strided(tensor) => {
                    blocks(at, n, BLOCK_BYTES_STRIDED, &mut checksum, |done, m| {
                        let slot = slot.add(at + done);
                        if work.to_slot {
                            tensor.gather(within + done, slot, m)
                        } else {
                            tensor.scatter(within + done, slot, m)
                        }
                        look(done, flat(done, m));
                    });
                }
                // Only a restore gets here: `capture_all` refuses a plan with excerpts.
                Memory::Excerpts(excerpts) => {
                    blocks(at, n, BLOCK_BYTES, &mut checksum, |done, m| {
                        let flat = slot.add(at + done);
                        excerpts.iter().for_each(|box_| box_.scatter(within + done, flat, m));
                    });
                }
                Memory::Bytes(memory) => {
                    let ends = (memory.get().add(within), slot.add(at));
                    let (from, to) = if work.to_slot { ends } else { (ends.1, ends.0) };
                    if n >= FUSED_BYTES_MIN {
                        checksum.follow(at, 1);
                        let check = float.map(|float| (float, start));
                        seen = fused::copy(from, to, n, &mut checksum.crc, check);
                        checksum.done = at + n;
                    } else {
                        blocks(at, n, BLOCK_BYTES, &mut checksum, |done, m| {
                            std::ptr::copy_nonoverlapping(from.add(done), to.add(done), m);
                            look(done, flat(done, m));
                        });
                    }
                }
            }
            if let (Some(tag), true) = (piece.tag, work.checksum) {
                parts.push(Part { tag, at: within, len: n, crc: checksum.cut(at + n) });
            }
        }
        if float.is_some() {
            all.push((index, seen));
        }
    }
    // SAFETY: all bytes of the range have been moved or were in place.
    unsafe { checksum.follow(range.len(), 1) };
    PassResult { crc: checksum.total(), parts, numbers: all }
}

/// Moves `n` bytes block by block, and updates the checksum after each block.
///
/// # Safety
///
/// `[at, at + n)` is inside the range, all bytes before it have been moved, and `shift(done, m)` moves
/// the `m` bytes at `at + done`.
unsafe fn blocks(
    at: usize,
    n: usize,
    block: usize,
    checksum: &mut Checksum,
    mut shift: impl FnMut(usize, usize),
) {
    let mut done = 0;
    while done < n {
        let m = block.min(n - done);
        shift(done, m);
        done += m;
        // SAFETY: `shift` moved everything up to here.
        unsafe { checksum.follow(at + done, BLOCK_BYTES) };
    }
}

/// Calls `work` with each number below `count`, on `threads` threads, the calling one included. Returns
/// the results that are not `None`, in no order. If the system refuses to start more threads, those that
/// run do all the work.
pub(super) fn on_threads<T: Send>(
    count: usize,
    threads: usize,
    work: impl Fn(usize) -> Option<T> + Sync,
) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let found = Mutex::new(Vec::new());
    thread::share("tierkeep-copy", threads.min(count), &|| {
        let claim = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|n| *n < count);
        let mut own: Vec<T> = std::iter::from_fn(claim).filter_map(&work).collect();
        locked(&found).append(&mut own);
    });
    std::mem::take(&mut *locked(&found))
}

pub(crate) mod checksum;
/// Boxes of tensors in the payload, copied to their own places in memory.
mod excerpt;
/// Copies from a slot, a buffer or a file into the live tensors.
mod fill;
/// The findings about the floats of a tensor.
pub(crate) mod floats;
/// The plan: where every byte of a payload lies in memory.
mod plan;
mod words;
#[cfg(test)]
mod tests;
