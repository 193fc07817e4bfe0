//! What all parts of one `Persister` share: settings, tiers and services, the ledger, and whether
//! this start of the job still runs.
//!
//! Owns no shard (`persist::shards`) and no step that is being copied (the lanes).

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{
    awaited::AwaitedUploads,
    earlier::EarlierSteps,
    kept::{KeptSteps, Reason},
    ledger::{Event, LockedLedger, Schedule, SharedLedger, Source},
    locate::ShardSources,
    plan::Planner,
    turns::{Thread, Turns},
    waits::Waits,
};
use crate::{
    catalog::attempt::AttemptRecord,
    cluster::decisions::Cause,
    cluster::decisions::{Decisions, poll_interval},
    config::Config,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{Rank, Step},
    restore::priority::Resuming,
    tier::{Tier, disk::DiskTier},
    util::failed_saves::Stage,
    util::{
        clock::{Deadline, SharedClock},
        events::EventLog,
        file_server::FileServer,
        notify::{Notifier, locked},
    },
};

/// In a directory of several nodes, a rank that waits for others looks less often as time goes on: at least
/// this often.
const POLL_MAX: Duration = Duration::from_millis(500);
/// With agents, the progress of other ranks arrives as a message, so this interval only has to notice
/// deadlines.
const POLL_SPREAD: Duration = Duration::from_millis(100);
/// How often a thread checks for work while nothing is being copied.
pub(super) const IDLE: Duration = Duration::from_secs(1);

/// The settings, tiers and services of one `Persister`.
pub(crate) struct PersistContext {
    /// With the run's retention ([`Config::in_force`]).
    pub(crate) config: Config,
    pub(crate) record: AttemptRecord,
    pub(crate) ram: Arc<dyn Tier>,
    /// [`Config::ram_dir`], which asks the disk each time.
    pub(crate) ram_dir: PathBuf,
    pub(crate) disk: Arc<dyn Tier>,
    /// The same without its wrappers, to ask how much room is left.
    pub(crate) disk_limits: Arc<DiskTier>,
    pub(crate) file_server: Arc<FileServer>,
    pub(crate) decisions: Decisions,
    pub(crate) event_log: EventLog,
    pub(crate) clock: SharedClock,
    pub(crate) notifier: Arc<Notifier>,
    /// This is the trainer's own process, not an agent.
    pub(crate) is_embedded: bool,
    pub(crate) ledger: SharedLedger,
    pub(crate) awaited: AwaitedUploads,
    pub(crate) kept: KeptSteps,
    pub(crate) earlier: EarlierSteps,
    pub(crate) sources: ShardSources,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) resuming: Resuming,
    /// By `RankProgress`.
    pub(crate) extensions: Mutex<[Option<Extension>; 4]>,
    pub(crate) waits: Mutex<Waits>,
    pub(crate) turns: Turns,
}

/// The deadline of a lane's step, after so many heartbeats were seen (`activity`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extension {
    pub(super) step: u64,
    pub(super) heartbeats: usize,
    pub(super) deadline: Deadline,
}

/// Whether a `Persister` still works, and what ended it.
#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    stopped: AtomicBool,
    /// Stopped because another owner continues the same start. Errors from then on do not make a step fail.
    handed_over: AtomicBool,
    /// A newer start of the job has been recorded, so this one writes nothing more.
    pub(super) fenced_by: OnceLock<FencedBy>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FencedBy {
    /// By the processes of this start. Another rank has recorded it first.
    Rollback,
    OtherJob,
}

