//! One rank's shard of a checkpoint, with all its copies. Reports damaged copies and
//! repairs them from good ones.
//!
//! If ranks hold replicated tensors, only one of them stores each tensor. The other ranks' [`ShardReader`]s
//! then contain that rank's shard too (`others`).
//!
//! This module does not copy bytes into tensors: `fill` does.
//!
//! # Invariants
//!
//! - A repair writes only bytes that were checked. If the process dies during a repair, the
//!   copy still counts as damaged.

mod payload;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::sources::{Copies, MoreCopies, RepairService, RestoreEnd};
use crate::{
    catalog::{
        copies::{BadCopy, ShardCopy},
        notes::Notes,
        survey::mark_bad,
    },
    error::{Error, ErrorKind, Result},
    format::{
        manifest::{Meta, ShardManifest, TensorEntry},
        paths::CheckpointKey,
    },
    ids::{Rank, Step},
    tier::{
        Payload, Source, Tier, TierKind, create_same, label, memory::map::SlotMap, packed::reader,
        read_manifest,
    },
    util::{
        buffer::{AlignedBuf, padded},
        clock::SystemClock,
        events::{EventLog, add},
        meter::Meter,
        notify::locked,
    },
};

/// Chunks that are read from a file at the same time. A disk needs a few requests in flight, and four
/// buffers of 4 MiB take 16 MiB.
pub(crate) const READERS: usize = 4;

/// Bytes that are read from memory at a time. This many still are in the second-level cache when
/// they are checked and copied.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// A shard and the copies from which it can be read, nearest first.
#[derive(Clone, Debug)]
pub struct ShardReader {
    /// The checkpoint.
    pub key: CheckpointKey,
    /// The rank that saved the shard.
    pub rank: Rank,
    pub(crate) tiers: Vec<Arc<dyn Tier>>,
    pub(crate) copies: Vec<ShardCopy>,
    pub(crate) bad: Vec<BadCopy>,
    /// The mapped slot of this process, if it holds the shard.
    pub(crate) slot: Option<Arc<SlotMap>>,
    pub(crate) event_log: EventLog,
    /// True if damaged copies are to be repaired. False for readers outside the job, which never write.
    pub(crate) repairs: bool,
    /// True if a shard without a good copy is to be marked as bad, so that the next
    /// resume skips its checkpoint.
    pub(crate) marks: bool,
    /// Makes repairs and marks through the agent, if the agent owns the rank.
    pub(crate) repair_service: Option<Arc<dyn RepairService>>,
    /// Notified after the shard has been read.
    pub(crate) restore_end: Option<Arc<RestoreEnd>>,
    /// Finds further copies, as in a bucket. Used only if the known copies are not enough.
    pub(crate) more_copies: Option<MoreCopies>,
    /// Shards of other ranks that store tensors of this rank. They are only read.
    pub others: Vec<ShardReader>,
    /// Finds the shards of the remaining ranks, which may hold parts of a tensor.
    pub(crate) other_shards: Option<OtherShards>,
}

/// Finds the shards of other ranks on demand.
#[derive(Clone)]
pub(crate) struct OtherShards(Arc<FindRest>);

type FindRest = dyn Fn(&[Rank]) -> Result<Vec<ShardReader>> + Send + Sync;

impl OtherShards {
    pub(crate) fn new(
        find: impl Fn(&[Rank]) -> Result<Vec<ShardReader>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(find))
    }

    fn find(&self, ranks: &[Rank]) -> Result<Vec<ShardReader>> {
        (self.0)(ranks)
    }
}

impl std::fmt::Debug for OtherShards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Rest")
    }
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct ReadReport {
    /// The tier that most chunks came from.
    pub tier: TierKind,
    /// One sentence for each damaged copy.
    pub damaged: Vec<String>,
}

impl ShardReader {
    /// A shard with these copies in these tiers. It is only read, never repaired or marked.
    pub(crate) fn of(
        key: CheckpointKey,
        rank: Rank,
        tiers: Vec<Arc<dyn Tier>>,
        (copies, bad): (Vec<ShardCopy>, Vec<BadCopy>),
        event_log: EventLog,
    ) -> Self {
        Self {
            key,
            rank,
            tiers,
            copies,
            bad,
            slot: None,
            event_log,
            repairs: false,
            marks: false,
            repair_service: None,
            restore_end: None,
            more_copies: None,
            others: Vec::new(),
            other_shards: None,
        }
    }

