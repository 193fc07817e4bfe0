//! Uploads this rank's shards to the bucket, in the background: one step at a time, the same step on every
//! rank. It has its own thread.
//!
//! The leader records which step goes next: one that is sealed on disk (`bucket::ledger`), or has failed
//! there (`bucket::without_disk`). Every rank uploads its shard of that step and reports it.
//! After all ranks have reported, the leader seals the
//! checkpoint in the bucket. While the bucket does not answer, only the upload waits, until its
//! deadline; saves and copies to disk go on.
//!
//! Owns the step that is being uploaded, and the saves that wait for the bucket. Does not own the files in
//! the bucket that are not shards (`persist::bucket::commit`) or how bytes are sent (`tier::object`).
//!
//! # Invariants
//!
//! - Every chunk is checked when it is read for the upload, and the bucket receives checksums that go back
//!   to those of the save.
//! - A step is reported as being in the bucket only after it was sealed there.
//! - Retention keeps a step on disk while the bucket is owed it, unless the disk lacks room for new steps.

mod catch_up;
mod closed_ranks;
mod collector;
mod commit;
mod ledger;
mod lost_ranks;
mod progress;
mod queue;
mod scrub;
mod upload;
mod without_disk;

use std::sync::{Arc, Mutex};

pub use self::progress::ToBucket;
use self::{
    ledger::Ledger,
    progress::{AGAIN, BucketProgress, BucketTransfer},
};
use super::{
    activity,
    context::{PersistContext, Turn, closed},
    save::{Level, Save},
    shards::RamShards,
    slot_plan::{LaneState, Priority, Want},
};
use crate::{
    catalog::{commit::TierListing, survey::survey},
    cluster::decisions::{Lane, RankProgress, StepOutcome},
    config::{bucket::Bucket, retention::singles_out},
    error::{Error, ErrorKind, Result},
    format::paths::ranks,
    ids::Step,
    tier::Tier,
    util::{clock::Deadline, events::add, failures::Failures, notify::locked},
};

/// The bucket and its settings, and what it has already.
pub(crate) struct BucketTarget {
    pub(crate) tier: Arc<dyn Tier>,
    pub(crate) settings: Bucket,
    /// The step that this start resumed from, if it has to be copied to the bucket.
    pub(crate) first: Option<u64>,
    /// The same step, if the bucket has it.
    pub(crate) sealed: Option<u64>,
}

/// Uploads shards to the bucket. See the module's documentation.
pub(super) struct BucketLane {
    context: Arc<PersistContext>,
    shards: Arc<RamShards>,
    tier: Arc<dyn Tier>,
    settings: Bucket,
    /// Locked for moments only, and last: only the marks of kept steps are read while it is held.
    state: Mutex<BucketProgress>,
    /// Of uploads that take the place of the disk.
    failures: Failures,
}

impl BucketLane {
    pub(super) fn new(
        context: Arc<PersistContext>,
        shards: Arc<RamShards>,
        target: BucketTarget,
    ) -> Self {
        let BucketTarget { tier, settings, first, sealed } = target;
        let mut ledger = Ledger::default();
        if let Some(step) = sealed {
            ledger.arrive(step);
        }
        if let Some(step) = first {
            ledger.add(step);
        }
        let state = Mutex::new(BucketProgress { ledger, ..BucketProgress::default() });
        Self { context, shards, tier, settings, state, failures: Failures::default() }
    }

    /// Continues with the upload that an earlier owner of this start was at.
    pub(super) fn resume(&self) -> Result<()> {
        let decisions = &self.context.decisions;
        let chosen = decisions.chosen(Lane::Bucket)?;
        let outcome = chosen.map(|step| decisions.was_in_bucket(step)).transpose()?.flatten();
        if let Some(step) = chosen {
            locked(&self.state).ledger.choose(step);
        }
        let found = survey(&[&*self.context.disk])?.into_iter();
        let own = found.filter(|found| self.context.is_own(&found.key) && found.sealed());
        let mut due =
            Vec::from_iter(own.map(|found| found.key.step.0).filter(|step| self.is_due(*step)));
        if self.context.config.is_lone() {
            // No decision says how far the uploads were. The backlog has the kept steps.
            due.drain(..due.len().saturating_sub(1));
        }
        self.context
            .backlog_for_bucket()
            .into_iter()
            .chain(due)
            .for_each(|step| self.enqueue(step));
        let mut state = locked(&self.state);
        state.now = chosen.filter(|_| outcome.is_none()).map(|step| self.transfer(step));
        match chosen.zip(outcome) {
            // The attempt's record shows the parent as it was before its upload.
            Some((step, StepOutcome::Whole)) if self.context.is_parent(step) => {
                state.ledger.arrive(step)
            }
            Some((step, StepOutcome::Whole)) => state.ledger.forget(step),
            Some((step, StepOutcome::GivenUp(_))) => state.ledger.fail(step),
            None => {}
        }
        self.prune(&mut state.ledger);
        Ok(())
    }