impl Lifecycle {
    pub(super) fn stop(&self, hands_over: bool) {
        // Whoever sees that this has stopped also sees why.
        self.handed_over.fetch_or(hands_over, Ordering::AcqRel);
        self.stopped.store(true, Ordering::Release);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    pub(super) fn is_handed_over(&self) -> bool {
        self.handed_over.load(Ordering::Acquire)
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.fenced_by.get().is_some()
    }

    pub(super) fn is_fenced_by_us(&self) -> bool {
        self.fenced_by.get() == Some(&FencedBy::Rollback)
    }

    /// True if the checkpointer was closed, or a new start was begun, without waiting for the disk. Then a
    /// step that was not written did not fail.
    pub(super) fn has_ended(&self) -> bool {
        self.is_stopped() || self.is_fenced_by_us()
    }

    /// Fails once a newer start was seen.
    pub(super) fn check_fence(&self) -> Result<()> {
        let fenced = |_| Error::Fenced { why: "a newer start of this run has begun".into() };
        self.fenced_by.get().map(fenced).map_or(Ok(()), Err)
    }

    /// Fails once the `Persister` was stopped. A copy that is under way ends with this error.
    pub(super) fn check(&self) -> Result<()> {
        if self.is_stopped() {
            return Err(Error::Fenced {
                why: "this process has already closed or restarted the run".into(),
            });
        }
        Ok(())
    }
}

/// What one turn of a background thread found.
pub(super) enum Turn {
    /// Something changed, so the next turn follows at once.
    Moved,
    /// Other ranks have to do something first.
    Waits,
    /// There is nothing to copy.
    Idle,
}

impl Turn {
    pub(super) fn after(has_moved: bool, awaits_others: bool) -> Self {
        if has_moved {
            Self::Moved
        } else if awaits_others {
            Self::Waits
        } else {
            Self::Idle
        }
    }
}

impl PersistContext {
    /// The cause to record for all ranks if `error` of this rank fails `step`.
    pub(super) fn blame(&self, stage: Stage, step: u64, error: &Error) -> Cause {
        locked(&self.event_log.failures).note_own(stage, step);
        Cause::of_error(Rank(self.config.rank), error)
    }

    /// Takes turns until the `Persister` is stopped. An error that persists is reported once, not at every
    /// turn.
    pub(super) fn run(
        &self,
        thread: Thread,
        report: impl Fn(String),
        turn: impl Fn() -> Result<Turn>,
    ) {
        let mut reported = None::<String>;
        let mut waited = Duration::ZERO;
        loop {
            let seen = self.notifier.seen();
            if self.lifecycle.is_stopped() {
                return;
            }
            let version = self.turns.version(seen);
            let found = turn();
            match found {
                Ok(Turn::Moved) => self.turns.record_move(),
                Ok(Turn::Idle) => self.turns.record_idle(thread, version),
                Ok(Turn::Waits) | Err(_) => {}
            }
            if found.is_ok() {
                reported = None;
            }
            if !matches!(found, Ok(Turn::Waits)) {
                waited = Duration::ZERO;
            }
            let pause = match found {
                Ok(Turn::Moved) => continue,
                Ok(Turn::Waits) if self.decisions.is_spread() => POLL_SPREAD,
                Ok(Turn::Waits) if self.decisions.topology.spans_nodes() => {
                    (waited / 8).min(POLL_MAX).max(poll_interval(&self.config))
                }
                Ok(Turn::Waits) => poll_interval(&self.config),
                Ok(Turn::Idle) => IDLE,
                Err(_) if self.lifecycle.is_stopped() => return,
                Err(e) => {
                    let text = e.chain();
                    if reported.as_deref() != Some(&text) {
                        report(text.clone());
                        reported = Some(text);
                    }
                    IDLE
                }
            };
            self.notifier.wait(seen, pause);
            waited = if self.notifier.seen() == seen { waited + pause } else { Duration::ZERO };
        }
    }

    /// Called at each save: finds out whether other nodes use the run's directory.
    pub(super) fn look_for_other_nodes(&self) -> Result<()> {
        if self.decisions.topology.look_for_other_nodes()? {
            self.disk.set_shared();
        }
        Ok(())
    }

    /// Locks the ledger. Take no other lock meanwhile, and call no other method of this type.
    pub(super) fn ledger(&self) -> LockedLedger<'_> {
        self.ledger.lock()
    }

