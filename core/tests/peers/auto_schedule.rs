//! The automatic schedule on several ranks: with agents and node-local disks, and on a shared folder.

use std::{
    path::Path,
    sync::{
        Arc, Barrier,
        atomic::{AtomicU64, Ordering},
    },
    thread::sleep,
    time::Duration,
};

use tierkeep::{
    Checkpointer, Config, Level, Save,
    config::bucket::Bucket,
    testing::hooked::{Hooked, Op},
    tier::{Tier, TierKind},
};

use crate::{
    common::{self, Model, Places, SMALL, time::simulated_time, wait},
    peers::world::World,
};

const NO_LIMITS: [Option<u64>; 2] = [Some(u64::MAX); 2];

fn step(ckpt: &Checkpointer, step: u64) -> Option<Save> {
    let is_due = ckpt.auto_is_due(step, NO_LIMITS).unwrap();
    is_due.then(|| Model::at(ckpt.config().rank, &SMALL, step).save(ckpt, step).unwrap())
}

/// Trains until the last rank asks to stop, or to step 40. The ranks take turns at being first. Returns each
/// saved step with the number of durable tiers that it has reached.
fn train(configs: Vec<Config>, stops: bool, between: impl Fn(u64) + Sync) -> Vec<(u64, usize)> {
    let barrier = Barrier::new(configs.len());
    let run = |config: Config| {
        let rank = u64::from(config.rank);
        let world = u64::from(config.world);
        let ckpt = Checkpointer::open(config).unwrap();
        assert_eq!(common::resume(&ckpt, &SMALL).unwrap(), 0);
        let mut saves = Vec::new();
        for number in 1..=40 {
            if barrier.wait().is_leader() {
                between(number);
            }
            barrier.wait();
            sleep(Duration::from_millis(100 + 400 * ((rank + number) % world)));
            saves.extend(step(&ckpt, number));
            if ckpt.auto_stop_requested(number, stops && rank + 1 == world && number > 25) {
                assert_eq!(saves.last().map(Save::step), Some(number));
                break;
            }
            assert!(!stops || number < 40);
        }
        sleep(Duration::from_secs(2 * (world - rank))); // The leader closes last.
        common::close(&ckpt);
        let tiers = |save: &Save| {
            wait(save, Level::Ram);
            (save.step(), usize::from(save.progress().disk) + usize::from(save.progress().object))
        };
        saves.iter().map(tiers).collect::<Vec<_>>()
    };
    let mut all: Vec<_> = std::thread::scope(|scope| {
        let ranks: Vec<_> = configs.into_iter().map(|config| scope.spawn(|| run(config))).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    });
    all.dedup();
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

/// Three ranks, of which the last one does not save.
fn configs(bucket: &tempfile::TempDir, of: impl Fn(u32) -> Config) -> Vec<Config> {
    let bucket = Bucket::new(&format!("file://{}/run", bucket.path().display()), 1).ok();
    let bucket = bucket.map(|bucket| Bucket { keep_every: Some(0), ..bucket });
    let config = |rank| Config {
        savers: vec![0, 1],
        keep_every: Some(17),
        bucket: bucket.clone(),
        ..of(rank)
    };
    (0..3).map(config).collect()
}

fn assert_all_kinds(saved: &[(u64, usize)]) {
    assert_eq!((saved[0], saved[saved.len() - 1].1), ((1, 2), 2), "{saved:?}");
    assert!(saved.contains(&(17, 1)) && saved.iter().any(|it| it.1 == 0), "{saved:?}");
    assert!(saved.iter().any(|it| it.1 == 1 && it.0 % 17 > 0), "{saved:?}");
}

#[test]
fn ranks_choose_the_same_steps_for_each_tier_while_their_agents_restart() {
    let Some(_time) = simulated_time() else { return };
    let nodes = ["a", "b", "c"];
    let bucket = tempfile::tempdir().unwrap();
    let world = World::new(&nodes);
    let configs = configs(&bucket, |rank| world.config(nodes[rank as usize], rank, 3, 1));
    assert_all_kinds(&train(configs, false, |step| match step {
        6 => world.restart("b", |_| ()),
        22 => world.restart("a", |_| ()),
        _ => {}
    }));
}

#[test]
fn ranks_on_a_shared_folder_choose_the_same_steps_and_stop_together() {
    let Some(_time) = simulated_time() else { return };
    for stops in [false, true] {
        let folder = common::ram();
        let bucket = tempfile::tempdir().unwrap();
        let rams = [(); 3].map(|()| common::ram());
        let of =
            |rank| common::config(&folder.path().join("run"), rams[rank as usize].path(), rank, 3);
        assert_all_kinds(&train(configs(&bucket, of), stops, |_| ()));
    }
}

#[test]
fn disk_that_gets_ten_times_slower_gets_fewer_steps_and_blocks_no_more_saves() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::without_real_disk();
    let seconds = Arc::new(AtomicU64::new(30));
    let slow = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let seconds = seconds.clone();
        Arc::new(Hooked::before(tier, move |call| {
            if (call.kind, call.op) == (TierKind::Disk, Op::Put) {
                sleep(Duration::from_secs(seconds.load(Ordering::Relaxed)));
            }
            Ok(())
        }))
    };
    let config = Config {
        slot_wait: Duration::from_secs(900),
        disk_wait: Duration::from_secs(900),
        ..places.alone()
    };
    let ckpt = Checkpointer::open_wrapped(config, &slow).unwrap();
    // Returns the steps that reached the disk, and the simulated seconds that saves were blocked.
    let train = |steps: std::ops::Range<u64>| {
        let sealed = || ckpt.event_log().counters.disk_sealed.load(Ordering::Relaxed);
        let before = sealed();
        let mut blocked = 0;
        for number in steps {
            sleep(Duration::from_secs(50));
            let begun = std::time::Instant::now();
            step(&ckpt, number);
            blocked += begun.elapsed().as_secs();
        }
        (sealed() - before, blocked)
    };
    let (fast, _) = train(1..41);
    seconds.store(300, Ordering::Relaxed);
    assert!(train(41..61).1 > 0);
    let (slow, blocked) = train(61..101);
    assert!((1..=fast / 2).contains(&slow) && blocked == 0, "{fast}, {slow}, {blocked}");
}

