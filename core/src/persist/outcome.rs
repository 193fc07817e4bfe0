//! Reports to each [`Save`] what became of its step. Nothing else in `persist` reaches or fails a level.
//!
//! # Invariants
//!
//! - A save reaches a level only if this rank has seen that, or a rank that saw it has recorded it.
//! - A step that a tier has passed gets the same words on all ranks, whether they save or only follow.

use super::{
    context::PersistContext,
    save::{Level, Save},
};
use crate::{
    cluster::decisions::{Lane, StepOutcome},
    error::Error,
    ids::Step,
    util::events::add,
};

/// What became of a step at one level.
#[derive(Clone, Debug)]
pub(super) enum Outcome<'a> {
    Pending,
    /// This rank's shard is there.
    ShardArrived,
    Reached,
    /// The levels that depend on this one fail too.
    Failed(String),
    /// It has failed on disk, and goes to the bucket all the same.
    Bypassed(String),
    /// It is not tried.
    Skipped(String),
    /// The tier has gone on to this newer step.
    Passed(u64),
    /// Its slot was reused under an earlier agent, and only the bucket can still be asked.
    Forgotten,
    /// The checkpointer was closed or, with an error, another one has taken over.
    Ended(Option<&'a Error>),
}

impl Outcome<'_> {
    /// What follows from the ranks' decisions. Read `chosen` first: the leader records the outcome of a round
    /// before it begins the next.
    pub(super) fn of(step: u64, chosen: Option<u64>, recorded: Option<StepOutcome>) -> Self {
        match (recorded, chosen) {
            (Some(StepOutcome::Complete), _) => Self::Reached,
            (Some(StepOutcome::GivenUp(why)), _) => Self::Failed(why.text),
            (None, Some(newer)) if newer > step => Self::Passed(newer),
            (None, _) => Self::Pending,
        }
    }
}

impl PersistContext {
    /// False if the level stays open. The shards may be locked.
    pub(super) fn set_outcome(&self, save: &Save, level: Level, outcome: Outcome<'_>) -> bool {
        let step = save.step();
        let skipped = |why: &str| Error::Skipped { step: Step(step), why: why.into() };
        match outcome {
            Outcome::Pending => return false,
            Outcome::ShardArrived => save.reach(level, true),
            Outcome::Reached => {
                save.set_waiting_for(String::new());
                save.reach(level, false);
            }
            Outcome::Failed(why) => save.fail(level, &level.not_reached(step, &why)),
            Outcome::Bypassed(why) => save.fail_on_disk_only(&level.not_reached(step, &why)),
            Outcome::Skipped(why) => save.fail(level, &skipped(&why)),
            Outcome::Passed(newer) => {
                let has_level = level != Level::Disk || !self.is_bucket_only();
                if has_level && save.is_pending(level) {
                    let error = skipped(&self.report_passed(save, level, newer));
                    if level == Level::Disk && self.ask(|plan| plan.is_uploaded_without_seal(step))
                    {
                        save.fail_on_disk_only(&error);
                    } else {
                        save.fail(level, &error);
                    }
                }
            }
            Outcome::Forgotten => {
                let error =
                    skipped("the agent went away, and a newer step replaced this one in RAM");
                match level {
                    Level::Ram => save.fail_but_in_bucket(&error),
                    _ => save.fail(level, &error),
                }
            }
            Outcome::Ended(Some(fenced)) => save.fail(level, fenced),
            Outcome::Ended(None) => {
                save.fail(level, &skipped("the Checkpointer was closed before the save finished"));
            }
        }
        true
    }

    /// Counts a step that a tier has passed although it was due, and returns why it was passed.
    fn report_passed(&self, save: &Save, level: Level, newer: u64) -> String {
        let step = save.step();
        let minutes = self.ask(|plan| plan.upload_minutes());
        let counters = &self.event_log.counters;
        match (level, minutes) {
            (Level::Disk, _) if self.ask(|plan| plan.is_due_for_disk(step)) => {
                add(&counters.disk_passed_over, 1);
                if let Some(reason) = self.ask(|plan| plan.why_kept(Lane::Disk, step)) {
                    let what = format!(
                        "the disk skips it, because step {newer} could not wait any longer: check the \
                         disk with `tierkeep doctor`"
                    );
                    self.warn_not_kept(step, reason, &what);
                }
                format!(
                    "skipped for disk because the disk is slower than the saves, and step {newer} is newer"
                )
            }
            (Level::Disk, _) if self.ledger().marks.is_left_out(Lane::Disk, step) => {
                "skipped for disk by every=\"auto\"".into()
            }
            (Level::Disk, _) => {
                format!("skipped for disk because disk_every = {}", self.config.disk_every)
            }
            (Level::Object, Some(minutes)) if !save.is_due(level) => {
                format!("skipped for the bucket because object_every_minutes = {minutes}")
            }
            _ => {
                if level == Level::Object && save.is_due(level) {
                    add(&counters.object_passed_over, 1);
                }
                format!("skipped for {} because step {newer} is newer", level.in_words())
            }
        }
    }

