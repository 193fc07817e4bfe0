//! The automatic schedule: which steps are saved, and which tiers each one goes to.
//!
//! The leader measures and chooses an interval for each tier (`intervals`). Every few seconds, at a step that
//! all ranks know, each rank proposes a plan by its own clock (`planner`). The first proposal counts
//! (`cluster::decisions::plans`), and the lanes apply it (`persist::promotion`).
//!
//! # Invariants
//!
//! - Ranks that call with the same steps save the same steps for the same tiers. Clocks and measurements only
//!   shape proposals, and no rank waits for another one.
//! - A rank that cannot read a plan warns, saves only the multiples of `keep_every`, and catches up later.
//!   A caller whose saves wait for other ranks must then agree with them in another way (`misses_plans`).
//! - The timers of the durable tiers continue across starts, so a job on short-lived machines makes progress.
//! - A step without a plan costs no request. Only the monotonic clock is used.
//! - A save that no plan has asked for goes to all tiers, and so does the newest one when the job closes.

mod intervals;
mod planner;
#[cfg(test)]
mod simulation;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use self::{
    intervals::Estimates,
    planner::{Planner, kept_in},
};
use super::{Checkpointer, Inner};
use crate::{
    catalog::timeline::experience::LostWork,
    cluster::decisions::plans::{Depth, Intervals, Plan},
    config::Config,
    error::{Error, ErrorKind, Result},
    persist::save::Save,
    session::{RunningAttempt, context::SessionContext},
    util::notify::locked,
};

/// How many stalls the estimate uses.
const STALLS_MAX: usize = 5;

/// The shortest time between two log lines about the schedule, except for a tier's first measurement.
const LOG_SECONDS: f64 = 600.0;

/// What the ranks use their plans for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    SavesAndStop,
    /// `every` is a number.
    Stop,
}

/// The warnings that a start logs only once.
#[derive(Default)]
struct Warned {
    of_missed_saves: bool,
    of_late_plan: bool,
    of_limit: bool,
}

/// The schedule of one start on one rank. Times are seconds since `began`.
pub(super) struct AutoSchedule {
    began: Duration,
    /// With the run's retention.
    config: Arc<Config>,
    purpose: Purpose,
    planner: Planner,
    estimates: Estimates,
    /// By tier: the counters of bytes and nanoseconds after the last copy.
    counted: [(u64, u64); 3],
    /// The last plan that has asked for a save.
    due: Option<(u64, Depth)>,
    /// The newest save.
    saved: Option<(u64, Depth)>,
    /// This process was asked to stop; and the step after which all ranks do.
    is_asked_to_stop: bool,
    last_step: Option<u64>,
    /// Set after a plan could not be read.
    retry_at: Option<f64>,
    warned: Warned,
    /// The lost work when the leader last sent its intervals.
    shared_lost_work: LostWork,
    /// The time, the intervals and the number of known failures of the last log line.
    logged: Option<(f64, Intervals, u32)>,
}

fn differ(a: &Intervals, b: &Intervals, factor: f64) -> bool {
    a.iter().zip(b).any(|(a, b)| a.max(*b) > factor * a.min(*b))
}

impl AutoSchedule {
    /// `resumed`: the step of the checkpoint, and the size of this rank's shard.
    pub(super) fn new(config: Config, began: Duration, resumed: Option<(u64, u64)>) -> Self {
        Self {
            began,
            config: config.into(),
            purpose: Purpose::SavesAndStop,
            planner: Planner::new(resumed.map(|it| it.0)),
            estimates: Estimates { bytes: resumed.map_or(0, |it| it.1), ..Estimates::default() },
            counted: Default::default(),
            due: None,
            saved: None,
            is_asked_to_stop: false,
            last_step: None,
            retry_at: None,
            warned: Warned::default(),
            shared_lost_work: LostWork::default(),
            logged: None,
        }
    }

    fn now(&self, context: &SessionContext) -> f64 {
        context.clock.monotonic().saturating_sub(self.began).as_secs_f64()
    }

