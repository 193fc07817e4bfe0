//! Large states: `slots = 1`, and the RAM that the docs ask for.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep::{
    checkpointer::Checkpointer,
    config::{Config, redundancy::Redundancy},
    persist::save::Level,
    testing::hooked::{Hooked, Op},
    tier::TierKind,
};

use crate::{
    common::{self, Model, Places, gate::broken, time::simulated_time, wait},
    peers::{
        PATIENCE,
        parity::start_with,
        world::{Job, World},
    },
};

const SHARD: [usize; 1] = [512 << 10];
const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// Each node has room for so many shards, and for records.
fn cluster(nodes: &[&str], shards: usize) -> Arc<World> {
    let world = World::new(&[]);
    nodes
        .iter()
        .for_each(|node| world.begin_with(node, Some((shards * SHARD[0] + SHARD[0] / 2) as u64)));
    world
}

fn start(world: &World, nodes: &[&str], (slots, replicas): (usize, u32), step: u64) -> Job {
    let job = start_with(world, nodes, nodes.len() as u32, |config| {
        (config.slots, config.replicas, config.disk_every) = (slots, Some(replicas), 1);
        (config.redundancy, config.peer_wait) = (Redundancy::Copies, Duration::from_secs(3));
    });
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &SHARD).unwrap(), step));
    job
}

fn save(ckpt: &Checkpointer, step: u64) -> tierkeep::Result<tierkeep::persist::save::Save> {
    Model::at(ckpt.config().rank, &SHARD, step).save(ckpt, step)
}

fn replicates(job: &Job, step: u64) -> bool {
    let reached = job.each(|ckpt| save(ckpt, step)?.poll(Level::Peer, false, PATIENCE));
    reached.iter().all(|reached| matches!(reached, Ok(true)))
}

#[test]
fn the_documented_ram_is_enough_and_less_is_reported_before_the_first_save() {
    let Some(_time) = simulated_time() else { return };
    for file in [
        "docs/sizing.md",
        "charts/tierkeep/values.yaml",
        "node-agent/systemd/tierkeep-agent.service",
    ] {
        let text = std::fs::read_to_string(format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR")))
            .unwrap();
        assert!(text.contains("R x S x (slots + min(slots, 2) x replicas)"), "{file}");
    }
    for (slots, replicas) in [(1, 1), (1, 2), (2, 1), (3, 1)] {
        for missing in [0, 1] {
            let nodes = &NODES[..=replicas];
            let world = cluster(nodes, slots + slots.min(2) * replicas - missing);
            let job = start(&world, nodes, (slots, replicas as u32), 0);
            job.each(|ckpt| {
                ckpt.prepare(&Model::new(0, &SHARD).state(0).tensors).unwrap();
                std::thread::sleep(Duration::from_secs(2));
                let events = common::events(ckpt);
                let warnings = events.iter().filter(|it| it.starts_with("replicas_do_not_fit"));
                assert_eq!(
                    warnings.count(),
                    missing,
                    "{slots} slots, {replicas} replicas: {events:?}"
                );
            });
            assert_eq!(
                (1..=3).all(|step| replicates(&job, step)),
                missing == 0,
                "{slots}, {replicas}"
            );
        }
    }
}

/// A test in `tier::object` compares the chart's number with the agent's buffers.
#[test]
fn systemd_unit_and_docs_match_the_memory_limit_of_the_helm_chart() {
    // Real time: nothing here waits.
    let read = |file| {
        std::fs::read_to_string(format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    };
    let chart = read("charts/tierkeep/templates/_helpers.tpl");
    let (before, _) = chart.split_once(&format!(" (div $tier {})", 200 << 20)).unwrap();
    let formula = format!("ram_bytes_max + 0.5 % + {} MiB", before.rsplit(' ').next().unwrap());
    for file in ["docs/sizing.md", "node-agent/systemd/tierkeep-agent.service"] {
        assert!(read(file).contains(&formula), "{file} lacks {formula}");
    }
}

#[test]
fn job_with_one_ram_buffer_survives_a_node_loss_in_the_middle_of_a_save() {
    let Some(_time) = simulated_time() else { return };
    for lost in ["a", "b"] {
        let world = cluster(&NODES[..2], 2);
        let job = start(&world, &NODES[..2], (1, 1), 0);
        assert!(replicates(&job, 1));
        world.restart(lost, |_| ());
        assert!(replicates(&job, 2));
        save(&job.ckpts[0].1, 3).unwrap();
        world.lose(lost);
        drop(job);
        world.begin("e");
        let job = start(&world, &["e", if lost == "a" { "b" } else { "a" }], (1, 1), 2);
        assert!(replicates(&job, 3) && replicates(&job, 4));
    }
}

#[test]
fn replica_in_ram_is_overwritten_only_after_it_is_on_disk() {
    let Some(_time) = simulated_time() else { return };
    for has_disk in [true, false] {
        let world = cluster(&NODES[..2], 1);
        world.no_disk_replicas.store(!has_disk, Ordering::Relaxed);
        let job = start(&world, &["a"], (1, 1), 0);
        wait(&save(&job.ckpts[0].1, 1).unwrap(), Level::Disk);
        // The node is lost after the holder has made room for step 2.
        *world.aim.lock().unwrap() = has_disk.then(|| (0, "a".into()));
        assert!(!replicates(&job, 2));
        assert_eq!(world.holders(1).is_empty(), has_disk);
        if !has_disk {
            continue;
        }
        drop(job);
        start(&world, &["b"], (1, 1), 1);
    }
}

/// Truncates every payload of step 1 in `dir`.
fn truncate_step_1(dir: &std::path::Path) {
    let is_hit = |file: &std::path::PathBuf| {
        file.to_str().is_some_and(|it| it.contains("0001/") && it.ends_with(".safetensors"))
    };
    let hit: Vec<_> = common::files(dir).into_iter().filter(is_hit).collect();
    assert!(!hit.is_empty());
    hit.iter().for_each(|file| common::truncate(&dir.join(file)));
}

#[test]
fn truncated_disk_copy_is_rewritten_before_the_only_ram_copy_is_overwritten() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let start = |step| {
        let attempt_id = Some(tierkeep::ids::Id::random().unwrap());
        [0, 1].map(|rank| {
            let config = Config { slots: 1, agent: None, attempt_id, ..places.config_of(rank, 2) };
            let ckpt = Checkpointer::open(config).unwrap();
            assert_eq!(common::resume(&ckpt, &SHARD).unwrap(), step);
            ckpt
        })
    };
    let ranks = start(0);
    let saves = ranks.each_ref().map(|ckpt| save(ckpt, 1).unwrap());
    saves.iter().for_each(|save| wait(save, Level::Disk));
    truncate_step_1(&places.destination());
    assert!(save(&ranks[1], 2).unwrap().poll(Level::Ram, true, PATIENCE).unwrap());
    drop((saves, ranks));
    start(1);
}

#[test]
fn replica_in_ram_is_not_overwritten_if_its_disk_copy_is_truncated() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&NODES[..2], 1);
    let job = start(&world, &["a"], (1, 1), 0);
    wait(&save(&job.ckpts[0].1, 1).unwrap(), Level::Disk);
    truncate_step_1(world.machine("b").disk.path());
    assert!(!replicates(&job, 2));
    assert!(!world.holders(1).is_empty());
}

