//! Sums up a run in the few facts that one row of a table has room for.
//!
//! # Invariants
//!
//! - A state rests on a lock, an agent's answer, a record or a damaged file. Without one it is unknown.

use std::collections::BTreeMap;

pub use super::kept_for::Best;
use super::{
    kept_for::best_among,
    reader::{Overview, Reader, StepInfo},
};
use crate::{
    catalog::{
        attempt::Attempts,
        availability::Availability,
        timeline::{End, Outcome, Timeline},
    },
    error::{Error, ErrorKind, Result},
    format::manifest::script::{self, Parent},
};

/// The condition of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// A lock or an agent shows that its newest start is alive.
    Running,
    /// That start has left no step to train.
    Finished,
    /// It was stopped, and the next one trains on.
    Stopped,
    /// It has ended without an error, and has not recorded whether training is finished.
    Closed,
    /// It has ended with an error.
    Failed,
    /// It has recorded no end, and no longer holds its lock.
    Killed,
    /// A record or a checkpoint of the lineage is damaged.
    Damaged,
    /// The run could not be read.
    Unreadable,
    /// Nothing shows whether it is alive, or how it has ended.
    #[default]
    Unknown,
}

impl State {
    /// For `tierkeep ls`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Finished => "finished",
            Self::Stopped => "stopped",
            Self::Closed => "closed",
            Self::Failed => "failed",
            Self::Killed => "killed",
            Self::Damaged => "damaged",
            Self::Unreadable => "unreadable",
            Self::Unknown => "unknown",
        }
    }
}

/// The main facts about a run.
#[derive(Debug, Default)]
pub struct Summary {
    /// Its condition.
    pub state: State,
    /// The step that a resume would choose.
    pub step: Option<u64>,
    /// The metrics of that step.
    pub metrics: BTreeMap<String, f64>,
    /// The best step, if the run has `keep_best`.
    pub best: Option<Best>,
    /// Bytes of all checkpoints. Each counts once, however many copies it has.
    pub bytes: Option<u64>,
    /// When the run last saved, in ms since 1970.
    pub saved_unix_ms: Option<u64>,
    /// The run that this one has branched from.
    pub branch_of: Option<Parent>,
    /// What the newest step records about its script, as Python writes JSON.
    pub script: Option<String>,
    /// What is damaged, or why the step is unknown.
    pub problem: Option<String>,
}

impl Summary {
    /// For a run of which only this error is known.
    pub(super) fn of_error(error: &Error) -> Self {
        let is_damage = error.kind() == ErrorKind::Corrupt;
        let state = if is_damage { State::Damaged } else { State::Unreadable };
        Self { state, problem: Some(error.chain()), ..Self::default() }
    }
}

impl Reader {
    /// `None` if there is no run.
    pub(super) fn summary(&self) -> Result<Option<Summary>> {
        let view = self.overview_checking(|_| false)?;
        let bytes = Some(view.steps.iter().map(StepInfo::bytes).fold(0, u64::saturating_add));
        let saved_unix_ms = view.steps.iter().map(|it| it.saved_unix_ms).max().filter(|ms| *ms > 0);
        if let Some(error) = view.trouble.iter().find(|e| !matches!(e, Error::Elsewhere { .. })) {
            return Ok(Some(Summary { bytes, saved_unix_ms, ..Summary::of_error(error) }));
        }
        let attempts = self.attempts()?;
        if view.steps.is_empty() && attempts.newest().is_none() {
            return Ok(None);
        }
        let newest = view.steps.iter().find(|it| Some(&it.key) == view.resume.as_ref());
        let damage = damage(&view);
        let shard = newest.and_then(|it| self.shard(&it.key, it.shards.first()?.rank).ok());
        let manifest = shard.as_ref().map(|it| it.manifest_bytes());
        Ok(Some(Summary {
            state: if damage.is_some() { State::Damaged } else { self.state_of_start(&attempts)? },
            step: view.resume.as_ref().map(|key| key.step.0),
            metrics: newest.map(|it| it.metrics.clone()).unwrap_or_default(),
            best: attempts.retention().ranking().and_then(|rule| best_among(&view.steps, rule)),
            bytes,
            saved_unix_ms,
            branch_of: manifest.and_then(Parent::of),
            script: manifest.and_then(script::text),
            problem: damage.or_else(|| view.trouble.first().map(Error::chain)),
        }))
    }

    /// The run from which this checkpoint's run has branched. `None` also if its manifest cannot be read.
    #[must_use]
    pub fn parent_of(&self, info: &StepInfo) -> Option<Parent> {
        Parent::of(self.shard(&info.key, info.shards.first()?.rank).ok()?.manifest_bytes())
    }

    fn state_of_start(&self, attempts: &Attempts) -> Result<State> {
        let Some(last) = attempts.newest() else { return Ok(State::Unknown) };
        // A job that saves to a URL holds its lock elsewhere, also if that URL is a folder.
        let has_lock = self.run.as_ref().is_some_and(|run| run.url().is_none());
        // The lock comes first, because a job records its end before it releases the lock.
        if self.is_running(attempts)? || (!has_lock && self.is_live()) {
            return Ok(State::Running);
        }
        let mut timeline = Timeline::new(last.run_id);
        let mut is_intact = true;
        for tier in self.tiers() {
            is_intact &= timeline.read(tier).unwrap_or(false);
        }
        let start = timeline.starts.iter().find(|it| it.attempt == last.attempt.number);
        let Some(start) = start.filter(|it| it.measured) else { return Ok(State::Unknown) };
        Ok(match start.end {
            Some(End::Closed) if !start.aborted => match start.outcome {
                Some(Outcome::Finished) => State::Finished,
                Some(Outcome::Stopped) => State::Stopped,
                None => State::Closed,
            },
            Some(_) => State::Failed,
            None if has_lock && is_intact && self.unreached().is_none() => State::Killed,
            None => State::Unknown,
        })
    }
}

/// Describes the newest checkpoint of the lineage that is known to be damaged.
fn damage(view: &Overview) -> Option<String> {
    view.steps.iter().rev().filter(|it| it.in_lineage).find_map(|info| {
        let why = match (&info.reach, info.marked_bad.first()) {
            (Availability::Broken(why), _) => why.first()?.clone(),
            (_, Some(rank)) => format!("{rank} has found no good copy of its shard"),
            _ => info.shards.iter().find_map(|shard| shard.bad.first())?.why.clone(),
        };
        Some(format!("{}: {why}", info.key))
    })
}
