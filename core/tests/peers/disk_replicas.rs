//! Disk replicas: a power cut together with the loss of a node costs no step that is on disk.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tierkeep::{
    Named, Target,
    agent::server::Shares,
    checkpointer::Checkpointer,
    config::retention::Policy,
    config::{Config, best::Mode, redundancy::Redundancy},
    ids::Id,
    persist::save::Level,
    restore::{gc, reader::Reader},
};

use crate::{
    common::{self, Model, SMALL, read_all, time::simulated_time, wait},
    peers::world::{Job, World},
};

const NODES: [&str; 3] = ["a", "b", "c"];

/// Longer than a node may be away before its copies are replaced.
pub(super) const REPAIRED_WITHIN: Duration = Duration::from_secs(15);

/// Starts one rank on each of `nodes`.
fn open(world: &World, nodes: &[&str], setting: Option<bool>, change: impl Fn(&mut Config)) -> Job {
    let start = Id::random().unwrap();
    let open = |(rank, node): (u32, &&str)| {
        let mut config = world.config(node, rank, u32::try_from(nodes.len()).unwrap(), 1);
        config.attempt_id = Some(start);
        config.disk_replicas = setting;
        change(&mut config);
        ((*node).to_owned(), Checkpointer::open(config).unwrap())
    };
    Job { ckpts: (0..).zip(nodes).map(open).collect() }
}

/// Starts a job, which must resume from `step`.
#[track_caller]
pub(super) fn start(world: &World, nodes: &[&str], step: u64, change: impl Fn(&mut Config)) -> Job {
    let job = open(world, nodes, None, change);
    assert_eq!(job.each(|ckpt| common::resume(ckpt, &SMALL).unwrap()), vec![step; nodes.len()]);
    job
}

/// Saves these steps. Step 2 has the lowest loss, which only rank 0 knows.
pub(super) fn train(job: &Job, steps: impl IntoIterator<Item = u64>, level: Level) {
    for step in steps {
        job.each(|ckpt| {
            let model = Model::at(ckpt.config().rank, &SMALL, step);
            let mut request = model.request(step);
            if ckpt.config().leads() {
                request.meta.metrics.insert("loss".into(), step.abs_diff(2) as f64);
            }
            // SAFETY: the memory is read only during the call.
            wait(&unsafe { ckpt.save(request) }.unwrap(), level);
        });
    }
}

/// Keeps the newest step, the best one and the multiples of 5.
fn keep_some(config: &mut Config) {
    (config.keep_last, config.keep_every) = (Some(1), Some(5));
    (config.keep_best, config.metric, config.mode) =
        (Some(1), Some("loss".into()), Some(Mode::Min));
}

pub(super) fn alive(world: &World) -> Vec<String> {
    world.machines.lock().unwrap().keys().cloned().collect()
}

/// Cuts these nodes off from all others.
fn disconnect(world: &World, nodes: &[String]) {
    let all = alive(world);
    let pairs =
        nodes.iter().flat_map(|node| all.iter().map(move |other| (node.clone(), other.clone())));
    world.cut.lock().unwrap().extend(pairs.filter(|(node, other)| node != other));
}

/// All nodes reboot and keep only their disks, and `dead` do not come back.
pub(super) fn cut_power(world: &Arc<World>, job: Option<Job>, dead: &[&str]) {
    disconnect(world, &alive(world));
    dead.iter().for_each(|node| world.lose(node));
    alive(world).iter().for_each(|node| world.machine(node).host.end());
    drop(job);
    for node in alive(world) {
        world.restart(&node, |machine| {
            tierkeep::testing::folders::remove(machine.ram.path()).unwrap()
        });
    }
    world.cut.lock().unwrap().clear();
}

/// The steps of which a node's disk has a shard of `rank`.
pub(super) fn steps_on(world: &World, node: &str, rank: u32) -> BTreeSet<u64> {
    let root = world.machine(node).destination();
    let files = if root.exists() { common::files(&root) } else { Vec::new() };
    let step = |file: &Path| file.parent()?.parent()?.file_name()?.to_str()?.parse().ok();
    let is_payload = |file: &&std::path::PathBuf| {
        file.file_name().unwrap().to_str().unwrap().starts_with(&format!("rank-{rank:06}-"))
    };
    files.iter().filter(is_payload).filter_map(|file| step(file)).collect()
}

