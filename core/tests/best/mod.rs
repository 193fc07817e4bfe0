//! A good step is never lost to a bad one: what stays for what it is, and what a second save of a step
//! brings.

mod clock;
mod deleters;
mod restarts;
mod slow_tiers;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::common::time::simulated_time;
use crate::common::{
    self, Places, close, events,
    gate::{Gate, broken},
    wait,
};
use tierkeep::{
    Named, Target,
    checkpointer::{Checkpointer, SaveRequest},
    config::{Config, best::Mode},
    format::manifest::Meta,
    persist::save::{Level, Save},
    restore::{reader::Reader, shard::meta_of},
    state::{
        Memory, State, Tensor, TensorSpec,
        dtype::Dtype,
        strided::Address,
        value::{Lib, TensorRef, Value},
    },
    testing::hooked::{Hooked, Op},
    tier::{Tier, TierKind},
};

/// A layer of two floats, and a mask that has infinity from the beginning.
struct Weights {
    layer: Vec<f32>,
    mask: Vec<f32>,
}

impl Weights {
    fn of(value: f32) -> Self {
        Self { layer: vec![value, 1.0], mask: vec![0.0, f32::NEG_INFINITY] }
    }

    fn request(&self, step: u64, metrics: &[(&str, f64)], tags: &[&str]) -> SaveRequest {
        let mut entries = Vec::new();
        let mut tensors = Vec::new();
        for (name, values) in [("layer", &self.layer), ("mask", &self.mask)] {
            let name: Arc<str> = name.into();
            let leaf =
                TensorRef { name: name.clone(), lib: Lib::Numpy, param: false, global: None };
            entries.push((Value::Str(name.to_string()), Value::Tensor(leaf)));
            tensors.push(Tensor {
                spec: Arc::new(TensorSpec {
                    name,
                    dtype: Dtype::F32,
                    shape: vec![values.len() as u64],
                    part_of: None,
                    held_by: Vec::new(),
                }),
                memory: Memory::Contiguous(Address::read_only(values.as_ptr().cast())),
                late: false,
            });
        }
        let metrics = metrics.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
        let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
        SaveRequest {
            step,
            state: State { tree: Value::Dict(entries), tensors },
            meta: Meta { metrics, tags, saved_unix_ms: 0 },
            bring: None,
            overlap: false,
            skip_if_busy: false,
            keep_alive: Box::new(()),
            interrupted: None,
        }
    }

    fn save(
        &self,
        ckpt: &Checkpointer,
        step: u64,
        metrics: &[(&str, f64)],
        tags: &[&str],
    ) -> tierkeep::Result<Save> {
        // SAFETY: the memory is read only during the call.
        unsafe { ckpt.save(self.request(step, metrics, tags)) }
    }
}

fn sealed(destination: &Path, ram: &Path) -> Vec<u64> {
    let reader = Reader::open(destination, Some(ram)).unwrap();
    let steps = reader.steps().unwrap().into_iter().filter(|info| info.sealed);
    steps.map(|info| info.key.step.0).collect()
}

fn keeping_best(places: &Places, count: usize, mode: Mode) -> Config {
    let mut config = places.config();
    (config.keep_last, config.keep_best) = (Some(1), Some(count));
    (config.metric, config.mode) = (Some("loss".into()), Some(mode));
    config
}

#[test]
fn best_checkpoints_are_kept_in_addition_to_the_newest() {
    let places = Places::new();
    let ckpt = Checkpointer::open(keeping_best(&places, 2, Mode::Min)).unwrap();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    let losses = [3.0, 1.0, f64::NAN, 2.0, 1.0, 9.0];
    for (step, loss) in (1..).zip(losses) {
        let save = Weights::of(step as f32).save(&ckpt, step, &[("loss", loss)], &[]).unwrap();
        wait(&save, Level::Disk);
    }
    let plain = Weights::of(7.0).save(&ckpt, 7, &[], &[]).unwrap();
    wait(&plain, Level::Disk);
    close(&ckpt);
    assert_eq!(sealed(&places.destination(), places.ram()), [2, 5, 7]);
}

