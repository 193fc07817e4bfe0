//! The timeline of a run: when each start of the job trained, and how far it got. `tierkeep report`, the
//! goodput metric and the automatic schedule read it.
//!
//! Each file in `_timeline/` has all starts that its writer knew, and readers merge the files that they find.
//! `checkpointer::stopwatch` measures, and `persist::timeline` writes.
//!
//! # Invariants
//!
//! - Retention does not depend on these files, and a resume reads them only to leave a step with NaN or
//!   infinity (`catalog::resume`). A damaged one is ignored.
//! - A file has at most [`STARTS_MAX`] starts. Older ones remain as sums.
//! - Durations within a start come from the monotonic clock. Only the time between two starts comes from wall
//!   clocks.

pub(crate) mod experience;
mod split;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::split::{StartTimes, Times};
use crate::{
    catalog::attempt::AttemptRecord,
    error::{Error, Result},
    format::record,
    ids::Id,
    tier::{Tier, find_record},
    util::events::Event,
};

pub(crate) const TIMELINE: &str = "_timeline";

/// With about 600 bytes for each start, a file stays below 64 KiB.
pub(crate) const STARTS_MAX: usize = 100;

/// After this many starts from one checkpoint, the checkpoint itself is suspect.
pub const STUCK_STARTS: usize = 3;

/// How a start has ended, if its process could record that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// The job has finished, or was asked to stop.
    Closed,
    /// It has raised an exception.
    #[serde(other)]
    Failed,
}

/// Why a start has ended its training, if its script's loop or trainer has recorded that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// No step is left to train.
    Finished,
    /// The next start trains on.
    #[serde(other)]
    Stopped,
}

/// One start of the job, as one rank has measured it. FORMAT.md describes the fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Start {
    pub(crate) attempt: u32,
    /// The attempt and the step that it resumed from.
    pub(crate) parent: Option<(u32, u64)>,
    pub(crate) fresh: bool,
    pub(crate) tiers: BTreeSet<String>,
    pub(crate) leader: bool,
    /// False if only its attempt record is known.
    pub(crate) measured: bool,
    /// False for a copy that was taken while the job went on.
    pub(crate) exact: bool,
    pub(crate) began_unix_ms: u64,
    pub(crate) last_unix_ms: u64,
    pub(crate) launch_us: u64,
    pub(crate) resume_us: u64,
    pub(crate) training_us: u64,
    pub(crate) stall_us: u64,
    /// How long saves have waited for a slot, by the tier that had it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) waited_us: BTreeMap<String, u64>,
    pub(crate) step: u64,
    pub(crate) saves: u64,
    /// Steps with their `training_us`: the first one, and the last few that were saved.
    pub(crate) points: Vec<(u64, u64)>,
    pub(crate) end: Option<End>,
    /// The script itself has ended training with an error. `end` cannot show that: a job also fails because
    /// of a signal, and it may close in order after `sys.exit(1)`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) aborted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outcome: Option<Outcome>,
}

impl Start {
    pub(crate) fn of(record: &AttemptRecord) -> Self {
        Self {
            attempt: record.attempt.number,
            parent: record.parent.map(|parent| (parent.attempt.number, parent.step)),
            fresh: record.rollback && record.parent.is_none(),
            began_unix_ms: record.created_unix_ms,
            last_unix_ms: record.created_unix_ms,
            step: record.parent.map_or(0, |parent| parent.step),
            ..Self::default()
        }
    }

    pub(crate) fn first_step(&self) -> u64 {
        self.parent.map_or(0, |(_, step)| step)
    }

    /// Of two records of one start, the one with the greater value counts.
    fn quality(&self) -> impl Ord + use<> {
        let Self { measured, leader, exact, step, stall_us, end, aborted, .. } = *self;
        (measured, leader && exact, step, leader, end.is_some(), stall_us, exact, aborted)
    }
}

/// The sums of the starts that are no longer listed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Earlier {
    /// The newest of them.
    attempt: u32,
    starts: u32,
    seconds: Times,
    /// The part of the next start's `launch_us` that came after them, in seconds.
    next_launch: f64,
}

/// The known starts of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Timeline {
    format: u32,
    run_id: Id,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier: Option<Earlier>,
    /// Oldest first.
    pub(crate) starts: Vec<Start>,
}

impl Timeline {
    /// A timeline without starts.
    #[must_use]
    pub fn new(run_id: Id) -> Self {
        Self { format: record::FORMAT, run_id, earlier: None, starts: Vec::new() }
    }

    /// Adds what `tier` has. Returns false if a file was replaced meanwhile, or is damaged.
    ///
    /// # Errors
    /// The tier did not answer.
    pub fn read(&mut self, tier: &dyn Tier) -> Result<bool> {
        files(tier)?.iter().try_fold(true, |all, name| Ok(self.read_file(tier, name)? && all))
    }

