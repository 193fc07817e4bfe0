//! Interleavings that once lost or sealed wrong bytes: each was proven against an earlier version.

use crate::common::time::simulated_time;
use crate::common::{
    gate::{Gate, broken},
    *,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tierkeep::{
    Fallback, Named, Target,
    catalog::{
        availability::{Availability, look},
        commit::TierListing,
        resume_point::ResumeRequest,
        survey::survey,
    },
    checkpointer::{Checkpointer, SaveRequest},
    error::Hint,
    format::manifest::Meta,
    ids::*,
    persist::save::Level,
    restore::reader::Reader,
    testing::hooked::{Hooked, Op},
    tier::TierKind,
};

/// How often a test repeats a race between real threads. `make test-long` raises the number.
fn race_trials() -> u64 {
    trials::number("TIERKEEP_TEST_RACE_TRIALS").unwrap_or(6)
}

#[test]
fn ram_buffer_is_not_reused_while_its_save_is_still_finishing() {
    let mut bad_total = vec![];
    for _ in 0..race_trials() {
        let p = Places::new();
        let c = p.open();
        resume(&c, &SIZES).unwrap();
        let mut saves = vec![];
        let models: Vec<Model> = (1..=8).map(|s| Model::at(0, &SIZES, s)).collect();
        for (i, m) in models.iter().enumerate() {
            saves.push(overlap_save(m, &c, i as u64 + 1));
        }
        for s in &saves {
            // A save may be skipped, which is an error, but it must not stay pending.
            let outcome = s.poll(Level::Ram, false, Duration::from_secs(30));
            assert!(!matches!(outcome, Ok(false)), "step {} is lost: {:#?}", s.step(), events(&c));
        }
        c.close(Duration::from_secs(5), true).unwrap();
        bad_total.extend(verify_all(&p));
    }
    assert!(bad_total.is_empty(), "{bad_total:#?}");
}

#[test]
fn close_does_not_lose_a_save_that_is_still_finishing() {
    let mut bad = 0;
    let mut errs = vec![];
    for _ in 0..race_trials() {
        let p = Places::new();
        let c = p.open();
        resume(&c, &SIZES).unwrap();
        train(&c, &SIZES, [1]);
        let m = Model::at(0, &SIZES, 2);
        let s = overlap_save(&m, &c, 2);
        close(&c);
        std::thread::sleep(Duration::from_millis(50));
        let disk = s.poll(Level::Disk, false, Duration::ZERO);
        drop(c);
        let c = p.open();
        let got = resume(&c, &SIZES).unwrap();
        if got != 2 {
            bad += 1;
            errs.push(format!("{disk:?}"));
        }
    }
    println!("lost last step in {bad} clean closes; wait(disk) said {errs:?}");
    assert_eq!(bad, 0);
}

#[test]
fn ram_buffer_released_after_an_error_is_not_written_to_disk() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let gate = Gate::default();
    let mut cfg = p.config();
    cfg.disk_every = 2;
    let c = Checkpointer::open_wrapped(cfg, &|t| gate.around(t)).unwrap();
    resume(&c, &SMALL).unwrap();
    gate.dead.store(true, Ordering::SeqCst);
    let m = Model::at(0, &SMALL, 2);
    let s2 = m.save(&c, 2).unwrap();
    std::thread::sleep(Duration::from_millis(100));
    Model::at(0, &SMALL, 3).save(&c, 3).unwrap();
    Model::at(0, &SMALL, 5).save(&c, 5).unwrap();
    gate.dead.store(false, Ordering::SeqCst);
    println!("wait(disk) of 2: {:?}", s2.poll(Level::Disk, false, Duration::from_secs(5)));
    println!("{:?}", events(&c));
    c.close(Duration::ZERO, true).unwrap();
    let bad = verify_all(&p);
    println!("{bad:#?}");
    assert!(bad.is_empty());
}

