//! The marks that one rank knows of (`persist::kept`).

use std::collections::BTreeMap;

use crate::{cluster::decisions::Lane, persist::kept::Reason};

/// How many of the newest marks a rank remembers, besides those that still keep their steps.
const MARKS_MAX: usize = 1024;

/// False: the reason has ended, because the pin was removed or better steps came.
#[derive(Clone, Debug, Default)]
pub(in crate::persist) struct Marks(BTreeMap<(u64, Reason), bool>);

impl Marks {
    /// Adds a mark, unless this rank knows it.
    pub(super) fn add(&mut self, step: u64, reason: Reason) {
        if self.has(step, reason) {
            return;
        }
        let marks = &mut self.0;
        marks.insert((step, reason), true);
        if marks.len().is_multiple_of(MARKS_MAX)
            && let Some(&last_old) = marks.keys().nth_back(MARKS_MAX)
        {
            marks.retain(|mark, holds| {
                *mark > last_old || (*holds && Reason::MARKED.contains(&mark.1))
            });
        }
    }

    /// Says whether the reason of a known mark holds.
    pub(super) fn set(&mut self, step: u64, reason: Reason, holds: bool) {
        self.0.entry((step, reason)).and_modify(|mark| *mark = holds);
    }

    pub(in crate::persist) fn has(&self, step: u64, reason: Reason) -> bool {
        self.0.contains_key(&(step, reason))
    }

    /// Whether `step` is due for `lane` even if the schedule leaves it out.
    pub(in crate::persist) fn is_due(&self, lane: Lane, step: u64) -> bool {
        self.has(step, Reason::Best)
            || self.has(step, Reason::Promoted)
            || (lane == Lane::Disk && self.has(step, Reason::LastFinite))
    }

    /// Whether the automatic schedule keeps `step` out of `lane`.
    pub(in crate::persist) fn is_left_out(&self, lane: Lane, step: u64) -> bool {
        self.has(step, Reason::OnlyRam)
            || (lane == Lane::Bucket && self.has(step, Reason::NoUpload))
    }

    /// The first of the step's marks whose reason still holds.
    pub(in crate::persist) fn reason(&self, step: u64) -> Option<Reason> {
        Reason::MARKED.into_iter().find(|reason| self.0.get(&(step, *reason)) == Some(&true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_step_stays_kept_however_many_saves_an_outage_lasts() {
        let mut marks = Marks::default();
        marks.add(1, Reason::Best);
        for step in 2..10_000 {
            marks.add(step, Reason::OnlyRam);
            assert!(marks.is_left_out(Lane::Disk, step));
        }
        assert_eq!(marks.reason(1), Some(Reason::Best));
        assert!(marks.0.len() < 2 * MARKS_MAX);
    }
}
