//! Records the turns of a `Persister`'s threads, for `persist::idle`.
//!
//! A *version* counts the notifications and the turns that made progress. Each thread records the version
//! at which its last idle turn began. If all have recorded the current version, then each has checked for
//! work since the last change, and has found none.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// A thread that takes turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Thread {
    Steps,
    Disk,
    Peers,
    Bucket,
    Collector,
    Scrub,
}

impl Thread {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Steps => "tierkeep-steps",
            Self::Disk => "tierkeep-disk",
            Self::Peers => "tierkeep-peers",
            Self::Bucket => "tierkeep-object",
            Self::Collector => "tierkeep-delete",
            Self::Scrub => "tierkeep-scrub",
        }
    }
}

/// What the turns of all threads have found.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// How many turns have made progress. Such a turn may leave work for another thread without notifying it.
    moves: AtomicU64,
    /// By [`Thread`].
    idle_at: [AtomicU64; 6],
}

impl Turns {
    /// `notifications` is the notifier's count.
    pub(super) fn version(&self, notifications: u64) -> u64 {
        notifications + self.moves.load(SeqCst)
    }

    pub(super) fn record_move(&self) {
        self.moves.fetch_add(1, SeqCst);
    }

    /// A turn that began at `version` has found nothing to do.
    pub(super) fn record_idle(&self, thread: Thread, version: u64) {
        self.idle_at[thread as usize].store(version, SeqCst);
    }

    pub(super) fn idle_at(&self, thread: Thread) -> u64 {
        self.idle_at[thread as usize].load(SeqCst)
    }
}
