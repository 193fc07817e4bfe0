//! Lists every checkpoint of which any tier has a part.
//!
//! A listing reads file names only, so that a run with a thousand steps is quick to list. `copies` and
//! `availability` read the manifests of the checkpoints that a caller asks about.
//!
//! # Invariants
//!
//! - A tier that does not answer is an error, never "empty".
//! - A tombstone in any tier means that the checkpoint is deleted, except that disks and the bucket do not
//!   hide each other's sealed copies.

mod lazy;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) use self::lazy::{ALL_STEPS, Survey};
use crate::{
    catalog::commit::{TierListing, read_seal},
    error::{Error, Result},
    format::{
        manifest::Seal,
        paths::{BAD, CheckpointKey, TOMBSTONE, parse_step_dir},
        record,
    },
    ids::{Rank, Step},
    tier::{Tier, TierKind, find_record},
    util::{events::EventLog, sys::host},
};

/// One checkpoint as the tiers list it.
#[derive(Clone, Debug)]
pub struct CheckpointListing {
    /// The checkpoint.
    pub key: CheckpointKey,
    /// What each tier holds, in the order of the tiers.
    pub listings: Vec<TierListing>,
}

impl CheckpointListing {
    /// True if a collector has begun to delete the checkpoint.
    #[must_use]
    pub fn deleted(&self) -> bool {
        self.listings.iter().any(|l| l.deleted)
    }

    /// True if the weights contain NaN or infinity.
    #[must_use]
    pub(crate) fn non_finite(&self) -> bool {
        self.listings.iter().any(|l| l.non_finite)
    }

    /// True if some tier has the seal.
    #[must_use]
    pub fn sealed(&self) -> bool {
        self.listings.iter().any(|l| l.sealed)
    }
}

/// Lists every checkpoint in `tiers`, oldest first.
///
/// # Errors
/// A tier did not answer.
pub fn survey(tiers: &[&dyn Tier]) -> Result<Vec<CheckpointListing>> {
    Ok(Survey::of(tiers)?.found)
}

/// The surveys that retention takes of one tier after each save. It remembers the steps in which nothing
/// changes any more, so that its requests do not grow with the number of kept steps.
#[derive(Debug, Default)]
pub(crate) struct RepeatedSurvey {
    /// Without the names of payloads.
    sealed: BTreeMap<Step, Vec<CheckpointListing>>,
    rounds: usize,
}

impl RepeatedSurvey {
    /// So many of the newest steps are always listed, because older ones are deleted on their account.
    const NEWEST: usize = 4;

    /// The same as [`survey`]. The caller adds no checkpoint to the steps before `open`.
    pub(crate) fn take(&mut self, tier: &dyn Tier, open: Step) -> Result<Vec<CheckpointListing>> {
        let names = tier.list("")?;
        let steps: Vec<Step> = names.iter().filter_map(|it| parse_step_dir(&it.name)).collect();
        let settled = &steps[..steps.partition_point(|it| *it < open).saturating_sub(Self::NEWEST)];
        // One step in turn is listed again, in case that somebody else has changed it.
        self.rounds += 1;
        let again = settled.get(self.rounds % settled.len().max(1));
        self.sealed.retain(|step, _| Some(step) != again && settled.binary_search(step).is_ok());
        let mut all: Vec<_> = self.sealed.values().flatten().cloned().collect();
        let is_at_rest =
            |it: &CheckpointListing| (it.sealed() && !it.deleted()) || it.listings[0].is_in_grace();
        let mut survey = Survey::default();
        survey.add(tier, &names, |step| !self.sealed.contains_key(step))?;
        for found in survey.list(ALL_STEPS)?.chunk_by(|a, b| a.key.step == b.key.step) {
            let mut found = found.to_vec();
            all.extend(found.iter().cloned());
            if let Some(step) = found.first().map(|it| it.key.step)
                && settled.binary_search(&step).is_ok()
                && found.iter().all(is_at_rest)
            {
                found.iter_mut().for_each(|it| it.listings[0].payloads.clear());
                self.sealed.insert(step, found);
            }
        }
        all.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(all)
    }

    /// Called before a checkpoint of `step` is deleted.
    pub(crate) fn forget(&mut self, step: Step) {
        self.sealed.remove(&step);
    }
}