    fn transfer(&self, step: u64) -> BucketTransfer {
        let deadline = Deadline::after(&*self.context.clock, self.settings.wait);
        BucketTransfer::new(step, deadline, self.context.config.saves())
    }

    /// The loop of the thread that uploads. It returns after the `Persister` was stopped.
    pub(super) fn run(&self, before_turn: impl Fn()) {
        let report = |text| self.context.event_log.warn("object_away", None, text);
        self.with_collector(|collect| {
            self.context.run(report, || {
                collect();
                before_turn();
                let has_moved = self.turn()?;
                Ok(Turn::after(has_moved, locked(&self.state).now.is_some()))
            });
        });
    }

    fn turn(&self) -> Result<bool> {
        if self.context.lifecycle.is_fenced() {
            return Ok(false);
        }
        self.forget_skipped()?;
        let has_clock = self.settings.every_minutes.is_some() && self.context.config.leads();
        if has_clock && locked(&self.state).ledger.newest_waiting().is_some() {
            self.context.read_marks()?; // Another rank may have pinned the step.
        }
        let chosen = self.choose()?;
        // Skipped steps are decided first, so that nobody waits for them as long as the upload takes. An
        // error here does not delay the upload.
        let settled = self.settle_older();
        let sent = self.send_own()?;
        let watched = self.watch()?;
        Ok(settled? || watched || chosen || sent)
    }

    /// Marks in `save` whether the step is due for the bucket.
    pub(super) fn mark_due(&self, save: &Save) {
        let (step, context) = (save.step(), &self.context);
        let is_final = context.may_reopen_last() && context.schedule.is_last(step);
        if is_final || context.kept.is_due(Lane::Bucket, step) {
            save.reopen_bucket(if context.is_bucket_only() { Level::Ram } else { Level::Disk });
        }
        // The leader's metric is known here when the step is complete in RAM.
        let config = &context.config;
        let may_be_best = config.keep_best.is_some() && config.saves() && !config.leads();
        if !self.is_due(step) && may_be_best && save.is_pending(Level::Ram) {
            locked(&self.state).saves.insert(step, save.clone());
        } else if !self.is_due(step) {
            let why = match self.settings.every {
                1 => "skipped for the bucket by every=\"auto\"".into(),
                every => format!("skipped for the bucket because object_every = {every}"),
            };
            save.fail(Level::Object, &Error::Skipped { step: Step(step), why });
        } else if save.is_pending(Level::Object) {
            // With a schedule by time, the leader's clock decides which step is due.
            if self.is_certain(step) || is_final {
                save.set_due(Level::Object);
            }
            locked(&self.state).saves.insert(step, save.clone());
        }
    }

    /// Called when `step` is complete in RAM, so that its marks are known.
    pub(super) fn was_completed(&self, step: u64) {
        let mut state = locked(&self.state);
        let waiting = state.saves.get(&step).filter(|save| !save.is_due(Level::Object)).cloned();
        if !self.is_due(step) {
            state.saves.remove(&step);
        }
        drop(state);
        waiting.iter().for_each(|save| self.mark_due(save));
    }

    pub(super) fn is_due(&self, step: u64) -> bool {
        let (context, schedule) = (&self.context, &self.context.schedule);
        let is_left_out = context.kept.is_left_out(Lane::Bucket, step);
        let is_chosen = (step.is_multiple_of(self.settings.every) && !is_left_out)
            || singles_out(self.settings.keep_every, step)
            || schedule.is_last(step)
            || context.kept.is_due(Lane::Bucket, step)
            // Ranks whose own disks have it have offered it already, and wait for the leader's choice.
            || (context.is_parent(step) && context.decisions.is_spread());
        match context.is_bucket_only() {
            true => is_chosen || context.is_parent(step) || schedule.is_expedited(step),
            false => (is_chosen || schedule.is_draining()) && context.is_due_for_disk(step),
        }
    }

