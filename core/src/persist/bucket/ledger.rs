//! What the bucket is owed, as one rank knows it, and which step goes next. Events record facts here, and the
//! answers follow from them. Nothing here reads a tier, a clock or a decision.
//!
//! The ranks upload together in *rounds*, in ascending order of steps. The leader alone *catches up* on the
//! kept steps that the rounds have passed, which sends all shards through its node.
//!
//! # Invariants
//!
//! - A kept step leaves the ledger only if the bucket has it, or by [`Ledger::lose`]. No count drops one.
//! - Of the other steps, only the newest waits.
//! - The ledger is not stored. A start fills it from the listings of the tiers.

use std::collections::BTreeMap;

/// How much the bucket needs a step that is not the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    None,
    /// The disk has the same reason to keep it, and knows better when that reason ends.
    WhileOnDisk,
    /// It may be on disk only for the bucket's sake.
    UntilUploaded,
}

/// How soon the newest step has to be in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    Training,
    /// The job stops, but its agents go on, or no disk could keep a step for the next start.
    Stopping,
    /// The process that uploads is about to exit.
    Exiting,
    /// A node goes away with its disk.
    Draining,
}

impl Urgency {
    /// So many kept steps get their rounds before the newest one.
    fn rounds_before_newest(self) -> usize {
        match self {
            Self::Training => 64,
            Self::Stopping => 8,
            Self::Exiting | Self::Draining => 0,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// For its round.
    #[default]
    Waiting,
    /// The leader is recording its choice.
    Reserved,
    Running,
    /// Its round has failed or will not come, or this rank has not seen how it ended.
    Passed,
    /// The next start uploads it.
    Postponed,
    /// It cannot be uploaded any more.
    Lost,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Row {
    stage: Stage,
    /// Its copy to this node's disk has failed.
    pub(super) is_not_on_disk: bool,
    /// The log says already that it has not arrived.
    pub(super) is_reported: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    rows: BTreeMap<u64, Row>,
    chosen: Option<u64>,
    sealed: Option<u64>,
}

impl Ledger {
    /// `step` is due for the bucket, and can be read.
    pub(super) fn add(&mut self, step: u64) {
        if Some(step) > self.chosen {
            self.rows.entry(step).or_default();
        } else if Some(step) != self.sealed {
            self.rows.entry(step).or_insert(Row { stage: Stage::Passed, ..Row::default() });
        }
    }

    pub(super) fn set(&mut self, step: u64, stage: Stage) {
        self.rows.entry(step).or_default().stage = stage;
    }

    /// The round of `step` begins, so those of older steps are over.
    pub(super) fn choose(&mut self, step: u64) {
        for (_, row) in self.rows.range_mut(..step) {
            if matches!(row.stage, Stage::Waiting | Stage::Reserved | Stage::Running) {
                row.stage = Stage::Passed;
            }
        }
        self.chosen = Some(step);
        self.set(step, Stage::Running);
    }

    /// The round of `step` has failed, which the caller logs.
    pub(super) fn fail(&mut self, step: u64) {
        if let Some(row) = self.rows.get_mut(&step) {
            row.stage = Stage::Passed;
            row.is_reported = true;
        }
    }

    /// `step` is sealed in the bucket. A round that other ranks wait for still takes place.
    pub(super) fn arrive(&mut self, step: u64) {
        self.sealed = self.sealed.max(Some(step));
        if !matches!(self.stage(step), Some(Stage::Waiting | Stage::Reserved)) {
            self.forget(step);
        }
    }

    pub(super) fn lose(&mut self, step: u64) {
        self.set(step, Stage::Lost);
    }

    /// The bucket does not need `step` any more.
    pub(super) fn forget(&mut self, step: u64) {
        self.rows.remove(&step);
    }

    /// Forgets the steps that are owed no more. `is_watched` says which losses somebody may ask about.
    pub(super) fn prune(
        &mut self,
        claim: impl Fn(u64, Stage) -> Claim,
        is_watched: impl Fn(u64) -> bool,
    ) {
        let newest = self.newest_waiting();
        self.rows.retain(|step, row| match row.stage {
            Stage::Reserved | Stage::Running => true,
            Stage::Lost => is_watched(*step),
            stage => Some(*step) == newest || claim(*step, stage) != Claim::None,
        });
    }

    pub(super) fn row(&mut self, step: u64) -> Option<&mut Row> {
        self.rows.get_mut(&step)
    }

    pub(super) fn stage(&self, step: u64) -> Option<Stage> {
        self.rows.get(&step).map(|row| row.stage)
    }

    /// The newest step whose round has begun.
    pub(super) fn chosen(&self) -> Option<u64> {
        self.chosen
    }

    /// The newest step that was seen sealed in the bucket.
    pub(super) fn sealed(&self) -> Option<u64> {
        self.sealed
    }

    /// Oldest first.
    pub(super) fn steps_at(&self, stages: &[Stage]) -> Vec<u64> {
        self.rows.iter().filter(|(_, row)| stages.contains(&row.stage)).map(|it| *it.0).collect()
    }

    /// The steps whose rounds may still come, oldest first.
    pub(super) fn waiting(&self) -> Vec<u64> {
        self.steps_at(&[Stage::Waiting, Stage::Reserved])
    }

    pub(super) fn newest_waiting(&self) -> Option<u64> {
        self.waiting().pop()
    }

    /// The step of the next round. Call [`prune`](Self::prune) first.
    pub(super) fn next(&self, urgency: Urgency) -> Option<u64> {
        let waiting = self.waiting();
        waiting.get(waiting.len().saturating_sub(1 + urgency.rounds_before_newest())).copied()
    }

    /// The steps that must stay where the upload reads them.
    pub(super) fn owed(&self, claim: impl Fn(u64, Stage) -> Claim) -> Vec<u64> {
        let is_owed = |step: u64, stage| match stage {
            Stage::Waiting | Stage::Reserved | Stage::Running => true,
            Stage::Passed | Stage::Postponed => claim(step, stage) == Claim::UntilUploaded,
            Stage::Lost => false,
        };
        self.rows.iter().filter(|(step, row)| is_owed(**step, row.stage)).map(|it| *it.0).collect()
    }

    /// The owed steps that a full disk may drop, in that order: by their claims, and then the oldest.
    pub(super) fn droppable(&self, claim: impl Fn(u64, Stage) -> Claim) -> Vec<(Claim, u64)> {
        let newest = self.newest_waiting();
        let mut steps = Vec::new();
        for step in self.owed(&claim) {
            let stage = self.rows[&step].stage;
            if Some(step) != newest && !matches!(stage, Stage::Reserved | Stage::Running) {
                steps.push((claim(step, stage), step));
            }
        }
        steps.sort_unstable();
        steps
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Event {
        Saves(u64),
        Choice(Urgency),
        Success,
        Failure,
        CatchUp,
        DiskFull,
    }

    /// A leader, with the disk and the bucket as plain sets.
    #[derive(Default)]
    struct Model {
        ledger: Ledger,
        keep_every: u64,
        newest: u64,
        running: Option<u64>,
        disk: BTreeSet<u64>,
        bucket: BTreeSet<u64>,
        dropped: BTreeSet<u64>,
    }

    impl Model {
        fn upload(&mut self, step: u64) {
            assert!(self.disk.contains(&step), "step {step} was deleted before its upload");
            assert!(self.bucket.insert(step), "step {step} is uploaded twice");
            self.ledger.arrive(step);
        }

        fn apply(&mut self, event: Event) {
            let every = self.keep_every;
            let claim = |step: u64, _| {
                if step.is_multiple_of(every) { Claim::UntilUploaded } else { Claim::None }
            };
            match (event, self.running) {
                (Event::Saves(count), _) => {
                    for _ in 0..count {
                        self.newest += 1;
                        self.disk.insert(self.newest);
                        self.ledger.add(self.newest);
                    }
                }
                (Event::Choice(urgency), None) => {
                    self.running = self.ledger.next(urgency);
                    if let Some(step) = self.running {
                        assert!(Some(step) > self.ledger.chosen(), "rounds ascend");
                        assert!(urgency != Urgency::Draining || step == self.newest);
                        self.ledger.choose(step);
                    }
                }
                (Event::Success, Some(step)) => {
                    self.upload(step);
                    self.running = None;
                }
                (Event::Failure, Some(step)) => {
                    self.ledger.fail(step);
                    self.running = None;
                }
                (Event::CatchUp, _) => {
                    for step in self.ledger.steps_at(&[Stage::Passed]) {
                        self.upload(step);
                    }
                }
                (Event::DiskFull, _) => {
                    if let Some(&(_, step)) = self.ledger.droppable(claim).first() {
                        self.ledger.lose(step);
                        self.dropped.insert(step);
                    }
                }
                _ => {}
            }
            self.ledger.prune(claim, |_| false);
            self.disk = &self.disk & &BTreeSet::from_iter(self.ledger.owed(claim));
            assert!(self.disk.iter().filter(|step| !step.is_multiple_of(every)).count() <= 2);
        }
    }

    fn event() -> impl Strategy<Value = Event> {
        use Event::{CatchUp, Choice, DiskFull, Failure, Saves, Success};
        let choices = [Urgency::Training, Urgency::Stopping, Urgency::Draining].map(Choice);
        let others = [Saves(1), Saves(2), Saves(70), Success, Failure, CatchUp, DiskFull];
        prop::sample::select([&choices[..], &others].concat())
    }

    proptest! {
        #[test]
        fn every_kept_step_arrives_unless_the_disk_was_full(
            events in prop::collection::vec(event(), 0..30),
            keep_every in 1_u64..4,
        ) {
            let mut model = Model { keep_every, ..Model::default() };
            for event in events.into_iter().chain([Event::Saves(1)]) {
                model.apply(event);
            }
            for _ in 0..=1 + Urgency::Training.rounds_before_newest() {
                model.apply(Event::Choice(Urgency::Training));
                model.apply(Event::Success);
            }
            prop_assert!(model.bucket.contains(&model.newest), "old steps delay the newest");
            model.apply(Event::CatchUp);
            for step in (1..=model.newest).filter(|step| step.is_multiple_of(keep_every)) {
                prop_assert!(model.bucket.contains(&step) != model.dropped.contains(&step));
            }
            prop_assert!(model.disk.is_empty() && model.ledger.rows.is_empty());
        }
    }
}
