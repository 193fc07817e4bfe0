//! Lets the ranks of a node use a shared decisions directory as one client, so that the load on the file
//! server does not grow with the ranks of a node. They meet in a directory of the node's RAM.
//!
//! - **Reports.** Each rank notes its shard there, and the last one reports for all of them.
//! - **Reads.** Once the job is known to span nodes, ranks read a snapshot of the directory. Whoever finds
//!   it stale lists the directory for all, less often the longer nothing has happened. A listing is also
//!   the one read that NFS does not answer from its cache.
//!
//! # Invariants
//!
//! - Decisions are still made in the shared directory, so an old snapshot only delays a rank.
//! - A rank's snapshots never go back in time, and include what it has recorded itself.
//! - When the saves of all ranks have returned, all shards are reported.
//! - No rank waits for another one here. If RAM is full, each uses the directory by itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{COMPLETE, RankProgress, local::LocalDecisions, poll_interval, topic::Topic};
use crate::{
    config::Config,
    error::Result,
    format::{paths::AttemptDir, ranks::ranges},
    ids::AttemptRef,
    util::{
        clock::{Clock, SystemClock},
        files::{make_dirs, write_note},
        notify::locked,
    },
};

/// The oldest snapshot that a rank uses.
const AGE_MAX: Duration = Duration::from_secs(2);
/// The reads of one turn of a lane come within this time, and share a snapshot.
const TURN: Duration = Duration::from_millis(2);
/// After this time a report goes without the node's other ranks, so that messages name only the late ones.
const REPORT_WITHIN: Duration = Duration::from_secs(1);
/// So many ranks always fit into a file name.
const RANKS_A_NAME: usize = 24;

const MEMBER: &str = "member-";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// When the listing began, and when one last differed from the one before.
    listed: Duration,
    changed: Duration,
    /// `None` for texts that few ranks read.
    pub(super) texts: BTreeMap<String, Option<String>>,
}

#[derive(Debug, Default)]
struct State {
    snapshot: Arc<Snapshot>,
    /// When this rank last looked for a newer snapshot.
    checked: Duration,
    /// Snapshots up to this time are of no use.
    outdated: Duration,
    /// When this rank last did something that other nodes will answer.
    acted: Duration,
    /// When it last asked where the job stops.
    asked_for_stop: Option<Duration>,
    /// Steps whose report waits for other ranks of the node, and since when.
    unreported: BTreeMap<u64, Duration>,
}

/// One rank's part in that.
#[derive(Debug)]
pub(super) struct NodeView {
    shared: Arc<LocalDecisions>,
    dir: PathBuf,
    notes: LocalDecisions,
    rank: u32,
    pub(super) leads: bool,
    poll: Duration,
    spans_nodes: AtomicBool,
    state: Mutex<State>,
}

