//! One test for each sentence of GUARANTEES.md that Rust can show alone.

use std::{
    path::Path,
    sync::{
        Arc, Barrier,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::common::time::simulated_time;
use crate::common::{
    self, Model, Places, SIZES, SMALL, close, files, flip, read_all, resume, train, wait,
};
use tierkeep::{
    Error, ErrorKind, Named, Target,
    catalog::resume_point::ResumeRequest,
    checkpointer::Checkpointer,
    config::{Config, bucket::Bucket},
    ids::{Rank, Step},
    persist::save::Level,
    restore::reader::Reader,
    testing::hooked::{Hooked, Op},
    tier::Tier,
};

fn payload_of(dir: &Path, step: u64) -> std::path::PathBuf {
    let prefix = format!("{step:020}");
    let all = files(dir);
    let found = all.iter().find(|p| {
        let text = p.to_string_lossy();
        text.contains(&prefix) && text.ends_with(".safetensors")
    });
    dir.join(found.unwrap_or_else(|| panic!("no payload of step {step} in {all:?}")))
}

#[test]
fn restore_is_bit_exact_or_fails() {
    let places = Places::new();
    let ckpt = places.open();
    assert_eq!(resume(&ckpt, &SIZES).unwrap(), 0);
    train(&ckpt, &SIZES, 1..=3);
    close(&ckpt);
    drop(ckpt);
    // From disk (the memory went back at the clean end), then damaged everywhere.
    assert_eq!(resume(&places.open(), &SIZES).unwrap(), 3);
    let payload = payload_of(&places.destination(), 3);
    flip(&payload, 8 * 70_000 + 3);
    let ckpt = places.open();
    let error = resume(&ckpt, &SIZES).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("chunk 0 of 2"), "{error}");
    drop(ckpt);
    // The next start passes the bad step over, and says so.
    let ckpt = places.open();
    assert_eq!(resume(&ckpt, &SIZES).unwrap(), 2);
    assert!(ckpt.attempt().unwrap().skipped[0].contains("step 3 of attempt 1"));
}

#[test]
fn checkpoint_exists_only_when_every_rank_has_saved() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let two: Vec<Checkpointer> =
        (0..2).map(|r| Checkpointer::open(places.config_of(r, 2)).unwrap()).collect();
    for ckpt in &two {
        assert_eq!(resume(ckpt, &SMALL).unwrap(), 0);
    }
    for (rank, ckpt) in (0..).zip(&two) {
        Model::at(rank, &SMALL, 1).save(ckpt, 1).unwrap();
    }
    let alone = Model::at(0, &SMALL, 2).save(&two[0], 2).unwrap();
    assert!(!alone.poll(Level::Ram, false, Duration::from_millis(200)).unwrap());
    assert!(alone.poll(Level::Ram, true, Duration::from_millis(200)).unwrap());
    assert_eq!(alone.waiting_for(), "rank 1");
    drop(two);
    for rank in 0..2 {
        // Rank 0's shard of step 2 lies there, whole; the checkpoint does not exist.
        let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
        let (key, savers, _) = reader.choose(&ResumeRequest::default()).unwrap();
        assert_eq!((key.step, savers), (Step(1), vec![0, 1]));
        assert!(reader.shard(&key, Rank(rank)).is_ok());
    }
}

#[test]
fn save_never_damages_an_older_checkpoint() {
    let places = Places::new();
    let mut config = places.config();
    config.keep_last = Some(1);
    let ckpt = Checkpointer::open(config).unwrap();
    resume(&ckpt, &SMALL).unwrap();
    train(&ckpt, &SMALL, [1]);
    let before = files(&places.destination());
    let seal = before.iter().find(|p| p.ends_with("CHECKPOINT.json")).unwrap();
    // Step 2 cannot be completed on disk: its directory's name is taken by a file.
    std::fs::File::create(places.destination().join(format!("{:020}", 2))).unwrap();
    let save = Model::at(0, &SMALL, 2).save(&ckpt, 2).unwrap();
    let error = save.poll(Level::Disk, false, Duration::from_secs(10)).unwrap_err();
    assert!(error.to_string().contains("step 2"), "{error}");
    assert!(places.destination().join(seal).exists(), "the last good copy on disk is gone");
    // With the newer one complete, the older goes.
    std::fs::remove_file(places.destination().join(format!("{:020}", 2))).unwrap();
    train(&ckpt, &SMALL, [3]);
    close(&ckpt);
    assert!(!places.destination().join(seal).exists());
}

