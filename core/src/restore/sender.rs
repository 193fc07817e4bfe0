//! Sends the chunks of a shard to a device. `upload` finds out which ranges of them are wanted.
//!
//! Each reading thread has one pinned buffer. It reads a chunk into that, checks it, and sends the wanted
//! ranges of it, so no thread waits for another. The thread also adds up the
//! [sums](tierkeep_kernels::words) of these ranges while they are in its cache. The caller compares them
//! with the sums that the device computes of its tensors.
//!
//! This module does not call a driver: a [`Link`] does.
//!
//! # Invariants
//!
//! - Only bytes of a good chunk reach the device, or count in a sum.
//! - A failure of the device fails the restore, and never counts as damage of a copy.
//! - No copy is running when a buffer is reused or freed, or when the restore returns.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tierkeep_kernels::{fused, words};

use super::shard::{PIECE_BYTES, read_chunk};
use crate::{
    error::{Error, Result},
    format::manifest::PayloadInfo,
    ids::Rank,
    state::copy::{Factors, Plan, restore_checked},
    tier::Source,
    util::buffer::AlignedBuf,
};

/// The way to one device.
pub trait Link: Sync {
    /// Lets the calling thread send from `buffer`, which is pinned until the result is dropped.
    ///
    /// # Errors
    /// The device failed. A buffer that cannot be pinned is no error.
    ///
    /// # Safety
    /// `buffer` stays allocated until the result is dropped.
    unsafe fn open(&self, buffer: *const [u8]) -> Result<Box<dyn Channel + '_>>;
}

/// Sends from the buffer of one thread.
pub trait Channel {
    /// Returns when no copy is running any more.
    ///
    /// # Errors
    /// The device failed.
    ///
    /// # Safety
    /// Each copy is from a range of the buffer to writable memory of the device.
    unsafe fn send(&mut self, copies: &mut dyn Iterator<Item = DeviceCopy>) -> Result<()>;
}

/// A range of a chunk, and its place on the device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceCopy {
    /// The offset of its first byte in the chunk.
    pub from: usize,
    /// The address of its first byte on the device.
    pub to: usize,
    /// Its length in bytes.
    pub len: usize,
}

/// A contiguous tensor on the device.
pub(super) struct Target {
    pub(super) start: usize,
    pub(super) len: usize,
    pub(super) sums: [AtomicU64; 2],
}

/// The ranges of each chunk of a shard, each with the index of its target.
pub(super) type Chunks = HashMap<usize, Vec<(usize, DeviceCopy)>>;

/// What one pass over a checkpoint sends.
pub(super) struct Upload<'a> {
    pub(super) link: &'a dyn Link,
    pub(super) factors: &'a Factors,
    pub(super) targets: Vec<Target>,
    pub(super) shards: BTreeMap<Rank, Chunks>,
    pub(super) failure: OnceLock<Error>,
}

/// The part of an [`Upload`] that one shard has.
#[derive(Clone, Copy)]
pub(super) struct ShardUpload<'a> {
    all: &'a Upload<'a>,
    chunks: &'a Chunks,
}

impl Upload<'_> {
    pub(super) fn ranks(&self) -> impl Iterator<Item = Rank> {
        self.shards.keys().copied()
    }

    pub(super) fn of(&self, rank: Rank) -> Option<ShardUpload<'_>> {
        self.shards.get(&rank).map(|chunks| ShardUpload { all: self, chunks })
    }
}

impl ShardUpload<'_> {
    pub(super) fn wants(&self, chunk: usize) -> bool {
        self.chunks.contains_key(&chunk)
    }
}

/// Where a chunk comes from.
#[derive(Clone, Copy)]
pub(super) enum ReadFrom {
    /// A map of the payload, which begins at this address.
    Map(*const u8),
    /// The source, which has it in memory.
    Memory,
    /// The source, which is fastest if it gets one large request.
    Storage,
}

