//! Ends a job that was asked to stop: all ranks stop after the same recorded step.
//!
//! A rank that was asked proposes a step. The first proposal counts for all ranks, and no rank waits for
//! another. Ranks check for a proposal when they enter a new period of `every` steps, so all check at the
//! same steps. The proposed step is the beginning of the period after the next one. By then, every rank
//! that is less than a period apart has checked.
//!
//! This module does not own what asks for the stop (a signal, in Python), nor the save of the last step.
//!
//! # Invariants
//!
//! - Ranks that are less than a period apart stop after the same step.
//! - The training gets no error from here. If the directory does not answer, that is reported once, and the
//!   directory is read again in the next period.
//! - A rank that learns of the step too late stops at once, and reports both steps.
//! - A stop belongs to one start of the job. The next start begins without it.

use super::Checkpointer;
use crate::{
    error::{Error, Result},
    ids::AttemptRef,
    util::{events::EventLog, notify::locked},
};

/// What one rank knows about the stop.
#[derive(Debug, Default)]
pub(super) struct Stopping {
    /// The start of the job that the other fields are about.
    attempt: Option<AttemptRef>,
    /// The step of the previous call.
    before: Option<u64>,
    /// The last period in which this rank checked for a proposal.
    looked: Option<u64>,
    /// All ranks stop after this step.
    last: Option<u64>,
    /// Set after it was reported that the directory does not answer. True: this rank had been
    /// asked to stop by then.
    silent: Option<bool>,
}

impl Checkpointer {
    /// Whether the job stops after `step`, the newest one that this rank has completed. Call this after
    /// each step. `asked` says whether this process was asked to stop.
    ///
    /// A job with a single rank stops at once. In a job with several, a rank that was asked proposes a step
    /// that is a multiple of `every`, and from that step on the answer is true on every rank. Before the
    /// start of the job is recorded, the answer is false, because there is nobody to agree with.
    ///
    /// From the last step on, steps go to disk whatever `disk_every` says.
    #[must_use]
    pub fn stop_requested(&self, step: u64, every: u64, asked: bool) -> bool {
        let inner = &self.inner;
        let context = inner.context();
        if !context.is_ours() {
            return false;
        }
        let lone = context.config.is_lone();
        let Some(running) = inner.owner.running_attempt() else { return lone && asked };
        let attempt = running.record().attempt;
        if lone {
            if asked {
                running.stop_after(step);
            }
            return asked;
        }
        let mut known = locked(&inner.stopping);
        if known.attempt != Some(attempt) {
            *known = Stopping { attempt: Some(attempt), ..Stopping::default() };
        }
        let stops =
            known.ask(&|proposal| running.stop(proposal), &context.event_log, step, every, asked);
        if let Some(last) = known.last {
            running.stop_after(last);
        }
        stops
    }

    /// Whether the last check of [`stop_requested`](Self::stop_requested) has failed, so that other ranks may
    /// stop without this one.
    #[must_use]
    pub fn may_miss_stop(&self) -> bool {
        self.inner.context().is_ours() && locked(&self.inner.stopping).silent.is_some()
    }

    /// A name for the running attempt, which is the same on all ranks and differs between runs.
    #[must_use]
    pub fn attempt_name(&self) -> Option<String> {
        if !self.inner.context().is_ours() {
            return None;
        }
        let running = self.inner.owner.running_attempt()?;
        let record = running.record();
        Some(format!("{}-{}-{}", record.run_id, record.attempt.number, record.attempt.id))
    }

    /// Sends `step`, the last one, to every tier whatever the schedules say. All ranks must call this.
    pub fn end_with(&self, step: u64) {
        self.inner.owner.running_attempt().inspect(|running| running.stop_after(step));
    }

    /// The same for a rank whose script has failed. The agents of the other ranks follow by themselves.
    ///
    /// # Errors
    /// This node's agent, or that of rank 0, did not answer.
    pub fn promote(&self, step: u64) -> Result<()> {
        let running = self.inner.owner.running_attempt();
        running.map_or(Ok(()), |it| it.promote(step))
    }
}

impl Checkpointer {
    /// Whether all ranks save `step`, which is due by the clock. The first rank that asks decides, by
    /// its `proposal`. Before the start of the job is recorded, the answer is `proposal`, because there is
    /// nobody to agree with.
    ///
    /// # Errors
    /// The directory, or the agent, did not answer.
    pub fn is_due(&self, step: u64, proposal: bool) -> Result<bool> {
        self.inner.context().check_pid()?;
        match self.inner.owner.running_attempt() {
            Some(running) if !self.config().is_lone() => running.is_due(step, proposal),
            _ => Ok(proposal),
        }
    }
}

/// Returns the recorded step after which the job stops. If there is none, records the argument.
type ProposeStop<'a> = &'a dyn Fn(Option<u64>) -> Result<Option<u64>>;