#[test]
fn wait_returns_only_after_the_requested_durability_is_reached() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SMALL).unwrap();
    let save = Model::at(0, &SMALL, 7).save(&ckpt, 7).unwrap();
    assert!(
        save.poll(Level::Ram, false, Duration::ZERO).unwrap(),
        "save returned before RAM had it"
    );
    wait(&save, Level::Disk);
    std::mem::forget(ckpt); // As a SIGKILL: nothing is closed.
    places.wipe_ram();
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    assert_eq!(reader.choose(&ResumeRequest::default()).unwrap().0.step, Step(7));
}

#[test]
fn restore_falls_back_to_another_copy_if_one_is_damaged() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SIZES).unwrap();
    train(&ckpt, &SIZES, 1..=2);
    ckpt.close(Duration::ZERO, true).unwrap();
    drop(ckpt);
    let in_ram = payload_of(places.ram(), 2);
    flip(&in_ram, 8 * ((4 << 20) + 9000));
    let ckpt = places.open();
    assert_eq!(resume(&ckpt, &SIZES).unwrap(), 2);
    let mut logged = Vec::new();
    while let Ok(Some(event)) = ckpt.event_log().next(Duration::ZERO) {
        logged.push((event.kind, event.text));
    }
    let damage: Vec<_> = logged.iter().filter(|(kind, _)| *kind == "damaged_copy").collect();
    assert_eq!(damage.len(), 1, "told once: {logged:?}");
    assert!(damage[0].1.contains("chunk 1 of 2"), "{logged:?}");
    assert!(logged.iter().any(|(kind, _)| *kind == "repaired"), "{logged:?}");
    drop(ckpt);
    let ckpt = places.open();
    assert_eq!(resume(&ckpt, &SIZES).unwrap(), 2);
    assert_eq!(
        ckpt.event_log().counters.checksum_failures.load(std::sync::atomic::Ordering::Relaxed),
        0,
        "the repaired copy is damaged again"
    );
}

#[test]
fn run_whose_checkpoints_are_all_damaged_starts_at_step_0_only_with_fresh() {
    for damage in ["truncated", "no manifest", "flipped"] {
        let places = Places::new();
        let ckpt = places.open();
        resume(&ckpt, &SMALL).unwrap();
        train(&ckpt, &SMALL, [1]);
        close(&ckpt);
        drop(ckpt);
        places.settle();
        places.wipe_ram();
        let payload = payload_of(&places.destination(), 1);
        if damage == "truncated" {
            common::truncate(&payload);
        } else if damage == "no manifest" {
            std::fs::remove_file(payload.with_file_name("rank-000000.json")).unwrap();
        } else {
            flip(&payload, 8 * 9000);
            // Only reading finds a flipped bit. Later starts skip that step.
            assert_eq!(resume(&places.open(), &SMALL).unwrap_err().kind(), ErrorKind::Corrupt);
        }
        let error = resume(&places.open(), &SMALL).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(
            ["step 1", "tierkeep rm --force"].iter().all(|it| error.chain().contains(it)),
            "{error}"
        );
        let fresh = Target::Fresh.strict();
        assert!(places.open().begin(&fresh).unwrap().is_none());
    }
}

#[test]
fn committed_step_without_its_seal_and_a_manifest_does_not_start_at_step_0() {
    let places = Places::new();
    let ranks = [0, 1].map(|rank| Checkpointer::open(places.config_of(rank, 2)).unwrap());
    for ckpt in &ranks {
        resume(ckpt, &SMALL).unwrap();
    }
    let saves = [0, 1].map(|rank| Model::at(rank, &SMALL, 1).save(&ranks[rank as usize], 1));
    for save in saves {
        wait(&save.unwrap(), Level::Disk);
    }
    ranks.iter().for_each(close);
    drop(ranks);
    places.settle();
    places.wipe_ram();
    let payload = payload_of(&places.destination(), 1);
    for file in ["CHECKPOINT.json", "rank-000001.json"] {
        std::fs::remove_file(payload.with_file_name(file)).unwrap();
    }
    let error = resume(&places.open(), &SMALL).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(
        ["step 1", "tierkeep rm --force"].iter().all(|it| error.chain().contains(it)),
        "{error}"
    );
}

#[test]
fn start_at_step_0_is_logged_if_the_last_start_had_a_checkpoint() {
    let places = Places::new();
    let is_logged = |ckpt: &_| common::events(ckpt).iter().any(|it| it.contains("no tier has it"));
    let ckpt = Checkpointer::open(places.alone()).unwrap();
    resume(&ckpt, &SMALL).unwrap();
    wait(&Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    close(&ckpt);
    assert!(!is_logged(&ckpt));
    drop(ckpt);
    let payload = payload_of(&places.destination(), 1);
    tierkeep::testing::folders::remove(payload.ancestors().nth(2).unwrap()).unwrap();
    let ckpt = Checkpointer::open(places.alone()).unwrap();
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 0);
    assert!(is_logged(&ckpt));
}