/// Checks that each shard of these steps is on exactly two disks, and that no disk has another step.
#[track_caller]
fn assert_two_copies(world: &World, ranks: u32, steps: &[u64]) {
    for rank in 0..ranks {
        let mut found: Vec<u64> =
            alive(world).iter().flat_map(|node| steps_on(world, node, rank)).collect();
        found.sort_unstable();
        assert_eq!(
            found,
            steps.iter().flat_map(|step| [*step; 2]).collect::<Vec<_>>(),
            "rank {rank}"
        );
    }
}

/// The node other than "a" whose disk has a shard of rank 0.
fn holder(world: &World) -> String {
    alive(world)
        .into_iter()
        .find(|node| node != "a" && !steps_on(world, node, 0).is_empty())
        .unwrap()
}

pub(super) fn settle() {
    std::thread::sleep(Duration::from_secs(1));
}

fn messages(job: &Job) -> Vec<String> {
    settle();
    let all = job.ckpts.iter().flat_map(|(_, ckpt)| common::events(ckpt));
    all.filter(|event| event.starts_with("no_disk_replicas")).collect()
}

#[test]
fn checkpoints_on_disk_survive_a_power_cut_and_the_loss_of_any_node() {
    let Some(_time) = simulated_time() else { return };
    for dead in NODES {
        let world = World::new(&NODES);
        let job = start(&world, &NODES, 0, |_| ());
        train(&job, 1..=2, Level::Disk);
        assert_eq!(world.fetched.load(Ordering::Relaxed), 0, "a second transfer");
        cut_power(&world, Some(job), &[dead]);
        world.begin("spare");
        start(&world, &NODES.map(|node| if node == dead { "spare" } else { node }), 2, |_| ());
    }
}

#[test]
fn long_term_checkpoints_survive_losing_the_disk_of_rank_0_and_the_next_cleanup() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &NODES, 0, keep_some);
    train(&job, 1..=3, Level::Disk);
    job.each(|ckpt| ckpt.pin(3, true).unwrap());
    train(&job, 4..=7, Level::Disk);
    settle();
    assert_two_copies(&world, 3, &[2, 3, 5, 7]);
    cut_power(&world, Some(job), &["a"]);
    world.begin("spare");
    let job = start(&world, &["spare", "b", "c"], 7, keep_some);
    train(&job, 8..=9, Level::Disk);
    std::thread::sleep(REPAIRED_WITHIN);
    assert_two_copies(&world, 3, &[2, 3, 5, 9]);
    cut_power(&world, Some(job), &["b"]);
    let options = Target::Rollback(Named::step(3)).strict();
    open(&world, &["c", "spare"], None, keep_some).each(|ckpt| {
        let found = ckpt.begin(&options).unwrap().unwrap();
        assert_eq!(found.step().0, 3);
        read_all(&found, &SMALL).unwrap();
    });
}

#[test]
fn best_step_is_kept_while_the_only_node_with_one_of_its_shards_is_down() {
    let Some(_time) = simulated_time() else { return };
    for (away, rank) in [("a", 1), ("b", 0)] {
        let world = World::new(&NODES);
        let start = |nodes: &[&str], step| {
            let job = open(&world, nodes, Some(false), keep_some);
            assert_eq!(job.each(|ckpt| common::resume(ckpt, &SMALL).unwrap()), [step; 2]);
            job
        };
        train(&start(&["a", "b"], 0), 1..=4, Level::Disk);
        disconnect(&world, &[away.into()]);
        let other = NODES[rank as usize];
        train(&start(&["c", other], 4), 6..=7, Level::Disk);
        settle();
        assert_eq!(steps_on(&world, other, rank).first(), Some(&2), "without {away}");
    }
}

