//! What the status says about a run, and drains on nodes without the leader.

use std::{fs, sync::Arc};

use tierkeep::{
    agent::server::health::{self, RunHealth, Scope},
    persist::save::Level,
    restore::{damage, reader::Reader},
};

use super::{
    Checkpointer, PATIENCE,
    expiry::until,
    world::{Job, World},
};
use crate::common::{self, Model, SIZES, time::simulated_time};

const NODES: [&str; 3] = ["a", "b", "c"];

fn status(world: &World, node: &str) -> RunHealth {
    world.machine(node).host.health(Scope::Node, false).runs.remove(0)
}

/// For a process, a node, power, power and a node, and the cluster. 0 means none.
fn steps(run: &RunHealth) -> [u64; 5] {
    run.survives.by_loss().map(|(_, left)| left.map_or(0, |left| left.step))
}

fn finding(run: &RunHealth, kind: &str) -> (health::Level, String) {
    let found = run.findings.iter().find(|finding| finding.kind == kind);
    found.map(|it| (it.level, it.text.clone())).unwrap_or_else(|| panic!("no {kind} in {run:?}"))
}

fn start(world: &World, replicas: u32, disk_every: u64) -> Job {
    let open = |(rank, node): (u32, &str)| {
        let mut config = world.config(node, rank, 3, replicas);
        (config.attempt_id, config.disk_every) = (Some(tierkeep::ids::Id([7; 16])), disk_every);
        (node.to_owned(), Checkpointer::open(config).unwrap())
    };
    let job = Job { ckpts: (0..).zip(NODES).map(open).collect() };
    assert_eq!(job.resume(), 0);
    job
}

fn reboot(world: &Arc<World>, node: &str, recorded: &str) {
    let file = world.machine(node).disk.path().join("state/known-runs");
    until("the run is recorded", || {
        fs::read_to_string(&file).is_ok_and(|it| it.contains(recorded))
    });
    world.restart(node, |machine| {
        let ram = tierkeep::config::ram_dir(machine.ram.path(), &machine.destination());
        until("RAM is empty", || fs::remove_dir_all(&ram).is_ok() || !ram.exists());
    });
}

#[test]
fn draining_a_node_that_does_not_run_rank_0_writes_the_newest_step_to_disk() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, 1, 10);
    job.train_large([10], Level::Disk);
    job.train_large([11], Level::Peer);
    let run = status(&world, "c");
    assert_eq!((steps(&run), run.level), ([11, 11, 10, 10, 0], health::Level::Ok), "{run:?}");
    let drained = world.machine("c").host.drain(PATIENCE);
    assert_eq!((drained[0].durable, drained[0].on_disk), (true, Some(11)));
    assert_eq!(steps(&status(&world, "b")), [11, 11, 11, 11, 0]);
}

#[test]
fn status_of_a_finished_run_still_shows_its_upload_and_a_lost_node_after_a_reboot() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    let job = start(&world, 0, 1);
    job.train_large([10], Level::Object);
    job.each(|ckpt| ckpt.close(PATIENCE, true).unwrap());
    drop(job);
    NODES.iter().for_each(|node| reboot(&world, node, "00010."));
    world.lose("c");
    let run = status(&world, "a");
    assert_eq!((steps(&run), run.is_running, &run.lost_nodes), ([10; 5], false, &vec!["c".into()]));
    assert!(run.survives.cluster.unwrap().saved_unix_ms.is_some());
}

#[test]
fn status_does_not_count_a_committed_step_with_a_lost_shard() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&NODES);
    let job = start(&world, 1, 1);
    job.train_large([1, 2, 3], Level::Disk);
    until("step 3 has its replicas", || steps(&status(&world, "a")) == [3, 3, 3, 0, 0]);
    assert_eq!(finding(&status(&world, "a"), "single_disk").0, health::Level::Warning);
    world.lose("c");
    drop(job);
    let text = "a power cut would lose the entire run: no disk has rank 2 of step 3";
    assert_eq!(finding(&status(&world, "a"), "power_loss"), (health::Level::Critical, text.into()));
}

#[test]
fn status_does_not_count_a_truncated_shard() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, 0, 1);
    job.train_large([1, 2], Level::Disk);
    let step = world.machine("b").destination().join(format!("{:020}", 2));
    let mut files = common::files(&step).into_iter();
    let payload = files.find(|file| file.extension().is_some_and(|it| it == "safetensors"));
    fs::File::create(step.join(payload.unwrap())).unwrap();
    let run = status(&world, "a");
    assert_eq!(steps(&run), [2, 0, 1, 0, 0]);
    assert!(finding(&run, "damaged").1.starts_with("step 2 has a damaged copy: rank 1 on b"));
    world.lose("c");
    let text = "step 2 cannot be restored: no reachable node has rank 2 (missing: c)";
    assert_eq!(finding(&status(&world, "a"), "unrestorable").1, text);
}

#[test]
fn damage_that_verify_has_recorded_is_shown_and_does_not_change_a_resume() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    start(&world, 0, 1).train_large([1], Level::Disk);
    let reader = Reader::open(&world.machine("b").destination(), None).unwrap();
    let key = reader.steps().unwrap().remove(0).key;
    damage::record(&reader, &key, 2).unwrap();
    let run = status(&world, "a");
    assert!(finding(&run, "damaged").1.ends_with("found 2 of its files damaged"));
    assert_eq!((steps(&run)[0], reader.steps().unwrap().remove(0).marked_bad), (1, vec![]));
    damage::record(&reader, &key, 0).unwrap();
    assert!(status(&world, "a").findings.iter().all(|finding| finding.kind != "damaged"));
}

#[test]
fn each_failed_save_counts_once_and_other_nodes_show_its_reason() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["b"]);
    world.begin_with("a", Some(64 << 20));
    let ckpt = world.open("a", 1);
    assert_eq!(common::resume(&ckpt, &SIZES).unwrap(), 0);
    let save = |step, sizes: &[usize]| Model::at(0, sizes, step).save(&ckpt, step);
    common::wait(&save(1, &[1000]).unwrap(), Level::Peer);
    let ballast = fs::File::create(world.machine("a").ram.path().join("ballast")).unwrap();
    ballast.set_len(63 << 20).unwrap();
    (2..5).for_each(|step| drop(save(step, &[3 << 20])));
    let (level, text) = finding(&status(&world, "b"), "saves_fail");
    assert!(
        text.starts_with("3 saves failed. Last error, on a (rank 0): step 4 was not"),
        "{text}"
    );
    assert!(level == health::Level::Critical && text.contains("budget"), "{text}");
    ballast.set_len(0).unwrap();
    common::wait(&save(5, &[1000]).unwrap(), Level::Peer);
    assert_eq!(finding(&status(&world, "b"), "saves_fail"), (health::Level::Ok, text));
    assert_eq!(world.machine("a").host.ranks()[0].saves_failed, 3);
}
