//! A kept step that only RAM has reaches the disk, although the ranks restart on other nodes.

use std::time::Duration;

use tierkeep::{Config, ids::Rank, persist::save::Level, restore::reader::Reader};

use crate::{
    common::{self, read_all, time::simulated_time},
    peers::{
        eviction::{STATE, cluster, resume_and_train, start},
        world::{Job, World},
    },
};

/// The kept step. The job resumes from the next one.
pub(super) const KEPT: u64 = 3;

/// A job that crashes with steps 3 and 4 in its slots, and nowhere else.
pub(super) fn crash(world: &World, nodes: &[&str]) {
    let job = start(world, "run", nodes, |config| config.replicas = Some(0));
    resume_and_train(&job, 0, Level::Ram);
    for step in [KEPT, KEPT + 1] {
        job.each(|ckpt| {
            let model = common::Model::at(ckpt.config().rank, &STATE, step);
            common::wait(&model.save(ckpt, step).unwrap(), Level::Ram);
        });
    }
}

fn start_keeping(world: &World, nodes: &[&str], replicas: u32) -> Job {
    start(world, "run", nodes, |config: &mut Config| {
        (config.disk_every, config.keep_every) = (KEPT, Some(KEPT));
        (config.replicas, config.slot_wait) = (Some(replicas), Duration::from_secs(60));
        config.disk_wait = Duration::from_secs(120);
    })
}

/// Restarts the job, which trains on and closes. Then each rank's disk must have its shard of the kept step.
pub(super) fn restart(world: &World, nodes: &[&str], replicas: u32) {
    restart_from(KEPT + 1, world, nodes, replicas);
}

fn restart_from(step: u64, world: &World, nodes: &[&str], replicas: u32) {
    let job = start_keeping(world, nodes, replicas);
    resume_and_train(&job, step, if replicas == 0 { Level::Ram } else { Level::Peer });
    job.each(common::close);
    for (rank, node) in (0..).zip(nodes) {
        let reader = Reader::open(&world.machine(node).destination(), None).unwrap();
        let found = reader.steps().unwrap().into_iter().find(|info| info.key.step.0 == KEPT);
        let key = found.unwrap_or_else(|| panic!("{node} lacks the kept step")).key;
        read_all(&reader.shard(&key, Rank(rank)).unwrap(), &STATE).unwrap();
    }
}

#[test]
fn long_term_checkpoint_is_written_to_disk_before_a_restore_reuses_its_memory() {
    let Some(_time) = simulated_time() else { return };
    // If it is slow, the shard leaves RAM while its rank is about to read it there.
    for slow_step in [None, Some(KEPT)] {
        let world = cluster(&["a", "b"], 20);
        crash(&world, &["a", "b"]);
        *world.slow_step.lock().unwrap() = slow_step;
        restart(&world, &["b", "a"], 0);
    }
}

#[test]
fn new_replica_does_not_evict_a_long_term_checkpoint_awaiting_its_disk_write() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    crash(&world, &["a"]);
    *world.slow_step.lock().unwrap() = Some(KEPT);
    restart(&world, &["b"], 1);
}

#[test]
fn long_term_checkpoint_reaches_disk_even_if_a_rank_no_longer_saves_after_a_restart() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    crash(&world, &["a", "b"]);
    let job = start(&world, "run", &["a", "b"], |config| {
        (config.disk_every, config.keep_every) = (KEPT, Some(KEPT));
        (config.replicas, config.savers) = (Some(0), vec![0]);
    });
    *world.slow_step.lock().unwrap() = Some(KEPT);
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &STATE).unwrap(), KEPT + 1));
    common::close(&job.ckpts[1].1);
    assert!(job.ckpts[0].1.close(Duration::from_secs(60), false).unwrap());
    let reader = Reader::open(&world.machine("a").destination(), None).unwrap();
    let found = reader.steps().unwrap().into_iter().find(|info| info.key.step.0 == KEPT);
    read_all(&reader.shard(&found.unwrap().key, Rank(1)).unwrap(), &STATE).unwrap();
}

#[test]
fn rank_moving_back_to_its_old_node_does_not_overwrite_a_long_term_checkpoint_in_ram() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c", "d"]);
    crash(&world, &["a", "b"]);
    *world.slow_step.lock().unwrap() = Some(KEPT);
    start_keeping(&world, &["c", "d"], 0).each(|ckpt| {
        assert_eq!(common::resume(ckpt, &STATE).unwrap(), KEPT + 1);
        let model = common::Model::at(ckpt.config().rank, &STATE, KEPT + 2);
        model.save(ckpt, KEPT + 2).unwrap();
    });
    *world.slow_step.lock().unwrap() = None; // The copies that have begun stay slow.
    restart_from(KEPT + 2, &world, &["a", "b"], 0);
}
