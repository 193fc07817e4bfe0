//! A node is cut off while the job starts elsewhere, and both sides save.

use std::{sync::Arc, time::Duration};

use tierkeep::{Named, Request, Target, persist::save::Level};

use crate::{
    common::time::simulated_time,
    peers::{
        late_nodes::{ALL, begin, disconnect, leader},
        world::{Job, World},
    },
};

/// A job of one rank, which resumes from `from` and saves `step`.
fn train(world: &World, node: &str, from: u64, step: u64) -> Job {
    let job = Job::start(world, &[node], 1, 1);
    assert_eq!(job.resume(), from);
    job.train([step], Level::Disk);
    job
}

fn rollback(step: u64, attempt: u32) -> Request {
    Target::Rollback(Named { step: Some(step), attempt: Some(attempt) }).strict()
}

#[track_caller]
fn assert_refused(world: &World, parts: &[&str]) {
    for node in ["a", "c"] {
        let error = begin(leader(world, node, 1, 1), &Target::Newest.strict()).unwrap_err().chain();
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
}

/// The job on a gets to step 9 while it is cut off. Its replacement on c gets to `step`.
pub(super) fn replaced(step: u64) -> Arc<World> {
    let world = World::new(&ALL);
    let old = train(&world, "a", 0, 2);
    disconnect(&world, &["a"]);
    drop(train(&world, "c", 2, step));
    old.train([9], Level::Disk);
    drop(old);
    world.cut.lock().unwrap().clear();
    world
}

#[test]
fn resume_needs_a_user_choice_if_a_partitioned_job_got_further_than_its_replacement() {
    let Some(_time) = simulated_time() else { return };
    for (step, attempt) in [(9, 1), (3, 2)] {
        let world = replaced(3);
        assert_refused(&world, &["step 9 of attempt 1 on a", "step=3, attempt=2, rollback=True"]);
        assert_eq!(begin(leader(&world, "c", 1, 1), &rollback(step, attempt)).unwrap(), Some(step));
        assert_eq!(Job::start(&world, &["a"], 1, 1).resume(), step);
    }
}

#[test]
fn resume_needs_no_user_choice_once_a_replacement_caught_up_with_the_partitioned_job() {
    let Some(_time) = simulated_time() else { return };
    assert_eq!(Job::start(&replaced(9), &["a"], 1, 1).resume(), 9);
}

#[test]
fn restarts_on_a_partitioned_node_do_not_stop_the_live_job() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    drop(train(&world, "a", 0, 2));
    disconnect(&world, &["a"]);
    let live = train(&world, "b", 2, 10);
    drop(train(&world, "a", 2, 3));
    let other = train(&world, "a", 3, 4);
    world.cut.lock().unwrap().clear();
    std::thread::sleep(Duration::from_secs(90));
    live.train([11], Level::Disk);
    drop((live, other));
    assert_refused(&world, &["step 11 of attempt 2", "step 4 of attempt 3"]);
    assert_eq!(begin(leader(&world, "b", 1, 1), &rollback(11, 2)).unwrap(), Some(11));
}

#[test]
fn run_that_diverged_in_a_partition_refuses_to_resume_even_if_some_metadata_is_lost() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    drop(train(&world, "a", 0, 2));
    disconnect(&world, &["a"]);
    drop(train(&world, "c", 2, 3));
    assert_eq!(Job::start(&world, &["a"], 1, 1).resume(), 2);
    drop(train(&world, "a", 2, 4));
    world.restart("a", |machine| {
        tierkeep::testing::folders::remove(machine.ram.path()).unwrap();
        for name in ["attempts/00000002.json", "attempts/00000002.copy"] {
            std::fs::remove_file(machine.destination().join(name)).unwrap();
        }
    });
    world.cut.lock().unwrap().clear();
    assert_refused(&world, &["step 3 of attempt 2", "step 4 of attempt 3"]);
}
