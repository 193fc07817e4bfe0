//! Starts that find little or nothing of their run, and runs that have two histories.

use std::{sync::Arc, time::Duration};

use tierkeep::{
    Hint, Named, Request, Target,
    checkpointer::Checkpointer,
    config::{Config, redundancy::Redundancy},
    persist::save::Level,
};

use crate::{
    common::{self, Model, SMALL, time::simulated_time, wait},
    peers::{
        late_nodes::{
            ALL, NODES, accept_older, assert_needs_fresh, begin, cut_power, disconnect, leader,
            trained,
        },
        parity::start_with,
        world::{Job, World},
    },
};

fn fresh() -> Request {
    Target::Fresh.strict()
}

fn reconnect(world: &World) {
    world.cut.lock().unwrap().clear();
}

/// What each rank's start fails with.
fn errors(job: &Job) -> Vec<tierkeep::Error> {
    job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).map(drop).unwrap_err())
}

/// Saves step 2 to disk on `nodes`, and cuts the power.
fn saved_once(nodes: &[&str], replicas: u32) -> Arc<World> {
    let world = World::without_disk_replicas(&ALL);
    let job = Job::start(&world, nodes, nodes.len().try_into().unwrap(), replicas);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    drop(job);
    cut_power(&world);
    world
}

#[test]
fn job_on_spare_nodes_does_not_start_over_while_its_old_nodes_are_down() {
    let Some(_time) = simulated_time() else { return };
    for nodes in [&NODES[..1], &NODES[..]] {
        let world = saved_once(nodes, 0);
        disconnect(&world, nodes);
        let away = format!("{} (needed for step 2 ", nodes.join(", "));
        assert_needs_fresh(&leader(&world, "spare", 1, 0), &away);
        reconnect(&world);
        assert_eq!(
            begin(leader(&world, "spare", 1, 0), &Target::Newest.strict()).unwrap(),
            Some(2)
        );
    }
}

#[test]
fn fresh_start_on_spare_nodes_stays_valid_when_the_old_nodes_return() {
    let Some(_time) = simulated_time() else { return };
    let world = saved_once(&["a"], 0);
    disconnect(&world, &["a"]);
    let ckpt = Checkpointer::open(leader(&world, "spare", 1, 0)).unwrap();
    assert!(ckpt.begin(&fresh()).unwrap().is_none());
    wait(&Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    drop(ckpt);
    reconnect(&world);
    assert_eq!(Job::start(&world, &["a"], 1, 0).resume(), 1);
}

/// Nodes a, b and c have step 2. A new spare, which could not reach them, has step 1 of another history.
fn two_histories() -> Arc<World> {
    let world = saved_once(&NODES, 0);
    world.lose("spare");
    world.begin("spare");
    disconnect(&world, &["spare"]);
    let job = Job::start(&world, &["spare"], 1, 0);
    assert_eq!(job.resume(), 0);
    job.train([1], Level::Disk);
    drop(job);
    reconnect(&world);
    world
}

#[test]
fn conflicting_run_histories_block_a_resume_until_one_is_chosen() {
    let Some(_time) = simulated_time() else { return };
    for (choice, ranks) in [(Some(2), 3), (Some(1), 1), (None, 2)] {
        let world = two_histories();
        for (node, options) in [("a", Target::Newest.strict()), ("spare", accept_older())] {
            let error = begin(leader(&world, node, 1, 0), &options).unwrap_err().chain();
            for part in
                ["step 2 of attempt 1 on a, b, c", "step 1 of attempt 1 on spare", "rollback"]
            {
                assert!(error.contains(part), "{error}");
            }
        }
        let options =
            choice.map_or(Target::Fresh, |step| Target::Rollback(Named::step(step))).strict();
        let job = Job::start(&world, &["b", "spare", "c"], ranks, 0);
        let steps = job.each(|ckpt| ckpt.begin(&options).unwrap().map(|found| found.step().0));
        assert!(steps.iter().all(|step| *step == choice), "{steps:?}");
        job.train([5], Level::Disk);
        drop(job);
        assert_eq!(Job::start(&world, &["a", "spare", "b"], ranks, 0).resume(), 5);
    }
}

#[test]
fn diverged_histories_of_one_run_block_a_resume() {
    let Some(_time) = simulated_time() else { return };
    let world = saved_once(&["a"], 0);
    for (node, other, step) in [("b", "c", 3), ("c", "b", 4)] {
        // Each side fetches step 2, and then trains where the other cannot see it.
        let job = Job::start(&world, &[node], 1, 0);
        disconnect(&world, &[other]);
        world.cut.lock().unwrap().extend([(node.into(), "spare".into())]);
        assert_eq!(job.resume(), 2);
        disconnect(&world, &[node]);
        job.train([step], Level::Disk);
        drop(job);
        reconnect(&world);
    }
    let error = begin(leader(&world, "a", 1, 0), &Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("step 3 of attempt 2 on b"), "{error}");
    assert!(error.contains("step 4 of attempt 2 on c"), "{error}");
}

#[test]
fn job_does_not_start_over_while_the_only_node_that_knows_a_step_is_complete_is_down() {
    let Some(_time) = simulated_time() else { return };
    let world = saved_once(&NODES, 0);
    for node in ["b", "c", "spare"] {
        let root = world.machine(node).destination();
        let is_mark = |file: &&std::path::PathBuf| {
            file.ends_with("_whole") || file.to_string_lossy().contains("sealed-")
        };
        for file in common::files(&root).iter().filter(is_mark) {
            std::fs::remove_file(root.join(file)).unwrap();
        }
    }
    disconnect(&world, &["a"]);
    assert_needs_fresh(&leader(&world, "b", 2, 0), "a (needed for step 2 ");
}

#[test]
fn with_parity_a_missing_node_after_a_power_cut_blocks_the_resume() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    let job = start_with(&world, &NODES, 3, |config| config.disk_every = 1);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    drop(job);
    cut_power(&world);
    disconnect(&world, &["a"]);
    let redundancy = Redundancy::Xor { nodes: 3 };
    let config = Config { redundancy, ..leader(&world, "spare", 3, 1) };
    assert_needs_fresh(&config, "a (needed for step 2 ");
}

