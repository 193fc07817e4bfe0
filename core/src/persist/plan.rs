//! Says which steps are due for a tier, which it is owed, and which goes next. `slots` says which slot is
//! free. The answers follow from the settings, the marks and the `ledger`: nothing here reads a tier, a clock
//! or a decision.
//!
//! # Invariants
//!
//! - A tier gets its kept steps, oldest first, and of the others only the newest.
//! - A kept step stays owed to the bucket until it is there, or its source is lost. No count drops one.
//! - A step that is due on all ranks stays due, because they wait for it before they close.

pub(super) mod slots;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use super::{
    earlier::EarlierSteps,
    kept::{KeptSteps, Reason},
    ledger::{Ledger, Source, Stage},
    save::Level,
    schedule::Schedule,
};
use crate::{
    cluster::decisions::Lane,
    config::{Config, retention::singles_out},
};

/// How much the bucket needs a step that is not the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    None,
    /// The disk has the same reason to keep it, and knows better when that reason ends.
    WhileOnDisk,
    /// It may be on disk only for the bucket's sake.
    UntilUploaded,
}

/// How soon the newest step has to arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    Training,
    /// The job stops, but its agents go on, or no disk could keep a step for the next start.
    Stopping,
    /// The process that copies is about to exit.
    Exiting,
    /// A node goes away with its disk, and may have time for one step only.
    Draining,
}

/// So many kept steps get their rounds before the newest one. Only the bucket can catch up on the others.
fn rounds_before_newest(tier: Level, urgency: Urgency) -> usize {
    match (tier, urgency) {
        (_, Urgency::Draining) => 0,
        (Level::Disk, _) => usize::MAX,
        (Level::Object, Urgency::Training) => 64,
        (Level::Object, Urgency::Stopping) => 8,
        _ => 0,
    }
}

#[derive(Clone, Copy)]
pub(super) struct Planner<'a> {
    pub(super) config: &'a Config,
    pub(super) schedule: &'a Schedule,
    pub(super) kept: &'a KeptSteps,
    pub(super) earlier: &'a EarlierSteps,
    /// The step that this start resumed from.
    pub(super) parent: Option<u64>,
    /// Agents keep the decisions, and each node may have its own disk.
    pub(super) is_spread: bool,
    /// This is the trainer's own process, not an agent.
    pub(super) is_embedded: bool,
}

/// Which steps are due.
impl Planner<'_> {
    /// Whether `step` goes to disk by the schedule, which is equal on all ranks.
    pub(super) fn is_scheduled(self, step: u64) -> bool {
        let is_regular =
            step.is_multiple_of(self.config.disk_every) && !self.kept.is_left_out(Lane::Disk, step);
        let is_special = self.config.singles_out(step)
            || self.is_earlier_multiple(step)
            || self.parent == Some(step)
            || self.kept.is_due(Lane::Disk, step)
            || self.schedule.is_last(step);
        !self.config.is_bucket_only() && (is_regular || is_special)
    }

    /// The same, or because this rank has asked for it.
    pub(super) fn is_due_for_disk(self, step: u64) -> bool {
        self.is_scheduled(step)
            || (!self.config.is_bucket_only() && self.schedule.is_expedited(step))
    }

    pub(super) fn is_due_for_bucket(self, step: u64) -> bool {
        let Some(bucket) = &self.config.bucket else { return false };
        let is_parent = self.parent == Some(step);
        let is_regular =
            step.is_multiple_of(bucket.every) && !self.kept.is_left_out(Lane::Bucket, step);
        let is_special = singles_out(bucket.keep_every, step)
            || (self.is_earlier_multiple(step) && self.waited_at_start(step))
            || self.schedule.is_last(step)
            || self.kept.is_due(Lane::Bucket, step)
            // Ranks whose own disks have it already wait for the leader's choice.
            || (is_parent && self.is_spread);
        if self.config.is_bucket_only() {
            return is_regular || is_special || is_parent || self.schedule.is_expedited(step);
        }
        (is_regular || is_special || self.schedule.is_draining()) && self.is_due_for_disk(step)
    }

    /// The same, and it does not depend on the leader's clock.
    pub(super) fn is_certain_for_bucket(self, step: u64) -> bool {
        self.is_due_for_bucket(step)
            && (self.upload_minutes().is_none() || self.ignores_clock(step))
    }

    pub(super) fn upload_minutes(self) -> Option<u64> {
        self.config.bucket.as_ref()?.every_minutes
    }

    /// Whether `step` is uploaded as soon as it can be, whatever `object_every_minutes` says. All ranks get
    /// the same answer. Other kept steps do not wait for the clock either, but only the leader knows that.
    pub(super) fn ignores_clock(self, step: u64) -> bool {
        self.stays_in_bucket(step)
            || self.kept.is_due(Lane::Bucket, step)
            || self.waited_at_start(step)
    }

    /// Whether a step can still become due for the bucket when it turns out to be the last one. Other ranks
    /// without agents may have exited by then.
    pub(super) fn may_reopen_last(self) -> bool {
        self.config.is_lone() || self.is_spread
    }
}