/// Completes the listing of a checkpoint in a bucket, because listings of a bucket may lag behind its
/// objects. Reads the seal by its name, adds the shards that it names, and returns it.
///
/// # Errors
/// The bucket did not answer.
pub(crate) fn recheck_by_name(
    tier: &dyn Tier,
    key: &CheckpointKey,
    listing: &mut TierListing,
) -> Result<Option<Seal>> {
    if tier.kind() != TierKind::Object || listing.deleted {
        return Ok(None);
    }
    let Some(seal) = read_good_seal(tier, key)? else { return Ok(None) };
    listing.sealed = true;
    listing.manifests.extend(seal.shards.iter().map(|shard| Rank(shard.rank)));
    listing.manifests.sort_unstable();
    listing.manifests.dedup();
    Ok(Some(seal))
}

/// The ranks whose manifests `listing` omits, because their payloads were on a drive that is lost or not
/// mounted (`tier::disk::extra`).
pub(crate) fn lost_payloads(
    tier: &dyn Tier,
    key: &CheckpointKey,
    listing: &TierListing,
) -> Vec<Rank> {
    let is_lost = |(rank, files): &(&Rank, &Vec<String>)| {
        !listing.has(**rank)
            && tier.kind() == TierKind::Disk
            && !tier.is_shared()
            && has_manifest(tier, key, **rank).unwrap_or(true)
            && files.iter().all(|file| tier.open(&key.file(file)).is_err_and(|e| e.is_not_found()))
    };
    listing.payloads.iter().filter(is_lost).map(|(rank, _)| *rank).collect()
}

/// Whether `key` has [`lost_payloads`].
pub(crate) fn has_lost_payload(disk: &dyn Tier, key: &CheckpointKey) -> bool {
    !disk.is_shared()
        && TierListing::of(disk, key).is_ok_and(|it| !lost_payloads(disk, key, &it).is_empty())
}

/// Adds the manifests of [`lost_payloads`] to `listing`, for callers that open each payload and report it.
pub(crate) fn list_lost_payloads(tier: &dyn Tier, key: &CheckpointKey, listing: &mut TierListing) {
    let lost = lost_payloads(tier, key, listing);
    listing.manifests.extend(lost);
    listing.manifests.sort_unstable();
}

/// Disks and the bucket each have their own retention. If one is deleting a checkpoint that the other keeps,
/// leaves only the copy that stays.
pub(super) fn drop_deleted_copy(tiers: &[&dyn Tier], listings: &mut [TierListing]) {
    let stays = |in_bucket: bool| {
        let all = tiers.iter().zip(&*listings);
        let mut side = all.filter(|(tier, _)| (tier.kind() == TierKind::Object) == in_bucket);
        side.clone().any(|(_, at)| at.sealed) && side.all(|(_, at)| !at.deleted)
    };
    if stays(true) || stays(false) {
        listings.iter_mut().filter(|at| at.deleted).for_each(|at| *at = TierListing::default());
    }
}

/// As much of a checkpoint's listing as the reader of one shard needs. Asks a bucket for the manifest and the
/// tombstone by name, because the listing and the seal grow with the number of ranks.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn listing_for(tier: &dyn Tier, key: &CheckpointKey, rank: Rank) -> Result<TierListing> {
    if tier.kind() == TierKind::Object {
        let manifests = Vec::from_iter(has_manifest(tier, key, rank)?.then_some(rank));
        // A collector writes the tombstone before it deletes manifests, so ask in the opposite order.
        let deleted = find_record(tier, &key.file(TOMBSTONE))?.is_some();
        if deleted || !manifests.is_empty() {
            return Ok(TierListing { manifests, deleted, ..TierListing::default() });
        }
        // Only a listing shows whether this shard is lost or the whole checkpoint is gone.
    }
    TierListing::of(tier, key)
}

/// Asks for the manifest of one shard by name.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn has_manifest(tier: &dyn Tier, key: &CheckpointKey, rank: Rank) -> Result<bool> {
    exists(tier, &key.manifest(rank))
}

/// Asks for a file by name, without reading it.
pub(crate) fn exists(tier: &dyn Tier, name: &str) -> Result<bool> {
    match tier.open(name) {
        Err(e) if e.is_not_found() => Ok(false),
        opened => opened.map(|_| true),
    }
}

/// How much of a checkpoint the bucket has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum InBucket {
    /// The seal, and no tombstone.
    Sealed,
    /// The shards of all ranks, but no seal.
    Complete,
    /// Less than that, or the bucket did not answer.
    #[serde(other)]
    Incomplete,
}

