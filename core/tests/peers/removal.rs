//! `tierkeep rm` against the repair of disk replicas, and against nodes that come back.

use std::{sync::Arc, time::Duration};

use tierkeep::{
    ErrorKind, Result, Target, persist::save::Level, restore::copy::copy_out,
    restore::reader::Purpose,
};

use crate::{
    common::time::simulated_time,
    peers::{
        late_nodes::disconnect,
        reading::{access, open},
        resumed::{resume, settle, start, train},
        world::World,
    },
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

fn trained() -> Arc<World> {
    let world = World::new(&NODES);
    let job = start(&world, &NODES[..3], "copies");
    assert_eq!(resume(&job), 0);
    train(&job, [10], Level::Disk);
    drop(job);
    settle();
    world
}

fn remove(world: &World) -> Result<()> {
    access(world, "a").remove(&world.machine("a").destination(), false, false).map(drop)
}

fn has_run(world: &World) -> [bool; 4] {
    NODES.map(|node| world.machine(node).destination().exists())
}

#[test]
fn node_that_was_unreachable_during_rm_deletes_its_copy_instead_of_reviving_the_run() {
    let Some(_time) = simulated_time() else { return };
    let world = trained();
    // `b` takes no request, but reaches the others and repairs its copies there.
    world.hanging.lock().unwrap().insert("b".into());
    remove(&world).unwrap();
    for node in ["a", "c", "d"] {
        world.restart(node, |_| ());
    }
    std::thread::sleep(Duration::from_secs(90));
    assert_eq!(has_run(&world), [false, true, false, false]);
    world.hanging.lock().unwrap().clear();
    std::thread::sleep(Duration::from_secs(30));
    assert_eq!((has_run(&world), world.holders(10)), ([false; 4], vec![]));
}

#[test]
fn rm_must_be_forced_if_no_node_of_the_last_job_answers() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &["b"], "copies");
    assert_eq!(resume(&job), 0);
    train(&job, [10], Level::Disk);
    settle();
    disconnect(&world, &["b"]);
    let had_run = has_run(&world);
    let error = remove(&world).unwrap_err().chain();
    assert!(error.contains("no answer from b") && has_run(&world) == had_run, "{error}");
    access(&world, "a").remove(&world.machine("a").destination(), false, true).unwrap();
    assert_eq!(has_run(&world), [false, true, false, false]);
}

#[test]
fn delayed_rm_does_not_delete_a_new_run_or_a_restored_backup_at_the_same_path() {
    // Real time: the agent compares the times of files with its clock.
    let world = trained();
    let backup = tempfile::tempdir().unwrap();
    let (reader, (key, savers, _)) =
        open(&world, "a").choose_now(&Default::default(), Purpose::Resume).unwrap();
    let copy = |from: &tierkeep::Reader, to: &std::path::Path| {
        copy_out(from, &key, &savers, to, Some(backup.path()), &Default::default(), &|_| ())
            .unwrap()
    };
    let saved = backup.path().join("saved/run");
    copy(&reader, &saved);
    disconnect(&world, &["b"]);
    remove(&world).unwrap();
    let job = start(&world, &["a", "c"], "copies");
    assert_eq!(resume(&job), 0);
    train(&job, [20], Level::Disk);
    drop(job);
    world.cut.lock().unwrap().extend(NODES.map(|node| ("e".to_owned(), node.to_owned())));
    world.begin("e");
    let restored = world.machine("e").destination();
    copy(&tierkeep::Reader::open(&saved, None).unwrap(), &restored);
    world.cut.lock().unwrap().clear();
    for node in ["b", "e"] {
        let record = world.machine(node).disk.path().join("state/removed");
        super::expiry::until("the node has the removal", || record.exists());
    }
    assert!(
        restored.join(key.dir()).exists()
            && !world.machine("b").destination().join(key.dir()).exists()
    );
    world.lose("e");
    assert_eq!(resume(&start(&world, &["a", "b"], "copies")), 20);
}

