//! Parts of `catalog::holds` that earlier releases have made public. tierkeep itself does not call them.

use std::collections::{BTreeMap, BTreeSet};

pub use crate::catalog::holds::Metas;
use crate::{
    catalog::{attempt::Lineage, holds::read_metas, survey::CheckpointListing},
    config::best::KeepBest,
    error::Result,
    format::paths::CheckpointKey,
    tier::Tier,
};

/// The value of one metric for each checkpoint that has it.
pub type Values = BTreeMap<CheckpointKey, f64>;

/// Reads the values of `best.metric` in one tier. `metas` caches the manifests.
///
/// # Errors
/// The tier did not answer. A damaged file is no error: its checkpoint has no value.
pub fn learn_values(
    tier: &dyn Tier,
    found: &[CheckpointListing],
    best: &KeepBest,
    metas: &mut Metas,
) -> Result<Values> {
    let all = read_metas(tier, found, metas)?.into_iter();
    Ok(all
        .filter_map(|(it, meta)| Some((it.key.clone(), *meta?.metrics.get(&best.metric)?)))
        .collect())
}

/// The best checkpoints, and the newest one without NaN or infinity. Reads no tier.
#[must_use]
pub fn stays(
    best: Option<&KeepBest>,
    found: &[CheckpointListing],
    lineage: &Lineage,
    values: &Values,
) -> BTreeSet<CheckpointKey> {
    let line = found.iter().filter(|it| it.sealed() && !it.deleted() && lineage.contains(&it.key));
    let score = |it: &CheckpointListing| {
        Some((it.key.clone(), best?.score_of(*values.get(&it.key)?, it.non_finite())?))
    };
    let scores = BTreeMap::from_iter(line.clone().filter_map(score));
    let finite = line.rev().find(|it| !it.non_finite()).map(|it| it.key.clone());
    best.into_iter().flat_map(|best| best.choose(&scores)).chain(finite).collect()
}
