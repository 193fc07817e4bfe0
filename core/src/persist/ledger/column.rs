//! The copies to one tier: a row for each step that is on its way there, or has failed.

use std::collections::BTreeMap;

/// How far the copy of one step to one tier is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::persist) enum Stage {
    /// For its round.
    #[default]
    Waiting,
    /// The leader is recording its choice.
    Reserved,
    Running,
    /// For a catch-up: its round has failed or will not come, or this rank has not seen how it ended.
    Passed,
    /// The next start copies it.
    Postponed,
    /// All ranks have it on their own disks, and its seal waits for the disk replicas.
    Unreplicated,
    /// It has failed on disk. Retention deletes what it left there.
    Failed,
    /// Its source was needed for a newer step.
    Lost,
}

/// Where an upload reads a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::persist) enum Source {
    /// This node's disk or, in a run without a disk, the slot.
    #[default]
    Usual,
    /// The slot, until the disk has sealed it.
    Slot,
    /// This node's disk has refused it, so the slot or another node's disk.
    Substitute,
    /// This node's disk has deleted it for lack of space, so another node's disk.
    OtherDisk,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Row {
    stage: Stage,
    pub(super) source: Source,
    /// The log says already that it has not arrived.
    pub(super) is_reported: bool,
}

/// The copies to one tier.
#[derive(Clone, Debug, Default)]
pub(in crate::persist) struct Column {
    rows: BTreeMap<u64, Row>,
    /// The newest step whose round has begun.
    pub(in crate::persist) chosen: Option<u64>,
    /// The newest step of which the tier was seen to have all shards.
    pub(in crate::persist) sealed: Option<u64>,
}

impl Column {
    /// `step` is due, and can be read.
    pub(super) fn add(&mut self, step: u64) {
        if Some(step) > self.chosen {
            self.rows.entry(step).or_default();
        } else if Some(step) != self.sealed {
            self.rows.entry(step).or_insert(Row { stage: Stage::Passed, ..Row::default() });
        }
    }

    pub(super) fn set(&mut self, step: u64, stage: Stage) {
        self.rows.entry(step).or_default().stage = stage;
    }

    /// The round of `step` begins, and older steps are left to a catch-up.
    pub(super) fn choose(&mut self, step: u64) {
        for (_, row) in self.rows.range_mut(..step) {
            if matches!(row.stage, Stage::Waiting | Stage::Reserved | Stage::Running) {
                row.stage = Stage::Passed;
            }
        }
        self.chosen = Some(step);
        self.set(step, Stage::Running);
    }

    /// The round of `step` has failed, which the caller logs. It is left to a catch-up.
    pub(super) fn fail(&mut self, step: u64) {
        if let Some(row) = self.rows.get_mut(&step) {
            row.stage = Stage::Passed;
            row.is_reported = true;
        }
    }

    /// `step` is sealed. A round that other ranks wait for still takes place.
    pub(super) fn arrive(&mut self, step: u64) {
        self.sealed = self.sealed.max(Some(step));
        if !matches!(self.stage(step), Some(Stage::Waiting | Stage::Reserved)) {
            self.forget(step);
        }
    }

    pub(super) fn forget(&mut self, step: u64) {
        self.rows.remove(&step);
    }

    pub(super) fn forget_if(&mut self, is_done: impl Fn(u64, Stage) -> bool) {
        self.rows.retain(|step, row| !is_done(*step, row.stage));
    }

    pub(super) fn row(&mut self, step: u64) -> Option<&mut Row> {
        self.rows.get_mut(&step)
    }

    pub(in crate::persist) fn source(&self, step: u64) -> Source {
        self.rows.get(&step).map(|row| row.source).unwrap_or_default()
    }

    /// Whether `step` has a row, and the log does not say yet that it has failed.
    pub(in crate::persist) fn is_unreported(&self, step: u64) -> bool {
        self.rows.get(&step).is_some_and(|row| !row.is_reported)
    }

    pub(in crate::persist) fn stage(&self, step: u64) -> Option<Stage> {
        self.rows.get(&step).map(|row| row.stage)
    }

    /// Oldest first, as all lists here.
    pub(in crate::persist) fn stages(&self) -> impl Iterator<Item = (u64, Stage)> {
        self.rows.iter().map(|(step, row)| (*step, row.stage))
    }

    pub(in crate::persist) fn steps_at(&self, stages: &[Stage]) -> Vec<u64> {
        self.stages().filter(|(_, stage)| stages.contains(stage)).map(|(step, _)| step).collect()
    }

    /// The steps whose rounds may still come.
    pub(in crate::persist) fn waiting(&self) -> Vec<u64> {
        self.steps_at(&[Stage::Waiting, Stage::Reserved])
    }

    pub(in crate::persist) fn newest_waiting(&self) -> Option<u64> {
        self.waiting().pop()
    }
}