#[test]
fn node_that_only_stores_replicas_deletes_expired_ones_even_after_downtime() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &["a"], 0, keep_some);
    train(&job, 1..=3, Level::Disk);
    job.each(|ckpt| ckpt.pin(3, true).unwrap());
    train(&job, 4..=6, Level::Disk);
    settle();
    assert_two_copies(&world, 1, &[2, 3, 5, 6]);
    let away = holder(&world);
    disconnect(&world, std::slice::from_ref(&away));
    job.each(|ckpt| ckpt.pin(3, false).unwrap());
    train(&job, 7..=8, Level::Disk);
    std::thread::sleep(REPAIRED_WITHIN);
    world.cut.lock().unwrap().clear();
    settle();
    // The steps that stay have got a third copy meanwhile.
    assert_eq!(steps_on(&world, &away, 0), [2, 5].into());
    assert_eq!(
        alive(&world).iter().filter(|node| steps_on(&world, node, 0) == [2, 5, 8].into()).count(),
        2
    );
}

#[test]
fn step_pinned_by_rank_0_is_protected_from_deletion_on_all_nodes() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c", "d"];
    let world = World::new(&nodes);
    let job = start(&world, &nodes, 0, |config| config.keep_last = Some(1));
    train(&job, [1], Level::Disk);
    job.ckpts[0].1.pin(1, true).unwrap();
    settle();
    train(&job, 2..=3, Level::Disk);
    settle();
    assert_two_copies(&world, 4, &[1, 3]);
}

#[test]
fn pinning_or_unpinning_a_step_also_applies_on_nodes_that_the_job_has_left() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b", "c", "d"]);
    let start = |nodes: &[&str], step| {
        let job = open(&world, nodes, Some(false), |config| config.keep_last = Some(2));
        assert_eq!(job.each(|ckpt| common::resume(ckpt, &SMALL).unwrap()), [step; 2]);
        job
    };
    let job = start(&["a", "b"], 0);
    train(&job, 1..=2, Level::Disk);
    job.each(|ckpt| ckpt.pin(2, true).unwrap());
    drop(job);
    start(&["c", "d"], 2).each(|ckpt| {
        ckpt.pin(1, true).unwrap();
        ckpt.pin(2, false).unwrap();
    });
    train(&start(&["a", "b"], 2), 3..=5, Level::Disk);
    settle();
    assert_eq!(
        [steps_on(&world, "a", 0), steps_on(&world, "b", 1)],
        [(); 2].map(|()| [1, 4, 5].into())
    );
}

#[test]
fn each_long_term_checkpoint_lost_to_a_full_disk_is_logged() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let full = Shares { run_disk_bytes_max: Some(1), ..Shares::default() };
    NODES.iter().for_each(|node| world.machine(node).host.limit(full));
    let job = start(&world, &NODES, 0, |config| config.keep_every = Some(2));
    for step in 1..=5 {
        train(&job, [step], Level::Peer);
        settle();
    }
    let events = common::events(&job.ckpts[0].1);
    let named = events.iter().filter_map(|event| event.strip_prefix("not_kept: step ")?.get(..1));
    assert_eq!(named.collect::<Vec<_>>(), ["2", "4"], "{events:?}");
}

#[test]
fn start_without_keep_every_leaves_both_copies_of_the_kept_steps() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    for (resumed, keep_every) in [(0, Some(2)), (5, None)] {
        let change =
            |config: &mut Config| (config.keep_last, config.keep_every) = (Some(1), keep_every);
        let job = start(&world, &["a"], resumed, change);
        train(&job, resumed + 1..=resumed + 5, Level::Disk);
        job.each(common::close);
        settle();
    }
    assert_two_copies(&world, 1, &[2, 4, 6, 8, 10]);
}

#[test]
fn job_resumes_from_its_stop_after_a_later_save_and_the_loss_of_any_node() {
    let Some(_time) = simulated_time() else { return };
    for (lost, nodes) in [("a", ["c", "b"]), ("b", ["a", "c"])] {
        let world = World::new(&NODES);
        let job = start(&world, &["a", "b"], 0, |config| config.keep_last = Some(1));
        train(&job, [17], Level::Disk);
        job.each(|ckpt| {
            let model = Model::at(ckpt.config().rank, &SMALL, 100);
            let mut request = model.request(100);
            request.meta.tags.push("tierkeep.stopped_at:17".into());
            // SAFETY: the memory is read only during the call.
            wait(&unsafe { ckpt.save(request) }.unwrap(), Level::Disk);
        });
        job.each(common::close);
        settle();
        assert_two_copies(&world, 2, &[17, 100]);
        cut_power(&world, Some(job), &[lost]);
        for (resumed, next) in [(17, 20), (20, 100), (100, 101)] {
            let job = start(&world, &nodes, resumed, |config| config.keep_last = Some(1));
            train(&job, [next], Level::Disk);
            job.each(common::close);
        }
        settle();
        assert_two_copies(&world, 2, &[101]);
    }
}