    pub(crate) fn read_file(&mut self, tier: &dyn Tier, name: &str) -> Result<bool> {
        // A trainer overwrites its file in RAM, so one read may see parts of two versions.
        for _ in 0..3 {
            let Some(bytes) = find_record(tier, name)? else { break };
            if let Ok(other) = record::open(&bytes, name) {
                self.merge(other);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the starts that have left only an attempt record.
    pub fn add_attempts(&mut self, records: &[AttemptRecord]) {
        self.merge(Self {
            starts: records.iter().map(Start::of).collect(),
            ..Self::new(self.run_id)
        });
    }

    /// Notes a checkpoint, which shows how far a start without measurements has got.
    pub fn add_checkpoint(&mut self, attempt: u32, step: u64, saved_unix_ms: u64) {
        for start in self.starts.iter_mut().filter(|it| it.attempt == attempt && !it.measured) {
            start.step = start.step.max(step);
            start.last_unix_ms = start.last_unix_ms.max(saved_unix_ms);
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        if other.run_id != self.run_id {
            return;
        }
        self.earlier = other.earlier.into_iter().chain(self.earlier).max_by_key(|it| it.attempt);
        for mut start in other.starts {
            match self.starts.binary_search_by_key(&start.attempt, |it| it.attempt) {
                Ok(index) => {
                    let known = &mut self.starts[index];
                    if start.quality() > known.quality() {
                        std::mem::swap(known, &mut start);
                    }
                    known.tiers.append(&mut start.tiers);
                    for (tier, time) in start.waited_us {
                        let longest = known.waited_us.entry(tier).or_default();
                        *longest = time.max(*longest);
                    }
                }
                Err(index) => self.starts.insert(index, start),
            }
        }
        self.starts.retain(|start| self.earlier.is_none_or(|sums| start.attempt > sums.attempt));
        if let Some(index) = self.starts.iter().rposition(|start| start.fresh) {
            let attempt = self.starts[index].attempt.saturating_sub(1);
            self.earlier = Some(Earlier { attempt, ..Earlier::default() });
            self.starts.drain(..index);
        }
    }

    /// Replaces the oldest starts by their sums.
    pub(crate) fn trim(&mut self) {
        let surplus = self.starts.len().saturating_sub(STARTS_MAX);
        for old in self.split().iter().take(surplus) {
            let sums = self.earlier.get_or_insert_default();
            sums.seconds = sums.seconds + old.seconds;
            sums.starts = sums.starts.saturating_add(1);
            (sums.attempt, sums.next_launch) = (old.attempt, old.next_launch);
        }
        self.starts.drain(..surplus);
    }

    /// The record as it is stored, with at least `len` bytes.
    pub(crate) fn encode(&self, len: usize) -> Result<Vec<u8>> {
        let mut body = Vec::with_capacity(len);
        serde_json::to_writer(&mut body, self).map_err(|e| Error::Bug(format!("timeline: {e}")))?;
        body.append(&mut vec![b' '; len.saturating_sub(body.len())]);
        Ok(record::seal(&body))
    }

    /// How many starts in a row, before the attempt `before`, have resumed from `parent`. A finished job that
    /// is started again does not count.
    #[must_use]
    pub fn starts_from(&self, parent: (u32, u64), before: u32) -> usize {
        let starts = self.starts.iter().rev().filter(|start| start.attempt < before);
        let was_finished = |it: &Start| {
            let has_ended = it.end == Some(End::Closed) || it.outcome == Some(Outcome::Finished);
            has_ended && it.step == it.first_step()
        };
        starts.take_while(|start| start.parent == Some(parent) && !was_finished(start)).count()
    }
}

pub(crate) fn files(tier: &dyn Tier) -> Result<Vec<String>> {
    let entries = tier.list(TIMELINE)?.into_iter();
    let ours = entries.filter(|entry| !entry.is_dir && entry.name.ends_with(".json"));
    Ok(ours.map(|entry| format!("{TIMELINE}/{}", entry.name)).collect())
}

/// What to do after several starts from `step`. `older` is the checkpoint before it.
#[must_use]
pub fn advice(starts: usize, step: u64, older: Option<u64>) -> Event {
    let remedy = match older {
        Some(older) => format!("If that checkpoint makes the job fail, try step {older} with"),
        None => "There is no older checkpoint to try: look for the cause in the job's log".into(),
    };
    let text = format!(
        "{starts} starts in a row resumed from step {step} and saved no newer step. {remedy}"
    );
    Event { go_back: older, ..Event::warning("no_progress", Some(step), text) }
}
