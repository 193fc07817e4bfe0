//! Finds tensors that several ranks saved under one name with different bytes, so that a reader of the
//! merged state can warn the user.
//!
//! If two shards have the same layout, as with data parallelism, their chunk checksums answer most of the
//! question. Only tensors that share a chunk with a difference are read, up to [`READ_BYTES_MAX`].
//!
//! # Invariants
//!
//! - Every reported tensor has different bytes, another type or another shape on some rank.
//! - A tensor that is not reported is the same on all ranks, or was too much to read, or could not be read.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
};

use super::shard::ShardReader;
use crate::{
    format::manifest::{PayloadInfo, TensorEntry},
    state::region::path_of,
    tier::Payload,
    util::buffer::{ALIGN, AlignedBuf},
};

/// The most bytes to read of each rank's tensors, so that the user does not wait long for a log line.
const READ_BYTES_MAX: u64 = 256 << 20;
/// Bytes that are read at a time.
const BLOCK_BYTES: u64 = 4 << 20;

/// A range of a tensor's bytes for which the checksums do not show whether two ranks agree.
struct Doubt<'a> {
    path: &'a str,
    /// Index of the shard, and the offset of the range in its payload.
    ours: (usize, u64),
    theirs: (usize, u64),
    len: u64,
}

/// Returns the paths of `wanted` tensors that differ between these shards. Compares both whole tensors and
/// boxes with the same position. The lowest rank that has a tensor is compared with each of the others.
#[must_use]
pub fn differing(shards: &[ShardReader], wanted: impl Fn(&str) -> bool) -> BTreeSet<String> {
    compare(shards, wanted, READ_BYTES_MAX)
}

/// As [`differing`], but reads as many bytes as the comparison needs.
#[must_use]
pub fn all_differing(shards: &[ShardReader], wanted: impl Fn(&str) -> bool) -> BTreeSet<String> {
    compare(shards, wanted, u64::MAX)
}

fn compare(
    shards: &[ShardReader],
    wanted: impl Fn(&str) -> bool,
    bytes_max: u64,
) -> BTreeSet<String> {
    let mut first: HashMap<&str, (usize, &TensorEntry)> = HashMap::new();
    let mut found = BTreeSet::new();
    let mut doubts = Vec::new();
    for (index, shard) in shards.iter().enumerate() {
        let manifest = shard.manifest();
        for entry in &manifest.tensors {
            let path = path_of(&entry.name).0;
            if !wanted(path) || found.contains(path) {
                continue;
            }
            let (before, ours) = *first.entry(&entry.name).or_insert((index, entry));
            if before == index {
                continue;
            }
            let payloads = (&shards[before].manifest().payload, &manifest.payload);
            match unclear(payloads, (ours, entry)) {
                None => drop(found.insert(path.to_owned())),
                Some(ranges) => doubts.extend(ranges.into_iter().map(|range| Doubt {
                    path,
                    ours: (before, ours.at[0] + range.start),
                    theirs: (index, entry.at[0] + range.start),
                    len: range.end - range.start,
                })),
            }
        }
    }
    read(shards, doubts, bytes_max, &mut found);
    found
}

/// The byte ranges of a tensor that the checksums leave open, or `None` if the tensor certainly differs.
fn unclear(
    (ours, theirs): (&PayloadInfo, &PayloadInfo),
    (a, b): (&TensorEntry, &TensorEntry),
) -> Option<Vec<Range<u64>>> {
    if (&a.dtype, &a.shape, a.global()) != (&b.dtype, &b.shape, b.global()) {
        return None;
    }
    let [begin, end] = a.at;
    let size = ours.chunk_bytes;
    if begin == end {
        return Some(Vec::new());
    }
    if a.at != b.at || size != theirs.chunk_bytes {
        return Some(std::iter::once(0..end - begin).collect());
    }
    let mut ranges = Vec::new();
    for chunk in begin / size..end.div_ceil(size) {
        let index = usize::try_from(chunk).ok()?;
        let len = (ours.chunk_len(index), theirs.chunk_len(index));
        if ours.chunks[index] == theirs.chunks[index] && len.0 == len.1 {
            continue;
        }
        let from = chunk * size;
        let to = chunk * size + len.0;
        if begin <= from && to <= end && len.0 == len.1 {
            return None; // The chunk has no bytes of other tensors.
        }
        ranges.push(from.max(begin) - begin..(from + size).min(end) - begin);
    }
    Some(ranges)
}

/// Reads and compares the open ranges, small tensors first.
fn read(
    shards: &[ShardReader],
    mut doubts: Vec<Doubt<'_>>,
    mut left: u64,
    found: &mut BTreeSet<String>,
) {
    let ranks = |doubt: &Doubt<'_>| (doubt.len > BLOCK_BYTES, doubt.ours.0, doubt.theirs.0);
    doubts.sort_by_key(|doubt| (ranks(doubt), doubt.theirs.1));
    let mut buffers = (AlignedBuf::new(1), AlignedBuf::new(1));
    for doubts in doubts.chunk_by(|a, b| ranks(a) == ranks(b)) {
        // Each payload keeps its last chunk in memory, so reuse both for all ranges of the same two ranks.
        let payloads = (shards[doubts[0].ours.0].payload(), shards[doubts[0].theirs.0].payload());
        for doubt in doubts {
            let mut done = 0;
            while done < doubt.len && left > 0 && !found.contains(doubt.path) {
                let len = (doubt.len - done).min(BLOCK_BYTES);
                let ours = bytes(&payloads.0, doubt.ours.1 + done, len, &mut buffers.0);
                let theirs = bytes(&payloads.1, doubt.theirs.1 + done, len, &mut buffers.1);
                // Whoever restores the tensor gets the error.
                let (Some(ours), Some(theirs)) = (ours, theirs) else { break };
                if ours != theirs {
                    found.insert(doubt.path.to_owned());
                }
                left = left.saturating_sub(len);
                done += len;
            }
        }
    }
}

fn bytes<'a>(
    payload: &'a impl Payload,
    at: u64,
    len: u64,
    buffer: &'a mut AlignedBuf,
) -> Option<&'a [u8]> {
    let before = at % ALIGN as u64;
    let range = usize::try_from(before).ok()?..usize::try_from(before + len).ok()?;
    payload.block(at - before, range.end, buffer).ok()?.get(range)
}
