//! Deletes the files that one node has of a run, for `tierkeep rm` and for the agent.
//!
//! # Invariants
//!
//! - A removal closes the [`Gate`] and then checks the ranks' locks. A rank takes its lock and then checks
//!   the gate. So the removal is refused before it deletes anything, or the rank waits for its end.
//! - Only files that tierkeep writes are deleted. The bucket is left to [`bucket`].
//! - Steps are deleted in ascending order and before all else, so an interrupted removal does not make a job
//!   go back to an older step or to an abandoned one.

pub(crate) mod bucket;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use super::origin::Origin;
use crate::{
    catalog::folder_owner::FIRST_URL,
    config::Config,
    error::{Error, ErrorKind, Result},
    format::paths::{ATTEMPTS, AttemptDir, BAD, SLOTS_ON_DISK, parse_step_dir},
    ids::{AttemptRef, Id},
    tier::{disk::DiskTier, memory::slots::SLOTS, read_record},
    util::{
        clock::{Clock, Deadline, SystemClock},
        files::{remove, remove_tree, write_note},
        lock::{Holder, Ownership, holder},
    },
};

/// How long jobs wait for a `tierkeep rm` that may have died.
pub(crate) const HELD_MAX: Duration = Duration::from_secs(60);

/// Has a lock for each removal in progress. A lock in `_locks` would count as that of a job.
pub(crate) const GATE: &str = "_removing";

/// Names the last attempt of a removed run of which other nodes may still have parts.
pub(crate) const MARK: &str = "_removed";

/// What a run's folder has besides its steps.
const OURS: [&str; 26] = [
    ATTEMPTS,
    BAD,
    FIRST_URL,
    MARK,
    "_aside",
    "_beacons",
    "_brought",
    "_claims",
    "_decisions",
    "_failed",
    "_files",
    "_job_agents",
    crate::config::job::JOIN_KEY,
    "_locks",
    SLOTS_ON_DISK,
    "_node",
    "_notes",
    "_overflow",
    crate::catalog::run_owner::OWNER,
    "_pins",
    "_probe",
    "_ranks",
    "_replicas",
    "_roster",
    "_staging",
    "_timeline",
];

/// Keeps ranks from starting. Dropping it releases its locks, and leaves their files.
#[derive(Debug)]
pub(crate) struct Gate(Vec<(PathBuf, Ownership)>);

impl Gate {
    /// Skips a directory that takes no lock, because a run must be removable from a full disk.
    pub(crate) fn close(home: &Path, ram_dir: &Path) -> Self {
        let lock = |dir: &Path| {
            let path = dir.join(GATE).join(Id::random().ok()?.to_string());
            let lock = Ownership::beside_slots(&path, "the removal", Duration::ZERO, &SystemClock);
            Some((dir.join(GATE), lock.ok()?))
        };
        let dirs = [has_run(home).then_some(home), ram_dir.exists().then_some(ram_dir)];
        Self(dirs.into_iter().flatten().filter_map(lock).collect())
    }

    /// Also deletes the run's directories, if they are empty now.
    pub(crate) fn open(self) {
        for (gate, lock) in self.0 {
            drop(lock);
            // A removal that was killed has left its file too.
            let unused = entries(&gate).filter(|(_, file)| matches!(holder(file), Ok(None)));
            unused.for_each(|(_, file)| _ = remove(&file));
            gate.ancestors().take(2).for_each(|dir| _ = fs::remove_dir(dir));
        }
    }

    pub(crate) fn is_closed(config: &Config) -> bool {
        [config.ram_dir(), config.home()].iter().any(|dir| !held_locks(&dir.join(GATE)).is_empty())
    }

    /// Calls `take_rank` until no removal has overlapped with it.
    pub(crate) fn pass<T>(
        config: &Config,
        clock: &dyn Clock,
        take_rank: impl Fn() -> Result<T>,
    ) -> Result<T> {
        let records = || [config.ram_dir(), config.home()].map(|dir| dir.join(ATTEMPTS).exists());
        let deadline = Deadline::after(clock, HELD_MAX);
        while deadline.left(clock).is_some() {
            let before = records();
            if !Self::is_closed(config) {
                let taken = take_rank();
                if !Self::is_closed(config) && (before == [false; 2] || records() != [false; 2]) {
                    return taken;
                }
            }
            clock.pause(Duration::from_millis(50));
        }
        let why = format!(
            "`tierkeep rm` is still removing {}: start the job again when it has ended",
            config.destination.display()
        );
        Err(Error::Fenced { why })
    }
}

