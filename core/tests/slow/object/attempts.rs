//! Runs that start hundreds of times: old attempt records go, and no checkpoint notices.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use tierkeep::{
    Fallback, Named, Target,
    catalog::attempt::{AttemptRecord, Attempts},
    checkpointer::Checkpointer,
    config::{Config, bucket::Bucket},
    ids::Step,
    persist::save::Level,
    restore::{copy::copy_out, reader::Reader, verify::verify_records},
    testing::hooked::{Hooked, Op},
    tier::{Tier, TierKind, disk::DiskTier, object::address::Options},
};

use crate::{
    common::{Places, SMALL, close, files, flip, gate::broken, read_all, resume, wait},
    slow::object::jobs::save,
};

/// A run whose bucket is a directory.
fn config(places: &Places, bucket: &Path) -> Config {
    let bucket = Bucket::new(&format!("file://{}/run", bucket.display()), 1).unwrap();
    Config { bucket: Some(Bucket { grace: Duration::ZERO, ..bucket }), ..places.alone() }
}

fn upload(ckpt: &Checkpointer, step: u64) {
    wait(&save(ckpt, &SMALL, step), Level::Object);
}

fn restart(ckpt: &Checkpointer, times: usize) {
    let options = Target::Newest.with(Fallback::AnyStep);
    (0..times).for_each(|_| drop(ckpt.begin(&options).unwrap()));
}

fn roll_back(ckpt: &Checkpointer, step: u64) {
    let options = Target::Rollback(Named::step(step)).strict();
    let found = ckpt.begin(&options).unwrap().unwrap();
    assert_eq!(found.step(), Step(step));
    read_all(&found, &SMALL).unwrap();
}

fn lineage(tier: &Arc<dyn Tier>) -> Vec<u64> {
    let steps = Reader::of(vec![tier.clone()]).steps().unwrap();
    steps.iter().filter(|step| step.in_lineage).map(|step| step.key.step.0).collect()
}

fn record(run: &Path, number: u32) -> PathBuf {
    run.join(format!("attempts/{number:08}.json"))
}

/// How many files `Attempts::load` opens.
fn reads(tier: Arc<dyn Tier>) -> usize {
    let count = Arc::new(AtomicUsize::new(0));
    let counting = count.clone();
    let tier = Hooked::before(tier, move |call| {
        counting.fetch_add(usize::from(call.op == Op::Open), SeqCst);
        Ok(())
    });
    Attempts::load(&[&tier]).unwrap();
    count.load(SeqCst)
}

#[test]
fn hundreds_of_restarts_leave_few_metadata_files_and_preserve_the_run_history() {
    let places = Places::new();
    let bucket = tempfile::tempdir().unwrap();
    let ckpt = Checkpointer::open(config(&places, bucket.path())).unwrap();
    (1..=2).for_each(|step| upload(&ckpt, step));
    ckpt.pin(1, true).unwrap();
    roll_back(&ckpt, 1);
    restart(&ckpt, 70);
    assert!(!record(&places.destination(), 2).exists());
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 1, "the rollback holds without its record");
    for step in 11..=45 {
        restart(&ckpt, 4);
        upload(&ckpt, step);
        for tier in ckpt.tiers() {
            let names = tier.list("attempts").unwrap();
            assert!(names.iter().filter(|e| e.name.ends_with(".json")).count() <= 65);
            assert!(names.len() <= 2 * 65 + 18, "{names:?}");
        }
    }
    let tiers = ckpt.tiers();
    close(&ckpt);
    for tier in &tiers[1..] {
        let steps = lineage(tier);
        assert!(steps[0] == 1 && steps[1] > 40 && steps.ends_with(&[45]), "{steps:?}");
        assert_eq!(reads(tier.clone()), 22, "attempts 1 and 193 to 213");
    }
    assert!(verify_records(&Reader::of(tiers)).unwrap().0.findings.is_empty());
    let elsewhere = Places::new();
    let ckpt = Checkpointer::open(config(&elsewhere, bucket.path())).unwrap();
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 45);
    roll_back(&ckpt, 1);
    close(&ckpt);
}

