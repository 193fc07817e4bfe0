//! Frees the memory of dead runs when a live run needs it.
//!
//! RAM is a cache. What a dead run left there helps only that run's next start, and helps nobody if its
//! disk has the same checkpoints or if the run was deleted. A trainer, or its job's own agent,
//! reclaims memory here when its slots do not fit. An installed agent frees memory by itself
//! (`agent::server`).
//!
//! # Invariants
//!
//! - Nothing is taken from a live run. Each of its ranks holds a lock beside its slots.
//! - If the run's directory exists, memory is freed only if everything in it is sealed on disk, or is
//!   older than a sealed step of the same attempt. Otherwise only slots beyond the usual two go, and never
//!   with a kept step, and only if the newest complete step is undamaged.
//! - A run counts as deleted only if the file system that it was on is still mounted.
//! - Memory that does not name its run stays, because an agent or an early release has stored it.
//! - So does an agent's memory, unless a job on a shared folder has started that agent, and both are dead.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    catalog::{
        attempt::Attempts,
        commit::{Gathered, gather},
        holds::holds_if_stored,
        notes::Notes,
        retention::pins,
        survey::{CheckpointListing, has_lost_payload, survey},
    },
    config::{
        Config,
        job::{agent_dir, agent_lock, is_marked_as_shared},
    },
    error::{Context, Result},
    format::paths::{CheckpointKey, parse_manifest_name, parse_step_dir},
    ids::{Rank, Step},
    persist::kept::head_in,
    restore::{
        origin::{Origin, id_of},
        reader::Reader,
    },
    tier::{
        Tier, TierKind,
        disk::DiskTier,
        memory::{MemoryTier, budget::human, overflow, slots::SLOTS},
    },
    util::{
        clock::Clock,
        lock::{LIVE, Ownership, is_held, live_lock},
    },
};

/// Directories that only agents create in a run's ram tier.
const OF_AGENTS: [&str; 2] = ["_held", "_agent"];

/// Takes the lock beside this rank's slots, which shows other runs that the rank is alive.
///
/// # Errors
/// Another live process uses these slots. This happens if the run's directory was deleted while that
/// process was running, and was created again.
pub(super) fn announce(config: &Config, clock: &dyn Clock) -> Result<Ownership> {
    let path = live_lock(&config.ram_dir(), Rank(config.rank));
    let what = format!("the memory of rank {} of {}", config.rank, config.destination.display());
    Ownership::beside_slots(&path, &what, config.lock_wait, clock)
}

/// Frees the memory of every other run below `config.ram_root` that is dead and does not need it any
/// more. Returns one sentence for each run.
pub(super) fn reclaim(config: &Config) -> Vec<String> {
    let own = config.ram_dir();
    let Ok(runs) = fs::read_dir(&config.ram_root) else { return Vec::new() };
    let mut reported = Vec::new();
    for dir in runs.flatten().map(|entry| entry.path()).filter(|dir| *dir != own && dir.is_dir()) {
        match reclaim_from(&dir) {
            Ok(Some(sentence)) => reported.push(sentence),
            Ok(None) => {}
            Err(e) => {
                tracing::warn!("could not free the memory of {}: {}", dir.display(), e.chain())
            }
        }
    }
    reported
}

fn reclaim_from(dir: &Path) -> Result<Option<String>> {
    let ram = MemoryTier::reader(dir);
    let Some(origin) = Origin::read(dir) else { return Ok(None) };
    // Held until the memory is freed. A start of that run waits for these locks.
    let mut locks = Vec::new();
    let ranks = ram.list(LIVE)?;
    if OF_AGENTS.iter().any(|name| dir.join(name).exists()) {
        let lease = agent_dir(dir).join("lease");
        if !lease.exists()
            || is_held(&agent_lock(dir))?
            || !is_marked_as_shared(&origin.destination)
        {
            return Ok(None);
        }
        let Some(lock) = Ownership::if_free(&lease)? else { return Ok(None) };
        locks.push(lock);
    } else if ranks.is_empty() {
        return Ok(None); // An agent or an early release has stored it.
    }
    for entry in ranks {
        let Some(lock) = Ownership::if_free(&dir.join(LIVE).join(&entry.name))? else {
            return Ok(None);
        };
        locks.push(lock);
    }
    // Early releases have stored no lock in RAM, only that of the rank in the folder.
    for lock in DiskTier::reader(&origin.destination).list("_locks")? {
        if is_held(&origin.destination.join("_locks").join(&lock.name))? {
            return Ok(None);
        }
    }
    let (bytes, why) = if is_deleted(&origin) {
        (clear(dir, |_| true)?, "was deleted")
    } else if is_on_disk(&ram, &origin)? {
        (clear(dir, |_| true)?, "is dead, and its checkpoints are on disk")
    } else if let Some(steps) = steps_in_further_slots(dir, &origin)? {
        (clear(dir, |step| steps.contains(&step))?, "is dead, and needs only its last steps")
    } else {
        return Ok(None);
    };
    let run = origin.destination.display();
    Ok((bytes > 0)
        .then(|| format!("freed {} of memory, because the run {run} {why}", human(bytes))))
}

/// True if the run's directory is gone but its parent directory is still the same one.
fn is_deleted(origin: &Origin) -> bool {
    let parent = origin.destination.parent().and_then(|parent| fs::metadata(parent).ok());
    let is_mounted = parent.is_some_and(|parent| id_of(&parent) == origin.parent);
    let gone = fs::symlink_metadata(&origin.destination);
    is_mounted && gone.is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
}

