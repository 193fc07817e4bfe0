//! Uploads this rank's shards to the bucket, in the background: one step at a time, the same step on every
//! rank. It has its own thread.
//!
//! The leader records which step goes next: one that is sealed on disk (`persist::plan`), or one that is only
//! in RAM so far (`bucket::without_disk`). Every rank uploads its shard of that step and
//! reports it. After all ranks have reported, the leader seals the checkpoint in the bucket. While the bucket
//! does not answer, only the upload waits, until its deadline; saves and copies to disk go on.
//!
//! Owns the step that is being uploaded. Does not own the files in the bucket that are not shards
//! (`persist::bucket::commit`) or how bytes are sent (`tier::object`).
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
mod progress;
mod queue;
mod scrub;
mod upload;
mod without_disk;

use std::sync::{Arc, Mutex};

pub use self::progress::ToBucket;
use self::progress::{BucketProgress, BucketTransfer};
use super::{
    PersistStart, activity,
    context::{PersistContext, Turn},
    ledger::{Event, Source},
    lost_ranks::Rescue,
    outcome::Outcome,
    plan::free::{LaneView, Round},
    save::{Level, Save},
    shards::RamShards,
    turns::Thread,
};
use crate::{
    catalog::{commit::TierListing, survey::survey},
    cluster::decisions::CauseKind,
    cluster::decisions::{Lane, RankProgress, StepOutcome},
    config::bucket::Bucket,
    error::{Error, ErrorKind, Result},
    format::paths::{CheckpointKey, ranks},
    tier::Tier,
    util::{backoff::NextTry, clock::Deadline, events::add, failures::Failures, notify::locked},
};

/// Uploads shards to the bucket. See the module's documentation.
pub(super) struct BucketLane {
    context: Arc<PersistContext>,
    shards: Arc<RamShards>,
    tier: Arc<dyn Tier>,
    settings: Bucket,
    /// Locked for moments only, and before the ledger.
    state: Mutex<BucketProgress>,
    pub(super) rescue: Mutex<Rescue>,
    /// Of uploads that take the place of the disk.
    failures: Failures,
}

impl BucketLane {
    /// `None` if the run has no bucket.
    pub(super) fn new(
        context: Arc<PersistContext>,
        shards: Arc<RamShards>,
        start: &PersistStart,
    ) -> Option<Self> {
        let (tier, settings) = context.sources.bucket.clone().zip(context.config.bucket.clone())?;
        match context.record.parent {
            Some(parent) if start.parent_in_bucket => {
                context.apply(Event::Arrived(Level::Object, parent.step))
            }
            Some(parent) if start.parent_for_bucket => {
                context.apply(Event::ParentWaits(parent.step))
            }
            _ => {}
        }
        let (state, rescue, failures) = Default::default();
        Some(Self { context, shards, tier, settings, state, rescue, failures })
    }

    /// Continues with the upload that an earlier owner of this start was at.
    pub(super) fn resume(&self) -> Result<()> {
        let decisions = &self.context.decisions;
        let chosen = decisions.chosen(Lane::Bucket)?;
        let outcome = chosen.map(|step| decisions.was_in_bucket(step)).transpose()?.flatten();
        if let Some(step) = chosen {
            self.context.apply(Event::Began(Level::Object, step));
        }
        let found = survey(&[&*self.context.disk])?.into_iter();
        let own = found.filter(|found| self.context.is_own(&found.key) && found.sealed());
        let mut due = Vec::from_iter(
            own.map(|found| found.key.step.0)
                .filter(|step| self.context.ask(|plan| plan.is_due_for_bucket(*step))),
        );
        if self.context.config.is_lone() {
            // No decision says how far the uploads were. The backlog has the kept steps.
            due.drain(..due.len().saturating_sub(1));
        }
        locked(&self.state).now =
            chosen.filter(|_| outcome.is_none()).map(|step| self.transfer(step));
        let backlog = self.context.backlog_for_bucket();
        let mut ledger = self.context.ledger();
        for step in backlog {
            ledger.apply(Event::Owed(step));
        }
        for step in due {
            ledger.apply(Event::Readable(step, Source::Usual));
        }
        match chosen.zip(outcome) {
            // The attempt's record shows the parent as it was before its upload.
            Some((step, StepOutcome::Complete)) if ledger.start.parent == Some(step) => {
                ledger.apply(Event::Arrived(Level::Object, step));
            }
            Some((step, StepOutcome::Complete)) => ledger.apply(Event::Found(step)),
            Some((step, StepOutcome::GivenUp(_))) => {
                ledger.apply(Event::Failed(Level::Object, step));
            }
            None => {}
        }
        ledger.apply(Event::Resumed);
        Ok(())
    }

    fn transfer(&self, step: u64) -> BucketTransfer {
        let has_no_shard = !self.context.config.saves();
        BucketTransfer {
            step,
            deadline: Deadline::after(&*self.context.clock, self.settings.wait),
            furthest: (0, 0),
            began_in_slot: self.source(step) == Source::Slot,
            own_done: has_no_shard,
            reported: has_no_shard,
            next_try: NextTry::default(),
        }
    }

