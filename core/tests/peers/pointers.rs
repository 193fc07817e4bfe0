//! The pointers to a run on nodes outside its job.

use std::{sync::Arc, time::Duration};

use tierkeep::{StartOptions, persist::save::Level};

use crate::{
    common::{self, time::simulated_time},
    peers::{
        identity::logged,
        late_nodes::{ALL, assert_needs_fresh, begin, cut_power, disconnect, leader},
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
fn new_job_removes_the_metadata_that_a_deleted_run_left_on_other_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train(&world);
    world.machine("a").delete_run();
    assert_eq!(begin(leader(&world, "b", 1, 0), &StartOptions::default()).unwrap(), None);
    assert_eq!(count(&world), 0);
}

#[test]
fn an_empty_disk_after_a_power_cut_is_not_taken_for_a_deleted_run() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train(&world);
    cut_power(&world);
    world.machine("a").delete_run();
    for node in ["a", "b"] {
        assert_needs_fresh(&leader(&world, node, 1, 0), "the disks of those nodes are mounted");
    }
    for fresh in [true, false] {
        let options = StartOptions { fresh, ..StartOptions::default() };
        assert_eq!(begin(leader(&world, "a", 1, 0), &options).unwrap(), None);
    }
}

#[test]
fn agents_remove_the_leftover_metadata_of_a_deleted_run_after_the_idle_timeout() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&[]);
    *world.idle.lock().unwrap() = Some(Duration::from_secs(30));
    ALL.iter().for_each(|node| world.begin(node));
    train(&world);
    std::thread::sleep(Duration::from_secs(5));
    world.machine("a").delete_run();
    std::thread::sleep(Duration::from_secs(120));
    assert_eq!(count(&world), 0);
}

#[test]
fn error_names_the_unreachable_nodes_that_the_job_moved_to() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    for (nodes, step) in [(["a", "b"], 0), (["c", "spare"], 1)] {
        let job = Job::start(&world, &nodes, 2, 0);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Disk);
    }
    cut_power(&world);
    // Node b has a disk replica of rank 0, with the records.
    let [from, to] = ["c", "b"].map(|node| world.machine(node).destination());
    let is_copied = |file: &&std::path::PathBuf| {
        file.starts_with("attempts") || file.starts_with(format!("{:020}", 2))
    };
    for file in common::files(&from).iter().filter(is_copied) {
        std::fs::create_dir_all(to.join(file).parent().unwrap()).unwrap();
        std::fs::copy(from.join(file), to.join(file)).unwrap();
    }
    disconnect(&world, &["c", "spare"]);
    let job = Job::start(&world, &["a", "b"], 2, 0);
    for error in job.each(|ckpt| ckpt.begin(&StartOptions::default()).map(drop).unwrap_err()) {
        let error = error.chain();
        assert!(
            error.contains("c, spare (needed for step 2 ") && error.contains("again when"),
            "{error}"
        );
    }
    let lines = logged(&job.ckpts[1].1, "waiting");
    assert!(lines.len() == 1 && lines[0].contains("which waits for other nodes"), "{lines:?}");
}