#[test]
fn close_keeps_the_memory_if_the_last_step_was_deleted_from_disk() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SMALL).unwrap();
    wait(&Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap(), Level::Disk);
    let payload = payload_of(&places.destination(), 1);
    tierkeep::testing::folders::remove(payload.ancestors().nth(2).unwrap()).unwrap();
    close(&ckpt);
    // An agent checks after its trainer has left, and writes to its own log.
    let is_logged = common::events(&ckpt).iter().any(|event| event.contains("no longer in"));
    assert!(is_logged || places.is_hosted());
    drop(ckpt);
    places.settle();
    assert_eq!(resume(&places.open(), &SMALL).unwrap(), 1);
}

#[test]
fn a_save_that_fails_does_not_kill_training_and_is_never_silent() {
    let places = Places::new();
    let mut config = places.alone();
    config.ram_bytes_max = Some(200_000); // Two slots of 45,056 fit, not of 250,000.
    let ckpt = Checkpointer::open(config).unwrap();
    resume(&ckpt, &SMALL).unwrap();
    let good = Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap();
    wait(&good, Level::Disk);
    let save = Model::at(0, &[250_000], 2).save(&ckpt, 2).expect("training goes on");
    let error = save.poll(Level::Staged, false, Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("the memory budget is too small"), "{error}");
    assert_eq!(
        ckpt.event_log().counters.saves_failed.load(std::sync::atomic::Ordering::Relaxed),
        1
    );
    let logged = ckpt.event_log().next(Duration::ZERO).unwrap().unwrap();
    assert_eq!(logged.kind, "save_failed");
    wait(&Model::at(0, &SMALL, 3).save(&ckpt, 3).unwrap(), Level::Disk);
}

#[test]
fn no_call_blocks_forever() {
    let places = Places::new();
    let mut config = places.config_of(1, 2);
    config.attempt_wait = Duration::from_millis(300);
    let ckpt = Checkpointer::open(config).unwrap();
    let error = ckpt.begin(&Target::Newest.strict()).unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
    assert!(error.to_string().contains("rank 0"), "{error}");
}

/// It may have failed, and a notebook keeps its traceback.
#[test]
fn close_does_not_wait_for_an_open_restore_handle() {
    let places = Places::new();
    let open = || Checkpointer::open(Config { disk_every: 2, ..places.config() }).unwrap();
    let ckpt = open();
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 0);
    wait(&Model::at(0, &SMALL, 1).save(&ckpt, 1).unwrap(), Level::Ram);
    drop(ckpt); // Killed: only RAM has the step.
    let ckpt = open();
    let held = ckpt.begin(&Target::Newest.strict()).unwrap();
    assert_eq!(held.as_ref().map(|found| found.step().0), Some(1));
    close(&ckpt);
    drop(held);
}

#[test]
fn memory_stays_inside_the_budget() {
    // Room for two slots and the run's small records, but not for a third slot.
    const BUDGET: u64 = 1_000_000;
    let sizes = [400_000];
    let places = Places::new();
    let mut config = places.alone();
    config.ram_bytes_max = Some(BUDGET);
    let ckpt = Checkpointer::open(config).unwrap();
    resume(&ckpt, &sizes).unwrap();
    for step in 1..20 {
        wait(&Model::at(0, &sizes, step).save(&ckpt, step).unwrap(), Level::Ram);
        let used: u64 = files(places.ram())
            .iter()
            .map(|f| std::fs::metadata(places.ram().join(f)).map_or(0, |m| m.len()))
            .sum();
        assert!(used <= BUDGET, "{used} bytes: {:?}", files(places.ram()));
    }
    let error = ckpt.prepare(&Model::new(0, &[900_000]).state(0).tensors).unwrap_err();
    assert!(error.to_string().contains("2 slots x"), "{error}");
}

