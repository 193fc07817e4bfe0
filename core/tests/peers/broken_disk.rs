//! A node's disk refuses writes. The job goes on with RAM and other nodes.

use std::{sync::Arc, time::Duration};

use tierkeep::{Fallback, Named, Target, checkpointer::Checkpointer, persist::save::Level};
use tierkeep_test_os::disk::{self, Health};

use crate::{
    common::{self, SMALL, time::simulated_time},
    peers::{
        late_nodes::{ALL, accept_older, begin, cut_power, disconnect, leader},
        world::{Job, World},
    },
};

const NODES: [&str; 3] = ["a", "b", "c"];

/// Returns the number of the disk, for [`disk::set_health`].
pub(super) fn break_disk(world: &World, node: &str, health: Health) -> usize {
    let number = disk::add_common(world.machine(node).disk.path());
    disk::set_health(number, health);
    number
}

fn trained(nodes: &[&str]) -> (Arc<World>, Job) {
    let world = World::new(&NODES);
    let job = start(&world, nodes);
    assert_eq!(job.resume(), 0);
    job.train([1], Level::Disk);
    (world, job)
}

fn start(world: &World, nodes: &[&str]) -> Job {
    Job::start(world, nodes, u32::try_from(nodes.len()).unwrap(), 1)
}

#[test]
fn saves_reach_other_nodes_while_the_disk_of_rank_0_is_read_only() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = trained(&NODES);
    let broken = break_disk(&world, "a", Health::ReadOnly);
    job.train(2..=4, Level::Peer);
    world.restart("a", |_| ());
    job.train(5..=6, Level::Peer);
    job.train([7], Level::Disk);
    disk::set_health(broken, Health::Good);
    job.train([8], Level::Disk);
}

#[test]
fn a_job_restarts_on_a_disk_that_is_read_only_or_full() {
    let Some(_time) = simulated_time() else { return };
    for (node, health) in [("a", Health::ReadOnly), ("a", Health::Full), ("b", Health::ReadOnly)] {
        let (world, mut job) = trained(&NODES);
        break_disk(&world, node, health);
        for step in [1, 2] {
            drop(job);
            job = start(&world, &NODES);
            assert_eq!(job.resume(), step);
            job.train([step + 1], Level::Peer);
        }
        world.lose(node);
        drop(job);
        world.begin(node);
        assert_eq!(start(&world, &NODES).resume(), 3);
    }
}

#[test]
fn node_whose_disk_was_broken_at_startup_frees_its_ram_after_the_job_moves_away() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&[]);
    *world.idle.lock().unwrap() = Some(Duration::from_secs(30));
    NODES.iter().for_each(|node| world.begin(node));
    let broken = break_disk(&world, "b", Health::ReadOnly);
    let job = start(&world, &["a", "b"]);
    assert_eq!(job.resume(), 0);
    disk::set_health(broken, Health::Good);
    job.train([1], Level::Disk);
    drop(job);
    let job = Job::start(&world, &["a", "c"], 2, 0);
    assert_eq!(job.resume(), 1);
    job.train([2], Level::Disk);
    job.each(common::close);
    std::thread::sleep(Duration::from_secs(120));
    let files = common::files(world.machine("b").ram.path()).into_iter();
    let is_shard = |file: &std::path::PathBuf| file.extension().is_some_and(|e| e == "safetensors");
    assert_eq!(files.filter(is_shard).count(), 0);
}

#[test]
fn rollback_or_starting_over_is_refused_while_the_disk_is_not_writable() {
    let Some(_time) = simulated_time() else { return };
    let fresh = Target::Fresh.strict();
    let rollback = Target::Rollback(Named::step(1)).strict();
    for (options, health, step) in [(fresh, Health::ReadOnly, 0), (rollback, Health::Full, 1)] {
        let world = World::new(&ALL);
        let job = start(&world, &["a"]);
        assert_eq!(job.resume(), 0);
        job.train(1..=2, Level::Disk);
        drop(job);
        let broken = break_disk(&world, "a", health);
        let error = world.open("a", 1).begin(&options).map(drop).unwrap_err().chain();
        assert!(error.contains("the disk of a cannot record that"), "{error}");
        assert_eq!(start(&world, &["a"]).resume(), 2, "the refused start abandons nothing");
        disk::set_health(broken, Health::Good);
        world.open("a", 1).begin(&options).unwrap();
        cut_power(&world);
        assert_eq!(start(&world, &["a"]).resume(), step);
    }
}

#[test]
fn fallback_works_on_a_read_only_disk_and_abandons_nothing() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    for (node, step) in [("a", 1), ("b", 2)] {
        let job = Job::start(&world, &[node], 1, 0);
        assert_eq!(job.resume(), step - 1);
        job.train([step], Level::Disk);
    }
    cut_power(&world);
    break_disk(&world, "a", Health::ReadOnly);
    disconnect(&world, &["b"]);
    assert_eq!(begin(leader(&world, "a", 1, 1), &accept_older()).unwrap(), Some(1));
    world.cut.lock().unwrap().clear();
    assert_eq!(begin(leader(&world, "a", 1, 1), &accept_older()).unwrap(), Some(2));
}

#[test]
fn recovered_disk_gets_the_run_metadata_before_the_next_checkpoint() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = trained(&["a"]);
    drop(job);
    let broken = break_disk(&world, "a", Health::Full);
    let job = start(&world, &["a"]);
    assert_eq!(job.resume(), 1);
    disk::set_health(broken, Health::Good);
    job.train([2], Level::Disk);
    drop(job);
    ["b", "c"].into_iter().for_each(|node| world.lose(node));
    world.restart("a", |machine| tierkeep::testing::folders::remove(machine.ram.path()).unwrap());
    assert_eq!(common::resume(&world.open("a", 1), &SMALL).unwrap(), 2);
}

