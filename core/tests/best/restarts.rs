//! Kept steps that are still on their way when a job without an agent is killed.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep::{
    Target,
    checkpointer::Checkpointer,
    config::retention::Policy,
    config::{Config, best::Mode, bucket::Bucket},
    persist::save::Level,
    restore::{gc, reader::Reader},
    testing::hooked::{Hooked, Op},
    tier::{Tier, TierKind},
};

use crate::{
    best::{Weights, sealed},
    common::{Places, close, time::simulated_time, wait},
};

pub(super) fn bucket_dir(places: &Places) -> PathBuf {
    places.destination().with_file_name("bucket").join("run")
}

pub(super) fn bucket(places: &Places) -> Bucket {
    std::fs::create_dir_all(bucket_dir(places)).unwrap();
    let bucket = Bucket::new(&format!("file://{}", bucket_dir(places).display()), 1).unwrap();
    Bucket { keep_last: Some(1), grace: Duration::ZERO, ..bucket }
}

/// Saves steps 1 to 5 on `before` ranks while the tier `slow` takes no shard, and kills the job. Then `after`
/// ranks save steps 6 and 7. Step 4 is the best, and `keep` may keep it.
fn steps_after_a_kill(
    slow: TierKind,
    (before, after): (u32, u32),
    configure: impl Fn(&Places, &mut Config) + Sync,
    pins: bool,
) -> Vec<u64> {
    let places = Places::new();
    let hangs = Arc::new(AtomicBool::new(true));
    let slowed = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let hangs = hangs.clone();
        Arc::new(Hooked::before(tier, move |call| {
            while call.kind == slow && call.op == Op::Put && hangs.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(100));
            }
            Ok(())
        }))
    };
    let run =
        |world: u32, steps: std::ops::RangeInclusive<u64>, end: &(dyn Fn(&Checkpointer) + Sync)| {
            let rank = |rank| {
                let config = places.config_of(rank, world);
                let mut config = Config { agent: None, slots: 5, keep_last: Some(1), ..config };
                configure(&places, &mut config);
                let ckpt = Checkpointer::open_wrapped(config, &slowed).unwrap();
                ckpt.begin(&Target::Newest.strict()).unwrap();
                for step in steps.clone() {
                    let loss = [("loss", step.abs_diff(4) as f64)];
                    Weights::of(step as f32).save(&ckpt, step, &loss, &[]).unwrap();
                    std::thread::sleep(Duration::from_secs(1));
                    if pins && step == 4 {
                        ckpt.pin(4, true).unwrap();
                    }
                }
                end(&ckpt);
                ckpt
            };
            std::thread::scope(|scope| {
                let ranks: Vec<_> = (0..world).map(|r| scope.spawn(move || rank(r))).collect();
                ranks.into_iter().map(|rank| rank.join().unwrap()).collect::<Vec<_>>()
            })
        };
    let killed = run(before, 1..=5, &|ckpt| assert!(ckpt.close(Duration::ZERO, true).unwrap()));
    hangs.store(false, Ordering::SeqCst);
    std::thread::sleep(Duration::from_secs(1)); // The threads that hung end.
    drop(killed);
    run(after, 6..=7, &close);
    let tier = if slow == TierKind::Disk { places.destination() } else { bucket_dir(&places) };
    sealed(&tier, Path::new("/nowhere"))
}

#[test]
fn step_to_keep_long_term_still_reaches_disk_or_bucket_after_a_kill_and_restart() {
    let Some(_time) = simulated_time() else { return };
    for tiers in ["disk", "disk and bucket", "bucket"] {
        for (why, ranks) in
            [("multiple", (1, 1)), ("best", (2, 2)), ("pinned", (2, 2)), ("multiple", (3, 2))]
        {
            let configure = |places: &Places, config: &mut Config| {
                let every = (why == "multiple").then_some(4);
                match tiers {
                    "disk" => config.keep_every = every,
                    _ => config.bucket = Some(Bucket { keep_every: every, ..bucket(places) }),
                }
                if let Some(bucket) = config.bucket.as_ref().filter(|_| tiers == "bucket") {
                    config.destination = Config::new(Path::new(&bucket.url)).unwrap().destination;
                }
                if why == "best" {
                    (config.keep_best, config.metric) = (Some(1), Some("loss".into()));
                    config.mode = Some(Mode::Min);
                }
            };
            let slow = if tiers == "disk" { TierKind::Disk } else { TierKind::Object };
            let steps = steps_after_a_kill(slow, ranks, configure, why == "pinned");
            assert_eq!(steps, [4, 7], "{tiers}, {why}, {ranks:?}");
        }
    }
}