#[test]
fn metrics_added_after_a_save_are_stored_and_used_to_pick_the_best_checkpoint() {
    const NAMED: &str = "tierkeep:named"; // So that only the metric keeps a step.
    let places = Places::new();
    let ckpt = Checkpointer::open(keeping_best(&places, 1, Mode::Max)).unwrap();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    for step in 1..=4 {
        let weights = Weights::of(step as f32);
        wait(&weights.save(&ckpt, step, &[("lr", 0.1)], &["early"]).unwrap(), Level::Disk);
        let better = if step == 2 { 5.0 } else { 1.0 };
        let news = [("loss", better), ("lr", 0.1)];
        let again = weights.save(&ckpt, step, &news, &["evaluated", NAMED]).unwrap();
        assert_eq!(again.step(), step);
        let notes = || common::files(&places.destination().join("_notes"));
        let before = notes(); // Retention may delete those of older steps at any time.
        weights.save(&ckpt, step, &news, &["evaluated", NAMED]).unwrap();
        weights.save(&ckpt, step, &[], &[]).unwrap();
        assert!(notes().iter().all(|note| before.contains(note)), "nothing new writes nothing");
    }
    close(&ckpt);
    assert_eq!(sealed(&places.destination(), places.ram()), [2, 4]);
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let steps = reader.steps().unwrap();
    assert_eq!(steps[0].metrics, [("loss".into(), 5.0), ("lr".into(), 0.1)].into());
    assert_eq!(steps[0].tags, ["early", "evaluated", NAMED]);
    let next = Checkpointer::open(places.config()).unwrap();
    let found = next.begin(&Target::Newest.strict()).unwrap();
    assert_eq!(meta_of(&found.unwrap()).unwrap().tags, ["early", "evaluated", NAMED]);
}

#[test]
fn metrics_are_kept_while_storage_that_may_hold_their_step_is_unreachable() {
    let places = Places::new();
    let silent = Arc::new(AtomicBool::new(false));
    let mut config = places.config();
    config.keep_last = Some(1);
    let hooked = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let silent = silent.clone();
        Arc::new(Hooked::before(tier, move |call| {
            let fails = call.kind == TierKind::Ram && call.op == Op::List;
            if fails && silent.load(Ordering::SeqCst) { Err(broken("silent")) } else { Ok(()) }
        }))
    };
    let ckpt = Checkpointer::open_wrapped(config, &hooked).unwrap();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    for step in 1..=5 {
        wait(&Weights::of(step as f32).save(&ckpt, step, &[], &[]).unwrap(), Level::Disk);
    }
    let evaluated = |step: u64| {
        Weights::of(step as f32).save(&ckpt, step, &[("loss", 0.5)], &[]).unwrap();
        events(&ckpt)
            .into_iter()
            .filter(|event| event.contains("has been deleted meanwhile"))
            .count()
    };
    assert_eq!(evaluated(1), 1, "no tier has step 1 any more");
    silent.store(true, Ordering::SeqCst);
    assert_eq!(evaluated(2), 0, "memory may have step 2");
    silent.store(false, Ordering::SeqCst);
    close(&ckpt);
}

#[test]
fn saving_a_step_again_with_different_weights_is_reported_as_an_error() {
    let places = Places::new();
    let ckpt = places.open();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    let mut weights = Weights::of(1.0);
    wait(&weights.save(&ckpt, 10, &[], &[]).unwrap(), Level::Disk);
    weights.save(&ckpt, 10, &[], &[]).unwrap();
    weights.layer[1] += 1.0;
    let error = weights.save(&ckpt, 10, &[("loss", 0.5)], &[]).unwrap_err().to_string();
    assert!(error.contains("step 10 is saved already, with other values of layer"), "{error}");
    weights.save(&ckpt, 11, &[("loss", 0.5)], &[]).unwrap();
    close(&ckpt);
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let steps = reader.steps().unwrap();
    assert!(steps[0].metrics.is_empty(), "the metrics of other weights");
    assert_eq!(steps[1].metrics.len(), 1);
}

