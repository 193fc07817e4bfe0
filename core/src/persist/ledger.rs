//! What one rank knows about the copies of each step, in all tiers. Events and lanes record facts here, and
//! `plan` says what follows from them.
//!
//! The ranks copy to a tier together in *rounds*, in ascending order of steps. In the bucket, the leader
//! alone *catches up* on kept steps that the rounds have passed, which sends all shards through its node.
//!
//! # Invariants
//!
//! - It has one lock, taken after those of the shards and of a lane. No I/O happens under it.
//! - It is not stored. A start fills it from the listings of the tiers and from the ranks' decisions.
//! - A step that waits in a slot for the disk or for other nodes needs no row: `shards` lists those.

use std::collections::{BTreeMap, BTreeSet};

use super::save::Save;

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The newest step that this rank has seen complete in RAM.
    pub(super) in_ram: Option<u64>,
    pub(super) peers: Column,
    pub(super) disk: Column,
    pub(super) bucket: Column,
    pub(super) uploads: Uploads,
}

impl Ledger {
    /// The round of `step` has sealed it in the bucket.
    pub(super) fn arrive_in_bucket(&mut self, step: u64) {
        self.bucket.arrive(step);
        if Some(step) > self.disk.sealed {
            self.uploads.ahead_of_disk.insert(step);
        }
        while self.uploads.ahead_of_disk.len() > AHEAD_MAX {
            self.uploads.ahead_of_disk.pop_first();
        }
    }
}

/// More steps than a rank has slots. A disk that seals nothing would let the list grow for ever.
const AHEAD_MAX: usize = 64;

/// What only the bucket needs, because its copies outlast the steps' slots.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// The newest step that was found due.
    pub(super) due: Option<u64>,
    /// The newest one of those that does not wait for the clock.
    pub(super) urgent: Option<u64>,
    /// Saves that wait for the bucket.
    pub(super) saves: BTreeMap<u64, Save>,
    /// Their rounds may have ended unseen. If no decision has the outcome, the bucket is asked.
    pub(super) doubtful: BTreeSet<u64>,
    /// They have arrived before the disk had sealed them, so that seal owes the bucket nothing.
    pub(super) ahead_of_disk: BTreeSet<u64>,
    /// The steps in the slots were made readable, because the job stops.
    pub(super) reads_slots: bool,
    /// The newest round that has ended, until the leader has caught up and deleted old checkpoints after it.
    pub(super) collect_after: Option<u64>,
}

/// How far the copy of one step to one tier is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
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
    /// It has failed on disk. Retention deletes what it left there.
    Failed,
    /// Its source was needed for a newer step.
    Lost,
}

/// Where an upload reads a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Source {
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
#[derive(Debug, Default)]
pub(super) struct Column {
    rows: BTreeMap<u64, Row>,
    /// The newest step whose round has begun.
    pub(super) chosen: Option<u64>,
    /// The newest step of which the tier was seen to have all shards.
    pub(super) sealed: Option<u64>,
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

    pub(super) fn lose(&mut self, step: u64) {
        self.set(step, Stage::Lost);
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

    pub(super) fn source(&self, step: u64) -> Source {
        self.rows.get(&step).map(|row| row.source).unwrap_or_default()
    }

    pub(super) fn stage(&self, step: u64) -> Option<Stage> {
        self.rows.get(&step).map(|row| row.stage)
    }

    /// Oldest first, as all lists here.
    pub(super) fn stages(&self) -> impl Iterator<Item = (u64, Stage)> {
        self.rows.iter().map(|(step, row)| (*step, row.stage))
    }

    pub(super) fn steps_at(&self, stages: &[Stage]) -> Vec<u64> {
        self.stages().filter(|(_, stage)| stages.contains(stage)).map(|(step, _)| step).collect()
    }

    /// The steps whose rounds may still come.
    pub(super) fn waiting(&self) -> Vec<u64> {
        self.steps_at(&[Stage::Waiting, Stage::Reserved])
    }

    pub(super) fn newest_waiting(&self) -> Option<u64> {
        self.waiting().pop()
    }
}
