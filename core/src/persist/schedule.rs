//! What a stop or a drain adds to the schedules of the tiers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Steps that are copied although `disk_every` and `object_every` leave them out.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// The job stops after this step; `u64::MAX` if it was not asked to stop.
    last: AtomicU64,
    /// This step goes ahead of the schedule; `u64::MAX` if there is none.
    expedited: AtomicU64,
    /// A node of this run is being drained.
    is_draining: AtomicBool,
}

impl Default for Schedule {
    fn default() -> Self {
        let last = AtomicU64::new(u64::MAX);
        let expedited = AtomicU64::new(u64::MAX);
        Self { last, expedited, is_draining: AtomicBool::new(false) }
    }
}

impl Schedule {
    /// The job stops after `step`. False if that was known.
    pub(super) fn stop_after(&self, step: u64) -> bool {
        self.last.fetch_min(step, Ordering::AcqRel) > step
    }

    /// True for the step that the job stops after, and for any later one.
    pub(super) fn is_last(&self, step: u64) -> bool {
        step >= self.last.load(Ordering::Acquire)
    }

    /// The step that the job stops after.
    pub(super) fn last(&self) -> Option<u64> {
        Some(self.last.load(Ordering::Acquire)).filter(|step| *step != u64::MAX)
    }

    /// `step` goes ahead of the schedule, and no other one does. False if that was known.
    pub(super) fn expedite(&self, step: u64) -> bool {
        self.expedited.swap(step, Ordering::AcqRel) != step
    }

    pub(super) fn clear_expedited(&self) {
        self.expedited.store(u64::MAX, Ordering::Release);
    }

    pub(super) fn is_expedited(&self, step: u64) -> bool {
        step == self.expedited.load(Ordering::Acquire)
    }

    /// Returns what was set before.
    pub(super) fn set_draining(&self, is_draining: bool) -> bool {
        self.is_draining.swap(is_draining, Ordering::AcqRel)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }
}
