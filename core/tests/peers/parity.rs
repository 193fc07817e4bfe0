//! Parity in place of whole replicas.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tierkeep::{Config, checkpointer::Checkpointer, ids::Id, persist::save::Level};

use crate::{
    common::{self, Model, SIZES, time::simulated_time, wait},
    peers::world::{Job, World},
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

fn start(world: &World, nodes: &[&str], ranks: u32) -> Job {
    start_with(world, nodes, ranks, |_| ())
}

pub(crate) fn start_with(
    world: &World,
    nodes: &[&str],
    ranks: u32,
    change: impl Fn(&mut Config),
) -> Job {
    let attempt_id = Some(Id::random().unwrap());
    let open = |rank: u32| {
        let node = nodes[rank as usize % nodes.len()];
        let redundancy = "xor:8".parse().unwrap();
        let config = world.config(node, rank, ranks, 1);
        let mut config = Config {
            attempt_id,
            redundancy,
            disk_every: 1000,
            peer_wait: crate::peers::PATIENCE,
            ..config
        };
        change(&mut config);
        (node.to_owned(), Checkpointer::open(config).unwrap())
    };
    Job { ckpts: (0..ranks).map(open).collect() }
}

fn files_of(world: &World, node: &str, ending: &str) -> Vec<PathBuf> {
    let ram = world.machine(node).ram.path().to_owned();
    let all = common::files(&ram).into_iter().map(|file| ram.join(file));
    all.filter(|file| file.extension().is_some_and(|own| own == ending)).collect()
}

fn events(job: &Job) -> String {
    job.each(common::events).concat().join("\n")
}

#[test]
fn each_node_in_turn_is_lost_and_rebuilt_from_parity() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let mut nodes = NODES;
    // Three nodes have two ranks, and one has one.
    let mut job = start(&world, &nodes, 7);
    assert_eq!(job.resume(), 0);
    for (step, (at, new)) in (1..).zip(["e", "f", "g", "h"].into_iter().enumerate()) {
        world.flips.store(2, Ordering::Relaxed);
        job.train_large([step], Level::Peer);
        let status = world
            .machine(nodes[0])
            .host
            .health(tierkeep::agent::server::health::Scope::Node, false)
            .runs
            .remove(0);
        assert_eq!(status.survives.node.map(|it| it.step), Some(step), "{status:?}");
        world.lose(std::mem::replace(&mut nodes[at], new));
        drop(job);
        world.begin(new);
        job = start(&world, &nodes, 7);
        assert_eq!(job.resume(), step);
        let rebuilt = &job.ckpts[at].1;
        let event =
            std::iter::from_fn(|| rebuilt.event_log().next(crate::peers::PATIENCE).unwrap())
                .find(|event| event.kind == "fetched");
        assert!(event.unwrap().text.contains("from the parity of its group"));
    }
}

#[test]
fn corrupt_chunk_without_a_replica_is_rebuilt_from_parity() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &NODES, 4);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    drop(job);
    common::flip(&files_of(&world, "c", "safetensors")[0], 8 << 20);
    assert_eq!(start(&world, &NODES, 4).resume(), 1);
}

#[test]
fn rebuild_reads_the_disk_copy_of_a_shard_that_is_truncated_in_ram() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&NODES);
    let start = |nodes: &[&str]| start_with(&world, nodes, 4, |config| config.disk_every = 1);
    let job = start(&NODES);
    assert_eq!(job.resume(), 0);
    job.each(|ckpt| {
        let save = Model::at(ckpt.config().rank, &SIZES, 1).save(ckpt, 1).unwrap();
        [Level::Peer, Level::Disk].into_iter().for_each(|level| wait(&save, level));
    });
    drop(job);
    files_of(&world, "c", "safetensors").iter().for_each(|file| common::truncate(file));
    world.lose("b");
    world.begin("e");
    // Rank 2 has not started, so it has not removed its damaged copy either.
    let job = start(&["a", "e", "c", "d"]);
    for (_, ckpt) in &job.ckpts[..2] {
        assert_eq!(common::resume(ckpt, &SIZES).unwrap(), 1);
    }
}

#[test]
fn damaged_parity_gives_an_error_and_no_wrong_bit() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &NODES, 4);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    drop(job);
    common::flip(&files_of(&world, "c", "xor")[0], 8 << 20);
    world.lose("b");
    world.begin("e");
    let mut steps =
        start(&world, &["a", "e", "c", "d"], 4).each(|ckpt| common::resume(ckpt, &SIZES));
    let error = steps.remove(1).unwrap_err().chain();
    assert!(error.contains("no tier has a good copy"), "{error}");
}

