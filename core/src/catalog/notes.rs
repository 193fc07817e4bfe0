//! Metrics and tags that a user adds to a checkpoint after its save. An evaluation takes time, and a manifest
//! never changes, so these additions have files of their own.
//!
//! Each note is a small record `_notes/<step>.<attempt>.<rank>.<number>` beside the run's other
//! records. Notes are applied in the order of their numbers, so for a metric that several notes
//! name, the highest number counts.
//!
//! # Invariants
//!
//! - A note never changes after it was created. Callers write one only for metrics or
//!   tags that are new (`news`).
//! - A note is deleted only after its checkpoint is gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    catalog::{
        commit::TierListing,
        survey::{CheckpointListing, survey},
    },
    error::{Error, Result},
    format::{
        manifest::Meta,
        paths::{AttemptDir, CheckpointKey, parse_step_dir, step_dir},
        record,
    },
    ids::Rank,
    tier::{Created, Tier, TierKind, find_record, label},
};

pub(crate) const NOTES: &str = "_notes";

/// The content of one note.
#[derive(Serialize, Deserialize)]
struct Note {
    format: u32,
    #[serde(flatten)]
    meta: Meta,
}

/// An index of the notes in some tiers: for each note, the tier that has it.
pub(crate) struct Notes<'a> {
    tiers: Vec<&'a dyn Tier>,
    by_shard: BTreeMap<(CheckpointKey, Rank), BTreeMap<u32, usize>>,
}

impl<'a> Notes<'a> {
    /// Lists the notes of all `tiers` that keep notes.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn of(tiers: &[&'a dyn Tier]) -> Result<Self> {
        let mut by_shard: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        let tiers: Vec<&dyn Tier> = tiers.iter().copied().filter(|tier| keeps(*tier)).collect();
        for (index, tier) in tiers.iter().enumerate() {
            for (key, rank, number) in tier.list(NOTES)?.iter().filter_map(|e| parse(&e.name)) {
                by_shard.entry((key, rank)).or_default().entry(number).or_insert(index);
            }
        }
        Ok(Self { tiers, by_shard })
    }

    /// Adds to `meta` the notes of `rank`'s shard. Damaged notes are logged and skipped.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn add_to(&self, key: &CheckpointKey, rank: Rank, meta: &mut Meta) -> Result<()> {
        self.add_all(key, rank, meta).map(drop)
    }

    /// The same. False if a note is damaged.
    pub(crate) fn add_all(&self, key: &CheckpointKey, rank: Rank, meta: &mut Meta) -> Result<bool> {
        let mut is_intact = true;
        for (number, tier) in self.by_shard.get(&(key.clone(), rank)).into_iter().flatten() {
            let tier = self.tiers[*tier];
            let name = name(key, rank, *number);
            let Some(bytes) = find_record(tier, &name)? else { continue };
            match record::open::<Note>(&bytes, &label(tier, &name)) {
                Ok(note) => add(meta, note.meta),
                Err(e @ Error::Damaged { .. }) => {
                    tracing::warn!("{}", e.chain());
                    is_intact = false;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(is_intact)
    }

    fn next(&self, key: &CheckpointKey, rank: Rank) -> u32 {
        let numbers = self.by_shard.get(&(key.clone(), rank));
        numbers.and_then(|n| n.last_key_value()).map_or(0, |(number, _)| number + 1)
    }
}

/// Merges `more` into `meta`: newer values of a metric replace older ones, and a tag is not added twice.
pub(crate) fn add(meta: &mut Meta, more: Meta) {
    meta.metrics.extend(more.metrics);
    for tag in more.tags {
        if !meta.tags.contains(&tag) {
            meta.tags.push(tag);
        }
    }
}

/// The part of `more` that `meta` does not have yet, or `None` if there is none.
pub(crate) fn news(meta: &Meta, more: &Meta) -> Option<Meta> {
    // Compare bits, so that NaN equals NaN.
    let same = |name: &String, value: &f64| {
        meta.metrics.get(name).is_some_and(|known| known.to_bits() == value.to_bits())
    };
    let metrics = more.metrics.iter().filter(|(name, value)| !same(name, value));
    let tags = more.tags.iter().filter(|tag| !meta.tags.contains(tag));
    let news = Meta {
        metrics: metrics.map(|(name, value)| (name.clone(), *value)).collect(),
        tags: tags.cloned().collect(),
        saved_unix_ms: more.saved_unix_ms,
    };
    (!news.metrics.is_empty() || !news.tags.is_empty()).then_some(news)
}

/// Whether notes are kept in this tier: only a disk or a bucket has them.
fn keeps(tier: &dyn Tier) -> bool {
    matches!(tier.kind(), TierKind::Disk | TierKind::Object)
}

/// Writes a note of `rank`'s shard beside the run's records, and copies it to the other tiers that keep
/// notes. A bucket that does not answer gets the note with the next checkpoint.
///
/// # Errors
/// The first tier that keeps notes did not answer, or the checkpoint has been deleted.
pub(crate) fn keep(
    tiers: &[Arc<dyn Tier>],
    key: &CheckpointKey,
    rank: Rank,
    meta: &Meta,
) -> Result<()> {
    let all = tiers;
    let mut tiers = tiers.iter().filter(|tier| keeps(&***tier));
    let home = tiers
        .next()
        .ok_or_else(|| Error::Bug("there is no storage for metrics and tags".into()))?;
    if has_gone(all, &**home, key)? {
        return Err(Error::invalid(
            "the checkpoint has been deleted meanwhile: raise keep_last, or pin the checkpoint \
             until its evaluation ends",
        ));
    }
    write(&**home, key, rank, meta)?;
    for tier in tiers {
        if let Err(e) = copy(&**home, &**tier, &BTreeSet::from([key.clone()])) {
            tracing::info!(
                "{}: could not copy the metrics and tags of {key} yet: {}",
                tier.address(),
                e.chain()
            );
        }
    }
    Ok(())
}

/// Whether the checkpoint has been deleted from every tier. A checkpoint that is still on its way into RAM is
/// in no tier either, but then no newer checkpoint is sealed.
fn has_gone(tiers: &[Arc<dyn Tier>], home: &dyn Tier, key: &CheckpointKey) -> Result<bool> {
    for tier in tiers {
        let Ok(listing) = TierListing::of(&**tier, key) else {
            return Ok(false); // The tier does not answer, and may have the checkpoint.
        };
        if !listing.manifests.is_empty() && !listing.deleted {
            return Ok(false);
        }
    }
    Ok(survey(&[home])?.iter().any(|found| found.key > *key && found.sealed()))
}

/// Writes a note of `rank`'s shard to one tier, under the next free number.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn write(tier: &dyn Tier, key: &CheckpointKey, rank: Rank, meta: &Meta) -> Result<()> {
    let note = Note { format: record::FORMAT, meta: meta.clone() };
    let body = serde_json::to_vec(&note).map_err(|e| {
        Error::Bug(format!("could not encode the metrics and tags of a checkpoint: {e}"))
    })?;
    let bytes = record::seal(&body);
    let mut number = Notes::of(&[tier])?.next(key, rank);
    loop {
        let name = name(key, rank, number);
        if tier.create(&name, &bytes)? == Created::New {
            return Ok(());
        }
        // The name is taken: by our own note if an answer was lost, else by another process's note.
        if find_record(tier, &name)?.as_deref() == Some(&*bytes) {
            return Ok(());
        }
        number += 1;
    }
}

/// Copies to `to` the notes of `keys` that only `from` has.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn copy(from: &dyn Tier, to: &dyn Tier, keys: &BTreeSet<CheckpointKey>) -> Result<()> {
    let mut names: Vec<String> = from.list(NOTES)?.into_iter().map(|entry| entry.name).collect();
    names.retain(|name| parse(name).is_some_and(|(key, ..)| keys.contains(&key)));
    if names.is_empty() {
        return Ok(());
    }
    let there: BTreeSet<String> = to.list(NOTES)?.into_iter().map(|entry| entry.name).collect();
    for name in names.iter().filter(|name| !there.contains(*name)) {
        let name = format!("{NOTES}/{name}");
        if let Some(bytes) = find_record(from, &name)? {
            to.create(&name, &bytes)?;
        }
    }
    Ok(())
}

