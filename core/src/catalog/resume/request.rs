//! What the caller of a resume decision wants, and how long it has waited.

use serde::{Deserialize, Serialize};

use super::Rollback;
use crate::{
    catalog::resume_point::ResumeRequest,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Step,
    util::{env::word, parse::boolean},
};

/// How an attempt is to start.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Request {
    /// Where the run is to continue.
    pub target: Target,
    /// What to do if a node or a tier is away.
    pub fallback: Fallback,
}

/// What a start does if a node or a tier that may have a newer step is away. Each value allows what those
/// before it allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fallback {
    /// It fails. `accept_older=False`.
    Never,
    /// It resumes from the newest step that it can restore, unless that is far behind a durable one.
    #[default]
    Automatic,
    /// It also resumes from such a step. `accept_older=True`.
    AnyStep,
}

impl Fallback {
    /// By the argument `accept_older`, and by `TIERKEEP_ACCEPT_OLDER`. A yes of either counts.
    pub fn of(accept_older: Option<bool>) -> Result<Self> {
        const NAME: &str = "TIERKEEP_ACCEPT_OLDER";
        let wrong = |text| Error::invalid(format!("{NAME} = {text:?}: must be 1 or 0"));
        let variable =
            || word(NAME).map(|text| boolean(&text).ok_or_else(|| wrong(text))).transpose();
        if accept_older == Some(true) {
            return Ok(Self::AnyStep);
        }
        Ok(match variable()?.or(accept_older) {
            Some(true) => Self::AnyStep,
            Some(false) => Self::Never,
            None => Self::Automatic,
        })
    }
}

/// Where the run is to continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// At the newest checkpoint, or at step 0 if there is none.
    #[default]
    Newest,
    /// At this checkpoint, which must be the newest.
    Step(Named),
    /// At this checkpoint. Newer ones are abandoned.
    Rollback(Named),
    /// At step 0. All checkpoints are abandoned.
    Fresh,
    /// At step 0 of a path that has no run.
    New,
    /// Before this step, to save it again. Unlike a rollback, this abandons nothing until the start's own
    /// first checkpoint is complete.
    Replace(u64),
    /// At this step if the request is pending, and otherwise at the newest one. The leader turns this into
    /// another target before it asks the rules.
    Once(Rollback),
}

impl Target {
    /// The request for this target.
    #[must_use]
    pub fn with(self, fallback: Fallback) -> Request {
        Request { target: self, fallback }
    }

    /// The request that fails if a node or a tier with a newer step may be away.
    #[must_use]
    pub fn strict(self) -> Request {
        self.with(Fallback::Never)
    }

    /// Whether the caller says itself which checkpoints it leaves behind.
    pub(super) fn goes_back(self) -> bool {
        matches!(self, Self::Rollback(_) | Self::Fresh | Self::Replace(_))
    }

    /// Whether the caller wants the newest checkpoint, and accepts `key` as that.
    pub(super) fn accepts(self, key: &CheckpointKey) -> bool {
        self == Self::Newest || matches!(self, Self::Step(named) if named.matches(key))
    }
}

/// A checkpoint as users name it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Named {
    /// `None`: any step.
    pub step: Option<u64>,
    /// Needed if two attempts saved the step.
    pub attempt: Option<u32>,
}

impl Named {
    /// The checkpoint of this step, whichever attempt saved it.
    #[must_use]
    pub fn step(step: u64) -> Self {
        Self { step: Some(step), attempt: None }
    }

    pub(crate) fn of(key: &CheckpointKey) -> Self {
        Self { step: Some(key.step.0), attempt: Some(key.attempt.number) }
    }

    pub(crate) fn matches(self, key: &CheckpointKey) -> bool {
        self.step.is_none_or(|step| step == key.step.0)
            && self.attempt.is_none_or(|number| number == key.attempt.number)
    }

    pub(crate) fn request(self) -> ResumeRequest {
        ResumeRequest { step: self.step.map(Step), attempt: self.attempt, accept_older: false }
    }
}

/// Which wait is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waited {
    None,
    /// Long enough for an agent to restart.
    Short,
    /// Long enough for a node to boot: `attempt_wait`.
    Long,
}
