//! Reads every byte of every copy of a run, for `tierkeep verify`. The job may be running.
//!
//! This module repairs nothing and does not stop at errors: it records each problem and reads the next file.
//!
//! # Invariants
//!
//! - One flipped bit in any attempt record, seal, manifest or payload is found in every tier, and
//!   reported with its file and chunk. For payloads in a bucket, the store's own checksum may serve
//!   instead of reading ([`Depth`]).
//! - If a running job retires a copy while it is being read, that is not reported as damage.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::{
    catalog::{
        attempt::{self, AttemptRecord},
        commit::{TierListing, read_seal},
        survey::{CheckpointListing, list_lost_payloads, survey},
    },
    error::{Error, Result},
    format::{
        manifest::{
            PayloadInfo, Seal, ShardManifest, decode,
            facts::ShardFacts,
            replicated::{differences, differences_in_words},
        },
        paths::{ATTEMPTS, CheckpointKey, SEAL, attempt_file},
    },
    ids::{Id, Rank},
    restore::{
        reader::Reader,
        shard::{READERS, read_chunk, run_on},
    },
    tier::{Source, Tier, TierKind, label, packed::reader, read_manifest},
    util::{buffer::AlignedBuf, notify::locked},
};

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// No problem, but worth a line: an unfinished step, or a file that a dead process left.
    Note,
    /// The file could not be read or has a newer format, so nothing is known about its bytes.
    Unreadable,
    /// Bytes are missing or differ from those that were written.
    Damage,
}

/// One problem or remark.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The severity.
    pub gravity: Severity,
    /// The tier that has the file.
    pub tier: TierKind,
    /// The full path of the file or directory.
    pub file: String,
    /// The affected chunks, if the finding is about chunks.
    pub chunks: Vec<usize>,
    /// What is wrong.
    pub why: String,
}

/// The result for one checkpoint.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The checkpoint.
    pub key: CheckpointKey,
    /// True if every rank's shard can be restored from the tiers together.
    pub restorable: bool,
    /// Payload bytes that were read, over all copies.
    pub bytes: u64,
    /// Payload bytes that were not read, because the store's checksum of the file matches the manifest.
    pub confirmed_bytes: u64,
    /// All findings.
    pub findings: Vec<Finding>,
}

impl Verdict {
    /// True if all ranks' shards are there and every copy has the bytes that were written.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.restorable && self.findings.iter().all(|f| f.gravity == Severity::Note)
    }
}

/// The result for the attempt records of all tiers.
#[derive(Clone, Debug, Default)]
pub struct Records {
    /// Records that have a good copy, oldest first.
    pub good: Vec<AttemptRecord>,
    /// All findings.
    pub findings: Vec<Finding>,
}

/// Reads every attempt record of every tier, and checks that every checkpoint has one.
///
/// # Errors
/// A tier could not be listed.
pub fn verify_records(reader: &Reader) -> Result<(Records, Vec<CheckpointListing>)> {
    let tiers = reader.tiers();
    let found = survey(&tiers)?;
    let mut records = Records::default();
    let mut by_number: BTreeMap<u32, Vec<(usize, AttemptRecord, Vec<u8>)>> = BTreeMap::new();
    for (index, tier) in tiers.iter().enumerate() {
        let entries = tier.list(ATTEMPTS)?;
        for lone in entries.iter().filter_map(|e| e.name.strip_suffix(".copy")) {
            let name = format!("{lone}.json");
            if !entries.iter().any(|e| e.name == name) {
                let name = format!("{ATTEMPTS}/{name}");
                let why = "it is missing, but its backup copy exists";
                records.findings.push(damage(*tier, &name, why));
            }
        }
        for entry in entries {
            let name = format!("{ATTEMPTS}/{}", entry.name);
            let Some(number) = attempt::number_of(&entry.name).filter(|_| name.contains('.'))
            else {
                continue;
            };
            match attempt::read_file(*tier, &name, number) {
                Ok((record, bytes)) => {
                    by_number.entry(number).or_default().push((index, record, bytes));
                }
                Err(_) if attempt::is_torn(*tier, number) => {}
                Err(e) => records.findings.extend(finding(*tier, &name, &e)),
            }
        }
    }
    let run_id = by_number.values().flatten().next().map(|(_, r, _)| r.run_id);
    for copies in by_number.into_values() {
        let (_, first, first_bytes) = &copies[0];
        for (index, record, bytes) in &copies {
            let name = attempt_file(record.attempt.number);
            let why = if Some(record.run_id) != run_id {
                "it belongs to a different run than the oldest record in this folder"
            } else if bytes != first_bytes {
                "it differs from the copy in the other tier"
            } else {
                continue;
            };
            records.findings.push(damage(tiers[*index], &name, why));
        }
        records.good.push(first.clone());
    }
    let mut reported = BTreeSet::new();
    for f in &found {
        let known = records.good.iter().any(|r| {
            f.key.attempt.is(&r.attempt)
                || r.summary.as_ref().is_some_and(|s| s.has(&f.key.attempt))
        });
        let name = attempt_file(f.key.attempt.number);
        let bad = records.findings.iter().any(|x| x.file.ends_with(&name));
        if !known && !bad && reported.insert(name.clone()) {
            let why = format!("it is missing, although {} needs it", f.key);
            records.findings.push(damage(reader.home(), &name, &why));
        }
    }
    Ok((records, found))
}

