use std::path::Path;

use proptest::prelude::*;

use super::*;
use crate::{
    config::bucket::Bucket,
    persist::ledger::{Event, Start},
};

/// The settings of a single rank.
pub(super) fn config(object_every: u64, object_keep_every: u64) -> Config {
    let mut config = Config::new(Path::new("/ckpt/run")).unwrap();
    let mut bucket = Bucket::new("s3://bucket/run", object_every).unwrap();
    bucket.keep_every = Some(object_keep_every);
    config.bucket = Some(bucket);
    config.disk_every = 1;
    config
}

pub(super) fn ledger(config: Config) -> Ledger {
    Ledger::new(Start { config: config.into(), parent: None, is_spread: false, is_embedded: false })
}

#[test]
fn disk_takes_kept_steps_first_and_other_nodes_take_the_newest() {
    let next = |ledger: &Ledger, tier| ledger.plan().next(tier, &[3, 4, 5, 6, 7]);
    let mut ledger = ledger(config(1, 4));
    ledger.apply(Event::Marked(5, Reason::Pinned));
    assert_eq!(next(&ledger, Level::Peer), Some(7));
    let mut rounds = ledger.clone();
    for step in [4, 5, 7] {
        assert_eq!(next(&rounds, Level::Disk), Some(step));
        rounds.apply(Event::Began(Level::Disk, step));
    }
    assert_eq!(next(&rounds, Level::Disk), None);
    ledger.apply(Event::Lost(Level::Disk, 4));
    assert_eq!(next(&ledger, Level::Disk), Some(5));
    ledger.apply(Event::Draining(true));
    assert_eq!(next(&ledger, Level::Disk), Some(7));
}

#[test]
fn disk_does_not_owe_the_bucket_a_resumed_step_that_it_has() {
    let mut ledger = ledger(config(1, 4));
    ledger.start.parent = Some(4);
    assert_eq!(ledger.plan().why_kept(Lane::Disk, 4), Some(Reason::Multiple));
    ledger.apply(Event::Arrived(Level::Object, 4));
    assert_eq!(ledger.plan().why_kept(Lane::Disk, 4), None);
}

#[test]
fn pinned_step_that_the_bucket_has_is_not_only_in_ram() {
    let mut ledger = ledger(config(1, 100));
    ledger.apply(Event::Marked(7, Reason::Pinned));
    assert_eq!(ledger.plan().kept_only_in_ram(&[7, 8]), [7]);
    ledger.apply(Event::Uploaded(7));
    assert_eq!(ledger.plan().kept_only_in_ram(&[7, 8]), [] as [u64; 0]);
}

#[test]
fn job_that_exits_uploads_the_kept_steps_that_its_disk_lacks() {
    let mut ledger = ledger(config(1, 7));
    ledger.start.is_embedded = true;
    for event in [Event::InRam(7), Event::Stop(8), Event::InRam(8), Event::InSlots(vec![7, 8])] {
        ledger.apply(event);
    }
    assert_eq!(ledger.plan().next(Level::Object, &[]), Some(7));
}

#[test]
fn upload_overtakes_the_disk_before_the_rank_knows_that_its_step_is_complete() {
    let mut ledger = ledger(config(1, 7));
    for event in [Event::InRam(3), Event::Began(Level::Object, 4)] {
        ledger.apply(event);
    }
    assert!(ledger.plan().overtakes_disk(4));
}

#[test]
fn step_of_a_stop_goes_before_a_save_that_follows_it() {
    let mut ledger = ledger(config(1, 4));
    ledger.start.is_embedded = true;
    ledger.apply(Event::Stop(9));
    ledger.apply(Event::Marked(9, Reason::Promoted));
    assert_eq!(ledger.plan().next(Level::Object, &[8, 9, 30]), Some(9));
    ledger.apply(Event::Draining(true));
    let next = |tier| ledger.plan().next(tier, &[8, 9, 30]);
    assert_eq!([Level::Disk, Level::Object].map(next), [Some(9); 2]);
}

#[test]
fn only_a_kept_or_last_step_goes_ahead_of_the_clock() {
    let mut config = config(1, 4);
    config.bucket.as_mut().unwrap().every_minutes = Some(1);
    let is_time = |step, seconds| {
        let mut ledger = ledger(config.clone());
        ledger.apply(Event::Stop(9));
        ledger.apply(Event::Readable(step, Source::Usual));
        ledger.plan().is_time_to_upload(Some(Duration::from_secs(seconds)))
    };
    assert_eq!(
        [is_time(3, 59), is_time(3, 60), is_time(4, 0), is_time(9, 0)],
        [false, true, true, true]
    );
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Saves(u64),
    Choice,
    Success,
    Failure,
    CatchUp,
    DiskFull,
    Drain(bool),
    /// The agent restarts, and fills a new ledger from the tiers.
    Restart,
}

