//! Reads a compressed payload through the same interface as one that is not compressed.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock},
};

use crate::{
    error::{Error, Result},
    format::{
        chunk::CHUNK_BYTES,
        compression::{Scratch, decompress},
        manifest::{CompressionInfo, PayloadInfo},
        paths::CheckpointKey,
    },
    tier::{Source, Tier, label},
    util::{buffer::AlignedBuf, notify::locked},
};

/// Opens the payload of a shard at `key`, decompressing it if necessary.
///
/// # Errors
/// Those of [`Tier::open`]. A file whose length differs from the manifest counts as damaged.
pub(crate) fn open(
    tier: &dyn Tier,
    key: &CheckpointKey,
    payload: &PayloadInfo,
) -> Result<Box<dyn Source>> {
    let name = key.file(payload.stored_file());
    let source = tier.open(&name)?;
    let Some(stored) = &payload.stored else { return Ok(source) };
    let there = source.len();
    let declared = stored.length();
    if there != declared {
        let why = format!("it has {there} bytes, but its manifest says {declared}");
        return Err(Error::damaged(label(tier, &name), why));
    }
    Ok(Box::new(Unpacked::new(source, payload, stored)))
}

/// The file is read in aligned blocks of this length, not in stored chunks, because a tier reads ahead only
/// for ranges of equal length.
const BLOCK: u64 = CHUNK_BYTES;

/// Blocks to keep in memory. A stored chunk usually has parts of two blocks, and several
/// threads read at the same time.
const BLOCKS_MAX: usize = 12;

type Block = Arc<OnceLock<Result<AlignedBuf>>>;

struct Unpacked {
    source: Box<dyn Source>,
    length: u64,
    chunk_bytes: u64,
    /// Offsets in the file at which the stored chunks begin, and the end of the last one.
    starts: Vec<u64>,
    blocks: Mutex<BTreeMap<u64, Block>>,
    /// Buffers of earlier calls, for reuse.
    spare: Mutex<Vec<Work>>,
}

/// Buffers for decompressing a chunk.
struct Work {
    scratch: Scratch,
    stored: Vec<u8>,
    chunk: Vec<u8>,
}

impl Unpacked {
    fn new(source: Box<dyn Source>, payload: &PayloadInfo, stored: &CompressionInfo) -> Self {
        let mut starts = vec![0];
        starts.extend(stored.lengths.iter().scan(0_u64, |at, length| {
            *at += length;
            Some(*at)
        }));
        let length = payload.length;
        let chunk_bytes = payload.chunk_bytes;
        let blocks = Mutex::default();
        let spare = Mutex::default();
        Self { source, length, chunk_bytes, starts, blocks, spare }
    }

    /// Decompresses a chunk and passes its bytes to `take`.
    fn chunk<T>(&self, index: usize, take: impl FnOnce(&[u8]) -> T) -> Result<T> {
        let spare = locked(&self.spare).pop();
        let mut work = match spare {
            Some(work) => work,
            None => Work { scratch: Scratch::new()?, stored: Vec::new(), chunk: Vec::new() },
        };
        let begin = index as u64 * self.chunk_bytes;
        let len = usize::try_from((self.length - begin).min(self.chunk_bytes)).unwrap_or(0);
        self.stored(index, &mut work.stored)?;
        let taken = if work.stored.len() == len {
            take(&work.stored)
        } else {
            work.chunk.resize(len, 0);
            decompress(&work.stored, &mut work.chunk, &mut work.scratch)?;
            take(&work.chunk)
        };
        locked(&self.spare).push(work);
        Ok(taken)
    }

    /// Copies a chunk as it is stored to `into`.
    fn stored(&self, index: usize, into: &mut Vec<u8>) -> Result<()> {
        let begin = self.starts[index];
        let end = self.starts[index + 1];
        into.clear();
        let mut at = begin;
        while at < end {
            let block = self.block(at / BLOCK)?;
            let Some(Ok(bytes)) = block.get() else {
                return Err(Error::Bug(
                    "a block of a compressed file is missing from the read cache".into(),
                ));
            };
            let from = usize::try_from(at % BLOCK).unwrap_or(0);
            let count = usize::try_from((end - at).min(BLOCK - at % BLOCK)).unwrap_or(0);
            into.extend_from_slice(&bytes[from..from + count]);
            at += count as u64;
        }
        Ok(())
    }

    /// Returns a block of the file. Threads that need the same block at the same time share one read.
    fn block(&self, index: u64) -> Result<Block> {
        let block = {
            let mut blocks = locked(&self.blocks);
            let block = blocks.entry(index).or_default().clone();
            // Drop the block that is furthest from the current position.
            if blocks.len() > BLOCKS_MAX
                && let Some(far) = blocks.keys().copied().max_by_key(|at| at.abs_diff(index))
            {
                blocks.remove(&far);
            }
            block
        };
        let read = block.get_or_init(|| {
            let offset = index * BLOCK;
            let len = usize::try_from((self.source.len() - offset).min(BLOCK)).unwrap_or(0);
            let mut bytes = AlignedBuf::new(len);
            self.source.read_at(offset, &mut bytes).map(|()| bytes)
        });
        match read {
            Ok(_) => Ok(block),
            Err(e) => {
                // Forget the failed read, so that the next caller tries again.
                locked(&self.blocks).remove(&index);
                Err(e.shared())
            }
        }
    }
}

impl Source for Unpacked {
    fn len(&self) -> u64 {
        self.length
    }

    fn crc32(&self) -> Option<u32> {
        self.source.crc32() // The checksum of the stored file, as in `PayloadInfo::stored_crc`.
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let there = usize::try_from(self.length.saturating_sub(offset)).unwrap_or(usize::MAX);
        let want = into.len().min(there);
        let mut done = 0;
        while done < want {
            let at = offset + done as u64;
            let index = usize::try_from(at / self.chunk_bytes).unwrap_or(usize::MAX);
            let from = usize::try_from(at % self.chunk_bytes).unwrap_or(0);
            done += self.chunk(index, |chunk| {
                let count = (chunk.len() - from).min(want - done);
                into[done..done + count].copy_from_slice(&chunk[from..from + count]);
                count
            })?;
        }
        Ok(())
    }
}