/// How payloads are verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Read every byte of every copy.
    Bytes,
    /// Same, but if a bucket has a checksum of a file, compare that and do not read the file.
    Checksums,
}

/// Reads every copy of one checkpoint. Calls `progress` with the number of payload bytes that were read, or
/// whose checksum the store confirmed.
#[must_use]
pub fn verify(
    reader: &Reader,
    found: &CheckpointListing,
    run_id: Option<&Id>,
    depth: Depth,
    progress: &(dyn Fn(u64) + Sync),
) -> Verdict {
    let mut work = Work {
        key: &found.key,
        run_id,
        depth,
        progress,
        verdict: Verdict {
            key: found.key.clone(),
            restorable: false,
            bytes: 0,
            confirmed_bytes: 0,
            findings: Vec::new(),
        },
        first: None,
        manifests: BTreeMap::new(),
        lost: BTreeMap::new(),
    };
    if found.deleted() {
        work.note(reader.home(), &found.key.dir(), "it is being deleted");
        return work.verdict;
    }
    for (tier, listing) in reader.tiers().into_iter().zip(&found.listings) {
        if !listing.is_empty() {
            work.tier(tier, listing);
        }
    }
    work.finish(reader, found.sealed())
}

struct Work<'a> {
    key: &'a CheckpointKey,
    run_id: Option<&'a Id>,
    depth: Depth,
    progress: &'a (dyn Fn(u64) + Sync),
    verdict: Verdict,
    first: Option<ShardManifest>,
    /// Each rank's manifest from the nearest tier that has a good one.
    manifests: BTreeMap<Rank, Vec<u8>>,
    /// For each rank, the chunks that no tier read so far has in good condition.
    lost: BTreeMap<Rank, BTreeSet<usize>>,
}