#[test]
fn gc_on_one_node_deletes_both_copies_of_an_abandoned_step() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &["a"], 0, |config| config.keep_last = Some(5));
    train(&job, 1..=3, Level::Disk);
    let options = Target::Rollback(Named::step(2)).strict();
    job.each(|ckpt| read_all(&ckpt.begin(&options).unwrap().unwrap(), &SMALL).unwrap());
    train(&job, [4], Level::Disk);
    job.each(common::close);
    settle();
    assert_two_copies(&world, 1, &[1, 2, 3, 4]);
    let reader = Reader::open(&world.machine("a").destination(), None).unwrap();
    let policy =
        Policy { keep_last: 2, every: 1, keep_every: None, keep_hours: None, abandoned: true };
    gc::collect(&reader, &gc::plan(&reader, &policy).unwrap(), Duration::ZERO).unwrap();
    std::thread::sleep(REPAIRED_WITHIN);
    assert_two_copies(&world, 1, &[2, 4]);
    // The same for the whole run.
    let holder = holder(&world);
    world.machine("a").delete_run();
    std::thread::sleep(10 * REPAIRED_WITHIN);
    assert!(!world.machine(&holder).destination().exists());
    assert_two_copies(&world, 1, &[]);
}

#[test]
fn agents_recreate_lost_disk_replicas_after_a_power_cut_with_no_job_running() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let job = start(&world, &NODES, 0, keep_some);
    train(&job, 1..=6, Level::Disk);
    settle();
    cut_power(&world, Some(job), &["b"]);
    std::thread::sleep(REPAIRED_WITHIN);
    assert_two_copies(&world, 3, &[2, 5, 6]);
    // A node whose disk is new gets its copies back too.
    world.lose("a");
    world.begin("a");
    std::thread::sleep(4 * REPAIRED_WITHIN);
    assert_two_copies(&world, 3, &[2, 5, 6]);
    cut_power(&world, None, &["c"]);
    start(&world, &["a"], 6, keep_some);
}

#[test]
fn step_that_is_only_in_ram_is_written_to_two_disks_after_a_node_is_lost() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c", "d"];
    for (redundancy, dead) in [(Redundancy::Copies, "a"), (Redundancy::Xor { nodes: 4 }, "c")] {
        let world = World::new(&nodes);
        let change =
            |config: &mut Config| (config.disk_every, config.redundancy) = (10, redundancy);
        let job = start(&world, &nodes, 0, change);
        train(&job, [10], Level::Disk);
        train(&job, [11], Level::Peer);
        settle();
        world.lose(dead);
        std::thread::sleep(REPAIRED_WITHIN);
        assert_two_copies(&world, 4, &[10, 11]);
        cut_power(&world, Some(job), &[]);
        start(&world, &["d"], 11, change);
    }
}

#[test]
fn last_step_reaches_two_disks_after_losing_a_node_that_could_not_use_disk_replicas() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    // A file in the place of its folder: "c" cannot take part in disk replicas.
    std::fs::create_dir(world.machine("c").destination()).unwrap();
    std::fs::write(world.machine("c").destination().join("_replicas"), "").unwrap();
    let job = start(&world, &NODES, 0, |config| config.disk_every = 10);
    train(&job, [1], Level::Peer);
    world.lose("c");
    std::thread::sleep(2 * REPAIRED_WITHIN);
    assert_two_copies(&world, 3, &[1]);
}

