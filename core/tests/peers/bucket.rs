//! A bucket behind agents: what all nodes together lose comes back from it.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::common::time::simulated_time;
use tierkeep::{
    checkpointer::Checkpointer, config::Config, persist::save::Level, restore::reader::Reader,
    state::replicated::Rule,
};

use crate::{
    common::{self, Model, SIZES, events, wait},
    peers::world::{Job, World},
};

/// Some seconds long at 4 MiB a second.
const LARGE: [usize; 2] = [24 << 20, 13];

/// A world with a bucket that all its nodes reach.
fn world(names: &[&str]) -> (std::sync::Arc<World>, tempfile::TempDir) {
    let world = World::new(names);
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    (world, bucket)
}

fn sealed(bucket: &Path) -> Vec<u64> {
    let url = format!("file://{}/run", bucket.display());
    let steps =
        Reader::open(Path::new(&url), Some(Path::new("/nowhere"))).unwrap().steps().unwrap();
    steps.into_iter().filter(|info| info.sealed).map(|info| info.key.step.0).collect()
}

fn until(what: &str, mut so: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !so() {
        assert!(begun.elapsed() < Duration::from_secs(30), "{what}: not within half a minute");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// How often each rank says that its shard came from the bucket.
fn came_from_bucket(job: &Job) -> Vec<usize> {
    std::thread::sleep(Duration::from_millis(300)); // Events are told behind.
    let from = |text: &&String| text.contains(" from the bucket in ");
    job.each(|ckpt| events(ckpt).iter().filter(from).count())
}

#[test]
fn job_resumes_from_the_bucket_on_a_different_node_count_after_cluster_loss() {
    let Some(_time) = simulated_time() else { return };
    let (world, bucket) = world(&["a", "b", "c", "d"]);
    let job = Job::start(&world, &["a", "b", "c", "d"], 4, 1);
    assert_eq!(job.resume(), 0);
    job.train_large(1..=3, Level::Object);
    assert_eq!(sealed(bucket.path()), [1, 2, 3]);
    for (nodes, resumes) in
        [(vec!["e", "f", "g"], 3), (vec!["h"], 4), (vec!["i", "j", "k", "l", "m"], 5)]
    {
        let all: Vec<String> = world.machines.lock().unwrap().keys().cloned().collect();
        all.iter().for_each(|name| world.lose(name));
        world.lost.lock().unwrap().clear(); // Nobody is left who would remember them.
        nodes.iter().for_each(|name| world.begin(name));
        let job = Job::start(&world, &nodes, 4, 1);
        assert_eq!(job.resume(), resumes);
        assert_eq!(came_from_bucket(&job), [1; 4]);
        job.train_large([resumes + 1], Level::Object);
    }
    until("older ones are collected", || sealed(bucket.path()) == [4, 5, 6]);
    drop(job);
}

#[test]
fn data_shared_by_ranks_is_downloaded_from_the_bucket_once() {
    let Some(_time) = simulated_time() else { return };
    let (world, _bucket) = world(&["a", "b", "c"]);
    let savers = |mut config: Config| {
        config.savers = vec![0];
        config
    };
    let start = |nodes: &[&str]| {
        let start = tierkeep::ids::Id::random().unwrap();
        let open = |rank: u32| {
            let node = nodes[rank as usize % nodes.len()];
            let mut config = savers(world.config(node, rank, 3, 1));
            config.attempt_id = Some(start);
            (node.to_owned(), Checkpointer::open(config).unwrap())
        };
        Job { ckpts: (0..3).map(open).collect() }
    };
    let job = start(&["a", "b", "c"]);
    job.each(|ckpt| ckpt.begin(&tierkeep::Target::Newest.strict()).unwrap().is_none());
    let save = Model::at(0, &SIZES, 1).save(&job.ckpts[0].1, 1).unwrap();
    wait(&save, Level::Object);
    drop((job, save));
    for name in ["a", "b", "c"] {
        world.lose(name);
    }
    world.lost.lock().unwrap().clear();
    ["d", "e", "f"].iter().for_each(|name| world.begin(name));
    let job = start(&["d", "e", "f"]);
    let steps = job.each(|ckpt| {
        let found = ckpt.begin(&tierkeep::Target::Newest.strict()).unwrap().expect("a checkpoint");
        common::read_all(&found, &SIZES).unwrap();
        found.step().0
    });
    assert_eq!(steps, [1; 3]);
    assert_eq!(came_from_bucket(&job), [1, 0, 0], "the others have it from the first one's node");
}

/// The leader needs tensors that other ranks have stored, and those ranks wait for the leader.
#[test]
fn replicated_tensors_resume_from_the_bucket_after_all_nodes_are_lost() {
    let Some(_time) = simulated_time() else { return };
    let (world, _bucket) = world(&["a", "b", "c"]);
    // Every rank has the tensors of rank 0, and stores one of them.
    let sizes = [40_000; 3];
    let start = |nodes: &[&str]| {
        let start = tierkeep::ids::Id::random().unwrap();
        let ranks = nodes.len() as u32;
        let open = |(rank, node): (u32, &&str)| {
            let config = Config {
                replicated: vec![Rule { pattern: "*".into(), ranks: (0..ranks).collect() }],
                attempt_id: Some(start),
                ..world.config(node, rank, ranks, 1)
            };
            ((*node).to_owned(), Checkpointer::open(config).unwrap())
        };
        Job { ckpts: (0..).zip(nodes).map(open).collect() }
    };
    let job = start(&["a", "b", "c"]);
    job.each(|ckpt| {
        assert_eq!(common::resume(ckpt, &sizes).unwrap(), 0);
        wait(&Model::at(0, &sizes, 1).save(ckpt, 1).unwrap(), Level::Object);
    });
    drop(job);
    for nodes in [&["d", "e", "f"][..], &["g", "h"]] {
        let all: Vec<String> = world.machines.lock().unwrap().keys().cloned().collect();
        all.iter().for_each(|name| world.lose(name));
        world.lost.lock().unwrap().clear();
        nodes.iter().for_each(|name| world.begin(name));
        start(nodes).each(|ckpt| {
            let found = ckpt.begin(&tierkeep::Target::Newest.strict()).unwrap().expect("step 1");
            let mut model = Model::new(0, &sizes);
            model.read(&found).unwrap();
            assert!(model.is_at(1));
        });
    }
}

#[test]
fn an_agent_that_is_upgraded_in_the_middle_of_an_upload_finishes_it() {
    let Some(_time) = simulated_time() else { return };
    let (world, bucket) = world(&["a", "b"]);
    // Slow enough to be met in the middle.
    *world.bucket_rate.lock().unwrap() = Some(4 << 20);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    let saves = job.each(|ckpt| {
        let model = Model::at(ckpt.config().rank, &LARGE, 1);
        let save = model.save(ckpt, 1).unwrap();
        wait(&save, Level::Disk);
        save
    });
    for name in ["b", "a"] {
        world.restart(name, |_| assert_eq!(sealed(bucket.path()), [0_u64; 0]));
    }
    until("it is in the bucket", || sealed(bucket.path()) == [1]);
    for (save, (_, ckpt)) in saves.iter().zip(&job.ckpts) {
        let reached = save.poll(Level::Object, false, Duration::from_secs(10));
        assert!(matches!(reached, Ok(true)), "{reached:?} {:?}", events(ckpt));
    }
    job.each(common::close);
    drop(job);
    until("the ranks give their memory back", || {
        ["a", "b"].iter().all(|name| world.machine(name).host.ranks().is_empty())
    });
}

#[test]
fn upload_completes_after_the_trainer_exits() {
    let Some(_time) = simulated_time() else { return };
    let (world, bucket) = world(&["a"]);
    *world.bucket_rate.lock().unwrap() = Some(4 << 20);
    let ckpt = world.open("a", 0);
    assert_eq!(common::resume(&ckpt, &LARGE).unwrap(), 0);
    wait(&Model::at(0, &LARGE, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    drop(ckpt); // As a process that dies.
    assert_eq!(sealed(bucket.path()), [0_u64; 0]);
    until("it is in the bucket", || sealed(bucket.path()) == [1]);
}

#[test]
fn idle_rank_frees_its_memory_before_the_upload_completes() {
    let Some(_time) = simulated_time() else { return };
    let (world, bucket) = world(&[]);
    *world.idle.lock().unwrap() = Some(Duration::ZERO);
    world.begin("a");
    *world.bucket_rate.lock().unwrap() = Some(2 << 20);
    let ckpt = world.open("a", 0);
    assert_eq!(common::resume(&ckpt, &LARGE).unwrap(), 0);
    wait(&Model::at(0, &LARGE, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    drop(ckpt);
    let slots = || world.machine("a").host.ranks().first().map(|rank| rank.slot_bytes);
    until("its slots are given back", || slots() == Some(0));
    assert_eq!(sealed(bucket.path()), [0_u64; 0], "too late to say");
    until("it is in the bucket", || sealed(bucket.path()) == [1]);
    until("the rank is done", || slots().is_none());
}

#[test]
fn corrupt_only_copy_in_the_bucket_fails_one_restart_and_the_next_uses_an_older_step() {
    let Some(_time) = simulated_time() else { return };
    let (world, bucket) = world(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train_large(1..=2, Level::Object);
    drop(job);
    for name in ["a", "b"] {
        world.lose(name);
    }
    world.lost.lock().unwrap().clear();
    let damaged = |file: &PathBuf| {
        let text = file.display().to_string();
        text.contains("00000000000000000002/") && text.contains("rank-000001-")
    };
    let payload = common::files(bucket.path()).into_iter().find(damaged).expect("a payload");
    let payload = bucket.path().join(payload);
    common::flip(&payload, 8 * (std::fs::metadata(&payload).unwrap().len() / 2));
    ["c", "d"].iter().for_each(|name| world.begin(name));
    let job = Job::start(&world, &["c", "d"], 2, 1);
    let begun = job.each(|ckpt| ckpt.begin(&tierkeep::Target::Newest.strict()).map(drop));
    let e = begun[1].as_ref().expect_err("it is damaged");
    assert!(e.chain().contains("chunk"), "{}", e.chain());
    drop(job);
    let job = Job::start(&world, &["c", "d"], 2, 1);
    assert_eq!(job.resume(), 1);
}

#[test]
fn corruption_on_a_node_disk_is_repaired_from_the_bucket() {
    let Some(_time) = simulated_time() else { return };
    let (world, _bucket) = world(&["a"]);
    let ckpt = world.open("a", 0);
    assert_eq!(common::resume(&ckpt, &SIZES).unwrap(), 0);
    wait(&Model::at(0, &SIZES, 1).save(&ckpt, 1).unwrap(), Level::Object);
    common::close(&ckpt);
    drop(ckpt);
    let disk: PathBuf = world.machine("a").destination();
    let payload = common::files(&disk)
        .into_iter()
        .find(|file| file.extension().is_some_and(|e| e == "safetensors"));
    let payload = disk.join(payload.expect("a payload"));
    common::flip(&payload, 8 * (std::fs::metadata(&payload).unwrap().len() / 2));
    let ckpt = world.open("a", 0);
    assert_eq!(common::resume(&ckpt, &SIZES).unwrap(), 1);
    let found = Reader::open(&disk, Some(Path::new("/nowhere"))).unwrap();
    let info = found.steps().unwrap().pop().expect("a step");
    let bad = found.shard(&info.key, tierkeep::ids::Rank(0)).unwrap().verify();
    assert!(bad.is_empty(), "{bad:?}");
}

#[test]
fn survivors_upload_the_shards_of_a_lost_node_when_the_job_ends() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c"];
    for (lost, has_disk) in [("a", false), ("b", false), ("a", true)] {
        let (world, bucket) = world(&nodes);
        let mut job = super::parity::start_with(&world, &nodes, 3, |config| {
            config.redundancy = Default::default();
            config.bucket.as_mut().unwrap().every = 1000;
            if !has_disk {
                config.destination = world.bucket.lock().unwrap().clone().unwrap().into();
                config.slots = 3;
            }
        });
        assert_eq!(job.resume(), 0);
        job.train_large(1..=2, Level::Peer);
        world.lose(lost);
        job.ckpts.retain(|(node, _)| node != lost);
        job.each(|ckpt| {
            ckpt.promote(2).unwrap();
            assert!(ckpt.close_failed(Duration::from_secs(20)).unwrap(), "{lost} {has_disk}");
        });
        assert_eq!(sealed(bucket.path()), [2]);
    }
}

mod long {
    use super::*;

    #[test]
    fn restart_history_stays_bounded_on_every_node_after_many_restarts() {
        let Some(_time) = simulated_time() else { return };
        let (world, _bucket) = world(&["a", "b", "c"]);
        let job = Job::start(&world, &["a", "b", "c"], 3, 1);
        assert_eq!(job.resume(), 0);
        job.train([1], Level::Object);
        (0..70).for_each(|_| assert_eq!(job.resume(), 1));
        job.train([2], Level::Object);
        let records = |ckpt: &Checkpointer| {
            let config = ckpt.config();
            [config.ram_dir(), config.home()].map(|run| common::files(&run.join("attempts")).len())
        };
        let files = job.each(records).concat();
        assert!(files.iter().all(|count| (48..=50).contains(count)), "{files:?}");
        world.lose("a");
        world.begin("d");
        assert_eq!(Job::start(&world, &["d", "b", "c"], 3, 1).resume(), 2);
    }
}