impl Stopping {
    fn ask(
        &mut self,
        stop: ProposeStop<'_>,
        event_log: &EventLog,
        step: u64,
        every: u64,
        asked: bool,
    ) -> bool {
        let before = self.before.replace(step);
        let period = step / every.max(1);
        if self.last.is_none() && self.looked != Some(period) {
            self.looked = Some(period);
            let proposal = asked.then(|| period.saturating_add(2).saturating_mul(every.max(1)));
            self.learn(stop(proposal), event_log, (before, step), asked);
        }
        self.last.is_some_and(|last| step >= last)
    }

    /// `before` and `step` are the steps of the previous call and of this one.
    fn learn(
        &mut self,
        answer: Result<Option<u64>>,
        event_log: &EventLog,
        (before, step): (Option<u64>, u64),
        asked: bool,
    ) {
        match answer {
            Ok(last) => {
                self.last = last;
                self.silent = None;
                let Some(last) = last else { return };
                if before.map_or(step > last, |before| before >= last) {
                    let text = format!(
                        "the job stops after step {last}; this rank learned that too late and \
                         stops after step {step}"
                    );
                    event_log.info("stopping_late", Some(last), text);
                } else {
                    let text = format!("the job was asked to stop: it ends after step {last}");
                    event_log.info("stopping", Some(last), text);
                }
            }
            Err(e) if self.silent.is_none_or(|reported| asked && !reported) => {
                self.silent = Some(asked);
                self.report_silent(&e, event_log, step, asked);
            }
            Err(_) => {}
        }
    }