#[test]
fn ram_buffer_reused_by_a_newer_save_is_not_written_as_the_old_step() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let gate = Gate::default();
    gate.slow.store(true, Ordering::SeqCst);
    let mut cfg = p.config();
    cfg.disk_every = 2;
    cfg.slots = 3;
    let c = Checkpointer::open_wrapped(cfg, &|t| gate.around(t)).unwrap();
    resume(&c, &SMALL).unwrap();
    let mut keep = vec![];
    for step in [2, 3, 4, 5, 7] {
        let m = Model::at(0, &SMALL, step);
        keep.push(m.save(&c, step).unwrap());
        std::thread::sleep(Duration::from_millis(50));
    }
    gate.slow.store(false, Ordering::SeqCst);
    println!("wait(disk) of 4: {:?}", keep[2].poll(Level::Disk, false, Duration::from_secs(5)));
    c.close(Duration::ZERO, true).unwrap();
    let bad = verify_all(&p);
    println!("{bad:#?}");
    assert!(bad.is_empty());
}

#[test]
fn nan_metric_is_stored_like_any_other_value() {
    let p = Places::new();
    let c = p.open();
    resume(&c, &SMALL).unwrap();
    let m = Model::at(0, &SMALL, 1);
    let mut meta = Meta::default();
    meta.metrics.insert("loss".into(), f64::NAN);
    let r = SaveRequest {
        step: 1,
        state: m.state(1),
        meta,
        bring: None,
        overlap: false,
        skip_if_busy: false,
        keep_alive: Box::new(()),
        interrupted: None,
    };
    // SAFETY: the model outlives the call.
    let s = unsafe { c.save(r) }.unwrap();
    println!(
        "ram {:?} disk {:?} events {:?}",
        s.poll(Level::Ram, false, Duration::from_secs(1)),
        s.poll(Level::Disk, false, Duration::from_secs(2)),
        events(&c)
    );
    c.close(Duration::ZERO, true).unwrap();
    drop(c);
    let c = p.open();
    assert_eq!(resume(&c, &SMALL).unwrap(), 1);
}

#[test]
fn repairing_a_manifest_in_ram_leaves_the_tensor_data_intact() {
    let p = Places::new();
    let c = p.open();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, 1..=2);
    c.close(Duration::ZERO, true).unwrap();
    drop(c);
    let man = files(p.ram())
        .into_iter()
        .find(|f| {
            f.to_string_lossy().contains(&format!("{:020}", 2))
                && f.to_string_lossy().ends_with(".json")
        })
        .unwrap();
    flip(&p.ram().join(man), 400 * 8);
    let mut cfg = p.config();
    cfg.disk_every = 1000;
    let c = Checkpointer::open(cfg.clone()).unwrap();
    assert_eq!(resume(&c, &SMALL).unwrap(), 2);
    println!("{:#?}", events(&c));
    for step in 3..=6 {
        let s = Model::at(0, &SMALL, step).save(&c, step).unwrap();
        wait(&s, Level::Ram);
    }
    c.close(Duration::ZERO, true).unwrap();
    drop(c);
    println!("{:#?}", verify_all(&p));
    let c = Checkpointer::open(cfg.clone()).unwrap();
    println!("first restart: {:?}", resume(&c, &SMALL));
    drop(c);
    let c = Checkpointer::open(cfg).unwrap();
    let got = resume(&c, &SMALL);
    println!("second restart: {got:?}");
    assert_eq!(got.unwrap(), 6);
}

#[test]
fn failed_startup_loses_no_checkpoint() {
    let p = Places::new();
    let mut cfg = p.config();
    cfg.disk_every = 1000;
    let c = Checkpointer::open(cfg.clone()).unwrap();
    resume(&c, &SMALL).unwrap();
    for step in 1..=2 {
        let s = Model::at(0, &SMALL, step).save(&c, step).unwrap();
        wait(&s, Level::Ram);
    }
    println!("before {:#?}", files(p.ram()));
    println!("{:?}", c.begin(&Target::Step(Named::step(99)).strict()).err());
    println!("again: {:?}", resume(&c, &SMALL));
    println!("after {:#?}", files(p.ram()));
    for step in 3..=5 {
        let s = Model::at(0, &SMALL, step).save(&c, step).unwrap();
        println!("save {step}: {:?}", s.poll(Level::Ram, false, Duration::from_secs(1)));
    }
    println!("{:?}", events(&c));
    std::mem::forget(c);
    let reader = Reader::open(&p.destination(), Some(p.ram())).unwrap();
    println!("{:?}", reader.choose(&ResumeRequest::default()).map(|x| x.0));
    assert!(reader.choose(&ResumeRequest::default()).unwrap().0.step.0 >= 2);
}

