//! The list of the runs that have disk replicas on this node, in the agent's state directory. After a power
//! cut nothing else tells an agent where its runs are.
//!
//! # Invariants
//!
//! - Only the agent's own user can read or write the list, because it names the users that the agent acts as.
//! - An entry is only a hint: what counts is the record in the run's folder.

use std::{
    fs,
    os::unix::{ffi::OsStrExt, fs::DirBuilderExt},
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        mpsc::{Sender, channel},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    cluster::RunLocation,
    error::{Context, Error, Result},
    format::{manifest::sha256, record},
    util::{
        files::{remove, write_note},
        umask::Umask,
    },
};

/// At the agent's start, an entry of this age is deleted if its run's folder is missing.
const STALE_AFTER: Duration = Duration::from_secs(24 * 3600);

#[derive(Serialize, Deserialize)]
struct Entry {
    format: u32,
    destination: PathBuf,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    #[serde(default)]
    umask: Umask,
}

/// Passes changes to the thread that writes the list, because all other threads act as a run's user.
#[derive(Debug, Default)]
pub(super) struct RunList(OnceLock<Sender<(RunLocation, bool)>>);

impl RunList {
    /// Keeps the list in `dir` from now on, and calls `found` in the background for each run in it.
    pub(super) fn open(
        &self,
        dir: PathBuf,
        found: impl Fn(&RunLocation) + Send + 'static,
    ) -> Result<()> {
        let (sender, changes) = channel();
        if self.0.set(sender).is_err() {
            return Ok(());
        }
        super::spawn(move || {
            read(&dir).iter().for_each(found);
            let mut has_warned = false;
            for (run, is_listed) in changes {
                let changed = if is_listed { add(&dir, &run) } else { remove(&path(&dir, &run)) };
                if let Err(e) = changed
                    && !std::mem::replace(&mut has_warned, true)
                {
                    tracing::warn!(
                        "after a reboot this agent will repair disk replicas only once their job has \
                         started: {}; set state_dir to a directory that it can write",
                        e.chain()
                    );
                }
            }
        })
    }

    pub(super) fn set(&self, run: &RunLocation, is_listed: bool) {
        if let Some(sender) = self.0.get() {
            let _ = sender.send((run.clone(), is_listed)); // The thread ends only after this is dropped.
        }
    }
}

fn path(dir: &Path, run: &RunLocation) -> PathBuf {
    dir.join(format!("{}-{}.json", run.uid, &sha256(run.destination.as_os_str().as_bytes())[..16]))
}

fn add(dir: &Path, run: &RunLocation) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).at("create", dir)?;
    dir.ancestors().skip(1).take(2).try_for_each(crate::util::files::sync_dir)?;
    let RunLocation { destination, uid, gid, groups, umask, .. } = run.clone();
    let entry =
        serde_json::to_vec(&Entry { format: record::FORMAT, destination, uid, gid, groups, umask });
    let entry = entry.map_err(|e| Error::invalid(format!("{}: {e}", run.destination.display())))?;
    write_note(&path(dir, run), &record::seal(&entry))
}

fn read(dir: &Path) -> Vec<RunLocation> {
    let read = |file: PathBuf| {
        let entry: Entry = record::open(&fs::read(&file).ok()?, "an entry").ok()?;
        let age = fs::metadata(&file).ok()?.modified().ok()?.elapsed().unwrap_or_default();
        if age > STALE_AFTER && entry.destination.try_exists().is_ok_and(|exists| !exists) {
            let _ = remove(&file); // If its disk comes back, a peer reminds this agent of the run.
            return None;
        }
        let run = RunLocation::new(entry.destination, entry.uid, entry.gid, entry.groups).ok()?;
        Some(RunLocation { umask: entry.umask, ..run })
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|file| read(file.path())).collect()
}
