//! The facts that change a [`Ledger`], and what each one changes.

use std::ops::Range;

use super::{Column, Ledger, Source, Stage};
use crate::{
    cluster::decisions::Lane,
    persist::{earlier::BacklogStep, kept::Reason, plan::Claim, save::Level},
};

/// More steps than a rank has slots. A disk that seals nothing would let the list grow for ever.
const AHEAD_MAX: usize = 64;

/// The fewest and the most rounds that read no slots after one that did has failed. A rank with little memory
/// may fail every such round.
const PAUSE_MIN: u32 = 2;
const PAUSE_MAX: u32 = 256;

/// Each number is a step, and each level is `Peer`, `Disk` or `Object`.
#[derive(Clone, Debug)]
pub(in crate::persist) enum Event {
    /// It is the newest one that is complete in RAM.
    InRam(u64),
    /// The job stops after it.
    Stop(u64),
    /// It goes ahead of the schedule, and no other one does.
    Expedited(u64),
    /// A node of the run is being drained, or stays after all.
    Draining(bool),
    Marked(u64, Reason),
    /// Whether the reason of a known mark holds.
    MarkHolds(u64, Reason, bool),
    /// Whether memory has room for a slot that only an upload needs.
    Room(bool),
    /// An earlier start has left this kept step.
    InBacklog(BacklogStep),

    /// Its round begins, and the tier passes all older steps.
    Began(Level, u64),
    /// The tier has all its shards.
    Arrived(Level, u64),
    /// Its round on disk or in the bucket has failed. On disk, also: it gets no round while an older step
    /// waits for room.
    Failed(Level, u64),
    /// The tier will not get it, because its source is needed for a newer step.
    Lost(Level, u64),

    /// This rank has written its shard to its own disk.
    Written(u64),
    /// Its round on disk has ended before its disk replicas.
    Unreplicated(u64),
    /// It was unreplicated, and gets no seal because all disks have a newer step.
    Superseded(u64),
    /// Whether the round on disk that has just failed lacked room.
    DiskFull(bool),
    /// Its round on disk begins again after a failure.
    Retried(u64),
    /// These steps of the backlog are sealed on disk, have failed or were skipped.
    LeftBacklog(Range<u64>),
    /// This node's disk has deleted it for lack of space, and the upload has to read a disk replica.
    OnlyOnOtherDisk(u64),

    /// An upload could read it from now on.
    Readable(u64, Source),
    /// The leader is about to choose an upload, and these complete steps are in its slots.
    InSlots(Vec<u64>),
    /// Whether a round that began to read slots has succeeded.
    ReadFromSlots(bool),
    /// The start has resumed from it, and the bucket lacks it.
    ParentWaits(u64),
    /// An earlier start or owner has left it due for the bucket.
    Owed(u64),
    /// A new owner has filled the bucket's column.
    Resumed,
    /// The leader is about to choose it for the bucket.
    Reserved(u64),
    /// The next start uploads it.
    Postponed(u64),
    /// Its round has sealed it in the bucket.
    Uploaded(u64),
    /// The leader begins to catch up on it, or has ended that.
    CatchingUp(Option<u64>),
    /// The bucket turns out to have it, although no round of this owner has brought it there.
    Found(u64),
    /// The log says that the bucket does not get it.
    Reported(u64),
    /// The leader has to catch up and to delete, because its round in the bucket has ended.
    RoundEnded(u64),
    /// The leader has done that for all rounds up to it.
    Collected(u64),
}

