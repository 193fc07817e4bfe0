//! The umask with which an agent creates a job's files. [`Umask::apply`] alone decides their permissions.
//!
//! The kernel applies the umask, so default ACLs and setgid folders work as they do without an agent.
//!
//! # Invariants
//!
//! - If a run's jobs had different umasks, that of the job that connected last counts.
//! - The umask of a command such as `tierkeep pin` applies only to that command's request.
//! - If the umask is unknown, only the user gets access.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering},
};

use rustix::{fs::Mode, process::umask};
use serde::{Deserialize, Serialize};
use tierkeep_proto::trainer as wire;

use super::{notify::locked, sys};

/// Denies all access to the group and to other users. An agent never denies a user anything.
const PRIVATE: u32 = 0o077;

/// The umask of this thread.
pub(crate) fn current() -> u32 {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let listed = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    listed.and_then(|bits| u32::from_str_radix(bits.trim(), 8).ok()).unwrap_or_else(|| {
        // The call reads the umask only by replacing it. A file that is created meanwhile is private.
        let before = umask(Mode::from_raw_mode(PRIVATE));
        umask(before);
        before.as_raw_mode()
    })
}

/// A umask as it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimedUmask {
    bits: u32,
    /// When the job connected. 0: this is the umask of a command, and not of a job.
    unix_ms: u64,
}

/// A umask that may be unknown. Clones share the value, so all of them follow a restarted job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Option<TimedUmask>", into = "Option<TimedUmask>")]
pub(crate) struct Umask(Arc<AtomicU64>);

/// In the atomic, this flag is above the bits of the umask, and the time is above the flag.
const IS_KNOWN: u64 = 1 << 6;
const TIME_SHIFT: u32 = 7;

impl Umask {
    pub(crate) fn of_command(bits: u32) -> Self {
        Some(TimedUmask { bits, unix_ms: 0 }).into()
    }

    /// Keeps the umask that a client has sent, unless a later one is known.
    pub(crate) fn set(&self, bits: u32, unix_ms: u64) {
        let value = unix_ms << TIME_SHIFT | IS_KNOWN | u64::from(bits & PRIVATE);
        self.0.fetch_max(value, Ordering::AcqRel);
    }

    /// Takes over `other` if it is that of a later job. Returns whether the bits have changed.
    pub(crate) fn follow(&self, other: &Self) -> bool {
        let before = self.bits();
        other.of_job().into_iter().for_each(|job| self.set(job.bits, job.unix_ms));
        before != self.bits()
    }

    pub(crate) fn known(&self) -> Option<TimedUmask> {
        let value = self.0.load(Ordering::Acquire);
        let bits = (value & u64::from(PRIVATE)) as u32;
        (value != 0).then_some(TimedUmask { bits, unix_ms: value >> TIME_SHIFT })
    }

    pub(crate) fn bits(&self) -> Option<u32> {
        self.known().map(|known| known.bits)
    }

    fn of_job(&self) -> Option<TimedUmask> {
        self.known().filter(|known| known.unix_ms > 0)
    }

    pub(crate) fn of(message: Option<wire::Umask>) -> Self {
        message.map(|wire::Umask { bits, unix_ms }| TimedUmask { bits, unix_ms }).into()
    }

    pub(crate) fn wire(&self) -> Option<wire::Umask> {
        self.known().map(|TimedUmask { bits, unix_ms }| wire::Umask { bits, unix_ms })
    }

    /// From now on, this thread and the threads that it starts create files with this umask.
    ///
    /// A container's seccomp filter may not let a thread have its own umask. The process then denies
    /// what any of its jobs has denied.
    pub(crate) fn apply(&self) {
        static DENIED: Mutex<u32> = Mutex::new(0);
        if sys::detach_umask().is_ok() {
            umask(Mode::from_raw_mode(self.bits().unwrap_or(PRIVATE)));
        } else if let Some(job) = self.of_job() {
            let mut denied = locked(&DENIED);
            if job.bits & !*denied != 0 {
                *denied = current() | job.bits;
                umask(Mode::from_raw_mode(*denied));
            }
        }
    }
}

impl PartialEq for Umask {
    fn eq(&self, other: &Self) -> bool {
        self.known() == other.known()
    }
}

impl Eq for Umask {}

impl From<Option<TimedUmask>> for Umask {
    fn from(known: Option<TimedUmask>) -> Self {
        let umask = Self::default();
        known.into_iter().for_each(|known| umask.set(known.bits, known.unix_ms));
        umask
    }
}

impl From<Umask> for Option<TimedUmask> {
    fn from(umask: Umask) -> Self {
        umask.known()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_follows_the_umask_of_its_latest_job_and_never_that_of_a_command() {
        let job = |bits, unix_ms| Umask::from(Some(TimedUmask { bits, unix_ms }));
        let run = Umask::default();
        let clone = run.clone();
        for (other, expected) in [
            (Umask::of_command(0), None),
            (job(0o077, 20), Some(0o077)),
            (job(0o022, 10), Some(0o077)),
            (Umask::default(), Some(0o077)),
            (job(0o702, 30), Some(0o002)),
        ] {
            run.follow(&other);
            assert_eq!(clone.bits(), expected);
            assert_eq!(Umask::of(run.wire()), run);
        }
    }
}
