//! Runs seeds, each in a child process of its own, so that no seed depends on those before it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::ErrorKind,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
    sync::Mutex,
    time::Instant,
};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tierkeep::util::notify::BEFORE_LOCK;

use crate::{cluster::Cluster, dice::Dice, job::Outcome, loss, os};

pub type Scenario = fn(&'static Cluster, u64) -> Outcome<()>;

/// Set in a child: its seed.
const CHILD: &str = "TIERKEEP_SIM_CHILD";

/// The last line of a story in which all guarantees held.
const PASSED: &str = "all guarantees held\n";

/// A child that takes so many real seconds is stuck.
const STUCK: u32 = 1800;

pub fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect(variable))
}

/// The files of a seed. The path is always the same, because tierkeep hashes it.
fn root(seed: u64) -> PathBuf {
    let test = crc32fast::hash(test_name().trim_start_matches("slow::").as_bytes());
    tierkeep::testing::folders::ram_parent().join(format!("tierkeep-sim-{test:08x}-{seed}"))
}

fn test_name() -> String {
    std::thread::current().name().unwrap().into()
}

fn cores() -> Vec<usize> {
    let allowed = sched_getaffinity(None).unwrap();
    (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect()
}

/// Runs the first `count` seeds, or those that the environment names, and fails if any of them does.
pub fn check(count: u64, at_once: usize, trial: Scenario) {
    check_from(1, count, at_once, trial);
}

/// The same, beginning with the seed `first`.
pub fn check_from(first: u64, count: u64, at_once: usize, trial: Scenario) {
    run_if_child(trial);
    check_stories(first, count, at_once, &story);
}

/// The same for a scenario that compares two runs. The seed `n` runs `trial` with `2n` and with `2n + 1`, and
/// `judge` gets both stories.
pub fn check_pairs(first: u64, count: u64, trial: Scenario, judge: fn(&str, &str) -> Outcome<()>) {
    run_if_child(trial);
    check_stories(first, count, usize::MAX, &|seed, worker| {
        let one = story(2 * seed, worker);
        if !one.ends_with(PASSED) {
            return one;
        }
        let other = story(2 * seed + 1, worker);
        match other.ends_with(PASSED).then(|| judge(&one, &other)) {
            Some(Err(why)) => format!("{one}{other}violation: {why}\n"),
            _ => one + &other,
        }
    });
}

fn check_stories(
    first: u64,
    count: u64,
    at_once: usize,
    story: &(dyn Fn(u64, usize) -> String + Sync),
) {
    let (first, count) = match number("TIERKEEP_SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (
            number("TIERKEEP_SIM_FIRST").unwrap_or(first),
            number("TIERKEEP_SIM_SEEDS").unwrap_or(count),
        ),
    };
    let seeds = Mutex::new(first..first + count);
    let begun = Instant::now();
    let failed = Mutex::new(Vec::new());
    let faults = Mutex::new(BTreeMap::new());
    let work = |worker| {
        for seed in std::iter::from_fn(|| seeds.lock().unwrap().next()) {
            let story = story(seed, worker);
            for line in story.lines() {
                if let Some((_, fault)) = line.split_once(" happens: ") {
                    *faults.lock().unwrap().entry(fault.to_owned()).or_insert(0) += 1;
                }
                if count == 1 {
                    println!("{line}");
                } else if let Some(figures) = line.strip_prefix("measured: ") {
                    println!("seed {seed}: {figures}");
                }
            }
            if !story.ends_with(PASSED) {
                println!("seed {seed}: {}", story.lines().last().unwrap_or_default());
                failed.lock().unwrap().push(seed);
            }
        }
    };
    std::thread::scope(|scope| {
        for worker in 0..cores().len().min(at_once) {
            let thread = std::thread::Builder::new().name(test_name());
            thread.spawn_scoped(scope, move || work(worker)).unwrap();
        }
    });
    let failed = failed.into_inner().unwrap();
    let faults = faults.into_inner().unwrap();
    let took = begun.elapsed().as_secs();
    println!("{count} seeds in {took} s, {} violations; faults: {faults:?}", failed.len());
    assert!(
        failed.is_empty(),
        "replay with `make sim SCENARIO={} SEED=...`, and NODES for a large job: {failed:?}",
        test_name()
    );
}

