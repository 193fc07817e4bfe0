//! Copies a checkpoint to another run directory or a bucket: to continue a job elsewhere, as a backup, or
//! from RAM to disk before a reboot. The job itself need not run.
//!
//! # Invariants
//!
//! - Each chunk is checked when it is read, and may come from any copy.
//! - The seal is written last. If the process dies before that, the destination has no new checkpoint, and a
//!   second copy finishes the first.
//! - A checkpoint is never copied into another run, nor into a directory whose ranks a live process owns.
//! - Shards that the destination already has with the same bytes stay. Nothing is overwritten.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use crate::{
    catalog::{
        attempt,
        availability::Availability,
        commit::{Gathered, TierListing, gather},
        copies::has_good_copy,
        notes,
    },
    config,
    error::{Error, Result},
    format::{
        manifest::replicated::differences_in_words,
        paths::{CheckpointKey, attempt_file, check_run_name},
    },
    ids::Rank,
    restore::{
        reader::{Reader, StepInfo},
        shard::ShardReader,
    },
    tier::{
        Tier, TierKind, create_same,
        disk::DiskTier,
        label,
        object::{
            self,
            address::{Options, is_url},
        },
    },
    util::{clock::SystemClock, lock::Ownership, parallel::try_parallel_map},
};

/// Copies one shard from a node's RAM to its disk, so that the memory can be reused. Seals nothing.
///
/// # Errors
/// The disk does not take the shard, or RAM has no good copy.
pub(crate) fn spill_shard(
    ram: Arc<dyn Tier>,
    disk: &dyn Tier,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<()> {
    if needs_spill(&*ram, disk, key, rank)? {
        Reader::of(vec![ram]).shard(key, rank)?.copy_to(disk, |_, _| Ok(()))?;
    }
    disk.confirm(&key.dir()) // Another thread may have written the shard a moment ago.
}

/// Whether `disk` lacks a shard that is about to leave `ram`. A damaged copy on that disk is deleted first,
/// if the one in RAM is good.
pub(crate) fn needs_spill(
    ram: &dyn Tier,
    disk: &dyn Tier,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<bool> {
    let listing = TierListing::of(disk, key)?;
    if listing.deleted {
        return Err(Error::Fenced { why: format!("{key} is being deleted from the disk") });
    }
    if !listing.has(rank) {
        return Ok(true);
    }
    let is_replaced = !has_good_copy(disk, key, rank)? && has_good_copy(ram, key, rank)?;
    if is_replaced {
        disk.delete(&key.manifest(rank))?;
        let mut payloads = listing.payloads.get(&rank).into_iter().flatten();
        payloads.try_for_each(|file| disk.delete(&key.file(file)))?;
    }
    Ok(is_replaced)
}

/// The result of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copied {
    /// Ranks whose shards were written.
    pub written: Vec<Rank>,
    /// Ranks whose shards were there already, and were read back and found good.
    pub present: Vec<Rank>,
    /// Payload bytes that were written.
    pub bytes: u64,
}

/// Copies the shards of `savers` at `key` to `to`, which is a run directory or the URL of a bucket, and seals
/// them there. `options` are those of the bucket. Calls `progress` with the number of bytes after each block.
///
/// # Errors
/// A shard has no good copy, `to` holds another run or belongs to a live process, or `to` cannot be written.
pub fn copy_out(
    from: &Reader,
    key: &CheckpointKey,
    savers: &[u32],
    to: &Path,
    ram_root: Option<&Path>,
    options: &Options,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<Copied> {
    let to = config::absolute(to)?;
    check_run_name(to.file_name().and_then(|n| n.to_str()).unwrap_or(""))?;
    let (record, record_bytes) = record_of(from, key)?;
    // Find all shards before the first byte is written.
    let ranks: Vec<Rank> = savers.iter().copied().map(Rank).collect();
    let shards = from.shards(key, &ranks)?;
    check_place(&to, ram_root, options, &record)?;
    let url = to.to_str().filter(|text| is_url(text));
    let place: Arc<dyn Tier> = match url {
        Some(url) => object::open(url, options)?,
        None => Arc::new(DiskTier::open(&to)?),
    };
    let mut locks = Vec::new();
    // A bucket has no locks and needs none: payload names contain a random id of the shard's writer, so two
    // copies write the same bytes, and records that exist are not overwritten.
    for rank in savers.iter().filter(|_| url.is_none()) {
        let path = to.join(format!("_locks/rank-{rank:06}"));
        let what = format!("rank {rank} of {}", to.display());
        locks.push(Ownership::take(&path, &what, Duration::ZERO, &SystemClock)?);
    }
    if TierListing::of(&*place, key)?.deleted {
        return Err(Error::invalid(format!(
            "{key} is being deleted in {}: finish that with `tierkeep gc`",
            to.display()
        )));
    }
    if url.is_none() {
        place.delete(super::removal::MARK)?;
    }
    copy_record(&record, &record_bytes, &*place)?;
    let copied = copy_shards(&shards, &place, from.spread().is_some(), progress)?;
    match gather(&*place, key, savers)? {
        Gathered::Complete(complete) => {
            complete.seal(&*place)?;
            for tier in from.tiers().into_iter().filter(|tier| tier.kind() != TierKind::Ram) {
                notes::copy(tier, &*place, &BTreeSet::from([key.clone()]))?;
            }
            Ok(copied)
        }
        Gathered::Missing(ranks) => {
            Err(Error::Bug(format!("{key}: ranks {ranks:?} vanished from {}", to.display())))
        }
        Gathered::Differ(list) => {
            Err(Error::Broken { what: key.to_string(), why: differences_in_words(&list) })
        }
        Gathered::Deleted => Err(Error::Fenced { why: format!("{key} is being deleted") }),
    }
}

/// The complete checkpoints that led to `key`, and `key` itself, oldest first.
pub fn history(from: &Reader, key: &CheckpointKey) -> Result<Vec<StepInfo>> {
    let lineage = from.attempts()?.lineage_of(&record_of(from, key)?.0.attempt);
    let mut steps = from.overview_checking(|_| false)?.steps;
    steps.retain(|it| it.key.step <= key.step && lineage.contains(&it.key));
    steps.retain(|it| match it.reach {
        Availability::Complete(_) => true,
        Availability::Deleted => false,
        _ => it.sealed, // The copy reports what it lacks.
    });
    Ok(steps)
}

/// Copies the records of the attempts that led to `key`. Without them, earlier steps count as abandoned.
pub fn copy_lineage(from: &Reader, key: &CheckpointKey, to: &dyn Tier) -> Result<()> {
    for parent in from.attempts()?.ancestors(&record_of(from, key)?.0.attempt) {
        match record_of(from, &parent.key()) {
            Ok((record, bytes)) => copy_record(&record, &bytes, to)?,
            Err(e) if e.is_not_found() => {} // The source is itself a copy of one step.
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

fn copy_record(record: &attempt::AttemptRecord, bytes: &[u8], to: &dyn Tier) -> Result<()> {
    let number = record.attempt.number;
    let name = attempt_file(number);
    // A record that was rebuilt from a summary has other bytes than the original.
    let is_there = || {
        attempt::read_file(to, &name, number).is_ok_and(|(there, _)| {
            (there.attempt, there.parent) == (record.attempt, record.parent)
        })
    };
    if create_same(to, &name, bytes)? || is_there() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{} already records a different launch of the job as attempt {number}: copy to a new directory",
        label(to, &name)
    )))
}

/// The record of the attempt that saved `key`, and its bytes.
fn record_of(from: &Reader, key: &CheckpointKey) -> Result<(attempt::AttemptRecord, Vec<u8>)> {
    let tiers: Vec<&dyn Tier> = from.tiers().into_iter().rev().collect();
    let missing =
        || Error::NotFound { what: format!("the record of the job launch that saved {key}") };
    match attempt::read(&tiers, key.attempt.number) {
        Ok(found) if key.attempt.is(&found.0.attempt) => return Ok(found),
        Err(e) if !e.is_not_found() => return Err(e),
        _ => {}
    }
    let record = match from.attempts()?.find_or_rebuild(&key.attempt) {
        Some(record) => record,
        // Its history was given up.
        None => attempt::rebuild(&tiers, key)?.ok_or_else(missing)?,
    };
    let bytes = record.encode()?;
    Ok((record, bytes))
}

/// Checks that the destination is empty or belongs to the same run.
fn check_place(
    to: &Path,
    ram_root: Option<&Path>,
    options: &Options,
    record: &attempt::AttemptRecord,
) -> Result<()> {
    let there = match Reader::open_with(to, ram_root, options) {
        Err(e) if e.is_not_found() => return Ok(()),
        other => other?,
    };
    if let Some(other) = there.attempts()?.newest() {
        if other.run_id == record.run_id {
            return Ok(());
        }
        let addresses: Vec<String> = there.tiers().iter().map(|t| t.address()).collect();
        return Err(Error::invalid(format!(
            "{} holds another run: give a new directory (looked in {})",
            to.display(),
            addresses.join(" and ")
        )));
    }
    let foreign = there.tiers().into_iter().find_map(|tier| match tier.list("") {
        Ok(entries) => {
            let ours = |name: &str| name.starts_with('_') || name.starts_with('.');
            entries.into_iter().find(|e| !ours(&e.name)).map(|e| Ok(label(tier, &e.name)))
        }
        Err(e) => Some(Err(e)),
    });
    match foreign.transpose()? {
        Some(name) => Err(Error::invalid(format!(
            "{} is not empty and holds no run ({name} is there): give a new directory",
            to.display()
        ))),
        None => Ok(()),
    }
}

/// How many small shards are copied in parallel if a bucket is involved, because each request takes a while.
/// A larger shard already has as many requests in flight as the connection can use, and as many buffers.
const AT_ONCE: usize = 8;
const SMALL_BYTES: u64 = 32 << 20;

/// How many shards come from other nodes in parallel, so that the link is busy while one of them is synced.
const FROM_NODES: usize = 3;

fn copy_shards(
    shards: &[ShardReader],
    place: &Arc<dyn Tier>,
    is_spread: bool,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<Copied> {
    let far = |tier: &Arc<dyn Tier>| tier.kind() == TierKind::Object;
    let is_far = far(place) || shards.iter().flat_map(|shard| &shard.tiers).any(far);
    let is_small = |shard: &ShardReader| shard.manifest().payload.length <= SMALL_BYTES;
    let most = if is_far && shards.iter().all(is_small) {
        AT_ONCE
    } else if is_spread && !is_far {
        FROM_NODES
    } else {
        1
    };
    let done = try_parallel_map(most, shards, |shard| copy_shard(shard, place, progress))?;
    let mut copied = Copied { written: vec![], present: vec![], bytes: 0 };
    for (shard, written) in shards.iter().zip(done) {
        if written {
            copied.written.push(shard.rank);
            copied.bytes += shard.manifest().payload.length;
        } else {
            copied.present.push(shard.rank);
        }
    }
    Ok(copied)
}

/// Copies one shard. Returns false if the destination had it already.
pub(crate) fn copy_shard(
    shard: &ShardReader,
    place: &Arc<dyn Tier>,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<bool> {
    let key = &shard.key;
    let rank = shard.rank;
    let manifest = shard.manifest();
    let payload = key.file(&manifest.payload.file);
    if TierListing::of(&**place, key)?.manifests.contains(&rank) {
        is_there(shard, place)?;
        progress(manifest.payload.length);
        return Ok(false);
    }
    // An earlier copy that died may have left a payload without a manifest. Nobody uses it, and this process
    // holds the lock, so delete it. In a bucket an object is always complete, so there is nothing to delete.
    if place.kind() != TierKind::Object {
        place.delete(&payload)?;
    }
    let report = |_: u64, bytes: &[u8]| {
        progress(bytes.len() as u64);
        Ok(())
    };
    shard.copy_to(&**place, report)?;
    Ok(true)
}

/// Checks that the destination has the same shard, and that every byte of it is good.
fn is_there(shard: &ShardReader, place: &Arc<dyn Tier>) -> Result<()> {
    let there = Reader::of(vec![place.clone()]).shard(&shard.key, shard.rank)?;
    if there.manifest_bytes() != shard.manifest_bytes() {
        return Err(Error::invalid(format!(
            "{} already exists with different content: copy to a new directory",
            label(&**place, &shard.key.manifest(shard.rank))
        )));
    }
    match there.verify().into_iter().next() {
        None => Ok(()),
        Some(bad) => Err(Error::Lost { step: shard.key.step, rank: shard.rank, why: bad.why }),
    }
}
