//! What the next start of a job meets after nodes were lost, or have lost their memory.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common::time::simulated_time;
use tierkeep::{Fallback, Target, persist::save::Level};

use crate::{
    common::{self, SMALL, read_all},
    peers::{
        PATIENCE,
        lost_nodes::halves,
        world::{Job, World, has_manifest},
    },
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

fn trained(replicas: u32, level: Level) -> (Arc<World>, Job) {
    let world = World::new(&NODES);
    let job = Job::start(&world, &NODES, 4, replicas);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, level);
    (world, job)
}

/// The node loses power: it keeps its disk, and nothing of its memory.
fn lose_memory(world: &Arc<World>, node: &str) {
    world.restart(node, |machine| {
        for entry in std::fs::read_dir(machine.ram.path()).unwrap().flatten() {
            if entry.path().is_dir() {
                tierkeep::testing::folders::remove(entry.path()).unwrap();
            }
        }
    });
}

#[test]
fn saves_continue_after_the_node_of_rank_0_loses_its_ram() {
    let Some(_time) = simulated_time() else { return };
    for replicas in [1, 2] {
        let (world, job) = trained(replicas, Level::Peer);
        job.train([4], Level::Disk);
        drop(job);
        lose_memory(&world, "a");
        let job = Job::start(&world, &NODES, 4, replicas);
        assert_eq!(job.resume(), 4);
        job.train(5..=6, Level::Peer);
    }
}

#[test]
fn all_ranks_resume_from_an_older_step_if_the_user_allows_it() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let bucket = tempfile::tempdir().unwrap();
    let url = Some(format!("file://{}/run", bucket.path().display()));
    for (step, bucket, level) in [(2, url.clone(), Level::Object), (3, None, Level::Peer)] {
        *world.bucket.lock().unwrap() = bucket;
        let job = Job::start(&world, &NODES, 4, 1);
        job.resume();
        job.train([step], level);
    }
    *world.bucket.lock().unwrap() = url;
    let (_, lost) = halves(&world, 3, false).unwrap();
    let mut nodes = NODES.to_vec();
    for (node, new) in lost.into_iter().zip(["e", "f"]) {
        world.lose(node);
        world.begin(new);
        nodes.iter_mut().filter(|at| **at == node).for_each(|at| *at = new);
    }
    let job = Job::start_within(&world, &nodes, 4, 1, Duration::from_secs(6));
    let options = Target::Newest.with(Fallback::AnyStep);
    let steps =
        job.each(|ckpt| ckpt.begin(&options).map(|found| found.map(|found| found.step().0)));
    let steps: Vec<_> = steps.into_iter().map(Result::unwrap).collect();
    assert_eq!(steps, [Some(2); 4]);
}

#[test]
fn rank_can_restart_while_its_agent_searches_for_a_lost_rank_0() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = trained(1, Level::Peer);
    world.lose("a");
    drop(job);
    world.begin("e");
    let nodes = ["e", "b", "c", "d"];
    // Nobody begins here, so the agents go on with the attempt before, whose leader is gone.
    drop(Job::start(&world, &nodes, 4, 1));
    std::thread::sleep(Duration::from_secs(1));
    let job = Job::start(&world, &nodes, 4, 1);
    assert_eq!(job.resume(), 3);
}

/// While the agent of one node deletes a checkpoint on its disk, the leader of the next start may choose that
/// checkpoint from memory.
#[test]
fn a_rank_resumes_from_a_checkpoint_that_its_node_has_begun_to_delete() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b"];
    let world = World::new(&nodes);
    let job = Job::start(&world, &nodes, 2, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, Level::Peer);
    drop(job);
    let job = Job::start(&world, &["b", "a"], 2, 1);
    let found = job.ckpts[0].1.begin(&Target::Newest.strict()).unwrap().expect("a checkpoint");
    read_all(&found, &SMALL).unwrap();
    let on_disk = world.machine("a").destination().join(found.key.dir());
    let mark = on_disk.join("DELETED.json");
    std::fs::create_dir_all(&on_disk).unwrap();
    std::fs::write(&mark, b"").unwrap();
    assert_eq!(common::resume(&job.ckpts[1].1, &SMALL).unwrap(), 3);
    let end = Instant::now() + PATIENCE;
    while mark.exists() || !has_manifest(on_disk.parent().unwrap()) {
        assert!(Instant::now() < end, "{on_disk:?} is incomplete or marked");
        std::thread::sleep(Duration::from_millis(20));
    }
    job.train(4..=5, Level::Disk);
}

#[test]
fn step_of_a_multi_node_job_can_be_overwritten_and_then_survives_a_node_loss() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=2, Level::Disk);
    let again = Target::Replace(2).strict();
    assert_eq!(job.each(|ckpt| ckpt.begin(&again).unwrap().unwrap().step().0), [1, 1]);
    job.train([2], Level::Peer);
    world.lose("b");
    drop(job);
    let job = Job::start(&world, &["a", "c"], 2, 1);
    assert_eq!(job.resume(), 2);
    assert_eq!(job.each(|ckpt| ckpt.attempt().unwrap().parent.unwrap().attempt.number), [2, 2]);
}
