//! The pointers to a run on nodes outside its job.

use std::{sync::Arc, time::Duration};

use tierkeep::{StartOptions, persist::save::Level};

use crate::{
    common::{self, time::simulated_time},
    peers::{
        late::{ALL, begin, cut_power, leader},
        world::{Job, World},
    },
};

fn count(world: &World) -> usize {
    let files = ALL.iter().flat_map(|node| common::files(world.machine(node).disk.path()));
    files.filter(|file| file.to_string_lossy().contains("sealed-")).count()
}

fn train(world: &Arc<World>) {
    let job = Job::start(world, &["a"], 1, 0);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    assert_eq!(count(world), 3);
}

#[test]
fn the_next_start_deletes_the_pointers_of_a_deleted_run() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train(&world);
    cut_power(&world);
    std::fs::remove_dir_all(world.machine("a").destination()).unwrap();
    assert_eq!(begin(leader(&world, "b", 1, 0), &StartOptions::default()).unwrap(), None);
    assert_eq!(count(&world), 0);
}

#[test]
fn an_agent_that_sees_the_deletion_of_a_run_deletes_its_pointers() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train(&world);
    std::thread::sleep(Duration::from_secs(5));
    std::fs::remove_dir_all(world.machine("a").destination()).unwrap();
    std::thread::sleep(Duration::from_secs(120));
    assert_eq!(count(&world), 0);
}
