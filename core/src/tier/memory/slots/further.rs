//! Further slots: those beyond the configured number, for a tier that is slower than the saves.
//!
//! # Invariants
//!
//! - A further slot takes only memory that nobody else needs: it evicts nothing, is never a file on disk,
//!   and leaves room for another one of its size and for the node's replicas or parity.
//! - When memory is wanted, the pool shrinks again. Slots are alike, so whichever is free first goes.

use std::time::Duration;

/// How long a pool that has found no room does not look again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// How long other requests wait for slots that a tier is still reading. It may hang, and a restore has to
/// make room in other ways within `attempt_wait`.
const RETURN_WITHIN: Duration = Duration::from_secs(90);

/// Whether a pool may have further slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Further {
    /// The user has set their number.
    #[default]
    Never,
    Allowed,
    /// The last one did not fit. Those before it stay.
    NoRoom {
        since: Duration,
        why: String,
    },
    /// They go as soon as their steps allow.
    Returning {
        since: Duration,
    },
}

impl Further {
    pub(crate) fn may_grow(&self, now: Duration) -> bool {
        match self {
            Self::Never => false,
            Self::Allowed => true,
            Self::NoRoom { since, .. } => now >= *since + RETRY_AFTER,
            Self::Returning { since } => now >= *since + RETURN_WITHIN,
        }
    }

    pub(crate) fn keeps_slots(&self) -> bool {
        matches!(self, Self::Allowed | Self::NoRoom { .. })
    }

    /// Whether a request for memory should wait for this pool's further slots.
    pub(super) fn is_worth_waiting(&self, now: Duration) -> bool {
        match self {
            Self::Never => false,
            Self::Allowed | Self::NoRoom { .. } => true,
            Self::Returning { since } => now < *since + RETURN_WITHIN,
        }
    }

    /// For messages: why memory has no room for another slot.
    pub(crate) fn why_no_room(&self) -> Option<&str> {
        match self {
            Self::Never | Self::Allowed => None,
            Self::NoRoom { why, .. } => Some(why),
            Self::Returning { .. } => Some("this job or another one has needed that memory"),
        }
    }
}
