//! Deleters that act on an old plan, cannot delete or read a step, or work in another tier.

use std::{fs, path::Path, sync::Arc};

use tierkeep::{
    Error, Named, Target,
    catalog::{
        retention::{Grace, Victim, collect, pin},
        survey::survey,
    },
    checkpointer::Checkpointer,
    config::{Config, best::Mode, bucket::Bucket},
    format::paths::{CheckpointKey, TOMBSTONE, step_dir},
    ids::{Rank, Step},
    persist::save::Level,
    testing::hooked::{Hooked, Op},
    tier::{Tier, TierKind, disk::DiskTier},
};

use super::{Weights, keeping_best, sealed};
use crate::common::{Model, Places, close, events, files, read_all, resume, train, truncate, wait};

const SIZES: [usize; 1] = [64];

fn run(config: Config, steps: impl IntoIterator<Item = u64>) {
    let ckpt = Checkpointer::open(config).unwrap();
    resume(&ckpt, &SIZES).unwrap();
    train(&ckpt, &SIZES, steps);
    close(&ckpt);
}

/// The checkpoints without a tombstone.
fn visible(run: &Path) -> Vec<CheckpointKey> {
    let found = survey(&[&DiskTier::reader(run)]).unwrap();
    found.into_iter().filter(|it| !it.deleted()).map(|it| it.key).collect()
}

#[test]
fn collector_that_wakes_after_a_new_start_or_a_pin_deletes_nothing() {
    for is_replaced in [true, false] {
        let places = Places::new();
        run(places.config(), 1..=2);
        let before = visible(&places.destination());
        let config = places.config();
        let key = before[0].clone();
        let disk = DiskTier::reader(&places.destination());
        let frozen = Hooked::before(Arc::new(disk), move |call| {
            match call.op {
                Op::Create if is_replaced => run(config.clone(), []),
                Op::Create => pin(&DiskTier::reader(&config.destination), &key)?,
                _ => {}
            }
            Ok(())
        });
        let victim = Victim { key: before[0].clone(), why: "it is old".into(), is_begun: false };
        collect(&frozen, &[victim], 1, Grace::default()).unwrap();
        assert_eq!(visible(&places.destination()), before);
    }
}

#[test]
fn tombstone_that_a_killed_collector_left_on_a_pinned_step_is_removed() {
    let places = Places::new();
    run(places.config(), 1..=2);
    let key = &visible(&places.destination())[0];
    let disk = DiskTier::reader(&places.destination());
    pin(&disk, key).unwrap();
    disk.create(&key.file(TOMBSTONE), b"").unwrap();
    run(places.config(), 3..=4);
    assert!(visible(&places.destination()).contains(key));
}

#[test]
fn step_that_the_bucket_is_deleting_is_restored_from_disk() {
    let places = Places::new();
    let root = places.destination().with_file_name("bucket").join("run");
    fs::create_dir_all(&root).unwrap();
    let bucket = Bucket::new(&format!("file://{}", root.display()), 1).unwrap();
    let config =
        Config { bucket: Some(Bucket { keep_last: Some(1), ..bucket }), ..places.config() };
    let ckpt = Checkpointer::open(config.clone()).unwrap();
    resume(&ckpt, &SIZES).unwrap();
    for step in 1..=2 {
        wait(&Model::at(0, &SIZES, step).save(&ckpt, step).unwrap(), Level::Object);
    }
    close(&ckpt);
    assert!(root.join(visible(&places.destination())[0].file(TOMBSTONE)).exists());
    let ckpt = Checkpointer::open(config).unwrap();
    let found = ckpt.begin(&Target::Rollback(Named::step(1)).strict());
    read_all(&found.unwrap().unwrap(), &SIZES).unwrap();
}

#[test]
fn read_only_step_is_logged_once_and_stops_neither_saves_nor_retention() {
    let places = Places::new();
    let protect = |tier| -> Arc<dyn Tier> {
        Arc::new(Hooked::before(tier, |call| {
            let is_meant =
                call.name.starts_with(&step_dir(Step(1))) && call.name.ends_with(TOMBSTONE);
            let source = std::io::ErrorKind::PermissionDenied.into();
            if is_meant && call.kind == TierKind::Disk {
                Err(Error::Io { what: call.name.into(), source })
            } else {
                Ok(())
            }
        }))
    };
    let ckpt = Checkpointer::open_wrapped(places.alone(), &protect).unwrap();
    resume(&ckpt, &SIZES).unwrap();
    train(&ckpt, &SIZES, 1..=6);
    close(&ckpt);
    assert_eq!(sealed(&places.destination(), places.ram()), [1, 5, 6]);
    assert_eq!(events(&ckpt).iter().filter(|it| it.contains(TOMBSTONE)).count(), 1);
}

#[test]
fn step_with_an_unreadable_metric_stays_and_displaces_no_other() {
    for damages_note in [false, true] {
        let places = Places::new();
        let run = |steps: [u64; 2]| {
            let ckpt = Checkpointer::open(keeping_best(&places, 1, Mode::Min)).unwrap();
            ckpt.begin(&Target::Newest.strict()).unwrap();
            for step in steps {
                let save =
                    |metrics| Weights::of(step as f32).save(&ckpt, step, metrics, &[]).unwrap();
                let loss = [("loss", step as f64)];
                wait(&save(&[]), Level::Disk);
                save(&loss);
            }
            close(&ckpt);
        };
        run([1, 2]);
        let root = places.destination();
        truncate(&if damages_note {
            root.join("_notes").join(files(&root.join("_notes")).iter().min().unwrap())
        } else {
            root.join(visible(&root)[0].manifest(Rank(0)))
        });
        run([3, 4]);
        assert_eq!(sealed(&root, places.ram()), [1, 2, 4]);
    }
}
