//! Ranks, handles and disks at odds: followers and leaders, take-overs, forks, disks that hang.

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
    Error, ErrorKind, Named, Target,
    catalog::survey::survey,
    checkpointer::{Checkpointer, SaveRequest},
    persist::save::Level,
    restore::reader::Reader,
    testing::hooked::{Call, Hooked, Op},
    tier::{disk::DiskTier, *},
};

#[test]
fn wait_for_disk_succeeds_on_every_rank_for_each_committed_step() {
    let p = Places::new();
    let mk = |r| {
        let mut c = p.config_of(r, 2);
        c.slots = 3;
        c.keep_last = Some(100);
        Checkpointer::open(c).unwrap()
    };
    let two = [mk(0), mk(1)];
    for c in &two {
        resume(c, &SMALL).unwrap();
    }
    let mut saves = vec![];
    for step in 1..=200 {
        for (r, c) in (0..).zip(&two) {
            let m = Model::at(r, &SMALL, step);
            saves.push((step, r, m.save(c, step).unwrap()));
        }
    }
    for c in &two {
        close(c);
    }
    let reader = Reader::open(&p.destination(), Some(p.ram())).unwrap();
    let sealed: Vec<u64> =
        reader.steps().unwrap().iter().filter(|s| s.sealed).map(|s| s.key.step.0).collect();
    let mut wrong = vec![];
    for (step, r, s) in &saves {
        if sealed.contains(step) {
            match s.poll(Level::Disk, false, Duration::ZERO) {
                Ok(true) => {}
                other => wrong.push(format!("step {step} rank {r} sealed, wait says {other:?}")),
            }
        }
    }
    let g: Vec<_> = two.iter().flat_map(events).collect();
    println!(
        "sealed {} wrong {} {:#?} events {:#?}",
        sealed.len(),
        wrong.len(),
        &wrong[..wrong.len().min(5)],
        &g[..g.len().min(6)]
    );
    assert!(wrong.is_empty());
}

#[test]
fn forked_child_does_not_unmap_checkpoint_memory() {
    let p = Places::new();
    let c = p.open();
    resume(&c, &SIZES).unwrap();
    train(&c, &SIZES, 1..=3);
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let rs: Vec<(usize, usize)> = maps
        .lines()
        .filter(|l| l.contains("tierkeep-test-"))
        .map(|l| {
            let (a, b) = l.split(' ').next().unwrap().split_once('-').unwrap();
            (usize::from_str_radix(a, 16).unwrap(), usize::from_str_radix(b, 16).unwrap())
        })
        .collect();
    // SAFETY: the child only drops its copies and ends, without the runtime's help.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        // SAFETY: plain system calls with valid arguments.
        unsafe {
            for (a, b) in &rs {
                let m = libc::mmap(
                    *a as *mut _,
                    b - a,
                    libc::PROT_READ | libc::PROT_WRITE,
                    libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE,
                    -1,
                    0,
                );
                if m as usize != *a {
                    libc::_exit(3);
                }
                *(m as *mut u8) = 7;
            }
            drop(c);
            for (a, _) in &rs {
                let v = std::ptr::read_volatile(*a as *const u8);
                if v != 7 {
                    libc::_exit(4);
                }
            }
            libc::_exit(0);
        }
    }
    let mut st = 0;
    // SAFETY: `st` outlives the call.
    unsafe { libc::waitpid(pid, &mut st, 0) };
    println!("child status {st:#x} (0xb = SIGSEGV)");
    assert_eq!(st, 0);
}

#[test]
fn immediate_close_does_not_wait_for_a_stuck_disk() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let gate = Gate::default();
    gate.slow.store(true, Ordering::SeqCst);
    let c = Checkpointer::open_wrapped(p.config(), &|t| gate.around(t)).unwrap();
    resume(&c, &SMALL).unwrap();
    Model::at(0, &SMALL, 1).save(&c, 1).unwrap();
    std::thread::sleep(Duration::from_millis(100));
    let done = Arc::new(AtomicBool::new(false));
    let d2 = done.clone();
    let c2 = c.clone();
    std::thread::spawn(move || {
        let _ = c2.close(Duration::ZERO, true);
        d2.store(true, Ordering::SeqCst);
    });
    std::thread::sleep(Duration::from_secs(3));
    let ok = done.load(Ordering::SeqCst);
    gate.slow.store(false, Ordering::SeqCst);
    std::thread::sleep(Duration::from_millis(300));
    assert!(ok, "close(0 s, now) did not return in 3 s");
}

