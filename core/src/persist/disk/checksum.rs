//! Checks a shard on its way to disk against the checksums of its save, if another process copied the state
//! into the slot.

use std::{collections::HashMap, sync::Mutex};

use crate::{
    error::{Error, Result},
    format::{
        chunk::{CHUNK_BYTES, chunk_len},
        paths::CheckpointKey,
    },
    util::notify::locked,
};

/// The checksums of a shard's chunks, and how far each chunk has been read.
pub(super) struct ChunkCheck<'a> {
    key: &'a CheckpointKey,
    chunks: &'a [u32],
    /// Checksums so far of the chunks that were read in part.
    begun: Mutex<HashMap<u64, crc32fast::Hasher>>,
}

impl<'a> ChunkCheck<'a> {
    pub(super) fn new(key: &'a CheckpointKey, chunks: &'a [u32]) -> Self {
        Self { key, chunks, begun: Mutex::default() }
    }

    /// Adds the next block of a chunk. The blocks of a chunk come in order, and the last one is good only if
    /// the whole chunk has its checksum. `len`: bytes of the shard.
    pub(super) fn add(&self, offset: u64, bytes: &[u8], len: u64) -> Result<()> {
        let chunk = offset / CHUNK_BYTES;
        let index = usize::try_from(chunk).unwrap_or(usize::MAX);
        let end = chunk * CHUNK_BYTES + chunk_len(len, CHUNK_BYTES, index);
        let begun = locked(&self.begun).remove(&chunk);
        let mut hasher = match begun {
            // The chunk may begin a second time, because a write that failed is tried again.
            _ if offset.is_multiple_of(CHUNK_BYTES) => crc32fast::Hasher::new(),
            Some(hasher) => hasher,
            None => {
                return Err(Error::Bug(format!(
                    "the block at offset {offset} was checksummed before the start of its chunk"
                )));
            }
        };
        hasher.update(bytes);
        if offset + (bytes.len() as u64) < end {
            locked(&self.begun).insert(chunk, hasher);
            return Ok(());
        }
        match self.chunks.get(index) {
            Some(crc) if hasher.finalize() == *crc => Ok(()),
            _ => Err(Error::damaged(format!("{} in RAM", self.key), format!("chunk {chunk}"))),
        }
    }
}
