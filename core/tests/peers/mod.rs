//! Shards on other nodes.

mod auto_schedule;
mod backlog;
mod broken_disk;
mod bucket;
mod counters;
mod cut_off;
mod deleted;
mod disk_replicas;
mod draining;
mod eviction;
mod expiry;
mod failed_records;
mod failed_replicas;
mod forks;
mod found_by_seeds;
mod full_ram;
mod health;
mod identity;
mod kept;
mod kept_for_bucket;
mod kept_in_ram;
mod killed;
mod last_copies;
mod late_nodes;
mod listening;
mod logged_once;
mod lost_nodes;
mod lost_ranks;
mod protocol;
mod next_start;
mod no_agent;
mod off_schedule;
mod one_slot;
mod only_ram;
mod outage;
mod parity;
mod pins;
mod pointers;
mod prefetch;
mod priority;
mod racks;
mod reading;
mod rejoining;
mod removal;
mod repair;
mod resumed;
mod shrinking;
mod slot_wait;
mod slow_links;
mod start_over;
mod timeline;
mod two_jobs;
mod umask;
mod unattended;
mod uneven_starts;
mod world;

use std::{sync::atomic::Ordering, time::Duration};

use crate::common::time::simulated_time;
use crate::common::{self, Model, SIZES, SMALL, read_all, wait};
use tierkeep::{Target, checkpointer::Checkpointer, persist::save::Level};
use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};
use world::{Job, World};

const PATIENCE: Duration = Duration::from_secs(20);

/// Trains to `step` and saves it.
fn train(ckpt: &Checkpointer, model: &mut Model, step: u64) -> tierkeep::persist::save::Save {
    model.train_to(step);
    model.save(ckpt, step).unwrap()
}

#[test]
fn rank_of_a_lost_node_resumes_elsewhere_from_the_newest_replica() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let mut model = Model::new(0, &SIZES);
    let ckpt = world.open("a", 1);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    for step in 1..=5 {
        wait(&train(&ckpt, &mut model, step), Level::Peer);
    }
    let mut held = world.holders(5);
    held.retain(|node| node != "a");
    assert_eq!(held.len(), 1, "{held:?}");
    world.lose("a");
    drop(ckpt);
    // Where nothing of it is.
    let other = if held[0] == "b" { "c" } else { "b" };
    let ckpt = world.open(other, 1);
    let found = ckpt.begin(&Target::Newest.strict()).unwrap().expect("a checkpoint");
    assert_eq!(found.step().0, 5);
    read_all(&found, &SIZES).unwrap();
    let next = train(&ckpt, &mut model, 6);
    wait(&next, Level::Peer);
    wait(&next, Level::Disk);
    // Lost again.
    world.begin("a");
    world.lose(other);
    drop(ckpt);
    let ckpt = world.open("a", 1);
    let found = ckpt.begin(&Target::Newest.strict()).unwrap().expect("a checkpoint");
    assert_eq!((found.step().0, found.key.attempt.number), (6, 2));
}

#[test]
fn four_node_job_loses_no_checkpoint_when_one_node_fails() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c", "d"]);
    let job = Job::start(&world, &["a", "b", "c", "d"], 8, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, Level::Peer);
    job.train([4], Level::Disk);
    job.train_large([5], Level::Peer);
    world.lose("b");
    drop(job);
    world.begin("e");
    let job = Job::start(&world, &["a", "e", "c", "d"], 8, 1);
    assert_eq!(job.resume(), 5);
    job.train([6, 7], Level::Peer);
    // With the leader's node.
    world.lose("a");
    drop(job);
    world.begin("f");
    let job = Job::start(&world, &["c", "d", "e", "f"], 8, 1);
    assert_eq!(job.resume(), 7);
    job.train([8], Level::Disk);
    // Faster than anything is carried anywhere.
    job.each(|ckpt| {
        for step in 9..16 {
            Model::at(ckpt.config().rank, &SMALL, step).save(ckpt, step).unwrap();
        }
    });
    drop(job);
    let job = Job::start(&world, &["c", "d", "e", "f"], 8, 1);
    let step = job.each(|ckpt| common::resume(ckpt, &SMALL).unwrap())[0];
    assert!(step > 8, "{step}");
    job.each(|ckpt| {
        for step in step + 1..step + 8 {
            Model::at(ckpt.config().rank, &SMALL, step).save(ckpt, step).unwrap();
        }
        common::close(ckpt);
    });
}