fn run7(ms0: u64, ms1: u64, pub1: u64) {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let mk = |r: u32, ms: u64, pb: u64| {
        let mut c = p.config_of(r, 2);
        c.keep_last = Some(100);
        let slow = move |call: Call<'_>| {
            let manifest = call.name.ends_with(".json") && call.name.contains("rank-");
            let pause = match (call.kind, call.op) {
                (TierKind::Disk, Op::Put) => ms,
                (TierKind::Ram, Op::Create) if manifest => pb,
                _ => 0,
            };
            std::thread::sleep(Duration::from_millis(pause));
            Ok(())
        };
        Checkpointer::open_wrapped(c, &move |t| Arc::new(Hooked::after(t, slow))).unwrap()
    };
    let two = [mk(0, ms0, 0), mk(1, ms1, pub1)];
    for c in &two {
        resume(c, &SMALL).unwrap();
    }
    let mut saves = vec![];
    for step in 1..=40 {
        for (r, c) in (0..).zip(&two) {
            let m = Model::at(r, &SMALL, step);
            saves.push((step, r, m.save(c, step).unwrap()));
        }
    }
    for c in &two {
        close(c);
    }
    let reader = Reader::open(&p.destination(), Some(p.ram())).unwrap();
    let sealed: Vec<u64> =
        reader.steps().unwrap().iter().filter(|s| s.sealed).map(|s| s.key.step.0).collect();
    let mut wrong = vec![];
    for (step, r, s) in &saves {
        if sealed.contains(step) {
            match s.poll(Level::Disk, false, Duration::ZERO) {
                Ok(true) => {}
                other => wrong.push(format!("step {step} rank {r} sealed, wait says {other:?}")),
            }
        }
    }
    let g: Vec<_> = two.iter().flat_map(events).collect();
    println!(
        "sealed {sealed:?} wrong {} {:#?} events {} {:#?}",
        wrong.len(),
        &wrong[..wrong.len().min(3)],
        g.len(),
        &g[..g.len().min(4)]
    );
    assert!(wrong.is_empty() && g.is_empty());
}
#[test]
fn wait_for_disk_succeeds_on_every_rank_even_if_rank_0_is_slower() {
    run7(30, 0, 0);
}
#[test]
fn rank_does_not_miss_a_disk_write_that_is_requested_right_after_its_save() {
    run7(0, 0, 40);
}

#[test]
fn replaced_checkpointer_stops_before_its_buffers_are_reused() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let gate = Gate::default();
    gate.slow.store(true, Ordering::SeqCst);
    let c = Checkpointer::open_wrapped(p.config(), &|t| gate.around(t)).unwrap();
    resume(&c, &SMALL).unwrap();
    Model::at(0, &SMALL, 1).save(&c, 1).unwrap();
    std::thread::sleep(Duration::from_millis(100)); // step 1 on its way to disk
    let s2 = Model::at(0, &SMALL, 2).save(&c, 2).unwrap();
    wait(&s2, Level::Ram);
    let mut cfg = p.alone();
    cfg.disk_every = 1000;
    let b = Checkpointer::open(cfg).unwrap();
    println!("second resumes {:?}", resume(&b, &SMALL));
    let taken_over = s2.poll(Level::Disk, false, Duration::from_secs(20)).unwrap_err();
    assert_eq!(taken_over.kind(), ErrorKind::Fenced, "{taken_over}");
    let s3 = Model::at(0, &SMALL, 3).save(&b, 3).unwrap();
    wait(&s3, Level::Ram);
    gate.slow.store(false, Ordering::SeqCst);
    std::thread::sleep(Duration::from_millis(300));
    println!("{:?}", events(&c));
    b.close(Duration::ZERO, true).unwrap();
    let bad = verify_all(&p);
    println!("{bad:#?}");
    assert!(bad.is_empty());
}

