//! The pointers to a run on nodes outside its job.

use std::{sync::Arc, time::Duration};

use tierkeep::{
    Config, Named, Target,
    agent::server::health::{self, Scope},
    checkpointer::Checkpointer,
    config::bucket::Bucket,
    persist::save::Level,
};
use tierkeep_test_os::disk::Health;

use crate::{
    common::{self, Model, SMALL, time::simulated_time},
    peers::{
        broken_disk::break_disk,
        expiry::{start, until},
        identity::logged,
        late_nodes::{ALL, accept_older, assert_needs_fresh, begin, cut_power, disconnect, leader},
        world::{Job, World},
    },
};

fn count(world: &World) -> usize {
    count_of(world, "sealed-")
}

fn count_of(world: &World, prefix: &str) -> usize {
    let files = ALL.iter().flat_map(|node| common::files(world.machine(node).disk.path()));
    files.filter(|file| file.to_string_lossy().contains(prefix)).count()
}

fn train(world: &Arc<World>) {
    let job = Job::start(world, &["a"], 1, 0);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    assert_eq!(count(world), 3);
}

/// A job on node a has saved step 1 only to its RAM.
fn train_in_ram(world: &Arc<World>) -> Job {
    let config = Config { disk_every: 10, ..world.config("a", 0, 1, 0) };
    let job = Job { ckpts: vec![("a".into(), Checkpointer::open(config).unwrap())] };
    assert_eq!(job.resume(), 0);
    job.train([1], Level::Ram);
    until("the other nodes know of the run", || count_of(world, "in-ram-") == 3);
    job
}

#[test]
fn run_that_is_only_in_ram_does_not_start_over_while_its_node_is_away() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    drop(train_in_ram(&world));
    disconnect(&world, &["a"]);
    let error = begin(leader(&world, "b", 1, 0), &Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("a (where the run had steps in RAM)"), "{error}");
    assert!(error.contains("tierkeep rm --force"), "{error}");
    world.cut.lock().unwrap().clear();
    assert_eq!(Job::start(&world, &["b"], 1, 0).resume(), 1);
}

#[test]
fn run_whose_first_write_to_disk_failed_does_not_start_over_while_its_node_is_away() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let job = Job::start(&world, &["a"], 1, 0);
    assert_eq!(job.resume(), 0);
    break_disk(&world, "a", Health::ReadOnly);
    let save = Model::at(0, &SMALL, 1).save(&job.ckpts[0].1, 1).unwrap();
    save.poll(Level::Disk, false, Duration::from_secs(60)).unwrap_err();
    disconnect(&world, &["a"]);
    let error = begin(leader(&world, "b", 1, 0), &Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("a (where the run had steps in RAM)"), "{error}");
}

#[test]
fn pointer_that_no_node_accepted_is_reported_and_sent_again() {
    let Some(_time) = simulated_time() else { return };
    for (disk_every, level, prefix) in [(10, Level::Ram, "in-ram-"), (1, Level::Disk, "sealed-")] {
        let world = World::new(&ALL);
        let config = Config { disk_every, ..world.config("a", 0, 1, 0) };
        let job = Job { ckpts: vec![("a".into(), Checkpointer::open(config).unwrap())] };
        assert_eq!(job.resume(), 0);
        world.hanging.lock().unwrap().extend(ALL.map(String::from));
        job.train([1], level);
        std::thread::sleep(Duration::from_secs(60));
        let warnings = logged(&job.ckpts[0].1, "run_not_recorded");
        assert!(warnings.len() == 1 && warnings[0].contains("at step 0"), "{warnings:?}");
        world.hanging.lock().unwrap().clear();
        until("the other nodes know of the run", || count_of(&world, prefix) == 3);
    }
}

#[test]
fn pointer_goes_to_new_nodes_if_its_nodes_are_lost() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let job = train_in_ram(&world);
    ALL[1..].iter().for_each(|node| world.lose(node));
    std::thread::sleep(Duration::from_secs(30));
    ALL[1..].iter().for_each(|node| world.begin(node));
    until("the new nodes know of the run", || count_of(&world, "in-ram-") == 3);
    assert_eq!(logged(&job.ckpts[0].1, "run_not_recorded"), [""; 0]);
}

#[test]
fn run_without_a_disk_warns_if_its_newest_steps_may_be_on_a_lost_node() {
    let Some(_time) = simulated_time() else { return };
    for uploaded in [None, Some(10)] {
        let world = World::new(&ALL);
        let bucket = tempfile::tempdir().unwrap();
        let url = format!("file://{}/run", bucket.path().display());
        let open = |node: &str| {
            let destination = url.clone().into();
            let bucket = Some(Bucket::new(&url, 10).unwrap());
            let config = Config { disk_every: 10, slots: 3, ..world.config(node, 0, 1, 0) };
            let ckpt = Checkpointer::open(Config { destination, bucket, ..config }).unwrap();
            Job { ckpts: vec![(node.into(), ckpt)] }
        };
        let job = open("a");
        assert_eq!(job.resume(), 0);
        job.train(uploaded, Level::Object);
        job.train([11], Level::Ram);
        world.lose("a");
        let job = open("b");
        assert_eq!(job.resume(), uploaded.unwrap_or(0));
        let skipped = job.ckpts[0].1.attempt().unwrap().skipped;
        assert!(skipped.iter().any(|why| why.contains("a (lost)")), "{skipped:?}");
    }
}

