//! What a job over many nodes asks of them: with N agents each checkpoint and each restart has messages in
//! proportion to N, and they are counted.
//!
//! `TIERKEEP_SIM_NODES=1000 cargo test --release --test core thousand -- --nocapture` is the large one.
//! `thousand::inventory` alone takes 10,000 nodes, of 8 ranks each.

mod inventory;
mod joins;
mod listing;
mod world;

use std::{fmt::Write as _, time::Duration};

use crate::common::time::simulated_time;
use tierkeep::persist::save::Level;
use world::{Counts, Job, World};

/// Nodes of the larger one of two jobs.
fn nodes_max() -> usize {
    std::env::var("TIERKEEP_SIM_NODES").map_or(64, |value| value.parse().unwrap())
}

/// How many ranks each node has where the leader decides.
fn ranks_a_node() -> usize {
    std::env::var("TIERKEEP_SIM_RANKS").map_or(8, |value| value.parse().unwrap())
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("n{index:04}")).collect()
}

fn total(counts: &Counts) -> u64 {
    counts.values().map(|count| count.asked).sum()
}

/// Who waits for the leader asks now and then who leads: that is in proportion to the wait, and each node's.
fn total_but_waits(nodes: usize, (counts, took): &(Counts, Duration)) -> u64 {
    let asked = counts.get("WhoLeads").map_or(0, |count| count.asked);
    let most = nodes as u64 * (4 + took.as_secs());
    assert!(asked <= most, "{asked} questions who leads in {took:?}");
    total(counts) - asked
}

fn report(what: &str, nodes: usize, (counts, took): &(Counts, Duration)) {
    let mut text = format!("{what}, {nodes} nodes: {} messages", total(counts));
    let bytes: u64 = counts.values().map(|count| count.bytes).sum();
    write!(text, ", {:.1} MB, {:.2} s", bytes as f64 / 1e6, took.as_secs_f64()).unwrap();
    for (kind, count) in counts {
        write!(text, "\n  {kind:14} {:7}  {:9.3} MB", count.asked, count.bytes as f64 / 1e6)
            .unwrap();
    }
    println!("{text}");
}

/// What a job of so many nodes asks in its life.
struct Life {
    nodes: u64,
    to_peers: u64,
    to_disk: u64,
    one_lost: u64,
    all_moved: u64,
}

impl Life {
    fn of(nodes: usize) -> Self {
        let mut at = names(nodes);
        let ranks = u32::try_from(nodes).unwrap();
        let world = World::new(&at, Duration::ZERO);
        let job = Job::start(&world, &at, ranks);
        report("a first start", nodes, &world.counted(|| assert_eq!(job.resume(), 0)));
        // The first checkpoint of an attempt has more to say.
        job.save(1, &[Level::Peer, Level::Disk]);
        let to_peers = world.counted(|| job.save(2, &[Level::Peer]));
        report("a checkpoint to other nodes", nodes, &to_peers);
        assert!(!to_peers.0.contains_key("Decide save"), "a save waits for the leader's agent");
        let to_disk = world.counted(|| job.save(3, &[Level::Peer, Level::Disk]));
        report("a checkpoint to other nodes and to disk", nodes, &to_disk);
        // One node is lost, and another one comes.
        world.lose(&at[nodes / 2]);
        drop(job);
        at[nodes / 2] = "new".into();
        world.begin("new");
        let job = Job::start(&world, &at, ranks);
        let one_lost = world.counted(|| assert_eq!(job.resume(), 3));
        report("a restart with one node lost", nodes, &one_lost);
        job.save(4, &[Level::Peer, Level::Disk]);
        // Every rank comes to another node.
        drop(job);
        at.rotate_left(nodes / 3);
        let job = Job::start(&world, &at, ranks);
        let all_moved = world.counted(|| assert_eq!(job.resume(), 4));
        report("a restart with all ranks moved", nodes, &all_moved);
        job.save(5, &[Level::Peer]);
        drop(job);
        world.end();
        Self {
            nodes: nodes as u64,
            to_peers: total(&to_peers.0),
            to_disk: total(&to_disk.0),
            one_lost: total_but_waits(nodes, &one_lost),
            all_moved: total_but_waits(nodes, &all_moved),
        }
    }
}

