//! Says which steps are due for a tier, which it is owed, and which goes next. `free` says which slot is
//! free, and `slots` how many a rank needs. The answers follow from one state of the `ledger`: nothing here
//! takes a lock, changes anything, or reads a tier, a clock or a decision.
//!
//! # Invariants
//!
//! - A tier gets its kept steps, oldest first, and of the others only the newest.
//! - A kept step stays owed to the bucket until it is there, or its source is lost. No count drops one.
//! - No upload waits for the disk if memory has room for another slot. A compressed one waits for one save.
//! - A step that is due on all ranks stays due, because they wait for it before they close.

pub(super) mod free;
pub(super) mod slots;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use super::{
    kept::Reason,
    ledger::{
        column::{Source, Stage},
        state::Ledger,
    },
    save::Level,
};
use crate::{
    cluster::decisions::Lane,
    config::{Config, retention::singles_out},
};

/// So many steps may wait on disk for their replicas. If kept steps come faster than the network takes them,
/// the newest step on two disks would otherwise fall behind without limit.
const UNREPLICATED_MAX: usize = 64;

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

/// The questions about one state of a ledger.
#[derive(Clone, Copy)]
pub(super) struct Planner<'a> {
    config: &'a Config,
    ledger: &'a Ledger,
}

impl Ledger {
    pub(super) fn plan(&self) -> Planner<'_> {
        Planner { config: &self.start.config, ledger: self }
    }
}

/// Which steps are due.
impl Planner<'_> {
    fn is_parent(self, step: u64) -> bool {
        self.ledger.start.parent == Some(step)
    }

    /// Whether `step` goes to disk by the schedule, which is equal on all ranks.
    pub(super) fn is_scheduled(self, step: u64) -> bool {
        let is_regular = step.is_multiple_of(self.config.disk_every)
            && !self.ledger.marks.is_left_out(Lane::Disk, step);
        let is_special = self.config.singles_out(step)
            || self.is_earlier_multiple(step)
            || self.is_parent(step)
            || self.ledger.marks.is_due(Lane::Disk, step)
            || self.ledger.schedule.is_last(step);
        !self.config.is_bucket_only() && (is_regular || is_special)
    }

    /// The same, or because this rank has asked for it.
    pub(super) fn is_due_for_disk(self, step: u64) -> bool {
        self.is_scheduled(step)
            || (!self.config.is_bucket_only() && self.ledger.schedule.is_expedited(step))
    }

    pub(super) fn is_due_for_bucket(self, step: u64) -> bool {
        let Some(bucket) = &self.config.bucket else { return false };
        let is_parent = self.is_parent(step);
        let is_regular =
            step.is_multiple_of(bucket.every) && !self.ledger.marks.is_left_out(Lane::Bucket, step);
        let is_special = singles_out(bucket.keep_every, step)
            || (self.is_earlier_multiple(step) && self.waited_at_start(step))
            || self.ledger.schedule.is_last(step)
            || self.ledger.marks.is_due(Lane::Bucket, step)
            // Ranks whose own disks have it already wait for the leader's choice.
            || (is_parent && self.ledger.start.is_spread);
        if self.config.is_bucket_only() {
            return is_regular
                || is_special
                || is_parent
                || self.ledger.schedule.is_expedited(step);
        }
        (is_regular || is_special || self.ledger.schedule.is_draining) && self.is_due_for_disk(step)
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
            || self.ledger.marks.is_due(Lane::Bucket, step)
            || self.waited_at_start(step)
    }

    /// Whether a step can still become due for the bucket when it turns out to be the last one. Other ranks
    /// without agents may have exited by then.
    pub(super) fn may_reopen_last(self) -> bool {
        self.config.is_lone() || self.ledger.start.is_spread
    }
}

