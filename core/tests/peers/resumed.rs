//! The step that a job resumes from survives the loss of a node again, before the job saves anything.

use std::{sync::Arc, time::Duration};

use tierkeep::{Config, Target, persist::save::Level};

use crate::{
    common::{self, SMALL, time::simulated_time},
    peers::{
        parity::start_with,
        world::{Job, World},
    },
};

/// A job with whole replicas or with parity. Only multiples of 10 go to disk.
pub(super) fn start(world: &World, nodes: &[&str], redundancy: &str) -> Job {
    start_changed(world, nodes, redundancy, |_| ())
}

pub(super) fn start_changed(
    world: &World,
    nodes: &[&str],
    redundancy: &str,
    change: impl Fn(&mut Config),
) -> Job {
    start_with(world, nodes, nodes.len() as u32, |config| {
        (config.redundancy, config.disk_every) = (redundancy.parse().unwrap(), 10);
        config.bucket.iter_mut().for_each(|bucket| bucket.every = 10);
        change(config);
    })
}

/// The step that all ranks resume from. Every bit is checked.
pub(super) fn resume(job: &Job) -> u64 {
    let steps = job.each(|ckpt| common::resume(ckpt, &SMALL).unwrap());
    assert!(steps.iter().all(|step| *step == steps[0]), "{steps:?}");
    steps[0]
}

pub(super) fn train(job: &Job, steps: impl IntoIterator<Item = u64>, level: Level) {
    for step in steps {
        job.each(|ckpt| {
            let model = common::Model::at(ckpt.config().rank, &SMALL, step);
            common::wait(&model.save(ckpt, step).unwrap(), level);
        });
    }
}

/// Lets all threads do what they can. Time is simulated, and too little passes for any repair to start.
pub(super) fn settle() {
    std::thread::sleep(Duration::from_secs(2));
}

fn cut_power(world: &Arc<World>, nodes: &[&str]) {
    for node in nodes {
        world.restart(node, |machine| {
            let entries = std::fs::read_dir(machine.ram.path()).unwrap().flatten();
            let dirs = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
            dirs.for_each(|dir| tierkeep::testing::folders::remove(dir).unwrap());
        });
    }
}

/// The nodes whose RAM has a shard of `rank` at `step`.
fn holders_of(world: &World, step: u64, rank: u32) -> Vec<String> {
    let dir = format!("{step:020}");
    let name = format!("rank-{rank:06}.json");
    let is_it =
        |file: &std::path::PathBuf| file.ends_with(&name) && file.iter().any(|part| *part == *dir);
    let mut nodes = world.holders(step);
    nodes.retain(|node| common::files(world.machine(node).ram.path()).iter().any(is_it));
    nodes
}

fn assert_protected(world: &World, nodes: &[&str], step: u64) {
    settle();
    for node in nodes {
        let ranks = world.machine(node).host.ranks();
        let rank = ranks.iter().max_by_key(|rank| rank.attempt).unwrap();
        assert_eq!((rank.on_peers, rank.copies_there), (Some(step), 1), "{node}");
    }
}

#[test]
fn a_step_that_is_resumed_from_disk_gets_its_replicas_or_parity_at_once() {
    let Some(_time) = simulated_time() else { return };
    for redundancy in ["copies", "xor:8"] {
        let nodes = ["a", "b", "c"];
        let world = World::new(&nodes);
        let job = start(&world, &nodes, redundancy);
        assert_eq!(resume(&job), 0);
        train(&job, [10], Level::Disk);
        drop(job);
        cut_power(&world, &nodes);
        let job = start(&world, &nodes, redundancy);
        assert_eq!(resume(&job), 10);
        assert_protected(&world, &nodes, 10);
        world.lose("c");
        drop(job);
        world.begin("d");
        assert_eq!(resume(&start(&world, &["a", "b", "d"], redundancy)), 10);
    }
}

/// Node d is lost after step 13, which only RAM has. Three ranks resume from it.
fn resumed_without_a_node(redundancy: &str) -> (Arc<World>, Job) {
    let world = World::new(&["a", "b", "c", "d"]);
    let job = start(&world, &["a", "b", "c", "d"], redundancy);
    assert_eq!(resume(&job), 0);
    train(&job, [13], Level::Peer);
    world.lose("d");
    drop(job);
    let job = start(&world, &["a", "b", "c"], redundancy);
    assert_eq!(resume(&job), 13);
    (world, job)
}

#[test]
fn job_resumed_on_fewer_ranks_survives_the_loss_of_one_more_node() {
    let Some(_time) = simulated_time() else { return };
    for (redundancy, lost) in ["copies", "xor:8"].into_iter().flat_map(|r| [(r, 0), (r, 1), (r, 2)])
    {
        let (world, job) = resumed_without_a_node(redundancy);
        let mut nodes = ["a", "b", "c"];
        assert_protected(&world, &nodes, 13);
        world.lose(std::mem::replace(&mut nodes[lost], "e"));
        drop(job);
        world.begin("e");
        assert_eq!(resume(&start(&world, &nodes, redundancy)), 13, "{redundancy}, {nodes:?}");
    }
}

#[test]
fn a_job_of_fewer_ranks_that_closes_without_a_save_leaves_the_step_on_disk() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = resumed_without_a_node("copies");
    job.each(common::close);
    drop(job);
    let nodes = ["a", "b", "c"];
    cut_power(&world, &nodes);
    assert_eq!(resume(&start(&world, &nodes, "copies")), 13);
}

