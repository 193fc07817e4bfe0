//! A cluster with uneven racks fits the RAM budget of docs/sizing.md.

use tierkeep::persist::save::Level;

use crate::{
    common::{self, time::simulated_time},
    peers::{
        eviction::{STATE, cluster, resume_and_train, start},
        resumed::settle,
        world::World,
    },
};

/// Trains on a cluster whose first two nodes share a rack. Returns the job's events about racks.
fn train_on_uneven_racks(world: &World, nodes: &[&str]) -> Vec<String> {
    let racks = [("a", "left"), ("b", "left"), ("c", "right")];
    world.racks.lock().unwrap().extend(racks.map(|(node, rack)| (node.into(), rack.into())));
    let job = start(world, "run", nodes, |_| ());
    resume_and_train(&job, 0, Level::Peer);
    settle();
    let events = job.each(common::events).concat().into_iter();
    events.filter(|text| text.contains("failure domain")).collect()
}

#[test]
fn a_replica_stays_in_its_rack_only_if_the_other_rack_has_no_room() {
    let Some(_time) = simulated_time() else { return };
    let all = ["a", "b", "c"];
    for (tenths, nodes, warnings) in [(40, &all[..], 1), (60, &all, 0), (40, &all[..2], 0)] {
        let world = cluster(&all, tenths);
        let events = train_on_uneven_racks(&world, nodes);
        assert_eq!(events.len(), warnings, "{events:?}");
        let lost = if warnings == 0 { &all[..2] } else { &all[..1] };
        lost.iter().for_each(|node| world.lose(node));
        world.begin("d");
        let job = start(&world, "run", &["d"], |_| ());
        assert_eq!(common::resume(&job.ckpts[0].1, &STATE).unwrap(), 2);
    }
}