/// One thread's part in reading one copy of a shard.
pub(super) struct Sender<'a> {
    upload: ShardUpload<'a>,
    source: &'a dyn Source,
    payload: &'a PayloadInfo,
    /// `None` if the device has failed. It comes before the buffer, so that it is dropped first.
    channel: Option<Box<dyn Channel + 'a>>,
    /// No chunk is longer, so it never moves.
    buffer: AlignedBuf,
    /// What each range of the chunk in the buffer adds to its target's sums.
    sums: Vec<[u64; 2]>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(
        upload: ShardUpload<'a>,
        source: &'a dyn Source,
        payload: &'a PayloadInfo,
    ) -> Self {
        let buffer = AlignedBuf::new(payload.chunk_len(0) as usize);
        // SAFETY: the channel is dropped before the buffer.
        let channel = unsafe { upload.all.link.open(&raw const *buffer) };
        let channel = channel.map_err(|e| upload.all.failure.set(e)).ok();
        Self { upload, source, payload, channel, buffer, sums: Vec::new() }
    }

    /// Fills the buffer with a chunk. Returns false if it is damaged.
    ///
    /// # Errors
    /// The source did not answer.
    ///
    /// # Safety
    /// The map in `from` is readable, and as long as the payload.
    pub(super) unsafe fn read(&mut self, chunk: usize, from: ReadFrom) -> Result<bool> {
        let Upload { targets, factors, failure, .. } = self.upload.all;
        if failure.get().is_some() {
            return Ok(true);
        }
        if matches!(from, ReadFrom::Storage) {
            read_chunk(self.source, self.payload, chunk, &mut self.buffer)?;
        }
        let copies = &self.upload.chunks[&chunk];
        let offset = chunk as u64 * self.payload.chunk_bytes;
        let bytes = &mut self.buffer[..self.payload.chunk_len(chunk) as usize];
        let mut crc = 0;
        self.sums = vec![[0; 2]; copies.len()];
        for (first, piece) in (0..).step_by(PIECE_BYTES).zip(bytes.chunks_mut(PIECE_BYTES)) {
            let mut add_sums = |piece: &[u8]| {
                for ((index, copy), sums) in copies.iter().zip(&mut self.sums) {
                    let start = copy.from.max(first);
                    let end = (copy.from + copy.len).min(first + piece.len());
                    if start < end {
                        let target = &targets[*index];
                        let at = copy.to - target.start + start - copy.from;
                        let part = &piece[start - first..end - first];
                        let more =
                            words::sums(part, at, target.len, &factors.rows, &factors.columns);
                        *sums = [0, 1].map(|sum| sums[sum].wrapping_add(more[sum]));
                    }
                }
            };
            if let ReadFrom::Map(map) = from {
                // The copy bypasses the cache, so the sums read the map. They come first, so that the CRC
                // shows it if another process overwrites the file meanwhile.
                // SAFETY: the piece is inside the payload, and the buffer is no part of the map.
                unsafe {
                    let start = map.add(offset as usize + first);
                    add_sums(std::slice::from_raw_parts(start, piece.len()));
                    fused::copy(start, piece.as_mut_ptr(), piece.len(), &mut crc, None);
                }
                continue;
            }
            if matches!(from, ReadFrom::Memory) {
                self.source.read_at(offset + first as u64, piece)?;
            }
            add_sums(piece);
            crc = fused::continued(crc, piece);
        }
        Ok(crc == self.payload.chunks[chunk])
    }

    /// Copies the good chunk in the buffer to the device, and to the host tensors of `plan`.
    ///
    /// # Safety
    /// As [`restore_checked`], also for the tensors on the device.
    pub(super) unsafe fn send(&mut self, plan: &Plan, chunk: usize) {
        let Upload { targets, failure, .. } = self.upload.all;
        let Some(channel) = self.channel.as_mut().filter(|_| failure.get().is_none()) else {
            return;
        };
        let copies = &self.upload.chunks[&chunk];
        // SAFETY: the caller's promise. The buffer has the chunk, and each copy is from a range of it.
        unsafe {
            restore_checked(plan, chunk, &self.buffer[..plan.chunk(chunk).len()]);
            if let Err(e) = channel.send(&mut copies.iter().map(|(_, copy)| *copy)) {
                let _ = failure.set(e); // The first failure explains the others.
            }
        }
        for ((index, _), more) in copies.iter().zip(&self.sums) {
            for (sum, more) in targets[*index].sums.iter().zip(more) {
                sum.fetch_add(*more, Relaxed);
            }
        }
    }
}
