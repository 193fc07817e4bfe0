//! The timeline of a run on node-local disks, written through the Rust API.

use tierkeep::{Level, catalog::timeline::Timeline, tier::disk::DiskTier};

use crate::{
    common::{self, time::simulated_time},
    peers::world::{Job, World},
};

#[test]
fn timeline_survives_the_loss_of_the_leaders_node() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, Level::Peer);
    job.each(|ckpt| ckpt.note_step(5));
    world.lose("a");
    drop(job);
    world.begin("d");
    let job = Job::start(&world, &["d", "b"], 2, 1);
    assert_eq!(job.resume(), 3);
    job.train(4..=4, Level::Disk);
    let mut timeline = Timeline::new(job.each(|ckpt| ckpt.attempt().unwrap().run_id)[0]);
    job.each(common::close);
    timeline.read(&DiskTier::reader(&world.machine("b").destination())).unwrap();
    let [first, second] = &timeline.split()[..] else { panic!("{timeline:?}") };
    assert_eq!((first.saves, second.steps_lost, second.last_step), (Some(3), Some(2), 4));
    assert_eq!(Vec::from_iter(&second.tiers), ["peer", "ram"]);
}