/// A leader, with the disk and the bucket as plain sets.
struct Model {
    ledger: Ledger,
    newest: u64,
    running: Option<u64>,
    disk: BTreeSet<u64>,
    bucket: BTreeSet<u64>,
    dropped: BTreeSet<u64>,
}

impl Model {
    fn new(config: Config) -> Self {
        let (disk, bucket, dropped) = Default::default();
        Self { ledger: ledger(config), newest: 0, running: None, disk, bucket, dropped }
    }

    fn upload(&mut self, step: u64) {
        assert!(self.disk.contains(&step), "step {step} was deleted before its upload");
        assert!(self.bucket.insert(step), "step {step} is uploaded twice");
        self.ledger.apply(Event::Arrived(Level::Object, step));
    }

    fn seal(&mut self, step: u64) {
        self.disk.insert(step);
        self.ledger.apply(Event::Arrived(Level::Disk, step));
        self.ledger.apply(Event::Readable(step, Source::Usual));
    }

    fn apply(&mut self, action: Action) {
        match (action, self.running) {
            (Action::Saves(count), _) => {
                for _ in 0..count {
                    self.newest += 1;
                    self.seal(self.newest);
                }
            }
            (Action::Choice, None) => {
                self.running = self.ledger.plan().next(Level::Object, &[]);
                if let Some(step) = self.running {
                    assert!(Some(step) > self.ledger.bucket.chosen, "rounds ascend");
                    self.ledger.apply(Event::Began(Level::Object, step));
                }
            }
            (Action::Success, Some(step)) => {
                self.upload(step);
                self.running = None;
            }
            (Action::Failure, Some(step)) => {
                self.ledger.apply(Event::Failed(Level::Object, step));
                self.running = None;
            }
            (Action::CatchUp, _) => {
                for step in self.ledger.bucket.steps_at(&[Stage::Passed]) {
                    self.upload(step);
                }
            }
            (Action::DiskFull, _) => {
                if let Some(&(_, step)) = self.ledger.plan().droppable().first() {
                    self.ledger.apply(Event::Lost(Level::Object, step));
                    self.dropped.insert(step);
                }
            }
            (Action::Drain(is_draining), _) => self.ledger.apply(Event::Draining(is_draining)),
            (Action::Restart, _) => {
                self.ledger = Ledger::new(self.ledger.start.clone());
                self.running = None;
                for step in &(&self.disk - &self.bucket) - &self.dropped {
                    self.seal(step);
                }
            }
            _ => {}
        }
        let owed = BTreeSet::from_iter(self.ledger.plan().owed());
        self.disk.retain(|step| *step == self.newest || owed.contains(step));
    }
}

fn action() -> impl Strategy<Value = Action> {
    use Action::{CatchUp, Choice, DiskFull, Drain, Failure, Restart, Saves, Success};
    let work = [Saves(1), Saves(2), Saves(140), Choice, Choice, Success, CatchUp];
    let faults = [Failure, DiskFull, Drain(true), Drain(false), Restart];
    prop::sample::select([&work[..], &faults].concat())
}

proptest! {
    #[test]
    fn last_step_and_every_kept_one_arrive_unless_the_disk_was_full(
        actions in prop::collection::vec(action(), 0..30),
        every in 1_u64..4,
        keep_every in 2_u64..5,
    ) {
        let mut model = Model::new(config(every, keep_every));
        for action in actions.into_iter().chain([Action::Saves(1)]) {
            model.apply(action);
            prop_assert!(model.disk.iter().filter(|step| !step.is_multiple_of(keep_every)).count() <= 3);
        }
        model.ledger.apply(Event::Stop(model.newest));
        for _ in 0..10 {
            model.apply(Action::Success);
            model.apply(Action::Choice);
        }
        prop_assert!(model.bucket.contains(&model.newest), "old steps delay the newest");
        model.apply(Action::CatchUp);
        for step in (1..=model.newest).filter(|step| step.is_multiple_of(keep_every)) {
            prop_assert!(model.bucket.contains(&step) != model.dropped.contains(&step));
        }
        prop_assert_eq!(model.ledger.bucket.stages().count(), 0);
    }
}