#[test]
fn preallocating_before_a_restore_keeps_the_checkpoint_in_ram() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let mut cfg = p.config();
    cfg.disk_every = 1000;
    let c = Checkpointer::open(cfg.clone()).unwrap();
    resume(&c, &SMALL).unwrap();
    for step in 1..=2 {
        let s = Model::at(0, &SMALL, step).save(&c, step).unwrap();
        wait(&s, Level::Ram);
    }
    c.close(Duration::ZERO, true).unwrap();
    drop(c);
    let c = Checkpointer::open(cfg.clone()).unwrap();
    c.prepare(&Model::new(0, &SMALL).state(0).tensors).unwrap();
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(resume(&c, &SMALL).unwrap(), 2);
    for step in 3..=5 {
        wait(&Model::at(0, &SMALL, step).save(&c, step).unwrap(), Level::Ram);
    }
    std::mem::forget(c);
    let reader = Reader::open(&p.destination(), Some(p.ram())).unwrap();
    assert_eq!(reader.choose(&ResumeRequest::default()).unwrap().0.step, Step(5));
}

#[test]
fn preallocating_before_the_first_save_is_allowed() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let c = p.open();
    c.prepare(&Model::new(0, &SMALL).state(0).tensors).unwrap();
    std::thread::sleep(Duration::from_millis(200));
    for step in 1..=3 {
        wait(&Model::at(0, &SMALL, step).save(&c, step).unwrap(), Level::Ram);
    }
    let e = events(&c);
    println!("{e:?}");
    assert!(e.is_empty());
}

#[test]
fn saves_continue_after_rank_0_resumed_from_disk_and_other_ranks_from_ram() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let mk = |r| {
        let mut c = p.config_of(r, 2);
        c.disk_every = 10;
        c.slot_wait = Duration::from_secs(2);
        c.stragglers_wait = Duration::from_millis(300);
        Checkpointer::open(c).unwrap()
    };
    let two = [mk(0), mk(1)];
    for c in &two {
        resume(c, &SMALL).unwrap();
    }
    let mut s = vec![];
    for (r, c) in (0..).zip(&two) {
        s.push(Model::at(r, &SMALL, 10).save(c, 10).unwrap());
    }
    for x in &s {
        wait(x, Level::Disk);
    }
    two[1].close(Duration::ZERO, true).unwrap(); // rank 1 left by an exception or was killed
    close(&two[0]); // rank 0 ended cleanly: its memory went back
    drop(two);
    let two = [mk(0), mk(1)];
    for c in &two {
        assert_eq!(resume(c, &SMALL).unwrap(), 10);
    }
    let mut bad = vec![];
    for step in 11..=24 {
        let mut s = vec![];
        for (r, c) in (0..).zip(&two) {
            s.push(Model::at(r, &SMALL, step).save(c, step).unwrap());
        }
        for (r, x) in s.iter().enumerate() {
            let got = x.poll(Level::Ram, false, Duration::from_millis(500));
            if !matches!(got, Ok(true)) {
                bad.push(format!("step {step} rank {r} {got:?}"));
            }
        }
        if bad.len() > 12 {
            break;
        }
    }
    println!("{bad:#?}");
    assert!(bad.is_empty());
}