    /// For the leader: chooses the intervals. Returns them if the other ranks need an update.
    fn choose(&mut self, context: &SessionContext, now: f64) -> Option<Intervals> {
        let config = &context.config;
        let sums = &context.event_log.counters;
        // The answer to the first plan brings the earlier starts.
        if !config.leads() || self.planner.number == 0 {
            return None;
        }
        let counters = [
            (&sums.peer_bytes, &sums.peer_ns, config.replicas.unwrap_or(1)),
            (&sums.disk_bytes, &sums.disk_ns, 1),
            (&sums.object_bytes, &sums.object_ns, 1),
        ];
        let mut has_news = false;
        for (tier, (bytes, ns, copies)) in counters.into_iter().enumerate() {
            let new = (bytes.load(Ordering::Relaxed), ns.load(Ordering::Relaxed));
            let old = self.counted[tier];
            if new.0 > old.0 && new.1 > old.1 {
                has_news |= old.0 == 0;
                let per_byte = (new.1 - old.1) as f64 / 1e9 / (new.0 - old.0) as f64;
                self.estimates.copies[tier] =
                    per_byte * self.estimates.bytes as f64 * f64::from(copies);
                self.counted[tier] = new;
            }
        }
        let steady = self.estimates.steady(config, now);
        // On a new node, the earlier starts arrive from the bucket a few seconds later.
        let failures = self.estimates.earlier.failures[0];
        if self.logged.is_none_or(|(at, old, known)| {
            let factor = if has_news { 1.25 } else { 2.0 };
            failures > known
                || ((has_news || now > at + LOG_SECONDS) && differ(&old, &steady, factor))
        }) {
            self.logged = Some((now, steady, failures));
            context.event_log.info("schedule", None, self.estimates.explain(config, now));
        }
        if !self.warned.of_limit
            && let Some(text) = self.estimates.limit_warning(config, now)
        {
            self.warned.of_limit = true;
            context.event_log.warn("schedule_limited", None, text);
        }
        let new = self.estimates.current(config, now);
        let has_changed = self.planner.intervals.is_none_or(|old| differ(&old, &new, 1.05))
            || self.shared_lost_work != self.planner.lost_work;
        self.shared_lost_work = self.planner.lost_work;
        (has_changed || self.retry_at.is_some()).then(|| *self.planner.intervals.insert(new))
    }

    /// Reads or makes the plans up to `step`. Without `may_save`, this rank proposes no save.
    fn advance(&mut self, inner: &Inner, step: u64, may_save: bool) -> Result<()> {
        let context = inner.context();
        let config = &*self.config.clone();
        let now = self.now(context);
        let is_after_outage = self.retry_at.is_some();
        while self.planner.needs_plan(config, step, now) && self.retry_at.is_none_or(|at| now >= at)
        {
            inner.owner.check_open(false)?;
            let Some(running) = inner.owner.running_attempt() else { break };
            let intervals = may_save.then(|| self.choose(context, now)).flatten();
            let mut proposal = if self.purpose == Purpose::SavesAndStop {
                self.planner.propose(config, step, now)
            } else {
                self.planner.propose_no_save(config, step, now)
            };
            proposal.save.take_if(|_| !may_save || self.saved.is_some_and(|it| it.0 >= step));
            proposal.stops = self.is_asked_to_stop;
            match running.plan(proposal, intervals) {
                Ok(reply) => {
                    self.retry_at = None;
                    self.estimates.earlier = reply.experience;
                    self.estimates.has_spare_memory = reply.has_spare_memory;
                    self.planner.intervals = reply.intervals.or(self.planner.intervals);
                    self.planner.lost_work = reply.lost_work.unwrap_or(self.planner.lost_work);
                    let plan = reply.plan;
                    if !is_after_outage {
                        self.warn_if_behind(context, &plan, step);
                    }
                    self.follow(context, &*running, &plan, (step, now));
                }
                Err(e) if e.kind() == ErrorKind::Fenced => return Err(e),
                Err(e) => self.postpone(context, &e, (step, now)),
            }
            if step == u64::MAX {
                break; // No plan can name a later step.
            }
        }
        let warns = config.leads() && self.purpose == Purpose::SavesAndStop;
        if warns && !self.warned.of_late_plan && self.planner.is_late(step, now) {
            self.warned.of_late_plan = true;
            let text = format!(
                "every=\"auto\": steps have become much slower, and the ranks have agreed to decide \
                 next at step {}. Until then they neither save automatically nor stop on request. If \
                 the script calls step() for batches that it only skips, remove those calls",
                self.planner.next
            );
            context.event_log.warn("schedule_late", Some(step), text);
        }
        Ok(())
    }