    /// Finds the shards of other ranks of the same checkpoint.
    ///
    /// # Errors
    /// For some rank, no tier that this process can read has a good copy of the manifest.
    pub fn find_rest(&self, ranks: &[Rank]) -> Result<Vec<Self>> {
        match &self.other_shards {
            Some(rest) => rest.find(ranks),
            None => Err(Error::Bug(format!(
                "{}: this reader cannot open the shards of other ranks",
                self.key
            ))),
        }
    }

    /// The checkpoint's step.
    #[must_use]
    pub fn step(&self) -> Step {
        self.key.step
    }

    /// Opens the payload of the first copy.
    ///
    /// # Errors
    /// The tier did not answer.
    pub(crate) fn open_first(&self) -> Result<Box<dyn Source>> {
        let payload = self.manifest().payload.stored_file();
        self.tier(0).open(&self.key.file(payload))
    }

    /// The shard's manifest.
    #[must_use]
    pub fn manifest(&self) -> &ShardManifest {
        &self.copies[0].manifest
    }

    /// All tensors that this rank had when it saved: those in its own shard, then those that other ranks
    /// store for it. For a tensor that was saved in parts, its entries for these parts.
    pub fn tensors(&self) -> impl Iterator<Item = &TensorEntry> {
        let elsewhere = self.others.iter().flat_map(|other| {
            let names = self.left_to(other.rank);
            other.manifest().tensors.iter().filter(move |t| names.contains(t.name.as_str()))
        });
        self.manifest().tensors.iter().chain(elsewhere)
    }

    /// The other ranks that store tensors of this rank.
    pub(crate) fn savers_of_replicated(&self) -> BTreeSet<Rank> {
        let elsewhere = self.manifest().replicated.iter().flat_map(|r| r.elsewhere(self.rank.0));
        elsewhere.map(|tensor| Rank(tensor.saver)).collect()
    }

    /// The names of this rank's tensors that `saver` stores.
    #[must_use]
    pub fn left_to(&self, saver: Rank) -> HashSet<&str> {
        let elsewhere = self.manifest().replicated.iter().flat_map(|r| r.elsewhere(self.rank.0));
        elsewhere.filter(|t| t.saver == saver.0).map(|t| t.name.as_str()).collect()
    }

    /// The manifest's bytes, in the form without compression.
    #[must_use]
    pub fn manifest_bytes(&self) -> &[u8] {
        &self.copies[0].bytes
    }

    pub(super) fn tier(&self, copy: usize) -> &dyn Tier {
        &*self.tiers[self.copies[copy].tier]
    }

    pub(super) fn chunks_in_words(&self, copy: usize, bad: &BTreeSet<usize>) -> String {
        let payload = self.copies[copy].manifest.payload.stored_file();
        let file = label(self.tier(copy), &self.key.file(payload));
        let shown: Vec<String> = bad.iter().take(4).map(ToString::to_string).collect();
        let more = if bad.len() > 4 { ", ..." } else { "" };
        let s = if bad.len() == 1 { "" } else { "s" };
        format!(
            "{file} is damaged: chunk{s} {}{more} of {}",
            shown.join(", "),
            self.manifest().payload.chunks.len()
        )
    }

    pub(super) fn lost(&self, damaged: &[String]) -> Error {
        Error::Lost { step: self.key.step, rank: self.rank, why: damaged.join("; ") }
    }

