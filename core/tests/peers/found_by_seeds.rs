//! Violations that the simulation has found. A seed tells another story after any change to the code, so
//! each one is a test here.

use std::time::Duration;

use tierkeep::{Target, persist::save::Level};
use tierkeep_proto::peer::{self as wire, request::Ask};

use crate::{
    common::{self, SIZES, time::simulated_time},
    peers::{
        PATIENCE,
        full_ram::manifest_of,
        parity::start_with,
        world::{Job, World},
    },
};

#[test]
fn corrupt_only_replica_fails_one_restart_and_the_next_uses_the_previous_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = super::resumed::start(&world, &["a"], "copies"); // No step goes to disk.
    assert_eq!(job.resume(), 0);
    job.train_large(1..=2, Level::Peer);
    world.lose("a");
    drop(job);
    world.begin("c");
    let ram = world.machine("b").ram.clone();
    let newest = common::files(ram.path())
        .into_iter()
        .rfind(|file| file.extension().is_some_and(|end| end == "safetensors"));
    common::flip(&ram.path().join(newest.unwrap()), 8 << 20);
    let error = common::resume(&world.open("c", 1), &SIZES).unwrap_err().chain();
    assert!(error.contains("no tier has a good copy"), "{error}");
    assert_eq!(common::resume(&world.open("c", 1), &SIZES).unwrap(), 1);
}

#[test]
fn after_starting_over_without_its_lost_nodes_a_job_no_longer_waits_for_them() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c", "d", "e"]);
    let job = Job::start(&world, &["a", "b", "c", "d"], 4, 1);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    drop(job);
    ["b", "c", "d", "e"].into_iter().for_each(|node| world.lose(node));
    world.begin("f");
    let options = Target::Fresh.strict();
    Job::start(&world, &["a", "f"], 4, 1)
        .each(|ckpt| assert!(ckpt.begin(&options).unwrap().is_none()));
    assert_eq!(Job::start(&world, &["a", "f"], 4, 1).resume(), 0);
}

#[test]
fn download_begun_before_a_restart_does_not_write_to_the_buffers_of_the_new_job() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a"], 1, 1);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    world.lose("a");
    drop(job);
    world.begin("c");
    let slots = || {
        let files = common::files(world.machine("c").ram.path()).into_iter();
        files.filter(|file| file.extension().is_some_and(|end| end == "slot")).count()
    };
    let first = world.open("c", 1);
    std::thread::scope(|scope| {
        let chunks_wait = world.aim.lock().unwrap();
        scope.spawn(|| common::resume(&first, &SIZES).unwrap_err());
        let begun = std::time::Instant::now();
        while slots() == 0 {
            assert!(begun.elapsed() < PATIENCE, "no fetch begins");
            std::thread::sleep(Duration::from_millis(5));
        }
        let second = world.open("c", 1);
        assert_eq!(slots(), 0, "the next start has a slot that the fetch still writes to");
        drop(chunks_wait);
        assert_eq!(common::resume(&second, &SIZES).unwrap(), 1);
    });
}

#[test]
fn shard_restored_from_disk_after_a_reboot_is_replicated_again() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Disk);
    wait_for_replicas(&world, &job, 1);
    world.restart("b", |machine| tierkeep::testing::folders::remove(machine.ram.path()).unwrap());
    drop(job); // Only now, because an agent soon frees the slots of an ended job whose step is on disk.
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 1);
    wait_for_replicas(&world, &job, 1);
}

