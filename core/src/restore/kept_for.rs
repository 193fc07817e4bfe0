//! Why retention keeps the steps that a reader lists.

use std::collections::BTreeMap;

use super::reader::{Reader, StepInfo};
use crate::{
    catalog::{
        availability::Availability,
        commit::TierListing,
        holds::{Facts, Hold, awaiting_upload, holds},
        survey::CheckpointListing,
    },
    config::best::{KeepBest, Mode},
    error::Result,
    format::{manifest::Meta, paths::CheckpointKey},
    tier::TierKind,
};

/// The best checkpoint of a run, by its `keep_best`.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Best {
    /// The metric's name.
    pub metric: String,
    /// Which values are good.
    pub mode: Mode,
    /// The best value.
    pub value: f64,
    /// The step that has it.
    pub step: u64,
}

impl Reader {
    /// The run's `keep_best`, if it has recorded one.
    pub fn recorded_best(&self) -> Result<Option<KeepBest>> {
        Ok(self.attempts()?.retention().ranking().cloned())
    }

    /// The last attempt on the way to `key` that had a bucket, if this reader only sees the run's folder.
    pub fn attempt_with_unseen_bucket(&self, key: &CheckpointKey) -> Result<Option<u32>> {
        if self.home().kind() == TierKind::Object {
            return Ok(None);
        }
        let attempts = self.attempts()?;
        let Some(own) = attempts.find(&key.attempt).map(|it| it.attempt) else { return Ok(None) };
        let found = std::iter::once(own)
            .chain(attempts.ancestors(&own).map(|parent| parent.attempt))
            .find(|it| attempts.start_info(it).is_some_and(|start| start.bucket_keeps.is_some()));
        Ok(found.map(|attempt| attempt.number))
    }

    /// The best step by the recorded `keep_best`, and the metric's name, if they can be read.
    #[must_use]
    pub fn best_step(&self) -> Option<(u64, String)> {
        let rule = self.recorded_best().ok()??;
        let best = best_among(&self.overview_checking(|_| false).ok()?.steps, &rule)?;
        Some((best.step, best.metric))
    }

    /// The reasons to keep each of `steps` on the disk or in the bucket, by the run's settings.
    /// `None` if those are unknown: earlier releases do not record them.
    #[must_use]
    pub fn kept_for(
        &self,
        steps: &[StepInfo],
    ) -> Option<BTreeMap<CheckpointKey, Vec<&'static str>>> {
        let attempts = self.attempts().ok()?;
        let kind = self.home().kind();
        let is_bucket = kind == TierKind::Object;
        let rules = &attempts.rules(kind)?;
        let (steps, found): (Vec<_>, Vec<_>) =
            steps.iter().filter_map(|info| Some((info, listing(info, kind)?))).unzip();
        let lineage = attempts.lineage(steps.iter().filter(|it| it.in_lineage).map(|it| &it.key));
        let mut facts = Facts::new(&found, &lineage, &attempts);
        facts.is_bucket = is_bucket;
        facts.hold(Hold::Pinned, steps.iter().filter(|it| it.pinned).map(|it| it.key.clone()));
        for (info, found) in steps.iter().zip(&found).filter(|it| it.1.sealed() && !it.1.deleted())
        {
            let metrics = info.metrics.clone();
            let saved_unix_ms = info.saved_unix_ms;
            let meta = Meta { metrics, saved_unix_ms, tags: info.tags.clone() };
            facts.add_meta(rules, found, (saved_unix_ms > 0).then_some(&meta));
        }
        facts.hold(Hold::Owed, awaiting_upload(&facts));
        let all = holds(rules, &facts).into_iter();
        Some(all.map(|(key, holds)| (key, holds.into_iter().map(Hold::word).collect())).collect())
    }
}

/// The best of the complete checkpoints of the lineage.
pub(super) fn best_among(steps: &[StepInfo], rule: &KeepBest) -> Option<Best> {
    let complete =
        steps.iter().filter(|it| it.in_lineage && matches!(it.reach, Availability::Complete(_)));
    let mut values = BTreeMap::new();
    let mut scores = BTreeMap::new();
    for info in complete {
        if let Some(&value) = info.metrics.get(&rule.metric)
            && let Some(score) = rule.score_of(value, info.non_finite)
        {
            values.insert(info.key.step.0, value);
            scores.insert(info.key.step.0, score);
        }
    }
    let step = KeepBest { count: 1, ..rule.clone() }.choose(&scores).pop_first()?;
    Some(Best { metric: rule.metric.clone(), mode: rule.mode, value: values[&step], step })
}

/// `None` if the tier has no shard of the step.
fn listing(info: &StepInfo, kind: TierKind) -> Option<CheckpointListing> {
    let (_, ranks) = info.ranks.iter().find(|(tier, ranks)| *tier == kind && !ranks.is_empty())?;
    let listing = TierListing {
        manifests: ranks.clone(),
        sealed: info.sealed,
        deleted: matches!(info.reach, Availability::Deleted),
        non_finite: info.non_finite,
        ..TierListing::default()
    };
    Some(CheckpointListing { key: info.key.clone(), listings: vec![listing] })
}
