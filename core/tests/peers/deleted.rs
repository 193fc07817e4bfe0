//! A new job gets the path of a run whose directories were deleted while RAM still has its checkpoints.

use std::sync::Arc;

use tierkeep::{Hint, Named, Target, checkpointer::Checkpointer, persist::save::Level};

use crate::{
    common::{self, SMALL, time::simulated_time},
    peers::world::{Job, World},
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

fn start(world: &World, nodes: &[&str]) -> Job {
    Job::start(world, nodes, u32::try_from(nodes.len()).unwrap(), 1)
}

/// Trains from `step` to the next one, and ends after all its copies are written.
fn train(world: &World, nodes: &[&str], step: u64) {
    let job = start(world, nodes);
    assert_eq!(job.resume(), step);
    job.train([step + 1], Level::Peer);
    job.each(common::close);
    std::thread::sleep(std::time::Duration::from_secs(2));
}

fn delete(world: &World, nodes: &[&str]) {
    for node in nodes {
        // Not all nodes have it.
        let _ = tierkeep::testing::folders::remove(world.machine(node).destination());
    }
}

fn deleted(nodes: &[&str]) -> Arc<World> {
    let world = World::new(&NODES);
    train(&world, nodes, 0);
    train(&world, nodes, 1);
    delete(&world, &NODES);
    world
}

#[test]
fn a_job_with_the_path_of_a_deleted_run_starts_at_step_0_and_then_resumes_its_own_steps() {
    let Some(_time) = simulated_time() else { return };
    for (old, new) in [(&["a"][..], &["a"][..]), (&["a", "b"], &["b", "a"]), (&["a"], &["c", "d"])]
    {
        let world = deleted(old);
        train(&world, new, 0);
        train(&world, old, 1);
    }
}

#[test]
fn step_of_a_deleted_run_can_be_restored_if_requested_explicitly() {
    let Some(_time) = simulated_time() else { return };
    let world = deleted(&["a"]);
    let options = Target::Step(Named::step(2)).strict();
    let ckpt = world.open("a", 1);
    common::read_all(&ckpt.begin(&options).unwrap().unwrap(), &SMALL).unwrap();
}

#[test]
fn job_still_resumes_if_its_directory_was_deleted_on_nodes_it_no_longer_uses() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    train(&world, &["a"], 0);
    train(&world, &["c"], 1);
    delete(&world, &["a", "b", "d"]);
    world.lose("c");
    assert_eq!(start(&world, &["a"]).resume(), 2);
}

#[test]
fn startup_is_refused_if_the_run_looks_deleted_but_one_of_its_nodes_is_down() {
    let Some(_time) = simulated_time() else { return };
    let world = deleted(&["a", "b"]);
    world.lose("b");
    let ckpt = Checkpointer::open(world.config("a", 0, 1, 1)).unwrap();
    let error = ckpt.begin(&Target::Newest.strict()).unwrap_err();
    assert!(error.chain().contains("tierkeep rm --force"), "{}", error.chain());
    assert_ne!(error.hint(), Some(Hint::AcceptOlder));
}

#[test]
fn startup_is_refused_if_the_run_was_deleted_locally_but_other_disks_have_replicas() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    train(&world, &["a"], 0);
    delete(&world, &["a"]);
    let error = world.open("a", 1).begin(&Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("was deleted on a, but other disks still have it"), "{error}");
}

#[test]
fn step_counts_as_deleted_only_if_no_node_has_it_on_disk() {
    let Some(_time) = simulated_time() else { return };
    for (nodes, step, words) in [(&NODES[..], 1, "was deleted"), (&["a"], 2, "rollback_to=1")] {
        let world = World::new(&NODES);
        let job = start(&world, &["a", "b"]);
        job.resume();
        job.train([1, 2], Level::Disk);
        drop(job);
        std::thread::sleep(std::time::Duration::from_secs(2));
        for node in nodes {
            let folder = world.machine(node).destination().join(format!("{:020}", 2));
            let _ = tierkeep::testing::folders::remove(folder); // Not all nodes have it.
        }
        if step == 1 {
            std::thread::sleep(std::time::Duration::from_secs(120)); // No repair brings it back.
        }
        let job = start(&world, &["a", "b"]);
        assert_eq!(job.resume(), step);
        std::thread::sleep(std::time::Duration::from_secs(1));
        let events = job.each(common::events).concat();
        assert!(events.iter().any(|event| event.contains(words)), "{events:?}");
        drop(job);
        assert_eq!(start(&world, &["b", "a"]).resume(), step);
    }
}