#[test]
fn all_ranks_raise_the_startup_error_of_rank_0() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(0);
    world.lose("c");
    let job = Job::start_within(&world, &["a", "b", "spare"], 3, 0, Duration::from_millis(500));
    for error in errors(&job) {
        assert!(error.chain().contains("c (needed for step 2 "), "{}", error.chain());
    }
}

#[test]
fn restarting_rank_does_not_mistake_a_dead_rank_0_for_a_running_one() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(0);
    // This leader fails, but only after the dead start's agent has lost its trainer.
    let options = Target::Step(Named::step(1)).strict();
    assert_eq!(
        begin(leader(&world, "a", 2, 0), &options).unwrap_err().hint(),
        Some(Hint::Rollback)
    );
    let attempt_wait = Duration::from_millis(600);
    let config = Config { attempt_id: None, attempt_wait, ..world.config("b", 1, 2, 0) };
    let error = begin(config, &Target::Newest.strict()).unwrap_err().chain();
    assert!(!error.contains("the same list") && !error.contains("running lead rank"), "{error}");
}

#[test]
fn unresponsive_idle_node_does_not_block_a_new_run() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    world.hanging.lock().unwrap().insert("spare".into());
    assert_eq!(begin(leader(&world, "a", 1, 0), &Target::Newest.strict()).unwrap(), None);
}

#[test]
fn unresponsive_node_that_has_the_run_blocks_the_resume() {
    let Some(_time) = simulated_time() else { return };
    let world = saved_once(&["a"], 0);
    world.hanging.lock().unwrap().insert("a".into());
    assert_needs_fresh(&leader(&world, "b", 1, 0), "a (needed for step 2 ");
}

#[test]
fn node_loss_right_after_a_commit_loses_no_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    // A run with a bucket has no disk replicas, for which the seal would wait anyway.
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    let config = world.config("a", 0, 1, 1);
    let ckpt = Checkpointer::open(config).unwrap();
    assert!(ckpt.begin(&Target::Newest.strict()).unwrap().is_none());
    wait(&Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    // The replica of step 2 is slower than the disk: no holder answers for a while.
    world.hanging.lock().unwrap().extend(["b", "c", "spare"].map(String::from));
    let save = Model::at(0, &SMALL, 2).save(&ckpt, 2).unwrap();
    assert!(
        !save.poll(Level::Disk, false, Duration::from_secs(1)).unwrap(),
        "sealed without its replica"
    );
    world.hanging.lock().unwrap().clear();
    wait(&save, Level::Disk);
    world.lose("a");
    drop(ckpt);
    assert_eq!(Job::start(&world, &["b"], 1, 1).resume(), 2);
}
