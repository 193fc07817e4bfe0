//! Visits every state that a single rank with a disk and a bucket can reach with three steps.

use std::collections::{BTreeSet, HashSet, VecDeque};

use super::*;
use crate::persist::{
    ledger::{Event, Ledger},
    plan::tests::{config, ledger},
};

const STEPS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Save,
    Stop,
    Free(u64),
    ChooseForDisk,
    /// The write, and the next time the seal.
    ContinueOnDisk,
    FailOnDisk,
    ChooseUpload,
    EndUpload,
    FailUpload,
    CatchUp,
}

/// What happens without faults, apart from saves.
const WORK: [Action; 7] = [
    Action::ChooseForDisk,
    Action::ChooseUpload,
    Action::ContinueOnDisk,
    Action::EndUpload,
    Action::CatchUp,
    Action::Free(1),
    Action::Free(2),
];

const OTHERS: [Action; 5] =
    [Action::Save, Action::Stop, Action::FailOnDisk, Action::FailUpload, Action::Free(STEPS)];

/// Where the copies really are.
#[derive(Clone, Debug, Default)]
struct Tiers {
    newest: u64,
    slots: BTreeSet<u64>,
    disk: BTreeSet<u64>,
    bucket: BTreeSet<u64>,
    disk_round: Option<u64>,
    upload: Option<u64>,
    failed_on_disk: BTreeSet<u64>,
    failed_uploads: BTreeSet<u64>,
}

#[derive(Clone, Debug)]
struct World {
    ledger: Ledger,
    tiers: Tiers,
    keep_every: u64,
    /// For the message of a failure.
    history: Vec<Action>,
}

impl World {
    /// Returns false, with an unchanged state, if the action is not possible now.
    fn apply(&mut self, action: Action) -> bool {
        self.history.push(action);
        match (action, self.tiers.disk_round, self.tiers.upload) {
            (Action::Save, ..) if self.tiers.newest < STEPS => {
                self.tiers.newest += 1;
                self.tiers.slots.insert(self.tiers.newest);
                self.ledger.apply(Event::InRam(self.tiers.newest));
            }
            (Action::Stop, ..) if self.tiers.newest == STEPS - 1 => {
                self.ledger.apply(Event::Stop(STEPS));
            }
            (Action::Free(step), ..) if self.tiers.slots.contains(&step) => self.free(step),
            (Action::ChooseForDisk, None, _) => {
                self.tiers.disk_round = self.ledger.plan().next(Level::Disk, &self.in_slots());
                if let Some(step) = self.tiers.disk_round {
                    self.ledger.apply(Event::Began(Level::Disk, step));
                }
            }
            (Action::ContinueOnDisk, Some(step), _) => self.continue_on_disk(step),
            (Action::FailOnDisk, Some(step), _) => {
                self.tiers.disk_round = None;
                self.tiers.disk.remove(&step);
                self.tiers.failed_on_disk.insert(step);
                self.ledger.apply(Event::Readable(step, Source::Substitute));
                self.ledger.apply(Event::Failed(Level::Disk, step));
            }
            (Action::ChooseUpload, _, None) => self.choose_upload(),
            (Action::EndUpload, _, Some(step)) if self.can_read(step) => {
                self.tiers.upload = None;
                assert!(self.tiers.bucket.insert(step), "step {step} is uploaded twice: {self:?}");
                self.ledger.apply(Event::Uploaded(step));
            }
            (Action::EndUpload | Action::FailUpload, _, Some(step)) => {
                self.tiers.upload = None;
                self.tiers.failed_uploads.insert(step);
                self.ledger.apply(Event::Failed(Level::Object, step));
            }
            (Action::CatchUp, ..) => self.catch_up(),
            _ => return false,
        }
        let mut needed = self.ledger.plan().owed();
        needed.extend(self.ledger.disk.sealed.into_iter().chain(self.tiers.disk_round));
        self.tiers.disk.retain(|step| needed.contains(step));
        true
    }

    fn in_slots(&self) -> Vec<u64> {
        self.tiers.slots.iter().copied().collect()
    }

    fn can_read(&self, step: u64) -> bool {
        self.tiers.slots.contains(&step) || self.tiers.disk.contains(&step)
    }

    fn free(&mut self, step: u64) {
        let tiers = &self.tiers;
        let view = |now: Option<u64>| LaneView {
            round: now.map(|_| Round::Reading),
            is_this_slot: now == Some(step),
            ..LaneView::default()
        };
        let slot = Slot {
            step,
            age: if step == tiers.newest { Age::Newest } else { Age::Older },
            content: Content::Complete,
            complete: self.in_slots(),
            is_replaced: false,
            is_last_with_replicas: false,
            is_memory_short: !self.ledger.has_room,
            is_fenced: false,
            peers: None,
            disk: view(tiers.disk_round),
            bucket: view(tiers.upload),
        };
        let mut answers = Answers::default();
        loop {
            match self.ledger.plan().may_free(&slot, &answers) {
                Ok(()) => break,
                Err(NotFree::Stays(why)) => {
                    let waits_for_upload = why == Why::Needed(Level::Object);
                    assert!(self.ledger.has_room || !waits_for_upload, "{self:?}");
                    return;
                }
                Err(NotFree::Ask(question)) => {
                    answers.add(question, !matches!(question, Question::WasSkipped(_)));
                }
            }
        }
        self.tiers.slots.remove(&step);
        let is_read = self.tiers.upload == Some(step) && self.ledger.has_room;
        assert!(!is_read || self.can_read(step), "an upload loses its source: {self:?}");
    }