#[test]
fn disk_replica_goes_to_the_only_node_that_has_space_for_it() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c", "d", "e"];
    let full = Shares { run_disk_bytes_max: Some(1), ..Shares::default() };
    for willing in &nodes[1..] {
        let world = World::new(&nodes);
        let others = nodes[1..].iter().filter(|node| *node != willing);
        others.for_each(|node| world.machine(node).host.limit(full));
        let job = start(&world, &["a"], 0, |_| ());
        train(&job, [1], Level::Disk);
        std::thread::sleep(REPAIRED_WITHIN);
        assert_two_copies(&world, 1, &[1]);
    }
}

#[test]
fn returning_node_keeps_its_steps_while_nodes_with_newer_ones_are_down() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = start(&world, &["a"], 0, |config| config.keep_last = Some(1));
    train(&job, [1], Level::Disk);
    drop(job);
    world.begin("c");
    disconnect(&world, &["a".into()]);
    let job = start(&world, &["c"], 1, |config| config.keep_last = Some(1));
    train(&job, 2..=3, Level::Disk);
    settle();
    cut_power(&world, Some(job), &["c"]);
    std::thread::sleep(REPAIRED_WITHIN);
    assert!(steps_on(&world, "a", 0).contains(&1));
}

#[test]
fn disk_replicas_protect_against_node_loss_even_with_ram_replicas_disabled() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = open(&world, &["a"], Some(true), |config| config.replicas = Some(0));
    job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).unwrap());
    train(&job, [1], Level::Disk);
    cut_power(&world, Some(job), &["a"]);
    start(&world, &["b"], 1, |_| ());
}

#[test]
fn disk_replica_is_written_even_if_the_receiving_node_has_no_free_ram() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a"]);
    world.begin_with("b", Some(1));
    let job = start(&world, &["a"], 0, |_| ());
    train(&job, 1..=2, Level::Disk);
    assert_eq!(world.holders(2), ["a"]);
    cut_power(&world, Some(job), &["a"]);
    start(&world, &["b"], 2, |_| ());
}

#[test]
fn hanging_replica_node_delays_no_save() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = open(&world, &["a"], Some(true), |config| config.replicas = Some(0));
    let ckpt = &job.ckpts[0].1;
    ckpt.begin(&Target::Newest.strict()).unwrap();
    world.hanging.lock().unwrap().insert("b".into());
    let first = Model::at(0, &SMALL, 1).save(ckpt, 1).unwrap();
    assert!(first.poll(Level::Disk, true, Duration::from_secs(5)).unwrap());
    train(&job, 2..=4, Level::Ram);
    assert!(!first.poll(Level::Disk, false, Duration::ZERO).unwrap(), "the saves have waited");
    wait(&first, Level::Disk);
}

#[test]
fn reason_for_missing_disk_replicas_is_logged_once() {
    let Some(_time) = simulated_time() else { return };
    for why in ["is False", "has no room", "does not know"] {
        let world = World::new(&["a", "b"]);
        match why {
            "has no room" => {
                let shares = Shares { run_disk_bytes_max: Some(1), ..Shares::default() };
                world.machine("b").host.limit(shares);
            }
            "does not know" => world.no_disk_replicas.store(true, Ordering::Relaxed),
            _ => {}
        }
        let job = open(&world, &["a", "a"], (why == "is False").then_some(false), |_| ());
        job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).unwrap());
        train(&job, 1..=3, Level::Disk);
        let lines = messages(&job);
        assert!(lines.len() == 1 && lines[0].contains(why), "{why}: {lines:?}");
        assert!(steps_on(&world, "b", 0).is_empty());
    }
}

#[test]
fn disk_replicas_leave_space_for_local_checkpoints() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b"];
    let shares = Shares { run_disk_bytes_max: Some(23 << 20), ..Shares::default() }; // Five shards.
    let world = World::new(&nodes);
    nodes.iter().for_each(|node| world.machine(node).host.limit(shares));
    let job = start(&world, &nodes, 0, |config| config.keep_last = Some(4));
    for step in 1..=5 {
        job.train_large([step], Level::Disk);
        settle();
    }
    assert!(steps_on(&world, "a", 1).is_empty());
}

#[test]
fn nodes_that_share_the_folder_make_no_disk_replicas() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let folder = world.machine("a").destination();
    std::fs::create_dir(&folder).unwrap();
    std::os::unix::fs::symlink(&folder, world.machine("b").destination()).unwrap();
    let job = start(&world, &["a", "b"], 0, |_| ());
    train(&job, 1..=2, Level::Disk);
    let lines = messages(&job);
    assert!(lines.len() == 1 && lines[0].contains("share the run's folder"), "{lines:?}");
    assert!(!folder.join("_replicas").exists());
}

