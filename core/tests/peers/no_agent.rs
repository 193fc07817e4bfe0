//! A job starts without its node's agent, although the run has used agents that gossip.

use std::{sync::Arc, time::Duration};

use tierkeep::{Config, Hint, Target, persist::save::Level};

use crate::{
    common::{self, time::simulated_time},
    peers::{
        eviction::{resume_and_train, start},
        expiry::until,
        late_nodes::{ALL, accept_older, begin, cut_power},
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
    without_agent(&world, nodes[0])
}

/// The node reboots, and its agent does not start.
fn without_agent(world: &World, node: &str) -> (Config, Arc<tempfile::TempDir>) {
    let config = world.config(node, 0, 1, 0);
    let disk = world.machine(node).disk.clone();
    world.lose(node);
    (Config { agent: None, ram_root: disk.path().join("ram"), ..config }, disk)
}

#[test]
fn job_on_several_nodes_logs_why_it_cannot_use_an_agent_that_returns_without_gossip() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train([1], Level::Disk);
    world.alone.lock().unwrap().insert("b".into());
    world.restart("b", |_| {});
    until("the rank logs the cause", || {
        common::events(&job.ckpts[1].1).iter().any(|text| text.contains("restart it with gossip"))
    });
    world.alone.lock().unwrap().clear();
    world.restart("b", |_| {});
    job.train([2], Level::Disk);
}

#[test]
fn restart_without_an_agent_does_not_discard_progress_made_on_other_nodes() {
    let Some(_time) = simulated_time() else { return };
    for replicas in [0, 1] {
        let (config, _disk) = moved(&["a", "b"], replicas);
        let error = begin(config.clone(), &Target::Newest.strict()).unwrap_err();
        assert!(error.chain().contains("start the agents before the job"), "{}", error.chain());
        assert_eq!(error.hint(), Some(Hint::AcceptOlder));
        let accepted = begin(config.clone(), &accept_older()).unwrap();
        assert!(accepted.is_some());
        assert_eq!(begin(config, &Target::Newest.strict()).unwrap(), accepted);
    }
}

#[test]
fn restart_without_an_agent_resumes_if_the_job_last_ran_on_this_node() {
    let Some(_time) = simulated_time() else { return };
    let (config, _disk) = moved(&["a", "b", "a"], 1);
    assert_eq!(begin(config, &Target::Newest.strict()).unwrap(), Some(3));
}

#[test]
fn restart_without_an_agent_fails_if_the_job_last_ran_on_another_node() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    for (step, node) in [(0, "a"), (1, "b")] {
        let job = Job::start(&world, &[node], 1, 0);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Disk);
        drop(job);
        cut_power(&world);
    }
    let (config, _disk) = without_agent(&world, "a");
    let error = begin(config, &Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("b (needed for step 2 "), "{error}");
}

#[test]
fn restart_without_an_agent_does_not_start_over_while_other_nodes_have_replicas() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    resume_and_train(&start(&world, "run", &["a"], |_| ()), 0, Level::Peer);
    let (config, _disk) = without_agent(&world, "a");
    let error = begin(config, &Target::Newest.strict()).unwrap_err().chain();
    assert!(
        error.contains("replicas of the last start") && error.contains("tierkeep rm --force"),
        "{error}"
    );
}
