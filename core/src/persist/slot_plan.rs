//! How many slots a rank needs, so that its next save does not wait for a tier. Reads no state.

use std::collections::BTreeSet;

use super::save::Level;

/// A tier gets slots for the step that it is copying and for one more: a kept step, or the last one with
/// replicas. If kept steps come faster than it takes them, no number of slots would be enough.
const SLOTS_A_TIER: usize = 2;

/// A step whose slot a tier still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotUse {
    pub(super) step: u64,
    pub(super) tier: Level,
}

/// One slot for the `newest` step, one for the next, and those that the tiers use.
pub(super) fn slots_needed(uses: &[SlotUse], newest: u64) -> usize {
    let mut held = BTreeSet::from([newest]);
    for tier in [Level::Peer, Level::Disk, Level::Object] {
        let steps = uses.iter().filter(|it| it.tier == tier).map(|it| it.step);
        held.extend(BTreeSet::from_iter(steps).into_iter().take(SLOTS_A_TIER));
    }
    held.len() + 1
}

/// The tier that is furthest behind. `None`: a save can only be waiting for other ranks.
pub(super) fn slowest(uses: &[SlotUse], newest: u64) -> Option<Level> {
    uses.iter().filter(|it| it.step < newest).min_by_key(|it| it.step).map(|it| it.tier)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::save::Level::{Disk, Object, Peer};

    fn plan(uses: &[(u64, Level)]) -> (usize, Option<Level>) {
        let uses = Vec::from_iter(uses.iter().map(|&(step, tier)| SlotUse { step, tier }));
        (slots_needed(&uses, 9), slowest(&uses, 9))
    }

    #[test]
    fn only_a_tier_that_is_behind_needs_a_slot() {
        assert_eq!(plan(&[]), (2, None));
        assert_eq!(plan(&[(9, Disk), (9, Peer)]), (2, None));
        assert_eq!(plan(&[(4, Disk), (9, Peer)]), (3, Some(Disk)));
        assert_eq!(plan(&[(7, Disk), (7, Peer), (5, Peer)]), (4, Some(Peer)));
    }

    #[test]
    fn queue_of_kept_steps_does_not_take_all_memory() {
        assert_eq!(plan(&Vec::from_iter((1..9).map(|step| (step, Object)))), (4, Some(Object)));
    }
}