/// What a tier is owed.
impl Planner<'_> {
    /// Why `lane` must not skip `step`, if it must not. The disk takes a step for the bucket's sake too,
    /// unless the bucket has it already.
    pub(super) fn why_kept(self, lane: Lane, step: u64) -> Option<Reason> {
        let is_for_disk = self.stays_on_disk(step) || self.is_earlier_multiple(step);
        let is_uploaded = lane == Lane::Disk && self.is_uploaded_before_disk(step);
        let is_for_bucket = self.stays_in_bucket(step) && !is_uploaded;
        if is_for_bucket || (lane == Lane::Disk && is_for_disk) {
            return Some(Reason::Multiple);
        }
        let follows_clock = lane == Lane::Bucket && self.upload_minutes().is_some();
        self.ledger
            .marks
            .reason(step)
            .filter(|reason| !(follows_clock && *reason == Reason::LastFinite))
    }

    fn is_uploaded_before_disk(self, step: u64) -> bool {
        let bucket = &self.ledger.bucket;
        let is_parent_there =
            self.is_parent(step) && bucket.sealed >= Some(step) && bucket.stage(step).is_none();
        is_parent_there || self.ledger.uploads.ahead_of_disk.contains(&step)
    }

    /// The kept steps of this start that the first durable tier has yet to seal, oldest first. The step that
    /// it is copying may have left its slot.
    pub(super) fn kept_only_in_ram(self, in_slots: &[u64]) -> Vec<u64> {
        let ledger = self.ledger;
        let (lane, column) = if self.config.is_bucket_only() {
            (Lane::Bucket, &ledger.bucket)
        } else {
            (Lane::Disk, &ledger.disk)
        };
        let mut steps = BTreeSet::from_iter(in_slots.iter().copied().chain(column.chosen));
        steps.extend(column.steps_at(&[Stage::Unreplicated]));
        steps.retain(|step| Some(*step) > self.ledger.start.parent.max(column.sealed));
        let has_failed = |step| matches!(column.stage(step), Some(Stage::Failed | Stage::Lost));
        steps.retain(|step| !has_failed(*step) || self.is_refused(*step));
        steps.retain(|step| !self.is_kept_in_bucket(*step));
        steps.into_iter().filter(|step| self.why_kept(lane, *step).is_some()).collect()
    }

    fn stays_on_disk(self, step: u64) -> bool {
        self.config.keep_every.is_some_and(|every| step.is_multiple_of(every))
    }

    fn stays_in_bucket(self, step: u64) -> bool {
        self.config.bucket.as_ref().is_some_and(|bucket| bucket.keeps(step))
            || (self.is_earlier_multiple(step) && self.waited_at_start(step))
    }

    /// A step of the backlog may be kept for another tier's `keep_every`.
    fn is_earlier_multiple(self, step: u64) -> bool {
        self.ledger.backlog.get(&step).is_some_and(|earlier| earlier.reason == Reason::Multiple)
    }

    pub(super) fn waited_at_start(self, step: u64) -> bool {
        self.ledger.backlog.get(&step).is_some_and(|earlier| earlier.for_bucket)
    }

    pub(super) fn is_left_to_leader(self, step: u64) -> bool {
        self.ledger.backlog.get(&step).is_some_and(|earlier| !earlier.is_shared)
    }

    pub(super) fn claim(self, step: u64, stage: Stage) -> Claim {
        let has_disk = !self.config.is_bucket_only();
        let claim = match self.why_kept(Lane::Bucket, step) {
            None => return Claim::None,
            Some(_) if has_disk && self.stays_on_disk(step) => Claim::WhileOnDisk,
            Some(Reason::Multiple) => Claim::UntilUploaded,
            Some(_) if self.ledger.marks.has(step, Reason::Promoted) => Claim::UntilUploaded,
            Some(_) => Claim::WhileOnDisk,
        };
        if self.config.leads() || stage != Stage::Passed {
            return claim;
        }
        // Another rank follows a catch-up only if it would otherwise delete what that reads.
        let has_source =
            self.ledger.start.is_spread && (has_disk || Some(step) <= self.ledger.start.parent);
        if has_source && claim == Claim::UntilUploaded { claim } else { Claim::None }
    }

    /// Whether the bucket is owed `step`, once an upload can read it from `source`.
    pub(super) fn is_wanted_in_bucket(self, step: u64, source: Source) -> bool {
        self.is_due_for_bucket(step) || (source == Source::Usual && self.is_disk_leaving())
    }

    /// A node that is being drained takes its disk with it, so the bucket has to take its place.
    fn is_disk_leaving(self) -> bool {
        self.ledger.schedule.is_draining
            && self.config.bucket.is_some()
            && !self.config.is_bucket_only()
    }

    /// The newest readable step, if a stop or a drain has made it due since it was noted.
    pub(super) fn newly_due_for_bucket(self) -> Option<u64> {
        let ledger = self.ledger;
        if self.config.bucket.is_none() || !self.config.saves() {
            return None;
        }
        let has_disk = !self.config.is_bucket_only();
        let newest = if has_disk { ledger.disk.sealed } else { ledger.in_ram };
        let was_left_out = newest > ledger.uploads.due.max(ledger.bucket.chosen);
        let step = newest.filter(|_| was_left_out)?;
        let is_due = if has_disk {
            self.is_disk_leaving() || (self.ledger.schedule.is_last(step) && self.may_reopen_last())
        } else {
            self.ledger.schedule.is_last(step) || self.ledger.schedule.is_expedited(step)
        };
        is_due.then_some(step)
    }

    fn is_owed(self, step: u64, stage: Stage) -> bool {
        match stage {
            Stage::Waiting | Stage::Reserved | Stage::Running => true,
            Stage::Passed | Stage::Postponed => self.claim(step, stage) == Claim::UntilUploaded,
            Stage::Unreplicated | Stage::Failed | Stage::Lost => false,
        }
    }

    /// The steps that must stay where their upload reads them.
    pub(super) fn owed(self) -> Vec<u64> {
        let ledger = self.ledger;
        let rows = ledger.bucket.stages();
        rows.filter(|(step, stage)| self.is_owed(*step, *stage)).map(|(step, _)| step).collect()
    }

    /// The owed steps that a full disk may drop, in that order: by their claims, and then the oldest.
    pub(super) fn droppable(self) -> Vec<(Claim, u64)> {
        let ledger = self.ledger;
        let newest = ledger.bucket.newest_waiting();
        let mut steps = Vec::new();
        for (step, stage) in ledger.bucket.stages() {
            let is_next = [newest, ledger.uploads.catching_up].contains(&Some(step))
                || matches!(stage, Stage::Reserved | Stage::Running);
            if self.is_owed(step, stage) && !is_next {
                steps.push((self.claim(step, stage), step));
            }
        }
        steps.sort_unstable();
        steps
    }
}