/// One start of two ranks on a new machine, which fails after `steps` of ten seconds. Rank 1 makes all the
/// plans. Returns the step that it has resumed from.
fn short_life(config: impl Fn(&Path, u32) -> Config + Sync, steps: u64) -> u64 {
    let machine = common::ram();
    let barrier = Barrier::new(2);
    let run = |rank| {
        let ckpt = Checkpointer::open(config(machine.path(), rank)).unwrap();
        let resumed = common::resume(&ckpt, &SMALL).unwrap();
        let bytes = SMALL.iter().sum::<usize>() as u64;
        for number in resumed + 1..=resumed + steps {
            barrier.wait();
            sleep(Duration::from_secs(10 - u64::from(rank)));
            ckpt.note_step(number);
            if ckpt.auto_is_due(number, [Some(bytes * 86_400 / 150); 2]).unwrap() {
                Model::at(rank, &SMALL, number).save(&ckpt, number).unwrap();
            }
        }
        barrier.wait();
        ckpt.close(Duration::ZERO, true).unwrap();
        resumed
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(1));
        run(0)
    })
}

#[test]
fn timers_continue_on_a_new_machine_that_has_only_the_bucket() {
    let Some(_time) = simulated_time() else { return };
    let bucket = common::ram();
    let config = |machine: &Path, rank| Config {
        bucket: Bucket::new(&format!("file://{}/run", bucket.path().display()), 1).ok(),
        ..common::config(&machine.join("run"), &machine.join("ram"), rank, 2)
    };
    // The limit allows a write after 15 steps.
    let resumed = [10, 10, 0].map(|steps| short_life(config, steps));
    assert!(matches!(resumed, [0, 1, 6..=10]), "{resumed:?}");
}