    /// Looks for more copies, because the known ones are not enough. If the shard `has_moved`, the tiers
    /// that had none come first, and otherwise those further away, such as a bucket. Returns false if there
    /// is nothing more to try.
    pub(super) fn add_more_copies(&mut self, has_moved: bool) -> Result<bool> {
        let before = self.copies.len();
        let shards = self.other_shards.as_ref().filter(|_| has_moved);
        let found = match shards.map_or(Ok(Vec::new()), |shards| shards.find(&[self.rank])) {
            // By kind, because an agent's error has only that.
            Err(e) if matches!(e.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => Vec::new(),
            found => found?,
        };
        for Self { tiers, mut copies, .. } in found {
            let known: Vec<_> = (0..self.copies.len()).map(|copy| self.tier(copy).kind()).collect();
            copies.retain(|copy| !known.contains(&tiers[copy.tier].kind()));
            self.add_copies((tiers, copies));
        }
        if self.copies.len() > before {
            return Ok(true);
        }
        let Some(further) = self.more_copies.take() else { return Ok(false) };
        self.add_copies(further.find()?);
        Ok(true)
    }

    /// Adds the copies that have this shard's manifest, to be read after those that are known already.
    pub(super) fn add_copies(&mut self, (tiers, mut copies): Copies) {
        copies.retain(|copy| copy.bytes.as_slice() == self.manifest_bytes());
        let first = self.tiers.len();
        self.tiers.extend(tiers);
        self.copies.extend(copies.into_iter().map(|c| ShardCopy { tier: first + c.tier, ..c }));
    }

    /// Marks this rank's shard as bad after no good copy was found, so that the next
    /// resume skips the checkpoint.
    pub(crate) fn mark_lost(&self) {
        let bucket = self.tiers.iter().map(|tier| &**tier).find(|it| it.kind() == TierKind::Object);
        let home = self.tiers.iter().rev().find(|tier| tier.kind() != TierKind::Object);
        match (&self.repair_service, home) {
            _ if !self.marks => {}
            (Some(repair_service), _) => repair_service.lost(self.rank),
            (None, Some(home)) => {
                mark_bad((&**home, bucket), &self.event_log, &self.key, self.rank)
            }
            (None, None) => {}
        }
    }

    pub(super) fn report(&self, report: &ReadReport) {
        for why in &report.damaged {
            self.event_log.warn(
                "damaged_copy",
                Some(self.key.step.0),
                format!("{}: {why}; the restore used another copy", self.key.step),
            );
        }
    }

    /// Repairs damaged chunks and bad copies. `damaged` has the chunks of each copy. Reports each repair;
    /// copies that cannot be repaired stay as they are.
    pub(crate) fn repair(&self, damaged: &[BTreeSet<usize>]) {
        if let Some(repair_service) = &self.repair_service {
            if !self.bad.is_empty() || damaged.iter().any(|chunks| !chunks.is_empty()) {
                repair_service.repair(self.rank, damaged);
            }
            return;
        }
        for (copy, chunks) in damaged.iter().enumerate().filter(|(_, chunks)| !chunks.is_empty()) {
            let repaired = chunks.iter().try_for_each(|chunk| self.repair_chunk(copy, *chunk));
            self.report_repair(self.copies[copy].tier, repaired);
        }
        // Rebuild copies whose manifest is bad, or whose payload is missing or has the wrong length.
        for bad in &self.bad {
            let Some(tier) = self.tiers.iter().position(|t| t.kind() == bad.tier) else { continue };
            self.report_repair(tier, self.replace(&*self.tiers[tier]));
        }
    }

    /// Repairs damaged chunks of the first copies with good bytes from any other copy.
    ///
    /// # Errors
    /// No copy has good bytes for a chunk, or a repair could not be written.
    pub(crate) fn repair_all(&self, damaged: &[BTreeSet<usize>]) -> Result<()> {
        let what = (self.key.step.0, "repairing");
        let meter = Meter::new((&SystemClock, &self.event_log), what, 0, std::time::Duration::MAX);
        for (copy, chunks) in damaged.iter().enumerate().filter(|(_, chunks)| !chunks.is_empty()) {
            for chunk in chunks {
                self.repair_chunk(copy, *chunk)?;
                meter.add(self.manifest().payload.chunk_bytes);
            }
            self.report_repair(self.copies[copy].tier, Ok(()));
        }
        Ok(())
    }

    fn report_repair(&self, tier: usize, repaired: Result<()>) {
        let step = Some(self.key.step.0);
        let tier = &self.tiers[tier];
        match repaired {
            Ok(()) => {
                add(&self.event_log.counters.repairs, 1);
                let text =
                    format!("{}: repaired the copy in the {} tier", self.key.step, tier.kind());
                self.event_log.info("repaired", step, text);
            }
            Err(e) => {
                let text = format!(
                    "{}: could not repair the copy in the {} tier: {}",
                    self.key.step,
                    tier.kind(),
                    e.chain()
                );
                self.event_log.warn("repair_failed", step, text);
            }
        }
    }

    fn repair_chunk(&self, copy: usize, chunk: usize) -> Result<()> {
        let mut buffer = AlignedBuf::new(1);
        let good = self.good_chunk(&Opened::default(), copy, chunk, &mut buffer)?;
        let payload = &self.copies[copy].manifest.payload;
        if payload.stored.is_some() {
            let what = format!("repair a chunk of {}, which is compressed", payload.stored_file());
            return Err(Error::Io { what, source: std::io::ErrorKind::Unsupported.into() });
        }
        let offset = chunk as u64 * payload.chunk_bytes;
        self.tier(copy).repair(&self.key.file(&payload.file), offset, good)
    }

    /// The same as [`good_chunk`](Self::good_chunk), and looks for further copies if no known one is good.
    /// These then come first, because a lost node would delay every chunk. Returns the chunk's length.
    fn chunk_from_anywhere(
        &self,
        opened: &Opened,
        chunk: usize,
        buffer: &mut AlignedBuf,
    ) -> Result<usize> {
        let mut read = |shard: &Self, opened| {
            shard.good_chunk(opened, usize::MAX, chunk, buffer).map(<[u8]>::len)
        };
        if let Some(Some(further)) = opened.further.get() {
            let first = read(&further.0, &further.1);
            return first.or_else(|e| read(self, opened).map_err(|own| undecided(e, own)));
        }
        let find = || {
            let mut further = self.clone();
            // The shard may have moved from its slot to the disk since it was found.
            for has_moved in [true, false] {
                if let Err(e) = further.add_more_copies(has_moved) {
                    tracing::debug!(
                        "could not look for more copies of {}: {}",
                        self.key,
                        e.chain()
                    );
                }
            }
            further.copies.drain(..self.copies.len());
            (!further.copies.is_empty()).then(|| Box::new((further, Opened::default())))
        };
        read(self, opened).or_else(|e| match opened.further.get_or_init(find) {
            Some(further) => read(&further.0, &further.1).map_err(|far| undecided(far, e)),
            None => Err(e),
        })
    }

    /// Reads a chunk from any copy except `not`, and checks it.
    fn good_chunk<'a>(
        &self,
        opened: &Opened,
        not: usize,
        chunk: usize,
        buffer: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        let mut len = None;
        let mut trouble = None;
        for index in (0..self.copies.len()).filter(|i| *i != not) {
            let payload = &self.copies[index].manifest.payload;
            let source = match opened.get(self, index) {
                Ok(source) => source,
                Err(e) => {
                    trouble = Some(e);
                    continue;
                }
            };
            match read_chunk(&*source, payload, chunk, buffer) {
                Ok(bytes) if crc32fast::hash(bytes) == payload.chunks[chunk] => {
                    len = Some(bytes.len());
                    break;
                }
                // A copy that does not answer is not damaged, unless its medium has lost the bytes.
                Err(Error::Io { source, .. })
                    if source.raw_os_error() == Some(libc::EIO) && self.more_copies.is_none() => {}
                Err(e) if e.kind() == ErrorKind::Unavailable => trouble = Some(e),
                _ => {}
            }
        }
        match len {
            Some(len) => Ok(&buffer[..len]),
            None => Err(trouble.unwrap_or_else(|| {
                self.lost(&[format!("no other copy has a good chunk {chunk}")])
            })),
        }
    }

