//! Starts with the default fallback, after a run has diverged.

use std::sync::Arc;

use tierkeep::{
    Checkpointer, Fallback, Reader, Target,
    catalog::resume_point::ResumeRequest,
    ids::{Rank, Step},
    persist::save::Level,
};

use crate::{
    common::{self, SMALL, time::simulated_time},
    peers::{
        cut_off::replaced,
        forks::forked,
        late_nodes::{ALL, cut_power, disconnect},
        world::{Job, World},
    },
};

/// The step of a start on `node`, and what it has left behind.
fn start(world: &World, node: &str, fallback: Fallback) -> tierkeep::Result<(u64, String)> {
    let ckpt = Checkpointer::open(world.config(node, 0, 1, 0))?;
    let found = ckpt.begin(&Target::Newest.with(fallback))?.expect("a checkpoint");
    common::read_all(&found, &SMALL)?;
    Ok((found.step().0, ckpt.attempt().unwrap().skipped.join("\n")))
}

#[test]
fn most_recent_branch_continues_and_the_other_one_stays_readable() {
    let Some(_time) = simulated_time() else { return };
    for node in ["a", "b", "c"] {
        let cases = [(replaced(3), 3, ("a", 9, 1)), (forked(&[&[3], &[4]]), 4, ("c", 5, 2))];
        for (world, recent, (holder, step, attempt)) in cases {
            let (resumed, skipped) = start(&world, node, Fallback::Automatic).unwrap();
            assert_eq!(resumed, recent);
            assert!(
                skipped.contains(&format!("step {step} of attempt {attempt} on {holder}")),
                "{skipped}"
            );
            assert_eq!(start(&world, holder, Fallback::Automatic).unwrap().0, recent);

            let machine = world.machine(holder);
            let reader = Reader::open(&machine.destination(), Some(machine.ram.path())).unwrap();
            let request = ResumeRequest {
                step: Some(Step(step)),
                attempt: Some(attempt),
                accept_older: false,
            };
            let (key, ..) = reader.choose(&request).unwrap();
            common::read_all(&reader.state(&key, Rank(0)).unwrap(), &SMALL).unwrap();
        }
    }
}

/// Node a has step 100, and node b has gone on to `step` and is away.
fn moved_on(step: u64) -> Arc<World> {
    let world = World::without_disk_replicas(&ALL);
    for (node, step) in [("a", 100), ("b", step)] {
        let job = Job::start(&world, &[node], 1, 0);
        job.resume();
        job.train([step], Level::Disk);
    }
    cut_power(&world);
    disconnect(&world, &["b"]);
    world
}

#[test]
fn leftover_of_an_early_start_is_no_fallback_for_a_run_that_has_got_far() {
    let Some(_time) = simulated_time() else { return };
    assert_eq!(start(&moved_on(105), "a", Fallback::Automatic).unwrap().0, 100);
    let world = moved_on(5000);
    let error = start(&world, "a", Fallback::Automatic).unwrap_err().chain();
    assert!(error.contains("b (needed for step 5000 "), "{error}");
    assert_eq!(start(&world, "a", Fallback::AnyStep).unwrap().0, 100);
}

#[test]
fn step_that_was_left_behind_counts_again_if_the_fallback_has_lost_its_own() {
    let Some(_time) = simulated_time() else { return };
    let world = moved_on(105);
    let config = tierkeep::Config { disk_every: 1000, ..world.config("c", 0, 1, 1) };
    let job = Job { ckpts: vec![("c".into(), Checkpointer::open(config).unwrap())] };
    job.each(|ckpt| drop(ckpt.begin(&Target::Newest.with(Fallback::Automatic)).unwrap()));
    job.train([101], Level::Peer);
    disconnect(&world, &ALL);
    let disk = world.machine("c").disk.clone();
    world.lose("c");
    drop(job);
    world.begin("c");
    // The record of that start and its mark have survived, as they would in a bucket.
    for entry in std::fs::read_dir(disk.path().join("run/attempts")).unwrap().flatten() {
        let to = world.machine("a").destination().join("attempts").join(entry.file_name());
        assert!(to.exists() || std::fs::copy(entry.path(), to).is_ok());
    }
    assert!(world.machine("a").destination().join("attempts/00000003.joined").exists());
    cut_power(&world);
    for node in ["a", "b"] {
        assert_eq!(start(&world, node, Fallback::Automatic).unwrap().0, 105);
    }
}
