//! A request for memory takes neither the last copy of a kept step nor the protection of a resumed one.

use std::{path::Path, time::Duration};

use tierkeep::{
    Config, Target, config::bucket::Bucket, persist::save::Level, restore::reader::Reader,
};
use tierkeep_test_os::disk::{self, Health};

use crate::{
    common::{self, Model, time::simulated_time},
    peers::{
        eviction::{STATE, cluster, resume_and_train, start},
        kept_in_ram::{KEPT, crash, restart},
        resumed::settle,
        world::{Job, World},
    },
};

const LONG: Duration = Duration::from_secs(120);

/// A run without a disk tier. Only kept and resumed steps are due for its bucket.
pub(super) struct BucketOnly(tempfile::TempDir);

impl BucketOnly {
    pub(super) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn url(&self) -> String {
        format!("file://{}/run", self.0.path().display())
    }

    pub(super) fn start(&self, world: &World, nodes: &[&str], change: impl Fn(&mut Config)) -> Job {
        start(world, "run", nodes, |config| {
            let bytes_per_second_max = *world.bucket_rate.lock().unwrap();
            let bucket = Bucket::new(&self.url(), 1000).unwrap();
            config.bucket = Some(Bucket { bytes_per_second_max, wait: LONG, ..bucket });
            (config.destination, config.slots) = (self.url().into(), 3);
            (config.slot_wait, config.peer_wait) = (LONG, LONG);
            change(config);
        })
    }

    /// Crashes with steps 2 to 4 in the slots, and nowhere else.
    pub(super) fn crash(&self, world: &World, nodes: &[&str]) {
        let job = self.start(world, nodes, |config| config.replicas = Some(0));
        resume_and_train(&job, 0, Level::Ram);
        train(&job, 3..=4, Level::Ram);
    }

    /// Restarts with `kept` as a kept step, trains on and closes. Then the bucket must have that step.
    pub(super) fn restart(&self, world: &World, nodes: &[&str], replicas: u32, kept: u64) {
        let job = self.start(world, nodes, |config| {
            config.replicas = Some(replicas);
            let bucket = config.bucket.as_mut().unwrap();
            (bucket.every, bucket.keep_every) = (kept, Some(kept));
        });
        resume_and_train(&job, 4, if replicas == 0 { Level::Ram } else { Level::Peer });
        job.each(|ckpt| assert!(ckpt.close(LONG, false).unwrap()));
        let reader = Reader::open(Path::new(&self.url()), Some(Path::new("/nowhere"))).unwrap();
        let steps = reader.steps().unwrap();
        assert!(steps.iter().any(|info| info.sealed && info.key.step.0 == kept), "{steps:?}");
    }
}

pub(super) fn train(job: &Job, steps: impl IntoIterator<Item = u64>, level: Level) {
    for step in steps {
        job.each(|ckpt| {
            let save = Model::at(ckpt.config().rank, &STATE, step).save(ckpt, step).unwrap();
            assert!(save.poll(level, false, LONG).unwrap(), "step {step}");
        });
    }
}

#[test]
fn restore_fails_rather_than_evict_a_long_term_checkpoint_while_the_disk_is_full() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 20);
    crash(&world, &["a", "b"]);
    let disk = disk::add_common(world.machine("b").disk.path());
    let job = start(&world, "run", &["b", "a"], |config| {
        (config.disk_every, config.keep_every, config.replicas) = (KEPT, Some(KEPT), Some(0));
    });
    disk::set_health(disk, Health::Full);
    let error = job.ckpts[0].1.begin(&Target::Newest.strict()).unwrap_err().chain();
    for part in ["keeps rank 1's shard of step 3 of ", "kept step", "No space left"] {
        assert!(error.contains(part), "{error}");
    }
    drop(job);
    disk::set_health(disk, Health::Good);
    restart(&world, &["b", "a"], 0);
}

#[test]
fn save_waits_for_the_upload_of_a_long_term_checkpoint_before_reusing_its_memory() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 30);
    let run = BucketOnly::new();
    run.crash(&world, &["a", "b"]);
    *world.slow_step.lock().unwrap() = Some(KEPT);
    run.restart(&world, &["b", "a"], 0, KEPT);
}

#[test]
fn resumed_step_survives_a_node_loss_after_its_replicas_were_evicted() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b", "c", "d"], 40);
    world.no_disk_replicas.store(true, std::sync::atomic::Ordering::Relaxed);
    resume_and_train(&start(&world, "run", &["b", "c", "a", "d"], |_| ()), 0, Level::Peer);
    let job = start(&world, "run", &["b", "c"], |_| ());
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &STATE).unwrap(), 2));
    ["a", "d"].into_iter().for_each(|node| world.leave(node));
    std::thread::sleep(Duration::from_secs(30)); // Simulated. The replicas move to `b` and `c`.
    ["a", "d"].into_iter().for_each(|node| world.lose(node));
    // A larger step needs the memory. No newer step becomes complete, because only one rank saves.

    Model::at(1, &[5 * STATE[0] / 2], 3).save(&job.ckpts[1].1, 3).unwrap();
    settle();
    world.lose("b");
    drop(job);
    world.begin("e");
    let job = start(&world, "run", &["e"], |_| ());
    assert_eq!(common::resume(&job.ckpts[0].1, &STATE).unwrap(), 2);
}

#[test]
fn replicas_of_a_restoring_job_are_written_to_disk_before_another_job_evicts_them() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 20);
    resume_and_train(&start(&world, "run", &["a"], |_| ()), 0, Level::Peer);
    let job = start(&world, "run", &["a"], |_| ());
    let reading = job.ckpts[0].1.begin(&Target::Newest.strict()).unwrap();
    settle();
    let other = start(&world, "other", &["b"], |config| config.replicas = Some(0));
    assert_eq!(common::resume(&other.ckpts[0].1, &STATE).unwrap(), 0);
    Model::at(0, &[2 * STATE[0]], 1).save(&other.ckpts[0].1, 1).unwrap();
    world.lose("a");
    drop((reading, job));
    world.begin("c");
    let job = start(&world, "run", &["c"], |_| ());
    assert_eq!(common::resume(&job.ckpts[0].1, &STATE).unwrap(), 2);
}
