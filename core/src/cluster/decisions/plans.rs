//! The plans of the automatic schedule (`checkpointer::auto`): a numbered chain, in which each plan names the
//! step of the next one.
//!
//! # Invariants
//!
//! - The first proposal for a number counts. So all ranks follow one chain, whatever they propose.
//! - The leader keeps the last [`PLANS_KEPT`] plans. A rank that is almost that far behind gets the newest
//!   one, and does not begin a second chain.

use std::sync::Arc;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{store::Store, topic::Topic};
use crate::{
    catalog::timeline::experience::LostWork,
    error::{Error, Result},
};

const PLANS_KEPT: u64 = 128;

/// The last tier that a step goes to. Other nodes get every saved step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Depth {
    Ram,
    Disk,
    Bucket,
}

/// Seconds between two checkpoints, by [`Depth`].
pub(crate) type Intervals = [f64; 3];

/// What all ranks do after one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) number: u64,
    pub(crate) step: u64,
    pub(crate) save: Option<Depth>,
    /// The job stops after `step`.
    pub(crate) stops: bool,
    /// The step of the next plan. No step before it is due.
    pub(crate) next: u64,
}

fn encode(value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|e| Error::Bug(format!("could not encode a plan: {e}")))
}

#[derive(Debug)]
pub(crate) struct Plans {
    pub(super) store: Arc<Store>,
}

impl Plans {
    /// The plan that counts. If `proposal` stops the job and comes too late, the next plan does.
    pub(crate) fn decide(&self, mut proposal: Plan, leads: bool) -> Result<Plan> {
        if proposal.stops {
            self.store.stop(Some(proposal.step))?;
        }
        if self.store.get(&Topic::Stop.name())?.is_some() {
            (proposal.stops, proposal.save) = (true, Some(Depth::Bucket));
        }
        let numbers = self.store.steps(Topic::Plan)?;
        let is_far = |newest: &u64| newest.saturating_sub(proposal.number) > PLANS_KEPT * 3 / 4;
        let number = numbers.last().copied().filter(is_far).unwrap_or(proposal.number);
        let Some(text) = self.store.record(&Topic::Plan.at(number), &encode(&proposal)?)? else {
            return Ok(proposal);
        };
        if leads && number.is_multiple_of(16) {
            for old in numbers.iter().filter(|old| number.saturating_sub(**old) > PLANS_KEPT) {
                let _ = self.store.remove(&Topic::Plan.at(*old)); // A later plan tries again.
            }
        }
        serde_json::from_str(&text)
            .map_err(|_| Error::damaged("a plan", format!("unexpected value {text:?}")))
    }

    /// For the leader: records the intervals by which all ranks make their proposals.
    pub(crate) fn set_intervals(&self, number: u64, intervals: &Intervals) -> Result<()> {
        self.replace(Topic::Intervals, number, intervals)
    }

    pub(crate) fn intervals(&self) -> Option<Intervals> {
        self.newest(Topic::Intervals)
    }

    /// For the leader, because the other ranks do not read the timeline.
    pub(crate) fn set_lost_work(&self, number: u64, lost: &LostWork) -> Result<()> {
        self.replace(Topic::LostWork, number, lost)
    }

    pub(crate) fn lost_work(&self) -> Option<LostWork> {
        self.newest(Topic::LostWork)
    }

    fn replace(&self, topic: Topic, number: u64, value: &impl Serialize) -> Result<()> {
        self.store.record(&topic.at(number), &encode(value)?)?;
        let mut older = self.store.steps(topic)?.into_iter().filter(|old| *old < number);
        older.try_for_each(|old| self.store.remove(&topic.at(old)))
    }

    /// `None` if there is no value, or it cannot be read at the moment.
    fn newest<T: DeserializeOwned>(&self, topic: Topic) -> Option<T> {
        let newest = self.store.steps(topic).ok()?.pop()?;
        serde_json::from_str(&self.store.get(&topic.at(newest)).ok()??).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::decisions::Decisions,
        ids::{AttemptRef, Id},
    };

    #[test]
    fn old_plans_are_deleted_and_a_rank_that_needs_one_gets_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let all = Decisions::new(dir.path(), &AttemptRef { number: 1, id: Id([1; 16]) }, false);
        let plan =
            |number, save| Plan { number, step: number, save, stops: false, next: number + 1 };
        (0..=160).for_each(|number| _ = all.plans.decide(plan(number, None), true).unwrap());
        assert_eq!(all.store.steps(Topic::Plan).unwrap()[0], 160 - PLANS_KEPT);
        assert_eq!(all.plans.decide(plan(100, Some(Depth::Disk)), false).unwrap(), plan(100, None));
        assert_eq!(all.plans.decide(plan(3, Some(Depth::Disk)), false).unwrap(), plan(160, None));
    }
}
