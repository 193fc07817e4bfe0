//! Replicas and parity are freed after their job has ended, but never while a resume may need them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tierkeep::{
    Config, checkpointer::Checkpointer, config::bucket::Bucket, ids::Id, persist::save::Level,
};

use crate::{
    common::{self, time::simulated_time},
    peers::{
        parity,
        world::{Job, World},
    },
};

const TWO: [&str; 2] = ["a", "b"];
const THREE: [&str; 3] = ["a", "b", "c"];

/// Room for five shards. A job needs four, and has its own two slots before its second replica is refused.
const ONE_JOB: u64 = 22 << 20;

pub(super) fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !is_true() {
        assert!(begun.elapsed() < Duration::from_secs(60), "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// From now on, new agents consider a run idle as soon as its trainers are gone.
fn set_idle_at_once(world: &World) {
    *world.idle.lock().unwrap() = Some(Duration::ZERO);
}

fn idle_at_once(nodes: &[&str]) -> Arc<World> {
    let world = World::new(&[]);
    set_idle_at_once(&world);
    nodes.iter().for_each(|node| world.begin(node));
    world
}

/// Restarts the agents, after which the runs are idle.
fn restart_as_idle(world: &Arc<World>, nodes: &[&str]) {
    set_idle_at_once(world);
    nodes.iter().for_each(|node| world.restart(node, |_| ()));
}

pub(super) fn start(world: &World, nodes: &[&str], change: impl Fn(&mut Config)) -> Job {
    let attempt_id = Some(Id::random().unwrap());
    let ranks = u32::try_from(nodes.len()).unwrap();
    let open = |(rank, node): (u32, &&str)| {
        let config = world.config(node, rank, ranks, 1);
        let mut config = Config { attempt_id, peer_wait: Duration::from_secs(30), ..config };
        change(&mut config);
        ((*node).to_owned(), Checkpointer::open(config).unwrap())
    };
    Job { ckpts: (0..).zip(nodes).map(open).collect() }
}

/// Trains a new run for two steps, and closes it.
fn finish(world: &World, job: Job) {
    assert_eq!(job.resume(), 0);
    job.train_large(1..=2, Level::Peer);
    job.each(common::close);
    let has_ended = |(node, _): &(String, _)| world.machine(node).host.ranks().is_empty();
    until("the ranks have freed their slots", || job.ckpts.iter().all(has_ended));
}

/// How many slots, replicas and parity files a node has in RAM.
fn large_files(world: &World, node: &str) -> usize {
    let files = common::files(world.machine(node).ram.path());
    let is_large = |ending: &str| ["safetensors", "slot", "xor"].contains(&ending);
    files
        .iter()
        .filter(|file| file.extension().and_then(|e| e.to_str()).is_some_and(is_large))
        .count()
}

fn until_freed(world: &World, nodes: &[&str]) {
    until("RAM is free", || nodes.iter().all(|node| large_files(world, node) == 0));
}

/// Waits until each node has checked the run from beginning to end, and asserts that it has freed nothing.
fn assert_kept(world: &World, nodes: &[&str]) {
    let count = |node: &str| world.inventories.lock().unwrap().get(node).copied().unwrap_or(0);
    let before: Vec<_> = nodes.iter().map(|node| (count(node), large_files(world, node))).collect();
    for (node, (checks, files)) in nodes.iter().zip(before) {
        assert_ne!(files, 0, "{node} holds nothing");
        // A check takes up to two inventories, and starts after the one before has ended.
        until("the node has checked the run", || {
            assert_eq!(large_files(world, node), files, "{node} has freed something");
            count(node) >= checks + 3
        });
    }
}

#[test]
fn replicas_of_a_closed_job_are_freed_after_the_idle_timeout() {
    let Some(_time) = simulated_time() else { return };
    let world = idle_at_once(&TWO);
    finish(&world, start(&world, &TWO, |_| ()));
    until_freed(&world, &TWO);
    let runs =
        world.machine("a").host.health(tierkeep::agent::server::health::Scope::Node, false).runs;
    assert!(runs.iter().flat_map(|run| &run.shards).all(|shard| shard.on_disk), "{runs:?}");
    let job = start(&world, &TWO, |_| ());
    assert_eq!(job.resume(), 2);
    job.train_large([3], Level::Peer);
}

#[test]
fn replicas_of_a_crashed_job_are_freed_after_its_newest_step_is_on_disk() {
    let Some(_time) = simulated_time() else { return };
    let world = idle_at_once(&THREE);
    let job = start(&world, &["a"], |config| config.disk_every = 1000);
    assert_eq!(job.resume(), 0);
    job.train_large(1..=3, Level::Peer);
    drop(job);
    until_freed(&world, &THREE);
    assert_eq!(start(&world, &["a"], |_| ()).resume(), 3);
}

#[test]
fn new_job_can_reclaim_the_memory_of_an_ended_job_before_the_idle_timeout() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&[]);
    TWO.iter().for_each(|node| world.begin_with(node, Some(ONE_JOB)));
    for name in ["monday", "tuesday", "wednesday"] {
        finish(&world, start(&world, &TWO, |config| config.destination.set_file_name(name)));
    }
    let job = start(&world, &TWO, |config| config.destination.set_file_name("monday"));
    assert_eq!(job.resume(), 2);
}

