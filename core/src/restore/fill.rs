//! Reads a shard into the caller's tensors. Checks every chunk, and takes each from the
//! nearest copy that has good bytes.
//!
//! A caller may read a shard in several parts, because memory for the whole state may not be free at once, as
//! when tensors go on to a device.
//!
//! # Invariants
//!
//! - A chunk that does not match its checksum in one copy is read from the next. If no copy has
//!   good bytes, the read fails.
//! - Each damaged copy is reported once per restore, however many parts the caller reads.
//! - Bytes from a disk or a bucket reach the caller's memory only after they were checked. Bytes that are in
//!   memory already (a slot, the page cache) are checked while they are copied; if they are damaged, the
//!   next copy overwrites them.
//! - A file that is truncated during the read gives an error, and never kills the process, unless it is one
//!   of this process's own slots.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::{
    cached::CachedFile,
    priority::RESTORES,
    reshard::Catalog,
    sender::{ReadFrom, Sender, ShardUpload, Upload},
    shard::{PIECE_BYTES, READERS, ReadReport, ShardReader, read_chunk, run_on},
    sources::RestoreEnd,
};
use crate::{
    error::{Error, ErrorKind, Result},
    ids::Rank,
    state::copy::{Memory, Piece, Plan, restore, restore_chunk, threads_for, threads_for_device},
    tier::{Source, TierKind, packed::reader},
    util::{buffer::AlignedBuf, events::add, notify::locked, share::scaled},
};

/// The state of reading one copy.
#[derive(Default)]
struct Read {
    source: Option<Box<dyn Source>>,
    good: usize,
    bad: BTreeSet<usize>,
    /// Chunks of `bad` that other nodes' replicas have repaired meanwhile.
    repaired: BTreeSet<usize>,
    /// The reason, if the whole copy is bad for one reason.
    trouble: Option<String>,
}

/// The chunks that are still missing after all copies were read.
struct MissingChunks {
    chunks: Vec<usize>,
    /// True if the job has reused the slot meanwhile.
    retired: bool,
    /// The error of a tier that did not answer.
    unanswered: Option<Error>,
}

/// A restore of one rank's tensors: from its own shard, and from those of other ranks
/// that store tensors for it.
pub struct ShardRestore {
    pub(super) from: ShardReader,
    /// One entry for each of `from.copies`.
    read: Vec<Read>,
    /// The shards of other ranks that are known so far: those that store tensors for this rank, or those of
    /// all ranks if parts of a tensor had to be found.
    pub(super) others: Vec<ShardRestore>,
    /// The tensors that other ranks store, and the rank that stores each.
    pub(super) left: HashMap<String, Rank>,
    /// An index of the boxes in all known shards. Built when parts of a tensor are first read.
    pub(super) catalog: Option<Catalog>,
    /// The index of each tensor in the manifest, by name. Built when parts of a tensor are first read.
    pub(super) places: Option<HashMap<String, usize>>,
    _ends: RestoreEndGuard,
}

/// Reports that the restore has ended, even if it failed.
struct RestoreEndGuard(Option<Arc<RestoreEnd>>);

impl Drop for RestoreEndGuard {
    fn drop(&mut self) {
        self.0.iter().for_each(|over| over.report());
    }
}

impl ShardReader {
    /// Copies the tensors named in `targets` into the caller's memory. Other tensors are not read.
    ///
    /// # Errors
    /// [`Error::Lost`] if no tier has good bytes for some chunk. The targets then hold a
    /// mixture of old and new bytes.
    ///
    /// # Safety
    /// Each target is writable memory of exactly the tensor's size and overlaps no other target. No other
    /// thread accesses it until this function returns.
    pub unsafe fn read(
        &self,
        targets: &HashMap<String, Memory>,
        threads: Option<usize>,
    ) -> Result<ReadReport> {
        let mut reading = ShardRestore::of(self.clone());
        // SAFETY: the caller upholds the same contract.
        unsafe { reading.fill(targets, threads) }?;
        Ok(reading.finish())
    }
}

impl ShardRestore {
    /// Prepares a restore. Reads nothing yet.
    #[must_use]
    pub fn of(from: ShardReader) -> Self {
        let read = from.copies.iter().map(|_| Read::default()).collect();
        let elsewhere = from.manifest().replicated.iter().flat_map(|r| r.elsewhere(from.rank.0));
        let left = elsewhere.map(|tensor| (tensor.name.clone(), Rank(tensor.saver))).collect();
        let others = from.others.iter().map(|other| Self::of_other(&from, other.clone())).collect();
        let _ends = RestoreEndGuard(from.restore_end.clone());
        Self { from, read, others, left, catalog: None, places: None, _ends }
    }