    pub(super) fn apply(&self, event: Event) {
        self.ledger().apply(event);
    }

    /// Asks the planner, while the ledger is locked.
    pub(super) fn ask<T>(&self, question: impl FnOnce(Planner<'_>) -> T) -> T {
        question(self.ledger().plan())
    }

    /// What a stop or a drain has added to the schedules so far.
    pub(super) fn schedule(&self) -> Schedule {
        self.ledger().schedule
    }

    /// Records that an upload could read `step`. Returns whether the bucket is owed it.
    pub(super) fn note_readable(&self, step: u64, source: Source) -> bool {
        let mut ledger = self.ledger();
        ledger.apply(Event::Readable(step, source));
        let is_owed = ledger.plan().is_wanted_in_bucket(step, source);
        drop(ledger);
        if is_owed {
            self.notifier.notify();
        }
        is_owed
    }

    /// The checkpoints that must stay on disk for their upload or, without a disk, in RAM.
    pub(super) fn owed_to_bucket(&self) -> Vec<CheckpointKey> {
        let steps = self.ask(|plan| plan.owed());
        steps.into_iter().map(|step| self.key_of(step)).collect()
    }

    /// The other ranks that save.
    pub(super) fn others(&self) -> Vec<u32> {
        let own = self.config.rank;
        self.config.savers.iter().copied().filter(|rank| *rank != own).collect()
    }

    /// True for the step that this start resumed from.
    pub(super) fn is_parent(&self, step: u64) -> bool {
        self.record.parent.is_some_and(|parent| parent.step == step)
    }

    /// True for checkpoints of this start.
    pub(super) fn is_own(&self, key: &CheckpointKey) -> bool {
        key.attempt.is(&self.record.attempt)
    }

    pub(super) fn key_of(&self, step: u64) -> CheckpointKey {
        match self.record.parent.filter(|parent| parent.step == step) {
            Some(parent) => parent.key(),
            None => match self.in_backlog(step) {
                Some(earlier) => earlier.key,
                None => CheckpointKey::new(Step(step), &self.record.attempt),
            },
        }
    }

    /// True if the run has no disk tier, so that steps go to the bucket from RAM.
    pub(super) fn is_bucket_only(&self) -> bool {
        self.config.is_bucket_only()
    }

    /// Whether this rank keeps the records on its disk and deletes there. With agents, each node may have a
    /// disk of its own. Otherwise the leader does that for all.
    pub(super) fn manages_disk(&self) -> bool {
        self.config.leads() || self.decisions.is_spread()
    }

    /// Called when a save asks for the slot of a kept step; true while the save has to wait.
    pub(super) fn holds_slot(&self, step: u64) -> bool {
        self.counted(self.kept.asked_for(step, self.clock.monotonic())) < self.config.slot_wait / 2
    }

    /// The part of `waited` that counts against `slot_wait`.
    pub(super) fn counted(&self, waited: Duration) -> Duration {
        if self.config.extends_slot_wait() {
            waited.min(self.event_log.idle_for(&*self.clock))
        } else {
            waited
        }
    }

    /// Warns that a kept step does not reach a tier. `what` goes on after "but".
    pub(super) fn warn_not_kept(&self, step: u64, reason: Reason, what: &str) {
        if self.config.leads() {
            let text = format!("step {step} {}, but {what}", reason.in_words());
            self.event_log.warn("not_kept", Some(step), text);
        }
    }

    /// Warns of a failed deletion, unless the last one in this tier has failed too.
    pub(super) fn report_deletion(&self, has_failed: &mut bool, failure: Option<Error>) {
        if let (false, Some(e)) = (std::mem::replace(has_failed, failure.is_some()), failure) {
            let text = format!("could not delete an old checkpoint, which stays: {}", e.chain());
            self.event_log.warn("not_deleted", None, text);
        }
    }
}