/// Creates and locks `root`. Waits if another process runs the same seed, as the tests of two checkouts may.
fn reserve(root: &Path) -> File {
    loop {
        // That process deletes the folder before it unlocks it.
        let lock = match fs::create_dir_all(root).and_then(|()| File::open(root)) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => {
                continue;
            }
            other => other.unwrap(),
        };
        lock.lock().unwrap();
        if root.metadata().is_ok_and(|now| now.ino() == lock.metadata().unwrap().ino()) {
            return lock;
        }
    }
}

/// Runs the calling test in a child process, and returns what that printed.
pub fn story(seed: u64, worker: usize) -> String {
    let root = root(seed);
    let _lock = reserve(&root);
    let _ = fs::remove_dir_all(root.join("nodes")); // Left by a run that was interrupted.
    // One thread runs at a time, and on one core they take turns several times faster.
    let mut core = CpuSet::new();
    let cores = cores();
    core.set(cores[(std::process::id() as usize + worker) % cores.len()]);
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", &test_name(), "--nocapture", "--quiet", "--test-threads=2"]);
    // SAFETY: the closure makes system calls and nothing else.
    unsafe {
        child.env(CHILD, seed.to_string()).pre_exec(move || {
            // Rust then maps no signal stack for each thread. A bad access still ends the process.
            libc::signal(libc::SIGSEGV, libc::SIG_IGN);
            libc::signal(libc::SIGBUS, libc::SIG_IGN);
            libc::alarm(STUCK);
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(sched_setaffinity(None, &core)?)
        });
    }
    let output = child.output().unwrap();
    fs::remove_dir_all(&root).unwrap();
    // The test harness adds this line by the real clock.
    let late = format!("test {} has been running for over 60 seconds\n", test_name());
    let story = String::from_utf8_lossy(&output.stdout).replace(&late, "");
    if output.status.success() {
        story
    } else {
        format!("{story}{}{}", String::from_utf8_lossy(&output.stderr), output.status)
    }
}

/// Once in how many locks a thread is preempted. Some races need many preemptions, and others need one
/// thread to run undisturbed for long.
fn preemption_interval(seed: u64) -> usize {
    let chosen = *Dice::new(seed.rotate_left(32)).pick(&[16, 64, 256]);
    number("TIERKEEP_SIM_PREEMPT").unwrap_or(chosen) as usize
}

/// In a child of [`story`], runs the trial and ends the process.
pub fn run_if_child(trial: Scenario) {
    let Some(seed) = number(CHILD) else { return };
    std::panic::set_hook(Box::new(|panic| {
        let panic = panic.to_string().replace('\n', " ");
        match loss::VIOLATION.get() {
            Some(first) => println!("violation: {first}; the check for lost data stopped: {panic}"),
            None => println!("violation: {panic}"),
        }
        std::process::exit(0);
    }));
    crate::common::time::log_if_asked();
    // Since Linux 6.17 a process on one core has 16 lists for all its waiting threads, by default.
    const PR_FUTEX_HASH: libc::c_int = 78;
    let lists = (4 * number("TIERKEEP_SIM_NODES").unwrap_or(256)).next_power_of_two();
    // SAFETY: the call takes numbers only.
    unsafe { libc::prctl(PR_FUTEX_HASH, 1_u64, lists, 0_u64, 0_u64) };
    let cluster = Cluster::new(&root(seed).join("nodes"));
    os::boot(seed);
    BEFORE_LOCK.set(os::locks::before_lock).unwrap();
    os::locks::preempt_once_in(preemption_interval(seed));
    // On a new thread, whose hash tables take their keys from the seed.
    let outcome = std::thread::spawn(move || trial(cluster, seed)).join().unwrap();
    println!("fingerprint of the threads' turns: {:016x}", os::halt());
    match outcome {
        Ok(()) => print!("{PASSED}"),
        Err(why) => println!("violation: {why}"),
    }
    std::process::exit(0);
}