#[test]
fn shards_of_a_removed_rank_get_disk_replicas_before_the_job_closes() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = resumed_without_a_node("copies");
    job.each(common::close);
    let name = |rank| format!("rank-{rank:06}.json");
    for rank in 0..4 {
        let has_it = |node: &&str| {
            let files = common::files(&world.machine(node).destination());
            files.iter().any(|file| file.ends_with(name(rank)))
        };
        assert!(["a", "b", "c"].into_iter().filter(has_it).count() >= 2, "rank {rank}");
    }
}

#[test]
fn replicas_of_a_removed_rank_are_freed_once_a_newer_step_is_replicated() {
    let Some(_time) = simulated_time() else { return };
    let (world, job) = resumed_without_a_node("copies");
    settle();
    assert!(!holders_of(&world, 13, 3).is_empty());
    train(&job, [14], Level::Peer);
    settle();
    assert_eq!(holders_of(&world, 13, 3), [""; 0]);
}

#[test]
fn no_copy_of_an_old_step_stays_in_ram_after_a_restart_in_any_order_of_nodes() {
    let Some(_time) = simulated_time() else { return };
    for order in [["b", "a", "c"], ["a", "c", "b"], ["c", "b", "a"], ["b", "c", "a"]] {
        let world = World::new(&["a", "b", "c"]);
        let job = start(&world, &["a", "b", "c"], "copies");
        assert_eq!(resume(&job), 0);
        train(&job, 1..=2, Level::Peer);
        drop(job);
        let job = start(&world, &order, "copies");
        assert_eq!(resume(&job), 2);
        settle();
        train(&job, 3..=6, Level::Peer);
        settle();
        assert_eq!([world.holders(1), world.holders(2)].concat(), [""; 0], "{order:?}");
    }
}

#[test]
fn step_is_replicated_after_a_resume_on_more_ranks_or_on_one_rank() {
    let Some(_time) = simulated_time() else { return };
    for (redundancy, nodes) in [
        ("copies", &["a", "b", "d", "e"][..]),
        ("xor:8", &["a", "b", "d", "e"]),
        ("copies", &["a"]),
    ] {
        let world = World::new(&["a", "b", "c"]);
        let job = start(&world, &["a", "b", "c"], redundancy);
        assert_eq!(resume(&job), 0);
        train(&job, [13], Level::Peer);
        world.lose("c");
        drop(job);
        ["d", "e"].into_iter().for_each(|node| world.begin(node));
        let job = start(&world, nodes, redundancy);
        assert_eq!(resume(&job), 13);
        assert_protected(&world, nodes, 13);
        world.lose("a");
        drop(job);
        assert_eq!(resume(&start(&world, &["b", "d", "e"], redundancy)), 13);
    }
}

#[test]
fn a_step_that_fewer_ranks_resume_from_the_bucket_gets_replicas_of_all_its_shards() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    let job = start(&world, &["a", "b", "c"], "copies");
    assert_eq!(resume(&job), 0);
    train(&job, [10], Level::Object);
    ["a", "b", "c"].into_iter().for_each(|node| world.lose(node));
    drop(job);
    world.lost.lock().unwrap().clear(); // No agent is left that remembers them.
    ["d", "e"].into_iter().for_each(|node| world.begin(node));
    let job = start(&world, &["d", "e"], "copies");
    assert_eq!(resume(&job), 10);
    assert_protected(&world, &["d", "e"], 10);
    assert_eq!(holders_of(&world, 10, 2), ["e"]);
}

#[test]
fn lost_shard_is_replicated_again_even_if_its_rank_never_restarts() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b", "c", "d"]);
    let job = start(&world, &["a", "b", "c", "d"], "copies");
    assert_eq!(resume(&job), 0);
    train(&job, [13], Level::Peer);
    world.lose("d");
    drop(job);
    world.begin("e");
    let job = start(&world, &["a", "b", "c", "e"], "copies");
    assert_eq!(common::resume(&job.ckpts[0].1, &SMALL).unwrap(), 13);
    assert_eq!(holders_of(&world, 13, 3).len(), 1);
    std::thread::sleep(Duration::from_secs(20));
    assert_eq!(holders_of(&world, 13, 3).len(), 2);
}

#[test]
fn a_rank_that_no_longer_saves_does_not_free_the_only_copy_of_its_shard_when_it_closes() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b"];
    let world = World::new(&["a", "b"]);
    let start = |savers: &[u32]| {
        start_changed(&world, &nodes, "copies", |config| {
            (config.replicas, config.savers) = (Some(0), savers.into());
        })
    };
    let job = start(&[0, 1]);
    assert_eq!(resume(&job), 0);
    train(&job, [13], Level::Ram);
    drop(job);
    let job = start(&[0]);
    // The leader copies nothing while it reads.
    let reading = job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).unwrap());
    common::close(&job.ckpts[1].1);
    drop(reading);
    common::close(&job.ckpts[0].1);
    drop(job);
    cut_power(&world, &nodes);
    assert_eq!(resume(&start(&[0, 1])), 13);
}

#[test]
fn a_rank_that_resumes_from_the_disk_of_another_node_can_close() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let job = start(&world, &["a", "b", "c"], "copies");
    assert_eq!(resume(&job), 0);
    train(&job, [10], Level::Disk);
    drop(job);
    cut_power(&world, &["a", "b", "c"]);
    let job = start(&world, &["a", "c", "b"], "copies");
    assert_eq!(resume(&job), 10);
    job.each(common::close);
}