    fn continue_on_disk(&mut self, step: u64) {
        if self.tiers.disk.insert(step) {
            assert!(self.tiers.slots.contains(&step), "the disk has lost its source: {self:?}");
            self.ledger.apply(Event::Written(step));
        } else {
            self.tiers.disk_round = None;
            self.ledger.apply(Event::Arrived(Level::Disk, step));
            self.ledger.apply(Event::Readable(step, Source::Usual));
        }
    }

    fn choose_upload(&mut self) {
        self.ledger.apply(Event::InSlots(self.in_slots()));
        let Some(step) = self.ledger.plan().next(Level::Object, &[]) else { return };
        assert!(self.can_read(step) || self.tiers.failed_on_disk.contains(&step), "{self:?}");
        self.tiers.upload = Some(step);
        self.ledger.apply(Event::Reserved(step));
        self.ledger.apply(Event::Began(Level::Object, step));
    }

    fn catch_up(&mut self) {
        for step in self.ledger.bucket.steps_at(&[Stage::Passed]) {
            if self.ledger.bucket.source(step) == Source::Slot {
                continue;
            }
            if self.tiers.disk.contains(&step) {
                self.tiers.bucket.insert(step);
                self.ledger.apply(Event::Found(step));
            } else {
                self.ledger.apply(Event::Lost(Level::Object, step));
            }
        }
    }

    fn is_owed(&self, step: u64) -> bool {
        step.is_multiple_of(self.keep_every) && !self.tiers.failed_on_disk.contains(&step)
    }

    fn check(&self) {
        let tiers = &self.tiers;
        assert!(tiers.newest == 0 || tiers.slots.contains(&tiers.newest), "{self:?}");
        for step in (1..=tiers.newest).filter(|step| self.is_owed(*step)) {
            let has_copy = self.can_read(step) || tiers.bucket.contains(&step);
            assert!(has_copy, "the last copy of step {step} is gone: {self:?}");
        }
    }

    /// For a state that no work changes any more.
    fn check_end(&self) {
        let tiers = &self.tiers;
        assert!(tiers.slots.len() <= 1, "a slot never becomes free: {self:?}");
        assert!(self.ledger.plan().owed().is_empty(), "a row stays for ever: {self:?}");
        for step in 1..=tiers.newest {
            let is_last = step == tiers.newest && !tiers.failed_uploads.contains(&step);
            let must_arrive = is_last || self.is_owed(step);
            assert!(!must_arrive || tiers.bucket.contains(&step), "step {step}: {self:?}");
        }
    }

    /// Without the settings, which are long and stay the same.
    fn fingerprint(&self) -> String {
        let Ledger { schedule, overdue, written, disk, bucket, uploads, .. } = &self.ledger;
        format!("{:?}", (&self.tiers, schedule, overdue, written, disk, bucket, uploads))
    }
}

#[test]
fn no_last_copy_goes_and_every_slot_becomes_free_in_all_small_ledgers() {
    // `make test-long` raises the number. Keeping every second step gives steps of both kinds.
    let count = crate::util::env::number("TIERKEEP_MODEL_CASES").unwrap().unwrap_or(2);
    let settings = [(2, true), (2, false), (1, true), (STEPS + 1, true)];
    for (keep_every, has_room) in settings.into_iter().take(count) {
        let mut ledger = ledger(config(1, keep_every));
        ledger.apply(Event::Room(has_room));
        let start = World { ledger, tiers: Tiers::default(), keep_every, history: Vec::new() };
        let mut open = VecDeque::from([start]);
        let mut seen = HashSet::new();
        let mut was_ahead_of_disk = false;
        while let Some(world) = open.pop_front() {
            let before = world.fingerprint();
            let mut has_work = false;
            for action in WORK.into_iter().chain(OTHERS) {
                let mut next = world.clone();
                if !next.apply(action) {
                    continue;
                }
                let after = next.fingerprint();
                has_work |= after != before && WORK.contains(&action);
                if seen.insert(after) {
                    next.check();
                    open.push_back(next);
                }
            }
            was_ahead_of_disk |= world.tiers.bucket.contains(&2) && world.ledger.written.is_none();
            if !has_work {
                world.check_end();
            }
        }
        assert!(was_ahead_of_disk && seen.len() > 500, "only {} states", seen.len());
    }
}