#[test]
fn shrunken_ram_buffer_grows_again_within_the_budget() {
    let p = Places::new();
    let mut cfg = p.alone();
    cfg.ram_bytes_max = Some(2_200_000);
    cfg.disk_every = 1000;
    let c = Checkpointer::open(cfg).unwrap();
    resume(&c, &[1_000_000]).unwrap();
    let go = |sizes: &[usize], step| {
        let s = Model::at(0, sizes, step).save(&c, step).unwrap();
        s.poll(Level::Ram, false, Duration::from_secs(1)).map_err(|e| e.to_string())
    };
    for step in 1..=2 {
        go(&[1_000_000], step).unwrap();
    }
    for step in 3..=4 {
        go(&[10], step).unwrap();
    }
    // another job takes what is free
    std::fs::write(p.ram().join("other"), vec![1; 2_000_000]).unwrap();
    println!("{:?}", go(&[1_000_000], 5));
    println!("{:?}", go(&[1_000_000], 6));
    let used: u64 =
        files(p.ram()).iter().map(|f| p.ram().join(f).symlink_metadata().unwrap().len()).sum();
    println!("used {used} of 2200000");
    assert!(used <= 2_200_000);
}

#[test]
fn resumed_shard_is_verified_before_it_is_committed() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let mut cfg = p.config();
    cfg.keep_last = Some(1);
    cfg.disk_every = 2;
    let c = Checkpointer::open(cfg.clone()).unwrap();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, [2]);
    let s = Model::at(0, &SMALL, 3).save(&c, 3).unwrap();
    wait(&s, Level::Ram);
    // make slot of 2 go too
    let s = Model::at(0, &SMALL, 5).save(&c, 5).unwrap();
    wait(&s, Level::Ram);
    c.close(Duration::ZERO, true).unwrap();
    drop(c);
    for f in files(p.ram()) {
        let t = f.to_string_lossy().into_owned();
        if t.ends_with(".safetensors") {
            flip(&p.ram().join(f), 20_000 * 8);
        }
    }
    for i in 0..3 {
        let c = Checkpointer::open(cfg.clone()).unwrap();
        // Nobody reads it: it is on its way to disk at once.
        drop(c.begin(&Target::Newest.strict()));
        std::thread::sleep(Duration::from_millis(300));
        c.close(Duration::ZERO, true).unwrap();
        drop(c);
        let c = Checkpointer::open(cfg.clone()).unwrap();
        let r = c.begin(&Target::Newest.strict()).map(|f| {
            f.map(|f| {
                let mut m = Model::new(0, &SMALL);
                (f.step(), m.read(&f).map(|_| ()).map_err(|e| e.to_string()))
            })
        });
        println!("restart {i}: {r:?}");
        c.close(Duration::ZERO, true).unwrap();
    }
    println!(
        "{:?}",
        files(&p.destination())
            .iter()
            .filter(|f| f.to_string_lossy().contains("CHECKPOINT"))
            .collect::<Vec<_>>()
    );
    let c = Checkpointer::open(cfg.clone()).unwrap();
    assert_eq!(resume(&c, &SMALL).unwrap(), 2);
}

#[test]
fn step_resumed_from_ram_is_written_to_disk_after_the_restore() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let mut cfg = p.config();
    cfg.disk_every = 2;
    let c = Checkpointer::open(cfg.clone()).unwrap();
    resume(&c, &SMALL).unwrap();
    wait(&Model::at(0, &SMALL, 3).save(&c, 3).unwrap(), Level::Ram);
    c.close(Duration::ZERO, true).unwrap();
    drop(c);
    let c = Checkpointer::open(cfg).unwrap();
    let found = c.begin(&Target::Newest.strict()).unwrap().unwrap();
    let on_disk = || {
        let all = files(&p.destination());
        all.iter().any(|f| f.to_string_lossy().ends_with("CHECKPOINT.json"))
    };
    std::thread::sleep(Duration::from_millis(300));
    assert!(!on_disk(), "it went beside the reading");
    read_all(&found, &SMALL).unwrap();
    let end = std::time::Instant::now() + Duration::from_secs(30);
    while !on_disk() {
        assert!(std::time::Instant::now() < end, "it stays in RAM");
        std::thread::sleep(Duration::from_millis(10));
    }
    close(&c);
}

