//! Saves come faster than a tier takes them: it skips steps, but none that should stay.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::common::time::simulated_time;
use tierkeep::{
    Target,
    checkpointer::{Checkpointer, SaveRequest},
    config::{Config, best::Mode, bucket::Bucket},
    persist::save::Level,
    testing::hooked::{Hooked, Op},
    tier::{Tier, TierKind},
};

use crate::{
    best::{Weights, sealed},
    common::{Places, close, events, wait},
};

/// The tiers of a run below RAM. The last one is slow.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Tiers {
    Disk,
    DiskAndBucket,
    Bucket,
}

/// A job whose slow tier keeps the newest step, and what the test says.
struct Job {
    places: Places,
    tiers: Tiers,
    world: u32,
    /// The slow tier takes no shard while this is set.
    hangs: Arc<AtomicBool>,
    /// A shard has come to the slow tier.
    has_begun: Arc<AtomicBool>,
}

impl Job {
    #[allow(clippy::print_stderr)] // A test that fails shows which job it was.
    fn new(tiers: Tiers, world: u32) -> Self {
        eprintln!("{tiers:?}, {world} ranks");
        Self {
            places: Places::new(),
            tiers,
            world,
            hangs: Arc::default(),
            has_begun: Arc::default(),
        }
    }

    fn of_each_kind() -> impl Iterator<Item = Self> {
        let tiers = [Tiers::Disk, Tiers::DiskAndBucket, Tiers::Bucket].into_iter();
        tiers.flat_map(|tiers| [1, 3].into_iter().map(move |world| Self::new(tiers, world)))
    }

    fn bucket(&self) -> PathBuf {
        self.places.destination().with_file_name("bucket").join("run")
    }

    fn config(&self, rank: u32) -> Config {
        let mut config = self.places.config_of(rank, self.world);
        (config.slots, config.keep_last, config.slot_wait) = (3, Some(1), Duration::from_secs(120));
        let url = format!("file://{}", self.bucket().display());
        if self.tiers != Tiers::Disk {
            std::fs::create_dir_all(self.bucket()).unwrap();
            let bucket = Bucket::new(&url, 1).unwrap();
            config.bucket = Some(Bucket { keep_last: Some(1), grace: Duration::ZERO, ..bucket });
        }
        if self.tiers == Tiers::Bucket {
            config.destination = Config::new(Path::new(&url)).unwrap().destination;
        }
        config
    }

    /// Trains on all ranks, and closes. Returns the steps in the slow tier and the warnings of kept steps.
    fn run(
        &self,
        set: impl Fn(&mut Config) + Sync,
        train: impl Fn(&Checkpointer) + Sync,
    ) -> (Vec<u64>, Vec<String>) {
        let (slow, place) = match self.tiers {
            Tiers::Disk => (TierKind::Disk, self.places.destination()),
            _ => (TierKind::Object, self.bucket()),
        };
        let slowed = |tier: Arc<dyn Tier>| -> Arc<dyn Tier> {
            let hangs = self.hangs.clone();
            let has_begun = self.has_begun.clone();
            Arc::new(Hooked::before(tier, move |call| {
                let mut waits = call.kind == slow && call.op == Op::Put;
                while waits {
                    has_begun.store(true, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_millis(100));
                    waits = hangs.load(Ordering::SeqCst);
                }
                Ok(())
            }))
        };
        let rank = |rank| {
            let mut config = self.config(rank);
            set(&mut config);
            let ckpt = Checkpointer::open_wrapped(config, &slowed).unwrap();
            ckpt.begin(&Target::Newest.strict()).unwrap();
            train(&ckpt);
            close(&ckpt);
            events(&ckpt)
        };
        let logged: Vec<String> = std::thread::scope(|scope| {
            let ranks: Vec<_> = (0..self.world).map(|r| scope.spawn(move || rank(r))).collect();
            ranks.into_iter().flat_map(|rank| rank.join().unwrap()).collect()
        });
        assert!(!logged.iter().any(|event| event.contains("failed")), "{logged:?}");
        let warnings = logged.iter().filter_map(|event| event.strip_prefix("not_kept: "));
        (sealed(&place, Path::new("/nowhere")), warnings.map(Into::into).collect())
    }
}

