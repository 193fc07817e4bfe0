//! Agents of two releases in one cluster, as while it is upgraded.

use tierkeep::persist::save::Level;

use crate::{
    common::time::simulated_time,
    peers::{
        resumed::{resume, settle, start, train},
        world::{Job, World},
    },
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// A job on all nodes loses `b`, which `e` replaces. All ranks have to come back at the newest step.
fn loses_a_node(world: &std::sync::Arc<World>) {
    let job = Job::start(world, &NODES, 4, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, Level::Peer);
    drop(job);
    world.lose("b");
    world.begin("e");
    let job = Job::start(world, &["a", "e", "c", "d"], 4, 1);
    assert_eq!(job.resume(), 3);
    job.train([4], Level::Peer);
}

#[test]
fn agents_of_two_releases_resume_one_job() {
    let Some(_time) = simulated_time() else { return };
    for older in [&["a"][..], &["c", "d"], &["a", "b", "c", "d", "e"]] {
        let world = World::new(&NODES);
        world.older.lock().unwrap().extend(older.iter().map(ToString::to_string));
        loses_a_node(&world);
    }
}

#[test]
fn rank_0_reads_the_manifests_that_an_older_agent_cannot_check() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    world.cannot_check.lock().unwrap().extend(["c", "d"].map(String::from));
    loses_a_node(&world);
}

#[test]
fn after_a_job_shrinks_shards_on_an_older_agent_are_not_assumed_to_be_replicated() {
    let Some(_time) = simulated_time() else { return };
    for redundancy in ["copies", "xor:8"] {
        let world = World::without_disk_replicas(&NODES);
        let job = start(&world, &NODES, redundancy);
        assert_eq!(resume(&job), 0);
        train(&job, [10], Level::Disk);
        drop(job);
        // The rank on `b` is in charge of the shard of rank 3.
        world.older.lock().unwrap().insert("b".into());
        let job = start(&world, &["a", "b"], redundancy);
        assert_eq!(resume(&job), 10);
        settle();
        let leader = world.machine("a").host.ranks().remove(0);
        assert_eq!((leader.on_disk, leader.on_peers), (None, None), "{redundancy}");
        drop(job);
        let job = start(&world, &["a", "b"], redundancy);
        assert_eq!(resume(&job), 10);
        train(&job, [11], Level::Peer);
        train(&job, [20], Level::Disk);
    }
}
