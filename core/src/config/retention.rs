//! The retention settings of each tier, and the ranking of the best checkpoints.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    Config,
    best::{KeepBest, Mode},
};
use crate::format::{manifest::Meta, paths::CheckpointKey};

/// The rules for which checkpoints stay.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Policy {
    /// How many of the newest checkpoints stay.
    pub keep_last: usize,
    /// Only steps divisible by this number count towards `keep_last`, except for the newest checkpoint. So an
    /// extra save, as before a node is drained, does not push out a regular checkpoint.
    pub every: u64,
    /// Steps divisible by this number stay.
    pub keep_every: Option<u64>,
    /// The first checkpoint of each period of this many hours stays, by the saving ranks' wall clocks.
    pub keep_hours: Option<u64>,
    /// Also delete branches that the run has abandoned.
    #[serde(skip)]
    pub abandoned: bool,
}

/// All retention settings of one tier.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Rules {
    #[serde(flatten)]
    pub(crate) policy: Policy,
    pub(crate) best: Option<KeepBest>,
    /// Filled by `Attempts::with_earlier`. A `gc` has none.
    #[serde(default)]
    pub(crate) earlier: Earlier,
}

/// The settings that keep steps for good, which earlier starts had and this one leaves out.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Earlier {
    pub(crate) keep_every: Option<LastSet>,
    pub(crate) keep_hours: Option<LastSet>,
    /// The last attempt that had `keep_best`.
    pub(crate) best: Option<u32>,
}

/// The last attempt that had a setting. The value stays in force for its steps, and for all older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LastSet {
    pub(crate) attempt: u32,
    pub(crate) value: u64,
}

impl LastSet {
    fn value_for(self, key: &CheckpointKey) -> Option<u64> {
        (key.attempt.number <= self.attempt).then_some(self.value)
    }
}

impl Rules {
    pub(crate) fn new(keep_last: usize, every: u64, keep_every: Option<u64>) -> Self {
        let policy = Policy { keep_last, every, keep_every, keep_hours: None, abandoned: false };
        Self { policy, best: None, earlier: Earlier::default() }
    }

    /// The `keep_every` that applies to a checkpoint.
    pub(crate) fn keep_every_for(&self, key: &CheckpointKey) -> Option<u64> {
        self.policy.keep_every.or_else(|| self.earlier.keep_every?.value_for(key))
    }

    /// The `keep_hours` that applies to a checkpoint.
    pub(crate) fn keep_hours_for(&self, key: &CheckpointKey) -> Option<u64> {
        self.policy.keep_hours.or_else(|| self.earlier.keep_hours?.value_for(key))
    }

    pub(crate) fn keeps_as_multiple(&self, key: &CheckpointKey) -> bool {
        self.keep_every_for(key).is_some_and(|every| every > 0 && key.step.0.is_multiple_of(every))
    }
}

impl Config {
    pub(crate) fn disk_rules(&self) -> Rules {
        let best = self.best().unwrap_or_default(); // `check` has reported an error.
        Rules { best, ..Rules::new(self.keep_last, self.disk_every, self.keep_every) }
    }

    pub(crate) fn bucket_rules(&self) -> Option<Rules> {
        let bucket = self.bucket.as_ref()?;
        let mut rules = Rules::new(bucket.keep_last, bucket.every, bucket.keep_every);
        (rules.policy.keep_hours, rules.best) = (bucket.keep_hours, self.disk_rules().best);
        Some(rules)
    }

    /// Whether `keep_every` or `object_keep_every` singles out `step`, so that no schedule leaves it out. A
    /// value of 1 singles out no step: it keeps those that the schedule chooses.
    pub(crate) fn singles_out(&self, step: u64) -> bool {
        let in_bucket = self.bucket.as_ref().and_then(|bucket| bucket.keep_every);
        singles_out(in_bucket, step)
            || (singles_out(self.keep_every, step) && !self.is_bucket_only())
    }
}

/// The same for one of these settings.
pub(crate) fn singles_out(keep_every: Option<u64>, step: u64) -> bool {
    keep_every.is_some_and(|every| every > 1 && step.is_multiple_of(every))
}

/// Starts a tag `tierkeep.best:STEP:FILE`. A step in which a training framework finds a new best model has
/// one for each of the framework's best files: for itself, and for the older steps that still count.
const NAMES_STEP: &str = "tierkeep.best:";

/// What may make a checkpoint one of the best.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Score {
    /// Whether the weights have NaN or infinity, and the metric. Smaller is better. Some weights always
    /// contain NaN, as in padding. So such checkpoints are ranked too, after all others.
    cost: Option<(bool, f64)>,
    /// The steps that its tags name. The last is its own.
    named: BTreeSet<u64>,
}

impl KeepBest {
    /// `None` if the checkpoint cannot be among the best.
    pub(crate) fn score(&self, meta: &Meta, has_non_finite: bool) -> Option<Score> {
        let step_of = |tag: &String| tag.strip_prefix(NAMES_STEP)?.split_once(':')?.0.parse().ok();
        let named = BTreeSet::from_iter(meta.tags.iter().filter_map(step_of));
        let value = meta.metrics.get(&self.metric);
        let cost = value.and_then(|value| self.score_of(*value, has_non_finite)?.cost);
        (cost.is_some() || !named.is_empty()).then_some(Score { cost, named })
    }

    /// `None` for NaN and infinity.
    pub(crate) fn score_of(&self, value: f64, has_non_finite: bool) -> Option<Score> {
        let cost = Some((has_non_finite, if self.mode == Mode::Min { value } else { -value }));
        value.is_finite().then_some(Score { cost, named: BTreeSet::new() })
    }

    /// The best steps by the metric, and those that the framework has named last. Of equal metrics the older
    /// wins, because some scripts pass their last evaluation with every save.
    pub(crate) fn choose<'a, K: Clone + Ord + 'a>(
        &self,
        scores: impl IntoIterator<Item = (&'a K, &'a Score)>,
    ) -> BTreeSet<K> {
        let scores = Vec::from_iter(scores);
        let mut ranked =
            Vec::from_iter(scores.iter().filter_map(|(key, it)| Some((it.cost?, *key))));
        ranked.sort_by(|a, b| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal));
        let last = scores.iter().map(|(_, it)| &it.named).max_by_key(|named| named.last());
        let is_named =
            |it: &Score| last.zip(it.named.last()).is_some_and(|(all, own)| all.contains(own));
        let named = scores.iter().filter(|(_, it)| is_named(it)).map(|(key, _)| *key);
        ranked.into_iter().take(self.count).map(|(_, key)| key).chain(named).cloned().collect()
    }
}
