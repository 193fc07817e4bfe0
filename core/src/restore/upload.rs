//! Reads tensors into the memory of a device: finds the ranges of chunks that make up each, for `sender`.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{OnceLock, atomic::AtomicU64},
};

use super::{
    fill::ShardRestore,
    parts::Wanted,
    sender::{Chunks, DeviceCopy, Link, Target, Upload},
};
use crate::{
    error::{Error, Result},
    ids::Rank,
    state::{
        copy::{Factors, Memory},
        region::Runs,
    },
};

impl ShardRestore {
    /// Copies `tensors` to a device, and `beside` into host memory as [`fill`](Self::fill) does. Returns
    /// the two sums of each of `tensors`.
    ///
    /// # Errors
    /// As [`fill_parts`](Self::fill_parts), or the device failed.
    ///
    /// # Safety
    /// As [`fill`](Self::fill). Each of `tensors` is contiguous, and its address is one of the device.
    pub unsafe fn upload(
        &mut self,
        tensors: &[Wanted],
        (link, factors): (&dyn Link, &Factors),
        beside: &HashMap<String, Memory>,
        threads: Option<usize>,
    ) -> Result<Vec<[u64; 2]>> {
        let mut shards = BTreeMap::new();
        let targets = tensors.iter().enumerate().map(|it| self.add_ranges(it, &mut shards));
        let targets = targets.collect::<Result<_>>()?;
        let upload = Upload { link, factors, targets, shards, failure: OnceLock::new() };
        // SAFETY: the caller upholds the same contract.
        unsafe { self.fill_beside(beside, Some(&upload), threads) }?;
        let sums = upload.targets.into_iter().map(|it| it.sums.map(AtomicU64::into_inner));
        upload.failure.into_inner().map_or_else(|| Ok(sums.collect()), Err)
    }

    /// Finds the ranges of chunks that make up a tensor.
    fn add_ranges(
        &mut self,
        (index, tensor): (usize, &Wanted),
        shards: &mut BTreeMap<Rank, Chunks>,
    ) -> Result<Target> {
        let mut target =
            Target { start: tensor.start.get().addr(), len: 0, sums: [0.into(), 0.into()] };
        for (rank, entry, region) in self.find(tensor)? {
            let bits = tensor.dtype.bits();
            let saved = Runs::new(bits, &entry.shape, &region.from(&entry.region()));
            let live = Runs::new(bits, &tensor.region.shape, &region.from(&tensor.region));
            let (saved, live) = saved.zip(live).ok_or_else(|| {
                let name = &tensor.name;
                Error::invalid(format!(
                    "{name}: the slice {region} is out of bounds or not aligned to bytes"
                ))
            })?;
            let chunk_bytes = self.shard(rank)?.from.manifest().payload.chunk_bytes;
            let chunks = shards.entry(rank).or_default();
            let mut done = 0;
            while done < saved.len() {
                let (from, in_saved) = saved.place(done);
                let (to, in_live) = live.place(done);
                let from = entry.at[0] + from;
                let len = in_saved.min(in_live).min(chunk_bytes - from % chunk_bytes);
                let copy = DeviceCopy {
                    from: (from % chunk_bytes) as usize,
                    to: target.start + to as usize,
                    len: len as usize,
                };
                chunks.entry((from / chunk_bytes) as usize).or_default().push((index, copy));
                done += len;
            }
            target.len += done as usize;
        }
        Ok(target)
    }
}