    /// Called after `step` was sealed on disk or, without a disk tier, after it was complete in RAM.
    pub(super) fn offer(&self, step: u64) {
        // If a node is being drained, its disk goes with it, so the step goes to the bucket even if it is
        // not due.
        let is_needed = !self.context.is_bucket_only() && self.context.schedule.is_draining();
        if is_needed || self.is_due(step) {
            self.enqueue(step);
            self.context.notifier.notify();
        }
    }

    /// Notes that an earlier owner may have uploaded `step`, so that the bucket is asked for the outcome.
    pub(super) fn doubt(&self, step: u64) {
        locked(&self.state).doubtful.insert(step);
    }

    /// Whether `step` is due, and does not depend on the leader's clock.
    pub(super) fn is_certain(&self, step: u64) -> bool {
        self.is_due(step) && (self.settings.every_minutes.is_none() || self.ignores_clock(step))
    }

    pub(super) fn chosen(&self) -> Option<u64> {
        locked(&self.state).ledger.chosen()
    }

    /// The newest step that this owner saw sealed in the bucket.
    pub(super) fn sealed(&self) -> Option<u64> {
        locked(&self.state).ledger.sealed()
    }

    /// Whether the bucket has `step` or a newer one. False for a kept step whose upload has failed.
    pub(super) fn has_passed(&self, step: u64) -> bool {
        let state = locked(&self.state);
        state.ledger.sealed() >= Some(step) && state.ledger.stage(step).is_none()
    }

    /// How far the uploads are, for status reports.
    pub(super) fn view(&self) -> ToBucket {
        locked(&self.state).view(self.context.clock.monotonic())
    }

    /// The step that is being uploaded from its slot.
    pub(super) fn slot_in_use(&self) -> Option<u64> {
        let now = locked(&self.state).now.as_ref().map(|now| now.step);
        now.filter(|step| self.holds_slot_of(*step))
    }

    /// What this lane wants of `step`, which is in a slot and not being uploaded.
    pub(super) fn want(&self, step: u64, may_wait: impl Fn() -> bool) -> Want {
        let (chosen, is_busy, is_away) = {
            let state = locked(&self.state);
            (state.ledger.chosen(), state.now.is_some(), state.trouble.is_some())
        };
        if !self.context.is_bucket_only() || !self.is_due(step) || Some(step) <= chosen {
            return Want::Nothing;
        }
        let is_kept = !is_away && self.why_kept(step).is_some() && may_wait();
        let priority = if is_kept { Priority::Kept } else { Priority::Due };
        // With a schedule by time, the leader takes the newest step when the time has come.
        let is_behind = is_busy || self.settings.every_minutes.is_some();
        Want::Candidate(priority, if is_behind { LaneState::Behind } else { LaneState::Ready })
    }

    /// True while something is uploaded or about to be, or while old checkpoints are deleted in the bucket.
    pub(super) fn is_busy(&self) -> bool {
        let (is_busy, waits) = {
            let state = locked(&self.state);
            (state.now.is_some() || state.collect_after.is_some(), state.ledger.newest_waiting())
        };
        is_busy || waits.is_some_and(|step| self.is_time(step))
    }

    /// Whether `step`, which waits, may be chosen now. The last step of a job does not wait for the
    /// schedule.
    fn is_time(&self, step: u64) -> bool {
        let (minutes, schedule) = (self.settings.every_minutes, &self.context.schedule);
        if minutes.is_none()
            || schedule.is_last(step)
            || schedule.is_expedited(step)
            || schedule.is_draining()
        {
            return true;
        }
        // The other ranks do not know the leader's schedule, so they do not wait for it.
        let (now, state) = (self.context.clock.monotonic(), locked(&self.state));
        let has_kept =
            || state.ledger.waiting().into_iter().any(|step| self.why_kept(step).is_some());
        state.urgent > state.ledger.chosen()
            || (self.context.config.leads() && (state.is_time(minutes, now) || has_kept()))
    }

    /// Fails the saves that still wait for the bucket, because nothing more is uploaded.
    pub(super) fn fail_all(&self, fenced: Option<&Error>) {
        let saves = std::mem::take(&mut locked(&self.state).saves);
        for (step, save) in saves {
            save.fail(Level::Object, fenced.unwrap_or(&closed(step)));
        }
    }

