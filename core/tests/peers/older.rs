//! Agents of two releases in one cluster, as while it is upgraded.

use tierkeep::persist::save::Level;

use crate::peers::world::{Job, World};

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
    for older in [&["a"][..], &["c", "d"], &["a", "b", "c", "d", "e"]] {
        let world = World::new(&NODES);
        world.older.lock().unwrap().extend(older.iter().map(ToString::to_string));
        loses_a_node(&world);
    }
}

#[test]
fn the_leader_reads_the_manifests_that_an_agent_cannot_check() {
    let world = World::new(&NODES);
    world.cannot_check.lock().unwrap().extend(["c", "d"].map(String::from));
    loses_a_node(&world);
}
