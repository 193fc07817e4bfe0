//! Names and places as people have them: any directory name, a full disk, a step that was copied alone, a
//! mount of a bucket.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use crate::common::{
    Places, SIZES, SMALL, close, config, files, installed, mount::Mount, resume, train,
};
use tierkeep::{
    ErrorKind,
    catalog::{resume_point::ResumeRequest, retention::Collected},
    checkpointer::Checkpointer,
    config::retention::Policy,
    ids::Rank,
    restore::{
        gc::{collect, plan},
        reader::Reader,
    },
    tier::{Created, Tier, disk::DiskTier, read_record},
};

fn steps(destination: &Path, ram: &Path) -> Vec<u64> {
    let reader = Reader::open(destination, Some(ram)).unwrap();
    reader.steps().unwrap().iter().map(|info| info.key.step.0).collect()
}

#[test]
fn any_directory_name_is_a_valid_run_name() {
    let places = Places::new();
    let longest = "lr=0.1,".repeat(33) + "seed=1";
    for name in [
        "lr=0.1,bs=32",
        "my run",
        "2026-12-18T10:00+01:00",
        "größe",
        "run[1] {a} (b)",
        "🚀",
        "a%20b",
        "it's \"it\" #1? *\\\\",
        " ~ ",
        &longest,
    ] {
        let config = config(&places.destination().with_file_name(name), places.ram(), 0, 1);
        let ckpt = Checkpointer::open(config.clone()).unwrap_or_else(|e| panic!("{name}: {e}"));
        resume(&ckpt, &SMALL).unwrap();
        train(&ckpt, &SMALL, 1..=2);
        assert_eq!(steps(&config.ram_dir(), places.ram()), [1, 2], "{name}");
        close(&ckpt);
        let again = Checkpointer::open(config).unwrap();
        assert_eq!(resume(&again, &SMALL).unwrap(), 2, "{name}");
    }
}

#[test]
fn concurrently_deleted_checkpoint_is_reported_as_missing_instead_of_corrupt() {
    let places = Places::new();
    let ckpt = places.open();
    resume(&ckpt, &SMALL).unwrap();
    train(&ckpt, &SMALL, 1..=1);
    close(&ckpt);
    let reader = Reader::open(&places.destination(), Some(places.ram())).unwrap();
    let (key, ..) = reader.choose(&ResumeRequest::default()).unwrap();
    let step = places.destination().join(format!("{:020}", 1));
    std::fs::remove_file(places.destination().join(key.manifest(Rank(0)))).unwrap();
    assert_eq!(reader.shard(&key, Rank(0)).unwrap_err().kind(), ErrorKind::Corrupt);
    tierkeep::testing::folders::remove(step).unwrap();
    assert_eq!(reader.shard(&key, Rank(0)).unwrap_err().kind(), ErrorKind::NotFound);
}

/// Fills what is left of a file system, with one file or with many.
fn fill(dir: &Path, with_files: bool) {
    let mut number = 0;
    while with_files && std::fs::File::create(dir.join(format!("f{number}"))).is_ok() {
        number += 1;
    }
    if !with_files {
        let all = std::fs::write(dir.join("filler"), vec![1; 64 << 20]);
        assert_eq!(all.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    }
}

#[test]
#[ignore = "make test-system: needs root"]
fn gc_frees_space_on_a_completely_full_disk() {
    for (options, with_files) in [("size=8m", false), ("size=64m,nr_inodes=120", true)] {
        let places = Places::new();
        let mount = Mount::new(&places.destination().join("disk"), options);
        let destination = mount.0.join("run");
        let mut config = config(&destination, places.ram(), 0, 1);
        config.keep_last = Some(10);
        let ckpt = Checkpointer::open(config).unwrap();
        resume(&ckpt, &[1 << 20]).unwrap();
        train(&ckpt, &[1 << 20], 1..=4);
        for is_alive in [true, false] {
            if !is_alive {
                close(&ckpt);
            }
            fill(&mount.0, with_files);
            let reader = Reader::open(&destination, Some(places.ram())).unwrap();
            let keep_last = if is_alive { 3 } else { 1 };
            let policy = Policy {
                keep_last,
                every: 1,
                keep_every: None,
                keep_hours: None,
                abandoned: false,
            };
            let plan = plan(&reader, &policy).unwrap();
            assert_eq!(plan.victims.len(), if is_alive { 1 } else { 2 }, "{options}");
            let collected = collect(&reader, &plan, Duration::ZERO);
            assert_eq!(collected.unwrap(), (Collected::All, 0), "{options}, alive: {is_alive}");
            // There is room for as much as the checkpoint had.
            std::fs::write(mount.0.join(format!("room-{is_alive}")), vec![1; 1 << 20]).unwrap();
        }
        let reader = Reader::open(&destination, Some(places.ram())).unwrap();
        let (key, ..) = reader.choose(&ResumeRequest::default()).unwrap();
        assert_eq!(key.step.0, 4);
        assert_eq!(files(&destination).iter().filter(|f| f.starts_with("_staging")).count(), 0);
    }
}

/// `cp -r from to`
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    let done = Command::new("cp").arg("-r").args([from, to]).status().unwrap();
    assert!(done.success());
}