impl Ledger {
    pub(in crate::persist) fn apply(&mut self, event: Event) {
        match event {
            Event::InRam(step) => self.note_in_ram(step),
            Event::Stop(step) => {
                self.schedule.last = Some(self.schedule.last.map_or(step, |last| last.min(step)));
                self.catch_up_now(step);
            }
            Event::Expedited(step) => self.schedule.expedited = Some(step),
            Event::Draining(is_draining) => self.set_draining(is_draining),
            Event::Marked(step, reason) => self.marks.add(step, reason),
            Event::MarkHolds(step, reason, holds) => self.marks.set(step, reason, holds),
            Event::Room(has_room) => self.has_room = has_room,
            Event::InBacklog(earlier) => self.add_to_backlog(earlier),
            Event::Began(tier, step) => self.begin(tier, step),
            Event::Arrived(tier, step) => {
                self.is_disk_full &= tier != Level::Disk || Some(step) < self.disk.chosen;
                self.column(tier).arrive(step);
            }
            Event::DiskFull(is_full) => self.is_disk_full = is_full,
            Event::Failed(Level::Object, step) => {
                self.bucket.fail(step);
                self.prune();
            }
            Event::Failed(_, step) => self.fail_on_disk(step),
            Event::Lost(tier, step) => self.lose(tier, step),
            Event::Written(step) => self.written = Some(step),
            Event::Unreplicated(step) => self.disk.set(step, Stage::Unreplicated),
            Event::Superseded(step) | Event::Retried(step) => self.disk.forget(step),
            Event::LeftBacklog(steps) => {
                self.disk.forget_if(|step, stage| stage == Stage::Waiting && steps.contains(&step));
            }
            Event::OnlyOnOtherDisk(step) => self.set_source(step, Source::OtherDisk),
            Event::Readable(step, source) => self.note_readable(step, source),
            Event::InSlots(steps) => self.offer_slots(&steps),
            Event::ReadFromSlots(has_succeeded) => self.note_read_from_slots(has_succeeded),
            Event::ParentWaits(step) => self.bucket.add(step),
            Event::Owed(step) => self.owe(step),
            Event::Resumed => {
                self.prune();
                if self.start.config.leads() && !self.bucket.steps_at(&[Stage::Passed]).is_empty() {
                    self.uploads.collect_after = self.bucket.chosen;
                }
            }
            Event::Reserved(step) => {
                self.prune();
                self.bucket.set(step, Stage::Reserved);
            }
            Event::Postponed(step) => self.bucket.set(step, Stage::Postponed),
            Event::Uploaded(step) => self.note_upload(step),
            Event::CatchingUp(step) => self.uploads.catching_up = step,
            Event::Found(step) => self.bucket.forget(step),
            Event::Reported(step) => {
                self.bucket.row(step).into_iter().for_each(|row| row.is_reported = true);
            }
            Event::RoundEnded(step) => {
                self.uploads.collect_after = self.start.config.leads().then_some(step);
            }
            Event::Collected(step) => _ = self.uploads.collect_after.take_if(|it| *it <= step),
        }
        self.follow_schedule();
        self.check_in_tests();
    }

    fn column(&mut self, tier: Level) -> &mut Column {
        match tier {
            Level::Disk => &mut self.disk,
            Level::Object => &mut self.bucket,
            Level::Staged | Level::Ram | Level::Peer => &mut self.peers,
        }
    }

    fn note_in_ram(&mut self, step: u64) {
        self.overdue = self.plan().overdue_at(step);
        self.in_ram = Some(step);
    }

    fn set_draining(&mut self, is_draining: bool) {
        let was_draining = std::mem::replace(&mut self.schedule.is_draining, is_draining);
        if was_draining && !is_draining {
            self.schedule.expedited = None;
        }
        if let Some(step) = self.disk.sealed.filter(|_| is_draining && !was_draining) {
            self.catch_up_now(step);
        }
    }

    fn add_to_backlog(&mut self, earlier: BacklogStep) {
        let step = earlier.key.step.0;
        if earlier.for_disk {
            self.disk.set(step, Stage::Waiting);
        }
        self.backlog.insert(step, earlier);
    }

    fn begin(&mut self, tier: Level, step: u64) {
        if tier == Level::Object {
            // Only the leader has a row before the disk has sealed the step.
            let is_in_slot = self.bucket.stage(step).is_none() && self.plan().lacks_disk(step);
            self.bucket.choose(step);
            if is_in_slot {
                self.set_source(step, Source::Slot);
            }
            self.uploads.rounds_from_disk = self.uploads.rounds_from_disk.saturating_sub(1);
        } else {
            self.is_disk_full &= tier != Level::Disk;
            let column = self.column(tier);
            column.forget_if(|other, stage| stage == Stage::Failed && other == step);
            column.forget_if(|other, stage| stage == Stage::Lost && other <= step);
            column.chosen = Some(step);
        }
        self.prune();
    }

    /// A kept step that lacks only its seal stays on disk, where the next start finds it.
    fn fail_on_disk(&mut self, step: u64) {
        let plan = self.plan();
        let stays = plan.is_on_disks_unsealed(step) && plan.why_kept(Lane::Disk, step).is_some();
        self.disk.set(step, if stays { Stage::Postponed } else { Stage::Failed });
    }