#[test]
fn last_step_with_replicas_reaches_a_shared_folder_after_any_node_is_lost() {
    let Some(_time) = simulated_time() else { return };
    for (lost, is_deleted) in [("a", false), ("b", false), ("c", false), ("c", true)] {
        let world = World::new(&NODES);
        let shared = tempfile::tempdir().unwrap();
        for node in NODES {
            std::os::unix::fs::symlink(shared.path(), world.machine(node).destination()).unwrap();
        }
        let job = start(&world, &NODES, 0, |config| config.disk_every = 10);
        train(&job, [10], Level::Disk);
        train(&job, [11], Level::Peer);
        settle();
        world.lose(lost);
        if is_deleted {
            for entry in std::fs::read_dir(shared.path()).unwrap() {
                let path = entry.unwrap().path();
                std::fs::remove_dir_all(&path).or_else(|_| std::fs::remove_file(&path)).unwrap();
            }
        }
        std::thread::sleep(REPAIRED_WITHIN);
        if is_deleted {
            assert_eq!(steps_on(&world, "a", 2), BTreeSet::new());
            continue;
        }
        cut_power(&world, Some(job), &[]);
        let left = alive(&world);
        start(&world, &[&left[0], &left[1], &left[1]], 11, |_| ());
    }
}

#[test]
fn resumed_step_reaches_a_shared_folder_after_a_second_node_is_lost() {
    let Some(_time) = simulated_time() else { return };
    for nodes in [&["a", "b", "d"][..], &["d", "a", "b"], &["a", "d"]] {
        let world = World::new(&["a", "b", "c", "d"]);
        let shared = tempfile::tempdir().unwrap();
        for node in alive(&world) {
            std::os::unix::fs::symlink(shared.path(), world.machine(&node).destination()).unwrap();
        }
        let job = start(&world, &NODES, 0, |config| config.disk_every = 10);
        train(&job, [10], Level::Disk);
        train(&job, [11], Level::Peer);
        settle();
        world.lose("c");
        drop(job);
        let job = open(&world, nodes, None, |_| ());
        let mut found = job.each(|ckpt| ckpt.begin(&Target::Newest.strict()).unwrap().unwrap());
        assert!(found.iter().all(|it| it.step().0 == 11));
        // A rank copies nothing while its trainer reads.
        let reading = found.remove(nodes.iter().position(|node| *node == "d").unwrap());
        drop(found);
        settle();
        world.lose("d");
        drop(reading);
        std::thread::sleep(REPAIRED_WITHIN);
        cut_power(&world, Some(job), &[]);
        start(&world, &["a", "b", "b"], 11, |_| ());
    }
}

#[test]
fn survivors_of_a_run_with_a_bucket_store_the_newest_step_and_drain_reports_that() {
    let Some(_time) = simulated_time() else { return };
    for (lost, has_bucket) in [("a", false), ("c", true)] {
        let world = World::new(&NODES);
        let bucket = tempfile::tempdir().unwrap();
        *world.bucket.lock().unwrap() =
            has_bucket.then(|| format!("file://{}/run", bucket.path().display()));
        let job = start(&world, &NODES, 0, |config| {
            config.disk_every = 2;
            config.bucket.iter_mut().for_each(|bucket| bucket.every = 100);
        });
        train(&job, [2], Level::Disk);
        train(&job, [3], Level::Peer);
        world.lose(lost);
        drop(job);
        std::thread::sleep(REPAIRED_WITHIN);
        assert!(steps_on(&world, "b", 1).contains(&3));
        for node in alive(&world) {
            let drained = world.machine(&node).host.drain(Duration::from_secs(5));
            assert!(drained[0].durable && drained[0].on_disk == Some(3), "{drained:?}");
        }
        settle();
        assert!(!super::reading::open(&world, "b").is_live());
        cut_power(&world, None, &[]);
        world.begin("d");
        start(&world, &["b", "d", "d"], 3, |_| ());
    }
}