    /// Marks in `save` the tiers that the step is due for, and fails the levels that it will never reach.
    /// `replicas` is `None` without other nodes.
    pub(super) fn mark_due(&self, save: &Save, replicas: Option<usize>) {
        match replicas {
            None => self.leave_out(save, Level::Peer, "because this node has no agent with peers"),
            Some(0) => self.leave_out(save, Level::Peer, "because replicas = 0"),
            Some(_) => save.set_due(Level::Peer),
        }
        if self.ask(|plan| plan.is_due_for_disk(save.step())) {
            save.set_due(Level::Disk);
        }
        if self.is_bucket_only() {
            save.lack_disk();
        }
        self.mark_due_for_bucket(save);
    }

    fn leave_out(&self, save: &Save, level: Level, why: &str) {
        self.set_outcome(
            save,
            level,
            Outcome::Skipped(format!("skipped for {} {why}", level.in_words())),
        );
    }

    fn mark_due_for_bucket(&self, save: &Save) {
        let config = &self.config;
        let Some(bucket) = &config.bucket else {
            return self.leave_out(save, Level::Object, "because the run has none");
        };
        let step = save.step();
        let ledger = self.ledger();
        let is_final = ledger.plan().may_reopen_last() && ledger.schedule.is_last(step);
        let is_marked = ledger.marks.is_due(Lane::Bucket, step);
        let is_due = ledger.plan().is_due_for_bucket(step);
        let is_certain = ledger.plan().is_certain_for_bucket(step);
        drop(ledger);
        if is_final || is_marked {
            save.reopen_bucket(if self.is_bucket_only() { Level::Ram } else { Level::Disk });
        }
        // The leader's metric is known here when the step is complete in RAM.
        let may_become_best = config.keep_best.is_some()
            && config.saves()
            && !config.leads()
            && save.is_pending(Level::Ram);
        if !is_due && !may_become_best {
            let why = match bucket.every {
                1 => "by every=\"auto\"".into(),
                every => format!("because object_every = {every}"),
            };
            self.leave_out(save, Level::Object, &why);
        } else if save.is_pending(Level::Object) {
            // With a schedule by time, the leader's clock decides which step is due.
            if is_certain || (is_due && is_final) {
                save.set_due(Level::Object);
            }
            self.awaited.lock().saves.insert(step, save.clone());
        }
    }

    /// Called when `step` is complete in RAM, so that all ranks' marks of it are known.
    pub(super) fn apply_marks(&self, step: u64) {
        let undecided = self.awaited.get(step).filter(|save| !save.is_due(Level::Object));
        if !self.ask(|plan| plan.is_due_for_bucket(step)) {
            self.awaited.remove(step);
        }
        if let Some(save) = undecided {
            self.mark_due_for_bucket(&save);
        }
    }

    /// Reports `outcome` to the save that waits for the upload of `step`, if one does.
    pub(super) fn set_upload_outcome(&self, step: u64, outcome: Outcome<'_>) {
        if let Some(save) = self.awaited.get(step) {
            self.set_outcome(&save, Level::Object, outcome);
        }
    }

    /// Fails the saves `in_slots`, and those that wait for the bucket, because the checkpointer was closed
    /// or, with `fenced`, because of that error.
    pub(super) fn end_saves<'s>(
        &self,
        in_slots: impl Iterator<Item = &'s Save>,
        fenced: Option<&Error>,
    ) {
        for save in in_slots {
            self.set_outcome(save, Level::Ram, Outcome::Ended(fenced));
        }
        let uploads = std::mem::take(&mut self.awaited.lock().saves);
        for save in uploads.values() {
            self.set_outcome(save, Level::Object, Outcome::Ended(fenced));
        }
    }
}