#[test]
fn node_that_was_away_learns_that_the_run_has_gone_on_elsewhere() {
    let Some(_time) = simulated_time() else { return };
    for level in [Level::Ram, Level::Disk] {
        let world = World::new(&["a", "b"]);
        let job = Job::start(&world, &["a"], 1, 1);
        assert_eq!(job.resume(), 0);
        job.train([2], Level::Disk);
        job.train([3], Level::Peer);
        job.train([4], Level::Disk);
        drop(job);
        disconnect(&world, &["a"]);
        let disk_every = if level == Level::Ram { 10 } else { 1 };
        let config = Config { disk_every, ..leader(&world, "b", 1, 0) };
        let job = Job { ckpts: vec![("b".into(), Checkpointer::open(config).unwrap())] };
        assert_eq!(job.resume(), 4);
        job.train([5], level);
        drop(job);
        world.restart("b", |_| ());
        std::thread::sleep(Duration::from_secs(5));
        world.cut.lock().unwrap().clear();
        std::thread::sleep(Duration::from_secs(5));
        world.lose("b");
        let error = begin(leader(&world, "a", 1, 0), &Target::Newest.strict()).unwrap_err();
        assert_eq!(error.hint(), Some(tierkeep::Hint::AcceptOlder), "{}", error.chain());
    }
}

#[test]
fn rollback_or_fresh_start_on_other_nodes_holds_after_those_are_lost() {
    let Some(_time) = simulated_time() else { return };
    let rollback = Target::Rollback(Named::step(2)).strict();
    let fresh = Target::Fresh.strict();
    for (options, step) in [(rollback, Some(2)), (fresh, None)] {
        let world = World::without_disk_replicas(&ALL);
        let job = Job::start(&world, &["a"], 1, 0);
        assert_eq!(job.resume(), 0);
        job.train([2, 3], Level::Disk);
        drop(job);
        world.restart("a", |machine| {
            tierkeep::testing::folders::remove(machine.ram.path()).unwrap()
        });
        std::thread::sleep(Duration::from_secs(5));
        assert_eq!(begin(leader(&world, "b", 1, 0), &options).unwrap(), step);
        std::thread::sleep(Duration::from_millis(100));
        world.lose("b");
        assert_eq!(begin(leader(&world, "a", 1, 0), &Target::Newest.strict()).unwrap(), step);
    }
}

#[test]
fn run_that_was_only_in_ram_starts_over_after_a_power_cut() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let job = train_in_ram(&world);
    cut_power(&world);
    drop(job);
    assert_eq!(begin(leader(&world, "b", 1, 0), &Target::Newest.strict()).unwrap(), None);
}

#[test]
fn pointer_to_a_step_on_disk_replaces_the_one_to_ram() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train_in_ram(&world).train([10], Level::Disk);
    assert_eq!((count(&world), count_of(&world, "in-ram-")), (3, 0));
}

#[test]
fn status_reports_a_run_whose_only_node_is_lost() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train(&world);
    let runs = || world.machine("b").host.health(Scope::Node, false).runs;
    assert_eq!(runs().len(), 0, "node b has no part of the run");
    world.lose("a");
    let run = runs().remove(0);
    assert_eq!((run.level, &run.lost_nodes), (health::Level::Critical, &vec!["a".into()]));
    assert!(run.findings[0].text.contains("step 2 cannot be restored without a"), "{run:?}");
}

#[test]
fn status_reports_that_a_run_in_a_shared_folder_would_wait_for_its_lost_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let folder = tempfile::tempdir().unwrap();
    let shared = |config: &mut Config| config.destination = folder.path().join("run");
    // Node b knows the run from an earlier start.
    for (nodes, step) in [(["b", "spare"], 0), (["a", "c"], 2)] {
        let job = start(&world, &nodes, shared);
        assert_eq!(job.resume(), step);
        job.train([step + 2], Level::Disk);
        drop(job);
        std::thread::sleep(Duration::from_secs(5));
    }
    cut_power(&world);
    world.lose("a");
    world.lose("c");
    let run = world.machine("b").host.health(Scope::Node, false).runs.remove(0);
    assert!(
        run.findings.iter().any(|it| it.text.starts_with("a restart waits for a, c")),
        "{run:?}"
    );
    let mut config = leader(&world, "b", 1, 0);
    shared(&mut config);
    let error = begin(config, &Target::Newest.strict()).unwrap_err();
    assert_eq!(error.hint(), Some(tierkeep::Hint::AcceptOlder), "{}", error.chain());
}