#[test]
fn rm_is_refused_if_an_agent_has_another_protocol_or_the_path_is_a_ram_directory() {
    let Some(_time) = simulated_time() else { return };
    let world = trained();
    let ram_dir = world.config("a", 0, 3, 1).ram_dir();
    let error = access(&world, "a").remove(&ram_dir, false, false).unwrap_err().chain();
    assert!(error.contains("is in the RAM tier"), "{error}");
    world.other_protocol.lock().unwrap().insert("b".into());
    let error = remove(&world).unwrap_err().chain();
    assert!(error.contains("b has another protocol"), "{error}");
    assert_eq!(has_run(&world)[..3], [true; 3]);
}

#[test]
fn rm_does_not_delete_user_files_or_a_different_run_at_the_same_path() {
    let Some(_time) = simulated_time() else { return };
    let world = trained();
    world.begin("e");
    let other = world.machine("e").destination();
    let ram = crate::common::ram();
    let alone =
        tierkeep::Checkpointer::open(crate::common::config(&other, ram.path(), 0, 1)).unwrap();
    alone.begin(&Target::Newest.strict()).unwrap();
    drop(alone);
    let error = remove(&world).unwrap_err().chain();
    assert!(error.contains("on e is a different run"), "{error}");
    tierkeep::testing::folders::remove(&other).unwrap();

    let own = world.machine("a").destination();
    let files =
        [own.join("bad/1.json"), other.join("attempts/notes.txt"), other.join("_notes/ideas")];
    for file in &files {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::File::create(file).unwrap();
    }
    remove(&world).unwrap();
    assert!(files.iter().all(|file| file.exists()) && !own.join("attempts").exists());
}

#[test]
fn rm_during_the_start_of_a_job_removes_everything_or_nothing() {
    let Some(_time) = simulated_time() else { return };
    let outcomes = [500, 1500].map(|delay_ms| {
        let world = trained();
        let removed = remove_during(&world, delay_ms, || start(&world, &["b"], "copies"));
        std::thread::sleep(Duration::from_secs(10)); // A recorded removal would spread by now.
        assert_eq!(has_run(&world)[0], removed.is_err(), "{removed:?}");
        resume(&start(&world, &NODES[..3], "copies"))
    });
    assert_eq!(outcomes, [10, 0]);
}

/// The hold arrives after 1 s, and the order to delete after 2 s.
fn remove_during<T>(world: &World, delay_ms: u64, start: impl FnOnce() -> T) -> Result<()> {
    world.slow_queries.store(true, std::sync::atomic::Ordering::Relaxed);
    std::thread::scope(|scope| {
        let removed = scope.spawn(|| remove(world));
        std::thread::sleep(Duration::from_millis(delay_ms));
        let _job = start();
        removed.join().unwrap()
    })
}

#[test]
fn job_without_an_agent_waits_for_rm_and_starts_at_step_0() {
    let Some(_time) = simulated_time() else { return };
    let world = trained();
    let ram = crate::common::ram();
    let config = crate::common::config(&world.machine("b").destination(), ram.path(), 0, 1);
    let start = || {
        let alone = tierkeep::Checkpointer::open(config).unwrap();
        assert!(alone.begin(&Target::Newest.strict()).unwrap().is_none());
        alone
    };
    remove_during(&world, 1500, start).unwrap();
    assert_eq!(has_run(&world), [false, true, false, false]);
}

#[test]
fn rm_that_a_job_interrupts_after_a_lost_hold_is_not_reported_as_refused() {
    let Some(_time) = simulated_time() else { return };
    let world = trained();
    world.loses_holds.store(true, std::sync::atomic::Ordering::Relaxed);
    let error = remove_during(&world, 1500, || start(&world, &["b"], "copies")).unwrap_err();
    assert!(
        error.kind() != ErrorKind::Fenced && error.chain().contains("partly removed"),
        "{error}"
    );
    remove(&world).unwrap();
    assert_eq!(has_run(&world), [false; 4]);
}
