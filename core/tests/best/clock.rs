//! `object_every_minutes` leaves out no step that should stay.

use std::{path::Path, time::Duration};

use tierkeep::{
    Target,
    checkpointer::Checkpointer,
    config::{Config, bucket::Bucket},
    persist::save::Level,
};

use crate::{
    best::{
        Mode, Weights, keeping_best,
        restarts::{bucket, bucket_dir},
        sealed,
    },
    common::{Places, close, time::simulated_time, wait},
};

/// Two ranks save steps 1 to 6, with one upload an hour. `after` is called after each save.
fn uploads(
    set: impl Fn(&mut Bucket) + Sync,
    after: impl Fn(&Checkpointer, u64) + Sync,
) -> Vec<u64> {
    let places = Places::new();
    let rank = |rank| {
        let mut bucket = Bucket { every_minutes: Some(60), keep_last: Some(9), ..bucket(&places) };
        set(&mut bucket);
        let Config { keep_best, metric, mode, .. } = keeping_best(&places, 1, Mode::Min);
        let config =
            Config { keep_best, metric, mode, bucket: Some(bucket), ..places.config_of(rank, 2) };
        let ckpt = Checkpointer::open(config).unwrap();
        ckpt.begin(&Target::Newest.strict()).unwrap();
        for step in 1..=6 {
            wait(&Weights::of(step as f32).save(&ckpt, step, &[], &[]).unwrap(), Level::Disk);
            std::thread::sleep(Duration::from_secs(1));
            after(&ckpt, step);
        }
        close(&ckpt);
    };
    std::thread::scope(|scope| (0..2).for_each(|r| drop(scope.spawn(move || rank(r)))));
    sealed(&bucket_dir(&places), Path::new("/nowhere"))
}

fn evaluate(ckpt: &Checkpointer, step: u64) {
    Weights::of(step as f32).save(ckpt, step, &[("loss", 1.0)], &[]).unwrap();
}

#[test]
fn pinned_and_best_steps_are_uploaded_even_between_time_based_uploads() {
    let Some(_time) = simulated_time() else { return };
    let keep = |ckpt: &Checkpointer, step| match (ckpt.config().rank, step) {
        (1, 2) => ckpt.pin(step, true).unwrap(),
        (0, 4) => evaluate(ckpt, step),
        _ => {}
    };
    assert_eq!(uploads(|_| (), keep), [1, 2, 4]);
}

#[test]
fn step_found_to_be_the_best_after_other_ranks_closed_is_still_uploaded() {
    let Some(_time) = simulated_time() else { return };
    let evaluate_last = |ckpt: &Checkpointer, step| {
        if ckpt.config().leads() && step == 6 {
            std::thread::sleep(Duration::from_secs(5));
            evaluate(ckpt, step);
        }
    };
    assert_eq!(uploads(|_| (), evaluate_last), [1, 6]);
}

#[test]
fn steps_to_keep_forever_override_the_upload_timer_unless_that_means_every_step() {
    let Some(_time) = simulated_time() else { return };
    for (every, steps) in [(2, &[2, 4, 6][..]), (1, &[1])] {
        let set = |bucket: &mut Bucket| (bucket.every, bucket.keep_every) = (every, Some(every));
        assert_eq!(uploads(set, |_, _| ()), steps);
    }
}