    fn report_silent(&self, error: &Error, event_log: &EventLog, step: u64, asked: bool) {
        let why = error.chain();
        if asked {
            let text = format!(
                "this process was asked to stop, but cannot notify the other ranks: {why}; \
                 training continues, and tierkeep notifies them once the run's directory is \
                 accessible"
            );
            event_log.error("stop_unknown", Some(step), text);
        } else {
            let text = format!(
                "could not find out whether the job was asked to stop: {why}; training continues"
            );
            event_log.warn("stop_unknown", Some(step), text);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use proptest::prelude::*;

    use super::*;
    use crate::{cluster::decisions::Decisions, ids::Id};

    fn attempt(number: u32) -> AttemptRef {
        AttemptRef { number, id: Id([7; 16]) }
    }

    struct Rank {
        decisions: Decisions,
        event_log: EventLog,
        stopping: Stopping,
        step: u64,
        /// The step after which this rank stopped.
        stopped: Option<u64>,
    }

    impl Rank {
        fn new(shared: &Path) -> Self {
            Self {
                decisions: Decisions::new(shared, &attempt(1), false),
                event_log: EventLog::default(),
                stopping: Stopping::default(),
                step: 0,
                stopped: None,
            }
        }

        fn ask(&mut self, step: u64, every: u64, asked: bool) -> bool {
            self.step = step;
            let stop = |proposal| self.decisions.stop(proposal);
            let stops = self.stopping.ask(&stop, &self.event_log, step, every, asked);
            if stops {
                self.stopped.get_or_insert(step);
            }
            stops
        }

        fn logged(&self) -> Vec<String> {
            std::iter::from_fn(|| self.event_log.next(Duration::ZERO).ok().flatten())
                .map(|e| format!("{}: {}", e.kind, e.text))
                .collect()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

        #[test]
        fn ranks_less_than_one_save_interval_apart_stop_at_the_same_step(
            every in 1_u64..5,
            stride in 1_u64..8,
            asked in prop::collection::vec((0_usize..3, 0_u64..40), 1..4),
            order in prop::collection::vec(0_usize..3, 400),
            dies in prop::option::of(0_usize..3),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let mut ranks: Vec<Rank> = (0..3).map(|_| Rank::new(dir.path())).collect();
            let mut proposed = false;
            for turn in order.into_iter().chain((0..600).map(|n| n % 3)) {
                // Each step has a collective operation, so no rank is more than one step ahead.
                let slowest = ranks.iter().filter(|r| r.stopped.is_none()).map(|r| r.step).min();
                let Some(slowest) = slowest else { break };
                let rank = &mut ranks[turn];
                if rank.stopped.is_some() || rank.step > slowest {
                    continue;
                }
                let step = rank.step + stride;
                let notifier = asked.iter().any(|(r, at)| *r == turn && step >= at * stride);
                rank.ask(step, every, notifier);
                proposed |= rank.stopping.last.is_some();
                if proposed && dies == Some(turn) {
                    rank.stopped = Some(u64::MAX); // This rank is killed, whoever made the proposal.
                }
            }
            let last: Vec<u64> = ranks.iter().filter_map(|r| r.stopped).collect();
            prop_assert_eq!(last.len(), 3);
            let alive: Vec<u64> = last.into_iter().filter(|s| *s < u64::MAX).collect();
            prop_assert!(alive.iter().all(|s| *s == alive[0]), "{alive:?}");
            // If the loop calls at every due step, the job stops after a due step.
            prop_assert!(!every.is_multiple_of(stride) || alive[0].is_multiple_of(every));
            for rank in &ranks {
                prop_assert!(rank.logged().iter().all(|e| e.starts_with("stopping: ")));
            }
        }
    }

    #[test]
    fn ranks_asked_to_stop_agree_on_one_final_step_at_least_two_saves_ahead() {
        let dir = tempfile::tempdir().unwrap();
        let mut ranks = [Rank::new(dir.path()), Rank::new(dir.path())];
        for step in 1..=10 {
            assert!(!ranks[0].ask(step, 10, false) && !ranks[1].ask(step, 10, false));
        }
        // Between two due steps, nothing is checked and nothing is proposed.
        assert!(!ranks[1].ask(15, 10, true) && ranks[1].stopping.last.is_none());
        assert!(!ranks[1].ask(20, 10, true));
        assert_eq!(ranks[1].stopping.last, Some(40));
        // The other rank was asked too, and calls one step later.
        assert!(!ranks[0].ask(21, 10, true));
        assert_eq!(ranks[0].stopping.last, Some(40));
        for rank in &mut ranks {
            assert!(!rank.ask(39, 10, true) && rank.ask(40, 10, true) && rank.ask(41, 10, true));
            assert_eq!(
                rank.logged(),
                ["stopping: the job was asked to stop: it ends after step 40"]
            );
        }
    }

    #[test]
    fn rank_past_the_agreed_stop_step_stops_at_once_and_logs_both_steps() {
        let dir = tempfile::tempdir().unwrap();
        let mut ranks = [Rank::new(dir.path()), Rank::new(dir.path())];
        (1..=57).for_each(|step| assert!(!ranks[0].ask(step, 10, false)));
        assert!(!ranks[1].ask(10, 10, true));
        (58..60).for_each(|step| assert!(!ranks[0].ask(step, 10, false)));
        assert!(ranks[0].ask(60, 10, false));
        assert_eq!(
            ranks[0].logged(),
            [
                "stopping_late: the job stops after step 30; this rank learned that too late and stops \
                 after step 60"
            ]
        );
        assert!(ranks[1].ask(30, 10, true));
    }

    #[test]
    fn unavailable_directory_is_logged_once_and_retried() {
        let dir = tempfile::tempdir().unwrap();
        let shared = dir.path().join("run");
        std::fs::File::create(&shared).unwrap();
        let mut rank = Rank::new(&shared);
        (1..=5).for_each(|step| assert!(!rank.ask(step, 1, false)));
        let reported = rank.logged();
        assert!(
            reported.len() == 1
                && reported[0].starts_with("stop_unknown: could not find out whether"),
            "{reported:?}"
        );
        (6..=9).for_each(|step| assert!(!rank.ask(step, 1, true)));
        let reported = rank.logged();
        assert_eq!(reported.len(), 1, "{reported:?}");
        assert!(
            reported[0].contains("cannot notify the other ranks: could not record"),
            "{reported:?}"
        );
        std::fs::remove_file(&shared).unwrap();
        assert!(!rank.ask(10, 1, true) && !rank.ask(11, 1, true) && rank.ask(12, 1, true));
        assert_eq!(rank.logged(), ["stopping: the job was asked to stop: it ends after step 12"]);
    }

    #[test]
    fn stop_request_survives_cleanup_of_old_steps_but_not_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut rank = Rank::new(dir.path());
        assert!(!rank.ask(1, 1, true));
        rank.decisions.forget_before(u64::MAX).unwrap();
        assert_eq!(rank.decisions.stop(None).unwrap(), Some(3));
        let next = Decisions::new(dir.path(), &attempt(2), false);
        assert_eq!(next.stop(None).unwrap(), None);
        let lone = Decisions::new(dir.path(), &attempt(1), true);
        assert_eq!((lone.stop(None).unwrap(), lone.stop(Some(5)).unwrap()), (None, Some(5)));
    }

    #[test]
    fn malformed_stop_request_on_disk_is_logged_and_does_not_stop_the_job() {
        let dir = tempfile::tempdir().unwrap();
        let mut rank = Rank::new(dir.path());
        let decisions = dir.path().join("_decisions").join(attempt(1).dir());
        std::fs::create_dir_all(&decisions).unwrap();
        std::os::unix::fs::symlink("soon", decisions.join("stop")).unwrap();
        assert!(!rank.ask(1, 1, true));
        let reported = rank.logged();
        assert!(
            reported.len() == 1 && reported[0].contains("unexpected value \"soon\""),
            "{reported:?}"
        );
    }
}