/// What a tier is owed.
impl Planner<'_> {
    /// Why `lane` must not skip `step`, if it must not. Steps for the bucket pass the disk first.
    pub(super) fn why_kept(self, lane: Lane, step: u64) -> Option<Reason> {
        let is_for_disk = self.stays_on_disk(step) || self.is_earlier_multiple(step);
        if self.stays_in_bucket(step) || (lane == Lane::Disk && is_for_disk) {
            return Some(Reason::Multiple);
        }
        let follows_clock = lane == Lane::Bucket && self.upload_minutes().is_some();
        self.kept.reason(step).filter(|reason| !(follows_clock && *reason == Reason::LastFinite))
    }

    /// The kept steps of this start that the first durable tier has yet to seal, oldest first. The step that
    /// it is copying may have left its slot.
    pub(super) fn kept_only_in_ram(self, ledger: &Ledger, in_slots: &[u64]) -> Vec<u64> {
        let (lane, column) = if self.config.is_bucket_only() {
            (Lane::Bucket, &ledger.bucket)
        } else {
            (Lane::Disk, &ledger.disk)
        };
        let mut steps = BTreeSet::from_iter(in_slots.iter().copied().chain(column.chosen));
        steps.retain(|step| Some(*step) > self.parent.max(column.sealed));
        steps.retain(|step| !matches!(column.stage(*step), Some(Stage::Failed | Stage::Lost)));
        steps.into_iter().filter(|step| self.why_kept(lane, *step).is_some()).collect()
    }

    fn stays_on_disk(self, step: u64) -> bool {
        self.config.keep_every.is_some_and(|every| step.is_multiple_of(every))
    }

    fn stays_in_bucket(self, step: u64) -> bool {
        self.config.bucket.as_ref().is_some_and(|bucket| bucket.keeps(step))
            || (self.is_earlier_multiple(step) && self.waited_at_start(step))
    }

    /// This start may lack the setting that keeps a step of its backlog.
    fn is_earlier_multiple(self, step: u64) -> bool {
        self.earlier.get(step).is_some_and(|earlier| earlier.reason == Reason::Multiple)
    }

    fn waited_at_start(self, step: u64) -> bool {
        self.earlier.get(step).is_some_and(|earlier| earlier.for_bucket)
    }

    pub(super) fn is_left_to_leader(self, step: u64) -> bool {
        self.earlier.get(step).is_some_and(|earlier| !earlier.is_shared)
    }

    pub(super) fn claim(self, step: u64, stage: Stage) -> Claim {
        let has_disk = !self.config.is_bucket_only();
        let claim = match self.why_kept(Lane::Bucket, step) {
            None => return Claim::None,
            Some(_) if has_disk && self.stays_on_disk(step) => Claim::WhileOnDisk,
            Some(Reason::Multiple) => Claim::UntilUploaded,
            Some(_) if self.kept.is_promoted(step) => Claim::UntilUploaded,
            Some(_) => Claim::WhileOnDisk,
        };
        if self.config.leads() || stage != Stage::Passed {
            return claim;
        }
        // Another rank follows a catch-up only if it would otherwise delete what that reads.
        let has_source = self.is_spread && (has_disk || Some(step) <= self.parent);
        if has_source && claim == Claim::UntilUploaded { claim } else { Claim::None }
    }

    /// An upload could read `step` from now on. Returns whether the bucket is owed it.
    pub(super) fn note_readable(self, ledger: &mut Ledger, step: u64, source: Source) -> bool {
        let is_due =
            self.is_due_for_bucket(step) || (source == Source::Usual && self.is_disk_leaving());
        if is_due && !ledger.uploads.ahead_of_disk.contains(&step) {
            self.owe(ledger, step);
        }
        // A seal on the other nodes' disks does not bring the step to this one.
        let is_news = |known: Source| source != Source::Usual || known == Source::Slot;
        if let Some(row) = ledger.bucket.row(step).filter(|row| is_news(row.source)) {
            row.source = source;
        }
        is_due
    }

    /// Once the step that the job stops after is complete in RAM, no save needs a slot any more. So the
    /// bucket takes the steps `on_way_to_disk` without waiting for the disk, which may outlast the grace
    /// period. Returns whether that has happened now.
    pub(super) fn read_slots_at_stop(self, ledger: &mut Ledger, on_way_to_disk: &[u64]) -> bool {
        let is_stopping = self.schedule.last().is_some_and(|last| ledger.in_ram >= Some(last));
        let has_both = self.config.bucket.is_some() && !self.config.is_bucket_only();
        if !is_stopping || !has_both || std::mem::replace(&mut ledger.uploads.reads_slots, true) {
            return false;
        }
        for &step in on_way_to_disk {
            let is_new = Some(step) > self.parent.max(ledger.disk.sealed);
            if is_new && ledger.bucket.stage(step).is_none() {
                self.note_readable(ledger, step, Source::Slot);
            }
        }
        true
    }

    /// A node that is being drained takes its disk with it, so the bucket has to take its place.
    fn is_disk_leaving(self) -> bool {
        self.schedule.is_draining() && self.config.bucket.is_some() && !self.config.is_bucket_only()
    }

    /// Owes the bucket the newest readable step, if a stop or a drain has made it due since it was noted.
    pub(super) fn follow_schedule(self, ledger: &mut Ledger) {
        if self.config.bucket.is_none() || !self.config.saves() {
            return;
        }
        let has_disk = !self.config.is_bucket_only();
        let newest = if has_disk { ledger.disk.sealed } else { ledger.in_ram };
        let was_left_out = newest > ledger.uploads.due.max(ledger.bucket.chosen);
        let Some(step) = newest.filter(|_| was_left_out) else { return };
        let is_due = if has_disk {
            self.is_disk_leaving() || (self.schedule.is_last(step) && self.may_reopen_last())
        } else {
            self.schedule.is_last(step) || self.schedule.is_expedited(step)
        };
        if is_due {
            self.owe(ledger, step);
        }
    }

    /// Gives `step`, which is due and readable, its row for the bucket.
    pub(super) fn owe(self, ledger: &mut Ledger, step: u64) {
        ledger.uploads.due = ledger.uploads.due.max(Some(step));
        if self.is_left_to_leader(step) {
            ledger.bucket.set(step, Stage::Passed);
            return;
        }
        if self.ignores_clock(step) {
            ledger.uploads.urgent = ledger.uploads.urgent.max(Some(step));
        }
        ledger.bucket.add(step);
        self.prune(ledger);
        self.catch_up_now(ledger, step);
    }

    /// If the rounds have passed `step`, the leader catches up on it without waiting for another round.
    pub(super) fn catch_up_now(self, ledger: &mut Ledger, step: u64) {
        let needs_catch_up =
            self.config.leads() && ledger.bucket.stage(step) == Some(Stage::Passed);
        if needs_catch_up && ledger.bucket.steps_at(&[Stage::Running]).is_empty() {
            ledger.uploads.collect_after = ledger.bucket.chosen;
        }
    }

    /// Forgets the steps that the bucket is owed no more.
    pub(super) fn prune(self, ledger: &mut Ledger) {
        let newest = ledger.bucket.newest_waiting();
        ledger.bucket.forget_if(|step, stage| match stage {
            Stage::Reserved | Stage::Running => false,
            Stage::Lost => !self.waited_at_start(step), // Agents ask what became of those.
            _ => Some(step) != newest && self.claim(step, stage) == Claim::None,
        });
    }

    fn is_owed(self, step: u64, stage: Stage) -> bool {
        match stage {
            Stage::Waiting | Stage::Reserved | Stage::Running => true,
            Stage::Passed | Stage::Postponed => self.claim(step, stage) == Claim::UntilUploaded,
            Stage::Failed | Stage::Lost => false,
        }
    }

    /// The steps that must stay where their upload reads them.
    pub(super) fn owed(self, ledger: &Ledger) -> Vec<u64> {
        let rows = ledger.bucket.stages();
        rows.filter(|(step, stage)| self.is_owed(*step, *stage)).map(|(step, _)| step).collect()
    }

    /// The owed steps that a full disk may drop, in that order: by their claims, and then the oldest.
    pub(super) fn droppable(self, ledger: &Ledger) -> Vec<(Claim, u64)> {
        let newest = ledger.bucket.newest_waiting();
        let mut steps = Vec::new();
        for (step, stage) in ledger.bucket.stages() {
            let is_next = Some(step) == newest || matches!(stage, Stage::Reserved | Stage::Running);
            if self.is_owed(step, stage) && !is_next {
                steps.push((self.claim(step, stage), step));
            }
        }
        steps.sort_unstable();
        steps
    }
}

