//! Decides when a job's own agent is done. Nothing here reads a file, a clock or the cluster: `job` gathers
//! the [`Facts`] of each round, and acts on the [`Life`] that follows from them.

use std::time::Duration;

/// Steps that are neither copied nor freed for this long are last copies, and stay in RAM.
const FREED_WITHIN: Duration = Duration::from_secs(15);

/// A node has left the job if others have trained without it for this long.
const LEFT_AFTER: Duration = Duration::from_secs(30);

/// A label reaches the other agents within this time.
const GOSSIP: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Training,
    /// This node has no trainers, but other nodes do, or the job may be restarted.
    Waiting,
    /// The job is over.
    Finishing,
    Done,
}

impl Phase {
    pub(super) fn label(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn of_label(label: &str) -> Option<Self> {
        let all = [Self::Training, Self::Waiting, Self::Finishing, Self::Done];
        all.into_iter().find(|phase| phase.label() == label)
    }

    pub(super) fn is_over(self) -> bool {
        matches!(self, Self::Finishing | Self::Done)
    }
}

/// What an agent finds in one round.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) now: Duration,
    /// A trainer uses this agent, or is about to.
    pub(super) is_training: bool,
    /// The last trainer has closed cleanly.
    pub(super) is_closed: bool,
    /// SIGTERM has come in this round, or another job needs the memory.
    pub(super) is_terminated: bool,
    /// A copy runs that can still end.
    pub(super) is_copying: bool,
    pub(super) holds_steps: bool,
    /// The phases of the other agents. `None`: one has announced none yet.
    pub(super) others: Vec<Option<Phase>>,
}

/// What an agent remembers from round to round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Life {
    pub(super) phase: Phase,
    /// Other nodes have trained without this one for some time.
    pub(super) has_left: bool,
    /// It is done, and no other agent needs it any more.
    pub(super) may_end: bool,
    is_terminated: bool,
    trained_at: Duration,
    belonged_at: Duration,
    worked_at: Duration,
    undone_at: Duration,
}

impl Life {
    pub(super) fn begin(now: Duration) -> Self {
        Self {
            phase: Phase::Training,
            has_left: false,
            may_end: false,
            is_terminated: false,
            trained_at: now,
            belonged_at: now,
            worked_at: now,
            undone_at: now,
        }
    }

    /// `idle` is how long the agent waits for a restart.
    pub(super) fn next(mut self, facts: &Facts, idle: Duration) -> Self {
        let now = facts.now;
        let others_train = facts.others.contains(&Some(Phase::Training));
        self.is_terminated |= facts.is_terminated;
        if facts.is_training {
            self.trained_at = now;
            // A signal for an earlier start does not end this one.
            self.is_terminated &= self.phase == Phase::Training;
        }
        if facts.is_training || !others_train {
            self.belonged_at = now;
        }
        self.has_left = now.saturating_sub(self.belonged_at) >= LEFT_AFTER;

        let has_waited = now.saturating_sub(self.trained_at) >= idle;
        // A node that has left the job waits for no restart after the others have finished.
        let others_finish = facts.others.iter().flatten().any(|phase| phase.is_over());
        let is_final = has_waited || facts.is_closed || self.is_terminated || others_finish;
        let is_alone = self.has_left && has_waited;
        let is_over = !facts.is_training && is_final && (!others_train || is_alone);
        if !is_over || facts.is_copying {
            self.worked_at = now;
        }
        let is_stuck = now.saturating_sub(self.worked_at) >= FREED_WITHIN;
        let has_work = facts.is_copying || (facts.holds_steps && !is_stuck);

        self.phase = if facts.is_training {
            Phase::Training
        } else if !is_over {
            Phase::Waiting
        } else if has_work {
            Phase::Finishing
        } else {
            Phase::Done
        };
        if self.phase != Phase::Done {
            self.undone_at = now;
        }
        let is_known = now.saturating_sub(self.undone_at) >= GOSSIP;
        let are_all_done = facts.others.iter().all(|phase| *phase == Some(Phase::Done));
        self.may_end = self.phase == Phase::Done && is_known && (is_alone || are_all_done);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(300);
    const SECOND: Duration = Duration::from_secs(1);

    /// All combinations of facts, with one other agent.
    fn all_facts() -> Vec<Facts> {
        let phases = ["training", "waiting", "finishing", "done", ""].map(Phase::of_label);
        let mut all = Vec::new();
        for other in phases {
            for bits in 0..32 {
                let has = |bit: u32| bits >> bit & 1 == 1;
                all.push(Facts {
                    now: Duration::ZERO,
                    is_training: has(0),
                    is_closed: has(1),
                    is_terminated: has(2),
                    is_copying: has(3),
                    holds_steps: has(4),
                    others: vec![other],
                });
            }
        }
        all
    }

    /// The life after `facts` have held for `seconds` from `start` on.
    fn after(mut life: Life, facts: &Facts, start: u32, seconds: u32) -> Life {
        let mut facts = facts.clone();
        for second in start..=start + seconds {
            facts.now = second * SECOND;
            life = life.next(&facts, IDLE);
        }
        life
    }

    #[test]
    fn agent_never_ends_under_a_trainer_or_a_copy_and_always_ends_after_them() {
        let over = Facts { holds_steps: true, others: vec![Some(Phase::Done)], ..Facts::default() };
        for earlier in all_facts() {
            let life = after(Life::begin(Duration::ZERO), &earlier, 0, 400);
            for facts in all_facts().iter().filter(|facts| facts.is_training || facts.is_copying) {
                assert!(!after(life, facts, 401, 1).may_end, "{earlier:?}, then {facts:?}");
            }
            assert!(after(life, &over, 401, 16).may_end, "{earlier:?}");
        }
    }

    #[test]
    fn agent_waits_for_a_restart_unless_it_is_known_that_none_will_come() {
        let crashed = Facts { others: vec![Some(Phase::Waiting)], ..Facts::default() };
        let phase = |facts: &Facts, seconds| after(Life::begin(SECOND), facts, 1, seconds).phase;
        assert_eq!(phase(&crashed, 299), Phase::Waiting);
        assert_eq!(phase(&crashed, 300), Phase::Done);
        assert_eq!(phase(&Facts { is_closed: true, ..crashed.clone() }, 0), Phase::Done);
        assert_eq!(phase(&Facts { is_terminated: true, ..crashed }, 0), Phase::Done);
    }

    #[test]
    fn signal_between_two_starts_does_not_end_the_second() {
        let crashed = Facts::default();
        let signal = Facts { is_terminated: true, is_copying: true, ..Facts::default() };
        let training = Facts { is_training: true, ..Facts::default() };
        let life = after(Life::begin(Duration::ZERO), &signal, 0, 0);
        let life = after(life, &training, 1, 0);
        assert_eq!(after(life, &crashed, 2, 10).phase, Phase::Waiting);
    }
}