impl Work<'_> {
    fn note(&mut self, tier: &dyn Tier, name: &str, why: &str) {
        let found = Finding { gravity: Severity::Note, ..damage(tier, name, why) };
        self.verdict.findings.push(found);
    }

    fn tier(&mut self, tier: &dyn Tier, listing: &TierListing) {
        let listing = &mut listing.clone();
        list_lost_payloads(tier, self.key, listing);
        let seal = if listing.sealed { self.seal(tier, listing) } else { None };
        let mut named = BTreeSet::new();
        for rank in &listing.manifests {
            let before = self.verdict.findings.len();
            self.shard(tier, *rank, seal.as_ref(), &mut named);
            if self.verdict.findings.len() > before && self.was_retired(tier, *rank) {
                self.verdict.findings.truncate(before);
                self.note(
                    tier,
                    &self.key.manifest(*rank),
                    "it was deleted while it was being read",
                );
            }
        }
        // A node's own disk has a mark in place of the seal, and only some of the shards.
        let has_seal = || listing.sealed && tier.open(&self.key.file(SEAL)).is_ok();
        if let (true, None, Some(first)) = (has_seal(), &seal, &self.first) {
            // Without a good seal, take the expected ranks from a manifest.
            let savers = first.identity.savers.iter().map(|r| Rank(*r));
            for rank in savers.filter(|r| !listing.manifests.contains(r)).collect::<Vec<_>>() {
                let name = self.key.manifest(rank);
                self.verdict.findings.push(damage(tier, &name, "it is missing"));
            }
        }
        for file in listing.payloads.values().flatten().filter(|f| !named.contains(*f)) {
            self.note(tier, &self.key.file(file), "no valid manifest refers to this file");
        }
    }

    fn seal(&mut self, tier: &dyn Tier, listing: &TierListing) -> Option<Seal> {
        let name = self.key.file(SEAL);
        let seal = match read_seal(tier, self.key) {
            Ok(seal) => seal?,
            Err(e) => {
                self.verdict.findings.extend(finding(tier, &name, &e));
                return None;
            }
        };
        if self.run_id.is_some_and(|id| *id != seal.run_id) {
            let why = format!("it belongs to another run, {}", seal.run_id);
            self.verdict.findings.push(damage(tier, &name, &why));
        }
        for rank in seal.ranks().filter(|r| !listing.manifests.contains(r)) {
            let why = "it is missing, although CHECKPOINT.json lists it";
            self.verdict.findings.push(damage(tier, &self.key.manifest(rank), why));
        }
        Some(seal)
    }

    /// Verifies one copy of a shard: the manifest, then every chunk.
    fn shard(
        &mut self,
        tier: &dyn Tier,
        rank: Rank,
        seal: Option<&Seal>,
        named: &mut BTreeSet<String>,
    ) {
        let name = self.key.manifest(rank);
        let (manifest, bytes) = match read_manifest(tier, self.key, rank, seal) {
            Ok(read) => read,
            Err(e) => return self.verdict.findings.extend(finding(tier, &name, &e)),
        };
        named.insert(manifest.payload.stored_file().to_owned());
        let why = self.misfit(&manifest, rank, &bytes);
        let payload = self.key.file(manifest.payload.stored_file());
        let source = reader::open(tier, self.key, &manifest.payload);
        let mut bad = (0..manifest.payload.chunks.len()).collect();
        match source {
            Err(e) if e.is_not_found() => {
                self.verdict.findings.push(damage(tier, &payload, "it is missing"));
            }
            Err(e) => self.verdict.findings.extend(finding(tier, &payload, &e)),
            Ok(source) => bad = self.payload(tier, &payload, &*source, &manifest.payload),
        }
        if let Some(why) = why {
            self.verdict.findings.push(damage(tier, &name, &why));
            return;
        }
        match self.lost.get_mut(&rank) {
            Some(lost) => lost.retain(|chunk| bad.contains(chunk)),
            None => drop(self.lost.insert(rank, bad)),
        }
        self.manifests.entry(rank).or_insert(bytes);
        self.first.get_or_insert(manifest);
    }

    /// Checks that a manifest, which is good by itself, belongs with the others. Returns the reason if not.
    fn misfit(&self, manifest: &ShardManifest, rank: Rank, bytes: &[u8]) -> Option<String> {
        let identity = &manifest.identity;
        if self.run_id.is_some_and(|id| *id != identity.run_id) {
            return Some(format!("it belongs to another run, {}", identity.run_id));
        }
        if self.manifests.get(&rank).is_some_and(|nearer| nearer != bytes) {
            return Some("it differs from the copy in the other tier".into());
        }
        let first = self.first.as_ref()?;
        ShardFacts::of(manifest).fits(&ShardFacts::of(first)).err()
    }

    fn payload(
        &mut self,
        tier: &dyn Tier,
        name: &str,
        source: &dyn Source,
        info: &PayloadInfo,
    ) -> BTreeSet<usize> {
        if source.len() != info.length {
            let why =
                format!("it has {} bytes, but its manifest says {}", source.len(), info.length);
            self.verdict.findings.push(damage(tier, name, &why));
        }
        if self.depth == Depth::Checksums
            && let Some(reported) = source.crc32()
        {
            (self.progress)(info.length);
            if reported == info.stored_crc() {
                self.verdict.confirmed_bytes =
                    self.verdict.confirmed_bytes.saturating_add(info.length);
                return BTreeSet::new();
            }
            let why = format!(
                "the bucket reports its CRC-32 as {reported:08x}, but it should be {:08x}",
                info.stored_crc()
            );
            self.verdict.findings.push(damage(tier, name, &why));
            return (0..info.chunks.len()).collect();
        }
        let next = AtomicUsize::new(0);
        let bad = Mutex::new(BTreeMap::new());
        let progress = self.progress;
        let work = || {
            let mut buffer = AlignedBuf::new(1);
            loop {
                let chunk = next.fetch_add(1, Ordering::Relaxed);
                let Some(crc) = info.chunks.get(chunk) else { break };
                match read_chunk(source, info, chunk, &mut buffer) {
                    Ok(bytes) if crc32fast::hash(bytes) == *crc => {}
                    Ok(_) => drop(locked(&bad).insert(chunk, None)),
                    Err(e) => drop(locked(&bad).insert(chunk, Some(e))),
                }
                progress(info.chunk_len(chunk));
            }
        };
        run_on(READERS.min(info.chunks.len()), &work);
        self.verdict.bytes = self.verdict.bytes.saturating_add(info.length.min(source.len()));
        let bad = std::mem::take(&mut *locked(&bad));
        self.chunk_findings(tier, name, info, &bad);
        bad.into_keys().collect()
    }

    fn chunk_findings(
        &mut self,
        tier: &dyn Tier,
        name: &str,
        info: &PayloadInfo,
        bad: &BTreeMap<usize, Option<Error>>,
    ) {
        let is_io =
            |e: &Option<Error>| e.as_ref().is_some_and(|e| severity_of(e) != Severity::Damage);
        let damaged: Vec<usize> =
            bad.iter().filter(|(_, e)| !is_io(e)).map(|(chunk, _)| *chunk).collect();
        if !damaged.is_empty() {
            let why = format!("{} of {}", chunks_in_words(&damaged), info.chunks.len());
            let found = Finding { chunks: damaged, ..damage(tier, name, &why) };
            self.verdict.findings.push(found);
        }
        let unread: Vec<usize> = bad.iter().filter(|(_, e)| is_io(e)).map(|(c, _)| *c).collect();
        if let Some(Some(e)) = unread.first().and_then(|chunk| bad.get(chunk)) {
            let why = format!("{}: {}", chunks_in_words(&unread), e.chain());
            let found = damage(tier, name, &why);
            let found = Finding { gravity: Severity::Unreadable, chunks: unread, ..found };
            self.verdict.findings.push(found);
        }
    }

    /// Whether a running job reused the slot, or a collector deletes the checkpoint. Both remove the
    /// manifest before the payload.
    fn was_retired(&self, tier: &dyn Tier, rank: Rank) -> bool {
        TierListing::of(tier, self.key).is_ok_and(|now| {
            now.deleted || (tier.kind() == TierKind::Ram && !now.manifests.contains(&rank))
        })
    }

    fn finish(mut self, reader: &Reader, sealed: bool) -> Verdict {
        let Some(first) = self.first.take() else { return self.verdict };
        let savers = &first.identity.savers;
        let missing: Vec<u32> =
            savers.iter().copied().filter(|r| !self.lost.contains_key(&Rank(*r))).collect();
        if !missing.is_empty() && !sealed {
            let why =
                format!("it is not complete: {} missing", crate::format::paths::ranks(&missing));
            self.note(reader.home(), &self.key.dir(), &why);
        }
        let is_reported = self.verdict.findings.iter().any(|found| found.gravity != Severity::Note);
        if !missing.is_empty() && sealed && !is_reported {
            let lost = || {
                (Severity::Damage, format!("no node has {}", crate::format::paths::ranks(&missing)))
            };
            let (severity, why) =
                reader.elsewhere(self.key).map_or_else(lost, |why| (Severity::Unreadable, why));
            self.verdict.findings.push(Finding {
                gravity: severity,
                ..damage(reader.home(), &self.key.dir(), &why)
            });
        }
        let differences = self.differences();
        if let (true, false) = (missing.is_empty(), differences.is_empty()) {
            let why = differences_in_words(&differences);
            self.note(reader.home(), &self.key.dir(), &format!("its save never completed: {why}"));
            return self.verdict;
        }
        self.verdict.restorable = missing.is_empty() && self.lost.values().all(BTreeSet::is_empty);
        self.verdict
    }
}

