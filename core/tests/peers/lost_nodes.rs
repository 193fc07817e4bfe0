//! More nodes are gone than may be lost, and the newest step is there all the same, or it is not.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tierkeep::{
    Fallback, Hint, Target, checkpointer::Checkpointer, format::paths::parse_manifest_name,
    ids::Id, persist::save::Level,
};

use crate::{
    common::{self, Model, SMALL, time::simulated_time, wait},
    peers::world::{Job, World},
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// The ranks whose shards of `step` these nodes have in RAM.
fn ranks_on(world: &World, nodes: &[&str], step: u64) -> BTreeSet<u32> {
    let files = |node: &&str| common::files(world.machine(node).ram.path());
    let of_step = |file: &std::path::PathBuf| {
        let is_its = file.to_string_lossy().contains(&format!("/{step:020}/"));
        let name = file.file_name().and_then(|name| name.to_str()).filter(|_| is_its);
        name.and_then(parse_manifest_name).map(|rank| rank.0)
    };
    nodes
        .iter()
        .flat_map(|node| files(node).iter().filter_map(of_step).collect::<Vec<_>>())
        .collect()
}

pub(crate) type Half = [&'static str; 2];

/// Two nodes that together have all shards of `step`, or lack some of them; and the other two.
pub(crate) fn halves(world: &World, step: u64, has_all_shards: bool) -> Option<(Half, Half)> {
    let [a, b, c, d] = NODES;
    let halves = [([a, b], [c, d]), ([a, c], [b, d]), ([a, d], [b, c])];
    let fits = |half: &Half| (ranks_on(world, half, step).len() == NODES.len()) == has_all_shards;
    halves.into_iter().find(|(half, _)| fits(half))
}

/// A job of four ranks with two steps on other nodes, and two of its nodes that have all of step 2.
fn trained() -> (Arc<World>, Job, Half, Half) {
    for _ in 0..50 {
        let world = World::new(&NODES);
        let job = Job::start(&world, &NODES, 4, 1);
        job.resume();
        job.train(1..=2, Level::Peer);
        // Where replicas go depends on the run's path, which is another one on each machine here.
        if let Some((half, other)) = halves(&world, 2, true) {
            return (world, job, half, other);
        }
    }
    panic!("no two nodes ever have all of step 2");
}

fn cut(world: &World, half: [&str; 2], other: [&str; 2]) {
    let pairs = half.iter().flat_map(|near| other.map(|far| ((*near).into(), far.into())));
    world.cut.lock().unwrap().extend(pairs);
}

/// Rank 0 of four on `node`; what it begins with, and what it was told.
fn lead(world: &World, node: &str, accept_older: bool) -> (tierkeep::Result<Option<u64>>, String) {
    let mut config = world.config(node, 0, 4, 1);
    config.attempt_id = Some(Id::random().unwrap());
    config.attempt_wait = Duration::from_secs(2);
    let ckpt = Checkpointer::open(config).unwrap();
    let options =
        Target::Newest.with(if accept_older { Fallback::AnyStep } else { Fallback::Never });
    let begun = ckpt.begin(&options).map(|found| found.map(|found| found.step().0));
    (begun, common::events(&ckpt).join("\n"))
}

#[test]
fn job_resumes_from_the_newest_step_with_all_shards_whichever_nodes_are_lost() {
    let Some(_time) = simulated_time() else { return };
    let (world, job, half, other) = trained();
    other.iter().for_each(|node| world.lose(node));
    drop(job);
    ["e", "f"].iter().for_each(|node| world.begin(node));
    let job = Job::start(&world, &[half[0], half[1], "e", "f"], 4, 1);
    assert_eq!(job.resume(), 2);
    let logged = common::events(&job.ckpts[0].1).join("\n");
    assert!(logged.contains("nothing newer than step 2 of attempt 1 was saved"), "{logged}");
    job.train([3], Level::Peer);
}

#[test]
fn step_held_only_in_the_ram_of_lost_nodes_is_abandoned_and_reported() {
    let Some(_time) = simulated_time() else { return };
    let (world, job, half, other) = trained();
    // They are gone before their ranks have saved step 3.
    other.iter().for_each(|node| world.lose(node));
    job.each(|ckpt| {
        let rank = ckpt.config().rank;
        if half.contains(&NODES[rank as usize]) {
            wait(&Model::at(rank, &SMALL, 3).save(ckpt, 3).unwrap(), Level::Staged);
        }
    });
    drop(job);
    let (begun, logged) = lead(&world, half[0], false);
    assert_eq!(begun.unwrap(), Some(2), "{logged}");
    let given_up = "the run loses the steps after step 2 of attempt 1, from step 3 on";
    assert!(logged.contains(given_up), "{logged}");
}

#[test]
fn resume_does_not_silently_use_an_older_step_if_the_newest_replicas_are_unreachable() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let bucket = tempfile::tempdir().unwrap();
    let url = format!("file://{}/run", bucket.path().display());
    *world.bucket.lock().unwrap() = Some(url.clone());
    let job = Job::start(&world, &NODES, 4, 1);
    job.resume();
    job.train([1], Level::Object);
    drop(job);
    // Step 2 does not go there.
    *world.bucket.lock().unwrap() = None;
    let job = Job::start(&world, &NODES, 4, 1);
    assert_eq!(job.resume(), 1);
    job.train([2], Level::Peer);
    drop(job);
    let (half, other) = halves(&world, 2, false).unwrap();
    cut(&world, half, other);
    *world.bucket.lock().unwrap() = Some(url);
    let (begun, logged) = lead(&world, half[0], false);
    assert_eq!(begun.unwrap_err().hint(), Some(Hint::AcceptOlder), "{logged}");
    let (begun, logged) = lead(&world, half[0], true);
    assert_eq!(begun.unwrap(), Some(1), "{logged}");
}

#[test]
fn job_does_not_resume_in_a_network_partition_that_lacks_too_many_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = Job::start(&world, &NODES, 4, 1);
    job.resume();
    job.train(1..=2, Level::Peer);
    drop(job);
    // Neither side has all of step 2, and together they do.
    let (half, other) = halves(&world, 2, false).unwrap();
    cut(&world, half, other);
    let (begun, _) = lead(&world, half[0], false);
    let error = begun.unwrap_err();
    let missing = format!("{} (part of the last start)", other.join(", "));
    assert!(error.chain().contains(&missing), "{}", error.chain());
    // This side has no older step either.
    let error = lead(&world, half[0], true).0.unwrap_err().chain();
    assert!(error.contains("tierkeep rm --force"), "{error}");
    world.cut.lock().unwrap().clear();
    let job = Job::start(&world, &NODES, 4, 1);
    assert_eq!(job.resume(), 2);
}

#[test]
fn node_cut_off_from_most_live_nodes_does_not_resume_automatically() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = Job::start(&world, &["a"], 4, 1);
    job.resume();
    job.train([1], Level::Peer);
    drop(job);
    world.hanging.lock().unwrap().extend(["b", "c", "d"].map(String::from));
    let error = lead(&world, "a", false).0.unwrap_err();
    assert_eq!(error.hint(), Some(Hint::AcceptOlder), "{}", error.chain());
    assert_eq!(lead(&world, "a", true).0.unwrap(), Some(1));
}