#[test]
fn checkpoints_with_nan_or_infinity_never_evict_the_last_finite_one() {
    let places = Places::new();
    let mut config = places.config();
    config.keep_last = Some(1);
    let ckpt = Checkpointer::open(config.clone()).unwrap();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    for (step, value) in [(1, 1.0), (2, 2.0), (3, f32::INFINITY), (4, f32::NAN), (5, f32::NAN)] {
        wait(&Weights::of(value).save(&ckpt, step, &[], &[]).unwrap(), Level::Disk);
    }
    let logged: Vec<String> =
        events(&ckpt).into_iter().filter(|event| event.starts_with("non_finite")).collect();
    assert_eq!(
        logged,
        [
            "non_finite: step 3 has NaN or infinity in layer: tierkeep keeps step 2, the newest without \
             them; to go back to it, use restore(state, rollback_to=2)"
        ]
    );
    close(&ckpt);
    drop(ckpt);
    assert_eq!(sealed(&places.destination(), places.ram()), [2, 5]);
    // The next attempt goes back, and what has gone bad goes as any other.
    let ckpt = Checkpointer::open(config).unwrap();
    ckpt.begin(&Target::Rollback(Named::step(2)).strict()).unwrap();
    for step in 3..=4 {
        wait(&Weights::of(1.0).save(&ckpt, step, &[], &[]).unwrap(), Level::Disk);
    }
    assert!(!events(&ckpt).iter().any(|event| event.starts_with("non_finite")));
    close(&ckpt);
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let line = reader.steps().unwrap().into_iter().filter(|info| info.in_lineage && info.sealed);
    assert_eq!(line.map(|info| info.key.step.0).collect::<Vec<_>>(), [4]);
}

#[test]
fn saves_with_unchanged_weights_warn_once() {
    let places = Places::new();
    let ckpt = Checkpointer::open(places.config()).unwrap();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    // A warm-up from a rate of 0, then a training, then a cell that made a new model.
    for (step, value) in (1..).zip([0.0, 0.0, 0.0, 1.0, 2.0, 2.0, 2.0, 2.0, 2.0]) {
        Weights::of(value).save(&ckpt, step, &[], &[]).unwrap();
    }
    let logged = events(&ckpt).into_iter().filter(|event| event.starts_with("unchanged"));
    assert_eq!(
        logged.collect::<Vec<_>>(),
        [
            "unchanged: step 8 and the 3 saves before it have the same weights: check that the state \
             holds the model that trains. After creating a new model, create the state again"
        ]
    );
    close(&ckpt);
}

#[test]
fn tagged_or_repeated_save_waits_for_a_free_buffer_instead_of_skipping() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let gate = Gate::default();
    let ckpt = Checkpointer::open_wrapped(places.alone(), &|tier| gate.around(tier)).unwrap();
    ckpt.begin(&Target::Newest.strict()).unwrap();
    let skipping = |step, tags: &[&str]| {
        let weights = Weights::of(1.0);
        let request = SaveRequest { skip_if_busy: true, ..weights.request(step, &[], tags) };
        // SAFETY: the memory is read only during the call.
        unsafe { ckpt.save(request) }.unwrap()
    };
    gate.slow.store(true, Ordering::SeqCst);
    // The disk has one step in hand, and the newest is kept: nothing is free until the gate opens.
    let fill = |from: u64| {
        let mut in_a_row = 0;
        let is_full = |step: &u64| {
            std::thread::sleep(Duration::from_millis(5));
            in_a_row =
                if skipping(*step, &[]).progress().skipped.is_some() { in_a_row + 1 } else { 0 };
            in_a_row == 20
        };
        (from..from + 1000).find(is_full).expect("every slot in use")
    };
    let skipped = fill(1);
    let opened = Arc::new(AtomicBool::new(false));
    let opening = std::thread::spawn({
        let gate = gate.clone();
        let opened = opened.clone();
        move || {
            std::thread::sleep(Duration::from_millis(200));
            opened.store(true, Ordering::SeqCst);
            gate.slow.store(false, Ordering::SeqCst);
        }
    });
    let second = skipping(skipped, &[]);
    assert!(opened.load(Ordering::SeqCst) && second.progress().skipped.is_none());
    opening.join().unwrap();
    wait(&second, Level::Disk);
    gate.slow.store(true, Ordering::SeqCst);
    let skipped = fill(skipped + 1);
    let gate = gate.clone();
    let opening = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(200));
        gate.slow.store(false, Ordering::SeqCst);
    });
    let tagged = skipping(skipped + 1, &["last"]);
    assert!(tagged.progress().skipped.is_none());
    opening.join().unwrap();
    close(&ckpt);
}