#[test]
fn node_that_was_away_learns_of_a_fresh_start() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    train(&world);
    disconnect(&world, &["a"]);
    let job =
        Job { ckpts: vec![("b".into(), Checkpointer::open(leader(&world, "b", 1, 0)).unwrap())] };
    job.ckpts[0].1.begin(&Target::Fresh.strict()).unwrap();
    job.train([1], Level::Disk);
    drop(job);
    std::thread::sleep(Duration::from_secs(5));
    world.cut.lock().unwrap().clear();
    std::thread::sleep(Duration::from_secs(5));
    world.lose("b");
    let error = begin(leader(&world, "a", 1, 0), &accept_older()).unwrap_err().chain();
    assert!(
        error.contains("b (needed for step 1 ") && error.contains("tierkeep rm --force"),
        "{error}"
    );
}

#[test]
fn start_without_replicas_warns_of_the_steps_that_a_lost_node_took_along() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let folder = tempfile::tempdir().unwrap();
    let settings = |config: &mut Config| {
        config.destination = folder.path().join("run");
        (config.replicas, config.disk_every) = (Some(0), 2);
    };
    let job = start(&world, &["a", "b"], settings);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    job.train([3], Level::Ram);
    world.lose("b");
    drop(job);
    let job = start(&world, &["a", "c"], settings);
    assert_eq!(job.resume(), 2);
    let skipped = job.ckpts[0].1.attempt().unwrap().skipped;
    assert!(skipped.iter().any(|why| why.contains("from step 3 on")), "{skipped:?}");
}

/// The job of [`train`] moves to node b, saves step 3, and that node is lost.
fn lose_moved_job(disk_every: u64, level: Level, prefix: &str) -> Arc<World> {
    let world = World::new(&ALL);
    train(&world);
    let config = Config { disk_every, ..world.config("b", 0, 1, 0) };
    let job = Job { ckpts: vec![("b".into(), Checkpointer::open(config).unwrap())] };
    assert_eq!(job.resume(), 2);
    job.train([3], level);
    until("the other nodes know of it", || count_of(&world, &format!("{prefix}{:020}", 3)) == 3);
    world.lose("b");
    world
}

#[test]
fn steps_on_the_lost_nodes_of_a_moved_job_are_reported_by_the_status_and_the_next_start() {
    let Some(_time) = simulated_time() else { return };
    for (disk_every, level, prefix) in [(10, Level::Ram, "in-ram-"), (1, Level::Disk, "sealed-")] {
        let world = lose_moved_job(disk_every, level, prefix);
        let findings =
            || world.machine("a").host.health(Scope::Node, false).runs.remove(0).findings;
        let first = findings().remove(0);
        assert!(first.text.ends_with("cannot be restored without b"), "{first:?}");
        assert!(first.advice.contains("resume from step 2"), "{first:?}");
        let error = begin(leader(&world, "a", 1, 0), &Target::Newest.strict()).unwrap_err();
        assert_eq!(error.hint(), Some(tierkeep::Hint::AcceptOlder), "{}", error.chain());
        for options in [accept_older(), Target::Newest.strict()] {
            assert_eq!(begin(leader(&world, "a", 1, 0), &options).unwrap(), Some(2));
        }
        assert!(findings().iter().all(|it| it.kind != "unrestorable"), "{:?}", findings());
    }
}

#[test]
fn drain_does_not_wait_for_a_rank_that_has_moved_to_another_node() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    drop(train_in_ram(&world));
    let job = Job::start(&world, &["b"], 1, 0);
    assert_eq!(job.resume(), 1);
    job.train([2], Level::Disk);
    let begun = std::time::Instant::now();
    let deadline = Duration::from_secs(60);
    let drained = world.machine("a").host.drain(deadline);
    assert!(begun.elapsed() < deadline, "{drained:?}");
    assert!(
        drained[0].trouble.as_ref().is_some_and(|why| why.contains("restarted")),
        "{drained:?}"
    );
}

#[test]
fn new_job_removes_the_metadata_that_a_deleted_run_left_on_other_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    train(&world);
    world.machine("a").delete_run();
    assert_eq!(begin(leader(&world, "b", 1, 0), &Target::Newest.strict()).unwrap(), None);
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
        let options = if fresh { Target::Fresh } else { Target::Newest }.strict();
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
    for error in job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).map(drop).unwrap_err()) {
        let error = error.chain();
        assert!(
            error.contains("c, spare (needed for step 2 ") && error.contains("again when"),
            "{error}"
        );
    }
    let lines = logged(&job.ckpts[1].1, "waiting");
    assert!(lines.len() == 1 && lines[0].contains("which waits for other nodes"), "{lines:?}");
}