    /// Prepares a restore of `other`, the shard of another rank of the same checkpoint.
    pub(super) fn of_other(from: &ShardReader, mut other: ShardReader) -> Self {
        other.other_shards = other.other_shards.or_else(|| from.other_shards.clone());
        Self::of(other)
    }

    /// Copies the tensors named in `targets` into the caller's memory. Chunks that have
    /// none of them are not read.
    ///
    /// # Errors
    /// [`Error::Lost`] if no tier has good bytes for some chunk. The targets then hold a
    /// mixture of old and new bytes.
    ///
    /// # Safety
    /// Each target is writable memory of exactly the tensor's size and overlaps no other target. No other
    /// thread accesses it until this function returns.
    pub unsafe fn fill(
        &mut self,
        targets: &HashMap<String, Memory>,
        threads: Option<usize>,
    ) -> Result<()> {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.fill_beside(targets, None, threads) }
    }

    /// [`fill`](Self::fill), which also sends the chunks that `upload` wants.
    ///
    /// # Safety
    /// As [`fill`](Self::fill), also for the tensors of `upload`.
    pub(super) unsafe fn fill_beside(
        &mut self,
        targets: &HashMap<String, Memory>,
        upload: Option<&Upload<'_>>,
        threads: Option<usize>,
    ) -> Result<()> {
        let ranks = upload.iter().flat_map(|upload| upload.ranks());
        let mut by_rank: BTreeMap<_, _> = ranks.map(|rank| (rank, HashMap::new())).collect();
        for (name, memory) in targets {
            let rank = self.left.get(name).copied().unwrap_or(self.from.rank);
            by_rank.entry(rank).or_default().insert(name.clone(), memory.clone());
        }
        // SAFETY: the caller upholds the contract, and each tensor goes to exactly one rank's targets.
        unsafe { self.fill_by_rank(by_rank, upload, threads) }
    }

    /// # Safety
    /// As [`fill`](Self::fill).
    pub(super) unsafe fn fill_by_rank(
        &mut self,
        targets: BTreeMap<Rank, HashMap<String, Memory>>,
        upload: Option<&Upload<'_>>,
        threads: Option<usize>,
    ) -> Result<()> {
        for (rank, targets) in targets {
            let shard = self.shard(rank)?;
            // SAFETY: the caller upholds the contract of `fill`.
            unsafe { shard.fill_own(&targets, upload.and_then(|it| it.of(rank)), threads) }?;
        }
        Ok(())
    }

    /// This rank's shard, or the known shard of another rank.
    pub(super) fn shard(&mut self, rank: Rank) -> Result<&mut Self> {
        if rank == self.from.rank {
            return Ok(self);
        }
        let known = self.others.iter_mut().find(|other| other.from.rank == rank);
        known.ok_or_else(|| {
            Error::Bug(format!("the restore needs {rank}'s shard, which was not opened"))
        })
    }

    /// # Safety
    /// Same contract as [`fill`](Self::fill), for the targets in this shard.
    unsafe fn fill_own(
        &mut self,
        targets: &HashMap<String, Memory>,
        upload: Option<ShardUpload<'_>>,
        threads: Option<usize>,
    ) -> Result<()> {
        let plan = self.plan(targets)?;
        let is_wanted = |c: &usize| plan.wants(*c) || upload.is_some_and(|it| it.wants(*c));
        let all: Vec<usize> = (0..plan.chunks()).filter(is_wanted).collect();
        // SAFETY: the caller upholds the contract of `fill`.
        let mut left = unsafe { self.read_copies(&plan, upload, all, threads) };
        let is_worth_another_try = !left.chunks.is_empty()
            && ((!left.retired && self.fetch()) || self.add_more_copies(left.retired)?);
        if is_worth_another_try {
            // SAFETY: the caller upholds the contract of `fill`.
            left = unsafe { self.read_copies(&plan, upload, left.chunks, threads) };
        }
        if left.chunks.is_empty() {
            return Ok(());
        }
        if left.retired {
            let what = format!("{}, which its job deleted while it was being read,", self.from.key);
            return Err(Error::NotFound { what });
        }
        if let Some(e) = left.unanswered {
            return Err(e); // The silent tier may have good bytes, so mark nothing as bad.
        }
        self.from.mark_lost();
        Err(self.from.lost(&self.sentences()))
    }

    /// Asks the agent to repair chunks that no copy on this node has, from other nodes or the bucket. The
    /// shard may be another rank's, of which this node holds a replica.
    fn fetch(&mut self) -> bool {
        let Some(repair_service) = &self.from.repair_service else { return false };
        let damaged: Vec<_> = self.read.iter().map(|copy| &copy.bad - &copy.repaired).collect();
        if !repair_service.fetch(self.from.rank, &damaged) {
            return false;
        }
        for (copy, repaired) in self.read.iter_mut().zip(damaged) {
            copy.repaired.extend(repaired);
        }
        true
    }

    /// Adds copies to those that this restore reads. A job frees memory when its disk has the checkpoint,
    /// also while another rank reads from there.
    fn add_more_copies(&mut self, has_moved: bool) -> Result<bool> {
        let found = self.from.add_more_copies(has_moved)?;
        self.read.resize_with(self.from.copies.len(), Read::default);
        Ok(found)
    }

    /// Reads the chunks in `left` from one copy after the other, nearest first.
    ///
    /// # Safety
    /// Same contract as [`fill`](Self::fill), for the targets in this shard.
    unsafe fn read_copies(
        &mut self,
        plan: &Plan,
        upload: Option<ShardUpload<'_>>,
        mut left: Vec<usize>,
        threads: Option<usize>,
    ) -> MissingChunks {
        let _restoring = RESTORES.begin();
        let mut retired = false;
        let mut unanswered = None;
        for index in 0..self.read.len() {
            if left.is_empty() {
                break;
            }
            let wanted = left.len();
            // SAFETY: the caller upholds the contract of `fill`.
            let (mut bad, trouble) = unsafe { self.read_copy(index, plan, upload, &left, threads) };
            // A slot that is mapped here is checked as a whole, also where another copy has helped already.
            let asked: BTreeSet<usize> = left.into_iter().collect();
            bad.retain(|chunk| asked.contains(chunk));
            self.read[index].good += wanted - bad.len();
            if !bad.is_empty() && !self.from.repairs && self.from.is_retired(index) {
                retired = true; // The job has reused the slot, so the copy is gone, not damaged.
            } else if !bad.is_empty() {
                let before = &mut self.read[index];
                let new = bad.iter().filter(|chunk| before.bad.insert(**chunk)).count();
                add(&self.from.event_log.counters.checksum_failures, new as u64);
                if let Some(e) = trouble {
                    before.trouble.get_or_insert_with(|| e.chain());
                    // The copy is neither damaged nor missing: the tier did not answer, or there was
                    // no room to fetch the bytes.
                    if !matches!(e.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) {
                        unanswered.get_or_insert(e);
                    }
                }
            }
            left = bad;
        }
        MissingChunks { chunks: left, retired, unanswered }
    }

    /// Ends the restore: reports damaged copies, once, and repairs them.
    #[must_use]
    pub fn finish(self) -> ReadReport {
        self.end().1
    }

    /// Same as [`finish`](Self::finish). Also returns how many chunks came from the tier in the report.
    fn end(mut self) -> (usize, ReadReport) {
        let others = std::mem::take(&mut self.others);
        let (mut most, mut report) = self.end_own();
        for (chunks, other) in others.into_iter().map(Self::end) {
            report.damaged.extend(other.damaged);
            if chunks > most {
                (most, report.tier) = (chunks, other.tier);
            }
        }
        (most, report)
    }

    fn end_own(self) -> (usize, ReadReport) {
        let most = self.read.iter().map(|copy| copy.good).max().unwrap_or(0);
        let nearest = self.read.iter().position(|copy| copy.good == most).unwrap_or(0);
        let report = ReadReport { tier: self.from.tier(nearest).kind(), damaged: self.sentences() };
        self.from.report(&report);
        if self.from.repairs {
            let bad: Vec<_> = self.read.iter().map(|copy| &copy.bad - &copy.repaired).collect();
            self.from.repair(&bad);
        }
        (most, report)
    }

    fn sentences(&self) -> Vec<String> {
        let bad = self.read.iter().enumerate().filter(|(_, copy)| !copy.bad.is_empty());
        let found = bad.map(|(index, copy)| {
            let chunks = || self.from.chunks_in_words(index, &copy.bad);
            copy.trouble.clone().unwrap_or_else(chunks)
        });
        self.from.bad.iter().map(|b| b.why.clone()).chain(found).collect()
    }

    fn plan(&self, targets: &HashMap<String, Memory>) -> Result<Plan> {
        let manifest = self.from.manifest();
        let size = |n: u64| {
            usize::try_from(n).map_err(|_| {
                Error::Bug("the checkpoint is too large for this machine's address space".into())
            })
        };
        let mut pieces = Vec::with_capacity(manifest.tensors.len() + 2);
        let mut at = 0;
        let skip_to = |pieces: &mut Vec<Piece>, at: &mut usize, to: usize| {
            if to > *at {
                let len = to - *at;
                pieces.push(Piece {
                    offset: *at,
                    len,
                    memory: Memory::Skip,
                    now: false,
                    tag: None,
                });
            }
            *at = to;
        };
        for tensor in &manifest.tensors {
            let begin = size(tensor.at[0])?;
            let end = size(tensor.at[1])?;
            skip_to(&mut pieces, &mut at, begin);
            let memory = targets.get(&tensor.name).cloned().unwrap_or(Memory::Skip);
            pieces.push(Piece { offset: begin, len: end - begin, memory, now: false, tag: None });
            at = end;
        }
        skip_to(&mut pieces, &mut at, size(manifest.payload.length)?);
        Plan::new(pieces, size(manifest.payload.length)?, size(manifest.payload.chunk_bytes)?)
    }

    /// Reads chunks from one copy. Returns the chunks that are not good there, and an error if there was one.
    unsafe fn read_copy(
        &mut self,
        index: usize,
        plan: &Plan,
        upload: Option<ShardUpload<'_>>,
        chunks: &[usize],
        threads: Option<usize>,
    ) -> (Vec<usize>, Option<Error>) {
        let from = &self.from;
        let payload = &from.copies[index].manifest.payload;
        let is_ram = from.tier(index).kind() == TierKind::Ram;
        let slot = from.slot.as_ref().filter(|_| is_ram && index == 0);
        if let (Some(slot), None) = (slot, upload) {
            let threads = threads.unwrap_or_else(|| threads_for(plan.len()));
            let bytes = slot.bytes(plan.len());
            // SAFETY: the slot has at least `plan.len()` readable bytes, and the caller upholds
            // the contract for the targets.
            let bad = unsafe { restore(plan, bytes.as_ptr(), &payload.chunks, threads) };
            return (bad.into_iter().map(|c| c as usize).collect(), None);
        }
        let before = &mut self.read[index].source;
        let source = match before {
            Some(source) => source,
            None => match reader::open(from.tier(index), &from.key, payload) {
                Ok(source) => before.insert(source),
                Err(e) => return (chunks.to_vec(), Some(e)),
            },
        };
        let source = &**source;
        let is_cached = |chunk: &usize| {
            let range = plan.chunk(*chunk);
            source.is_cached(range.start as u64, range.len())
        };
        let cached = chunks.first().is_some_and(is_cached);
        let in_memory = CachedFile::new(source, plan, if cached { chunks.len() } else { 0 });
        let next = AtomicUsize::new(0);
        let bad = Mutex::new(Vec::new());
        let trouble = Mutex::new(None);
        let work = || {
            let mut buffer = AlignedBuf::new(PIECE_BYTES);
            let mut sender = None;
            while let Some(chunk) = chunks.get(next.fetch_add(1, Ordering::Relaxed)) {
                let crc = payload.chunks[*chunk];
                let good = if let Some(upload) = upload.filter(|it| it.wants(*chunk)) {
                    let sender = sender.get_or_insert_with(|| Sender::new(upload, source, payload));
                    // SAFETY: both maps are as long as the payload.
                    let mut read = |from| unsafe { sender.read(*chunk, from) };
                    let good = match slot {
                        Some(slot) => read(ReadFrom::Map(slot.bytes(plan.len()).as_ptr())),
                        None if is_cached(chunk) => in_memory
                            .read(*chunk, |map| read(map.map_or(ReadFrom::Memory, ReadFrom::Map))),
                        None => read(ReadFrom::Storage),
                    };
                    if matches!(good, Ok(true)) {
                        // SAFETY: the caller upholds the contract for the targets, and `next` gives
                        // each chunk to one thread only.
                        unsafe { sender.send(plan, *chunk) };
                    }
                    good
                } else if is_cached(chunk) {
                    let piece = &mut buffer[..PIECE_BYTES];
                    // SAFETY: the caller upholds the contract for the targets, and `next` gives
                    // each chunk to one thread only.
                    unsafe { in_memory.restore(*chunk, crc, piece) }
                } else {
                    read_chunk(source, payload, *chunk, &mut buffer)
                        // SAFETY: the caller upholds the contract for the targets, and `next` gives
                        // each chunk to one thread only.
                        .map(|bytes| unsafe { restore_chunk(plan, *chunk, bytes, crc) })
                };
                match good {
                    Ok(true) => {}
                    Ok(false) => locked(&bad).push(*chunk),
                    Err(e) => {
                        locked(&trouble).get_or_insert(e);
                        locked(&bad).push(*chunk);
                    }
                }
            }
        };
        // Threads that wait for a disk take no core, so their number is fixed. Threads that copy from memory
        // take one core each, as when reading from a slot.
        let usual = if upload.is_some() { threads_for_device } else { threads_for };
        let copiers = || threads.unwrap_or_else(|| usual(plan.len()));
        let readers = if cached { copiers() } else { scaled(READERS, payload.length) };
        run_on(readers.min(chunks.len()), &work);
        let mut bad = std::mem::take(&mut *locked(&bad));
        bad.sort_unstable();
        (bad, locked(&trouble).take())
    }
}