#[test]
fn data_corrupted_between_nodes_is_detected_and_transferred_again() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let mut model = Model::new(0, &SIZES);
    let ckpt = world.open("a", 1);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    world.flips.store(3, Ordering::Relaxed);
    wait(&train(&ckpt, &mut model, 1), Level::Peer);
    assert_eq!(world.flips.load(Ordering::Relaxed), 0, "bits were flipped");
    world.lose("a");
    drop(ckpt);
    world.begin("d");
    world.flips.store(2, Ordering::Relaxed);
    let ckpt = world.open("d", 1);
    assert_eq!(common::resume(&ckpt, &SIZES).unwrap(), 1);
    assert_eq!(world.flips.load(Ordering::Relaxed), 0, "bits were flipped");
}

#[test]
fn replica_with_a_flipped_bit_is_fetched_from_another_node() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b", "c"]);
    let mut model = Model::new(0, &SIZES);
    let ckpt = world.open("a", 2);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    wait(&train(&ckpt, &mut model, 1), Level::Peer);
    world.lose("a");
    drop(ckpt);
    let spoil = |node: &str, byte: u64| {
        let machine = world.machine(node);
        let held = common::files(machine.ram.path());
        let is_payload =
            |f: &&std::path::PathBuf| f.extension().is_some_and(|e| e == "safetensors");
        common::flip(&machine.ram.path().join(held.iter().find(is_payload).unwrap()), 8 * byte);
    };
    // Each of them has one good chunk, and each chunk is good somewhere.
    spoil("b", 100);
    spoil("c", (4 << 20) + 100);
    world.begin("d");
    let ckpt = world.open("d", 2);
    assert_eq!(common::resume(&ckpt, &SIZES).unwrap(), 1);
    // And with both bad there is none.
    world.lose("d");
    drop(ckpt);
    spoil("c", 100);
    world.begin("e");
    let ckpt = world.open("e", 2);
    let error = ckpt.begin(&Target::Newest.strict()).unwrap_err().chain();
    assert!(error.contains("could not fetch"), "{error}");
}

#[test]
fn wait_for_replicas_times_out_with_too_few_nodes_and_fails_at_once_if_disabled() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let mut model = Model::new(0, &SIZES);
    let ckpt = world.open("a", 2);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    wait(&train(&ckpt, &mut model, 1), Level::Peer);
    world.lose("c");
    let save = train(&ckpt, &mut model, 2);
    let error = save.poll(Level::Peer, false, PATIENCE).unwrap_err().chain();
    assert!(error.contains("1 of 2 replicas are there; live peers: b; lost peers: c"), "{error}");
    wait(&save, Level::Ram);
    // One more comes, and the next step has both.
    world.begin("d");
    wait(&train(&ckpt, &mut model, 3), Level::Peer);
    drop(ckpt);
    let ckpt = world.open("b", 0);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    let save = train(&ckpt, &mut model, 4);
    let error = save.poll(Level::Peer, false, PATIENCE).unwrap_err().chain();
    assert!(error.contains("replicas = 0"), "{error}");
    assert_eq!(save.progress().error, None, "what was not asked for has not failed");
}

