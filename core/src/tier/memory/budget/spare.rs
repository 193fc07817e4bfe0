//! Lets the processes of one budget ask each other for the memory of further slots
//! (`tier::memory::slots::further`).
//!
//! They share a file with two times of the machine's monotonic clock: when a rank last said that it has
//! further slots, and when a request last lacked memory.
//!
//! # Invariants
//!
//! - Both signals expire. So nobody waits for a process that is dead or frozen, and nothing is cleaned up.
//! - Only a rank that wants a further slot creates the file. So a full tmpfs cannot refuse the other signal.

use std::{
    fs::OpenOptions,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use super::open_lock;
use crate::{
    error::{Context, Result},
    util::{
        clock::{Clock, SystemClock},
        sys::{ProcessUserGuard, open_regular},
    },
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Signal {
    /// Some rank has further slots, and gives them back on request.
    InUse,
    /// Their memory is needed.
    Wanted,
}

impl Signal {
    fn offset(self) -> u64 {
        8 * self as u64
    }

    fn lifetime(self) -> Duration {
        match self {
            Self::InUse => Duration::from_secs(2),
            // A new job takes its slots and replicas one after the other.
            Self::Wanted => Duration::from_secs(60),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SpareSignals {
    path: PathBuf,
    /// An agent's threads act for its users, and its file is its own.
    is_of_agent: bool,
}

impl SpareSignals {
    pub(super) fn new(dir: &Path) -> Self {
        Self { path: dir.join(".further-slots"), is_of_agent: false }
    }

    pub(super) fn of_agent(dir: &Path) -> Self {
        Self { is_of_agent: true, ..Self::new(dir) }
    }

    pub(crate) fn raise(&self, signal: Signal) -> Result<()> {
        let _user = self.is_of_agent.then(ProcessUserGuard::begin);
        let until = SystemClock.monotonic() + signal.lifetime();
        let bytes = u64::try_from(until.as_millis()).unwrap_or(0).to_le_bytes();
        let file = open_lock(&self.path).at("open", &self.path)?;
        file.write_all_at(&bytes, signal.offset()).at("write", &self.path)
    }

    pub(crate) fn is_raised(&self, signal: Signal) -> bool {
        let _user = self.is_of_agent.then(ProcessUserGuard::begin);
        let mut bytes = [0; 8];
        let file = open_regular(OpenOptions::new().read(true), &self.path);
        if file.and_then(|file| file.read_exact_at(&mut bytes, signal.offset())).is_err() {
            return false;
        }
        // A later time is from before a reboot.
        let now = SystemClock.monotonic();
        (now..=now + signal.lifetime()).contains(&Duration::from_millis(u64::from_le_bytes(bytes)))
    }
}