    fn has_missed(&self, plan: &Plan, step: u64) -> bool {
        plan.step < step && plan.save.is_some() && self.saved.is_none_or(|it| it.0 < plan.step)
    }

    fn warn_if_behind(&mut self, context: &SessionContext, plan: &Plan, step: u64) {
        let is_behind = self.has_missed(plan, step) || plan.number > self.planner.number;
        if is_behind && !self.warned.of_missed_saves && self.purpose == Purpose::SavesAndStop {
            let text = format!(
                "every=\"auto\": this rank is at step {step} and has missed saves of the other ranks, whose \
                 schedule is at step {}: call step() with the same numbers on all ranks",
                plan.step
            );
            context.event_log.warn("schedule_missed", Some(step), text);
        }
        self.warned.of_missed_saves |= is_behind;
    }

    fn follow(
        &mut self,
        context: &SessionContext,
        running: &dyn RunningAttempt,
        plan: &Plan,
        (step, now): (u64, f64),
    ) {
        if self.has_missed(plan, step) && context.config.saves() {
            running.give_up(&[plan.step]);
        }
        if plan.step > step {
            (self.planner.number, self.planner.next) = (plan.number, plan.step);
            return;
        }
        self.planner.follow(plan, now);
        self.due = plan.save.map(|depth| (plan.step, depth)).or(self.due);
        if plan.stops && self.last_step.is_none() {
            self.last_step = Some(plan.step);
            running.stop_after(plan.step);
            let text = format!("the job was asked to stop: it ends after step {}", plan.step);
            context.event_log.info("stopping", Some(plan.step), text);
        }
    }

    /// Tries again later, so that requests that fail take at most a fifth of the time.
    fn postpone(&mut self, context: &SessionContext, error: &Error, (step, asked): (u64, f64)) {
        let now = self.now(context);
        let is_first = self.retry_at.replace(now + (4.0 * (now - asked)).max(1.0)).is_none();
        if is_first && self.purpose == Purpose::SavesAndStop {
            let text = format!(
                "every=\"auto\": could not read the schedule, so training continues without automatic \
                 saves until that works again: {}",
                error.chain()
            );
            context.event_log.error("schedule_unknown", Some(step), text);
        }
    }
}

impl Checkpointer {
    /// Whether the automatic schedule saves `step`. All ranks call this after each step, and then save if it
    /// is true. `bytes_per_day_max` has the user's limits for this rank's writes to disk and to the bucket.
    /// `disk_every` and the bucket's `every` must be 1.
    ///
    /// # Errors
    /// The handle is closed or was taken over.
    pub fn auto_is_due(&self, step: u64, bytes_per_day_max: [Option<u64>; 2]) -> Result<bool> {
        self.inner.context().check_pid()?;
        if locked(&self.inner.auto).is_none() {
            self.running_attempt()?;
        }
        let Some(auto) = &mut *locked(&self.inner.auto) else { return Ok(false) };
        auto.estimates.bytes_per_day_max = bytes_per_day_max;
        auto.advance(&self.inner, step, true)?;
        let is_due =
            auto.due.is_some_and(|it| it.0 == step) || kept_in(&auto.config, step).is_some();
        Ok(is_due && auto.saved.is_none_or(|it| it.0 < step))
    }

    /// Whether the ranks make a plan at `step`. A caller that has only queued its steps on a device should
    /// then wait for them, because the plan depends on their speed.
    #[must_use]
    pub fn plans_at(&self, step: u64) -> bool {
        let context = self.inner.context();
        let is_due =
            |auto: &AutoSchedule| auto.planner.needs_plan(&context.config, step, auto.now(context));
        context.is_ours() && locked(&self.inner.auto).as_ref().is_some_and(is_due)
    }

