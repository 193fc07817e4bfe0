//! What the ranks agree on before one of them skips a step or deletes a checkpoint. They have to, because a
//! rank knows only its own metrics and weights, and a node with its own disk only its own ranks' shards.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    COMPLETE,
    store::Store,
    topic::{Expiry, Topic, step_of},
};
use crate::{
    error::Result,
    format::paths::{AttemptDir, CheckpointKey},
    ids::Step,
};

#[derive(Debug)]
pub(crate) struct Retention {
    pub(super) store: Arc<Store>,
}

impl Retention {
    /// Records that no lane may skip `step`. `reason` is one word.
    pub(crate) fn record_mark(&self, step: u64, reason: &str) -> Result<()> {
        self.store.record(&Topic::Mark.at(step).with(reason), COMPLETE).map(drop)
    }

    /// The steps and reasons that [`record_mark`](Self::record_mark) has recorded.
    pub(crate) fn marks(&self) -> Result<Vec<(u64, String)>> {
        let mark = |name: &String| step_of(name).map(|(step, reason)| (step, reason.to_owned()));
        Ok(self.store.names(&Topic::Mark.name())?.iter().filter_map(mark).collect())
    }

    /// Deletes the marks of steps before `step`, which the last lane has passed.
    pub(crate) fn forget_marks_before(&self, step: u64) -> Result<()> {
        self.store.forget(&[Expiry::AllLanes], step)
    }

    /// Records that a rank's weights at `step` have NaN or infinity. The rank calls this before it reports
    /// that its shard is on disk.
    pub(crate) fn record_non_finite(&self, step: u64) -> Result<()> {
        self.store.record(&Topic::NonFinite.at(step), COMPLETE).map(drop)
    }

    /// Whether a rank has recorded NaN or infinity at `step`.
    pub(crate) fn is_non_finite(&self, step: u64) -> Result<bool> {
        Ok(self.store.get(&Topic::NonFinite.at(step))?.is_some())
    }

    /// For the leader: records which checkpoints up to `step` stay whatever their age. Returns them
    /// together with those that it recorded for the same step before, which stay too.
    pub(crate) fn record_kept(
        &self,
        step: Step,
        keys: &BTreeSet<CheckpointKey>,
    ) -> Result<BTreeSet<CheckpointKey>> {
        let words: Vec<String> =
            keys.iter().map(|key| format!("{}.{}", key.step.0, key.attempt)).collect();
        let recorded =
            self.store.record(&Topic::Retained.at(step.0), &format!("!{}", words.join(" ")))?;
        Ok(recorded.iter().flat_map(|text| parse(text)).chain(keys.iter().cloned()).collect())
    }

    /// The checkpoints that the leader recorded last, and the step up to which that decision holds.
    pub(crate) fn kept(&self) -> Result<Option<(Step, BTreeSet<CheckpointKey>)>> {
        let Some(step) = self.store.steps(Topic::Retained)?.into_iter().max() else {
            return Ok(None);
        };
        let recorded = self.store.get(&Topic::Retained.at(step))?;
        Ok(recorded.map(|text| (Step(step), parse(&text).collect())))
    }
}

fn parse(text: &str) -> impl Iterator<Item = CheckpointKey> {
    text.trim_start_matches('!').split(' ').filter_map(|word| {
        let (step, attempt) = word.split_once('.')?;
        Some(CheckpointKey { step: Step(step.parse().ok()?), attempt: AttemptDir::parse(attempt)? })
    })
}
