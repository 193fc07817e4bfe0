//! The retention settings of a run, the rules that follow from them for each tier, and the ranking of the
//! best checkpoints.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    Config,
    best::{KeepBest, Mode},
};
use crate::{
    format::{manifest::Meta, paths::CheckpointKey},
    tier::{TierKind, object::address::folder_of},
};

/// A `keep_last` of at least this keeps every checkpoint.
pub(crate) const KEEP_ALL: usize = usize::MAX / 2;
pub(crate) const KEEP_LAST_ON_DISK: usize = 2;
const KEEP_LAST_IN_BUCKET: usize = 3;

/// Nodes without agents write to this subfolder of a `file://` bucket first (`tierkeep._cluster.nodes`).
const STAGING_FOLDER: &str = "_disk";

/// The retention settings that a start gives, or that a run has. `None`: not set. 0 turns a rule off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    pub(crate) keep_last: Option<usize>,
    pub(crate) keep_every: Option<u64>,
    pub(crate) object_keep_last: Option<usize>,
    pub(crate) object_keep_every: Option<u64>,
    pub(crate) object_keep_hours: Option<u64>,
    pub(crate) best: Option<KeepBest>,
    /// What the training framework would keep. These apply only if the user has set nothing else.
    pub(crate) default_keep_last: Option<usize>,
    pub(crate) default_best: Option<KeepBest>,
    /// Any step of the attempts up to this one may be the best, by a metric whose record is gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unranked_upto: Option<u32>,
}

impl Retention {
    /// The settings of `run` after a start that gives these: it inherits each one that it leaves out.
    pub(crate) fn over(&self, run: &Self) -> Self {
        Self {
            keep_last: self.keep_last.or(run.keep_last),
            keep_every: self.keep_every.or(run.keep_every),
            object_keep_last: self.object_keep_last.or(run.object_keep_last),
            object_keep_every: self.object_keep_every.or(run.object_keep_every),
            object_keep_hours: self.object_keep_hours.or(run.object_keep_hours),
            best: self.best.as_ref().or(run.best.as_ref()).cloned(),
            default_keep_last: self.default_keep_last.or(run.default_keep_last),
            default_best: self.default_best.as_ref().or(run.default_best.as_ref()).cloned(),
            unranked_upto: run.unranked_upto.filter(|_| self.best.is_none()),
        }
    }

    /// The rules of the disk or the bucket, whose schedule takes the multiples of `every`.
    pub(crate) fn rules(&self, tier: TierKind, every: u64) -> Rules {
        let keep_last = self.keep_last.or(self.default_keep_last);
        let (keep_last, keep_every, keep_hours) = if tier == TierKind::Object {
            let keep_last = self.object_keep_last.or(keep_last).unwrap_or(KEEP_LAST_IN_BUCKET);
            (keep_last, self.object_keep_every.or(self.keep_every), self.object_keep_hours)
        } else {
            (keep_last.unwrap_or(KEEP_LAST_ON_DISK), self.keep_every, None)
        };
        let policy = Policy {
            keep_last,
            every: if keep_last >= KEEP_ALL { 1 } else { every },
            keep_every: keep_every.filter(|steps| *steps > 0),
            keep_hours: keep_hours.filter(|hours| *hours > 0),
            abandoned: false,
        };
        Rules { policy, best: self.ranking().cloned() }
    }

    /// The `keep_best` that applies, in all tiers.
    pub(crate) fn ranking(&self) -> Option<&KeepBest> {
        self.best.as_ref().or(self.default_best.as_ref()).filter(|best| best.count > 0)
    }
}

/// The rules for which checkpoints stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

/// All retention rules of one tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rules {
    #[serde(flatten)]
    pub(crate) policy: Policy,
    pub(crate) best: Option<KeepBest>,
}

impl Rules {
    pub(crate) fn new(keep_last: usize, every: u64, keep_every: Option<u64>) -> Self {
        let policy = Policy { keep_last, every, keep_every, keep_hours: None, abandoned: false };
        Self { policy, best: None }
    }

    pub(crate) fn keeps_as_multiple(&self, key: &CheckpointKey) -> bool {
        self.policy.keep_every.is_some_and(|every| every > 0 && key.step.0.is_multiple_of(every))
    }
}

impl Config {
    /// The retention settings among these.
    pub(crate) fn retention(&self) -> Retention {
        let bucket = self.bucket.as_ref();
        let ranking = self.best().unwrap_or_default(); // `check` has reported an error.
        let (best, default_best) =
            if self.is_best_default { (None, ranking) } else { (ranking, None) };
        Retention {
            keep_last: self.keep_last,
            keep_every: self.keep_every,
            object_keep_last: bucket.and_then(|bucket| bucket.keep_last),
            object_keep_every: bucket.and_then(|bucket| bucket.keep_every),
            object_keep_hours: bucket.and_then(|bucket| bucket.keep_hours),
            best,
            default_keep_last: self.default_keep_last,
            default_best,
            unranked_upto: None,
        }
    }

    /// A copy whose retention fields hold the rules of their tiers, by the settings of the `run`. Until a
    /// start has read those, its own settings apply.
    #[must_use]
    pub fn in_force(&self, run: Option<&Retention>) -> Self {
        let run = run.cloned().unwrap_or_else(|| self.retention());
        let mut config = self.clone();
        let Rules { policy, best } = run.rules(TierKind::Disk, self.disk_every);
        config.keep_last = Some(if self.is_staging() { 1 } else { policy.keep_last });
        config.keep_every = policy.keep_every.filter(|_| self.keeps_steps_on_disk());
        config.keep_best = best.as_ref().map(|best| best.count);
        config.mode = best.as_ref().map(|best| best.mode);
        config.metric = best.map(|best| best.metric);
        config.is_best_default = run.best.is_none();
        if let Some(bucket) = &mut config.bucket {
            let policy = run.rules(TierKind::Object, bucket.every).policy;
            (bucket.keep_last, bucket.keep_hours) = (Some(policy.keep_last), policy.keep_hours);
            // Without a value, the bucket would follow the disk.
            bucket.keep_every = policy.keep_every.or(config.keep_every.and(Some(0)));
        }
        config
    }

    /// False if the run has no disk, or if its folder only stages the steps for the bucket.
    pub(crate) fn keeps_steps_on_disk(&self) -> bool {
        !self.is_bucket_only() && !self.is_staging()
    }

    fn is_staging(&self) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| folder_of(&bucket.url).is_some())
            && self.destination.parent().is_some_and(|root| root.ends_with(STAGING_FOLDER))
    }

    pub(crate) fn disk_rules(&self) -> Rules {
        self.retention().rules(TierKind::Disk, self.disk_every)
    }

    pub(crate) fn bucket_rules(&self) -> Option<Rules> {
        Some(self.retention().rules(TierKind::Object, self.bucket.as_ref()?.every))
    }

    /// Whether `keep_every` or `object_keep_every` singles out `step`, so that no schedule leaves it out. A
    /// value of 1 singles out no step: it keeps those that the schedule chooses.
    pub(crate) fn singles_out(&self, step: u64) -> bool {
        let in_bucket = self.bucket.as_ref().and_then(|bucket| bucket.keep_every);
        singles_out(in_bucket, step) || singles_out(self.keep_every, step)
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
