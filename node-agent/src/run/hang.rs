//! `tierkeep run --hang-after`: notices that the ranks on this node have stopped training.
//!
//! From its first step until it closes, each rank keeps a file `steps-<pid>` among the reports, and holds a
//! lock on it. The rank rewrites the file after each step, and while any rank of the job waits for tierkeep
//! (`python/tierkeep/_run/_supervisor.py`). At [`DUMP`] it writes its stacks to `stacks-<pid>`.
//!
//! # Invariants
//!
//! - Without a live rank that has finished a step, nothing hangs. So no start-up counts, not even after a
//!   restart by torchrun.
//! - Time in which this process was itself stopped does not count, because the job was suspended.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use tierkeep::util::clock::{Clock, Deadline, SystemClock};

use super::{child, messages::error};
use crate::exit::print_line;

/// The exit code after a hang, which is that of `timeout`.
pub(super) const HUNG: i32 = 124;
/// A process without a handler ignores this signal.
const DUMP: i32 = libc::SIGURG;
const DUMP_WITHIN: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The text of each live rank's file, by the rank's pid here and the file's name.
type Ranks = BTreeMap<(i32, String), String>;

pub(super) struct HangWatch {
    reports: PathBuf,
    limit: Duration,
    ranks: Ranks,
    looked_at: Duration,
    silent_for: Duration,
}

impl HangWatch {
    pub(super) fn new(reports: &Path, limit: Duration) -> Self {
        Self {
            reports: reports.into(),
            limit,
            ranks: Ranks::new(),
            looked_at: SystemClock.monotonic(),
            silent_for: Duration::ZERO,
        }
    }

    /// Call this several times a second.
    pub(super) fn has_hung(&mut self) -> bool {
        let now = SystemClock.monotonic();
        let passed = now.saturating_sub(self.looked_at);
        if passed < LOOK_EVERY {
            return false;
        }
        self.looked_at = now;
        let ranks = live_ranks(&self.reports);
        if ranks.is_empty() || ranks != self.ranks {
            self.silent_for = Duration::ZERO;
        } else {
            self.silent_for += passed.min(4 * LOOK_EVERY);
        }
        self.ranks = ranks;
        self.silent_for >= self.limit
    }

    /// Logs the hang, and where each rank is.
    pub(super) fn report(&self) {
        error(format_args!(
            "no training step has ended for {} s, so the command is killed. If it was only busy, as \
             with an evaluation, raise --hang-after",
            self.limit.as_secs()
        ));
        for (pid, _) in self.ranks.keys().filter(|(pid, _)| *pid > 0) {
            child::send(*pid, DUMP);
        }
        let deadline = Deadline::after(&SystemClock, DUMP_WITHIN);
        for ((pid, name), text) in &self.ranks {
            let path = self.reports.join(name.replacen("steps", "stacks", 1));
            let rank = text.split(',').next().unwrap_or_default();
            let stacks = read_when_written(&path, &deadline);
            let stacks = stacks.as_deref().unwrap_or("It does not answer: it may be stopped.");
            print_line(&format!("tierkeep: {rank} (process {pid}):"));
            // Python lists the main thread last, and that one is most often in the user's code.
            stacks.rsplit("\n\n").flat_map(str::lines).for_each(print_line);
        }
    }
}

/// The text of a file, once it has stopped growing.
fn read_when_written(path: &Path, deadline: &Deadline) -> Option<String> {
    let read = || String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let mut text = read();
    while deadline.left(&SystemClock).is_some() {
        SystemClock.pause(Duration::from_millis(50));
        let before = std::mem::replace(&mut text, read());
        if !text.is_empty() && text == before {
            break;
        }
    }
    Some(text).filter(|text| !text.is_empty())
}

fn live_ranks(reports: &Path) -> Ranks {
    let mut ranks = Ranks::new();
    for entry in fs::read_dir(reports).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("steps-")
            && let Ok(file) = File::open(entry.path())
            && let Some(pid) = lock_holder(&file)
        {
            ranks.insert((pid, name), std::io::read_to_string(file).unwrap_or_default());
        }
    }
    ranks
}

fn lock_holder(file: &File) -> Option<i32> {
    // SAFETY: zeros are a valid `flock`, which covers the whole file.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::F_WRLCK as _;
    // SAFETY: the descriptor is open, and the call only fills `lock`.
    let has_answered = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &raw mut lock) } == 0;
    (has_answered && i32::from(lock.l_type) != libc::F_UNLCK).then_some(lock.l_pid)
}
