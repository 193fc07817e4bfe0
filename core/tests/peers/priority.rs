//! A restore comes before the copies that an agent makes in the background.

use std::time::{Duration, Instant};

use tierkeep::{
    StartOptions,
    config::{bucket::Bucket, redundancy::Redundancy},
    persist::save::Level,
};

use crate::{
    PATIENCE,
    common::{SIZES, files, read_whole},
    parity::start_with,
    world::{Job, World},
};

#[test]
fn an_agent_sends_the_resumed_step_to_nodes_and_bucket_only_after_the_trainer_has_read_it() {
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a"], 1, 1);
    assert_eq!(job.resume(), 0);
    job.train([1], Level::Peer);
    job.each(crate::common::close);
    drop(job);
    world.restart("b", |machine| std::fs::remove_dir_all(machine.ram.path()).unwrap());

    let bucket = tempfile::tempdir().unwrap();
    let url = format!("file://{}/run", bucket.path().display());
    let job = start_with(&world, &["a"], 1, |config| {
        config.redundancy = Redundancy::Copies;
        config.bucket = Some(Bucket::new(&url, config.disk_every).unwrap());
    });
    let is_sent = || {
        let is_payload = |file: &std::path::PathBuf| file.to_string_lossy().ends_with("tensors");
        (world.holders(1).contains(&"b".into()), files(bucket.path()).iter().any(is_payload))
    };
    let found = job.ckpts[0].1.begin(&StartOptions::default()).unwrap().unwrap();
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(is_sent(), (false, false));

    read_whole(&found, &SIZES).unwrap();
    let begun = Instant::now();
    while is_sent() != (true, true) {
        assert!(begun.elapsed() < PATIENCE, "{:?}", is_sent());
        std::thread::sleep(Duration::from_millis(20));
    }
}
