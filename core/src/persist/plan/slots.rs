//! How many slots a rank needs so that no save waits for a tier. It follows from what each tier wants of each
//! step (`plan::free`).

use std::collections::BTreeSet;

use crate::persist::save::Level;

/// A tier gets slots for the step that it is copying and for one more: a kept step, or the last one with
/// replicas. If kept steps come faster than it takes them, no number of slots would be enough.
pub(super) const SLOTS_A_TIER: usize = 2;

/// What one tier wants of a step that is in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Want {
    /// It has the step, or will not get it.
    Nothing,
    /// The leader may still choose the step.
    Candidate(Priority, LaneState),
    Reading,
    /// The step is kept, and waits until the full disk has room.
    Refused,
    /// An upload reads it in place of the disk. If memory is short, the upload fails, and no save waits.
    Borrowed,
    /// The tier's newest step survives the loss of a node only together with this slot.
    Protected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// It is due on this rank, but perhaps not on the leader.
    Doubtful,
    /// The leader will choose a newer step, so this rank need not ask.
    Superseded,
    /// A newer step can take its place.
    Due,
    Kept,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaneState {
    /// It is about to choose a step.
    Ready,
    /// It has other things to do first.
    Behind,
    /// It does not answer, and the ranks' decisions may not either.
    Away,
}

impl Want {
    /// Whether a save has to wait for the tier, and may not skip the step.
    pub(super) fn blocks_save(self) -> bool {
        match self {
            Self::Nothing | Self::Candidate(_, LaneState::Away) => false,
            Self::Reading | Self::Refused | Self::Borrowed | Self::Protected => true,
            Self::Candidate(Priority::Kept, _) => true,
            Self::Candidate(priority, lane) => {
                priority == Priority::Due && lane == LaneState::Ready
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotUse {
    pub(crate) step: u64,
    pub(crate) tier: Level,
    pub(crate) want: Want,
}

/// The uses that a save would wait for. A protected step counts only while its tier reads another of these
/// steps. Otherwise it is the newest one, or about to be replaced by that.
fn blocking(uses: &[SlotUse]) -> impl Iterator<Item = &SlotUse> {
    let is_reading = |tier| uses.iter().any(|it| it.tier == tier && it.want == Want::Reading);
    uses.iter().filter(move |it| match it.want {
        Want::Protected => is_reading(it.tier),
        want => want.blocks_save(),
    })
}

/// One slot for the `newest` step, one for the next, and those that the tiers use.
pub(crate) fn slots_needed(uses: &[SlotUse], newest: u64) -> usize {
    let mut held = BTreeSet::from([newest]);
    for tier in [Level::Peer, Level::Disk, Level::Object] {
        let steps = blocking(uses).filter(|it| it.tier == tier).map(|it| it.step);
        held.extend(BTreeSet::from_iter(steps).into_iter().take(SLOTS_A_TIER));
    }
    held.len() + 1
}

/// The tier that is furthest behind. `None`: a save can only be waiting for other ranks.
pub(crate) fn slowest(uses: &[SlotUse], newest: u64) -> Option<Level> {
    blocking(uses).filter(|it| it.step < newest).min_by_key(|it| it.step).map(|it| it.tier)
}

#[cfg(test)]
mod tests {
    use super::{
        Level::{Disk, Object, Peer},
        Want::{Candidate, Protected, Reading},
        *,
    };

    fn plan(uses: &[(u64, Level, Want)]) -> (usize, Option<Level>) {
        let uses =
            Vec::from_iter(uses.iter().map(|&(step, tier, want)| SlotUse { step, tier, want }));
        (slots_needed(&uses, 9), slowest(&uses, 9))
    }

    #[test]
    fn only_a_tier_that_is_behind_needs_a_slot() {
        assert_eq!(plan(&[]), (2, None));
        assert_eq!(plan(&[(8, Peer, Protected)]), (2, None));
        assert_eq!(plan(&[(9, Disk, Reading), (9, Peer, Reading)]), (2, None));
        assert_eq!(plan(&[(4, Disk, Reading), (9, Peer, Reading)]), (3, Some(Disk)));
        assert_eq!(
            plan(&[(7, Disk, Reading), (7, Peer, Reading), (5, Peer, Protected)]),
            (4, Some(Peer))
        );
    }

    #[test]
    fn only_a_kept_step_waits_behind_another() {
        let slots =
            |priority, lane| plan(&[(4, Disk, Reading), (6, Disk, Candidate(priority, lane))]).0;
        assert_eq!(slots(Priority::Kept, LaneState::Behind), 4);
        assert_eq!(slots(Priority::Due, LaneState::Behind), 3);
        assert_eq!(slots(Priority::Kept, LaneState::Away), 3);
    }

    #[test]
    fn queue_of_kept_steps_does_not_take_all_memory() {
        let kept = Candidate(Priority::Kept, LaneState::Behind);
        assert_eq!(
            plan(&Vec::from_iter((1..9).map(|step| (step, Object, kept)))),
            (4, Some(Object))
        );
    }
}
