//! Lends the slot with the resumed shard to a device, which reads it by DMA.
//!
//! This module only finds damage. The caller reads those tensors through `restore::fill`, which takes
//! them from the next tier, and reports and repairs the damage.

use std::{ops::Range, sync::Arc};

use super::Checkpointer;
use crate::{
    error::Result,
    restore::{priority::RESTORES, shard::ShardReader},
    state::copy::threads_for,
    tier::{
        TierKind,
        memory::map::{Pin, SlotMap},
    },
    util::parallel::parallel_map,
};

/// A slot of this rank, and the shard in it.
#[derive(Debug)]
pub struct ResumedSlot {
    shard: ShardReader,
    map: Arc<SlotMap>,
    threads: Option<usize>,
}

impl Checkpointer {
    /// The slot of the shard that `begin` has returned, if it is in one that this rank will save to.
    /// Calls `pin` unless the slot is pinned already.
    ///
    /// # Errors
    /// The slot cannot be mapped.
    pub fn resumed_slot(
        &self,
        shard: ShardReader,
        pin: &Arc<dyn Pin>,
    ) -> Result<Option<ResumedSlot>> {
        let config = self.config();
        let is_own = shard.repairs && config.saves() && shard.rank.0 == config.rank;
        if !is_own || shard.tiers[shard.copies[0].tier].kind() != TierKind::Ram {
            return Ok(None);
        }
        let map = self.inner.owner.map_resumed(&shard)?;
        let len = shard.manifest().payload.length;
        let Some(map) = map.filter(|map| map.capacity() as u64 >= len) else { return Ok(None) };
        map.pin(pin)?;
        Ok(Some(ResumedSlot { shard, map, threads: config.threads }))
    }
}

impl ResumedSlot {
    /// The address of the payload.
    #[must_use]
    pub fn address(&self) -> usize {
        self.map.as_mut_ptr() as usize
    }

    /// Checks the chunks that have bytes in `range`. Returns the byte ranges of the damaged ones.
    #[must_use]
    pub fn damaged(&self, range: Range<usize>) -> Vec<(usize, usize)> {
        let _restoring = RESTORES.begin();
        let payload = &self.shard.manifest().payload;
        let len = payload.length as usize;
        let size = payload.chunk_bytes as usize;
        let chunks: Vec<usize> = (range.start / size..range.end.min(len).div_ceil(size)).collect();
        let threads = self.threads.unwrap_or_else(|| threads_for(range.len()));
        let damaged = parallel_map(threads, &chunks, |&chunk| {
            let start = chunk * size;
            let end = len.min((chunk + 1) * size);
            let crc = crc32fast::hash(&self.map.bytes(len)[start..end]);
            (crc != payload.chunks[chunk]).then_some((start, end))
        });
        damaged.into_iter().flatten().collect()
    }
}