fn wait_for_replicas(world: &World, job: &Job, step: u64) {
    let begun = std::time::Instant::now();
    let knows = |node: &str| world.machine(node).host.ranks()[0].on_peers == Some(step);
    while !job.ckpts.iter().all(|(node, _)| knows(node)) {
        assert!(begun.elapsed() < PATIENCE, "{:?}", job.each(common::events));
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn job_does_not_restart_from_scratch_while_a_missing_node_has_a_saved_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    world.lose("b");
    drop(job);
    let ram = world.machine("a").ram.clone();
    let replica =
        common::files(ram.path()).into_iter().find(|file| file.ends_with("rank-000001.json"));
    std::fs::remove_file(ram.path().join(replica.unwrap())).unwrap();
    world.begin("c");
    let job = Job::start_within(&world, &["a", "c"], 2, 1, Duration::from_secs(1));
    let error = common::resume(&job.ckpts[0].1, &SIZES).unwrap_err().chain();
    assert!(error.contains("b (needed for step 1 "), "{error}");
}

#[test]
fn request_to_free_replicas_is_ignored_if_it_predates_a_job_restart() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    for step in [1, 2] {
        let job = Job::start(&world, &["a"], 1, 1);
        assert_eq!(job.resume(), step - 1);
        job.train_large([step], Level::Peer);
    }
    let is_held_after_release_by = |attempt| {
        a_asks_b(&world, Ask::Release(wire::Release { rank: 0, keep: vec![], attempt }));
        world.holders(2).contains(&"b".into())
    };
    assert!(is_held_after_release_by(1));
    assert!(!is_held_after_release_by(2));
}

#[test]
fn replica_sent_before_a_job_restart_does_not_overwrite_a_newer_one() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a"], 1, 1);
    assert_eq!(job.resume(), 0);
    job.train_large([1], Level::Peer);
    world.cut.lock().unwrap().insert(("a".into(), "b".into()));
    job.train_large([9], Level::Ram);
    let (key, manifest) = manifest_of(&world.machine("a"), 9);
    let keep = vec![manifest_of(&world.machine("b"), 1).0];
    world.lose("a");
    drop(job);
    world.begin("c");
    let job = Job::start(&world, &["c"], 1, 1);
    assert_eq!(job.resume(), 1);
    job.train_large([2], Level::Peer);
    let offer = wire::Offer {
        key: Some(key),
        manifest,
        keep,
        attempt: 1,
        replicas: 1,
        ..Default::default()
    };
    a_asks_b(&world, Ask::Offer(offer));
    assert_eq!(world.holders(2), ["b", "c"]);
}

#[test]
fn job_keeps_saving_after_rank_0_reboots_and_restores_from_disk() {
    let Some(_time) = simulated_time() else { return };
    for redundancy in ["copies", "xor:8"] {
        let world = World::new(&["a", "b", "c"]);
        let start = || {
            start_with(&world, &["a", "b", "c"], 3, |config| {
                config.redundancy = redundancy.parse().unwrap();
                (config.disk_every, config.slot_wait) = (3, PATIENCE);
            })
        };
        let job = start();
        assert_eq!(job.resume(), 0);
        job.train_large([3], Level::Disk);
        wait_for_replicas(&world, &job, 3);
        drop(job);
        world.restart("a", |machine| {
            tierkeep::testing::folders::remove(machine.ram.path()).unwrap()
        });
        let job = start();
        assert_eq!(job.resume(), 3);
        job.train_large([4, 5], Level::Peer); // Step 5 needs the slot of step 3, and no step is due for disk.
    }
}

fn a_asks_b(world: &World, ask: Ask) {
    let b = world.machine("b");
    let destination = b.destination().to_str().unwrap().into();
    let uid = rustix::process::geteuid().as_raw();
    let location = Some(wire::Location { destination, uid, ..Default::default() });
    let request = wire::Request { from: "a".into(), location, ask: Some(ask) };
    std::thread::scope(|scope| scope.spawn(|| b.host.answer(request)).join().unwrap());
}

#[test]
fn a_job_that_has_shrunk_to_one_node_resumes_after_the_loss_of_that_node() {
    let Some(_time) = simulated_time() else { return };
    for ranks in [1, 2] {
        let world = World::new(&["a", "b", "c"]);
        for (step, nodes, ranks, lost) in
            [(0, &["a", "b", "c"][..], 3, "b"), (1, &["c"], ranks, "c")]
        {
            let job = Job::start(&world, nodes, ranks, 1);
            assert_eq!(job.resume(), step);
            job.train_large([step + 1], Level::Peer);
            world.lose(lost);
        }
        assert_eq!(Job::start(&world, &["a"], ranks, 1).resume(), 2);
    }
}