/// True if each checkpoint in RAM, or a newer one of the same attempt, is sealed on disk.
fn is_on_disk(ram: &dyn Tier, origin: &Origin) -> Result<bool> {
    let disk = DiskTier::reader(&origin.destination);
    let sealed: Vec<_> = survey(&[&disk])?
        .into_iter()
        .filter(|f| f.sealed() && !f.deleted() && !has_lost_payload(&disk, &f.key))
        .map(|f| f.key)
        .collect();
    let has = |key: &CheckpointKey| {
        sealed.iter().any(|there| there.attempt == key.attempt && there.step >= key.step)
    };
    let kept = survey(&[ram])?;
    Ok(kept
        .iter()
        .filter(|f| f.listings.iter().any(|l| !l.manifests.is_empty()))
        .all(|f| has(&f.key)))
}

/// The steps that can go so that the usual two stay. `None` if the run has fewer, or no resume point here.
fn steps_in_further_slots(dir: &Path, origin: &Origin) -> Result<Option<Vec<Step>>> {
    let ram: &dyn Tier = &MemoryTier::reader(dir);
    let disk = DiskTier::reader(&origin.destination);
    let attempts = Attempts::load(&[&disk])?;
    let Some(last) = attempts.newest() else { return Ok(None) };
    if attempts.start_info(&last.attempt).is_none() {
        return Ok(None);
    }
    let mut found = survey(&[ram])?;
    found.retain(|it| !it.listings[0].manifests.is_empty());
    let Some(surplus) = found.len().checked_sub(2) else { return Ok(None) };
    let lineage = attempts.lineage_of(&last.attempt);
    let is_complete = |it: &CheckpointListing| {
        it.key.attempt.is(&last.attempt) && it.listings[0].missing(&last.savers).is_empty()
    };
    let has_branch = found.iter().any(|it| !lineage.contains(&it.key));
    let Some(newest) = found.iter().rposition(is_complete).filter(|_| !has_branch) else {
        return Ok(None);
    };
    if surplus > 0 && !is_restorable(dir, &found[newest].key, &last.savers)? {
        return Ok(None);
    }

    let notes = Notes::of(&[&disk])?;
    let mut heads = BTreeMap::new();
    for CheckpointListing { key, .. } in &found[..=newest] {
        let mut head = head_in(&[ram], key, last.savers[0]);
        notes.add_to(key, Rank(last.savers[0]), &mut head.meta)?;
        head.has_non_finite =
            last.savers.iter().any(|rank| head_in(&[ram], key, *rank).has_non_finite);
        heads.insert(key.clone(), head);
    }
    let mut kept = pins(&disk)?;
    for rules in [TierKind::Disk, TierKind::Object].into_iter().filter_map(|it| attempts.rules(it))
    {
        for (key, holds) in holds_if_stored(&rules, &attempts, &last.attempt, &heads) {
            if holds.iter().any(|hold| hold.must_arrive()) {
                kept.insert(key);
            }
        }
    }
    let replaced = found[..newest].iter().filter(|it| !kept.contains(&it.key));
    Ok(Some(replaced.take(surplus).map(|it| it.key.step).collect()))
}

/// Whether the ranks' shards of a checkpoint in RAM belong together, and all their bytes are right.
fn is_restorable(dir: &Path, key: &CheckpointKey, savers: &[u32]) -> Result<bool> {
    let ram: Arc<dyn Tier> = Arc::new(MemoryTier::reader(dir));
    if !matches!(gather(&*ram, key, savers)?, Gathered::Complete(_)) {
        return Ok(false);
    }
    let reader = Reader::of(vec![ram]);
    for rank in savers {
        if !reader.shard(key, Rank(*rank))?.verify().is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes free slots and the steps that `may_go`, each manifest before its payload. Returns their bytes.
fn clear(dir: &Path, may_go: impl Fn(Step) -> bool) -> Result<u64> {
    let mut files = Vec::new();
    for step in fs::read_dir(dir).at("list", dir)?.flatten() {
        let is_step = step.file_name().to_str().and_then(parse_step_dir).is_some_and(&may_go);
        if is_step || step.file_name() == SLOTS {
            list_files(&step.path(), &mut files)?;
        }
    }
    let is_manifest = |file: &PathBuf| {
        let name = file.file_name().and_then(|name| name.to_str());
        name.and_then(parse_manifest_name).is_some()
    };
    files.sort_by_key(|file| !is_manifest(file));
    let mut bytes = 0;
    for file in &files {
        bytes += fs::symlink_metadata(file).map_or(0, |meta| meta.blocks() * 512);
        overflow::remove(file)?;
    }
    for step in fs::read_dir(dir).at("list", dir)?.flatten() {
        let is_step = step.file_name().to_str().is_some_and(|name| parse_step_dir(name).is_some());
        if is_step {
            // Only empty directories go: a start of the run that begins at this moment may have new files.
            for attempt in fs::read_dir(step.path()).at("list", dir)?.flatten() {
                let _ = fs::remove_dir(attempt.path());
            }
            let _ = fs::remove_dir(step.path());
        }
    }
    Ok(bytes)
}

fn list_files(dir: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(dir).at("list", dir)? {
        let path = entry.at("list", dir)?.path();
        if path.is_dir() { list_files(&path, files)? } else { files.push(path) }
    }
    Ok(())
}