/// Lists a checkpoint that `savers` saved, to see how much of it the bucket has.
///
/// # Errors
/// The bucket did not answer.
pub(crate) fn in_bucket(
    bucket: &dyn Tier,
    key: &CheckpointKey,
    savers: &[u32],
) -> Result<InBucket> {
    let mut listing = TierListing::of(bucket, key)?;
    if !listing.sealed {
        recheck_by_name(bucket, key, &mut listing)?;
    }
    Ok(match (listing.deleted, listing.sealed) {
        (false, true) => InBucket::Sealed,
        (false, false) if listing.missing(savers).is_empty() => InBucket::Complete,
        _ => InBucket::Incomplete,
    })
}

/// Calls [`recheck_by_name`] for every checkpoint that seems to have no seal. Needed before checkpoints are
/// deleted for the lack of a seal.
///
/// # Errors
/// The bucket did not answer.
pub(crate) fn look_for_seals(tier: &dyn Tier, found: &mut [CheckpointListing]) -> Result<()> {
    for found in found.iter_mut().filter(|found| !found.sealed()) {
        recheck_by_name(tier, &found.key, &mut found.listings[0])?;
    }
    Ok(())
}

/// A plain file under the name of a step or an attempt is not ours. Treat it as an empty directory, so that
/// it does not hide other steps.
pub(super) fn unless_a_file<T: Default>(listed: Result<T>) -> Result<T> {
    match listed {
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotADirectory => {
            Ok(T::default())
        }
        other => other,
    }
}

/// Reads the seal and treats a damaged one as missing. Without the seal, manifests lose a second check only,
/// because each has a checksum of its own. `verify` reports the damage.
pub(super) fn read_good_seal(tier: &dyn Tier, key: &CheckpointKey) -> Result<Option<Seal>> {
    match read_seal(tier, key) {
        Err(Error::Damaged { file, why }) => {
            tracing::warn!("{file} is damaged: {why}");
            Ok(None)
        }
        other => other,
    }
}

/// The marks of ranks that found no good copy of their shard: step, attempt number and rank.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn bad_marks(tier: &dyn Tier) -> Result<Vec<(Step, u32, Rank)>> {
    let parse = |name: &str| {
        let mut parts = name.strip_suffix(".json")?.split('-');
        let mark = (
            Step(parts.next()?.parse().ok()?),
            parts.next()?.parse().ok()?,
            Rank(parts.next()?.parse().ok()?),
        );
        parts.next().is_none().then_some(mark)
    };
    Ok(tier.list(BAD)?.iter().filter_map(|e| parse(&e.name)).collect())
}

/// The file name of the mark for one shard.
#[must_use]
pub(crate) fn bad_mark_name(key: &CheckpointKey, rank: Rank) -> String {
    format!("{BAD}/{}-{}-{}.json", key.step.0, key.attempt.number, rank.0)
}

/// The numbers of damaged files that `tierkeep verify` has recorded for a checkpoint.
pub(crate) fn damage_records(tier: &dyn Tier, key: &CheckpointKey) -> Result<Vec<usize>> {
    let prefix = format!("{}-{}-", key.step.0, key.attempt.number);
    let parse = |name: &str| name.strip_prefix(&prefix)?.strip_suffix(".copy")?.parse().ok();
    Ok(unless_a_file(tier.list(BAD))?.iter().filter_map(|e| parse(&e.name)).collect())
}

pub(crate) fn damage_record_name(key: &CheckpointKey, files: usize) -> String {
    format!("{BAD}/{}-{}-{files}.copy", key.step.0, key.attempt.number)
}

/// Marks a shard as bad, so that the next resume skips this checkpoint. If the bucket has one of the bad
/// copies, it gets a mark too, because the next start may have nothing else of this one.
pub(crate) fn mark_bad(
    (tier, bucket): (&dyn Tier, Option<&dyn Tier>),
    event_log: &EventLog,
    key: &CheckpointKey,
    rank: Rank,
) {
    let body = format!("{{\"format\":{},\"host\":{:?}}}", record::FORMAT, host());
    let name = bad_mark_name(key, rank);
    let bucket = bucket.filter(|bucket| has_manifest(*bucket, key, rank).unwrap_or(false));
    for tier in std::iter::once(tier).chain(bucket) {
        if let Err(e) = tier.create(&name, &record::seal(body.as_bytes())) {
            let text = format!("could not record that this shard of {key} is bad: {}", e.chain());
            event_log.error("mark_failed", Some(key.step.0), text);
        }
    }
}
