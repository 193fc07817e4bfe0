//! Splits the wall time of a run into training and what failures and saves have cost.
//!
//! # Invariants
//!
//! - Every second from the first start to the last step is in exactly one category, and none is negative.
//! - A step counts as training only if the newest start descends from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Add,
};

use serde::{Deserialize, Serialize};

use super::{End, Start, Timeline};

/// Seconds by category.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Times {
    /// Steps whose result the run still has.
    pub training: f64,
    /// Training was blocked by a save.
    pub save_stalls: f64,
    /// Steps whose result was lost.
    pub repeated_steps: f64,
    /// From the start of the process to its first step.
    pub restarts: f64,
    /// From the last step to the start of the next process.
    pub downtime: f64,
    /// Starts without measurements.
    pub unknown: f64,
}

impl Times {
    fn known(&self) -> f64 {
        self.training + self.save_stalls + self.repeated_steps + self.restarts + self.downtime
    }

    /// The sum of all categories.
    #[must_use]
    pub fn wall(&self) -> f64 {
        self.known() + self.unknown
    }

    /// The share of training in the time that was measured.
    #[must_use]
    pub fn goodput(&self) -> Option<f64> {
        (self.known() > 0.0).then(|| self.training / self.known())
    }
}

impl Add for Times {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self {
            training: self.training + other.training,
            save_stalls: self.save_stalls + other.save_stalls,
            repeated_steps: self.repeated_steps + other.repeated_steps,
            restarts: self.restarts + other.restarts,
            downtime: self.downtime + other.downtime,
            unknown: self.unknown + other.unknown,
        }
    }
}

/// One start and the downtime after it. docs/reference/json.md describes the fields.
#[derive(Clone, Debug, Serialize)]
pub struct StartTimes {
    pub attempt: u32,
    pub began_unix_ms: u64,
    pub resumed_step: Option<u64>,
    pub tiers: BTreeSet<String>,
    /// How far this start has gone back from the last step of the one before.
    pub steps_lost: Option<u64>,
    pub last_step: u64,
    pub saves: Option<u64>,
    pub end: Option<End>,
    pub measured: bool,
    pub exact: bool,
    pub seconds: Times,
    pub waited_for: BTreeMap<String, f64>,
    /// The next start began before this one's last step, by their clocks.
    #[serde(skip)]
    pub overlaps: bool,
    /// The last step that counts as training.
    #[serde(skip)]
    pub kept_step: u64,
    #[serde(skip)]
    pub(super) next_launch: f64,
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

impl Start {
    /// The mean time of a step. The first one is left out, because it includes the restore and compilation.
    fn step_seconds(&self) -> Option<f64> {
        let (step, us) = self.points.first().filter(|first| first.0 < self.step)?;
        Some(seconds(self.training_us.saturating_sub(*us)) / (self.step - step) as f64)
    }

    /// By how much the first step was slower than the others.
    fn warm_up(&self) -> f64 {
        let Some(((step, us), mean)) = self.points.first().zip(self.step_seconds()) else {
            return 0.0;
        };
        (seconds(*us) - mean * step.saturating_sub(self.first_step()) as f64).max(0.0)
    }

    /// The time that the steps up to `step` have taken.
    pub(super) fn seconds_until(&self, step: u64) -> f64 {
        let mut before = (self.first_step(), 0.0);
        let warm_up = self.warm_up();
        for (at, us) in self.points.iter().chain([&(self.step, self.training_us)]) {
            let time = (seconds(*us) - warm_up).max(before.1);
            if (before.0..*at).contains(&step) {
                return before.1
                    + (time - before.1) * (step - before.0) as f64 / (at - before.0) as f64;
            }
            before = (*at, time);
        }
        before.1
    }

