//! Training goes on while a node or a disk does not answer, on simulated time.

use std::{
    sync::{Arc, atomic::Ordering},
    thread::sleep,
    time::{Duration, Instant},
};

use tierkeep::{
    checkpointer::{Checkpointer, SaveRequest},
    config::{Config, redundancy::Redundancy},
    persist::save::{Level, Save},
    testing::hooked::Hooked,
    tier::TierKind,
    util::events::Severity,
};

use crate::{
    common::{self, Model, SMALL, gate::Gate, time::simulated_time, wait},
    peers::{
        late_nodes::disconnect,
        parity::start_with,
        world::{Job, World},
    },
};

const SECOND: Duration = Duration::from_secs(1);

/// The settings of a script that does not set `busy` or any timeout.
fn defaults(config: &mut Config) {
    let plain = Config::new(&config.destination).unwrap();
    (config.slot_wait, config.peer_wait) = (plain.slot_wait, plain.peer_wait);
    (config.redundancy, config.never_skips) = (Redundancy::Copies, true);
}

fn start(world: &World, nodes: &[&str], change: impl Fn(&mut Config)) -> Job {
    let job = start_with(world, nodes, u32::try_from(nodes.len()).unwrap(), |config| {
        defaults(config);
        change(config);
    });
    assert_eq!(job.resume(), 0);
    job.each(|ckpt| wait(&scheduled_save(ckpt, 1), Level::Peer));
    job
}

fn scheduled_save(ckpt: &Checkpointer, step: u64) -> Save {
    let model = Model::at(ckpt.config().rank, &SMALL, step);
    let mut request = SaveRequest { skip_if_busy: true, ..model.request(step) };
    request.meta.metrics.extend(ckpt.config().never_skips.then(|| ("loss".into(), 1.0)));
    // SAFETY: the memory is read only during the call.
    unsafe { ckpt.save(request) }.unwrap()
}

fn is_skipped(save: &Save) -> bool {
    save.progress().skipped.is_some()
}

/// Drops the packets of `node` for 30 s. Gossip notices that after 8 s.
fn begin_outage(world: &Arc<World>, node: &'static str) {
    *world.unplugged.lock().unwrap() = Some(node.into());
    let world = world.clone();
    std::thread::spawn(move || {
        sleep(8 * SECOND);
        disconnect(&world, &[node]);
        sleep(22 * SECOND);
        *world.unplugged.lock().unwrap() = None;
        world.cut.lock().unwrap().clear();
    });
}

#[test]
fn outage_of_30_seconds_costs_training_at_most_3() {
    let Some(_time) = simulated_time() else { return };
    let all = ["a", "b", "c", "d"];
    // The nodes of the cluster and of the job, the one that is cut off, and `busy="skip"`.
    for case @ (cluster, nodes, away, skips) in
        [(4, 4, "c", false), (2, 2, "a", true), (2, 1, "b", false)]
    {
        let world = World::new(&all[..cluster]);
        let job = start(&world, &all[..nodes], |config| config.never_skips = !skips);
        begin_outage(&world, away);
        let mut stalled = Duration::ZERO;
        for step in 2..20 {
            sleep(3 * SECOND);
            let begun = Instant::now();
            job.each(|ckpt| {
                assert!(ckpt.is_due(step, true).unwrap());
                scheduled_save(ckpt, step);
                assert!(!ckpt.stop_requested(step, 1, false));
            });
            stalled += begun.elapsed();
        }
        println!("{case:?}: stalled for {stalled:?}");
        assert!(stalled <= 3 * SECOND, "{case:?}");
        sleep(SECOND);
        job.each(|ckpt| wait(&scheduled_save(ckpt, 20), Level::Peer));
    }
}

#[test]
fn kept_step_and_second_save_of_a_skipped_step_wait_for_the_end_of_an_outage() {
    let Some(_time) = simulated_time() else { return };
    for last in [3, 4] {
        let world = World::new(&["a", "b"]);
        let job = start(&world, &["a", "b"], |it| (it.disk_every, it.keep_every) = (4, Some(4)));
        begin_outage(&world, "b");
        job.each(|ckpt| {
            assert_eq!([2, 3].map(|step| is_skipped(&scheduled_save(ckpt, step))), [false, true]);
            wait(&scheduled_save(ckpt, last), Level::Ram);
            let mut events = std::iter::from_fn(|| ckpt.event_log().next(SECOND).unwrap());
            assert!(events.any(|it| it.kind == "waiting" && it.text.contains("does not answer")));
        });
    }
}

#[test]
fn saves_wait_for_a_slow_link() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = start(&world, &["a", "b"], |_| ());
    *world.slower_by.lock().unwrap() = 5 * SECOND;
    world.slow_links.lock().unwrap().insert("b".into(), Instant::now());
    job.each(|ckpt| (2..5).for_each(|step| wait(&scheduled_save(ckpt, step), Level::Ram)));
}

#[test]
fn saves_are_skipped_while_the_disk_hangs() {
    let Some(_time) = simulated_time() else { return };
    // A disk that still answers reads may be flushing its cache, and gets more time.
    for (reads_hang, allowed) in [(true, 1..3), (false, 60..63)] {
        let disk = tempfile::tempdir().unwrap();
        let ram = common::ram();
        let gate = Gate::default();
        let mut config = common::config(&disk.path().join("run"), ram.path(), 0, 1);
        defaults(&mut config);
        let ckpt = Checkpointer::open_wrapped(config, &|tier| {
            let hangs = gate.slow.clone();
            Arc::new(Hooked::before(tier, move |call| {
                let is_hit = reads_hang || call.op == tierkeep::testing::hooked::Op::Put;
                while call.kind == TierKind::Disk && is_hit && hangs.load(Ordering::SeqCst) {
                    sleep(SECOND);
                }
                Ok(())
            }))
        });
        let ckpt = ckpt.unwrap();
        wait(&scheduled_save(&ckpt, 1), Level::Disk);
        gate.slow.store(true, Ordering::SeqCst);
        let begun = Instant::now();
        assert!((2..10).filter(|step| is_skipped(&scheduled_save(&ckpt, *step))).count() >= 5);
        assert!(allowed.contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
        gate.slow.store(false, Ordering::SeqCst);
        sleep(2 * SECOND);
        wait(&scheduled_save(&ckpt, 10), Level::Disk);
        let events = std::iter::from_fn(|| ckpt.event_log().next(SECOND).unwrap());
        let logged =
            events.filter(|it| it.severity != Severity::Info && it.text.contains("outage"));
        assert_eq!(Vec::from_iter(logged.map(|it| it.kind)), ["skipped", "tier_back"]);
    }
}

#[test]
fn close_does_not_wait_for_a_replica_that_no_live_node_can_take() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let job = start(&world, &["a"], |config| config.disk_every = 1);
    world.lose("b");
    job.each(|ckpt| {
        let save = scheduled_save(ckpt, 2);
        assert!(ckpt.close(15 * SECOND, false).unwrap() && save.progress().disk);
    });
}