/// The new attempt carries it on: nothing failed.
#[test]
fn write_cancelled_by_a_restart_is_not_counted_as_a_failed_save() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let gate = Gate::default();
    gate.slow.store(true, Ordering::SeqCst);
    let c = Checkpointer::open_wrapped(p.config(), &|t| gate.around(t)).unwrap();
    resume(&c, &SMALL).unwrap();
    wait(&Model::at(0, &SMALL, 1).save(&c, 1).unwrap(), Level::Ram);
    std::thread::sleep(Duration::from_millis(100)); // Step 1 is on its way to disk.
    let opens = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(300));
        gate.slow.store(false, Ordering::SeqCst);
    });
    c.begin(&Target::Rollback(Named::step(1)).strict()).unwrap();
    opens.join().unwrap();
    wait(&Model::at(0, &SMALL, 2).save(&c, 2).unwrap(), Level::Disk);
    let logged = events(&c);
    let count = |kind: &str| logged.iter().filter(|t| t.starts_with(kind)).count();
    assert_eq!((count("in_ram_only"), count("disk_failed")), (1, 0), "{logged:?}");
    assert_eq!(c.event_log().counters.saves_failed.load(Ordering::Relaxed), 0);
}

#[test]
fn files_of_an_abandoned_save_are_removed_from_disk() {
    let p = Places::new();
    let full = |call: Call<'_>| match (call.kind, call.op) {
        (TierKind::Disk, Op::Put) => {
            Err(Error::Io { what: "write".into(), source: std::io::Error::from_raw_os_error(28) })
        }
        _ => Ok(()),
    };
    let a = Checkpointer::open(p.config_of(0, 2)).unwrap();
    let b = Checkpointer::open_wrapped(p.config_of(1, 2), &|t| Arc::new(Hooked::before(t, full)))
        .unwrap();
    for c in [&a, &b] {
        resume(c, &SMALL).unwrap();
    }
    for step in 1..=20 {
        let s: Vec<_> = (0..)
            .zip([&a, &b])
            .map(|(r, c)| Model::at(r, &SMALL, step).save(c, step).unwrap())
            .collect();
        for x in s {
            let _ = x.poll(Level::Disk, false, Duration::from_secs(2));
        }
    }
    let n = files(&p.destination())
        .iter()
        .filter(|f| {
            f.to_string_lossy().contains("rank-000000-")
                && f.to_string_lossy().ends_with(".safetensors")
        })
        .count();
    println!("{n} payloads of rank 0 of given-up steps lie on the full disk");
    assert!(n <= 3);
}

#[test]
fn step_saved_by_only_some_ranks_fails_and_the_missing_rank_is_logged() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let two: Vec<Checkpointer> = (0..2)
        .map(|r| {
            let mut c = p.config_of(r, 2);
            c.stragglers_wait = Duration::from_millis(200);
            c.slots = 3;
            Checkpointer::open(c).unwrap()
        })
        .collect();
    for c in &two {
        resume(c, &SMALL).unwrap();
    }
    for (r, c) in (0..).zip(&two) {
        wait(&Model::at(r, &SMALL, 1).save(c, 1).unwrap(), Level::Staged);
    }
    std::thread::sleep(Duration::from_millis(100));
    let lone = Model::at(0, &SMALL, 2).save(&two[0], 2).unwrap(); // rank 1 never saves 2
    // rank 0 has its slots: 1 newest, 2 incomplete. 3 waits for the straggler rule
    let s3: Vec<_> = [(1, &two[1]), (0, &two[0])]
        .into_iter()
        .map(|(r, c)| Model::at(r, &SMALL, 3).save(c, 3).unwrap())
        .collect();
    for s in &s3 {
        wait(s, Level::Disk);
    }
    let error = lone.poll(Level::Ram, false, Duration::from_secs(5)).unwrap_err();
    assert!(error.to_string().contains("step 2"), "{error}");
    let logged = events(&two[0]);
    assert!(
        logged.iter().any(|e| e.starts_with("incomplete") && e.contains("rank 1")),
        "{logged:?}"
    );
}

