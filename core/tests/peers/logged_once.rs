//! A tier that fails at every step is reported once, and is used again when it works.

use std::time::Duration;

use tierkeep::{checkpointer::Checkpointer, persist::save::Level, util::events::Severity};
use tierkeep_test_os::disk::{self, Health};

use crate::{
    common::time::simulated_time,
    peers::world::{Job, World},
};

/// The kinds of the events so far, each with whether it is an error.
fn events(ckpt: &Checkpointer) -> Vec<(String, bool)> {
    std::thread::sleep(Duration::from_secs(1));
    let events = std::iter::from_fn(|| ckpt.event_log().next(Duration::ZERO).ok()?);
    events.map(|event| (event.kind.into(), event.severity == Severity::Error)).collect()
}

/// Checks that several steps have failed with events of this kind, and that only the first is an error.
#[track_caller]
fn assert_logged_once(events: &[(String, bool)], kind: &str) {
    let errors: Vec<bool> = events.iter().filter(|(of, _)| of == kind).map(|e| e.1).collect();
    assert!(errors.len() > 2 && errors[0] && !errors[1..].contains(&true), "{events:?}");
}

#[test]
fn an_agent_that_joins_in_the_middle_of_training_gets_the_next_replica() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a"]);
    let job = Job::start(&world, &["a"], 1, 1);
    assert_eq!(job.resume(), 0);
    for step in 1..=5 {
        job.train([step], Level::Disk);
        std::thread::sleep(Duration::from_secs(6));
    }
    assert_logged_once(&events(&job.ckpts[0].1), "peers_failed");
    world.begin("b");
    job.train([6], Level::Peer);
    assert_eq!(events(&job.ckpts[0].1), [("tier_back".into(), false)]);
}

#[test]
fn a_broken_disk_is_logged_once_on_each_rank() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    disk::set_health(disk::add_common(world.machine("a").disk.path()), Health::ReadOnly);
    for step in 1..=4 {
        job.train([step], Level::Peer);
        std::thread::sleep(Duration::from_secs(1));
    }
    job.ckpts.iter().for_each(|(_, ckpt)| assert_logged_once(&events(ckpt), "disk_failed"));
}

#[test]
fn a_disk_that_is_broken_at_a_restart_is_logged_once() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    disk::set_health(disk::add_common(world.machine("a").disk.path()), Health::ReadOnly);
    for step in [0, 1] {
        let job = Job::start(&world, &["a", "b"], 2, 1);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Peer);
        std::thread::sleep(Duration::from_secs(1));
        let log = job.ckpts[0].1.event_log();
        let events = std::iter::from_fn(|| log.next(Duration::ZERO).ok()?);
        let logged =
            events.filter(|e| e.severity != Severity::Info && e.text.contains("Read-only"));
        let logged: Vec<_> = logged.map(|event| event.text).collect();
        assert_eq!(logged.len(), 1, "{logged:?}");
    }
}
