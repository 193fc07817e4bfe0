//! The other ranks store the last step of a job that has lost a node, whatever else happens meanwhile.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use tierkeep::{
    Fallback, Named, Target, checkpointer::Checkpointer, config::Config, persist::save::Level,
    restore::reader::Reader,
};

use crate::{
    common::{self, SMALL, time::simulated_time},
    peers::{
        disk_replicas::{REPAIRED_WITHIN, cut_power, settle, start, steps_on, train},
        world::{Job, World},
    },
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

fn two_replicas(config: &mut Config) {
    (config.disk_every, config.replicas) = (10, Some(2));
}

fn shared_folder() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("run").tempdir().unwrap()
}

/// A job on a shared folder that has step 10. Step 11 is only in RAM.
fn job_on(folder: &Path) -> (Arc<World>, Job) {
    let world = World::new(&NODES);
    for node in NODES {
        std::os::unix::fs::symlink(folder, world.machine(node).destination()).unwrap();
    }
    let job = start(&world, &NODES, 0, two_replicas);
    train(&job, [10], Level::Disk);
    train(&job, [11], Level::Peer);
    settle();
    (world, job)
}

fn sealed(folder: &Path) -> Vec<u64> {
    let steps = Reader::open(folder, Some(Path::new("/nowhere"))).unwrap().steps().unwrap();
    steps.into_iter().filter(|info| info.sealed).map(|info| info.key.step.0).collect()
}

#[test]
fn last_step_is_finished_although_a_second_node_is_lost_while_the_others_write_it() {
    let Some(_time) = simulated_time() else { return };
    let folder = shared_folder();
    let (world, job) = job_on(folder.path());
    world.lose("d");
    // Rank 0 would write the shard of "d", and seal the step. Its node dies, which the others notice late.
    world.machine("a").host.end();
    std::thread::sleep(REPAIRED_WITHIN);
    assert_eq!(steps_on(&world, "b", 1), BTreeSet::from([10, 11]));
    assert_eq!(sealed(folder.path()), [10]);
    world.lose("a");
    std::thread::sleep(REPAIRED_WITHIN);
    assert_eq!(sealed(folder.path()), [10, 11]);
    cut_power(&world, Some(job), &[]);
    start(&world, &["b", "b", "c", "c"], 11, |_| ());
}

#[test]
fn both_sides_of_a_partition_finish_the_same_step_without_an_error() {
    let Some(_time) = simulated_time() else { return };
    let folder = shared_folder();
    let (world, job) = job_on(folder.path());
    // With two replicas, any two nodes have all shards.
    let pairs = ["a", "b"].into_iter().flat_map(|it| ["c", "d"].map(|to| (it.into(), to.into())));
    world.cut.lock().unwrap().extend(pairs);
    std::thread::sleep(REPAIRED_WITHIN);
    assert_eq!(sealed(folder.path()), [10, 11]);
    let events = job.each(common::events).concat();
    assert!(!events.iter().any(|event| event.starts_with("disk_failed")), "{events:?}");
    cut_power(&world, Some(job), &[]);
    start(&world, &NODES, 11, |_| ());
}

#[test]
fn last_step_is_not_written_after_a_rollback_has_abandoned_it() {
    let Some(_time) = simulated_time() else { return };
    let folder = shared_folder();
    let (world, job) = job_on(folder.path());
    world.lose("a");
    drop(job);
    settle();
    // The new job has no agent, so only the folder shows the old one that it has begun.
    let ram = common::ram();
    let config = Config { agent: None, ..common::config(folder.path(), ram.path(), 0, 1) };
    let other = Checkpointer::open(config).unwrap();
    let found = other.begin(&Target::Rollback(Named::step(10)).with(Fallback::AnyStep));
    common::read_all(&found.unwrap().unwrap(), &SMALL).unwrap();
    std::thread::sleep(2 * REPAIRED_WITHIN);
    for rank in 0..4 {
        assert_eq!(steps_on(&world, "b", rank), BTreeSet::from([10]));
    }
}