    /// True if the copy's manifest has changed or gone since it was read, because the
    /// job has reused the slot.
    pub(super) fn is_retired(&self, copy: usize) -> bool {
        match read_manifest(self.tier(copy), &self.key, self.rank, None) {
            Ok((_, bytes)) => bytes != *self.copies[copy].bytes,
            Err(e) => e.is_not_found() || matches!(e, Error::Damaged { .. }),
        }
    }

    /// Rebuilds a copy whose manifest is bad, or whose payload is missing or has the wrong length. A payload
    /// of the right length is repaired in place, because it may be a slot that a process has mapped.
    fn replace(&self, tier: &dyn Tier) -> Result<()> {
        let manifest = self.manifest();
        let bytes = &self.copies[0].bytes;
        let name = self.key.file(&manifest.payload.file);
        let there = match tier.open(&name) {
            Ok(source) => Some(source).filter(|s| s.len() == manifest.payload.length),
            Err(e) if e.is_not_found() => None,
            Err(e) => return Err(e),
        };
        tier.delete(&self.key.manifest(self.rank))?;
        match there {
            Some(source) => {
                let mut buffer = AlignedBuf::new(1);
                let opened = Opened::default();
                for chunk in 0..manifest.payload.chunks.len() {
                    let read = read_chunk(&*source, &manifest.payload, chunk, &mut buffer);
                    let crc = manifest.payload.chunks[chunk];
                    if !read.is_ok_and(|bytes| crc32fast::hash(bytes) == crc) {
                        let good = self.good_chunk(&opened, usize::MAX, chunk, &mut buffer)?;
                        tier.repair(&name, chunk as u64 * manifest.payload.chunk_bytes, good)?;
                    }
                }
                create_same(tier, &self.key.manifest(self.rank), bytes).map(drop)
            }
            // RAM is a cache, so it need not have every shard. The next save fills it again.
            None if tier.kind() == TierKind::Ram => Ok(()),
            None => {
                tier.delete(&name)?;
                self.copy_to(tier, |_, _| Ok(()))
            }
        }
    }

