//! What a stop or a drain adds to the schedules of the tiers.

/// Steps that are copied although `disk_every` and `object_every` leave them out.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::persist) struct Schedule {
    /// The job stops after this step.
    pub(in crate::persist) last: Option<u64>,
    /// This step goes ahead of the schedule.
    pub(in crate::persist) expedited: Option<u64>,
    /// A node of this run is being drained.
    pub(in crate::persist) is_draining: bool,
}

impl Schedule {
    /// True for the step that the job stops after, and for any later one.
    pub(in crate::persist) fn is_last(self, step: u64) -> bool {
        self.last.is_some_and(|last| step >= last)
    }

    pub(in crate::persist) fn is_expedited(self, step: u64) -> bool {
        self.expedited == Some(step)
    }
}