#[test]
fn step_in_ram_reaches_its_tier_although_the_next_start_lacks_the_setting() {
    let Some(_time) = simulated_time() else { return };
    for (slow, ranks) in
        [(TierKind::Disk, (1, 2)), (TierKind::Disk, (2, 1)), (TierKind::Object, (2, 1))]
    {
        let configure = |places: &Places, config: &mut Config| {
            let keep_every = (config.savers.len() == ranks.0 as usize).then_some(4);
            if slow == TierKind::Disk {
                (config.keep_every, config.disk_every) = (keep_every, 7);
            } else {
                let bucket = Bucket { keep_every, every: 7, ..bucket(places) };
                config.destination = Config::new(Path::new(&bucket.url)).unwrap().destination;
                config.bucket = Some(bucket);
            }
        };
        assert_eq!(steps_after_a_kill(slow, ranks, configure, false), [4, 7], "{slow}, {ranks:?}");
    }
}

#[test]
fn resumed_step_to_keep_holds_its_slot_while_older_ones_are_written() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let hangs = Arc::new(AtomicBool::new(true));
    let slowed = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let hangs = hangs.clone();
        Arc::new(Hooked::before(tier, move |call| {
            let mut waits = call.kind == TierKind::Disk && call.op == Op::Put;
            while waits {
                std::thread::sleep(Duration::from_secs(1));
                waits = hangs.load(Ordering::SeqCst);
            }
            Ok(())
        }))
    };
    let run = |steps: std::ops::RangeInclusive<u64>, end: &(dyn Fn(&Checkpointer) + Sync)| {
        let rank = |rank| {
            let config = places.config_of(rank, 2);
            let config = Config { agent: None, slots: 4, keep_every: Some(1), ..config };
            let ckpt = Checkpointer::open_wrapped(config, &slowed).unwrap();
            ckpt.begin(&Target::Newest.strict()).unwrap();
            for step in steps.clone() {
                Weights::of(step as f32).save(&ckpt, step, &[], &[]).unwrap();
                std::thread::sleep(Duration::from_millis(200));
            }
            end(&ckpt);
            ckpt
        };
        std::thread::scope(|scope| {
            [0, 1].map(|r| scope.spawn(move || rank(r))).map(|rank| rank.join().unwrap())
        })
    };
    let killed = run(1..=4, &|ckpt| assert!(ckpt.close(Duration::ZERO, true).unwrap()));
    hangs.store(false, Ordering::SeqCst);
    std::thread::sleep(Duration::from_secs(5)); // The threads that hung end.
    drop(killed);
    run(5..=7, &close);
    assert_eq!(sealed(&places.destination(), Path::new("/nowhere")), [1, 2, 3, 4, 5, 6, 7]);
}

/// The bucket takes nothing until the job stops at step 9, which then goes first. The next start uploads the
/// rest. Each call to the tier `slow` takes `latency`, and `beside` runs before each seal in the bucket.
fn steps_after_a_stop(slow: TierKind, latency: Duration, beside: fn(&Path)) -> Vec<u64> {
    let places = Places::new();
    let hangs = Arc::new(AtomicBool::new(true));
    let slowed = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let hangs = hangs.clone();
        let dir = bucket_dir(&places);
        Arc::new(Hooked::before(tier, move |call| {
            let in_bucket = call.kind == TierKind::Object;
            while in_bucket && call.op == Op::Put && hangs.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(10));
            }
            if call.kind == slow {
                // A collection begins with this listing, so it sees the next upload half done.
                std::thread::sleep(if call.name.is_empty() { 15 * latency } else { latency });
            }
            if in_bucket && call.op == Op::Create && call.name.ends_with("CHECKPOINT.json") {
                std::thread::sleep(if call.kind == slow { 20 * latency } else { Duration::ZERO });
                beside(&dir);
            }
            Ok(())
        }))
    };
    for steps in [1..=9, 10..=11] {
        let bucket = Some(Bucket { keep_every: Some(2), ..bucket(&places) });
        let config = Config { agent: None, keep_last: Some(1), bucket, ..places.config_of(0, 1) };
        let ckpt = Checkpointer::open_wrapped(config, &slowed).unwrap();
        ckpt.begin(&Target::Newest.strict()).unwrap();
        for step in steps {
            assert_eq!(ckpt.stop_requested(step, 1, step == 9), step == 9);
            wait(&Weights::of(step as f32).save(&ckpt, step, &[], &[]).unwrap(), Level::Disk);
        }
        hangs.store(false, Ordering::SeqCst);
        close(&ckpt);
    }
    sealed(&bucket_dir(&places), Path::new("/nowhere"))
}