#[test]
fn ranks_wait_at_startup_until_rank_0_has_finished_registering_the_job() {
    let p = Places::new();
    let gate = Gate::default();
    gate.no_claims.store(true, Ordering::SeqCst);
    let leader = Checkpointer::open_wrapped(p.config_of(0, 2), &|t| gate.around(t)).unwrap();
    let follower = Checkpointer::open(p.config_of(1, 2)).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| leader.begin(&Target::Newest.strict()).map(drop).unwrap());
        scope.spawn(|| sender.send(follower.begin(&Target::Newest.strict()).map(drop)).unwrap());
        let records = p.destination().join("attempts");
        while !records.join("00000001.json").exists() {
            std::thread::yield_now();
        }
        // The record is there and rank 0 has not said that it stands.
        assert!(receiver.recv_timeout(Duration::from_millis(200)).is_err(), "followed too early");
        gate.no_claims.store(false, Ordering::SeqCst);
        receiver.recv().unwrap().unwrap();
    });
}

#[test]
fn call_blocked_in_another_thread_fails_when_the_checkpointer_closes() {
    let p = Places::new();
    // A leader that never begins; the follower would wait for a minute.
    let _leader = Checkpointer::open(p.config_of(0, 2)).unwrap();
    let mut config = p.config_of(1, 2);
    config.attempt_wait = Duration::from_secs(60);
    let follower = Checkpointer::open(config).unwrap();
    let left_behind = follower.clone();
    let call = std::thread::spawn(move || left_behind.begin(&Target::Newest.strict()).map(drop));
    assert!(follower.close(Duration::from_secs(5), true).unwrap());
    let error = call.join().unwrap().unwrap_err();
    assert!(error.to_string().contains("closed"), "{error}");
}

#[test]
fn no_ram_files_are_created_after_close() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    for _ in 0..5 {
        let c = Checkpointer::open(p.alone()).unwrap();
        let huge = Model::new(0, &[200 << 20]);
        c.prepare(&huge.state(0).tensors).unwrap();
        c.close(Duration::ZERO, true).unwrap();
        drop(c);
        p.wipe_ram();
        std::thread::sleep(Duration::from_millis(50));
        let there = std::fs::read_dir(p.ram()).unwrap().flatten();
        let dirs: Vec<_> = there.map(|e| e.path()).filter(|path| path.is_dir()).collect();
        assert!(dirs.is_empty(), "{dirs:?}");
    }
}

#[test]
fn resuming_from_an_older_step_requires_a_rollback() {
    let p = Places::new();
    let c = p.open();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, 1..=2);
    close(&c);
    drop(c);
    let c = p.open();
    let error = c.begin(&Target::Step(Named::step(1)).strict()).unwrap_err();
    assert_eq!(error.hint(), Some(Hint::Rollback), "{error}");
    assert!(c.attempt().is_none(), "nothing was begun");
    let newest = c.begin(&Target::Step(Named::step(2)).strict()).unwrap().unwrap();
    assert_eq!(newest.step(), Step(2));
    let back = Target::Rollback(Named::step(1)).strict();
    assert_eq!(c.begin(&back).unwrap().unwrap().step(), Step(1));
}

#[test]
fn rank_joins_a_rollback_that_rank_0_started_first() {
    let p = Places::new();
    let two = [0, 1].map(|rank| Checkpointer::open(p.config_of(rank, 2)).unwrap());
    for c in &two {
        resume(c, &SMALL).unwrap();
    }
    for step in 1..=2 {
        let saves: Vec<_> = (0..)
            .zip(&two)
            .map(|(rank, c)| Model::at(rank, &SMALL, step).save(c, step).unwrap())
            .collect();
        saves.iter().for_each(|s| wait(s, Level::Disk));
    }
    let back = Target::Rollback(Named::step(1)).strict();
    two[0].begin(&back).unwrap();
    let late = Model::at(1, &SMALL, 3).save(&two[1], 3).unwrap();
    let error = late.poll(Level::Ram, false, Duration::from_secs(10)).unwrap_err();
    assert!(error.to_string().contains("attempt 2"), "{error}");
    assert_eq!(two[1].begin(&back).unwrap().unwrap().step(), Step(1));
    assert_eq!(two[1].attempt(), two[0].attempt());
}