#[test]
fn restarted_agent_frees_the_parity_data_of_an_ended_job() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&THREE);
    finish(&world, parity::start_with(&world, &THREE, 3, |config| config.disk_every = 1));
    assert!(THREE.iter().all(|node| large_files(&world, node) > 0));
    restart_as_idle(&world, &THREE);
    until_freed(&world, &THREE);
}

#[test]
fn a_deleted_run_is_freed_and_a_new_job_with_its_name_starts_at_step_0() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&TWO);
    finish(&world, start(&world, &TWO, |_| ()));
    TWO.iter().for_each(|node| world.machine(node).delete_run());
    restart_as_idle(&world, &TWO);
    until_freed(&world, &TWO);
    finish(&world, start(&world, &TWO, |_| ()));
}

#[test]
fn a_deleted_run_is_freed_although_an_idle_node_does_not_answer() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&TWO);
    finish(&world, start(&world, &TWO, |_| ()));
    world.begin("idle");
    world.hanging.lock().unwrap().insert("idle".into());
    TWO.iter().for_each(|node| world.machine(node).delete_run());
    restart_as_idle(&world, &TWO);
    until_freed(&world, &TWO);
}

#[test]
fn replicas_of_a_run_without_a_disk_are_freed_after_its_upload() {
    let Some(_time) = simulated_time() else { return };
    let world = idle_at_once(&TWO);
    let bucket = tempfile::tempdir().unwrap();
    let url = format!("file://{}/run", bucket.path().display());
    let in_bucket = |config: &mut Config| {
        config.destination = url.clone().into();
        config.bucket = Some(Bucket::new(&url, 1).unwrap());
        config.slots = 3;
    };
    finish(&world, start(&world, &["a"], in_bucket));
    until_freed(&world, &TWO);
    assert_eq!(start(&world, &["a"], in_bucket).resume(), 2);
}

#[test]
fn replicas_of_a_live_job_stay_although_its_step_is_on_disk() {
    let Some(_time) = simulated_time() else { return };
    let world = idle_at_once(&TWO);
    let job = start(&world, &["a"], |_| ());
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    job.train_large([2], Level::Disk);
    until("step 2 has its replica", || world.holders(2) == TWO);
    assert_kept(&world, &["b"]);
}

#[test]
fn replicas_of_a_step_resumed_from_disk_are_not_freed_while_the_job_runs() {
    let Some(_time) = simulated_time() else { return };
    let world = idle_at_once(&TWO);
    finish(&world, start(&world, &["a"], |_| ()));
    until_freed(&world, &TWO);
    let job = start(&world, &["a"], |_| ());
    assert_eq!(job.resume(), 2);
    std::thread::sleep(Duration::from_secs(10));
    assert_eq!(world.holders(2), ["b"]);
}

#[test]
fn replicas_of_a_finished_job_are_not_freed_while_a_node_or_its_disk_is_lost() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&THREE);
    finish(&world, start(&world, &THREE, |_| ()));
    world.lose("c");
    restart_as_idle(&world, &TWO);
    assert_kept(&world, &TWO);
    world.begin("c"); // The same name, with an empty disk.
    assert_kept(&world, &TWO);
    assert_eq!(start(&world, &THREE, |_| ()).resume(), 2);
}

#[test]
fn empty_disk_of_a_replacement_node_is_not_mistaken_for_a_deleted_run() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&TWO);
    finish(&world, start(&world, &["a"], |_| ()));
    world.lose("a");
    world.begin("a");
    restart_as_idle(&world, &["b"]);
    assert_kept(&world, &["b"]);
    assert_eq!(start(&world, &["a"], |_| ()).resume(), 2);
}

#[test]
fn deleting_the_run_directory_on_only_one_node_frees_no_replicas() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&TWO);
    finish(&world, start(&world, &TWO, |_| ()));
    world.machine("b").delete_run();
    restart_as_idle(&world, &TWO);
    assert_kept(&world, &TWO);
    assert_eq!(start(&world, &TWO, |_| ()).resume(), 2);
}

#[test]
fn ram_replicas_are_not_freed_while_the_only_disk_copy_is_on_a_draining_node() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&TWO);
    finish(&world, start(&world, &["a"], |_| ()));
    world.leave("a");
    restart_as_idle(&world, &["b"]);
    assert_kept(&world, &["b"]);
    world.stay("a");
    until_freed(&world, &TWO);
}
