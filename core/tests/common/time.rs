//! Runs a test on the simulated clock of `tierkeep_test_os`.
//!
//! One thread runs at a time, and time passes only while all threads wait. A long wait therefore costs
//! nothing, and "sleep, then check" means the same on every machine: after any sleep, every thread has
//! done all that it could do. The test's seed chooses the order of the threads.
//!
//! Tests that use child processes, TCP or tokio need real time, and so do tests of parallel threads.

use std::{os::unix::process::CommandExt as _, process::Command};

use tracing_subscriber::{filter::Targets, fmt::format::Writer, prelude::*};

/// Set in the child process that runs the test.
const CHILD: &str = "TIERKEEP_TEST_SIMULATED";

/// Ends the simulation when it is dropped.
pub struct SimulatedTime(());

impl Drop for SimulatedTime {
    fn drop(&mut self) {
        tierkeep_test_os::halt();
    }
}

/// Use it in the first line of a test: `let Some(_time) = simulated_time() else { return };`.
///
/// A simulation needs a process of its own. So this runs the calling test again in a child process, where
/// it returns `Some`. In the parent it panics if the child failed, and otherwise returns `None`.
pub fn simulated_time() -> Option<SimulatedTime> {
    let test = std::thread::current().name().unwrap().to_owned();
    let seed = super::trials::seed();
    if std::env::var_os(CHILD).is_some() {
        // This seeds the names of temporary directories from the real clock. From the simulated one,
        // all tests would get the same names.
        drop(tempfile::tempdir());
        log_if_asked();
        tierkeep_test_os::boot(seed);
        return Some(SimulatedTime(()));
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args(["--exact", &test, "--include-ignored", "--nocapture", "--test-threads=2"])
        .env(CHILD, "1");
    // SAFETY: the closure makes one system call.
    unsafe {
        child.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
    let output = child.output().unwrap();
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    print!("{out}{err}");
    assert!(
        output.status.success() && out.contains("1 passed"),
        "failed on simulated time with TIERKEEP_TEST_SEED={seed}: {}",
        output.status
    );
    None
}

/// If `TIERKEEP_LOG` is set, prints the log with the simulated time and node.
pub fn log_if_asked() {
    let Ok(filter) = std::env::var("TIERKEEP_LOG") else { return };
    let filter: Targets = filter.parse().expect("TIERKEEP_LOG is a filter");
    let stamp: fn(&mut Writer<'_>) -> std::fmt::Result = |line| {
        let now = tierkeep_test_os::now();
        let node = tierkeep_test_os::machine();
        write!(line, "{:10.6}     node {}", now.as_secs_f64(), node.unwrap_or(0))
    };
    let lines = tracing_subscriber::fmt::layer().with_timer(stamp).with_target(false);
    tracing_subscriber::registry().with(lines).with(filter).init();
}