/// Where the bucket reads.
impl Planner<'_> {
    /// Whether `step` is one of this start that the disk has yet to seal, in a run that has a disk.
    pub(super) fn lacks_disk(self, step: u64) -> bool {
        let ledger = self.ledger;
        let is_new = Some(step) > ledger.start.parent.max(ledger.disk.sealed);
        is_new && !self.config.is_bucket_only()
    }

    /// Whether the disk is writing `step`, or may still choose it. All ranks have it then, in a slot or on
    /// their disks.
    pub(super) fn is_on_way_to_disk(self, step: u64) -> bool {
        let disk = &self.ledger.disk;
        let is_running = disk.chosen == Some(step) && disk.stage(step) != Some(Stage::Failed);
        self.lacks_disk(step) && (is_running || self.may_go_to_disk(step))
    }

    /// Whether the disk has not sealed a step by the time that the next one was complete.
    fn is_disk_behind(self) -> bool {
        self.ledger.overdue > self.ledger.disk.sealed
    }

    /// Whether the bucket takes steps without waiting for the disk. Compression needs room on a disk that
    /// keeps up. After the step that the job stops after, no save needs a slot any more.
    pub(super) fn reads_slots(self) -> bool {
        let ledger = self.ledger;
        let is_stopping = ledger.schedule.last.is_some_and(|last| ledger.in_ram >= Some(last));
        let may_hold_slots = ledger.has_room && ledger.uploads.rounds_from_disk == 0;
        let needs_disk = self.config.bucket.as_ref().is_some_and(|bucket| bucket.compress);
        is_stopping || (may_hold_slots && (!needs_disk || self.is_disk_behind()))
    }

    /// The step that the disk should have sealed by the time that `step` is complete.
    pub(super) fn overdue_at(self, step: u64) -> Option<u64> {
        let ledger = self.ledger;
        let is_due = |before: &u64| {
            *before < step && Some(*before) > ledger.start.parent && self.is_scheduled(*before)
        };
        ledger.in_ram.filter(is_due).or(ledger.overdue)
    }

    /// Whether the upload of `step` reads its slot while the disk is behind. A rank may learn of the leader's
    /// choice before it learns that `step` is complete.
    pub(super) fn overtakes_disk(self, step: u64) -> bool {
        let is_behind = self.overdue_at(step) > self.ledger.disk.sealed;
        self.ledger.bucket.source(step) == Source::Slot && is_behind
    }

    /// Whether a slow disk delays the uploads.
    pub(super) fn do_uploads_wait_for_disk(self) -> bool {
        let has_both = self.config.bucket.is_some() && !self.config.is_bucket_only();
        has_both && self.config.leads() && self.is_disk_behind() && !self.reads_slots()
    }

    /// For the leader: the steps that the bucket may take before the disk has sealed them, if its slots have
    /// the steps `complete`.
    pub(super) fn to_upload_from_slots(self, complete: &[u64]) -> BTreeSet<u64> {
        let ledger = self.ledger;
        let mut steps = BTreeSet::from_iter(complete.iter().copied().chain(ledger.disk.chosen));
        steps.retain(|step| {
            let is_wanted = Some(*step) > ledger.bucket.chosen && self.is_due_for_bucket(*step);
            self.reads_slots() && is_wanted && self.is_on_way_to_disk(*step)
        });
        steps
    }

    /// Whether `step` may reach the bucket although the disk has passed it.
    pub(super) fn is_uploaded_without_seal(self, step: u64) -> bool {
        match self.ledger.bucket.stage(step) {
            Some(Stage::Reserved | Stage::Running) => true,
            Some(Stage::Waiting) => self.ledger.bucket.source(step) == Source::Usual,
            _ => false,
        }
    }
}

