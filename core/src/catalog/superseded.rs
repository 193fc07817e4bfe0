//! Finds the checkpoints in a dead job's RAM that a disk or a bucket has made needless.
//!
//! # Invariants
//!
//! - A checkpoint is needless only if the tier has sealed it, or a later one that a resume prefers.
//! - A step that the user has asked to keep is needless only if the tier has that very step.
//! - A disk with only its node's shards replaces only the shards that it has.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    attempt::Attempts,
    holds::holds_if_stored,
    notes::Notes,
    retention::pins,
    survey::{CheckpointListing, bad_marks, has_lost_payload, survey},
};
use crate::{
    error::Result,
    format::{manifest::head::Head, paths::CheckpointKey},
    tier::{Tier, TierKind, find_record},
};

/// For each needless checkpoint of `held`, which lists `ram`: the checkpoint in `tier` that replaces it.
/// `is_spread`: `tier` is one of the disks of several nodes.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn superseded(
    (ram, held): (&dyn Tier, &[CheckpointListing]),
    tier: &dyn Tier,
    is_spread: bool,
) -> Result<BTreeMap<CheckpointKey, CheckpointKey>> {
    let bad = BTreeSet::from_iter(bad_marks(tier)?.into_iter().map(|mark| (mark.0, mark.1)));
    let mut sealed = survey(&[tier])?;
    sealed.retain(|it| {
        let is_bad = bad.contains(&(it.key.step, it.key.attempt.number));
        it.sealed() && !it.deleted() && !is_bad && !has_lost_payload(tier, &it.key)
    });
    let attempts = Attempts::load(&[tier])?;
    let lineage = attempts.newest().map(|last| attempts.lineage_of(&last.attempt));
    let is_current = |key: &CheckpointKey| lineage.as_ref().is_some_and(|it| it.contains(key));
    let all = sealed.iter().map(|it| (tier, it)).chain(held.iter().map(|it| (ram, it)));
    let kept = kept(all, tier, &attempts)?;

    let replaces = |there: &CheckpointKey, key: &CheckpointKey| {
        let is_later = if there.attempt == key.attempt {
            there.step > key.step
        } else {
            // An attempt that the tier does not know may be another branch, or another run.
            there.attempt.number > key.attempt.number
                && attempts.find_or_rebuild(&key.attempt).is_some()
        };
        is_later && !kept.contains(key) && (is_current(there) || !is_current(key))
    };
    let replacement = |found: &CheckpointListing| {
        let ranks = &found.listings[0].manifests;
        // Parity has no ranks, and may protect the shard of any node.
        let has_shards = |there: &&CheckpointListing| {
            !is_spread || (!ranks.is_empty() && ranks.iter().all(|it| there.listings[0].has(*it)))
        };
        let mut keys = sealed.iter().rev().filter(has_shards).map(|there| &there.key);
        let there = keys.find(|there| **there == found.key || replaces(there, &found.key))?;
        Some((found.key.clone(), there.clone()))
    };
    Ok(held.iter().filter_map(replacement).collect())
}

/// The checkpoints of `found` that the user has asked to keep. Each comes with a tier that has it, and `home`
/// has the run's pins and notes.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn kept<'a>(
    found: impl Iterator<Item = (&'a dyn Tier, &'a CheckpointListing)>,
    home: &dyn Tier,
    attempts: &Attempts,
) -> Result<BTreeSet<CheckpointKey>> {
    let mut kept = pins(home)?;
    let Some(last) = attempts.newest() else { return Ok(kept) };
    let tiers = [TierKind::Disk, TierKind::Object];
    let rules = Vec::from_iter(tiers.into_iter().filter_map(|it| attempts.rules(it)));
    let has_best = rules.iter().any(|it| it.best.is_some());
    let notes = Notes::of(&[home])?;
    let mut heads = BTreeMap::<_, Head>::new();
    for (tier, listing) in found {
        let key = &listing.key;
        let head = heads.entry(key.clone()).or_default();
        head.has_non_finite |= listing.non_finite();
        // In RAM, only the manifests show NaN. Elsewhere, only the metrics are in a manifest.
        let count = if tier.kind() == TierKind::Ram { usize::MAX } else { usize::from(has_best) };
        for rank in listing.listings[0].manifests.iter().take(count).rev() {
            let Some(bytes) = find_record(tier, &key.manifest(*rank))? else { continue };
            let Head { meta, has_non_finite } = Head::of(&bytes);
            head.has_non_finite |= has_non_finite;
            head.meta = meta;
            notes.add_to(key, *rank, &mut head.meta)?;
        }
    }
    for rules in &rules {
        let holds = holds_if_stored(rules, attempts, &last.attempt, &heads).into_iter();
        kept.extend(holds.filter(|(_, all)| all.iter().any(|it| it.must_arrive())).map(|it| it.0));
    }
    Ok(kept)
}
