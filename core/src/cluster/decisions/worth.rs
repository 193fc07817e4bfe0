//! What the ranks agree on before one of them skips a step or deletes a checkpoint. They have to, because a
//! rank knows only its own metrics and weights, and a node with its own disk only its own ranks' shards.

use std::collections::BTreeSet;

use super::{
    COMPLETE, Decisions,
    topic::{Expiry, Topic, step_of},
};
use crate::{
    error::Result,
    format::paths::{AttemptDir, CheckpointKey},
    ids::Step,
};

impl Decisions {
    /// Records that no lane may skip `step`. `reason` is one word.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn record_mark(&self, step: u64, reason: &str) -> Result<()> {
        self.record(&Topic::Mark.at(step).with(reason), COMPLETE).map(drop)
    }

    /// The steps and reasons that [`record_mark`](Self::record_mark) has recorded.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn marks(&self) -> Result<Vec<(u64, String)>> {
        let mark = |name: &String| step_of(name).map(|(step, reason)| (step, reason.to_owned()));
        Ok(self.names(&Topic::Mark.name())?.iter().filter_map(mark).collect())
    }

    /// Deletes the marks of steps before `step`, which the last lane has passed.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn forget_marks_before(&self, step: u64) -> Result<()> {
        self.forget(&[Expiry::AllLanes], step)
    }

    /// With agents: records for the report that a rank has restored from `tier`.
    pub(crate) fn add_restore_source(&self, tier: &str) {
        let name = Topic::RestoreSource.name().with(tier);
        if self.is_spread() && matches!(self.get(&name), Ok(None)) {
            let _ = self.record(&name, COMPLETE);
        }
    }

    pub(crate) fn restore_sources(&self) -> Vec<String> {
        let names =
            self.is_spread().then(|| self.names(&Topic::RestoreSource.name()).ok()).flatten();
        names.iter().flatten().filter_map(|name| Some(name.split_once('-')?.1.into())).collect()
    }

    /// For the leader: records what is left to do for `step` of an earlier start.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn record_backlog(&self, step: u64, text: &str) -> Result<()> {
        self.record(&Topic::Backlog.at(step), text).map(drop)
    }

    /// For the leader: records that the backlog has no further steps.
    pub(crate) fn end_backlog(&self) -> Result<()> {
        self.record(&Topic::Backlog.name().with("end"), COMPLETE).map(drop)
    }

    /// Whether [`end_backlog`](Self::end_backlog) was called.
    pub(crate) fn has_complete_backlog(&self) -> Result<bool> {
        Ok(self.get(&Topic::Backlog.name().with("end"))?.is_some())
    }

    /// The steps and texts that [`record_backlog`](Self::record_backlog) has recorded.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn backlog(&self) -> Result<Vec<(u64, String)>> {
        let read = |step| Ok(self.get(&Topic::Backlog.at(step))?.map(|text| (step, text)));
        self.steps(Topic::Backlog)?.into_iter().filter_map(|step| read(step).transpose()).collect()
    }

    /// Records that a rank's weights at `step` have NaN or infinity. The rank calls this before it reports
    /// that its shard is on disk.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn record_non_finite(&self, step: u64) -> Result<()> {
        self.record(&Topic::NonFinite.at(step), COMPLETE).map(drop)
    }

    /// Whether a rank has recorded NaN or infinity at `step`.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn is_non_finite(&self, step: u64) -> Result<bool> {
        Ok(self.get(&Topic::NonFinite.at(step))?.is_some())
    }

    /// For the leader: records which checkpoints up to `step` stay whatever their age. Returns them
    /// together with those that it recorded for the same step before, which stay too.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn record_kept(
        &self,
        step: Step,
        keys: &BTreeSet<CheckpointKey>,
    ) -> Result<BTreeSet<CheckpointKey>> {
        let words: Vec<String> =
            keys.iter().map(|key| format!("{}.{}", key.step.0, key.attempt)).collect();
        let recorded =
            self.record(&Topic::Retained.at(step.0), &format!("!{}", words.join(" ")))?;
        Ok(recorded.iter().flat_map(|text| parse(text)).chain(keys.iter().cloned()).collect())
    }

    /// The checkpoints that the leader recorded last, and the step up to which that decision holds.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn kept(&self) -> Result<Option<(Step, BTreeSet<CheckpointKey>)>> {
        let Some(step) = self.steps(Topic::Retained)?.into_iter().max() else { return Ok(None) };
        let recorded = self.get(&Topic::Retained.at(step))?;
        Ok(recorded.map(|text| (Step(step), parse(&text).collect())))
    }
}

fn parse(text: &str) -> impl Iterator<Item = CheckpointKey> {
    text.trim_start_matches('!').split(' ').filter_map(|word| {
        let (step, attempt) = word.split_once('.')?;
        Some(CheckpointKey { step: Step(step.parse().ok()?), attempt: AttemptDir::parse(attempt)? })
    })
}
