//! At the RAM budget of docs/sizing.md, jobs restart on any nodes and follow each other.

use std::{sync::Arc, time::Duration};

use tierkeep::{
    Config, checkpointer::Checkpointer, config::redundancy::Redundancy, ids::Id,
    persist::save::Level,
};

use crate::{
    common::{self, Model, time::simulated_time, wait},
    peers::{
        PATIENCE,
        expiry::until,
        world::{Job, World},
    },
};

const SHARD: usize = 1 << 20;
pub(super) const STATE: [usize; 1] = [SHARD];

/// Agents with room for so many tenths of a shard, and for the small files.
pub(super) fn cluster(nodes: &[&str], tenths: u64) -> Arc<World> {
    let world = World::new(&[]);
    let bytes = SHARD as u64 * tenths / 10 + (400 << 10);
    nodes.iter().for_each(|node| world.begin_with(node, Some(bytes)));
    world
}

/// Starts a job with one rank on each of `nodes`. No step is due for disk.
pub(super) fn start(
    world: &World,
    name: &str,
    nodes: &[&str],
    change: impl Fn(&mut Config),
) -> Job {
    let attempt_id = Some(Id::random().unwrap());
    let ranks = u32::try_from(nodes.len()).unwrap();
    let open = |(rank, node): (u32, &&str)| {
        let peer_wait = Duration::from_secs(30);
        let config = world.config(node, rank, ranks, 1);
        let mut config = Config { attempt_id, peer_wait, disk_every: 1000, ..config };
        config.destination.set_file_name(name);
        change(&mut config);
        ((*node).to_owned(), Checkpointer::open(config).unwrap())
    };
    Job { ckpts: (0..).zip(nodes).map(open).collect() }
}

/// Resumes from `step`, and saves two more steps up to `level`.
pub(super) fn resume_and_train(job: &Job, step: u64, level: Level) {
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &STATE).unwrap(), step));
    for step in step + 1..=step + 2 {
        job.each(|ckpt| {
            wait(&Model::at(ckpt.config().rank, &STATE, step).save(ckpt, step).unwrap(), level);
        });
    }
}

/// Restarts a job that crashes each time, so that each rank comes to each kind of node: its own, that of its
/// replicas, and one that has nothing of it.
fn restart_on_other_nodes(world: &World, level: Level, change: impl Fn(&mut Config)) {
    let placements =
        [["a", "b", "c", "d"], ["b", "c", "d", "a"], ["d", "a", "b", "c"], ["c", "b", "a", "d"]];
    for (step, nodes) in (0..).step_by(2).zip(placements) {
        resume_and_train(&start(world, "run", &nodes, &change), step, level);
    }
}

#[test]
fn job_restarts_within_the_memory_budget_for_any_rank_placement() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b", "c", "d"], 40);
    restart_on_other_nodes(&world, Level::Peer, |_| ());
    world.lose("b");
    world.begin("e");
    let job = start(&world, "run", &["a", "e", "c", "d"], |_| ());
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &STATE).unwrap(), 8));
}

#[test]
fn job_without_replicas_restarts_for_any_rank_placement() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b", "c", "d"], 20);
    restart_on_other_nodes(&world, Level::Ram, |config| config.replicas = Some(0));
}

#[test]
fn job_with_parity_restarts_for_any_rank_placement() {
    let Some(_time) = simulated_time() else { return };
    // A shard of one chunk is not divided, so a parity is as large as a shard.
    let world = cluster(&["a", "b", "c", "d"], 40);
    restart_on_other_nodes(&world, Level::Peer, |config| {
        config.redundancy = Redundancy::Xor { nodes: 4 };
    });
}

#[test]
fn job_resumes_with_fewer_ranks_within_the_memory_budget() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b", "c"], 40);
    let job = start(&world, "run", &["a", "b", "c"], |_| ());
    resume_and_train(&job, 0, Level::Peer);
    world.lose("a");
    drop(job);
    let job = start(&world, "run", &["b", "c"], |_| ());
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &STATE).unwrap(), 2));
    let is_protected = |node| {
        let ranks = world.machine(node).host.ranks();
        ranks.iter().max_by_key(|rank| rank.attempt).is_some_and(|rank| rank.on_peers == Some(2))
    };
    until("all three shards have their replicas", || is_protected("b") && is_protected("c"));
    for step in 3..=5 {
        job.each(|ckpt| {
            let model = Model::at(ckpt.config().rank, &STATE, step);
            wait(&model.save(ckpt, step).unwrap(), Level::Peer);
        });
    }
}