    /// The times up to the last recorded step, if the steps up to `kept` count.
    fn times(&self, kept: u64, launch: f64) -> Times {
        if !self.measured {
            let unknown = self.last_unix_ms.saturating_sub(self.began_unix_ms) as f64 / 1e3;
            return Times { unknown, ..Times::default() };
        }
        let training = self.seconds_until(kept);
        Times {
            training,
            save_stalls: seconds(self.stall_us),
            repeated_steps: self.seconds_until(u64::MAX) - training,
            restarts: launch + seconds(self.resume_us) + self.warm_up(),
            ..Times::default()
        }
    }
}

impl Timeline {
    /// For each start, the last step that the newest start descends from.
    fn kept_steps(&self) -> Vec<u64> {
        let mut wanted = self.starts.last().map(|newest| (newest.attempt, newest.step));
        let kept = self.starts.iter().rev().map(|start| {
            // If the wanted attempt has left no record, the one before it stands for its parent.
            let Some((attempt, step)) = wanted.filter(|it| it.0 >= start.attempt) else {
                return start.first_step();
            };
            wanted = start.parent;
            let step = if attempt == start.attempt { step } else { step.min(start.step) };
            step.max(start.first_step())
        });
        let mut kept: Vec<u64> = kept.collect();
        kept.reverse();
        kept
    }

    /// The listed starts, oldest first.
    #[must_use]
    pub fn split(&self) -> Vec<StartTimes> {
        let mut launch = self.earlier.map_or(0.0, |sums| sums.next_launch);
        let mut all = Vec::new();
        let mut reached = None::<u64>;
        // Starts of a finished job, which only restore and close, come after the last step.
        let is_idle = |it: &Start| it.end == Some(End::Closed) && it.step <= it.first_step();
        let last = self.starts.iter().rposition(|it| !is_idle(it)).unwrap_or(0);
        for (index, (start, kept)) in self.starts.iter().zip(self.kept_steps()).enumerate() {
            let mut times = if index > last { Times::default() } else { start.times(kept, launch) };
            let next = self.starts.get(index + 1);
            let gap =
                next.map_or(0.0, |it| (it.began_unix_ms as f64 - start.last_unix_ms as f64) / 1e3);
            let is_known = start.measured && next.is_none_or(|it| it.attempt - start.attempt == 1);
            // The next start may have resumed from a step that came after the last record of this one.
            let unrecorded = kept.saturating_sub(start.step) as f64;
            let mean =
                start.step_seconds().or((unrecorded == 0.0).then_some(0.0)).filter(|_| is_known);
            let trained = (mean.unwrap_or(0.0) * unrecorded).min(gap.max(0.0));
            let idle = if index < last { gap.max(0.0) - trained } else { 0.0 };
            launch = next.map_or(0.0, |it| seconds(it.launch_us)).min(idle);
            times.training += trained;
            match mean {
                Some(_) => times.downtime += idle - launch,
                None => times.unknown += idle - launch,
            }
            all.push(StartTimes {
                attempt: start.attempt,
                began_unix_ms: start.began_unix_ms,
                resumed_step: start.parent.map(|(_, step)| step),
                tiers: start.tiers.clone(),
                steps_lost: reached.map(|step| step.saturating_sub(start.first_step())),
                last_step: start.step.max(kept),
                saves: start.measured.then_some(start.saves),
                end: start.end,
                measured: start.measured,
                exact: start.exact,
                seconds: times,
                waited_for: start
                    .waited_us
                    .iter()
                    .map(|(tier, us)| (tier.clone(), seconds(*us)))
                    .collect(),
                overlaps: gap < -1.0,
                kept_step: kept,
                next_launch: launch,
            });
            reached = is_known.then_some(start.step);
        }
        all
    }

    /// The times of all starts, including those that are no longer listed.
    #[must_use]
    pub fn total(&self) -> Times {
        let earlier = self.earlier.unwrap_or_default().seconds;
        self.split().iter().fold(earlier, |sum, start| sum + start.seconds)
    }

    /// How many starts are only in [`total`](Self::total), and how many older ones have left no times at all.
    #[must_use]
    pub fn unlisted(&self) -> (u32, u32) {
        let sums = self.earlier.unwrap_or_default();
        let before = self.starts.first().map_or(0, |first| first.attempt.saturating_sub(1));
        (sums.starts, before.saturating_sub(sums.attempt))
    }
}
