//! Only one rank pins a step, in a job whose nodes have no disk replicas to compare.

use std::time::Duration;

use tierkeep::persist::save::Level;

use crate::{
    common::time::simulated_time,
    peers::{
        late_nodes::NODES,
        world::{Job, World},
    },
};

#[test]
fn step_pinned_by_any_rank_stays_on_all_nodes_until_any_rank_unpins_it() {
    let Some(_time) = simulated_time() else { return };
    // Rank 3 is on the leader's node.
    for (pins, unpins) in [(0, 2), (1, 3), (3, 0)] {
        let world = World::new(&NODES);
        let job = Job::start(&world, &NODES, 4, 0);
        assert_eq!(job.resume(), 0);
        job.train([1], Level::Disk);
        for (rank, is_pinned, steps) in [(pins, true, 2..=4), (unpins, false, 5..=5)] {
            job.ckpts[rank].1.pin(1, is_pinned).unwrap();
            job.train(steps, Level::Disk);
            std::thread::sleep(Duration::from_secs(1));
            let has_step =
                |node| world.machine(node).destination().join(format!("{:020}", 1)).exists();
            assert_eq!(NODES.map(has_step), [is_pinned; 3], "after a call on rank {rank}");
        }
    }
}