    /// The loop of the thread that uploads. It returns after the `Persister` was stopped.
    pub(super) fn run(&self, before_turn: impl Fn()) {
        let report = |text| self.context.event_log.warn("object_away", None, text);
        if !self.context.is_bucket_only() {
            let _ = self.read_records(); // After an error, the first upload tries again.
        }
        self.context.run(Thread::Bucket, report, || {
            before_turn();
            let has_moved = self.turn()?;
            Ok(Turn::after(has_moved, locked(&self.state).now.is_some()))
        });
    }

    fn turn(&self) -> Result<bool> {
        if self.context.lifecycle.is_fenced() {
            return Ok(false);
        }
        self.forget_skipped()?;
        let has_clock = self.settings.every_minutes.is_some() && self.context.config.leads();
        if has_clock && self.context.ledger().bucket.newest_waiting().is_some() {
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

    pub(super) fn chosen(&self) -> Option<u64> {
        self.context.ledger().bucket.chosen
    }

    /// The newest step that this owner saw sealed in the bucket.
    pub(super) fn sealed(&self) -> Option<u64> {
        self.context.ledger().bucket.sealed
    }

    /// Whether the bucket has `step` or a newer one. False for a kept step whose upload has failed.
    pub(super) fn has_passed(&self, step: u64) -> bool {
        let column = &self.context.ledger().bucket;
        column.sealed >= Some(step) && column.stage(step).is_none()
    }

    /// How far the uploads are, for status reports.
    pub(super) fn view(&self) -> ToBucket {
        locked(&self.state).view(&self.context.ledger().bucket, self.context.clock.monotonic())
    }

    /// What this lane is doing, for the slot of `key`.
    pub(super) fn view_of(&self, key: &CheckpointKey) -> LaneView {
        let state = locked(&self.state);
        let now = state.now.as_ref();
        LaneView {
            round: now.map(|now| if now.own_done { Round::Copied } else { Round::Reading }),
            has_reported: now.is_some_and(|now| now.reported),
            is_this_slot: now.is_some_and(|now| self.context.key_of(now.step) == *key),
            is_away: state.trouble.is_some(),
        }
    }

    /// True while something is uploaded or about to be, or while old checkpoints are deleted in the bucket.
    pub(super) fn is_busy(&self) -> bool {
        let state = locked(&self.state);
        let ledger = self.context.ledger();
        let since = state.since_choice(self.context.clock.monotonic());
        state.now.is_some()
            || (ledger.uploads.collect_after.is_some() && !self.context.lifecycle.is_stopped())
            || ledger.plan().is_time_to_upload(since)
    }

    /// The leader chooses the next step for the bucket, and the other ranks read its choice.
    fn choose(&self) -> Result<bool> {
        let config = &self.context.config;
        let decisions = &self.context.decisions;
        let is_idle = locked(&self.state).now.is_none();
        let before = self.chosen();
        let newer = |step: &u64| before.is_none_or(|before| *step > before);
        let next = if config.leads() {
            is_idle.then(|| self.next()).flatten()
        } else {
            // A newer choice means that the leader has finished with the older step: it is sealed or has
            // failed.
            decisions.chosen(Lane::Bucket)?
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
        let _shards = self.shards.lock(); // As `slot_reuse` requires.
        let mut state = locked(&self.state);
        self.context.apply(Event::Began(Level::Object, step));
        state.chosen_at = Some(self.context.clock.monotonic());
        self.context.awaited.get(step).iter().for_each(|save| save.set_due(Level::Object));
        if let Some(old) = state.now.replace(self.transfer(step)) {
            self.context.awaited.lock().doubtful.insert(old.step);
        }
        Ok(true)
    }

    fn skip_round(&self, step: u64) {
        self.warn_too_slow(step);
        let mut ledger = self.context.ledger();
        ledger.apply(Event::Began(Level::Object, step));
        ledger.apply(Event::Lost(Level::Object, step));
    }

    /// Decides the saves of steps before the chosen one: the bucket has them, or they
    /// failed or were skipped.
    fn settle_older(&self) -> Result<bool> {
        let Some(chosen) = self.chosen() else { return Ok(false) };
        let running = locked(&self.state).now.as_ref().map(|now| now.step);
        let mut older: Vec<Save> = self
            .context
            .awaited
            .lock()
            .saves
            .range(..=chosen)
            .map(|(_, save)| save.clone())
            .collect();
        older.retain(|save| Some(save.step()) != running);
        for save in &older {
            let step = save.step();
            let outcome = self.outcome_of_older(step, chosen)?;
            match outcome {
                Outcome::Reached => self.context.apply(Event::Uploaded(step)),
                Outcome::Failed(_) => add(&self.context.event_log.counters.object_failed, 1),
                _ => {}
            }
            self.context.awaited.remove(step);
            self.context.set_outcome(save, Level::Object, outcome);
        }
        Ok(!older.is_empty())
    }

    fn outcome_of_older(&self, step: u64, chosen: u64) -> Result<Outcome<'static>> {
        let recorded = self.context.decisions.was_in_bucket(step)?;
        if recorded.is_some() {
            return Ok(Outcome::of(step, Some(chosen), recorded));
        }
        let is_doubtful = self.context.awaited.lock().doubtful.contains(&step);
        let is_there = self.sealed() == Some(step) // A drain has uploaded it already.
            || (is_doubtful && TierListing::of(&*self.tier, &self.context.key_of(step))?.sealed);
        Ok(if is_there { Outcome::Reached } else { Outcome::Passed(chosen) })
    }

    /// Notices that the chosen step was sealed or has failed. The leader seals it after every rank has
    /// uploaded.
    fn watch(&self) -> Result<bool> {
        let (step, deadline, done, reported) = {
            let state = locked(&self.state);
            let Some(now) = &state.now else { return Ok(false) };
            (now.step, now.deadline, now.own_done, now.reported)
        };
        let decisions = &self.context.decisions;
        let config = &self.context.config;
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
        if outcome != StepOutcome::Complete && !is_outage {
            // The leader may have been fenced, and then it decides nothing more.
            let _ = self.keep_records().and_then(|()| self.check_successor());
        }
        Ok(true)
    }

    /// For the leader: seals the checkpoint if every rank has uploaded its shard. `None`: not yet.
    fn seal_if_complete(&self, step: u64, deadline: &Deadline) -> Result<Option<StepOutcome>> {
        let decisions = &self.context.decisions;
        let savers = &self.context.config.savers;
        let missing = decisions.progress.ranks_missing(step, RankProgress::InBucket, savers)?;
        let is_late =
            activity::time_left(&self.context, step, RankProgress::InBucket, deadline).is_none();
        let done = if missing.is_empty() {
            self.context.savers_of(step).and_then(|savers| {
                self.seal(&self.context.key_of(step), &savers)?;
                Ok(Some(StepOutcome::Complete))
            })
        } else if is_late {
            let why = format!("{} did not send its shard in time", ranks(&missing));
            Ok(Some(StepOutcome::GivenUp(why.into())))
        } else {
            self.send_for_closed(step, &missing).map(|()| None)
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
                Ok(Some(StepOutcome::GivenUp(why.into())))
            }
        }
    }

    /// Ends the upload of the chosen step, whose outcome is known. The leader's collector runs next.
    fn end_upload(&self, step: u64, outcome: &StepOutcome) {
        match outcome {
            StepOutcome::Complete if self.context.config.leads() => {}
            StepOutcome::Complete => self.look_for_passed(),
            StepOutcome::GivenUp(why) if why.kind == CauseKind::Overtaken => {}
            StepOutcome::GivenUp(why) => {
                self.report_failure(step, &Level::Object.not_reached(step, &why.text))
            }
        }
        let save = {
            let mut state = locked(&self.state);
            let ended = state.now.take_if(|now| now.step == step);
            let mut ledger = self.context.ledger();
            if ended.is_some_and(|it| it.began_in_slot) && state.trouble.is_none() {
                ledger.apply(Event::ReadFromSlots(*outcome == StepOutcome::Complete));
            }
            ledger.apply(Event::RoundEnded(step));
            if *outcome == StepOutcome::Complete {
                ledger.apply(Event::Uploaded(step));
                state.trouble = None;
            } else {
                ledger.apply(Event::Failed(Level::Object, step));
            }
            drop(ledger);
            self.context.awaited.remove(step)
        };
        let counters = &self.context.event_log.counters;
        match outcome {
            StepOutcome::Complete => {
                add(&counters.object_sealed, 1);
                self.failures.end(&self.context.event_log, step, "in the bucket");
                tracing::info!("{} is committed in the bucket", self.context.key_of(step));
            }
            StepOutcome::GivenUp(why) if why.kind == CauseKind::Overtaken => {
                add(&counters.object_passed_over, 1)
            }
            StepOutcome::GivenUp(_) => add(&counters.object_failed, 1),
        }
        if let Some(save) = save {
            self.context.set_outcome(
                &save,
                Level::Object,
                Outcome::of(step, None, Some(outcome.clone())),
            );
        }
        self.context.notifier.notify();
        if !self.context.config.leads() {
            return;
        }
        let decisions = &self.context.decisions;
        // A disk that is behind the bucket still needs the marks of older steps.
        let on_disk = self.context.ask(|plan| plan.oldest_open_on_disk()).unwrap_or(0);
        let needed = if self.context.is_bucket_only() { step } else { step.min(on_disk) };
        let forgotten = decisions
            .forget_sent_before(step)
            .and_then(|()| decisions.retention.forget_marks_before(needed))
            // Without a disk tier, nothing else deletes the decisions about steps in RAM.
            .and_then(|()| {
                if self.context.is_bucket_only() { decisions.forget_before(step) } else { Ok(()) }
            });
        if let Err(e) = forgotten {
            tracing::info!(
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
