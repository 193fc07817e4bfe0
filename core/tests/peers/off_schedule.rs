//! With an agent, a wait for the bucket returns for a step that goes there although `object_every` leaves it
//! out.

use std::time::Duration;

use tierkeep::{Checkpointer, Save, config::best::Mode, persist::save::Level};

use crate::{
    common::{Model, SMALL, time::simulated_time, wait},
    peers::{
        resumed::{resume, start_changed},
        world::{Job, World},
    },
};

fn start(world: &World, nodes: &[&str], bucket: &tempfile::TempDir) -> Job {
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    let job = start_changed(world, nodes, "copies", |config| {
        (config.disk_every, config.bucket.as_mut().unwrap().every) = (1, 100);
        (config.keep_best, config.metric) = (Some(1), Some("loss".into()));
        config.mode = Some(Mode::Min);
    });
    assert_eq!(resume(&job), 0);
    job
}

fn save(ckpt: &Checkpointer, step: u64, loss: Option<f64>) -> Save {
    let model = Model::at(ckpt.config().rank, &SMALL, step);
    let mut request = model.request(step);
    request.meta.metrics.extend(loss.map(|loss| ("loss".into(), loss)));
    // SAFETY: the memory is read only during the call.
    unsafe { ckpt.save(request) }.unwrap()
}

fn assert_skipped(save: &Save) {
    let error = save.poll(Level::Object, false, Duration::from_secs(20)).unwrap_err().chain();
    assert!(error.contains("object_every = 100"), "{error}");
}

#[test]
fn every_rank_can_wait_for_the_upload_of_a_best_step_outside_the_upload_interval() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let bucket = tempfile::tempdir().unwrap();
    start(&world, &["a", "b"], &bucket).each(|ckpt| {
        wait(&save(ckpt, 1, Some(1.0)), Level::Object);
        assert_skipped(&save(ckpt, 2, Some(2.0)));
    });
}

#[test]
fn step_skipped_for_upload_is_uploaded_once_it_becomes_the_best_or_the_final_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let bucket = tempfile::tempdir().unwrap();
    start(&world, &["a"], &bucket).each(|ckpt| {
        assert_skipped(&save(ckpt, 1, None));
        wait(&save(ckpt, 1, Some(1.0)), Level::Object);
        let last = save(ckpt, 2, None);
        assert_skipped(&last);
        assert!(ckpt.stop_requested(2, 1, true));
        wait(&last, Level::Object);
    });
}
