//! A start while nodes are away that have shards of the newest complete step.

use std::{sync::Arc, time::Duration};

use tierkeep::{
    Error, Fallback, Hint, Named, Request, Target,
    checkpointer::Checkpointer,
    config::{Config, redundancy::Redundancy},
    persist::save::Level,
};

use crate::{
    common::{self, Model, SMALL, time::simulated_time, wait},
    peers::{
        parity::start_with,
        world::{Job, World},
    },
};

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
pub(super) const ALL: [&str; 4] = ["a", "b", "c", "spare"];

/// A cluster whose job on [`NODES`] has saved steps 1 and 2 to disk and has ended.
pub(super) fn trained(replicas: u32) -> Arc<World> {
    let world = World::without_disk_replicas(&ALL);
    let job = Job::start(&world, &NODES, 3, replicas);
    assert_eq!(job.resume(), 0);
    job.train(1..=2, Level::Disk);
    world
}

/// All nodes reboot and keep only their disks.
pub(super) fn cut_power(world: &Arc<World>) {
    disconnect(world, &ALL); // No replica is repaired in between.
    for node in ALL {
        world.restart(node, |machine| {
            tierkeep::testing::folders::remove(machine.ram.path()).unwrap()
        });
    }
    world.cut.lock().unwrap().clear();
}

pub(super) fn disconnect(world: &World, nodes: &[&str]) {
    let pairs = nodes.iter().flat_map(|node| ALL.map(|other| ((*node).to_owned(), other.into())));
    world.cut.lock().unwrap().extend(pairs.filter(|(node, other)| node != other));
}

/// The configuration of rank 0, which waits only briefly for other nodes.
pub(super) fn leader(world: &World, node: &str, ranks: u32, replicas: u32) -> Config {
    Config { attempt_wait: Duration::from_millis(300), ..world.config(node, 0, ranks, replicas) }
}

pub(super) fn begin(config: Config, options: &Request) -> Result<Option<u64>, Error> {
    Ok(Checkpointer::open(config).unwrap().begin(options)?.map(|found| found.step().0))
}

pub(super) fn accept_older() -> Request {
    Target::Newest.with(Fallback::AnyStep)
}

/// Checks that the start fails with or without `accept_older`, for this reason.
#[track_caller]
pub(super) fn assert_needs_fresh(config: &Config, why: &str) {
    for options in [Target::Newest.strict(), accept_older()] {
        let error = begin(config.clone(), &options).unwrap_err().chain();
        assert!(error.contains(why) && error.contains("step 2"), "{error}");
        assert!(error.contains("tierkeep rm --force"), "{error}");
    }
}

#[test]
fn restart_after_a_power_cut_reports_the_missing_node_and_abandons_nothing() {
    let Some(_time) = simulated_time() else { return };
    for replicas in [0, 1] {
        let world = trained(replicas);
        cut_power(&world);
        disconnect(&world, &["c"]);
        for (node, ranks) in [("a", 3), ("spare", 3), ("b", 2), ("spare", 1)] {
            assert_needs_fresh(&leader(&world, node, ranks, replicas), "c (needed for step 2 ");
        }
        world.cut.lock().unwrap().clear();
        assert_eq!(Job::start(&world, &NODES, 3, replicas).resume(), 2);
    }
}

#[test]
fn job_resumes_when_the_missing_node_returns() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(1);
    cut_power(&world);
    disconnect(&world, &["c"]);
    let ckpt = Checkpointer::open(world.config("a", 0, 3, 1)).unwrap();
    // The spare is lost at the fourth request. By then the leader has found c missing, and asks again.
    *world.answers.lock().unwrap() = Some(("spare".into(), 3));
    std::thread::scope(|scope| {
        let resumed = scope.spawn(|| common::resume(&ckpt, &SMALL).unwrap());
        while !resumed.is_finished() && world.answers.lock().unwrap().is_some() {
            std::thread::sleep(Duration::from_millis(5));
        }
        world.cut.lock().unwrap().clear();
        assert_eq!(resumed.join().unwrap(), 2);
    });
}

#[test]
fn without_replicas_a_missing_node_blocks_a_resume_but_not_a_fresh_start() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(0);
    world.lose("a");
    let config = leader(&world, "spare", 3, 0);
    assert_needs_fresh(&config, "a (needed for step 2 ");
    let fresh = Target::Fresh.strict();
    assert_eq!(begin(config.clone(), &fresh).unwrap(), None);
    assert_eq!(begin(config, &Target::Newest.strict()).unwrap(), None);
}

#[test]
fn error_gives_the_same_advice_if_more_nodes_are_missing_than_replicas_exist() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(1);
    cut_power(&world);
    disconnect(&world, &["b", "c"]);
    let config = leader(&world, "a", 3, 1);
    assert_needs_fresh(&config, "b, c (");
    let fresh = Target::Fresh.strict();
    assert_eq!(begin(config, &fresh).unwrap(), None);
}