#[test]
fn job_that_cannot_use_parity_falls_back_to_replicas_and_logs_why() {
    let Some(_time) = simulated_time() else { return };
    let nodes = &NODES[..2];
    let world = World::new(nodes);
    let job = start(&world, nodes, 4);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    assert!(events(&job).contains("ranks on 3 nodes or more"));
    assert_eq!(nodes.iter().flat_map(|node| files_of(&world, node, "safetensors")).count(), 8);
}

#[test]
fn invalid_redundancy_setting_is_named_in_the_error() {
    // Real time: nothing here waits.
    let check = |text: &str, replicas| {
        Config { redundancy: text.parse()?, replicas, ..Config::new("/runs/gpt".as_ref())? }.check()
    };
    assert!(check("xor:8", None).is_ok() && check("copies", Some(2)).is_ok());
    for (text, replicas, why) in [
        ("xor", None, "as in \"xor:8\""),
        ("xor:2", None, "3 to 32"),
        ("xor:8", Some(2), "leave out replicas = 2"),
    ] {
        let error = check(text, replicas).unwrap_err().chain();
        assert!(error.contains(why), "{error}");
    }
}

/// Node d is lost while step 2 is on its way, and the other ranks try to save step 3.
fn saves_wait_and_step_1_stays(then: impl Fn(&Arc<World>), expected_error: &str, next_node: &str) {
    let Some(_time) = simulated_time() else { return };
    for redundancy in ["copies", "xor:8"] {
        let world = World::new(&NODES);
        let mut job = start_with(&world, &NODES, 4, |config| {
            config.redundancy = redundancy.parse().unwrap();
            (config.peer_wait, config.slot_wait) =
                (Duration::from_secs(8), Duration::from_secs(12));
        });
        assert_eq!(job.resume(), 0);
        job.train_large([1], Level::Peer);
        let chunks_wait = world.aim.lock().unwrap();
        job.train_large([2], Level::Ram);
        world.lose("d");
        drop((chunks_wait, job.ckpts.pop()));
        then(&world);
        let saves =
            job.each(|ckpt| Model::at(ckpt.config().rank, &SIZES, 3).save(ckpt, 3).unwrap());
        let errors =
            saves.iter().filter_map(|save| save.poll(Level::Staged, false, Duration::ZERO).err());
        let errors: Vec<String> = errors.map(|error| error.chain()).collect();
        // With whole copies, only the partner of a rebooted node has to wait.
        assert_eq!(errors.len(), if redundancy == "copies" && next_node == "d" { 1 } else { 3 });
        assert!(errors.iter().all(|error| error.contains(expected_error)), "{errors:?}");
        drop(job);
        world.begin("e");
        assert_eq!(start(&world, &["a", "b", "c", next_node], 4).resume(), 1);
    }
}

#[test]
fn save_waits_rather_than_overwrite_the_last_recoverable_step_after_a_node_loss() {
    let Some(_time) = simulated_time() else { return };
    saves_wait_and_step_1_stays(|_| {}, "node d of this job is gone", "e");
}

#[test]
fn save_waits_rather_than_overwrite_the_last_recoverable_step_after_a_node_reboot() {
    let Some(_time) = simulated_time() else { return };
    saves_wait_and_step_1_stays(
        |world| world.begin("d"),
        "node d of this job has lost its RAM",
        "d",
    );
}

#[test]
fn node_lost_after_the_job_ended_cleanly_is_still_rebuilt_from_parity() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &NODES, 4);
    assert_eq!(job.resume(), 0);
    job.train_large([1000], Level::Peer);
    job.each(common::close);
    drop(job);
    world.lose("b");
    world.begin("e");
    assert_eq!(start(&world, &["a", "e", "c", "d"], 4).resume(), 1000);
}

mod long {
    use super::*;

    #[test]
    fn parity_in_a_group_of_eight_uses_a_seventh_of_the_state_size_per_node() {
        let Some(_time) = simulated_time() else { return };
        const STATE: usize = 7 * (4 << 20) - 4096;
        let nodes = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let world = World::new(&nodes);
        let job = start(&world, &nodes, 8);
        assert_eq!(job.resume(), 0);
        for step in 1..=3 {
            job.each(|ckpt| {
                wait(
                    &Model::at(ckpt.config().rank, &[STATE], step).save(ckpt, step).unwrap(),
                    Level::Peer,
                )
            });
        }
        for node in nodes {
            let times = world.machine(node).host.memory().unwrap().0 as f64 / STATE as f64;
            assert!((2.14..2.3).contains(&times), "{node} has {times} times its state in RAM");
        }
    }
}