/// What goes next.
impl Planner<'_> {
    /// Whether the leader may still choose `step` for disk.
    pub(super) fn may_go_to_disk(self, ledger: &Ledger, step: u64) -> bool {
        self.is_due_for_disk(step)
            && Some(step) > ledger.disk.chosen
            && ledger.disk.stage(step) != Some(Stage::Lost)
    }

    pub(super) fn urgency(self, newest: u64) -> Urgency {
        if self.schedule.is_draining() {
            Urgency::Draining
        } else if !self.schedule.is_last(newest) {
            Urgency::Training
        } else if self.is_embedded && !self.config.is_bucket_only() {
            Urgency::Exiting
        } else {
            Urgency::Stopping
        }
    }

    /// For the leader: the step of the next round of `tier`. `complete` are the steps that it can read
    /// besides those that wait in the ledger.
    pub(super) fn next(self, ledger: &Ledger, tier: Level, complete: &[u64]) -> Option<u64> {
        let (column, lane) = match tier {
            Level::Staged | Level::Ram => return None,
            Level::Peer => (&ledger.peers, None),
            Level::Disk => (&ledger.disk, Some(Lane::Disk)),
            Level::Object => (&ledger.bucket, Some(Lane::Bucket)),
        };
        let mut steps = BTreeSet::from_iter(column.waiting());
        steps.extend(
            complete
                .iter()
                .filter(|step| tier != Level::Disk || self.may_go_to_disk(ledger, **step)),
        );
        steps.retain(|step| Some(*step) > column.chosen);
        let newest = steps.pop_last()?;
        steps.retain(|step| lane.and_then(|lane| self.why_kept(lane, *step)).is_some());
        // If a script saves again after a stop, it promotes the stop's step, which the run resumes from.
        let is_stop = |step: &u64| self.schedule.is_last(*step) && self.kept.is_promoted(*step);
        let stop = steps.iter().copied().rfind(is_stop);
        let kept = steps.into_iter().rev().take(rounds_before_newest(tier, self.urgency(newest)));
        Some(kept.chain(stop).min().unwrap_or(newest))
    }

    /// Whether a step waits for the bucket, and its time has come. `since`: the age of the last round.
    pub(super) fn is_time_to_upload(self, ledger: &Ledger, since: Option<Duration>) -> bool {
        let Some(newest) = ledger.bucket.newest_waiting() else { return false };
        let Some(minutes) = self.upload_minutes() else { return true };
        let is_urgent = self.urgency(newest) != Urgency::Training
            || self.schedule.is_expedited(newest)
            || ledger.uploads.urgent > ledger.bucket.chosen;
        let is_kept = |step| self.why_kept(Lane::Bucket, step).is_some();
        let is_due_here = since.is_none_or(|since| since.as_secs() >= 60 * minutes)
            || ledger.bucket.waiting().into_iter().any(is_kept);
        // The other ranks do not know the leader's clock, so they do not wait for it.
        is_urgent || (self.config.leads() && is_due_here)
    }
}
