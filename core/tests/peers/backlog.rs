//! Kept steps reach the bucket although the trainers or the agents restart while these steps wait.

use std::{path::Path, sync::Arc};

use tierkeep::{config::best::Mode, persist::save::Level, restore::reader::Reader};

use crate::{
    common::{self, Model, SMALL, time::simulated_time},
    peers::{
        resumed::{resume, start_changed, train},
        world::{Job, World},
    },
};

/// A shard takes four seconds.
const SLOW: u64 = 10_000;

fn world() -> (Arc<World>, tempfile::TempDir) {
    let world = World::new(&["a", "b", "c"]);
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    *world.bucket_rate.lock().unwrap() = Some(SLOW);
    (world, bucket)
}

fn start(world: &World, nodes: &[&str]) -> Job {
    start_changed(world, nodes, "copies", |config| {
        (config.disk_every, config.keep_last) = (1, Some(1));
        (config.keep_best, config.metric) = (Some(1), Some("loss".into()));
        config.mode = Some(Mode::Min);
        let bucket = config.bucket.as_mut().unwrap();
        (bucket.every, bucket.keep_last, bucket.keep_every) = (1, Some(1), Some(4));
    })
}

/// Saves steps 1 to 9 faster than the bucket takes one. Step 3 is the best.
fn outrun_the_bucket(job: &Job) {
    assert_eq!(resume(job), 0);
    for step in 1..=9_u64 {
        job.each(|ckpt| {
            let model = Model::at(ckpt.config().rank, &SMALL, step);
            let mut request = model.request(step);
            request.meta.metrics.insert("loss".into(), step.abs_diff(3) as f64);
            // SAFETY: the memory is read only during the call.
            common::wait(&unsafe { ckpt.save(request) }.unwrap(), Level::Disk);
        });
    }
}

/// Trains on, closes, and returns the steps in the bucket.
fn finish(job: &Job, bucket: &Path) -> Vec<u64> {
    train(job, 10..=11, Level::Disk);
    job.each(|ckpt| assert!(ckpt.close(std::time::Duration::from_secs(120), false).unwrap()));
    let url = format!("file://{}/run", bucket.display());
    let steps =
        Reader::open(Path::new(&url), Some(Path::new("/nowhere"))).unwrap().steps().unwrap();
    steps.into_iter().filter(|info| info.sealed).map(|info| info.key.step.0).collect()
}

#[test]
fn pending_uploads_of_long_term_checkpoints_finish_after_a_restart_on_any_nodes() {
    let Some(_time) = simulated_time() else { return };
    for nodes in [&["a", "b"][..], &["c", "a"], &["c"], &["b", "c", "a"]] {
        let (world, bucket) = world();
        outrun_the_bucket(&start(&world, &["a", "b"]));
        let job = start(&world, nodes);
        assert_eq!(resume(&job), 9);
        assert_eq!(finish(&job, bucket.path()), [3, 4, 8, 11], "{nodes:?}");
    }
}

#[test]
fn pending_uploads_of_long_term_checkpoints_finish_after_the_agents_restart() {
    let Some(_time) = simulated_time() else { return };
    for nodes in [&["a"][..], &["a", "b"]] {
        let (world, bucket) = world();
        let job = start(&world, nodes);
        outrun_the_bucket(&job);
        nodes.iter().for_each(|node| world.restart(node, |_| ()));
        assert_eq!(finish(&job, bucket.path()), [3, 4, 8, 11], "{nodes:?}");
    }
}

#[test]
fn restarted_agent_commits_a_long_term_checkpoint_left_uncommitted_on_disk() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a"]);
    let job = start_changed(&world, &["a"], "copies", |config| {
        (config.disk_every, config.keep_every, config.replicas) = (3, Some(3), Some(0));
    });
    assert_eq!(resume(&job), 0);
    train(&job, 3..=3, Level::Disk);
    train(&job, 4..=5, Level::Ram);
    let step = world.machine("a").destination().join(format!("{:020}", 3));
    let seal = common::files(&step).into_iter().find(|file| file.ends_with("CHECKPOINT.json"));
    let seal = step.join(seal.unwrap());
    // As if the agent had died while the step waited for its disk replica.
    world.restart("a", |_| std::fs::remove_file(&seal).unwrap());
    train(&job, 6..=6, Level::Disk);
    job.each(common::close);
    assert!(seal.exists());
}
