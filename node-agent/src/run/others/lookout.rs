//! Ends the pause between two snapshots early for a new model, or for a step without a marker.
//!
//! # Invariants
//!
//! - It decides only when a snapshot is taken. What it overlooks is stored after the full pause.

use std::{
    collections::{HashSet, VecDeque},
    fs,
    path::Path,
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::Duration,
};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    select::{Scope, is_excluded_by_name, may_be_model},
    unmarked::QUIET_NS,
};
use crate::run::listing::{cpu_time, digest, modified_ns, now_ns, parent};

const INTERVAL: Duration = Duration::from_secs(1);
/// The folder may have a data set.
const ENTRIES_MAX: usize = 2000;
const ENTRIES_OF_A_DIRECTORY_MAX: usize = 500;

#[derive(Default)]
pub(super) struct Lookout {
    versions: HashSet<u64>,
    /// When it has ended the last pause.
    ended_at: Option<Duration>,
}

impl Lookout {
    /// Like `recv_timeout`, but may time out early.
    pub(super) fn wait<T>(
        &mut self,
        queue: &Receiver<T>,
        scope: &Scope,
        pause: Duration,
    ) -> Result<T, RecvTimeoutError> {
        if scope.has_ended || scope.output.is_some() {
            return queue.recv_timeout(pause);
        }
        let begun = SystemClock.monotonic();
        // Early snapshots get a fifth of the time, and the search 0.2 % of a core.
        let mut interval = self.ended_at.take().map_or(INTERVAL, |at| (begun - at) * 4);
        loop {
            interval = interval.max(INTERVAL);
            let left = pause.saturating_sub(SystemClock.monotonic() - begun);
            match queue.recv_timeout(interval.min(left)) {
                Err(RecvTimeoutError::Timeout) if interval < left => {}
                other => return other,
            }
            let cpu_before = cpu_time();
            let known = std::mem::replace(&mut self.versions, quiet_versions(scope));
            if !self.versions.is_subset(&known) {
                self.ended_at = Some(SystemClock.monotonic());
                return Err(RecvTimeoutError::Timeout);
            }
            interval = cpu_time().saturating_sub(cpu_before) * 500;
        }
    }
}

/// Identifies the urgent files that are no longer being written.
fn quiet_versions(scope: &Scope) -> HashSet<u64> {
    let Scope { folder, tiers, step, .. } = scope;
    let mut versions = HashSet::new();
    let mut dirs = VecDeque::from([String::new()]);
    let mut seen = 0;
    while let Some(dir) = dirs.pop_front().filter(|_| seen < ENTRIES_MAX) {
        let entries = fs::read_dir(folder.path.join(&dir)).into_iter().flatten().flatten();
        for entry in entries.take(ENTRIES_OF_A_DIRECTORY_MAX) {
            seen += 1;
            let name = Path::new(&dir).join(entry.file_name()).to_string_lossy().into_owned();
            let is_step = folder.is_named_like_step(&name);
            let is_checkpoint = is_step && !step.is_empty();
            if is_checkpoint || is_excluded_by_name(&name) || tiers.contains(&entry.path()) {
                continue;
            }
            let Ok(found) = entry.metadata() else { continue };
            let is_urgent = is_step
                || may_be_model(&name, found.len())
                || folder.is_named_like_step(parent(&name));
            if found.is_dir() {
                dirs.push_back(name);
            } else if is_urgent && now_ns() - modified_ns(&found) >= QUIET_NS {
                versions.insert(digest((name, found.len(), modified_ns(&found))));
            }
        }
    }
    versions
}
