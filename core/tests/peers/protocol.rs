//! Agents that do not understand each other.

use tierkeep::{Checkpointer, Config, ErrorKind, ids::Id, persist::save::Level};

use crate::{
    common::time::simulated_time,
    peers::world::{Job, World},
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

fn train_to_step_3(world: &std::sync::Arc<World>) {
    let job = Job::start(world, &NODES, 4, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, Level::Peer);
}

#[test]
fn start_is_refused_until_all_agents_speak_one_protocol_and_loses_nothing() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    train_to_step_3(&world);
    world.other_protocol.lock().unwrap().insert("c".into());
    let attempt_id = Some(Id::random().unwrap());
    for (node, rank) in [("b", 1), ("a", 0)] {
        let ckpt =
            Checkpointer::open(Config { attempt_id, ..world.config(node, rank, 4, 1) }).unwrap();
        let error = ckpt.begin(&tierkeep::Target::Newest.strict()).unwrap_err();
        assert_eq!(
            (error.kind(), error.chain()),
            (ErrorKind::Unsupported, "c has another protocol".into())
        );
    }
    world.other_protocol.lock().unwrap().clear();
    assert_eq!(Job::start(&world, &NODES, 4, 1).resume(), 3);
}

#[test]
fn rank_0_reads_the_manifests_that_other_agents_cannot_check() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    world.cannot_check.lock().unwrap().extend(["c", "d"].map(String::from));
    train_to_step_3(&world);
    world.lose("b");
    world.begin("e");
    let job = Job::start(&world, &["a", "e", "c", "d"], 4, 1);
    assert_eq!(job.resume(), 3);
    job.train([4], Level::Peer);
}