    /// The leader chooses the next step for the bucket, and the other ranks read its choice.
    fn choose(&self) -> Result<bool> {
        let (config, decisions) = (&self.context.config, &self.context.decisions);
        let (is_idle, before) = {
            let state = locked(&self.state);
            (state.now.is_none(), state.ledger.chosen())
        };
        let newer = |step: &u64| before.is_none_or(|before| *step > before);
        let next = match config.leads() {
            true => is_idle.then(|| self.next()).flatten(),
            // A newer choice means that the leader has finished with the older step: it is sealed or has
            // failed.
            false => decisions.chosen(Lane::Bucket)?,
        };
        let Some(step) = next.filter(newer) else { return Ok(false) };
        if config.leads() {
            if !decisions.choose(Lane::Bucket, step)? {
                self.skip_round(step); // A rank has needed its slot.
                return Ok(true);
            }
            let has_shard = self.context.is_earlier(step) || self.shards.get(step).is_some();
            if self.context.is_bucket_only() && config.saves() && !has_shard {
                let why = "a newer step replaced it in RAM".into();
                decisions.in_bucket(step, StepOutcome::GivenUp(why))?;
                self.skip_round(step);
                return Ok(true);
            }
        }
        let mut state = locked(&self.state);
        state.ledger.choose(step);
        self.prune(&mut state.ledger);
        state.chosen_at = Some(self.context.clock.monotonic());
        state.saves.get(&step).iter().for_each(|save| save.set_due(Level::Object));
        if let Some(old) = state.now.replace(self.transfer(step)) {
            state.doubtful.insert(old.step);
        }
        Ok(true)
    }

    fn skip_round(&self, step: u64) {
        self.warn_too_slow(step);
        let ledger = &mut locked(&self.state).ledger;
        ledger.choose(step);
        ledger.lose(step);
    }

    /// Decides the saves of steps before the chosen one: the bucket has them, or they
    /// failed or were skipped.
    fn settle_older(&self) -> Result<bool> {
        let older: Vec<(Save, bool, u64)> = {
            let state = locked(&self.state);
            let Some(chosen) = state.ledger.chosen() else { return Ok(false) };
            let now = state.now.as_ref().map(|now| now.step);
            let older = state.saves.range(..=chosen).filter(|(step, _)| Some(**step) != now);
            older.map(|(step, s)| (s.clone(), state.doubtful.contains(step), chosen)).collect()
        };
        for (save, is_doubtful, chosen) in &older {
            let step = save.step();
            let outcome = self.context.decisions.was_in_bucket(step)?;
            let is_there = match outcome {
                Some(StepOutcome::Whole) => true,
                None if self.sealed() == Some(step) => true, // A drain has uploaded it already.
                None if *is_doubtful => {
                    TierListing::of(&*self.tier, &self.context.key_of(step))?.sealed
                }
                Some(StepOutcome::GivenUp(_)) | None => false,
            };
            let is_due = save.is_due(Level::Object);
            let has_failed = matches!(outcome, Some(StepOutcome::GivenUp(_)));
            let why = match (outcome, self.settings.every_minutes) {
                (Some(StepOutcome::GivenUp(why)), _) => why,
                (_, Some(minutes)) if !is_due => {
                    format!("skipped for the bucket because object_every_minutes = {minutes}")
                }
                _ => format!("skipped for the bucket because step {chosen} is newer"),
            };
            {
                let mut state = locked(&self.state);
                state.saves.remove(&step);
                state.doubtful.remove(&step);
                if is_there {
                    state.ledger.arrive(step);
                }
            }
            if is_there {
                save.reach(Level::Object, false);
            } else {
                let counters = &self.context.event_log.counters;
                match has_failed {
                    true => add(&counters.object_failed, 1),
                    false => add(&counters.object_passed_over, u64::from(is_due)),
                }
                save.fail(Level::Object, &Error::Skipped { step: Step(step), why });
            }
        }
        Ok(!older.is_empty())
    }

    /// Notices that the chosen step was sealed or has failed. The leader seals it after every rank has
    /// uploaded.
    fn watch(&self) -> Result<bool> {
        let (step, deadline, done, reported) = {
            let state = locked(&self.state);
            let Some(now) = &state.now else { return Ok(false) };
            (now.step, now.deadline, now.own_done, now.reported)
        };
        let (decisions, config) = (&self.context.decisions, &self.context.config);
        if done && !reported {
            decisions.progress.report(step, config.rank, RankProgress::InBucket)?;
            if let Some(now) = locked(&self.state).now.as_mut().filter(|now| now.step == step) {
                now.reported = true;
            }
        }
        let outcome = match decisions.was_in_bucket(step)? {
            Some(outcome) => outcome,
            None if !config.leads() || !done => return Ok(false),
            None => match self.seal_if_complete(step, &deadline)? {
                Some(outcome) => decisions.in_bucket(step, outcome)?,
                None => return Ok(false),
            },
        };
        self.end_upload(step, &outcome);
        let is_outage = config.leads() && locked(&self.state).trouble.is_some();
        if outcome != StepOutcome::Whole && !is_outage {
            // The leader may have been fenced, and then it decides nothing more.
            let _ = self.keep_records().and_then(|()| self.check_successor());
        }
        Ok(true)
    }

