use std::path::Path;

use proptest::prelude::*;

use super::*;
use crate::config::bucket::Bucket;

/// What the planner of a single rank reads.
struct Inputs {
    config: Config,
    schedule: Schedule,
    kept: KeptSteps,
    earlier: EarlierSteps,
}

impl Inputs {
    fn new(object_every: u64, object_keep_every: u64) -> Self {
        let mut config = Config::new(Path::new("/ckpt/run")).unwrap();
        let mut bucket = Bucket::new("s3://bucket/run", object_every).unwrap();
        bucket.keep_every = Some(object_keep_every);
        config.bucket = Some(bucket);
        config.disk_every = 1;
        Self {
            config,
            schedule: Schedule::default(),
            kept: KeptSteps::default(),
            earlier: EarlierSteps::default(),
        }
    }

    fn plan(&self) -> Planner<'_> {
        let Self { config, schedule, kept, earlier } = self;
        Planner {
            config,
            schedule,
            kept,
            earlier,
            parent: None,
            is_spread: false,
            is_embedded: false,
        }
    }
}

#[test]
fn disk_takes_kept_steps_first_and_other_nodes_take_the_newest() {
    let inputs = Inputs::new(1, 4);
    let next = |ledger: &Ledger, tier| inputs.plan().next(ledger, tier, &[3, 4, 5, 6, 7]);
    inputs.kept.add(5, Reason::Pinned);
    let mut ledger = Ledger::default();
    assert_eq!(next(&ledger, Level::Peer), Some(7));
    for step in [Some(4), Some(5), Some(7), None] {
        assert_eq!(next(&ledger, Level::Disk), step);
        ledger.disk.chosen = step;
    }
    ledger.disk.lose(4);
    assert_eq!(next(&ledger, Level::Disk), Some(5));
    inputs.schedule.set_draining(true);
    assert_eq!(next(&ledger, Level::Disk), Some(7));
}

#[test]
fn step_of_a_stop_goes_before_a_save_that_follows_it() {
    let inputs = Inputs::new(1, 4);
    inputs.schedule.stop_after(9);
    inputs.kept.add(9, Reason::Promoted);
    let exiting = Planner { is_embedded: true, ..inputs.plan() };
    let next = |tier| exiting.next(&Ledger::default(), tier, &[8, 9, 30]);
    assert_eq!(next(Level::Object), Some(9));
    inputs.schedule.set_draining(true);
    assert_eq!([Level::Disk, Level::Object].map(next), [Some(9); 2]);
}

#[test]
fn only_a_kept_or_last_step_goes_ahead_of_the_clock() {
    let mut inputs = Inputs::new(1, 4);
    inputs.config.bucket.as_mut().unwrap().every_minutes = Some(1);
    inputs.schedule.stop_after(9);
    let is_time = |step, seconds| {
        let mut ledger = Ledger::default();
        inputs.plan().note_readable(&mut ledger, step, Source::Usual);
        inputs.plan().is_time_to_upload(&ledger, Some(Duration::from_secs(seconds)))
    };
    assert_eq!(
        [is_time(3, 59), is_time(3, 60), is_time(4, 0), is_time(9, 0)],
        [false, true, true, true]
    );
}

#[derive(Clone, Copy, Debug)]
enum Event {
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
#[derive(Default)]
struct Model {
    ledger: Ledger,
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
        self.ledger.bucket.arrive(step);
    }

    fn seal(&mut self, plan: Planner<'_>, step: u64) {
        self.disk.insert(step);
        self.ledger.disk.sealed = Some(step);
        plan.note_readable(&mut self.ledger, step, Source::Usual);
    }

    fn apply(&mut self, plan: Planner<'_>, event: Event) {
        match (event, self.running) {
            (Event::Saves(count), _) => {
                for _ in 0..count {
                    self.newest += 1;
                    self.seal(plan, self.newest);
                }
            }
            (Event::Choice, None) => {
                self.running = plan.next(&self.ledger, Level::Object, &[]);
                if let Some(step) = self.running {
                    assert!(Some(step) > self.ledger.bucket.chosen, "rounds ascend");
                    self.ledger.bucket.choose(step);
                }
            }
            (Event::Success, Some(step)) => {
                self.upload(step);
                self.running = None;
            }
            (Event::Failure, Some(step)) => {
                self.ledger.bucket.fail(step);
                self.running = None;
            }
            (Event::CatchUp, _) => {
                for step in self.ledger.bucket.steps_at(&[Stage::Passed]) {
                    self.upload(step);
                }
            }
            (Event::DiskFull, _) => {
                if let Some(&(_, step)) = plan.droppable(&self.ledger).first() {
                    self.ledger.bucket.lose(step);
                    self.dropped.insert(step);
                }
            }
            (Event::Drain(is_draining), _) => _ = plan.schedule.set_draining(is_draining),
            (Event::Restart, _) => {
                self.ledger = Ledger::default();
                self.running = None;
                for step in &(&self.disk - &self.bucket) - &self.dropped {
                    self.seal(plan, step);
                }
            }
            _ => {}
        }
        plan.follow_schedule(&mut self.ledger);
        plan.prune(&mut self.ledger);
        let owed = BTreeSet::from_iter(plan.owed(&self.ledger));
        self.disk.retain(|step| *step == self.newest || owed.contains(step));
    }
}

fn event() -> impl Strategy<Value = Event> {
    use Event::{CatchUp, Choice, DiskFull, Drain, Failure, Restart, Saves, Success};
    let work = [Saves(1), Saves(2), Saves(140), Choice, Choice, Success, CatchUp];
    let faults = [Failure, DiskFull, Drain(true), Drain(false), Restart];
    prop::sample::select([&work[..], &faults].concat())
}

proptest! {
    #[test]
    fn last_step_and_every_kept_one_arrive_unless_the_disk_was_full(
        events in prop::collection::vec(event(), 0..30),
        every in 1_u64..4,
        keep_every in 2_u64..5,
    ) {
        let inputs = Inputs::new(every, keep_every);
        let plan = inputs.plan();
        let mut model = Model::default();
        for event in events.into_iter().chain([Event::Saves(1)]) {
            model.apply(plan, event);
            prop_assert!(model.disk.iter().filter(|step| !step.is_multiple_of(keep_every)).count() <= 3);
        }
        inputs.schedule.stop_after(model.newest);
        for _ in 0..10 {
            model.apply(plan, Event::Success);
            model.apply(plan, Event::Choice);
        }
        prop_assert!(model.bucket.contains(&model.newest), "old steps delay the newest");
        model.apply(plan, Event::CatchUp);
        for step in (1..=model.newest).filter(|step| step.is_multiple_of(keep_every)) {
            prop_assert!(model.bucket.contains(&step) != model.dropped.contains(&step));
        }
        prop_assert_eq!(model.ledger.bucket.stages().count(), 0);
    }
}