impl Work<'_> {
    /// Differences between ranks in replicated tensors.
    fn differences(&self) -> Vec<String> {
        let read = |(rank, bytes): (&Rank, &Vec<u8>)| decode(bytes, "", self.key, *rank).ok();
        let manifests: Vec<ShardManifest> = self.manifests.iter().filter_map(read).collect();
        differences(&manifests)
    }
}

/// `chunk 3`, `chunks 3, 5, 6, 7, ...`
fn chunks_in_words(bad: &[usize]) -> String {
    let shown: Vec<String> = bad.iter().take(8).map(ToString::to_string).collect();
    let more = if bad.len() > 8 { ", ..." } else { "" };
    let s = if bad.len() == 1 { "" } else { "s" };
    format!("chunk{s} {}{more}", shown.join(", "))
}

fn damage(tier: &dyn Tier, name: &str, why: &str) -> Finding {
    Finding {
        gravity: Severity::Damage,
        tier: tier.kind(),
        file: label(tier, name),
        chunks: Vec::new(),
        why: why.into(),
    }
}

/// Turns an error about one file into a finding. A file that is gone gives none.
fn finding(tier: &dyn Tier, name: &str, error: &Error) -> Option<Finding> {
    let found = damage(tier, name, "");
    match error {
        Error::Damaged { file, why } => {
            Some(Finding { file: file.clone(), why: why.clone(), ..found })
        }
        e if e.is_not_found() => None,
        e => Some(Finding { gravity: severity_of(e), why: e.chain(), ..found }),
    }
}

/// An I/O error of the medium (`EIO`) counts as damage, because the bytes are lost. Other errors, such as a
/// missing permission, say nothing about the bytes.
fn severity_of(error: &Error) -> Severity {
    match error {
        Error::Damaged { .. } => Severity::Damage,
        Error::Io { source, .. } if source.raw_os_error() == Some(libc::EIO) => Severity::Damage,
        _ => Severity::Unreadable,
    }
}
