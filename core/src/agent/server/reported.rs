//! The saves whose progress an agent reports to a trainer.
//!
//! # Invariants
//!
//! - A save that has ended is forgotten only after the trainer has been told how it ended. A trainer waits
//!   for each of its saves when it closes, so one that it never hears of would hold it up.

use std::{collections::BTreeMap, sync::Arc};

use tierkeep_proto::trainer as wire;

use crate::{persist::save::Save, util::notify::Notifier};

/// How many saves that have ended are kept, for a trainer that asks again.
const ENDED_KEPT: usize = 64;

/// A trainer may claim to wait for any number of steps, so the saves that have not ended have a limit too.
/// It is more than what a trainer itself follows (`agent::client`).
const FOLLOWED_MOST: usize = 2048;

/// How far a save was when its progress was read.
pub(super) struct SaveProgress {
    pub(super) state: wire::SaveState,
    has_ended: bool,
}

#[derive(Default)]
pub(super) struct ReportedSaves {
    saves: BTreeMap<u64, Save>,
}

impl ReportedSaves {
    /// Creates the save of a step, which notifies `notifier` of each change.
    pub(super) fn follow(&mut self, step: u64, notifier: Arc<Notifier>) -> Save {
        let save = Save::notifying(step, notifier);
        self.saves.insert(step, save.clone());
        while self.saves.len() > FOLLOWED_MOST {
            self.saves.pop_first();
        }
        save
    }

    pub(super) fn get(&self, step: u64) -> Option<Save> {
        self.saves.get(&step).cloned()
    }

    pub(super) fn clear(&mut self) {
        self.saves.clear();
    }

    /// How far each save is, by step.
    pub(super) fn progress(&self) -> BTreeMap<u64, SaveProgress> {
        let seen = |save: &Save| {
            let has_ended = !save.is_open(); // Before its state is read, which may change until then.
            SaveProgress { state: save.state(), has_ended }
        };
        self.saves.iter().map(|(step, save)| (*step, seen(save))).collect()
    }

    /// Called after the trainer was told `progress`. Forgets the oldest saves that had ended in it.
    pub(super) fn mark_reported(&mut self, progress: &BTreeMap<u64, SaveProgress>) {
        let surplus = self.saves.len().saturating_sub(ENDED_KEPT);
        let ended = progress.iter().filter(|(_, seen)| seen.has_ended).map(|(step, _)| step);
        for step in ended.take(surplus) {
            // The trainer may have saved the step again meanwhile.
            if self.saves.get(step).is_some_and(|save| !save.is_open()) {
                self.saves.remove(step);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::save::SkipReason;

    #[test]
    fn agent_remembers_the_result_of_a_save_until_the_trainer_has_received_it() {
        let mut reported = ReportedSaves::default();
        let notifier = Arc::new(Notifier::default());
        let waiting: Vec<Save> =
            (0..200).map(|step| reported.follow(step, notifier.clone())).collect();
        let before = reported.progress();
        // The bucket is back: all these saves end at once, and the trainer goes on saving.
        waiting.iter().for_each(|save| {
            save.skip(&SkipReason::Agreed("a newer step is in the bucket".into()))
        });
        reported.follow(200, notifier.clone());
        reported.mark_reported(&before);

        let now = reported.progress();
        assert_eq!(now.values().filter(|seen| !seen.state.skipped.is_empty()).count(), 200);
        reported.mark_reported(&now);
        assert_eq!(reported.progress().len(), ENDED_KEPT);
        assert!(reported.get(200).is_some_and(|save| save.is_open()));
    }

    #[test]
    fn agent_tracks_a_bounded_number_of_saves_per_trainer() {
        let mut reported = ReportedSaves::default();
        let notifier = Arc::new(Notifier::default());
        (0..5000).for_each(|step| drop(reported.follow(step, notifier.clone())));
        assert_eq!(reported.progress().len(), FOLLOWED_MOST);
    }
}