/// What goes next.
impl Planner<'_> {
    /// Whether the leader may still choose `step` for disk.
    pub(super) fn may_go_to_disk(self, step: u64) -> bool {
        let ledger = self.ledger;
        let is_open = match ledger.disk.stage(step) {
            Some(Stage::Lost) => false,
            // It has failed behind a step that waited for room. Other ranks only follow a new choice.
            Some(Stage::Failed) => {
                let is_needed =
                    self.why_kept(Lane::Disk, step).is_some() || ledger.schedule.is_expedited(step);
                self.config.leads() && is_needed && self.waits_for_room().is_none()
            }
            _ => true,
        };
        is_open && self.is_due_for_disk(step) && Some(step) > ledger.disk.chosen
    }

    /// The kept step that the full disk has refused, and has to take before any newer one. Steps of the
    /// backlog are not held up, because they have no saves to fail.
    pub(super) fn waits_for_room(self) -> Option<u64> {
        let disk = &self.ledger.disk;
        let step = disk.chosen.filter(|_| self.ledger.is_disk_full && disk.waiting().is_empty())?;
        (disk.stage(step) != Some(Stage::Postponed) && self.needs_disk(step)).then_some(step)
    }

    /// Whether `step` is that one, or a kept step that has failed behind it.
    pub(super) fn is_refused(self, step: u64) -> bool {
        let disk = &self.ledger.disk;
        let is_behind = Some(step) > disk.chosen && disk.stage(step) == Some(Stage::Failed);
        self.waits_for_room() == Some(step) || (is_behind && self.needs_disk(step))
    }

    /// Whether `step` is kept, and the bucket has not taken the place of the disk.
    fn needs_disk(self, step: u64) -> bool {
        self.why_kept(Lane::Disk, step).is_some() && !self.is_kept_in_bucket(step)
    }

    fn is_kept_in_bucket(self, step: u64) -> bool {
        self.is_uploaded_before_disk(step) && self.why_kept(Lane::Bucket, step).is_some()
    }

    /// Whether the disk's round should end without its replicas, because one of `complete` waits.
    pub(super) fn may_leave_replicas_behind(self, complete: &[u64]) -> bool {
        let waiting = self.ledger.disk.steps_at(&[Stage::Unreplicated]).len();
        waiting < UNREPLICATED_MAX && self.next(Level::Disk, complete).is_some()
    }

    /// The disk is done with all steps before this one.
    pub(super) fn oldest_open_on_disk(self) -> Option<u64> {
        let disk = &self.ledger.disk;
        disk.steps_at(&[Stage::Unreplicated]).first().copied().or(disk.chosen)
    }

    /// Whether all ranks have written `step` to their own disks, and keep it there without a seal.
    pub(super) fn is_on_disks_unsealed(self, step: u64) -> bool {
        matches!(self.ledger.disk.stage(step), Some(Stage::Unreplicated | Stage::Postponed))
    }

    /// The unreplicated steps that need no replicas any more. Those of the oldest are on their way.
    pub(super) fn superseded_on_disk(self) -> Vec<u64> {
        let mut steps = self.ledger.disk.steps_at(&[Stage::Unreplicated]);
        steps.pop();
        let is_needed = |step: u64| {
            Some(step) <= self.ledger.start.parent || self.why_kept(Lane::Disk, step).is_some()
        };
        steps.into_iter().skip(1).filter(|step| !is_needed(*step)).collect()
    }

    pub(super) fn urgency(self, newest: u64) -> Urgency {
        if self.ledger.schedule.is_draining {
            Urgency::Draining
        } else if !self.ledger.schedule.is_last(newest) {
            Urgency::Training
        } else if self.ledger.start.is_embedded && !self.config.is_bucket_only() {
            Urgency::Exiting
        } else {
            Urgency::Stopping
        }
    }

    /// For the leader: the step of the next round of `tier`. `complete` are the steps that it can read
    /// besides those that wait in the ledger.
    pub(super) fn next(self, tier: Level, complete: &[u64]) -> Option<u64> {
        let ledger = self.ledger;
        let (column, lane) = match tier {
            Level::Staged | Level::Ram => return None,
            Level::Peer => (&ledger.peers, None),
            Level::Disk => (&ledger.disk, Some(Lane::Disk)),
            Level::Object => (&ledger.bucket, Some(Lane::Bucket)),
        };
        let mut steps = BTreeSet::from_iter(column.waiting());
        steps.extend(
            complete.iter().filter(|step| tier != Level::Disk || self.may_go_to_disk(**step)),
        );
        steps.retain(|step| Some(*step) > column.chosen);
        let newest = steps.pop_last()?;
        steps.retain(|step| lane.and_then(|lane| self.why_kept(lane, *step)).is_some());
        // If a script saves again after a stop, it promotes the stop's step, which the run resumes from.
        let is_stop = |step: &u64| {
            self.ledger.schedule.is_last(*step) && self.ledger.marks.has(*step, Reason::Promoted)
        };
        let stop = steps.iter().copied().rfind(is_stop);
        let urgency = self.urgency(newest);
        // A job that exits leaves kept steps on its disk. It uploads those in slots, as without a disk.
        let is_in_slot = |step: &u64| ledger.bucket.source(*step) == Source::Slot;
        let may_postpone = tier == Level::Object && urgency == Urgency::Exiting;
        let in_slot = steps.iter().copied().find(|step| may_postpone && is_in_slot(step));
        let kept = steps.into_iter().rev().take(rounds_before_newest(tier, urgency));
        Some(kept.chain(stop).chain(in_slot).min().unwrap_or(newest))
    }

    /// Whether a step waits for the bucket, and its time has come. `since`: the age of the last round.
    pub(super) fn is_time_to_upload(self, since: Option<Duration>) -> bool {
        let ledger = self.ledger;
        let Some(newest) = ledger.bucket.newest_waiting() else { return false };
        let Some(minutes) = self.upload_minutes() else { return true };
        let is_urgent = self.urgency(newest) != Urgency::Training
            || self.ledger.schedule.is_expedited(newest)
            || ledger.uploads.urgent > ledger.bucket.chosen;
        let is_kept = |step| self.why_kept(Lane::Bucket, step).is_some();
        let is_due_here = since.is_none_or(|since| since.as_secs() >= 60 * minutes)
            || ledger.bucket.waiting().into_iter().any(is_kept);
        // The other ranks do not know the leader's clock, so they do not wait for it.
        is_urgent || (self.config.leads() && is_due_here)
    }
}