#[test]
fn unknown_requests_from_a_newer_agent_are_rejected_and_unknown_fields_ignored() {
    let Some(_time) = simulated_time() else { return };
    use prost::Message as _;
    let world = World::new(&["a", "b"]);
    let mut model = Model::new(0, &SIZES);
    let ckpt = world.open("a", 1);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    wait(&train(&ckpt, &mut model, 1), Level::Peer);
    let a = world.machine("a");
    let b = world.machine("b");
    let mut location = wire::Location {
        destination: a.destination().into_os_string().into_encoded_bytes(),
        uid: rustix::process::getuid().as_raw(),
        ..Default::default()
    };
    world::elsewhere(&a, &b, &mut location);
    // A question of the next version, and a field of it.
    let unknown = [0xC2, 0x3E, 0x01, 0x78]; // Field 1000: one byte.
    let asked = |ask: Option<Ask>| {
        let request = wire::Request { from: "a".into(), location: Some(location.clone()), ask };
        let bytes = [request.encode_to_vec(), unknown.to_vec()].concat();
        b.host.answer(wire::Request::decode(&bytes[..]).unwrap()).answer.unwrap()
    };
    let Answer::Failure(refused) = asked(None) else { panic!("answered") };
    assert_eq!(refused.kind(), tierkeep_proto::trainer::failure::Kind::Unsupported);
    let look = wire::Look { tier: 1, names_only: true, ..Default::default() };
    let Answer::Seen(seen) = asked(Some(Ask::Look(look))) else { panic!("no answer") };
    assert!(seen.files.iter().any(|file| file.name.ends_with("rank-000000.json")), "{seen:?}");
    wait(&train(&ckpt, &mut model, 2), Level::Peer);
}

#[test]
fn invalid_request_to_store_a_replica_is_rejected() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let mut model = Model::new(0, &SIZES);
    let ckpt = world.open("a", 1);
    ckpt.begin(&Target::Newest.strict()).unwrap();
    wait(&train(&ckpt, &mut model, 1), Level::Peer);
    let a = world.machine("a");
    let b = world.machine("b");
    let file = common::files(a.ram.path());
    let manifest = file.iter().find(|f| f.ends_with("rank-000000.json")).unwrap();
    let attempt = manifest.parent().unwrap().file_name().unwrap().to_str().unwrap().to_owned();
    let manifest = std::fs::read(a.ram.path().join(manifest)).unwrap();
    let location = || wire::Location {
        destination: b.destination().to_str().unwrap().into(),
        uid: rustix::process::geteuid().as_raw(),
        ..Default::default()
    };
    let ask = |location: wire::Location, ask: wire::request::Ask| {
        let request =
            wire::Request { from: "liar".into(), location: Some(location), ask: Some(ask) };
        let host = b.host.clone();
        std::thread::spawn(move || host.answer(request)).join().unwrap().answer.unwrap()
    };
    let refused = |location: wire::Location, asked: wire::request::Ask, why: &str| {
        let wire::reply::Answer::Failure(failure) = ask(location, asked) else { panic!("{why}") };
        assert!(failure.message.contains(why), "{:?} is not: {why}", failure.message);
    };
    let offer = |step: u64, attempt: &str, rank: u32, manifest: Vec<u8>| {
        let key = Some(wire::Key { step, attempt: attempt.into() });
        wire::request::Ask::Offer(wire::Offer {
            key,
            rank,
            manifest,
            attempt: 1,
            ..Default::default()
        })
    };
    let mut flipped = manifest.clone();
    flipped[300] ^= 1;
    refused(location(), offer(1, &attempt, 0, flipped), "its checksum is");
    refused(location(), offer(2, &attempt, 0, manifest.clone()), "it belongs to step 1");
    refused(
        location(),
        offer(1, "00000002-aaaaaaaa", 0, manifest.clone()),
        "it belongs to attempt",
    );
    refused(location(), offer(1, &attempt, 1, manifest.clone()), "it belongs to rank 0");
    refused(
        location(),
        offer(1, "../../etc", 0, manifest.clone()),
        "names a checkpoint incompletely",
    );
    assert_eq!(b.host.peers().unwrap().offers_refused, 5);
    for path in ["/tmp/../etc/run", "relative/run", "/tmp/x/..", "/tmp/_run"] {
        let location = wire::Location { destination: path.into(), ..location() };
        let asked = offer(1, &attempt, 0, manifest.clone());
        let wire::reply::Answer::Failure(_) = ask(location, asked) else { panic!("{path}") };
    }
    let open = |name: &str, chunk_bytes: u64| {
        wire::request::Ask::Open(wire::Open { tier: 1, name: name.into(), chunk_bytes })
    };
    refused(location(), open("../../../etc/passwd", 4096), "is not a valid file name");
    refused(location(), open("attempts/00000001.json", 1), "chunk size of 1 bytes");
    // Chunks that nobody offered, and those past the end.
    assert!(b.host.incoming(&[7; 16]).is_err());
    let wire::reply::Answer::Opened(opened) = ask(location(), open("attempts/00000001.json", 4096))
    else {
        panic!("it is there")
    };
    let ticket: tierkeep::cluster::Ticket = opened.ticket.try_into().unwrap();
    assert!(b.host.outgoing(&ticket).unwrap().chunk(9).is_err());
    assert!(b.host.outgoing(&ticket).unwrap().chunk(u64::MAX).is_err());
    assert!(b.host.incoming(&ticket).is_err(), "a ticket for reading");
    let decide = |name: &str| {
        let attempt = attempt.clone();
        let name = name.into();
        let text = Some("x".into());
        wire::request::Ask::Decide(wire::Decide { attempt, name, text, remove: false })
    };
    refused(location(), decide("../x"), "is no decision");
    refused(location(), decide("save-1"), "was not found");
    // A batch is for short requests.
    let news = wire::request::Ask::News(wire::News { wait_ms: 60_000, ..Default::default() });
    let of = |ask| wire::Request { ask: Some(ask), ..Default::default() };
    let batch = |asks: Vec<_>| {
        wire::request::Ask::Batch(wire::Batch { requests: asks.into_iter().map(of).collect() })
    };
    let asked = batch(vec![
        news,
        open("attempts/00000001.json", 4096),
        batch(vec![]),
        offer(1, "x", 0, vec![]),
    ]);
    let wire::reply::Answer::Replies(replies) = ask(location(), asked) else { panic!("no batch") };
    let replies = replies.replies.into_iter().map(|reply| format!("{reply:?}")).collect::<Vec<_>>();
    assert!(replies[..3].iter().all(|reply| reply.contains("cannot be batched")), "{replies:?}");
    assert!(replies[3].contains("names a checkpoint incompletely"), "{replies:?}");
}

