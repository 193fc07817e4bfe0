//! While replicas fail, training goes on, and the last step that has them still survives the loss of a node.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tierkeep::{Fallback, Target, persist::save::Level};

use crate::{
    common::{self, Model, SMALL, time::simulated_time},
    peers::{
        resumed::{resume, settle, start_changed, train},
        world::{Job, World},
    },
};

const NODES: [&str; 2] = ["a", "b"];

/// A state of rank 0 for which node b has no room.
const GROWN: [usize; 1] = [2 << 20];

fn start(world: &World, nodes: &[&str], disk_every: u64) -> Job {
    start_changed(world, nodes, "copies", |config| {
        (config.disk_every, config.keep_last) = (disk_every, Some(1));
        (config.peer_wait, config.slot_wait) = (Duration::from_secs(3), Duration::from_secs(15));
    })
}

/// Step 3 is the last one that gets replicas, in RAM or on disk.
fn protected(disk_every: u64) -> (Arc<World>, Job) {
    protected_in(World::without_disk_replicas(&["a"]), disk_every)
}

fn protected_in(world: Arc<World>, disk_every: u64) -> (Arc<World>, Job) {
    world.begin_with("b", Some(1 << 20));
    let job = start(&world, &NODES, disk_every);
    assert_eq!(resume(&job), 0);
    train(&job, [3], Level::Peer);
    (world, job)
}

fn save_grown(job: &Job, step: u64) -> Vec<tierkeep::Save> {
    job.each(|ckpt| {
        let sizes = if ckpt.config().leads() { &GROWN[..] } else { &SMALL };
        Model::at(ckpt.config().rank, sizes, step).save(ckpt, step).unwrap()
    })
}

fn train_grown(job: &Job, steps: impl IntoIterator<Item = u64>) {
    for step in steps {
        for save in save_grown(job, step) {
            common::wait(&save, Level::Ram);
            assert!(save.poll(Level::Peer, false, Duration::from_secs(60)).is_err());
        }
    }
    settle();
}

/// The step that is left without node a.
fn left_on_b(world: &World, job: Job) -> u64 {
    world.lose("a");
    drop(job);
    let options = Target::Newest.with(Fallback::AnyStep);
    let steps = start(world, &["b", "b"], 1).each(|ckpt| {
        let found = ckpt.begin(&options).unwrap().expect("a checkpoint");
        let has_grown = ckpt.config().leads() && found.step().0 > 3;
        common::read_all(&found, if has_grown { &GROWN } else { &SMALL }).unwrap();
        found.step().0
    });
    steps[0]
}

fn is_on_disk(world: &World, node: &str, step: u64) -> bool {
    world.machine(node).destination().join(format!("{step:020}")).exists()
}

#[test]
fn newest_step_with_replicas_is_not_overwritten_or_deleted_while_replication_fails() {
    let Some(_time) = simulated_time() else { return };
    // With 2, the schedule leaves step 3 out.
    for disk_every in [1, 2] {
        let (world, job) = protected(disk_every);
        train_grown(&job, 4..=8);
        assert_eq!(left_on_b(&world, job), 3);
    }
}

#[test]
fn last_replicated_step_survives_close() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = protected(2);
    train_grown(&job, [4]);
    job.each(common::close);
    assert_eq!(left_on_b(&world, job), 3);
}

#[test]
fn last_replicated_step_survives_job_and_agent_restarts() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = protected(1);
    train_grown(&job, 4..=6);
    drop(job);
    let job = start(&world, &NODES, 1);
    job.each(|ckpt| assert_eq!(ckpt.begin(&Target::Newest.strict()).unwrap().unwrap().step().0, 6));
    train_grown(&job, 7..=8);
    world.restart("a", |_| ());
    train_grown(&job, 9..=11);
    assert!(is_on_disk(&world, "a", 3));
    assert_eq!(left_on_b(&world, job), 3);
}

#[test]
fn last_replicated_step_is_deleted_once_a_newer_one_has_replicas() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = protected(2);
    train_grown(&job, 4..=6);
    assert!(NODES.iter().all(|node| is_on_disk(&world, node, 3)));
    train(&job, [7], Level::Peer);
    settle();
    assert!(!NODES.iter().any(|node| is_on_disk(&world, node, 3)));
}

#[test]
fn save_does_not_overwrite_the_last_replicated_step_while_the_disk_fails() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = protected(1000);
    let in_the_way = world.machine("b").destination().join(format!("{:020}", 3));
    std::fs::write(&in_the_way, b"").unwrap();
    train_grown(&job, [4]);
    let refused = save_grown(&job, 5).remove(1).poll(Level::Staged, false, Duration::ZERO);
    let error = refused.unwrap_err().chain();
    assert!(error.contains("step 3 is the last step with replicas on other nodes"), "{error}");
    std::fs::remove_file(in_the_way).unwrap();
    train_grown(&job, [6]);
    assert_eq!(left_on_b(&world, job), 3);
}

#[test]
fn disk_replicas_protect_newer_steps_while_the_replica_node_has_no_free_ram() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = protected_in(World::new(&["a"]), 1);
    train_grown(&job, [4]);
    save_grown(&job, 5).iter().for_each(|save| common::wait(save, Level::Disk));
    assert_eq!(left_on_b(&world, job), 5);
}

/// A new agent finds its steps one by one, the oldest first. Here it never finds the newest.
#[test]
fn new_agent_of_the_leader_does_not_wait_for_replicas_of_an_older_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&NODES);
    let job = start_changed(&world, &NODES, "copies", |config| {
        (config.disk_every, config.peer_wait) = (1000, Duration::from_secs(3600));
    });
    assert_eq!(resume(&job), 0);
    train(&job, 1..=2, Level::Peer);
    settle();
    world.restart("a", |machine| {
        let dirs = |dir: PathBuf| dir.read_dir().into_iter().flatten().map(|it| it.unwrap().path());
        let steps =
            dirs(machine.ram.path().into()).flat_map(|run| dirs(run.join(format!("{:020}", 2))));
        let manifest = steps.map(|dir| dir.join("rank-000000.json")).find(|file| file.exists());
        std::fs::remove_file(manifest.unwrap()).unwrap();
    });
    settle();
    train(&job, 3..=5, Level::Peer);
}