#[test]
fn step_directory_copied_out_of_its_run_can_be_read_and_resumed() {
    let places = Places::new();
    let mut config = places.config();
    config.keep_last = Some(10);
    for steps in [1..=3, 4..=5] {
        let ckpt = Checkpointer::open(config.clone()).unwrap();
        resume(&ckpt, &SIZES).unwrap();
        train(&ckpt, &SIZES, steps);
        close(&ckpt);
    }
    let best = places.destination().with_file_name("best");
    for step in [2, 4] {
        copy(&places.destination().join(format!("{step:020}")), &best);
    }
    let reader = Reader::open(&best, Some(places.ram())).unwrap();
    let (key, savers, _) = reader.choose(&ResumeRequest::default()).unwrap();
    assert_eq!((key.step.0, &*savers), (4, &[0][..]));
    let lineage = reader.steps().unwrap().iter().all(|info| info.in_lineage);
    assert!(lineage, "each attempt's steps lead to the next one's");
    let newest = Reader::open(&places.destination().join(format!("{:020}", 5)), Some(places.ram()));
    let why = newest.map(drop).unwrap_err().to_string();
    assert!(why.contains("is step 5 of a run: give "), "{why}");
    let lone = places.destination().with_file_name("lone");
    copy(&places.destination().join(format!("{:020}", 3)), &lone);
    for named in [lone.clone(), lone.join(format!("{:020}", 3))] {
        let reader = Reader::open(&named, Some(places.ram())).unwrap();
        assert_eq!(
            reader.choose(&ResumeRequest::default()).unwrap().0.step.0,
            3,
            "{}",
            named.display()
        );
    }
    let before = files(&best);
    assert!(!before.iter().any(|file| file.starts_with("attempts")), "a reader writes nothing");
    config.destination = best.clone();
    // The first start dies before it saves: the next one still finds the copy.
    for _ in 0..2 {
        let ckpt = Checkpointer::open(config.clone()).unwrap();
        assert_eq!(resume(&ckpt, &SIZES).unwrap(), 4);
    }
    let ckpt = Checkpointer::open(config.clone()).unwrap();
    assert_eq!(resume(&ckpt, &SIZES).unwrap(), 4);
    train(&ckpt, &SIZES, [5]);
    close(&ckpt);
    places.wipe_ram();
    assert_eq!(steps(&best, places.ram()), [2, 4, 5]);
    assert_eq!(resume(&Checkpointer::open(config).unwrap(), &SIZES).unwrap(), 5);
}

/// A bucket in rclone's memory, mounted.
struct Rclone(std::process::Child, tempfile::TempDir);

impl Rclone {
    fn new(cache: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("my drive");
        std::fs::create_dir(&at).unwrap();
        let mut rclone = Command::new(installed("stores/bin/rclone"));
        rclone.args([
            "mount",
            ":memory:bucket",
            "--config",
            "/dev/null",
            "--vfs-cache-mode",
            cache,
        ]);
        rclone.arg("--cache-dir").arg(dir.path().join("cache")).arg(&at);
        let mut mount = Self(rclone.spawn().unwrap(), dir);
        let begun = Instant::now();
        let table = || std::fs::read_to_string("/proc/self/mounts").unwrap();
        let name = at.display().to_string().replace(' ', "\\040");
        while !table().contains(&name) {
            assert!(mount.0.try_wait().unwrap().is_none(), "rclone could not mount");
            assert!(begun.elapsed() < Duration::from_secs(60), "rclone does not mount");
            std::thread::sleep(Duration::from_millis(20));
        }
        mount
    }

    fn at(&self) -> std::path::PathBuf {
        self.1.path().join("my drive")
    }
}

impl Drop for Rclone {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.at()).status();
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "make test-system: needs root and rclone"]
fn file_creation_is_exclusive_on_a_mount_without_links() {
    let mount = Rclone::new("writes");
    let open = || DiskTier::open(&mount.at().join("run")).unwrap();
    for name in ["a/first", "a/second", "a/third"] {
        let create = |n: u8| open().create(name, &[n; 64]).unwrap() == Created::New;
        let first: Vec<u8> = std::thread::scope(|scope| {
            let racers: Vec<_> = (0..8).map(|n| (n, scope.spawn(move || create(n)))).collect();
            racers.into_iter().filter_map(|(n, racer)| racer.join().unwrap().then_some(n)).collect()
        });
        assert_eq!(first.len(), 1, "{name}: {first:?}");
        assert_eq!(read_record(&open(), name).unwrap(), [first[0]; 64]);
    }
}

#[test]
#[ignore = "make test-system: needs root and rclone"]
fn run_works_on_a_mount_without_links_with_or_without_caching() {
    for cache in ["writes", "off"] {
        let mount = Rclone::new(cache);
        let places = Places::new();
        let mut config = config(&mount.at().join("gpt"), places.ram(), 0, 1);
        config.keep_last = Some(1);
        let ckpt = Checkpointer::open(config.clone()).unwrap();
        resume(&ckpt, &SIZES).unwrap();
        train(&ckpt, &SIZES, 1..=4);
        close(&ckpt);
        places.wipe_ram();
        let ckpt = Checkpointer::open(config).unwrap();
        assert_eq!(resume(&ckpt, &SIZES).unwrap(), 4, "{cache}");
    }
}