#[test]
fn steps_reach_the_bucket_from_ram_while_a_disk_is_read_only() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    let job = start(&world, &["a", "b"]);
    assert_eq!(job.resume(), 0);
    break_disk(&world, "a", Health::ReadOnly);
    job.train(1..=3, Level::Object);
    drop(job);
    for (lost, new) in [("a", "c"), ("b", "d")] {
        world.lose(lost);
        world.begin(new);
    }
    world.lost.lock().unwrap().clear();
    assert_eq!(start(&world, &["c", "d"]).resume(), 3);
}

#[test]
fn without_replicas_a_broken_disk_is_an_error_at_startup() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    break_disk(&world, "a", Health::ReadOnly);
    let error = Checkpointer::open(world.config("a", 0, 1, 0)).unwrap_err().chain();
    assert!(error.contains("Read-only file system"), "{error}");
}

#[test]
fn deleted_run_restarts_at_step_0_even_if_it_was_created_on_a_read_only_disk() {
    let Some(_time) = simulated_time() else { return };
    for (disk_every, level) in [(1, Level::Disk), (1000, Level::Peer)] {
        let world = World::new(&NODES);
        let broken = break_disk(&world, "a", Health::ReadOnly);
        let config = tierkeep::Config { disk_every, ..world.config("a", 0, 1, 1) };
        let job = Job { ckpts: vec![("a".into(), Checkpointer::open(config).unwrap())] };
        assert_eq!(job.resume(), 0);
        disk::set_health(broken, Health::Good);
        job.train([1], level);
        drop(job);
        std::thread::sleep(Duration::from_secs(2));
        for machine in NODES.map(|node| world.machine(node)) {
            if machine.destination().exists() {
                machine.delete_run();
            }
        }
        assert_eq!(start(&world, &["a"]).resume(), 0, "after a save to {level:?}");
    }
}

#[test]
fn run_that_never_reached_its_disk_does_not_count_as_deleted() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    break_disk(&world, "a", Health::ReadOnly);
    for (node, step) in [("a", 0), ("a", 1), ("b", 2)] {
        let job = start(&world, &[node]);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Peer);
    }
}

#[test]
fn job_restarts_beside_a_disk_that_cannot_be_read() {
    let Some(_time) = simulated_time() else { return };
    for node in ["a", "b"] {
        let (world, mut job) = trained(&NODES);
        let broken = break_disk(&world, node, Health::Failed);
        for step in [1, 2] {
            drop(job);
            job = start(&world, &NODES);
            job.each(|ckpt| {
                let found = ckpt.begin(&Target::Newest.with(Fallback::Automatic)).unwrap().unwrap();
                assert_eq!(found.step().0, step);
                crate::common::read_all(&found, &SMALL).unwrap();
            });
            job.train([step + 1], Level::Peer);
        }
        disk::set_health(broken, Health::Good);
        job.train([4], Level::Disk);
    }
}

#[test]
fn steps_stay_durable_on_other_disks_and_follow_retention() {
    let Some(_time) = simulated_time() else { return };
    for case @ (ranks, node, health) in
        [(2, "a", Health::Failed), (2, "b", Health::Full), (1, "a", Health::Failed)]
    {
        println!("{case:?}");
        let world = World::new(&ALL);
        let nodes = &NODES[..ranks];
        let job = start(&world, nodes);
        assert_eq!(job.resume(), 0);
        job.train([1], Level::Disk);
        break_disk(&world, node, health);
        job.train(2..=5, Level::Disk);
        std::thread::sleep(Duration::from_secs(20));
        job.each(common::close);
        let others = Vec::from_iter(ALL.into_iter().filter(|other| *other != node));
        let copies = |step: u64| {
            let files = others.iter().flat_map(|it| common::files(world.machine(it).disk.path()));
            let payloads =
                files.filter(|file| file.extension().is_some_and(|e| e == "safetensors"));
            payloads.filter(|file| file.to_string_lossy().contains(&format!("{step:020}/"))).count()
        };
        assert_eq!(copies(2), 0);
        assert!(copies(5) >= 2 * ranks, "{}", copies(5));
        drop(job);
        cut_power(&world);
        world.lose(node);
        assert_eq!(resume_unattended(&start(&world, &others[..ranks])), 5);
    }
}

fn resume_unattended(job: &Job) -> u64 {
    job.each(|ckpt| {
        let found = ckpt.begin(&Target::Newest.with(Fallback::Automatic)).unwrap().unwrap();
        common::read_all(&found, &SMALL).unwrap();
        found.step().0
    })[0]
}

#[test]
fn restart_names_the_step_that_a_broken_disk_has_cost() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&ALL);
    let job = start(&world, &NODES);
    assert_eq!(job.resume(), 0);
    job.train([1], Level::Disk);
    break_disk(&world, "b", Health::ReadOnly);
    job.train(2..=3, Level::Peer);
    std::thread::sleep(Duration::from_secs(2));
    drop(job);
    cut_power(&world);
    let job = start(&world, &NODES);
    assert_eq!(resume_unattended(&job), 1);
    std::thread::sleep(Duration::from_secs(1));
    let events = common::events(&job.ckpts[0].1);
    assert!(events.iter().any(|text| text.contains("skipped step 3")), "{events:?}");
}
