//! Restores chunks from a file that is in memory: a slot, or a file in the page cache.
//!
//! A map saves one copy of each byte, but its pages must be mapped and unmapped. Which is faster depends on
//! the size of the pages, the file system and the kernel: 1 GB on two cores of an AMD EPYC took 61 ms mapped
//! and 83 ms read with huge pages, but 126 and 98 ms with small ones. So a restore times its first chunks
//! both ways.
//!
//! # Invariants
//!
//! - Only a system call decides that a chunk is damaged or unreadable.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

use crate::{
    error::Result,
    state::copy::{Plan, restore_passing},
    tier::Source,
    util::{
        clock::{Clock, SystemClock},
        huge_pages::AlignedMap,
        sigbus,
    },
};

/// How many chunks are timed, half of them each way. A smaller restore only reads.
const TRIALS: usize = 12;

/// One restore from one file. Several threads share it.
pub(super) struct CachedFile<'a> {
    source: &'a dyn Source,
    plan: &'a Plan,
    map: Option<AlignedMap>,
    /// The file was truncated under the map.
    is_detached: AtomicBool,
    begun: AtomicUsize,
    /// The shortest time of a chunk that was read, and of one that was mapped.
    best_ns: [AtomicU64; 2],
}

impl<'a> CachedFile<'a> {
    /// `chunks` is how many chunks are expected to come from memory.
    pub(super) fn new(source: &'a dyn Source, plan: &'a Plan, chunks: usize) -> Self {
        let file = source.file().filter(|_| chunks > TRIALS && sigbus::install());
        let map = file.and_then(|file| AlignedMap::new(file, plan.len() as u64));
        Self {
            source,
            plan,
            map,
            is_detached: false.into(),
            begun: 0.into(),
            best_ns: [u64::MAX.into(), u64::MAX.into()],
        }
    }

    /// As [`restore_passing`].
    ///
    /// # Safety
    /// As [`restore_passing`].
    pub(super) unsafe fn restore(&self, chunk: usize, crc: u32, buffer: &mut [u8]) -> Result<bool> {
        let read = |at: usize, into: &mut [u8]| self.source.read_at(at as u64, into);
        // SAFETY: the map is as long as the payload, and the caller vouches for the targets.
        self.read(chunk, |map| unsafe { restore_passing(self.plan, chunk, crc, map, buffer, read) })
    }

    /// Calls `copy` with the start of the map, or with `None` if it must read from the source. `copy`
    /// returns whether the chunk was good. If it was not in the map, `copy` is called again.
    pub(super) fn read(
        &self,
        chunk: usize,
        mut copy: impl FnMut(Option<*const u8>) -> Result<bool>,
    ) -> Result<bool> {
        let number = self.begun.fetch_add(1, Relaxed);
        let begun = SystemClock.monotonic();
        let [read_ns, mapped_ns] = self.best_ns.each_ref().map(|ns| ns.load(Relaxed));
        let maps = if number < TRIALS { number % 2 == 1 } else { mapped_ns < read_ns };
        let mut is_good = false;
        if let Some(map) = self.map.as_ref().filter(|_| maps && !self.is_detached.load(Relaxed)) {
            let mapped = || copy(Some(map.addresses.start as *const u8));
            is_good = sigbus::guarded_range(map.addresses.clone(), &self.is_detached, mapped)
                .unwrap_or(Ok(false))?;
            // Mapped pages would count as this process's memory.
            let _ = map.advise(self.plan.chunk(chunk), libc::MADV_DONTNEED);
        }
        let is_good = is_good || copy(None)?;
        // The first chunk has the header, which is not copied.
        if (1..TRIALS).contains(&number) {
            self.best_ns[usize::from(maps)]
                .fetch_min((SystemClock.monotonic() - begun).as_nanos() as u64, Relaxed);
        }
        Ok(is_good)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::state::{
        copy::{Memory, Piece},
        strided::Address,
    };

    const CHUNK: usize = 128 << 10;

    #[test]
    fn restore_detects_corruption_and_truncation_with_both_mmap_and_read() {
        let bytes = Vec::from_iter((0..16 * CHUNK).map(|at| (at % 251) as u8));
        let file = tempfile::tempfile().unwrap();
        let mut target = vec![0_u8; bytes.len()];
        file.write_all_at(&bytes, 0).unwrap();
        let source =
            crate::tier::directory::source(file.try_clone().unwrap(), "x".into(), false).unwrap();
        let ends = [0, 9, CHUNK + 40_001, CHUNK + 40_004, 4 * CHUNK - 5, bytes.len()];
        let base = target.as_mut_ptr();
        let pieces = ends.windows(2).map(|end| {
            let memory = Memory::Bytes(Address::new(base.wrapping_add(end[0])));
            Piece { offset: end[0], len: end[1] - end[0], memory, now: false, tag: None }
        });
        let plan = Plan::new(pieces.collect(), bytes.len(), CHUNK).unwrap();
        let crc = |chunk| crc32fast::hash(&bytes[plan.chunk(chunk)]);
        for chunk in 0..plan.chunks() {
            let read = |at: usize, into: &mut [u8]| source.read_at(at as u64, into);
            let map = Some(bytes.as_ptr());
            let buffer = &mut [0; 4096];
            // SAFETY: the plan covers `target`, which nothing else uses.
            let is_good = unsafe { restore_passing(&plan, chunk, crc(chunk), map, buffer, read) };
            assert!(is_good.unwrap());
        }
        assert!(target == bytes);

        let cached = CachedFile::new(&*source, &plan, plan.chunks());
        // SAFETY: as above.
        let both_ways =
            || [(); 2].map(|()| unsafe { cached.restore(5, crc(5), &mut [0; 4096]) }.ok());
        assert_eq!(both_ways(), [Some(true); 2]);
        file.write_all_at(&[255], 5 * CHUNK as u64 + 77).unwrap();
        assert_eq!(both_ways(), [Some(false); 2]);
        file.set_len(CHUNK as u64).unwrap();
        assert_eq!(both_ways(), [None; 2]);
        assert!(cached.is_detached.load(Relaxed));
    }
}