#[test]
fn non_saving_rank_fetches_the_saved_shard_from_another_node() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c"]);
    let start = |nodes: [&str; 2]| {
        let id = tierkeep::ids::Id::random().unwrap();
        let open = |rank: u32| {
            let node = nodes[rank as usize];
            let mut config = world.config(node, rank, 2, 1);
            config.attempt_id = Some(id);
            config.savers = vec![0];
            (node.to_owned(), Checkpointer::open(config).unwrap())
        };
        Job { ckpts: vec![open(0), open(1)] }
    };
    let job = start(["a", "b"]);
    job.each(|ckpt| assert!(ckpt.begin(&Target::Newest.strict()).unwrap().is_none()));
    job.each(|ckpt| wait(&Model::at(0, &SIZES, 1).save(ckpt, 1).unwrap(), Level::Disk));
    drop(job);
    let job = start(["a", "c"]);
    assert_eq!(job.each(|ckpt| common::resume(ckpt, &SIZES).unwrap()), [1, 1]);
}

#[test]
fn ranks_that_swap_nodes_replicate_to_their_previous_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = Job::start(&world, &["a", "b"], 2, 1);
    assert_eq!(job.resume(), 0);
    job.train(1..=3, Level::Peer);
    drop(job);
    let mut step = 3;
    for nodes in [["b", "a"], ["a", "b"], ["b", "a"]] {
        let job = Job::start(&world, &nodes, 2, 1);
        assert_eq!(job.resume(), step);
        job.train(step + 1..=step + 2, Level::Peer);
        step += 2;
    }
    // Each node has both ranks of the newest step: the other one can go.
    world.lose("b");
    let job = Job::start(&world, &["a"], 2, 1);
    assert_eq!(job.resume(), step);
}