/// The locks in `dir` that a live process has.
pub(crate) fn held_locks(dir: &Path) -> BTreeMap<String, Holder> {
    entries(dir).filter_map(|(name, path)| Some((name, holder(&path).ok()??))).collect()
}

/// Refuses a path that leads to the RAM of a run with another name.
pub(crate) fn check_path(destination: &Path, home: &Path, ram_dir: &Path) -> Result<()> {
    Origin::check(ram_dir, destination)?;
    // Under this name, nobody would notice that a job uses the run.
    if Origin::read(home).is_some() || home.join(SLOTS).exists() {
        let message = format!(
            "{} is in the RAM tier: give the path that the job passes to Checkpointer",
            home.display()
        );
        return Err(Error::Shared { kind: ErrorKind::Fenced, message });
    }
    Ok(())
}

/// The caller has closed the gate. `last` is the attempt for the [`MARK`], if one is needed.
pub(crate) fn delete_files(home: &Path, ram_dir: &Path, last: Option<&AttemptRef>) -> Result<()> {
    let is_on_disk = has_run(home);
    let mut steps = Vec::from_iter(entries(home).chain(entries(ram_dir)));
    steps.retain(|(name, _)| parse_step_dir(name).is_some());
    steps.sort();
    if is_on_disk {
        DiskTier::reader(home).delete_all_extra()?;
    }
    steps.iter().try_for_each(|(_, path)| remove_tree(path))?;
    if is_on_disk {
        Vec::from_iter(own_files(home)).iter().try_for_each(|(_, path)| remove_tree(path))?;
        [BAD, ATTEMPTS].iter().for_each(|dir| _ = fs::remove_dir(home.join(dir)));
    }
    if let Some(last) = last.filter(|_| home.exists()) {
        write_note(&home.join(MARK), last.dir().as_bytes())?;
    }
    entries(ram_dir).filter(|(name, _)| name != GATE).try_for_each(|(_, path)| remove_tree(&path))
}

/// The attempt in the [`MARK`], unless a backup of this folder has been copied over it.
pub(crate) fn removed_after(home: &Path) -> Option<String> {
    let text = read_record(&DiskTier::reader(home), MARK).ok()?;
    let attempt = AttemptDir::parse(str::from_utf8(&text).ok()?)?.to_string();
    (!home.join("_claims").join(&attempt).exists()).then_some(attempt)
}

/// Whether the folder has a name that no other program would use.
pub(crate) fn has_run(home: &Path) -> bool {
    own_files(home).any(|(name, _)| {
        !name.starts_with('_') || ["_beacons", "_replicas", "_roster"].contains(&&*name)
    })
}

/// The records come last, so that an interrupted removal still finds the run.
fn own_files(home: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    // Users have folders with these two names too.
    let shared = [BAD, ATTEMPTS];
    let records = shared.into_iter().flat_map(|dir| entries(&home.join(dir)));
    entries(home)
        .filter(move |(name, _)| is_ours(name) && !shared.contains(&name.as_str()))
        .chain(records.filter(|(name, _)| is_record(name)))
}

/// Whether tierkeep creates this name in a run's folder.
pub(crate) fn is_ours(name: &str) -> bool {
    OURS.contains(&name) || parse_step_dir(name).is_some()
}

/// Whether this is the name of an attempt's record, or of the mark of a bad shard.
fn is_record(name: &str) -> bool {
    let Some((stem, "json" | "joined" | "copy")) = name.split_once('.') else { return false };
    let numbers = Vec::from_iter(stem.split('-'));
    numbers.iter().all(|number| number.parse::<u64>().is_ok())
        && (numbers.len() == 3 || stem.len() == 8)
}

pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name().to_string_lossy().into(), entry.path()))
}