    fn lose(&mut self, tier: Level, step: u64) {
        self.column(tier).set(step, Stage::Lost);
        if tier == Level::Object {
            self.uploads.urgent.take_if(|urgent| *urgent == step);
        } else {
            self.prune();
        }
    }

    fn note_upload(&mut self, step: u64) {
        self.bucket.arrive(step);
        if Some(step) > self.disk.sealed {
            self.uploads.ahead_of_disk.insert(step);
        }
        while self.uploads.ahead_of_disk.len() > AHEAD_MAX {
            self.uploads.ahead_of_disk.pop_first();
        }
    }

    fn set_source(&mut self, step: u64, source: Source) {
        self.bucket.row(step).into_iter().for_each(|row| row.source = source);
    }

    fn note_readable(&mut self, step: u64, source: Source) {
        // This comes first, because a row that reads a slot ends when the disk is done with its step.
        if self.bucket.source(step) == Source::Slot {
            self.set_source(step, source);
        }
        let is_there = self.uploads.ahead_of_disk.contains(&step);
        if self.plan().is_wanted_in_bucket(step, source) && !is_there {
            self.owe(step);
        }
        // A seal on the other nodes' disks does not bring the step to this one.
        if source != Source::Usual {
            self.set_source(step, source);
        }
    }

    fn offer_slots(&mut self, complete: &[u64]) {
        let offered = self.plan().to_upload_from_slots(complete);
        for step in self.bucket.steps_at(&[Stage::Waiting]) {
            if self.bucket.source(step) == Source::Slot && !offered.contains(&step) {
                self.bucket.forget(step);
            }
        }
        for step in offered {
            if self.bucket.stage(step).is_none() {
                self.add_upload(step);
                self.set_source(step, Source::Slot);
            }
        }
    }

    fn note_read_from_slots(&mut self, has_succeeded: bool) {
        let uploads = &mut self.uploads;
        let longer = (2 * uploads.last_pause).clamp(PAUSE_MIN, PAUSE_MAX);
        uploads.last_pause = if has_succeeded { 0 } else { longer };
        uploads.rounds_from_disk = uploads.last_pause;
    }

    /// Owes the bucket the newest readable step, if a stop or a drain has made it due since it was noted.
    fn follow_schedule(&mut self) {
        if let Some(step) = self.plan().newly_due_for_bucket() {
            self.owe(step);
        }
    }

    /// Gives `step`, which is due and readable, its row for the bucket.
    fn owe(&mut self, step: u64) {
        self.uploads.due = self.uploads.due.max(Some(step));
        if self.plan().is_left_to_leader(step) {
            self.bucket.set(step, Stage::Passed);
            return;
        }
        self.add_upload(step);
        self.prune();
        self.catch_up_now(step);
    }

    fn add_upload(&mut self, step: u64) {
        if self.plan().ignores_clock(step) {
            self.uploads.urgent = self.uploads.urgent.max(Some(step));
        }
        self.bucket.add(step);
    }

    /// If the rounds have passed `step`, the leader catches up on it without waiting for another round.
    fn catch_up_now(&mut self, step: u64) {
        let needs_catch_up =
            self.start.config.leads() && self.bucket.stage(step) == Some(Stage::Passed);
        if needs_catch_up && self.bucket.steps_at(&[Stage::Running]).is_empty() {
            self.uploads.collect_after = self.bucket.chosen;
        }
    }

    /// Forgets the steps that the bucket is owed no more.
    fn prune(&mut self) {
        let plan = self.plan();
        let is_in_slot = |step: &u64| self.bucket.source(*step) == Source::Slot;
        let newest = self.bucket.newest_waiting();
        // A slot may be reused before its round, and then this one takes its place.
        let on_disk = self.bucket.waiting().into_iter().rfind(|step| !is_in_slot(step));
        let is_done = |(step, stage): &(u64, Stage)| match stage {
            Stage::Reserved | Stage::Running => false,
            _ if is_in_slot(step) && !plan.is_on_way_to_disk(*step) => true,
            Stage::Lost => !plan.waited_at_start(*step), // Agents ask what became of those.
            _ if [newest, on_disk].contains(&Some(*step)) => false,
            _ => plan.claim(*step, *stage) == Claim::None,
        };
        for (step, _) in Vec::from_iter(self.bucket.stages().filter(is_done)) {
            self.bucket.forget(step);
        }
    }
}