#[test]
fn resume_skips_unreachable_storage_only_if_the_user_allows_an_older_step() {
    let p = Places::new();
    let c = Checkpointer::open(p.alone()).unwrap();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, 1..=2);
    drop(c);
    let silent = Arc::new(AtomicBool::new(false));
    let switch = silent.clone();
    let c = Checkpointer::open_wrapped(p.config(), &move |tier| {
        let silent = switch.clone();
        Arc::new(Hooked::before(tier, move |call| {
            let fails = call.kind == TierKind::Ram && silent.load(Ordering::SeqCst);
            if fails { Err(broken("ram is away")) } else { Ok(()) }
        }))
    })
    .unwrap();
    silent.store(true, Ordering::SeqCst);
    let error = c.begin(&Target::Newest.strict()).unwrap_err();
    assert_eq!(error.hint(), Some(Hint::AcceptOlder), "{error}");
    let found = c.begin(&Target::Newest.with(Fallback::AnyStep)).unwrap().unwrap();
    assert_eq!(found.step(), Step(2));
    let mut model = Model::new(0, &SMALL);
    model.read(&found).unwrap();
    assert!(model.is_at(2));
    let logged = events(&c);
    assert!(logged.iter().any(|e| e.starts_with("tier_silent")), "{logged:?}");
}

/// A rank that closes takes its shard out of RAM once it is on disk: whoever has listed the disk before
/// that, and reads RAM after it, found it neither here nor there.
#[test]
fn shard_moving_from_ram_to_disk_during_a_listing_counts_as_complete() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SIZES).unwrap();
    let model = Model::at(0, &SIZES, 1);
    wait(&model.save(&ckpt, 1).unwrap(), Level::Disk);
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let tiers = reader.tiers();
    let mut found = survey(&tiers).unwrap().remove(0);
    let on_disk = tiers.iter().position(|tier| tier.kind() == TierKind::Disk).unwrap();
    found.listings[on_disk] = TierListing::default(); // As it was before the disk had it.
    close(&ckpt);
    drop(ckpt);
    places.wipe_ram();
    let is_complete =
        |found| matches!(look(&tiers, found, None).unwrap().reach, Availability::Complete(_));
    assert!(is_complete(&found));
    tierkeep::testing::folders::remove(places.destination().join(found.key.dir())).unwrap();
    assert!(!is_complete(&found), "it is nowhere");
}

/// A save reuses the slot, or retention deletes the step, after `tierkeep ls` has listed the tiers.
#[test]
fn copy_that_goes_during_a_listing_is_not_called_damaged() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SIZES).unwrap();
    train(&ckpt, &SIZES, [1]);
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let tiers = reader.tiers();
    let found = survey(&tiers).unwrap().remove(0);
    close(&ckpt);
    drop(ckpt);
    places.wipe_ram();
    let shard = look(&tiers, &found, None).unwrap().shards.remove(0);
    assert_eq!(shard.good, [TierKind::Disk]);
    assert!(shard.bad.is_empty(), "{:?}", shard.bad);
}

#[test]
fn step_that_is_deleted_before_its_seal_holds_up_no_later_step() {
    let places = Places::new();
    let folder = places.destination().join(format!("{:020}", 2));
    let ckpt = Checkpointer::open_wrapped(places.alone(), &move |tier| {
        let folder = folder.clone();
        Arc::new(Hooked::after(tier, move |call| {
            let is_published = call.op == Op::Create && call.name.contains("/rank-");
            if call.kind == TierKind::Disk && is_published && folder.exists() {
                tierkeep::testing::folders::remove(&folder).unwrap();
            }
            Ok(())
        }))
    })
    .unwrap();
    resume(&ckpt, &SMALL).unwrap();
    train(&ckpt, &SMALL, [1]);
    let save = Model::at(0, &SMALL, 2).save(&ckpt, 2).unwrap();
    let error = save.poll(Level::Disk, false, Duration::from_secs(10)).unwrap_err();
    assert!(error.to_string().contains("was deleted"), "{error}");
    train(&ckpt, &SMALL, [3]);
}