#[test]
fn late_write_by_a_process_from_before_a_restart_changes_nothing() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let old = Checkpointer::open(places.config_of(1, 2)).unwrap();
    let lead = Checkpointer::open(places.config_of(0, 2)).unwrap();
    resume(&lead, &SMALL).unwrap();
    resume(&old, &SMALL).unwrap();
    for (rank, ckpt) in [(0, &lead), (1, &old)] {
        Model::at(rank, &SMALL, 1).save(ckpt, 1).unwrap();
    }
    let first = Model::at(0, &SMALL, 2).save(&lead, 2).unwrap();
    assert!(!first.poll(Level::Ram, false, Duration::from_millis(50)).unwrap());
    // Rank 0 starts anew; the old rank 1 is still alive and finishes its save late.
    drop(lead);
    let lead = Checkpointer::open(places.config_of(0, 2)).unwrap();
    assert_eq!(resume(&lead, &SMALL).unwrap(), 1);
    Model::at(1, &SMALL, 2).save(&old, 2).unwrap();
    std::thread::sleep(Duration::from_millis(300));
    let late = Model::at(1, &SMALL, 3).save(&old, 3);
    assert!(late.is_err_and(|e| e.kind() == ErrorKind::Fenced), "the old attempt writes on");
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    for info in reader.steps().unwrap() {
        assert!(!info.sealed || info.key.step == Step(1), "{info:?}");
    }
}

#[test]
fn resume_never_falls_back_to_a_rolled_back_checkpoint() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SMALL).unwrap();
    train(&ckpt, &SMALL, 1..=2);
    wait(&Model::at(0, &SMALL, 3).save(&ckpt, 3).unwrap(), Level::Disk);
    drop(ckpt);
    // Back to step 2 on purpose, and dead before the first save.
    let ckpt = places.open();
    let found = ckpt.begin(&Target::Rollback(Named::step(2)).strict()).unwrap().unwrap();
    assert_eq!(found.step(), Step(2));
    drop((found, ckpt));
    let ckpt = places.open();
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 2, "step 3 was abandoned");
    wait(&Model::at(0, &SMALL, 3).save(&ckpt, 3).unwrap(), Level::Disk);
    drop(ckpt);
    let ckpt = places.open();
    resume(&ckpt, &SMALL).unwrap();
    let attempt = ckpt.attempt().unwrap().parent.unwrap();
    assert_eq!((attempt.step, attempt.attempt.number), (3, 3), "the new branch's step 3");
    // The abandoned one is still there for whoever asks for it by name.
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let request = ResumeRequest { step: Some(Step(3)), attempt: Some(1), accept_older: false };
    assert!(reader.choose(&request).is_ok());
}

#[test]
fn overwritten_step_keeps_its_old_data_until_the_new_save_completes() {
    let Some(_time) = simulated_time() else { return };
    // How far the second save gets, whether the machine loses its memory, and whose step 2 counts then.
    let cases = [
        (None, false, 1),
        (Some(Level::Ram), false, 2),
        (Some(Level::Ram), true, 1),
        (Some(Level::Disk), true, 2),
    ];
    for (first, (level, reboots, attempt)) in [1, 2].into_iter().flat_map(|n| cases.map(|c| (n, c)))
    {
        let places = Places::new();
        let ckpt = Checkpointer::open(places.alone()).unwrap();
        resume(&ckpt, &SMALL).unwrap();
        train(&ckpt, &SMALL, first..=2);
        drop(ckpt);
        let disk_every = if level == Some(Level::Disk) { 1 } else { 1000 };
        let ckpt = Checkpointer::open(Config { disk_every, ..places.alone() }).unwrap();
        let before = ckpt.begin(&Target::Replace(2).strict()).unwrap();
        assert_eq!(before.map(|found| found.step()), (first == 1).then_some(Step(1)));
        if let Some(level) = level {
            wait(&Model::at(0, &SMALL, 2).save(&ckpt, 2).unwrap(), level);
            std::thread::sleep(Duration::from_millis(100)); // Time for a mark that comes too early.
        }
        drop(ckpt);
        if reboots {
            places.wipe_ram();
        }
        let ckpt = Checkpointer::open(places.alone()).unwrap();
        assert_eq!(resume(&ckpt, &SMALL).unwrap(), 2, "{first}, {level:?}, {reboots}");
        let parent = ckpt.attempt().unwrap().parent.unwrap();
        assert_eq!(parent.attempt.number, attempt, "{first}, {level:?}, {reboots}");
    }
}

#[test]
fn a_state_that_changes_shape_between_steps_is_saved_as_it_is() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SMALL).unwrap();
    for (step, sizes) in (1..).zip([vec![10_000], vec![90_000, 5], vec![1], vec![50_000], vec![]]) {
        wait(&Model::at(0, &sizes, step).save(&ckpt, step).unwrap(), Level::Disk);
        let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
        let (key, ..) = reader.choose(&ResumeRequest::default()).unwrap();
        let mut model = Model::new(0, &sizes);
        model.read(&reader.shard(&key, Rank(0)).unwrap()).unwrap();
        assert!(key.step == Step(step) && model.is_at(step));
    }
}

