//! A job without replicas restarts on a disk that has become read-only.

use tierkeep::persist::save::Level;
use tierkeep_test_os::disk::{self, Health};

use crate::{
    common::time::simulated_time,
    peers::world::{Job, World},
};

/// Saves step 1 to disk, and then steps 2 and 3 in two starts while the disk is read-only.
fn train_on_broken_disk(broken: usize, start: impl Fn() -> Job) {
    for (step, level, health) in [
        (1, Level::Disk, Health::Good),
        (2, Level::Ram, Health::ReadOnly),
        (3, Level::Ram, Health::ReadOnly),
    ] {
        disk::set_health(broken, health);
        let job = start();
        assert_eq!(job.resume(), step - 1);
        job.train([step], level);
    }
}

#[test]
fn a_job_without_replicas_restarts_on_a_read_only_disk() {
    let Some(_time) = simulated_time() else { return };
    for nodes in [&["a"][..], &["a", "b"]] {
        let world = World::new(nodes);
        let start = || Job::start(&world, nodes, nodes.len().try_into().unwrap(), 0);
        let broken = disk::add_common(world.machine("a").disk.path());
        train_on_broken_disk(broken, start);
        disk::set_health(broken, Health::Good);
        let job = start();
        assert_eq!(job.resume(), 3);
        job.train([4], Level::Disk);
    }
}
