//! Compresses a payload to a temporary file of this node.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Condvar, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::{
    error::{Context, Error, Result},
    format::{
        chunk::CHUNK_BYTES,
        compression::{Scratch, compress, decompress, parts_of},
        manifest::{CODEC, CompressionInfo, ShardManifest, combine},
        packed::wrap,
    },
    tier::Payload,
    util::{
        buffer::{AlignedBuf, padded},
        notify::locked,
        thread,
    },
};

/// Threads that compress one shard. More would take too many cores from the training.
const WORKERS_MAX: usize = 4;

/// A compressed payload that is ready to be uploaded, with its manifest.
pub(crate) struct Packed {
    file: File,
    len: u64,
    /// CRC-32 of each `CHUNK_BYTES` of the file.
    crcs: Vec<u32>,
    /// The payload's file name in the tier that it goes to.
    pub(crate) name: String,
    pub(crate) manifest: Vec<u8>,
}

/// The compressed file while it is being written.
struct Spool {
    file: File,
    len: u64,
    lengths: Vec<u64>,
    crcs: Vec<u32>,
    begun: crc32fast::Hasher,
    trouble: Option<Error>,
}

impl Spool {
    fn append(&mut self, mut bytes: &[u8]) -> Result<()> {
        let write = self.file.write_all_at(bytes, self.len);
        write.with_context(|| "write a compressed chunk to a temporary file".into())?;
        self.lengths.push(bytes.len() as u64);
        while !bytes.is_empty() {
            let room = usize::try_from(CHUNK_BYTES - self.len % CHUNK_BYTES).unwrap_or(0);
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.begun.update(now);
            self.len += now.len() as u64;
            if self.len.is_multiple_of(CHUNK_BYTES) {
                self.crcs.push(std::mem::take(&mut self.begun).finalize());
            }
            bytes = later;
        }
        Ok(())
    }
}

/// Compresses `payload` to a temporary file below `dir`. `plain` are the bytes of its `manifest`. Returns
/// `None` if the result is not smaller.
///
/// # Errors
/// The payload could not be read, or `dir` could not be written.
pub(crate) fn pack(
    payload: &dyn Payload,
    manifest: &ShardManifest,
    plain: &[u8],
    dir: &Path,
) -> Result<Option<Packed>> {
    let info = &manifest.payload;
    let file =
        tempfile::tempfile_in(dir).with_context(|| format!("make a file in {}", dir.display()))?;
    let spool = Spool {
        file,
        len: 0,
        lengths: Vec::with_capacity(info.chunks.len()),
        crcs: Vec::new(),
        begun: crc32fast::Hasher::new(),
        trouble: None,
    };
    let spool = Mutex::new(spool);
    let turn = Condvar::new();
    let next = AtomicUsize::new(0);
    let failed = |e: Error| {
        locked(&spool).trouble.get_or_insert(e);
        turn.notify_all();
    };
    let work = || {
        let mut one = match Worker::new() {
            Ok(one) => one,
            Err(e) => return failed(e),
        };
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= info.chunks.len() {
                return;
            }
            let stored = match one.chunk(payload, manifest, index) {
                Ok(stored) => stored,
                Err(e) => return failed(e),
            };
            // Append the chunks in their order.
            let mut spool = locked(&spool);
            while spool.lengths.len() < index && spool.trouble.is_none() {
                spool = turn.wait(spool).unwrap_or_else(PoisonError::into_inner);
            }
            if spool.trouble.is_some() {
                return;
            }
            if let Err(e) = spool.append(stored) {
                spool.trouble = Some(e);
            }
            drop(spool);
            turn.notify_all();
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    thread::share("tierkeep-pack", (cores / 2).clamp(1, WORKERS_MAX), &work);
    let spool = spool.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(e) = spool.trouble {
        return Err(e);
    }
    let Spool { file, len, lengths, mut crcs, begun, .. } = spool;
    if len >= info.length {
        return Ok(None);
    }
    if !len.is_multiple_of(CHUNK_BYTES) {
        crcs.push(begun.finalize());
    }
    let name = manifest.identity.packed_name();
    let crc = combine(&crcs, len, CHUNK_BYTES);
    let stored = CompressionInfo { file: name.clone(), codec: CODEC.into(), crc, lengths };
    Ok(Some(Packed { file, len, crcs, name, manifest: wrap(plain, &stored)? }))
}

struct Worker {
    buffer: AlignedBuf,
    scratch: Scratch,
    check: Scratch,
    back: Vec<u8>,
}

impl Worker {
    fn new() -> Result<Self> {
        let scratch = Scratch::new()?;
        let check = Scratch::new()?;
        Ok(Self { buffer: AlignedBuf::new(1), scratch, check, back: Vec::new() })
    }

    /// Compresses a chunk, and checks that it decompresses to the same bytes. Returns the original bytes
    /// if compression gains nothing.
    fn chunk<'a>(
        &'a mut self,
        payload: &'a dyn Payload,
        manifest: &ShardManifest,
        index: usize,
    ) -> Result<&'a [u8]> {
        let info = &manifest.payload;
        let offset = index as u64 * info.chunk_bytes;
        let len = usize::try_from(info.chunk_len(index)).unwrap_or(0);
        let block = payload.block(offset, padded(len), &mut self.buffer)?;
        let chunk = &block[..len];
        let parts = parts_of(&manifest.tensors, offset..offset + len as u64);
        let Some(stored) = compress(chunk, &parts, &mut self.scratch) else { return Ok(chunk) };
        self.back.resize(len, 0);
        decompress(stored, &mut self.back, &mut self.check)?;
        if crc32fast::hash(&self.back) != info.chunks[index] {
            return Err(Error::Bug(format!(
                "chunk {index} differs from the original after compression and decompression"
            )));
        }
        Ok(stored)
    }
}

impl Payload for Packed {
    fn len(&self) -> u64 {
        self.len
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        let len = padded(len);
        scratch.ensure(len);
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let there = len.min(left);
        let read = self.file.read_exact_at(&mut scratch[..there], offset);
        read.with_context(|| "read a compressed chunk".into())?;
        scratch[there..len].fill(0);
        Ok(&scratch[..len])
    }

    fn crc32(&self, offset: u64, len: u64) -> Option<u32> {
        let end = offset.checked_add(len).filter(|end| *end <= self.len)?;
        let is_aligned = |at: u64| at.is_multiple_of(CHUNK_BYTES) || at == self.len;
        if !is_aligned(offset) || !is_aligned(end) {
            return None;
        }
        let index = |at: u64| usize::try_from(at.div_ceil(CHUNK_BYTES)).ok();
        Some(combine(self.crcs.get(index(offset)?..index(end)?)?, len, CHUNK_BYTES))
    }
}
