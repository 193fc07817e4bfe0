//! Agents give a job's files the permissions that the job's umask gives, on every node and without the job.

use std::{
    collections::BTreeMap,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use tierkeep::{config::Config, persist::save::Level};

use super::{
    disk_replicas::{REPAIRED_WITHIN, alive, cut_power, settle, start, steps_on, train},
    world::World,
};
use crate::common::time::simulated_time;

/// Runs `work` on a thread that has its own umask. `None` if this machine does not allow that.
fn with_umask<T: Send>(umask: u32, work: impl FnOnce() -> T + Send) -> Option<T> {
    let masked = || {
        // SAFETY: both calls take a number, and change only this thread.
        unsafe { (libc::unshare(libc::CLONE_FS) == 0).then(|| libc::umask(umask))? };
        Some(work())
    };
    std::thread::scope(|scope| scope.spawn(masked).join().unwrap())
}

fn walk(path: &Path, modes: &mut BTreeMap<PathBuf, (bool, u32)>) {
    let Some(meta) = path.symlink_metadata().ok().filter(|it| !it.is_symlink()) else { return };
    modes.insert(path.into(), (meta.is_dir(), meta.mode() & 0o777));
    path.read_dir().into_iter().flatten().flatten().for_each(|entry| walk(&entry.path(), modes));
}

/// The run's files and folders in the RAM and on the disks of all nodes.
fn modes(world: &World) -> BTreeMap<PathBuf, (bool, u32)> {
    let mut modes = BTreeMap::new();
    for machine in alive(world).iter().map(|node| world.machine(node)) {
        walk(&tierkeep::config::ram_dir(machine.ram.path(), &machine.destination()), &mut modes);
        // A slot keeps its mode when a later step reuses it.
        let is_slot =
            |path: &Path| path.extension().is_some_and(|it| it == "safetensors" || it == "slot");
        modes.retain(|path, _| !(path.starts_with(machine.ram.path()) && is_slot(path)));
        walk(&machine.destination(), &mut modes);
    }
    modes
}

#[test]
fn agents_apply_the_umask_of_the_latest_job_to_replicas_rescues_and_repairs() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c"];
    let change = |config: &mut Config| config.disk_every = 10;
    for (earlier, umask) in [(0o022, 0o077), (0o077, 0o002)] {
        let world = World::new(&nodes);
        let first = || train(&start(&world, &nodes, 0, change), [10], Level::Disk);
        if with_umask(earlier, first).is_none() {
            return tierkeep::testing::skip("a thread cannot have its own umask here");
        }
        settle();
        let old = modes(&world);
        let check = |stage: &str| {
            let mut wrong = modes(&world);
            wrong.retain(|path, (is_dir, mode)| {
                let expected = if *is_dir { 0o777 } else { 0o666 } & !umask;
                *mode != expected && !old.contains_key(path)
            });
            assert!(wrong.is_empty(), "umask {umask:03o}, {stage}: {wrong:#?}");
        };
        let job = with_umask(umask, || {
            let job = start(&world, &nodes, 10, change);
            train(&job, [20], Level::Disk);
            train(&job, [21], Level::Peer);
            job
        });
        settle();
        check("saves");

        nodes.iter().for_each(|node| world.restart(node, |_| ()));
        world.begin("d");
        settle();
        world.lose("a");
        std::thread::sleep(2 * REPAIRED_WITHIN);
        assert!(alive(&world).iter().any(|node| steps_on(&world, node, 0).contains(&21)));
        check("a rescue by restarted agents");

        cut_power(&world, job, &["b", "d"]);
        world.begin("e");
        std::thread::sleep(4 * REPAIRED_WITHIN);
        assert!(steps_on(&world, "e", 2).contains(&20));
        check("a repair after a power cut");
    }
}
