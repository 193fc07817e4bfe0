//! Decides how many of the steps that wait for the bucket have to give way to new ones.

use crate::{catalog::survey::CheckpointListing, tier::Tier};

/// The disk keeps room for so many more steps.
const STEPS_AHEAD: u64 = 2;

/// A shared folder has a payload for each rank of the job, so only so many are measured.
const SAMPLES: usize = 32;

/// What the last writes have found. The free space does not show a user's quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Room {
    #[default]
    Enough,
    Full,
    /// Steps have gone, and no write has succeeded since. If others fill the disk, more would go in vain.
    Cleared,
}

impl Room {
    pub(super) fn note_full(&mut self) {
        if *self == Self::Enough {
            *self = Self::Full;
        }
    }

    /// The spare bytes that this retention goes by. `None`: it drops nothing.
    pub(super) fn take_spare(&mut self, measured: u64) -> Option<u64> {
        match self {
            Self::Enough => Some(measured),
            Self::Full => {
                *self = Self::Cleared;
                Some(0)
            }
            Self::Cleared => None,
        }
    }
}

/// `freed`: the number of steps that are being deleted anyway.
pub(super) fn steps_to_drop(spare_bytes: u64, step_bytes: u64, freed: usize) -> usize {
    let fit = spare_bytes.checked_div(step_bytes).unwrap_or(STEPS_AHEAD);
    usize::try_from(STEPS_AHEAD.saturating_sub(fit)).unwrap_or(0).saturating_sub(freed)
}

/// About the bytes that a checkpoint takes on `disk`.
pub(super) fn bytes_of(disk: &dyn Tier, found: &CheckpointListing) -> u64 {
    let len = |file: &String| disk.open(&found.key.file(file)).map_or(0, |source| source.len());
    let files = Vec::from_iter(found.listings[0].payloads.values().flatten());
    // The first rank often has more than the others.
    let Some((first, others)) = files.split_first() else { return 0 };
    let groups = others.chunks(others.len().div_ceil(SAMPLES).max(1));
    len(first) + groups.map(|group| len(group[0]) * group.len() as u64).sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_on_a_disk_that_stays_full_drop_no_more_steps() {
        let mut room = Room::default();
        let spare = [(); 3].map(|()| {
            room.note_full();
            room.take_spare(500)
        });
        assert_eq!(spare, [Some(0), None, None]);
    }

    #[test]
    fn no_more_steps_are_dropped_than_the_next_two_need() {
        assert_eq!([200, 199, 99].map(|spare| steps_to_drop(spare, 100, 0)), [0, 1, 2]);
        assert_eq!([200, 199, 99].map(|spare| steps_to_drop(spare, 100, 1)), [0, 0, 1]);
        assert_eq!(steps_to_drop(0, 0, 0), 0, "an unknown size drops nothing");
    }
}