    /// For the leader: seals the checkpoint if every rank has uploaded its shard. `None`: not yet.
    fn seal_if_complete(&self, step: u64, deadline: &Deadline) -> Result<Option<StepOutcome>> {
        let (decisions, savers) = (&self.context.decisions, &self.context.config.savers);
        let missing = decisions.progress.ranks_missing(step, RankProgress::InBucket, savers)?;
        let is_late =
            activity::time_left(&self.context, step, RankProgress::InBucket, deadline).is_none();
        let done = match missing.is_empty() {
            true => self.context.other_savers(step).and_then(|others| {
                self.seal(&self.context.key_of(step), others.as_deref().unwrap_or(savers))?;
                Ok(Some(StepOutcome::Whole))
            }),
            false if is_late => {
                let why = format!("{} did not send its shard in time", ranks(&missing));
                Ok(Some(StepOutcome::GivenUp(why)))
            }
            false => self.send_for_closed(step, &missing).map(|()| None),
        };
        match done {
            Ok(outcome) => Ok(outcome),
            // The next owner goes on with the upload.
            Err(e) if !missing.is_empty() && self.context.lifecycle.is_stopped() => Err(e),
            Err(e) if self.may_retry(step, &e) && !is_late => {
                locked(&self.state).is_away(self.context.clock.monotonic(), e.chain());
                Err(e)
            }
            Err(e) => {
                let why = format!("tierkeep could not commit the checkpoint: {}", e.chain());
                Ok(Some(StepOutcome::GivenUp(why)))
            }
        }
    }

    /// Ends the upload of the chosen step, whose outcome is known. The leader's collector runs next.
    fn end_upload(&self, step: u64, outcome: &StepOutcome) {
        match outcome {
            StepOutcome::Whole if self.context.config.leads() => {}
            StepOutcome::Whole => self.look_for_passed(),
            StepOutcome::GivenUp(why) => {
                self.report_failure(step, &Level::Object.not_reached(step, why))
            }
        }
        let save = {
            let mut state = locked(&self.state);
            state.now.take_if(|now| now.step == step);
            state.collect_after = self.context.config.leads().then_some(step);
            if *outcome == StepOutcome::Whole {
                state.ledger.arrive(step);
                state.trouble = None;
            } else {
                state.ledger.fail(step);
                self.prune(&mut state.ledger);
            }
            state.saves.remove(&step)
        };
        let counters = &self.context.event_log.counters;
        match outcome {
            StepOutcome::Whole => {
                add(&counters.object_sealed, 1);
                self.failures.end(&self.context.event_log, step, "in the bucket");
                tracing::info!("{} is committed in the bucket", self.context.key_of(step));
                if let Some(save) = save {
                    save.reach(Level::Object, false);
                }
            }
            StepOutcome::GivenUp(why) => {
                add(&counters.object_failed, 1);
                if let Some(save) = save {
                    save.fail(Level::Object, &Level::Object.not_reached(step, why));
                }
            }
        }
        self.context.notifier.notify();
        if !self.context.config.leads() {
            return;
        }
        let decisions = &self.context.decisions;
        let forgotten = decisions
            .forget_sent_before(step)
            .and_then(|()| decisions.retention.forget_marks_before(step))
            // Without a disk tier, nothing else deletes the decisions about steps in RAM.
            .and_then(|()| {
                if self.context.is_bucket_only() { decisions.forget_before(step) } else { Ok(()) }
            });
        if let Err(e) = forgotten {
            tracing::warn!(
                "could not delete the coordination records before step {step}: {}",
                e.chain()
            );
        }
    }
}

/// Whether a later try may succeed. Either the bucket does not answer, or it refuses for a reason that
/// somebody can fix while the job trains: missing rights, expired credentials, a wrong clock.
fn is_worth_retrying(e: &Error) -> bool {
    let is_refused =
        |source: &std::io::Error| source.kind() == std::io::ErrorKind::PermissionDenied;
    e.kind() == ErrorKind::Unavailable
        || matches!(e, Error::Io { source, .. } if is_refused(source))
}