    /// Whether this rank could not read the last plan, so that other ranks may save or stop without it.
    #[must_use]
    pub fn misses_plans(&self) -> bool {
        let misses = |it: &AutoSchedule| it.retry_at.is_some();
        self.inner.context().is_ours() && locked(&self.inner.auto).as_ref().is_some_and(misses)
    }

    /// For a caller with its own schedule: keeps `step` out of the last tier, unless it is promoted. All
    /// ranks call this before they save the step. `number` counts these calls.
    ///
    /// # Errors
    /// The decision could not be recorded.
    pub fn skip_last_tier(&self, number: u64, step: u64) -> Result<()> {
        let has_both = self.config().bucket.is_some() && !self.config().is_bucket_only();
        let save = Some(if has_both { Depth::Disk } else { Depth::Ram });
        let proposal = Plan { number, step, save, stops: false, next: step.saturating_add(1) };
        self.running_attempt()?.plan(proposal, None).map(drop)
    }

    /// As [`stop_requested`](Self::stop_requested). Several ranks stop at one of the next two plans.
    #[must_use]
    pub fn auto_stop_requested(&self, step: u64, asked: bool) -> bool {
        if self.config().is_lone() || !self.inner.context().is_ours() {
            return self.stop_requested(step, 1, asked);
        }
        let Some(auto) = &mut *locked(&self.inner.auto) else { return false };
        auto.is_asked_to_stop = asked;
        let _ = auto.advance(&self.inner, step, false); // The next save raises it.
        auto.last_step.is_some()
    }

    /// The same for a fixed schedule, if the caller can save any step.
    #[must_use]
    pub fn stop_requested_soon(&self, step: u64, asked: bool) -> bool {
        if self.inner.context().is_ours()
            && let Some(auto) = &mut *locked(&self.inner.auto)
        {
            auto.purpose = Purpose::Stop;
        }
        self.auto_stop_requested(step, asked)
    }
}

impl Inner {
    /// Called after each save, which has blocked training since `since`.
    pub(super) fn auto_was_saved(&self, save: &Save, since: Duration) {
        let context = self.context();
        let step = save.step();
        let bytes = locked(&self.layout).as_ref().map(|layout| layout.len);
        let Some(auto) = &mut *locked(&self.auto) else { return };
        if auto.saved.is_some_and(|it| it.0 >= step) || save.progress().skipped.is_some() {
            return;
        }
        // A plan that this rank could not read may keep the step in RAM.
        let may_be_planned = auto.retry_at.is_some() && auto.purpose == Purpose::SavesAndStop;
        let otherwise = if may_be_planned { Depth::Ram } else { Depth::Bucket };
        let depth = auto.due.filter(|it| it.0 == step).map_or(otherwise, |it| it.1);
        auto.saved = Some((step, depth));
        auto.planner.was_saved(step, depth, auto.now(context));
        auto.estimates.bytes = bytes.unwrap_or(auto.estimates.bytes);
        auto.estimates.stalls.truncate(STALLS_MAX - 1);
        auto.estimates
            .stalls
            .insert(0, context.clock.monotonic().saturating_sub(since).as_secs_f64());
    }

    /// Training has waited for the overlapped copy of the last save since `since`.
    pub(super) fn auto_has_waited(&self, since: Duration) {
        if let Some(stall) =
            locked(&self.auto).as_mut().and_then(|it| it.estimates.stalls.first_mut())
        {
            *stall += self.context().clock.monotonic().saturating_sub(since).as_secs_f64();
        }
    }

    /// Sends the newest save to the tiers that its plan has left out, unless `only` names another step.
    pub(super) fn promote(&self, only: Option<u64>) {
        let Some(auto) = &mut *locked(&self.auto) else { return };
        let is_meant =
            |it: &(u64, Depth)| it.1 < Depth::Bucket && only.is_none_or(|step| step == it.0);
        let Some((step, _)) = auto.saved.filter(is_meant) else { return };
        auto.saved = Some((step, Depth::Bucket));
        if let Some(Err(e)) = self.owner.running_attempt().map(|it| it.promote(step)) {
            let text = format!("step {step} may not reach the disk or the bucket: {}", e.chain());
            self.context().event_log.warn("not_kept", Some(step), text);
        }
    }
}
