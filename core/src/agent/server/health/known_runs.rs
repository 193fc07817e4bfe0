//! The runs that have had ranks on this node, in the agent's state directory. After a reboot nothing else
//! says where they are, or what was uploaded: the agent has no credentials for a bucket without a job.
//! A run of which this node has only a pointer is there too, to be reported if all its nodes are lost.
//!
//! # Invariants
//!
//! - Only the agent's own user reads and writes the file, because it names users that the agent acts as.
//! - No save and no maintenance round waits for the file.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Once, OnceLock},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{RunId, run_id};
use crate::{
    agent::server::rank::HostedRank,
    catalog::pointer::Pointer,
    cluster::RunLocation,
    error::{Context, Error, Result},
    format::paths::CheckpointKey,
    util::{
        clock::{Clock, SystemClock},
        files::{sync_dir, write_note},
        notify::locked,
        sys::ProcessUserGuard,
        thread,
    },
};

const FILE: &str = "known-runs";

/// Beyond this, the run that was started longest ago is forgotten.
const RUNS_MAX: usize = 256;

/// A run is forgotten after no node has had it for this long. Its disk may not be mounted yet.
const GONE_FOR: Duration = Duration::from_secs(3600);

const RETRY_AFTER: Duration = Duration::from_secs(30);

/// A [`RunLocation`] that has not been validated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RawLocation {
    destination: String,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl RawLocation {
    pub(super) fn of(RunLocation { destination, uid, gid, groups, .. }: RunLocation) -> Self {
        Self { destination: destination.display().to_string(), uid, gid, groups }
    }

    pub(super) fn location(&self) -> Option<RunLocation> {
        let Self { destination, uid, gid, groups } = self.clone();
        RunLocation::new(destination.into(), uid, gid, groups).ok()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownRun {
    #[serde(rename = "site")]
    location: RawLocation,
    pub(super) started_unix_ms: u64,
    pub(super) bucket: Option<String>,
    /// The last checkpoint that was seen sealed in `bucket`, and when it was saved.
    pub(super) upload: Option<(CheckpointKey, Option<u64>)>,
    /// The nodes that a pointer names, if the run has had no rank here.
    #[serde(default)]
    elsewhere: Vec<String>,
    #[serde(skip)]
    gone_since: Option<Duration>,
}

#[derive(Debug)]
pub(in crate::agent::server) struct KnownRuns {
    dir: OnceLock<PathBuf>,
    loaded: Once,
    state: Mutex<State>,
}

impl Default for KnownRuns {
    fn default() -> Self {
        Self { dir: OnceLock::new(), loaded: Once::new(), state: Mutex::default() }
    }
}

#[derive(Debug, Default)]
struct State {
    runs: BTreeMap<RunId, KnownRun>,
    has_changed: bool,
    /// `Duration::MAX` during a write.
    write_after: Duration,
    has_warned: bool,
}

impl State {
    fn merge(&mut self, mut new: KnownRun) {
        let id = (PathBuf::from(&new.location.destination), new.location.uid);
        if let Some(mut old) = self.runs.get(&id).cloned() {
            if old.started_unix_ms > new.started_unix_ms {
                std::mem::swap(&mut old, &mut new);
            }
            if old.bucket == new.bucket {
                let is_same_start = old.started_unix_ms == new.started_unix_ms;
                new.upload = match (old.upload, new.upload) {
                    (Some(old), Some(new)) if old.0 == new.0 => Some((old.0, old.1.or(new.1))),
                    // The ranks of a node learn of an upload one after the other.
                    (Some(old), Some(new)) if is_same_start && old.0.attempt == new.0.attempt => {
                        Some(old.max(new))
                    }
                    (old, new) => new.or(old),
                };
            }
        }
        self.has_changed |= self.runs.insert(id, new.clone()) != Some(new);
        if self.runs.len() > RUNS_MAX {
            let oldest = self.runs.values().map(|run| run.started_unix_ms).min();
            self.runs.retain(|_, run| Some(run.started_unix_ms) != oldest);
        }
    }
}

impl KnownRuns {
    pub(in crate::agent::server) fn keep_in(&self, dir: PathBuf) {
        let _ = self.dir.set(dir);
    }

    /// Records the run of a rank, and its last upload. Touches no disk.
    pub(in crate::agent::server) fn note(&self, hosted: &HostedRank) {
        let Some((record, persister)) = hosted.session.running() else { return };
        let run = KnownRun {
            location: RawLocation::of(hosted.location()),
            started_unix_ms: record.created_unix_ms,
            bucket: hosted.session.storage.config.bucket.as_ref().map(|it| it.url.clone()),
            upload: persister.key_in_bucket().map(|key| (key.clone(), hosted.saved_at(&key))),
            elsewhere: Vec::new(),
            gone_since: None,
        };
        locked(&self.state).merge(run);
    }

    /// Records the run of a pointer, as older than any that has had a rank here. Touches no disk.
    pub(in crate::agent::server) fn note_pointer(&self, location: &RunLocation, pointer: &Pointer) {
        // A run with a bucket may be meant to outlive its nodes.
        if !pointer.has_bucket {
            locked(&self.state).merge(KnownRun {
                location: RawLocation::of(location.clone()),
                started_unix_ms: 0,
                bucket: None,
                upload: None,
                elsewhere: pointer.nodes.clone(),
                gone_since: None,
            });
        }
    }

    pub(super) fn get(&self, location: &RunLocation) -> Option<KnownRun> {
        locked(&self.state).runs.get(&run_id(location)).cloned()
    }

    /// The groups that a user had at the last start of a run on this node.
    pub(in crate::agent::server) fn groups_at(&self, location: &RunLocation) -> Option<Vec<u32>> {
        self.load();
        Some(self.get(location)?.location.groups)
    }

    /// The users whose last start of the run at `url` on this node was at one of these times.
    pub(in crate::agent::server) fn users_of(&self, url: &str, unix_ms: &[u64]) -> Vec<u32> {
        self.load();
        let is_it = |run: &&KnownRun| {
            run.bucket.as_deref() == Some(url) && unix_ms.contains(&run.started_unix_ms)
        };
        locked(&self.state).runs.values().filter(is_it).map(|run| run.location.uid).collect()
    }

    /// The runs, except those that are left to one of the `alive` nodes, whose names are sorted.
    pub(super) fn locations(&self, alive: &[String]) -> Vec<RunLocation> {
        self.load();
        let is_alive = |node: &String| alive.binary_search(node).is_ok();
        let state = locked(&self.state);
        let runs = state.runs.values().filter(|run| !run.elsewhere.iter().any(is_alive));
        runs.filter_map(|run| run.location.location()).collect()
    }

    /// No node has anything of the run.
    pub(super) fn is_gone(&self, location: &RunLocation) {
        let mut state = locked(&self.state);
        let now = SystemClock.monotonic();
        let Some(run) = state.runs.get_mut(&run_id(location)) else { return };
        if now > *run.gone_since.get_or_insert(now) + GONE_FOR {
            state.runs.remove(&run_id(location));
            state.has_changed = true;
        }
    }

    fn load(&self) {
        let Some(dir) = self.dir.get() else { return };
        self.loaded.call_once(|| {
            let _as_agent = ProcessUserGuard::begin();
            let bytes = fs::read(dir.join(FILE)).unwrap_or_default();
            let runs: Vec<KnownRun> = serde_json::from_slice(&bytes).unwrap_or_default();
            let mut state = locked(&self.state);
            let newer = std::mem::take(&mut state.runs).into_values();
            runs.into_iter().chain(newer).for_each(|run| state.merge(run));
        });
    }

    /// Reads and writes the file in the background, if that is due.
    pub(in crate::agent::server) fn sync(self: &Arc<Self>) {
        let mut state = locked(&self.state);
        let is_due = (state.has_changed || !self.loaded.is_completed())
            && SystemClock.monotonic() >= state.write_after;
        let Some(dir) = self.dir.get().filter(|_| is_due).cloned() else { return };
        let known = self.clone();
        let work = move || {
            known.load();
            let written = known.write(&dir);
            let mut state = locked(&known.state);
            state.write_after = Duration::ZERO;
            let Err(e) = written else { return };
            (state.has_changed, state.write_after) = (true, SystemClock.monotonic() + RETRY_AFTER);
            if !std::mem::replace(&mut state.has_warned, true) {
                tracing::warn!(
                    "after a reboot, `tierkeep status` may not list runs without a job: {}; set \
                     state_dir to a directory that the agent can write",
                    e.chain()
                );
            }
        };
        if thread::spawn("tierkeep-known", work).is_ok() {
            state.write_after = Duration::MAX;
        }
    }

    fn write(&self, dir: &Path) -> Result<()> {
        let mut state = locked(&self.state);
        if !std::mem::take(&mut state.has_changed) {
            return Ok(());
        }
        let bytes = serde_json::to_vec(&state.runs.values().collect::<Vec<_>>());
        drop(state);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).at("create", dir)?;
        dir.ancestors().skip(1).take(2).try_for_each(sync_dir)?;
        write_note(&dir.join(FILE), &bytes.map_err(|e| Error::Bug(format!("{FILE}: {e}")))?)
    }
}