#[test]
fn only_ram_copy_is_not_overwritten_while_its_disk_write_fails() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let is_full = Arc::new(AtomicBool::new(true));
    let start = |step| {
        let attempt_id = Some(tierkeep::ids::Id::random().unwrap());
        [0, 1].map(|rank| {
            let config = Config { slots: 1, agent: None, attempt_id, ..places.config_of(rank, 2) };
            let ckpt = Checkpointer::open_wrapped(config, &|tier| {
                let is_full = is_full.clone();
                Arc::new(Hooked::before(tier, move |call| {
                    let is_hit = rank == 1 && call.kind == TierKind::Disk && call.op == Op::Put;
                    if is_hit && is_full.load(Ordering::Relaxed) {
                        Err(broken("full"))
                    } else {
                        Ok(())
                    }
                }))
            })
            .unwrap();
            assert_eq!(common::resume(&ckpt, &SHARD).unwrap(), step);
            ckpt
        })
    };
    let only_rank_0_saves = |ranks: &[Checkpointer; 2]| {
        assert!(save(&ranks[0], 2).unwrap().poll(Level::Ram, true, PATIENCE).unwrap());
        let refused = save(&ranks[1], 2).and_then(|save| save.poll(Level::Ram, true, PATIENCE));
        let error = refused.unwrap_err().chain();
        assert!(error.contains("the only slot holds step 1"), "{error}");
    };
    let ranks = start(0);
    ranks.iter().for_each(|ckpt| drop(save(ckpt, 1).unwrap()));
    only_rank_0_saves(&ranks);
    drop(ranks);
    let ranks = start(1);
    only_rank_0_saves(&ranks);
    // A damaged shard does not keep the slot.
    let is_payload = |file: &std::path::PathBuf| {
        file.to_str()
            .is_some_and(|name| name.contains("rank-000001") && name.ends_with(".safetensors"))
    };
    common::flip(
        &places.ram().join(common::files(places.ram()).into_iter().find(is_payload).unwrap()),
        1 << 20,
    );
    is_full.store(false, Ordering::Relaxed);
    [1, 0]
        .map(|rank| save(&ranks[rank], 3).unwrap())
        .iter()
        .for_each(|save| wait(save, Level::Disk));
}
