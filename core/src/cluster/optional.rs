//! Replicas that nobody has asked for. A job on a shared folder gets them by default, and must never be
//! slower with them than without.
//!
//! # Invariants
//!
//! - They take only spare memory, and are never files on disk (`agent::server::spare_memory`).
//! - If one node has no room for them, all nodes give them up until the next start of the job. The news
//!   travels as the outcome of a step, and the leader logs the only warning.

use std::sync::Mutex;

use crate::util::notify::locked;

/// Whether the jobs of one agent must have their replicas.
#[derive(Debug, Default)]
pub(crate) struct OptionalReplicas(Mutex<Need>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Need {
    #[default]
    Required,
    Optional,
    /// The attempt with this number has none.
    GivenUpIn(u32),
}

impl OptionalReplicas {
    pub(crate) fn make_optional(&self) {
        *locked(&self.0) = Need::Optional;
    }

    pub(crate) fn are_optional(&self) -> bool {
        *locked(&self.0) != Need::Required
    }

    /// Does nothing if the replicas are required.
    pub(crate) fn give_up(&self, attempt: u32) {
        let mut need = locked(&self.0);
        *need = match *need {
            Need::Required => Need::Required,
            Need::Optional => Need::GivenUpIn(attempt),
            Need::GivenUpIn(earlier) => Need::GivenUpIn(earlier.max(attempt)),
        };
    }

    pub(crate) fn are_given_up(&self, attempt: u32) -> bool {
        *locked(&self.0) == Need::GivenUpIn(attempt)
    }
}
