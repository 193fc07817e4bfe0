//! A job starts without its node's agent, although the run has used agents that gossip.

use std::{sync::Arc, time::Duration};

use tierkeep::{Config, Hint, StartOptions, persist::save::Level};

use crate::{
    common::time::simulated_time,
    peers::{
        late::{accept_older, begin},
        world::{Job, World},
    },
};

/// A job of one rank saves one step on each of these nodes. Then the agent of the first one ends.
fn moved(nodes: &[&str], replicas: u32) -> (Config, Arc<tempfile::TempDir>) {
    let world = World::new(&["a", "b", "c"]);
    for (step, node) in (0..).zip(nodes) {
        let job = Job::start(&world, &[node], 1, replicas);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Disk);
    }
    std::thread::sleep(Duration::from_secs(2));
    let (config, disk) = (world.config(nodes[0], 0, 1, 0), world.machine(nodes[0]).disk.clone());
    world.lose(nodes[0]);
    (Config { agent: None, ram_root: disk.path().join("ram"), ..config }, disk)
}

#[test]
fn a_start_without_an_agent_does_not_go_back_behind_an_attempt_on_other_nodes() {
    let Some(_time) = simulated_time() else { return };
    for replicas in [0, 1] {
        let (config, _disk) = moved(&["a", "b"], replicas);
        let error = begin(config.clone(), &StartOptions::default()).unwrap_err();
        assert!(error.chain().contains("start the agents before the job"), "{}", error.chain());
        assert_eq!(error.hint(), Some(Hint::AcceptOlder));
        let accepted = begin(config.clone(), &accept_older()).unwrap();
        assert!(accepted.is_some());
        assert_eq!(begin(config, &StartOptions::default()).unwrap(), accepted);
    }
}

#[test]
fn a_start_without_an_agent_resumes_if_the_last_attempt_ran_on_this_node() {
    let Some(_time) = simulated_time() else { return };
    let (config, _disk) = moved(&["a", "b", "a"], 1);
    assert_eq!(begin(config, &StartOptions::default()).unwrap(), Some(3));
}