fn save(ckpt: &Checkpointer, step: u64, metrics: &[(&str, f64)]) {
    wait(&Weights::of(step as f32).save(ckpt, step, metrics, &[]).unwrap(), Level::Ram);
}

fn train(ckpt: &Checkpointer, steps: RangeInclusive<u64>) {
    steps.for_each(|step| save(ckpt, step, &[]));
}

/// Step 7 is the best one. Only rank 0 evaluates.
fn loss(ckpt: &Checkpointer, step: u64) -> Vec<(&'static str, f64)> {
    ckpt.config().leads().then_some(("loss", step.abs_diff(7) as f64)).into_iter().collect()
}

fn keep_every(config: &mut Config, every: u64) {
    match &mut config.bucket {
        Some(bucket) => bucket.keep_every = Some(every),
        None => config.keep_every = Some(every),
    }
}

fn keep_best(config: &mut Config, every: u64) {
    (config.keep_best, config.metric, config.mode) =
        (Some(1), Some("loss".into()), Some(Mode::Min));
    config.disk_every = every;
    config.bucket.iter_mut().for_each(|bucket| bucket.every = every);
}

#[test]
fn slow_storage_skips_no_step_that_is_configured_to_be_kept_forever() {
    for job in Job::of_each_kind() {
        let found = job.run(|config| keep_every(config, 4), |ckpt| train(ckpt, 1..=22));
        assert_eq!(found, (vec![4, 8, 12, 16, 20, 22], vec![]));
    }
}

#[test]
fn best_checkpoint_reaches_slow_storage_regardless_of_the_write_interval() {
    for every in [1, 5] {
        for job in Job::of_each_kind() {
            let train = |ckpt: &Checkpointer| (1..=20).for_each(|s| save(ckpt, s, &loss(ckpt, s)));
            assert_eq!(job.run(|config| keep_best(config, every), train), (vec![7, 20], vec![]));
        }
    }
}

#[test]
fn best_step_whose_metric_arrives_after_the_save_is_stored() {
    let evaluate_later = |ckpt: &Checkpointer| {
        train(ckpt, 1..=7);
        save(ckpt, 7, &loss(ckpt, 7));
        train(ckpt, 8..=20);
    };
    for every in [1, 5] {
        for job in Job::of_each_kind() {
            let (steps, logged) = job.run(|config| keep_best(config, every), evaluate_later);
            assert_eq!((steps, logged), (vec![7, 20], vec![]));
        }
    }
}

#[test]
fn slow_storage_receives_a_step_pinned_after_its_save() {
    let pin = |ckpt: &Checkpointer| {
        train(ckpt, 1..=7);
        if ckpt.config().rank == ckpt.config().world - 1 {
            ckpt.pin(7, true).unwrap();
        }
        train(ckpt, 8..=20);
    };
    for job in Job::of_each_kind() {
        assert_eq!(job.run(|config| keep_best(config, 5), pin), (vec![7, 20], vec![]));
    }
}

#[test]
fn last_finite_step_is_written_to_disk_when_the_weights_of_any_rank_become_nan() {
    let diverge = |ckpt: &Checkpointer| {
        train(ckpt, 1..=7);
        let is_bad = ckpt.config().rank == ckpt.config().world - 1;
        for step in 8..=20 {
            let weights = Weights::of(if is_bad { f32::NAN } else { step as f32 });
            weights.save(ckpt, step, &[], &[]).unwrap();
        }
    };
    for world in [1, 3] {
        let found = Job::new(Tiers::Disk, world).run(|config| config.disk_every = 5, diverge);
        assert_eq!(found, (vec![7, 20], vec![]));
    }
}

#[test]
fn step_to_keep_forever_is_saved_even_if_saves_may_be_skipped_when_busy() {
    let skipping = |ckpt: &Checkpointer| {
        for step in 1..=12 {
            let weights = Weights::of(step as f32);
            let request = SaveRequest { skip_if_busy: true, ..weights.request(step, &[], &[]) };
            // SAFETY: the memory is read only during the call.
            unsafe { ckpt.save(request) }.unwrap();
        }
    };
    for job in Job::of_each_kind() {
        assert_eq!(job.run(|config| keep_every(config, 4), skipping), (vec![4, 8, 12], vec![]));
    }
}

