//! Transfers that take five times their deadline, on simulated time.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use tierkeep::{Target, config::redundancy::Redundancy, ids::Rank, persist::save::Level};

use crate::{
    common::{self, Model, time::simulated_time},
    peers::{
        parity::start_with,
        world::{Job, World},
    },
};

const DEADLINE: Duration = Duration::from_secs(2);
const CHUNKS: usize = 11;
const LARGE: [usize; 1] = [(CHUNKS - 1) << 22];
const LIMIT: Duration = Duration::from_secs(100);

fn start(world: &World, nodes: &[&str], savers: u32) -> Job {
    start_with(world, nodes, nodes.len() as u32, |config| {
        (config.redundancy, config.disk_every) = (Redundancy::Copies, 1000);
        (config.peer_wait, config.attempt_wait) = (DEADLINE, DEADLINE);
        config.savers = (0..savers).collect();
    })
}

fn slow_down(world: &World, nodes: &[&str]) {
    *world.slow_links.lock().unwrap() =
        nodes.iter().map(|node| ((*node).into(), Instant::now())).collect();
}

fn save(job: &Job) -> Vec<tierkeep::Result<bool>> {
    assert_eq!(job.resume(), 0);
    job.each(|ckpt| {
        Model::at(ckpt.config().rank, &LARGE, 1).save(ckpt, 1)?.poll(Level::Peer, false, LIMIT)
    })
}

#[test]
fn slow_replica_transfers_succeed_and_all_ranks_fetch_concurrently() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    slow_down(&world, &["b"]);
    let job = start(&world, &["a", "b"], 2);
    save(&job).into_iter().for_each(|saved| assert!(saved.unwrap()));
    world.lose("a");
    drop(job);

    world.begin("c");
    world.begin("d");
    slow_down(&world, &["c", "d"]);
    let job = start(&world, &["c", "d"], 2);
    let fetched = job.each(|ckpt| {
        assert_eq!(common::resume(ckpt, &LARGE).unwrap(), 1);
        world.fetched.load(Ordering::Relaxed)
    });
    assert!(fetched[0] > CHUNKS * 3 / 2, "rank 1 waited for rank 0's download: {fetched:?}");
    assert_eq!(fetched[1], 2 * CHUNKS);
}

#[test]
fn a_transfer_that_stops_making_progress_fails_its_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    slow_down(&world, &["b"]);
    let job = start(&world, &["a", "b"], 2);
    let saved = std::thread::scope(|scope| {
        scope.spawn(|| {
            while world.chunks.load(Ordering::Relaxed) < CHUNKS + 4 {
                std::thread::sleep(DEADLINE / 10);
            }
            world.slow_links.lock().unwrap().insert("b".into(), Instant::now() + 5 * DEADLINE);
        });
        save(&job)
    });
    let error = saved[0].as_ref().unwrap_err().chain();
    assert!(error.contains("rank 1 did not send its shard in time"), "{error}");
}

#[test]
fn shard_needed_by_several_ranks_of_a_node_is_downloaded_once() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    assert!(save(&start(&world, &["a"], 1)).remove(0).unwrap());
    world.begin("c");
    slow_down(&world, &["c"]);
    let job = start(&world, &["a", "c", "c", "c"], 1);
    assert_eq!(job.each(|ckpt| common::resume(ckpt, &LARGE).unwrap()), [1; 4]);
    assert_eq!(world.fetched.load(Ordering::Relaxed), CHUNKS);
}

#[test]
fn shard_needed_by_several_ranks_of_a_node_is_downloaded_once_when_resharding() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    save(&start(&world, &["a", "b"], 2)).into_iter().for_each(|saved| assert!(saved.unwrap()));
    world.begin("c");
    let job = start(&world, &["a", "b", "c", "c"], 2);
    let found = job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).unwrap().unwrap());
    let before = world.fetched.load(Ordering::Relaxed);
    for own in &found[2..] {
        common::read_all(&own.find_rest(&[Rank(0)]).unwrap()[0], &LARGE).unwrap();
    }
    assert_eq!(world.fetched.load(Ordering::Relaxed) - before, CHUNKS);
    let open_copies = || {
        let files = std::fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .flat_map(|fd| fd.path().read_link());
        files.filter(|file| file.to_string_lossy().contains("_brought")).count()
    };
    assert!(open_copies() > 0);
    drop(found);
    assert_eq!(open_copies(), 0);
}

/// Five new nodes resume from the only copy of a shard. Returns how many copies its holder has sent.
fn copies_sent_by_the_holder(meanwhile: impl FnOnce(&World, &[&str]) + Send) -> u64 {
    let nodes = ["a", "b", "c", "d", "e", "f"];
    let world = World::without_disk_replicas(&nodes);
    let start = |nodes: &[&str]| {
        start_with(&world, nodes, nodes.len() as u32, |config| {
            (config.redundancy, config.replicas, config.savers) =
                (Redundancy::Copies, Some(0), vec![0]);
            (config.disk_every, config.attempt_wait) = (1000, DEADLINE);
        })
    };
    start(&["a"])
        .each(|ckpt| common::wait(&Model::at(0, &LARGE, 1).save(ckpt, 1).unwrap(), Level::Ram));
    slow_down(&world, &nodes);
    let job = start(&nodes);
    std::thread::scope(|scope| {
        scope.spawn(|| meanwhile(&world, &nodes[1..]));
        assert_eq!(job.each(|ckpt| common::resume(ckpt, &LARGE).unwrap()), [1; 6]);
    });
    world.machine("a").host.peers().unwrap().given_bytes / LARGE[0] as u64
}

#[test]
fn node_that_downloaded_a_shard_serves_it_to_other_nodes() {
    let Some(_time) = simulated_time() else { return };
    assert_eq!(copies_sent_by_the_holder(|_, _| ()), 4);
}

#[test]
fn shard_is_fetched_from_its_source_if_forwarding_fails() {
    let Some(_time) = simulated_time() else { return };
    let sent = copies_sent_by_the_holder(|world, new| {
        while world.fetched.load(Ordering::Relaxed) <= 4 * CHUNKS {
            std::thread::sleep(DEADLINE / 10);
        }
        let pairs =
            new.iter().flat_map(|a| new.iter().map(move |b| (a.to_string(), b.to_string())));
        world.cut.lock().unwrap().extend(pairs.filter(|(a, b)| a != b));
    });
    assert_eq!(sent, 5);
}