#[test]
fn compacting_the_restart_history_during_a_bucket_outage_loses_nothing() {
    let places = Places::new();
    let bucket = tempfile::tempdir().unwrap();
    let mut config = Config { keep_last: Some(1), ..config(&places, bucket.path()) };
    config.bucket.as_mut().unwrap().keep_last = Some(3);
    for step in 1..=2 {
        let ckpt = Checkpointer::open(config.clone()).unwrap();
        restart(&ckpt, 1);
        upload(&ckpt, step);
        close(&ckpt);
    }
    let silence = |tier| -> Arc<dyn Tier> {
        Arc::new(Hooked::before(tier, |call| match call.kind {
            TierKind::Object => Err(broken("silent")),
            _ => Ok(()),
        }))
    };
    let ckpt = Checkpointer::open_wrapped(config.clone(), &silence).unwrap();
    restart(&ckpt, 65);
    assert!(!record(&places.destination(), 1).exists());
    drop(ckpt);
    let ckpt = Checkpointer::open(config).unwrap();
    restart(&ckpt, 1);
    upload(&ckpt, 3);
    for run in [places.destination(), bucket.path().join("run")] {
        assert!(!record(&run, 1).exists(), "the stale record goes, and does not spread");
    }
    assert_eq!(lineage(&ckpt.tiers()[2]), [1, 2, 3]);
    let reader = Reader::of(ckpt.tiers());
    assert!(verify_records(&reader).unwrap().0.findings.is_empty());
    let key = reader.steps().unwrap().remove(0).key;
    let copy = Places::new();
    let to = copy.destination();
    copy_out(&reader, &key, &[0], &to, Some(copy.ram()), &Options::new(), &|_| ()).unwrap();
    assert_eq!(resume(&copy.open(), &SMALL).unwrap(), 1);
    roll_back(&ckpt, 1);
    close(&ckpt);
}

/// A run with step 1, whose next start writes the first summary.
fn before_a_summary(ckpt: &Checkpointer) {
    wait(&save(ckpt, &SMALL, 1), Level::Disk);
    restart(ckpt, 63);
    assert!(ckpt.attempt().unwrap().required_features.is_empty());
}

#[test]
fn restart_history_can_be_read_while_it_is_being_compacted() {
    let places = Places::new();
    let ckpt = places.open();
    let done = AtomicBool::new(false);
    before_a_summary(&ckpt);
    let disk = Hooked::after(Arc::new(DiskTier::reader(&places.destination())), move |_| {
        restart(&ckpt, usize::from(!done.swap(true, SeqCst)));
        Ok(())
    });
    let attempts = Attempts::load(&[&disk]).unwrap();
    assert_eq!(attempts.records().len(), 18);
    assert_eq!(attempts.newest().unwrap().required_features, ["summary"]);
    // A parent that is not older would make the lineage endless.
    let good = serde_json::to_value(attempts.newest()).unwrap();
    let own_parent = serde_json::json!([2, 1, good["attempt"]["id"]]);
    for (column, wrong) in [(0, 1.into()), (2, own_parent), (3, 9.into())] {
        let mut bad = good.clone();
        bad["summary"]["attempts"][1][column] = wrong;
        assert!(serde_json::from_value::<AttemptRecord>(bad).is_err(), "column {column}");
    }
}

#[test]
fn old_restart_history_is_not_deleted_if_its_compacted_copy_is_damaged() {
    let places = Places::new();
    let damage = |tier| -> Arc<dyn Tier> {
        let run = places.destination();
        Arc::new(Hooked::after(tier, move |call| {
            if (call.kind, call.op, call.name)
                == (TierKind::Disk, Op::Create, "attempts/00000065.copy")
            {
                flip(&run.join(call.name), 500);
            }
            Ok(())
        }))
    };
    let ckpt = Checkpointer::open_wrapped(places.alone(), &damage).unwrap();
    before_a_summary(&ckpt);
    restart(&ckpt, 1);
    assert!(files(&places.destination().join("attempts")).len() >= 2 * 65);
    assert_eq!(reads(ckpt.tiers().remove(0)), 18);
    close(&ckpt);
}