#[test]
fn permission_to_resume_from_an_older_step_in_the_bucket_is_needed_only_once() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    let bucket = tempfile::tempdir().unwrap();
    let url = Some(format!("file://{}/run", bucket.path().display()));
    for (step, bucket, level) in [(1, url.clone(), Level::Object), (2, None, Level::Disk)] {
        *world.bucket.lock().unwrap() = bucket;
        let job = Job::start(&world, &NODES, 3, 1);
        assert_eq!(job.resume(), step - 1);
        job.train([step], level);
    }
    *world.bucket.lock().unwrap() = url;
    cut_power(&world);
    world.lose("c");
    let config = leader(&world, "a", 3, 1);
    let by_number = Target::Step(Named::step(1)).strict();
    for options in [Target::Newest.strict(), by_number] {
        let error = begin(config.clone(), &options).unwrap_err();
        assert_eq!(error.hint(), Some(Hint::AcceptOlder));
        assert!(error.chain().contains("c (needed for step 2 "), "{}", error.chain());
    }
    assert_eq!(begin(config.clone(), &accept_older()).unwrap(), Some(1));
    assert_eq!(begin(config, &Target::Newest.strict()).unwrap(), Some(1));
}

#[test]
fn resume_error_names_the_missing_ranks_if_their_nodes_are_unknown() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(0);
    cut_power(&world);
    for node in ALL {
        // Earlier releases stored none with replicas = 0, and no pointers.
        let _ =
            tierkeep::testing::folders::remove(world.machine(node).destination().join("_roster"));
    }
    world.lose("c");
    assert_needs_fresh(&leader(&world, "a", 3, 0), "the nodes that saved rank 2 (");
}

#[test]
fn node_returning_with_an_empty_disk_does_not_reset_the_run_to_step_0() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(0);
    world.lose("c");
    world.begin("c");
    assert_needs_fresh(&leader(&world, "a", 3, 0), "no node has the shards of rank 2");
}

#[test]
fn job_starting_before_its_agent_does_not_reset_the_run_to_step_0() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(1);
    cut_power(&world);
    let config = Config { agent: None, replicas: None, ..leader(&world, "a", 1, 0) };
    assert_needs_fresh(&config, "this job has no agent");
}

#[test]
fn job_refuses_to_start_over_while_the_node_of_its_only_saving_rank_is_down() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    let job = start_with(&world, &NODES, 3, |config| {
        config.savers = vec![0];
        (config.redundancy, config.disk_every) = (Redundancy::Copies, 1);
    });
    job.each(|ckpt| {
        assert!(ckpt.begin(&Target::Newest.strict()).unwrap().is_none());
        wait(&Model::at(0, &SMALL, 2).save(ckpt, 2).unwrap(), Level::Disk);
    });
    drop(job);
    cut_power(&world);
    world.lose("a");
    let config = Config { savers: vec![0], ..leader(&world, "b", 2, 1) };
    assert_needs_fresh(&config, "a (needed for step 2 ");
}

#[test]
fn lost_node_blocks_a_resume_only_if_a_committed_step_has_no_replica() {
    let Some(_time) = simulated_time() else { return };
    for lag in 0..=1 {
        let world = World::new(&ALL);
        let job = Job::start(&world, &NODES, 3, 1);
        assert_eq!(job.resume(), 0);
        job.train([1], Level::Peer);
        world.lose("c");
        drop(job);
        // What is left of steps that were sealed before they had replicas. No retention runs on the spare.
        let ram = world.machine("a").ram.clone();
        let files = common::files(ram.path());
        let manifest = files.iter().find(|file| file.ends_with("rank-000000.json")).unwrap();
        let attempt = manifest.parent().unwrap().file_name().unwrap().to_str().unwrap();
        for step in 2..2 + lag {
            let dir = world.machine("spare").destination().join(format!("{step:020}/{attempt}"));
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::copy(ram.path().join(manifest), dir.join("rank-000000.json")).unwrap();
            std::fs::write(dir.join("_whole"), b"").unwrap();
        }
        match begin(leader(&world, "a", 3, 1), &Target::Newest.strict()) {
            Ok(step) => assert!(step == Some(1) && lag == 0, "{step:?} with a lag of {lag}"),
            Err(e) => assert!(lag > 0 && e.hint() == Some(Hint::AcceptOlder), "{}", e.chain()),
        }
    }
}

#[test]
fn node_that_has_a_checkpoint_refuses_to_join_a_job_that_started_over_without_it() {
    let Some(_time) = simulated_time() else { return };
    let world = trained(1);
    cut_power(&world);
    world.lose("spare");
    world.begin("spare");
    disconnect(&world, &["spare"]);
    let config = |node, rank| Config {
        attempt_id: Some(tierkeep::ids::Id([7; 16])),
        ..world.config(node, rank, 2, 1)
    };
    let leader = Checkpointer::open(config("spare", 0)).unwrap();
    assert!(leader.begin(&Target::Newest.strict()).unwrap().is_none(), "it knows of no other node");
    world.cut.lock().unwrap().clear();
    let error = begin(config("a", 1), &Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("this node has step 2") && error.contains("the job again"), "{error}");

    // The other history has no checkpoint, so it gives way, also on the node of rank 0.
    drop(leader);
    let job = Job::start(&world, &["spare", "b", "c"], 3, 1);
    assert_eq!(job.resume(), 2);
    job.train([3], Level::Disk);
}

#[test]
fn start_at_step_0_warns_if_most_nodes_are_lost() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    world.lose("a");
    world.lose("b");
    let ckpt = world.open("c", 0);
    assert!(ckpt.begin(&Target::Newest.strict()).unwrap().is_none());
    let skipped = ckpt.attempt().unwrap().skipped;
    assert!(skipped.iter().any(|why| why.contains("b (lost)")), "{skipped:?}");
}