impl NodeView {
    pub(super) fn join(shared: Arc<LocalDecisions>, config: &Config, attempt: &AttemptRef) -> Self {
        let all = config.ram_dir().join("_node");
        for entry in fs::read_dir(&all).into_iter().flatten().flatten() {
            let other = entry.file_name().to_str().and_then(AttemptDir::parse);
            if other.is_some_and(|other| other.number < attempt.number) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let dir = all.join(attempt.dir());
        let notes = LocalDecisions::new(dir.clone());
        let rank = config.rank;
        let _ = make_dirs(&dir, false);
        if config.saves() {
            let _ = notes.record(&format!("{MEMBER}{rank}"), COMPLETE);
        }
        let leads = config.leads();
        let poll = poll_interval(config);
        let (spans_nodes, state) = Default::default();
        Self { shared, dir, notes, rank, leads, poll, spans_nodes, state }
    }

    pub(super) fn spans_nodes(&self) -> bool {
        self.spans_nodes.load(Ordering::Acquire)
    }

    pub(super) fn look_for_other_nodes(&self) -> Result<()> {
        if !self.spans_nodes() && self.shared.get(&Topic::SeveralNodes.name())?.is_some() {
            self.spans_nodes.store(true, Ordering::Release);
        }
        Ok(())
    }

    pub(super) fn expect_news(&self) {
        locked(&self.state).acted = SystemClock.monotonic();
    }

    /// This rank has changed the directory.
    pub(super) fn outdate(&self) {
        locked(&self.state).outdated = SystemClock.monotonic();
    }

    /// A stop is proposed two intervals ahead, so the snapshot may lag by a part of one.
    pub(super) fn before_stop_check(&self) {
        let mut state = locked(&self.state);
        let now = SystemClock.monotonic();
        let interval = now.saturating_sub(state.asked_for_stop.replace(now).unwrap_or(now));
        state.outdated = state.outdated.max(now.saturating_sub(interval / 4));
    }

    /// The directory as it was a moment ago.
    pub(super) fn snapshot(&self) -> Result<Arc<Snapshot>> {
        let now = SystemClock.monotonic();
        let file = self.dir.join("snapshot");
        let (mut newest, outdated, acted) = {
            let state = locked(&self.state);
            if state.snapshot.listed > state.outdated && now < state.checked + TURN {
                return Ok(state.snapshot.clone());
            }
            (state.snapshot.clone(), state.outdated, state.acted)
        };
        let lock = File::open(&self.dir);
        let is_listed = lock.as_ref().is_ok_and(|dir| dir.try_lock().is_err());
        let stored = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let is_newer =
            |it: &Snapshot| (newest.listed..=SystemClock.monotonic()).contains(&it.listed);
        if let Some(stored) = stored.filter(is_newer) {
            newest = Arc::new(stored);
        }
        let age_max = match (self.leads, is_listed) {
            (true, _) => TURN,
            (false, true) => AGE_MAX, // Another rank is at it.
            _ => {
                (now.saturating_sub(newest.changed.max(acted)) / 3).max(2 * self.poll).min(AGE_MAX)
            }
        };
        let is_old = newest.listed <= outdated || now >= newest.listed + age_max;
        let listed = is_old.then(|| self.list(&newest)).transpose();
        if let Ok(Some(bytes)) = listed.as_ref().map(|it| serde_json::to_vec(it.as_ref()?).ok()) {
            let _ = write_note(&file, &bytes);
        }
        let _ = lock.map(|dir| dir.unlock()); // A forked child may have the descriptor too.
        let newest = listed?.map_or(newest, Arc::new);
        let mut state = locked(&self.state);
        if newest.listed >= state.snapshot.listed {
            (state.snapshot, state.checked) = (newest, SystemClock.monotonic());
        }
        Ok(state.snapshot.clone())
    }

    fn list(&self, before: &Snapshot) -> Result<Snapshot> {
        let listed = SystemClock.monotonic();
        let mut now = Snapshot { listed, changed: before.changed, texts: BTreeMap::new() };
        for name in self.shared.names("")? {
            let text = match (before.texts.get(&name), Topic::of(&name)) {
                (Some(known), _) => known.clone(),
                (_, Some(Topic::Digest)) => continue,
                (_, Some(Topic::Report(_) | Topic::Mark | Topic::Due | Topic::Plan)) => None,
                (_, topic) => {
                    now.changed = listed;
                    match topic {
                        Some(Topic::Sealed) => Some(COMPLETE.into()),
                        _ => self.shared.get(&name)?,
                    }
                }
            };
            now.texts.insert(name, text);
        }
        Ok(now)
    }

    /// Reports that this rank has its shard of `step` in RAM.
    pub(super) fn report_in_ram(&self, step: u64) -> Result<()> {
        let is_noted = self.notes.record(&format!("{step}-{}", self.rank), COMPLETE).is_ok();
        self.expect_news();
        if is_noted && !self.noted(MEMBER).is_subset(&self.noted(&format!("{step}-"))) {
            locked(&self.state).unreported.insert(step, SystemClock.monotonic());
            return Ok(());
        }
        self.report_noted(step)
    }

    /// Sends the reports that other ranks of the node have held up.
    pub(super) fn report_late(&self) -> Result<()> {
        let waiting = locked(&self.state).unreported.clone();
        for (step, since) in waiting {
            if SystemClock.monotonic() >= since + REPORT_WITHIN {
                if !self.noted(MEMBER).is_subset(&self.noted(&format!("{step}-"))) {
                    self.report_noted(step)?;
                }
                locked(&self.state).unreported.remove(&step);
            }
        }
        Ok(())
    }

    /// The outcome of the steps up to `step` in RAM is known.
    pub(super) fn forget_in_ram(&self, step: u64) -> Result<()> {
        locked(&self.state).unreported.retain(|other, _| *other > step);
        // Other ranks may still look at the notes of this step.
        let is_old = |name: &&String| {
            name.split_once('-')
                .and_then(|parts| parts.0.parse().ok())
                .is_some_and(|own: u64| own < step)
        };
        self.notes.names("")?.iter().filter(is_old).try_for_each(|name| self.notes.forget(name))
    }

    fn noted(&self, prefix: &str) -> BTreeSet<u32> {
        let names = self.notes.names(prefix).unwrap_or_default();
        names.iter().filter_map(|name| name[prefix.len()..].parse().ok()).collect()
    }

    fn report_noted(&self, step: u64) -> Result<()> {
        let ranks = Vec::from_iter(&self.noted(&format!("{step}-")) | &[self.rank].into());
        let name = Topic::Report(RankProgress::InRam).at(step);
        let report = |ranks| self.shared.record(&name.with(ranges(ranks)), COMPLETE).map(drop);
        ranks.chunks(RANKS_A_NAME).try_for_each(report)
    }
}

impl Drop for NodeView {
    fn drop(&mut self) {
        let _ = self.notes.forget(&format!("{MEMBER}{}", self.rank));
        if self.noted(MEMBER).is_empty() {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}
