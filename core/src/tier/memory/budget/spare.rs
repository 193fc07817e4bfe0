//! Lets the processes of one budget ask each other for the memory of further slots
//! (`tier::memory::slots::further`).
//!
//! Each signal is an empty file, whose modification time says when it was last raised.
//!
//! # Invariants
//!
//! - Both signals expire. So nobody waits for a process that is dead or frozen, and nothing is cleaned up.
//! - The files take no memory. So a full tmpfs cannot refuse a signal, and a finished job leaves no page.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use super::open_lock;
use crate::{
    error::{Context, Result},
    util::{
        clock::{Clock, SystemClock},
        sys::ProcessUserGuard,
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
    fn file_name(self) -> &'static str {
        match self {
            Self::InUse => ".further-slots-in-use",
            Self::Wanted => ".further-slots-wanted",
        }
    }

    fn lifetime(self) -> Duration {
        match self {
            Self::InUse => Duration::from_secs(5),
            // A new job takes its slots and replicas one after the other.
            Self::Wanted => Duration::from_secs(60),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SpareSignals {
    dir: PathBuf,
    /// An agent's threads act for its users, and its files are its own.
    is_of_agent: bool,
}

impl SpareSignals {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.into(), is_of_agent: false }
    }

    pub(super) fn of_agent(dir: &Path) -> Self {
        Self { is_of_agent: true, ..Self::new(dir) }
    }

    pub(crate) fn raise(&self, signal: Signal) -> Result<()> {
        let _user = self.is_of_agent.then(ProcessUserGuard::begin);
        let path = self.dir.join(signal.file_name());
        let file = open_lock(&path).at("open", &path)?;
        let now = UNIX_EPOCH + Duration::from_millis(SystemClock.unix_ms());
        // Only the file's owner may choose its time. For other users, the kernel sets it.
        file.set_modified(now).or_else(|_| file.set_len(0)).at("write", &path)
    }

    pub(crate) fn is_raised(&self, signal: Signal) -> bool {
        let _user = self.is_of_agent.then(ProcessUserGuard::begin);
        let metadata = fs::symlink_metadata(self.dir.join(signal.file_name()));
        let Ok(raised) = metadata.and_then(|it| it.modified()) else { return false };
        let raised = raised.duration_since(UNIX_EPOCH).unwrap_or_default();
        // The clock may have been set back.
        raised.abs_diff(Duration::from_millis(SystemClock.unix_ms())) <= signal.lifetime()
    }
}