/// Deletes the notes of checkpoints that are gone from a tier. Notes newer than the newest sealed checkpoint
/// stay, because their checkpoint may still be on its way to this tier.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn forget(tier: &dyn Tier, found: &[CheckpointListing]) -> Result<()> {
    let newest = found.iter().rev().find(|f| f.sealed() && !f.deleted()).map(|f| &f.key);
    let Some(newest) = newest else { return Ok(()) };
    let gone = |key: &CheckpointKey| key < newest && !found.iter().any(|f| f.key == *key);
    for entry in tier.list(NOTES)? {
        if parse(&entry.name).is_some_and(|(key, ..)| gone(&key)) {
            tier.delete(&format!("{NOTES}/{}", entry.name))?;
        }
    }
    Ok(())
}

/// The paths that the first notes of a shard have, for a reader that cannot list them.
pub(crate) fn first_names(key: &CheckpointKey, rank: Rank) -> Vec<String> {
    (0..64).map(|number| name(key, rank, number)).collect()
}

/// Adds to `meta` the note with these bytes, unless it is damaged.
pub(crate) fn add_file(meta: &mut Meta, path: &str, bytes: &[u8]) {
    match record::open::<Note>(bytes, path) {
        Ok(note) => add(meta, note.meta),
        Err(e) => tracing::warn!("{}", e.chain()),
    }
}

/// The paths of all notes in a tier.
pub(crate) fn files(tier: &dyn Tier) -> Result<BTreeSet<String>> {
    Ok(tier.list(NOTES)?.iter().map(|entry| format!("{NOTES}/{}", entry.name)).collect())
}

/// The shard that the note with this path belongs to. `None` if it is not the path of a note.
pub(crate) fn shard_of(path: &str) -> Option<(CheckpointKey, Rank)> {
    let (key, rank, number) = parse(path.strip_prefix(NOTES)?.strip_prefix('/')?)?;
    (name(&key, rank, number) == path).then_some((key, rank))
}

fn name(key: &CheckpointKey, rank: Rank, number: u32) -> String {
    format!("{NOTES}/{}.{}.{:06}.{number:04}", step_dir(key.step), key.attempt, rank.0)
}

fn parse(name: &str) -> Option<(CheckpointKey, Rank, u32)> {
    let mut parts = name.split('.');
    let step = parse_step_dir(parts.next()?)?;
    let attempt = AttemptDir::parse(parts.next()?)?;
    let rank = parts.next()?.parse().ok()?;
    let number = parts.next()?.parse().ok()?;
    Some((CheckpointKey { step, attempt }, Rank(rank), number))
}