#[test]
fn kept_steps_that_a_stop_has_postponed_reach_the_bucket_at_any_latency() {
    let Some(_time) = simulated_time() else { return };
    for slow in [TierKind::Object, TierKind::Disk] {
        for latency in [1, 20, 50].map(Duration::from_millis) {
            let steps = steps_after_a_stop(slow, latency, |_| ());
            assert_eq!(steps, [2, 4, 6, 8, 10, 11], "{slow}, {latency:?}");
        }
    }
}

#[test]
fn gc_spares_the_uploads_of_an_earlier_start() {
    let Some(_time) = simulated_time() else { return };
    let steps = steps_after_a_stop(TierKind::Object, Duration::ZERO, |dir| {
        let url = format!("file://{}", dir.display());
        let reader = Reader::open(Path::new(&url), Some(Path::new("/nowhere"))).unwrap();
        let policy =
            Policy { keep_last: 9, every: 1, keep_every: None, keep_hours: None, abandoned: false };
        gc::collect(&reader, &gc::plan(&reader, &policy).unwrap(), Duration::ZERO).unwrap();
    });
    assert_eq!(steps, [2, 4, 6, 8, 10, 11]);
}

#[test]
fn startup_does_not_wait_for_a_hanging_bucket_to_list_pinned_checkpoints() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let config = || Config { bucket: Some(bucket(&places)), ..places.config_of(0, 1) };
    let first = Checkpointer::open(config()).unwrap();
    Weights::of(1.0).save(&first, 1, &[], &[]).unwrap();
    close(&first);
    let has_answered = Arc::new(AtomicBool::new(false));
    let slowed = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let has_answered = has_answered.clone();
        Arc::new(Hooked::before(tier, move |call| {
            if call.kind == TierKind::Object && call.name == "_pins" {
                std::thread::sleep(Duration::from_secs(60));
                has_answered.store(true, Ordering::SeqCst);
            }
            Ok(())
        }))
    };
    let second = Checkpointer::open_wrapped(config(), &slowed).unwrap();
    assert!(second.begin(&Target::Newest.strict()).unwrap().is_some());
    assert!(!has_answered.load(Ordering::SeqCst));
}

#[test]
fn pin_that_the_bucket_misses_in_an_outage_gets_there_from_the_disk() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let config = Config { bucket: Some(bucket(&places)), ..places.config_of(0, 1) };
    let is_away = Arc::new(AtomicBool::new(false));
    let failing = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
        let is_away = is_away.clone();
        Arc::new(Hooked::before(tier, move |call| {
            if call.kind == TierKind::Object && is_away.load(Ordering::SeqCst) {
                let kind = tierkeep::error::ErrorKind::Unavailable;
                return Err(tierkeep::Error::Shared { kind, message: "no answer".into() });
            }
            Ok(())
        }))
    };
    let ckpt = Checkpointer::open_wrapped(config, &failing).unwrap();
    for step in 1..=8 {
        wait(&Weights::of(1.0).save(&ckpt, step, &[], &[]).unwrap(), Level::Object);
        if step == 1 {
            is_away.store(true, Ordering::SeqCst);
            ckpt.pin(step, true).unwrap();
            is_away.store(false, Ordering::SeqCst);
        }
    }
    close(&ckpt);
    let in_bucket = Reader::open(Path::new(&bucket(&places).url), None).unwrap().steps().unwrap();
    assert!(in_bucket.iter().any(|info| info.key.step.0 == 1 && info.pinned), "{in_bucket:?}");
}
