//! A shard as a payload to copy elsewhere.

use std::sync::Mutex;

use super::{Opened, ShardReader};
use crate::{
    error::Result,
    tier::{Access, Payload},
    util::{
        buffer::{AlignedBuf, padded},
        notify::locked,
    },
};

/// A shard as a payload whose every block comes from a good copy.
pub(super) struct CheckedPayload<'a> {
    shard: &'a ShardReader,
    opened: Opened,
    /// The chunk that was checked last, for blocks that are smaller than chunks: the blocks of one
    /// chunk then need only one read.
    kept: Mutex<(Option<usize>, AlignedBuf)>,
}

impl Payload for CheckedPayload<'_> {
    fn len(&self) -> u64 {
        self.shard.manifest().payload.length
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        let payload = &self.shard.manifest().payload;
        let chunk = usize::try_from(offset / payload.chunk_bytes).unwrap_or(usize::MAX);
        let len = padded(len);
        scratch.ensure(len);
        if offset.is_multiple_of(payload.chunk_bytes)
            && len == padded(usize::try_from(payload.chunk_len(chunk)).unwrap_or(0))
        {
            let opened = &self.opened;
            let good = self.shard.chunk_from_anywhere(opened, chunk, scratch)?;
            scratch[good..].fill(0);
        } else {
            self.gather(offset, &mut scratch[..len])?;
        }
        Ok(&scratch[..len])
    }

    fn crc32(&self, offset: u64, len: u64) -> Option<u32> {
        self.shard.manifest().payload.crc32(offset, len)
    }

    fn access(&self) -> Access {
        Access::of_shard(&self.shard.manifest().meta)
    }
}

impl<'a> CheckedPayload<'a> {
    pub(super) fn of(shard: &'a ShardReader) -> Self {
        Self { shard, opened: Opened::default(), kept: Mutex::new((None, AlignedBuf::new(1))) }
    }

    /// Fills `into` from `offset` on with bytes of checked chunks, for blocks that are not whole chunks.
    /// Bytes after the payload's end are zeros.
    fn gather(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let payload = &self.shard.manifest().payload;
        let mut kept = locked(&self.kept);
        let (known, buffer) = &mut *kept;
        let mut done = 0;
        while done < into.len() && offset + (done as u64) < payload.length {
            let at = offset + done as u64;
            let chunk = usize::try_from(at / payload.chunk_bytes).unwrap_or(usize::MAX);
            if *known != Some(chunk) {
                *known = None;
                self.shard.chunk_from_anywhere(&self.opened, chunk, buffer)?;
                *known = Some(chunk);
            }
            let end = usize::try_from(payload.chunk_len(chunk)).unwrap_or(0);
            let from = usize::try_from(at % payload.chunk_bytes).unwrap_or(end);
            let n = (end - from).min(into.len() - done);
            into[done..done + n].copy_from_slice(&buffer[from..from + n]);
            done += n;
        }
        into[done..].fill(0);
        Ok(())
    }
}