    /// The shard as a payload to copy elsewhere. Each block is checked when it is read.
    #[must_use]
    pub fn payload(&self) -> impl Payload + '_ {
        payload::CheckedPayload::of(self)
    }

    /// Reads every byte of every copy, and returns the copies that are bad.
    ///
    /// # Errors
    /// None. If a tier does not answer, the result contains its error.
    pub fn verify(&self) -> Vec<BadCopy> {
        let mut findings = self.bad.clone();
        for index in 0..self.copies.len() {
            let payload = &self.copies[index].manifest.payload;
            let tier = self.tier(index);
            let source = match reader::open(tier, &self.key, payload) {
                Ok(source) => source,
                Err(e) => {
                    findings.push(BadCopy { tier: tier.kind(), why: e.chain() });
                    continue;
                }
            };
            let next = AtomicUsize::new(0);
            let bad = Mutex::new(Vec::new());
            let work = || {
                let mut buffer = AlignedBuf::new(1);
                loop {
                    let chunk = next.fetch_add(1, Ordering::Relaxed);
                    let Some(crc) = payload.chunks.get(chunk) else { break };
                    if !read_chunk(&*source, payload, chunk, &mut buffer)
                        .is_ok_and(|bytes| crc32fast::hash(bytes) == *crc)
                    {
                        locked(&bad).push(chunk);
                    }
                }
            };
            run_on(READERS.min(payload.chunks.len()), &work);
            let bad: BTreeSet<usize> = locked(&bad).drain(..).collect();
            if !bad.is_empty() {
                let why = self.chunks_in_words(index, &bad);
                findings.push(BadCopy { tier: tier.kind(), why });
            }
        }
        findings
    }
}

/// The copies' sources, each opened only once. With a bucket, each open costs a request, and read-ahead works
/// only while one source is read in sequence.
#[derive(Default)]
struct Opened {
    sources: Mutex<HashMap<usize, Arc<dyn Source>>>,
    /// The shard with only its further copies, once the known ones have lacked a chunk.
    further: OnceLock<Option<Box<(ShardReader, Opened)>>>,
}

impl Opened {
    fn get(&self, shard: &ShardReader, copy: usize) -> Result<Arc<dyn Source>> {
        if let Some(source) = locked(&self.sources).get(&copy) {
            return Ok(source.clone());
        }
        let payload = &shard.copies[copy].manifest.payload;
        let source: Arc<dyn Source> = reader::open(shard.tier(copy), &shard.key, payload)?.into();
        Ok(locked(&self.sources).entry(copy).or_insert(source).clone())
    }
}

/// Reads one chunk into an aligned buffer, without checking it.
pub(crate) fn read_chunk<'a>(
    source: &dyn Source,
    payload: &crate::format::manifest::PayloadInfo,
    chunk: usize,
    buffer: &'a mut AlignedBuf,
) -> Result<&'a [u8]> {
    let len = usize::try_from(payload.chunk_len(chunk)).unwrap_or(0);
    buffer.ensure(len);
    let offset = chunk as u64 * payload.chunk_bytes;
    if offset + len as u64 > source.len() {
        return Err(Error::damaged(payload.file.clone(), "it is shorter than its manifest says"));
    }
    source.read_at(offset, &mut buffer[..padded(len)])?;
    Ok(&buffer[..len])
}

/// A chunk counts as lost only if the `further` copies have answered too.
fn undecided(further: Error, own: Error) -> Error {
    if further.kind() == ErrorKind::Unavailable { further } else { own }
}

pub(crate) fn run_on(threads: usize, work: &(dyn Fn() + Sync)) {
    if threads <= 1 {
        return work();
    }
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
}

/// A shard's metrics and tags: those from its save, and those from later notes.
///
/// # Errors
/// A tier did not answer.
pub fn meta_of(shard: &ShardReader) -> Result<Meta> {
    let tiers: Vec<&dyn Tier> = shard.tiers.iter().map(|tier| &**tier).collect();
    let mut meta = shard.manifest().meta.clone();
    Notes::of(&tiers)?.add_to(&shard.key, shard.rank, &mut meta)?;
    Ok(meta)
}