#[test]
fn step_reaches_disk_even_if_all_ranks_are_slow() {
    run7(30, 0, 60);
}
#[test]
fn unreachable_storage_does_not_mark_a_checkpoint_as_corrupt() {
    let p = Places::new();
    let c = p.open();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, 1..=2);
    close(&c);
    drop(c);
    let f = Arc::new(AtomicBool::new(false));
    let eio = f.clone();
    let c = Checkpointer::open_wrapped(p.config(), &move |t| {
        let eio = eio.clone();
        Arc::new(Hooked::before(t, move |call| {
            let payload = call.op == Op::Open && call.name.ends_with("safetensors");
            if payload && eio.load(Ordering::SeqCst) {
                Err(broken("too many files"))
            } else {
                Ok(())
            }
        }))
    })
    .unwrap();
    let found = c.begin(&Target::Newest.strict()).unwrap().unwrap();
    f.store(true, Ordering::SeqCst);
    let mut m = Model::new(0, &SMALL);
    println!("{:?}", m.read(&found).map(|_| ()).map_err(|e| e.to_string()));
    drop(c);
    assert_eq!(resume(&p.open(), &SMALL).unwrap(), 2);
}

/// Two ranks, and a switch that makes saves of the second fail.
fn one_whose_ram_may_be_full(p: &Places) -> (Checkpointer, Checkpointer, Arc<AtomicBool>) {
    let full = Arc::new(AtomicBool::new(false));
    let switch = full.clone();
    let well = Checkpointer::open(p.config_of(0, 2)).unwrap();
    let ill = Checkpointer::open_wrapped(p.config_of(1, 2), &move |tier| {
        let full = switch.clone();
        Arc::new(Hooked::before(tier, move |call| {
            let put = call.kind == TierKind::Ram && call.op == Op::Put;
            if put && full.load(Ordering::SeqCst) { Err(broken("no room")) } else { Ok(()) }
        }))
    })
    .unwrap();
    for c in [&well, &ill] {
        resume(c, &SMALL).unwrap();
    }
    (well, ill, full)
}

#[test]
fn failed_save_on_one_rank_does_not_make_other_ranks_skip_later_saves() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let (well, ill, full) = one_whose_ram_may_be_full(&p);
    let save = |c: &Checkpointer, rank, step| {
        let model = Model::at(rank, &SMALL, step);
        // SAFETY: nobody writes to it before this returns.
        unsafe { c.save(SaveRequest { skip_if_busy: true, ..model.request(step) }) }.unwrap()
    };
    let mine = save(&well, 0, 1);
    let theirs = save(&ill, 1, 1);
    for saved in [mine, theirs] {
        assert!(saved.poll(Level::Ram, false, Duration::from_secs(10)).unwrap());
    }
    full.store(true, Ordering::SeqCst);
    save(&well, 0, 2);
    save(&ill, 1, 2);
    full.store(false, Ordering::SeqCst);
    let saved = (3..100).any(|step| {
        save(&ill, 1, step);
        let saved = save(&well, 0, step);
        saved.poll(Level::Ram, false, Duration::from_millis(100)).unwrap_or(false)
    });
    assert!(saved, "a step that one rank never had keeps the slots of the other");
    close(&ill);
    close(&well);
}

#[test]
fn rank_with_a_failed_save_notifies_the_others_on_close() {
    let Some(_time) = simulated_time() else { return };
    let p = Places::new();
    let (well, ill, full) = one_whose_ram_may_be_full(&p);
    full.store(true, Ordering::SeqCst);
    let failed = Model::at(1, &SMALL, 1).save(&ill, 1).unwrap();
    assert!(failed.poll(Level::Ram, false, Duration::ZERO).is_err());
    let alone = Model::at(0, &SMALL, 1).save(&well, 1).unwrap();
    assert!(!alone.poll(Level::Ram, false, Duration::from_millis(100)).unwrap(), "it may come yet");
    ill.close(Duration::from_secs(5), false).unwrap();
    let error = alone.poll(Level::Ram, false, Duration::from_secs(10)).unwrap_err();
    assert!(error.to_string().ends_with(": the save failed on rank 1"), "{error}");
    assert!(well.close(Duration::from_secs(10), false).unwrap(), "it waited for what cannot come");
}

#[test]
fn ram_buffers_of_a_larger_state_are_reused_for_a_smaller_one() {
    let places = Places::new();
    let large = [300_000, 13, 0];
    let ckpt = places.open();
    resume(&ckpt, &large).unwrap();
    train(&ckpt, &large, [1, 2]);
    drop(ckpt);
    let ckpt = places.open();
    ckpt.begin(&Target::Fresh.strict()).unwrap();
    let small = Model::at(0, &SMALL, 1);
    ckpt.prepare(&small.state(1).tensors).unwrap();
    train(&ckpt, &SMALL, [1, 2, 3]);
    close(&ckpt);
    let logged = events(&ckpt);
    assert!(logged.iter().all(|event| event.starts_with("fresh: ")), "{logged:?}");
}