#[test]
fn crashed_job_is_evicted_from_ram_without_losing_its_newest_step() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 40);
    for name in ["monday", "tuesday"] {
        resume_and_train(&start(&world, name, &["a", "b"], |_| ()), 0, Level::Peer);
    }
    resume_and_train(&start(&world, "monday", &["b", "a"], |_| ()), 2, Level::Peer);
}

#[test]
fn node_without_rank_0_frees_the_memory_of_a_crashed_job() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a"]);
    world.begin_with("b", Some(5 * SHARD as u64 / 2));
    let no_replicas = |config: &mut Config| config.replicas = Some(0);
    resume_and_train(&start(&world, "monday", &["a", "b"], no_replicas), 0, Level::Ram);
    resume_and_train(&start(&world, "tuesday", &["b"], no_replicas), 0, Level::Ram);
    resume_and_train(&start(&world, "monday", &["a", "b"], no_replicas), 2, Level::Ram);
}

/// The error of a new job on node `b` that needs all of its memory.
fn refusal_on_b(world: &World) -> String {
    let job = start(world, "large", &["b"], |config| config.replicas = Some(0));
    let ckpt = &job.ckpts[0].1;
    assert_eq!(common::resume(ckpt, &STATE).unwrap(), 0);
    let save = Model::at(0, &[2 * SHARD], 1).save(ckpt, 1);
    save.and_then(|save| save.poll(Level::Ram, false, PATIENCE)).unwrap_err().chain()
}

#[test]
fn last_copy_of_a_step_is_not_evicted_and_the_error_names_it() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 20);
    let job = start(&world, "run", &["a"], |_| ());
    resume_and_train(&job, 0, Level::Peer);
    world.lose("a");
    drop(job);
    let error = refusal_on_b(&world);
    assert!(error.contains("keeps rank 0's shard of step 2 of "), "{error}");
    world.begin("c");
    let job = start(&world, "run", &["c"], |_| ());
    assert_eq!(common::resume(&job.ckpts[0].1, &STATE).unwrap(), 2);
}

#[test]
fn replicas_of_a_live_job_are_not_evicted() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 20);
    let job = start(&world, "run", &["a"], |config| config.disk_every = 1);
    resume_and_train(&job, 0, Level::Peer);
    assert!(refusal_on_b(&world).contains("but the limit is"));
    assert_eq!(world.holders(1), ["a", "b"]);
    assert_eq!(world.holders(2), ["a", "b"]);
}

#[test]
fn deleted_run_is_evicted_even_if_a_late_write_recreated_its_directory() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 40);
    let job = start(&world, "run", &["a", "b"], |config| config.disk_every = 1);
    resume_and_train(&job, 0, Level::Peer);
    job.each(common::close);
    let has_ended = |node| world.machine(node).host.ranks().is_empty();
    until("the ranks have ended", || has_ended("a") && has_ended("b"));
    for node in ["a", "b"] {
        world.machine(node).delete_run();
        std::fs::create_dir_all(world.machine(node).destination().join("_decisions")).unwrap();
    }
    resume_and_train(&start(&world, "next", &["a", "b"], |_| ()), 0, Level::Peer);
}

#[test]
fn restarted_agent_recovers_its_rank_even_if_the_agent_of_rank_0_comes_up_later() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    resume_and_train(&start(&world, "run", &["a", "b"], |_| ()), 0, Level::Peer);
    world.restart("a", |_| {
        world.restart("b", |_| ());
        std::thread::sleep(Duration::from_secs(10)); // Simulated. Meanwhile `b` finds no leader.
    });
    std::thread::sleep(Duration::from_secs(10));
    assert_eq!(world.machine("b").host.ranks().len(), 1);
}

#[test]
fn replicas_leave_memory_for_both_buffers_of_the_local_rank() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b"], 30);
    let own = start(&world, "own", &["b"], |config| config.replicas = Some(0));
    let other = start(&world, "other", &["a"], |config| config.peer_wait = Duration::from_secs(1));
    let save = |job: &Job, step, level| {
        let save = Model::at(0, &STATE, step).save(&job.ckpts[0].1, step).unwrap();
        save.poll(level, false, PATIENCE)
    };
    for (job, level) in [(&own, Level::Ram), (&other, Level::Peer)] {
        assert_eq!(common::resume(&job.ckpts[0].1, &STATE).unwrap(), 0);
        assert!(save(job, 1, level).unwrap());
    }
    assert!(save(&other, 2, Level::Peer).is_err());
    assert!(save(&own, 2, Level::Ram).unwrap());
}
