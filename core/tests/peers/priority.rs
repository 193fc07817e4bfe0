//! A restore comes before the copies that an agent makes in the background.

use std::time::{Duration, Instant};

use crate::common::time::simulated_time;
use tierkeep::{
    Target,
    config::{bucket::Bucket, redundancy::Redundancy},
    persist::save::Level,
};

use crate::{
    common::{SIZES, close, files, read_all},
    peers::{
        PATIENCE,
        parity::start_with,
        world::{Job, World},
    },
};

fn is_sent_only_after_the_read(job: &Job, is_sent: impl Fn() -> bool) {
    let found = job.ckpts[0].1.begin(&Target::Newest.strict()).unwrap().unwrap();
    std::thread::sleep(Duration::from_secs(1));
    assert!(!is_sent(), "the agent did not wait");
    read_all(&found, &SIZES).unwrap();
    let begun = Instant::now();
    while !is_sent() {
        assert!(begun.elapsed() < PATIENCE, "the agent still waits");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn an_agent_replicates_the_resumed_step_after_the_trainer_has_read_it() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = start_with(&world, &["a"], 1, |config| config.redundancy = Redundancy::Copies);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    world.restart("b", |machine| tierkeep::testing::folders::remove(machine.ram.path()).unwrap());
    is_sent_only_after_the_read(&job, || world.holders(1).contains(&"b".into()));
}

#[test]
fn an_agent_uploads_the_resumed_step_after_the_trainer_has_read_it() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a"], 1, 1);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Disk);
    job.each(close);
    drop(job);
    let bucket = tempfile::tempdir().unwrap();
    let url = format!("file://{}/run", bucket.path().display());
    let job = start_with(&world, &["a"], 1, |config| {
        config.redundancy = Redundancy::Copies;
        config.bucket = Some(Bucket::new(&url, config.disk_every).unwrap());
    });
    is_sent_only_after_the_read(&job, || {
        files(bucket.path()).iter().any(|file| file.to_string_lossy().ends_with(".safetensors"))
    });
}
