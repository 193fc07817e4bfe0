//! `tierkeep rm` on a node without an agent.
//!
//! # Invariants
//!
//! - Every check comes before the first deletion.
//! - A removal must be forced if this node's locks need not show the run's job.
//! - If other nodes may keep parts, a mark stays here, so that a job with this node starts at step 0.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{Access, Removed, in_use, may_be_in_use};
use crate::{
    catalog::last_start::LastStart,
    config::{
        self,
        job::{JOB_AGENTS, agent_lock},
    },
    error::{Error, Result},
    format::manifest::sha256,
    ids::AttemptRef,
    restore::{
        reader::Reader,
        removal::{Gate, check_path, delete_files, entries, has_run},
    },
    tier::{Tier, disk::DiskTier, memory::MemoryTier},
    util::{
        env,
        lock::{LIVE, is_held},
        sys::host,
    },
};

impl Access {
    pub(super) fn remove_here(&self, run: &Path, dry_run: bool, force: bool) -> Result<Removed> {
        let home = config::home(&self.ram_root, run);
        let ram_dir = config::ram_dir(&self.ram_root, run);
        check_path(run, &home, &ram_dir).map_err(|e| Error::invalid(e.chain()))?;
        // An unreadable folder would hide the run and its locks.
        DiskTier::reader(&home).list("_locks")?;
        if !has_run(&home) && !ram_dir.exists() {
            return Err(Error::NotFound { what: format!("run {} (on this node)", run.display()) });
        }
        let gate = (!dry_run).then(|| Gate::close(&home, &ram_dir));
        let removed = check(run, &home, &ram_dir, force).and_then(|(unreached, mark)| {
            if !dry_run {
                delete_files(&home, &ram_dir, mark.as_ref())?;
            }
            Ok(Removed {
                destination: run.into(),
                nodes: [host()].into(),
                unreached,
                ..Removed::default()
            })
        });
        gate.into_iter().for_each(Gate::open);
        removed
    }
}

/// Refuses a run that a job may use. Returns the other nodes that it names, and the attempt for the mark.
fn check(
    run: &Path,
    home: &Path,
    ram_dir: &Path,
    force: bool,
) -> Result<(BTreeSet<String>, Option<AttemptRef>)> {
    let disk = Arc::new(DiskTier::reader(home));
    let locks = entries(&home.join("_locks")).chain(entries(&ram_dir.join(LIVE)));
    for lock in locks.map(|(_, path)| path).chain([agent_lock(ram_dir)]) {
        if is_held(&lock)? {
            let node = if disk.is_shared() { "some node".into() } else { host() };
            return Err(in_use(run, &format!("{node} ({} is locked)", lock.display())));
        }
    }
    // Damaged records must not keep a run from being removed.
    let reader = Reader::of(vec![Arc::new(MemoryTier::reader(ram_dir)), disk.clone()]);
    let others = reader.recorded_nodes().unwrap_or_default();
    let attempts = reader.attempts().unwrap_or_default();
    let Some(last) = attempts.newest() else { return Ok((others, None)) };
    let is_unseen = match LastStart::on(&*disk) {
        Ok(LastStart::Elsewhere { .. }) => true,
        // The trainer of an installed agent has no lock while that agent restarts.
        _ if ram_dir.join("_agent").exists() && !home.join(JOB_AGENTS).exists() => true,
        // Some mounts do not show the locks of other hosts.
        _ => disk.is_shared() && last.host != host(),
    };
    if is_unseen && !force {
        return Err(may_be_in_use(run, [&last.host]));
    }
    let is_spread =
        !others.is_empty() || last.host != host() || (disk.is_shared() && last.savers.len() > 1);
    Ok((others, is_spread.then_some(last.attempt)))
}

/// The file in which `tierkeep/_cluster/nodes/last_nodes.py` has recorded the run's hosts, and these hosts.
pub(super) fn last_nodes(run: &Path) -> Option<(PathBuf, BTreeSet<String>)> {
    #[derive(serde::Deserialize)]
    struct Record {
        hosts: BTreeMap<String, String>,
    }
    let default = || Some(std::env::home_dir()?.join(".local/state/tierkeep"));
    let name = format!("nodes/{}.json", &sha256(run.as_os_str().as_bytes())[..16]);
    let file = env::path("TIERKEEP_STATE_DIR").or_else(default)?.join(name);
    let record: Record = serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;
    Some((file, record.hosts.into_values().collect()))
}
