//! Checkpoints that stay for their content, not their age: the best ones by a metric, and the newest one
//! whose weights are free of NaN and infinity.
//!
//! # Invariants
//!
//! - A checkpoint without the metric, or whose metric is NaN or infinite, is never among the best.
//! - Of two checkpoints with equal values, the newer one is better.
//! - The best are chosen for each tier among the checkpoints that are complete there, so a disk and a
//!   bucket may keep different ones.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    catalog::{attempt::Lineage, notes::Notes, survey::CheckpointListing},
    config::{
        Config,
        best::{KeepBest, Mode},
    },
    error::{ErrorKind, Result},
    format::{manifest::Meta, paths::CheckpointKey},
    tier::{Tier, read_outline},
};

/// Metrics and tags of complete checkpoints as their manifests have them. Manifests never
/// change, so these can be cached.
pub type Metas = BTreeMap<CheckpointKey, Meta>;

/// The value of one metric for each checkpoint that has it.
pub type Values = BTreeMap<CheckpointKey, f64>;

/// Reads the values of `best.metric` in one tier. `metas` caches what manifests say. Notes that were added
/// after the save are read each time.
///
/// # Errors
/// The tier did not answer. A damaged manifest is no error: its checkpoint has no value,
/// unless a note gives one.
pub fn learn_values(
    tier: &dyn Tier,
    found: &[CheckpointListing],
    best: &KeepBest,
    metas: &mut Metas,
) -> Result<Values> {
    let keys: BTreeSet<_> = found.iter().map(|f| &f.key).collect();
    metas.retain(|key, _| keys.contains(key));
    let notes = Notes::of(&[tier])?;
    let mut values = Values::new();
    for found in found.iter().filter(|f| f.sealed() && !f.deleted()) {
        let Some(rank) = found.listings.iter().flat_map(|l| &l.manifests).min() else { continue };
        let mut meta = match metas.get(&found.key) {
            Some(known) => known.clone(),
            None => match read_outline(tier, &found.key, *rank) {
                Ok((manifest, _)) => {
                    metas.insert(found.key.clone(), manifest.meta.clone());
                    manifest.meta
                }
                Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
                Err(e) => {
                    tracing::warn!("could not read the metrics of {}: {}", found.key, e.chain());
                    Meta::default()
                }
            },
        };
        notes.add_to(&found.key, *rank, &mut meta)?;
        if let Some(value) = meta.metrics.get(&best.metric) {
            values.insert(found.key.clone(), *value);
        }
    }
    Ok(values)
}

/// Chooses the checkpoints that stay for their content. Reads no tier.
#[must_use]
pub fn stays(
    best: Option<&KeepBest>,
    found: &[CheckpointListing],
    lineage: &Lineage,
    values: &Values,
) -> BTreeSet<CheckpointKey> {
    let complete = |f: &&CheckpointListing| f.sealed() && !f.deleted() && lineage.contains(&f.key);
    let complete: Vec<&CheckpointListing> = found.iter().rev().filter(complete).collect();
    let finite = complete.iter().find(|f| !f.non_finite());
    let mut kept: BTreeSet<CheckpointKey> = finite.map(|f| f.key.clone()).into_iter().collect();
    let Some(best) = best else { return kept };
    let value = |key: &CheckpointKey| values.get(key).copied().filter(|value| value.is_finite());
    let mut ranked: Vec<(bool, f64, &CheckpointKey)> =
        complete.iter().filter_map(|f| Some((f.non_finite(), value(&f.key)?, &f.key))).collect();
    // Some weights always contain NaN, as in padding. So checkpoints with NaN are ranked too,
    // after all others. The input is sorted newest first and the sort is stable, so of two equal
    // values the newer comes first.
    ranked.sort_by(|(bad, a, _), (worse, b, _)| {
        let by_value = match best.mode {
            Mode::Min => a.total_cmp(b),
            Mode::Max => b.total_cmp(a),
        };
        bad.cmp(worse).then(by_value)
    });
    kept.extend(ranked.into_iter().take(best.count).map(|(_, _, key)| key.clone()));
    kept
}

/// The checkpoints that stay in one tier for their content, by the settings in `config`.
///
/// # Errors
/// As [`learn_values`].
pub(crate) fn stays_in(
    tier: &dyn Tier,
    config: &Config,
    found: &[CheckpointListing],
    lineage: &Lineage,
    metas: &mut Metas,
) -> Result<BTreeSet<CheckpointKey>> {
    let best = config.best()?;
    let values = match &best {
        Some(best) => learn_values(tier, found, best, metas)?,
        None => Values::new(),
    };
    Ok(stays(best.as_ref(), found, lineage, &values))
}