#[test]
fn rollback_to_a_concurrently_deleted_step_abandons_no_checkpoint() {
    for dies in [false, true] {
        rolls_back_beside_a_collector(dies);
    }
}

/// `dies`: the leader, before it can look whether the step is still there.
fn rolls_back_beside_a_collector(dies: bool) {
    let p = Places::new();
    let c = p.open();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, 1..=3);
    close(&c);
    drop(c);
    let disk = p.destination();
    // A collector that has not seen the record puts its tombstone there right after.
    let collects = Arc::new(move |call: Call<'_>| {
        if (call.op, call.name) == (Op::Create, "attempts/00000002.json")
            && call.kind == TierKind::Disk
        {
            let tier = DiskTier::open(&disk).unwrap();
            let second =
                survey(&[&tier]).unwrap().into_iter().map(|f| f.key).find(|k| k.step.0 == 2);
            tier.create(&second.unwrap().file(tierkeep::format::paths::TOMBSTONE), b"").unwrap();
            if dies {
                return Err(broken("it dies"));
            }
        }
        Ok(())
    });
    let around = |tier| -> Arc<dyn Tier> {
        let collects = collects.clone();
        Arc::new(Hooked::after(tier, move |call| collects(call)))
    };
    let c = Checkpointer::open_wrapped(p.config(), &around).unwrap();
    let error = c.begin(&Target::Rollback(Named::step(2)).strict()).unwrap_err();
    let withdrawn = |c: &Checkpointer| {
        events(c)
            .iter()
            .any(|logged| logged.contains("is withdrawn because its target checkpoint is gone"))
    };
    assert_eq!(error.kind() == ErrorKind::NotFound, !dies, "{}", error.chain());
    assert_eq!(withdrawn(&c), !dies);
    drop(c);
    let c = p.open();
    assert_eq!(resume(&c, &SMALL).unwrap(), 3);
    assert_eq!(withdrawn(&c), dies);
}

#[test]
fn step_that_one_rank_never_saved_does_not_block_later_saves_with_a_short_timeout() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let ranks = [0, 1].map(|rank| {
        let mut config = places.config_of(rank, 2);
        config.slot_wait = config.stragglers_wait / 10;
        let ckpt = Checkpointer::open(config).unwrap();
        resume(&ckpt, &SMALL).unwrap();
        ckpt
    });
    let save =
        |rank: u32, step| Model::at(rank, &SMALL, step).save(&ranks[rank as usize], step).unwrap();
    [save(0, 1), save(1, 1)].iter().for_each(|save| wait(save, Level::Disk));
    let lone = save(0, 2);
    [save(0, 3), save(1, 3)].iter().for_each(|save| wait(save, Level::Disk));
    let error = lone.poll(Level::Disk, false, Duration::from_secs(20)).unwrap_err().chain();
    assert!(error.starts_with("step 2 was not saved: rank 1 did not save the step"), "{error}");
}

#[test]
fn leader_that_was_frozen_during_retention_deletes_nothing_after_a_newer_start() {
    use tierkeep::catalog::attempt::{Attempts, create_once};
    let p = Places::new();
    let disk = Arc::new(DiskTier::open(&p.destination()).unwrap());
    let mut config = p.config();
    config.keep_last = Some(1);
    let around = |tier| -> Arc<dyn Tier> {
        let disk = disk.clone();
        // Retention reads the pins after the attempts.
        Arc::new(Hooked::after(tier, move |call| {
            if call.name == "_pins" && survey(&[&*disk])?.len() == 2 {
                let mut newer = Attempts::load(&[&*disk])?.newest().unwrap().clone();
                newer.attempt.number += 1;
                create_once(&[&*disk], &newer)?;
            }
            Ok(())
        }))
    };
    let c = Checkpointer::open_wrapped(config, &around).unwrap();
    resume(&c, &SMALL).unwrap();
    train(&c, &SMALL, 1..=2);
    close(&c);
    assert_eq!(Attempts::load(&[&*disk]).unwrap().records().len(), 2);
    let found = survey(&[&*disk]).unwrap();
    assert_eq!(found.iter().filter(|it| it.sealed() && !it.deleted()).count(), 2);
}
