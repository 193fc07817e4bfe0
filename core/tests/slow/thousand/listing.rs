//! `tierkeep ls` of a run on many nodes. All agents are real, and share this machine's cores.
//! `inventory` measures it on a thousand nodes.

use std::time::Duration;

use tierkeep::{agent::client::reader::Access, ids::Id, persist::save::Level};

use super::{
    names, report,
    world::{Job, World},
};

mod long {
    use super::*;

    #[test]
    fn ls_does_not_read_one_manifest_per_node() {
        let nodes = std::env::var("TIERKEEP_SIM_NODES").map_or(24, |count| count.parse().unwrap());
        let at = names(nodes);
        let ranks = u32::try_from(nodes).unwrap();
        let world = World::new(&at, Duration::ZERO);
        let job = Job::start(&world, &at, ranks);
        assert_eq!(job.resume(), 0);
        (1..=2).for_each(|step| job.save(step, &[Level::Peer, Level::Disk]));
        let config = world.config(&at[nodes / 2], 0, ranks, Id([0; 16]));
        let access = Access::of(&config, config.agent.clone().map(Into::into));
        let counted = world.counted(|| {
            let reader = access.open(&config.destination, &Default::default()).unwrap();
            let view = reader.refreshed().unwrap().overview().unwrap();
            assert_eq!(view.resume.unwrap().step.0, 2);
            assert_eq!(view.steps[1].shards.iter().filter(|shard| shard.bytes > 0).count(), nodes);
        });
        report("ls", nodes, &counted);
        assert!(counted.0["Look"].asked < 24);
        drop(job);
        world.end();
    }
}