#[test]
fn steps_to_keep_forever_are_uploaded_regardless_of_the_upload_interval() {
    let by_clock = |config: &mut Config| {
        keep_every(config, 4);
        config.bucket.as_mut().unwrap().every_minutes = Some(60);
    };
    for job in Job::of_each_kind().filter(|job| job.tiers != Tiers::Disk) {
        assert_eq!(job.run(by_clock, |ckpt| train(ckpt, 1..=14)), (vec![4, 8, 12], vec![]));
    }
}

#[test]
fn hanging_storage_blocks_no_save_and_a_missed_long_term_checkpoint_is_logged() {
    for tiers in [Tiers::Disk, Tiers::Bucket] {
        let job = Job::new(tiers, 1);
        job.hangs.store(true, Ordering::SeqCst);
        let impatient = |config: &mut Config| {
            keep_every(config, 4);
            config.slot_wait = Duration::from_secs(6);
        };
        let (steps, logged) = job.run(impatient, |ckpt| {
            train(ckpt, 4..=11);
            job.hangs.store(false, Ordering::SeqCst);
        });
        assert_eq!((steps, logged.len()), (vec![4, 11], 1), "{logged:?}");
        assert!(logged[0].starts_with("step 8 should stay for ever, but the "), "{logged:?}");
    }
}

#[test]
fn kept_steps_wait_on_disk_for_as_long_as_the_bucket_hangs() {
    let job = Job::new(Tiers::DiskAndBucket, 1);
    job.hangs.store(true, Ordering::SeqCst);
    let (steps, logged) = job.run(
        |config| keep_every(config, 1),
        |ckpt| {
            train(ckpt, 1..=20);
            job.hangs.store(false, Ordering::SeqCst);
        },
    );
    assert_eq!(steps, Vec::from_iter(1..=20));
    assert!(logged.is_empty(), "{logged:?}");
}

#[test]
fn close_succeeds_on_all_ranks_if_a_step_awaiting_upload_was_evicted_from_ram() {
    let Some(_time) = simulated_time() else { return };
    let job = Job::new(Tiers::Bucket, 3);
    job.hangs.store(true, Ordering::SeqCst);
    let (steps, _) = job.run(
        |config| config.bucket.as_mut().unwrap().every = 5,
        |ckpt| {
            train(ckpt, 5..=5);
            while !job.has_begun.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
            train(ckpt, 6..=14);
            job.hangs.store(false, Ordering::SeqCst);
        },
    );
    assert_eq!(steps, [5]);
}

#[test]
fn stopping_job_uploads_its_final_step_ahead_of_older_queued_steps() {
    let job = Job::new(Tiers::DiskAndBucket, 1);
    job.hangs.store(true, Ordering::SeqCst);
    let (steps, logged) = job.run(
        |config| keep_every(config, 4),
        |ckpt| {
            train(ckpt, 4..=13);
            assert!(ckpt.stop_requested(13, 1, true));
            // After step 14 is sealed, the bucket's lane has heard of a last step.
            for step in [13, 14] {
                wait(&Weights::of(step as f32).save(ckpt, step, &[], &[]).unwrap(), Level::Disk);
            }
            job.hangs.store(false, Ordering::SeqCst);
        },
    );
    assert!(steps.ends_with(&[14]) && !steps.contains(&12), "{steps:?}");
    assert!(logged.iter().any(|text| text.starts_with("step 12 should stay")), "{logged:?}");
}

#[test]
fn stopping_job_without_a_disk_uploads_its_kept_steps_too() {
    let Some(_time) = simulated_time() else { return };
    let job = Job::new(Tiers::Bucket, 1);
    job.hangs.store(true, Ordering::SeqCst);
    let result = job.run(
        |config| keep_every(config, 2),
        |ckpt| {
            for step in 1..=3 {
                assert_eq!(ckpt.stop_requested(step, 1, step == 3), step == 3);
                save(ckpt, step, &[]);
                std::thread::sleep(Duration::from_secs(1));
            }
            job.hangs.store(false, Ordering::SeqCst);
        },
    );
    assert_eq!(result, (vec![2, 3], vec![]));
}
