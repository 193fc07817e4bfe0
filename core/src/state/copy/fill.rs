//! Copies from a slot, a buffer or a file into the live tensors.

use crc32fast::Hasher;

use super::{Address, CopySelection, Memory, Plan, Work, fused, on_threads, pass};
use crate::util::sys::populate_if_new;

/// For smaller parts of tensors, asking the kernel costs more than it saves.
const POPULATED_BYTES_MIN: usize = 128 << 10;

/// Shorter pieces of a mapped file are read together with their neighbours.
const MAPPED_BYTES_MIN: usize = 32 << 10;

/// Gives memory to the new tensors of a chunk: those of `load`, and the moments of a new optimizer.
fn populate(plan: &Plan, chunk: usize) {
    let range = plan.chunk(chunk);
    for (_, piece) in plan.pieces_in(&range) {
        let start = piece.offset.max(range.start);
        let len = piece.end().min(range.end) - start;
        if let (Memory::Bytes(address), POPULATED_BYTES_MIN..) = (&piece.memory, len) {
            populate_if_new(address.get().wrapping_add(start - piece.offset), len);
        }
    }
}

/// Copies the slot into the live tensors and checks each chunk. Returns the damaged chunks in ascending
/// order. The tensors then have wrong bytes from these chunks: the caller takes them from another tier
/// with [`restore_chunk`], or fails. Pieces that are [`Memory::InPlace`] are
/// checked and not copied. Chunks without a wanted byte are not read.
///
/// # Panics
///
/// If the number of checksums is not the number of chunks, or a tensor
/// [`overlaps`](crate::state::strided::Strided::overlaps) itself.
///
/// # Safety
///
/// `slot` is readable for `plan.len()` bytes. All other memory of the plan is writable, and no two parts
/// of it overlap each other or the slot. Until this returns, no other thread accesses that memory or
/// writes to the slot.
#[must_use]
pub unsafe fn restore(plan: &Plan, slot: *const u8, crcs: &[u32], threads: usize) -> Vec<u32> {
    assert_eq!(crcs.len(), plan.chunks(), "one checksum for each chunk");
    assert!(!plan.overlaps, "a tensor whose elements share memory cannot be restored into");
    let slot = Address::read_only(slot);
    let work = Work { to_slot: false, moved: CopySelection::All, checksum: true };
    let mut bad = on_threads(plan.chunks(), threads, |chunk| {
        if !plan.wants(chunk) {
            return None;
        }
        populate(plan, chunk);
        // SAFETY: the slot has `plan.len()` bytes and is only read. Each chunk is given to one thread,
        // and no two chunks share a byte of memory.
        let crc = unsafe {
            let range = plan.chunk(chunk);
            pass(plan, range.clone(), slot.get().add(range.start), work).crc
        };
        (crc != crcs[chunk]).then_some(chunk as u32)
    });
    bad.sort_unstable();
    bad
}

/// [`restore`] of one chunk that is read in pieces. Each piece is copied and checked while the cache
/// still has it. `read` gets an offset in the payload and fills the buffer from there. Returns false if
/// the chunk is damaged. In that case, and after an error of `read`, the tensors have wrong bytes from
/// this chunk.
///
/// Long contiguous tensors are taken from `map` if there is one. Each byte of it is loaded once, so the
/// checksum is that of the bytes in the tensors even if another process writes to the file.
///
/// # Panics
///
/// If there is no such chunk, or a tensor [`overlaps`](crate::state::strided::Strided::overlaps) itself.
///
/// # Errors
///
/// The errors of `read`.
///
/// # Safety
///
/// As [`restore_chunk`], and `map` is readable for `plan.len()` bytes.
pub(crate) unsafe fn restore_passing<E>(
    plan: &Plan,
    chunk: usize,
    crc: u32,
    map: Option<*const u8>,
    buffer: &mut [u8],
    mut read: impl FnMut(usize, &mut [u8]) -> Result<(), E>,
) -> Result<bool, E> {
    assert!(!plan.overlaps, "a tensor whose elements share memory cannot be restored into");
    let work = Work { to_slot: false, moved: CopySelection::All, checksum: true };
    let mut through_buffer = |from: usize, to: usize, sum: &mut Hasher| {
        for start in (from..to).step_by(buffer.len()) {
            let range = start..to.min(start + buffer.len());
            let piece = &mut buffer[..range.len()];
            read(start, piece)?;
            // SAFETY: `piece` is as long as the range and is only read. The caller vouches for the memory
            // of the plan.
            let crc = unsafe { pass(plan, range.clone(), piece.as_mut_ptr(), work).crc };
            sum.combine(&Hasher::new_with_initial_len(crc, range.len() as u64));
        }
        Ok(())
    };
    let range = plan.chunk(chunk);
    let mut sum = Hasher::new();
    let mut done = range.start;
    populate(plan, chunk);
    for (_, piece) in plan.pieces_in(&range) {
        let start = piece.offset.max(range.start);
        let len = piece.end().min(range.end) - start;
        if let (Some(map), Memory::Bytes(tensor), MAPPED_BYTES_MIN..) = (map, &piece.memory, len) {
            through_buffer(done, start, &mut sum)?;
            let mut crc = sum.finalize();
            // SAFETY: the range is inside the payload and inside the tensor.
            unsafe {
                fused::copy(
                    map.add(start),
                    tensor.get().add(start - piece.offset),
                    len,
                    &mut crc,
                    None,
                )
            };
            sum = Hasher::new_with_initial(crc);
            done = start + len;
        }
    }
    through_buffer(done, range.end, &mut sum)?;
    Ok(sum.finalize() == crc)
}

/// Checks one chunk that came from a file or a peer, and copies it into the live tensors only if it is
/// good. Returns false, without writing a byte, if the chunk is damaged or has the wrong length.
///
/// # Panics
///
/// If there is no such chunk, or a tensor [`overlaps`](crate::state::strided::Strided::overlaps) itself.
///
/// # Safety
///
/// All memory of the plan in this chunk is writable and does not overlap `bytes`. Until this returns, no
/// other thread accesses it. Two threads may restore two different chunks at the same time.
#[must_use]
pub unsafe fn restore_chunk(plan: &Plan, chunk: usize, bytes: &[u8], crc: u32) -> bool {
    let is_good = bytes.len() == plan.chunk(chunk).len() && crc32fast::hash(bytes) == crc;
    if is_good {
        // SAFETY: the caller's promise, and `bytes` is as long as the chunk.
        unsafe { restore_checked(plan, chunk, bytes) };
    }
    is_good
}

/// [`restore_chunk`] of bytes that are known to be good.
///
/// # Safety
///
/// As [`restore_chunk`], and `bytes` is as long as the chunk.
pub(crate) unsafe fn restore_checked(plan: &Plan, chunk: usize, bytes: &[u8]) {
    assert!(!plan.overlaps, "a tensor whose elements share memory cannot be restored into");
    let work = Work { to_slot: false, moved: CopySelection::All, checksum: false };
    populate(plan, chunk);
    // SAFETY: `bytes` is only read. The caller vouches for the memory of the plan.
    unsafe { pass(plan, plan.chunk(chunk), bytes.as_ptr().cast_mut(), work) };
}