#[test]
fn two_live_processes_of_one_rank_are_refused_with_the_pid() {
    let places = Places::new();
    let destination = places.destination();
    std::fs::create_dir_all(destination.join("_locks")).unwrap();
    // Another process that holds the lock: `flock`'s cousin needs fcntl, so Python's standard
    // library.
    let script = "import fcntl,sys,time\nf=open(sys.argv[1],'w')\nfcntl.lockf(f,fcntl.LOCK_EX)\n\
                  print('held',flush=True)\ntime.sleep(60)";
    let mut holder = std::process::Command::new("python3")
        .args(["-c", script])
        .arg(destination.join("_locks/rank-000000"))
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = [0; 5];
    std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut line).unwrap();
    let mut config = places.config();
    config.lock_wait = Duration::from_millis(100);
    let error = Checkpointer::open(config).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced);
    assert!(error.to_string().contains(&format!("live process {}", holder.id())), "{error}");
    holder.kill().unwrap();
    holder.wait().unwrap();
    Checkpointer::open(places.config()).unwrap();
}

#[test]
fn second_checkpointer_for_a_run_in_one_process_disables_the_first() {
    let places = Places::new();
    let first = places.open();
    resume(&first, &SMALL).unwrap();
    train(&first, &SMALL, [1]);
    let second = places.open();
    assert_eq!(resume(&second, &SMALL).unwrap(), 1);
    assert_eq!(Model::at(0, &SMALL, 2).save(&first, 2).unwrap_err().kind(), ErrorKind::Fenced);
    train(&second, &SMALL, [2]);
    drop(first);
    train(&second, &SMALL, [3]);
}

#[test]
fn sixteen_jobs_share_one_ram_directory() {
    let places = Places::new();
    std::thread::scope(|scope| {
        for job in 0..16_u32 {
            let ram = places.ram();
            let places = &places;
            scope.spawn(move || {
                let destination = places.destination().join(format!("job-{job}"));
                let mut config = common::config(&destination, ram, 0, 1);
                config.ram_bytes_max = Some(16 * 100_000 + 16 * 4096);
                let ckpt = Checkpointer::open(config).unwrap();
                resume(&ckpt, &SMALL).unwrap();
                train(&ckpt, &SMALL, 1..=3);
                close(&ckpt);
            });
        }
    });
}

#[test]
fn background_writes_pause_while_their_process_is_restoring() {
    let restored = Places::new();
    let ckpt = Checkpointer::open(restored.alone()).unwrap();
    resume(&ckpt, &SIZES).unwrap();
    train(&ckpt, &SIZES, [1]);
    close(&ckpt);
    restored.wipe_ram();
    for level in [Level::Disk, Level::Object] {
        let places = Places::new();
        let mut config = places.alone();
        if level == Level::Object {
            std::fs::create_dir_all(places.destination()).unwrap();
            let url = format!("file://{}", places.destination().display());
            (config.slots, config.bucket) = (3, Some(Bucket::new(&url, 1).unwrap()));
            config.destination = Config::new(Path::new(&url)).unwrap().destination;
        }
        let writer = Checkpointer::open(config).unwrap();
        resume(&writer, &SIZES).unwrap();

        // The restore hangs where it opens the payload, between two meetings at the barrier.
        let hangs = Arc::new(AtomicBool::new(false));
        let barrier = Arc::new(Barrier::new(2));
        let hanging = |tier| -> Arc<dyn Tier> {
            let hangs = hangs.clone();
            let barrier = barrier.clone();
            Arc::new(Hooked::before(tier, move |call| {
                let is_payload = call.op == Op::Open && call.name.ends_with(".safetensors");
                if is_payload && hangs.swap(false, Ordering::SeqCst) {
                    barrier.wait();
                    barrier.wait();
                }
                Ok(())
            }))
        };
        let reader = Checkpointer::open_wrapped(restored.alone(), &hanging).unwrap();
        let found = reader.begin(&Target::Newest.strict()).unwrap().unwrap();
        hangs.store(true, Ordering::SeqCst);
        let restore = std::thread::spawn(move || read_all(&found, &SIZES).unwrap());
        barrier.wait();

        let save = Model::at(0, &SIZES, 1).save(&writer, 1).unwrap();
        let is_written = save.poll(level, false, Duration::from_secs(1)).unwrap();
        barrier.wait();
        assert!(!is_written, "{level:?} did not wait");
        restore.join().unwrap();
        wait(&save, level);
        close(&writer);
        close(&reader);
    }
}