/// What all may be: of each kind so many a node, and what they are needed for.
///
/// A checkpoint: a rank says that its shard is in RAM, held, and on disk (3); asks its holder twice whether
/// it has an older one, offers, and asks whether all is there (4); and hears, one by one at most, that the
/// step is in RAM, to be copied, to be carried, held, and sealed (5). What was forgotten comes with these; a
/// holder that is none any more is told to let go (1).
const A_CHECKPOINT: u64 = 3 + 4 + 5 + 1;

/// A restart: the leader looks at two tiers of each node, at the manifests of two steps (4), and says that it
/// leads (1); a rank asks for its place (1), and then has as much to say as in a checkpoint, of what is
/// resumed from, for which it asks where its ranks are and brings the records (2).
const A_RESTART: u64 = 4 + 1 + 1 + A_CHECKPOINT + 2;

/// A rank that is somewhere else asks who holds its shard (1), looks twice at each of three places, and opens
/// it there (9), and lets older holders go (2).
const A_MOVE: u64 = 1 + 9 + 2;

/// Whatever the number of nodes: one is lost.
const SLACK: u64 = 60;

#[test]
fn message_count_grows_linearly_with_the_node_count() {
    let Some(_time) = simulated_time() else { return };
    assert_linear_message_count(16);
}

mod long {
    use super::*;

    #[test]
    fn ranks_on_one_node_batch_their_messages() {
        let Some(_time) = simulated_time() else { return };
        let at = names(8);
        let world = World::new(&at, Duration::from_millis(5));
        let job = Job::start(&world, &at, 64);
        assert_eq!(job.resume(), 0);
        job.save(1, &[Level::Peer, Level::Disk]);
        let counted = world.counted(|| job.save(2, &[Level::Peer, Level::Disk]));
        report("a checkpoint of eight ranks a node", at.len(), &counted);
        let asked = total(&counted.0);
        assert!(
            asked <= OF_EIGHT_RANKS * at.len() as u64,
            "{asked} messages of {} nodes",
            at.len()
        );
        assert!(counted.0.contains_key("Batch"), "each message went alone: {:?}", counted.0);
        drop(job);
        world.end();
    }

    #[test]
    fn message_count_grows_linearly_in_a_large_job() {
        let Some(_time) = simulated_time() else { return };
        assert_linear_message_count(nodes_max());
    }
}

/// Compares a job on `nodes` nodes with one on half as many.
fn assert_linear_message_count(nodes: usize) {
    let half = Life::of(nodes / 2);
    let full = Life::of(nodes);
    let counts = |life: &Life| {
        let nodes = life.nodes;
        [
            ("a checkpoint to other nodes", life.to_peers, A_CHECKPOINT * nodes),
            ("a checkpoint to disk", life.to_disk, A_CHECKPOINT * nodes),
            ("a restart with one node lost", life.one_lost, A_RESTART * nodes + SLACK),
            (
                "a restart with all ranks moved",
                life.all_moved,
                (A_RESTART + A_MOVE) * nodes + SLACK,
            ),
        ]
    };
    for ((what, few, most_few), (_, many, most)) in counts(&half).into_iter().zip(counts(&full)) {
        assert!(few <= most_few, "{what}, {} nodes: {few} messages, not {most_few}", half.nodes);
        assert!(many <= most, "{what}, {} nodes: {many} messages, not {most}", full.nodes);
        // Twice as many nodes, twice as many messages; if each asked each, four times as many.
        assert!(many <= 3 * few, "{what}: {few} messages, with twice as many nodes {many}");
    }
}

/// What the eight ranks of a node ask for a checkpoint at most: each offers its shard, says that all of it
/// has arrived, asks whether its older copies are still held, and says that it is in RAM, held and on disk
/// (7). Their agent hears what all decided (6). What several ranks say at the same time goes in one message,
/// so it is about half of that.
const OF_EIGHT_RANKS: u64 = 8 * 7 + 6;
