//! Frees the memory of dead runs: when a live run needs it, when `tierkeep run` ends, and for `tierkeep gc`.
//!
//! RAM is a cache. What a dead run left there helps only that run's next start, and helps nobody if its
//! disk or its bucket has the same checkpoints or later ones, or if the run was deleted. An installed agent
//! frees memory by itself (`agent::server`).
//!
//! # Invariants
//!
//! - Nothing is taken from a live run. Each of its ranks holds a lock beside its slots.
//! - If the run's directory exists, a step goes only if a stored one replaces it (`catalog::superseded`).
//!   Otherwise only slots beyond the usual two go, and never with a kept step, and only if the newest
//!   complete step is undamaged.
//! - A run counts as deleted only if the file system that it was on is still mounted.
//! - Memory that does not name its run stays, because an agent or an early release has stored it.
//! - So does an agent's memory, unless a job has started that agent, and both are dead.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use crate::{
    catalog::{
        attempt::Attempts,
        commit::{Gathered, TierListing, gather},
        superseded::{kept, superseded},
        survey::{CheckpointListing, survey},
    },
    cluster::parity::{self, PARITY},
    config::{
        self, Config,
        job::{agent_dir, agent_lock, is_marked_as_shared},
    },
    error::{Context, Result},
    format::paths::{CheckpointKey, parse_manifest_name, parse_step_dir},
    ids::{Rank, Step},
    restore::{
        origin::{Origin, id_of},
        reader::Reader,
    },
    tier::{
        Tier,
        disk::DiskTier,
        memory::{MemoryTier, budget::human, overflow, slots::SLOTS},
        object::{
            self,
            address::{Options, is_same_run},
            identity::store_of,
        },
        quota::bytes_below,
    },
    util::{
        clock::Clock,
        lock::{LIVE, Ownership, is_held, live_lock},
        notify::locked,
        sys::host,
        thread,
    },
};

/// How long a live run waits for the bucket of a dead one.
const BUCKET_WITHIN: Duration = Duration::from_secs(10);

/// The RAM directories whose bucket this process has asked for a live run. Each save that lacks memory would
/// otherwise ask again.
static ASKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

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

/// Who frees the memory of a dead run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freeing {
    /// A live run needs it, and cannot wait long.
    ForOtherRun,
    /// The run's job has ended, and has just stored its last step.
    AfterJob,
    /// The user asks for it, perhaps much later. So the stored copies are read and verified first.
    OnRequest { dry_run: bool },
}

/// Frees the memory of every other run below `config.ram_root` that is dead and does not need it any
/// more. Returns one sentence for each run.
pub(super) fn reclaim(config: &Config) -> Vec<String> {
    let own = config.ram_dir();
    let options = config.bucket.as_ref().map(|it| it.options.clone()).unwrap_or_default();
    let mut reported = Vec::new();
    for run in DeadRun::below(&config.ram_root).filter(|run| run.dir != own) {
        let name = run.origin.destination.display();
        match run.free(&options, Freeing::ForOtherRun) {
            Ok((0, _)) => {}
            Ok((bytes, why)) => reported
                .push(format!("freed {} of memory, because the run {name} {why}", human(bytes))),
            Err(e) => tracing::warn!("could not free the memory of {name}: {}", e.chain()),
        }
    }
    reported
}

/// Frees the memory that the run with this folder or URL does not need any more, unless it is alive. Returns
/// the bytes. `end_agent` first gets the directory of an agent that may be waiting for a restart of the job.
///
/// # Errors
/// RAM, disk or bucket did not answer.
pub fn free_memory(
    (ram_root, run): (&Path, &Path),
    options: &Options,
    how: Freeing,
    end_agent: &dyn Fn(&Path),
) -> Result<u64> {
    let run = config::absolute(run)?;
    let dir = config::ram_dir(ram_root, &run);
    let is_url = run.to_str().is_some_and(object::address::is_url);
    let has_url = |it: &DeadRun| {
        is_url && it.bucket(options).is_some_and(|url| is_same_run(&url, &run.to_string_lossy()))
    };
    let found = DeadRun::below(ram_root).filter(|it| it.dir == dir || has_url(it));
    let free = |it: DeadRun| {
        let held = || bytes_below(&it.dir).unwrap_or(0);
        let before = held();
        end_agent(&agent_dir(&it.dir));
        Ok(before.saturating_sub(held()) + it.free(options, how)?.0)
    };
    found.map(free).sum()
}

/// A run in the RAM tier. It counts as dead only while [`lock`](Self::lock) has its locks.
struct DeadRun {
    dir: PathBuf,
    home: PathBuf,
    origin: Origin,
}

impl DeadRun {
    fn below(ram_root: &Path) -> impl Iterator<Item = Self> {
        fs::read_dir(ram_root).into_iter().flatten().flatten().filter_map(move |entry| {
            let origin = Origin::read(&entry.path())?;
            let home = config::home(ram_root, &origin.destination);
            Some(Self { dir: entry.path(), home, origin })
        })
    }

    fn is_of_agent(&self) -> bool {
        OF_AGENTS.iter().any(|name| self.dir.join(name).exists())
    }

    /// Whether other nodes have other folders. The job's settings outlive a deleted folder.
    fn is_spread(&self) -> bool {
        let settings = fs::read(agent_dir(&self.dir).join("job.json")).unwrap_or_default();
        let job = serde_json::from_slice::<serde_json::Value>(&settings).unwrap_or_default();
        self.is_of_agent() && !is_marked_as_shared(&self.home) && job["is_shared"] != true
    }

    /// `None` if the run may be alive. A start of the run waits for these locks.
    fn lock(&self) -> Result<Option<Vec<Ownership>>> {
        let dir = &self.dir;
        let ranks = MemoryTier::reader(dir).list(LIVE)?;
        let mut paths = Vec::from_iter(ranks.iter().map(|it| dir.join(LIVE).join(&it.name)));
        if self.is_of_agent() {
            if !agent_dir(dir).is_dir() || is_held(&agent_lock(dir))? {
                return Ok(None);
            }
            paths.insert(0, agent_dir(dir).join("lease"));
        } else if paths.is_empty() {
            return Ok(None); // An agent or an early release has stored it.
        }
        let locks: Option<_> =
            paths.iter().map(|path| Ownership::if_free(path)).collect::<Result<_>>()?;
        // Early releases have stored no lock in RAM, only that of the rank in the folder. After a later
        // release has started the run on another host, those locks are that job's.
        let disk = DiskTier::reader(&self.home);
        let attempts = Attempts::load(&[&disk])?;
        let has_moved = attempts.newest().is_some_and(|it| it.start.is_some() && it.host != host());
        if locks.is_some() && !has_moved {
            for lock in disk.list("_locks")? {
                if is_held(&self.home.join("_locks").join(&lock.name))? {
                    return Ok(None);
                }
            }
        }
        Ok(locks)
    }

    /// Returns the bytes, and the reason.
    fn free(&self, options: &Options, how: Freeing) -> Result<(u64, &'static str)> {
        let Some(_locks) = self.lock()? else { return Ok((0, "")) };
        let is_spread = self.is_spread();
        let dry_run = how == Freeing::OnRequest { dry_run: true };
        if !is_spread && is_deleted(&self.origin) {
            return Ok((clear(&self.dir, None, dry_run)?, "was deleted"));
        }
        let disk = Arc::new(DiskTier::reader(&self.home));
        let mut needed = needed_beside(&self.dir, disk, is_spread, how)?;
        if !needed.is_empty()
            && let Some(url) = self.bucket(options)
            && let Some(beside_bucket) = self.needed_beside_bucket(url, options, how)?
        {
            needed = &needed & &beside_bucket;
        }
        if needed.is_empty() {
            return Ok((clear(&self.dir, None, dry_run)?, "is dead, and its steps are stored"));
        }
        let mut stay = BTreeSet::from_iter(needed.iter().map(|key| key.step));
        if how == Freeing::ForOtherRun && !is_spread {
            for step in steps_in_further_slots(&self.dir, &self.home)?.unwrap_or_default() {
                stay.remove(&step);
            }
        }
        Ok((clear(&self.dir, Some(&stay), dry_run)?, "is dead, and needs only its last steps"))
    }

    /// The URL of the run's last start, if `options` lead to the storage that it has used.
    fn bucket(&self, options: &Options) -> Option<String> {
        let attempts = Attempts::load(&[&DiskTier::reader(&self.home)]).ok()?;
        let start = attempts.newest()?.start.as_ref()?;
        start.url.clone().filter(|url| start.store == store_of(url, options))
    }

    /// `None` if a live run has got no answer in time.
    fn needed_beside_bucket(
        &self,
        url: String,
        options: &Options,
        how: Freeing,
    ) -> Result<Option<BTreeSet<CheckpointKey>>> {
        let dir = self.dir.clone();
        let options = options.clone();
        let ask = move || needed_beside(&dir, object::open(&url, &options)?, false, how);
        if how != Freeing::ForOtherRun {
            return ask().map(Some);
        }
        let (done, answer) = mpsc::channel();
        if locked(&ASKED).insert(self.dir.clone()) {
            // Without a thread there is no answer, and the steps stay.
            let _ = thread::spawn("tierkeep-ask", move || done.send(ask()).is_ok());
            return Ok(answer.recv_timeout(BUCKET_WITHIN).ok().and_then(Result::ok));
        }
        Ok(None)
    }
}

/// The checkpoints with shards or parity in the RAM directory `dir` that `tier` does not replace.
fn needed_beside(
    dir: &Path,
    tier: Arc<dyn Tier>,
    is_spread: bool,
    how: Freeing,
) -> Result<BTreeSet<CheckpointKey>> {
    let ram = MemoryTier::reader(dir);
    let mut held = survey(&[&ram])?;
    held.retain(|it| !it.listings[0].manifests.is_empty());
    let without_shards = |key| CheckpointListing { key, listings: vec![TierListing::default()] };
    let of_parity = Vec::from_iter(parity::held(&ram)?.into_iter().map(without_shards));
    let reader = Reader::of(vec![tier.clone()]);
    let mut verified = BTreeMap::new();
    let mut needed = BTreeSet::new();
    for held in [held, of_parity].iter().filter(|held| !held.is_empty()) {
        let replacements = superseded((&ram, held), &*tier, is_spread)?;
        for CheckpointListing { key, listings } in held {
            let Some(there) = replacements.get(key) else {
                needed.insert(key.clone());
                continue;
            };
            if matches!(how, Freeing::OnRequest { .. }) {
                let stored = TierListing::of(&*tier, there)?;
                for &rank in listings[0].manifests.iter().filter(|rank| stored.has(**rank)) {
                    let verify =
                        || reader.shard(there, rank).is_ok_and(|it| it.verify().is_empty());
                    if !*verified.entry((there.clone(), rank)).or_insert_with(verify) {
                        needed.insert(key.clone());
                    }
                }
            }
        }
    }
    Ok(needed)
}

/// True if the run's directory is gone but its parent directory is still the same one.
fn is_deleted(origin: &Origin) -> bool {
    let parent = origin.destination.parent().and_then(|parent| fs::metadata(parent).ok());
    let is_mounted = parent.is_some_and(|parent| id_of(&parent) == origin.parent);
    let gone = fs::symlink_metadata(&origin.destination);
    is_mounted && gone.is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
}

/// The steps that can go so that the usual two stay. `None` if the run has fewer, or no resume point here.
fn steps_in_further_slots(dir: &Path, home: &Path) -> Result<Option<Vec<Step>>> {
    let ram: &dyn Tier = &MemoryTier::reader(dir);
    let disk = DiskTier::reader(home);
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
    let kept = kept(found[..=newest].iter().map(|it| (ram, it)), &disk, &attempts)?;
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

/// Deletes free slots and all steps but those that `stay`, each manifest before its payload. Parity goes only
/// if nothing stays. Returns the bytes.
fn clear(dir: &Path, stay: Option<&BTreeSet<Step>>, dry_run: bool) -> Result<u64> {
    let may_go = |step| stay.is_none_or(|stay| !stay.contains(&step));
    let mut files = Vec::new();
    for step in fs::read_dir(dir).at("list", dir)?.flatten() {
        let is_step = step.file_name().to_str().and_then(parse_step_dir).is_some_and(may_go);
        if is_step || step.file_name() == SLOTS || (step.file_name() == PARITY && stay.is_none()) {
            list_files(&step.path(), &mut files)?;
        }
    }
    let is_manifest = |file: &PathBuf| {
        let name = file.file_name().and_then(|name| name.to_str());
        name.and_then(parse_manifest_name).is_some()
    };
    files.sort_by_key(|file| !is_manifest(file));
    let bytes = files.iter().flat_map(fs::symlink_metadata).map(|meta| meta.blocks() * 512).sum();
    if dry_run {
        return Ok(bytes);
    }
    files.iter().try_for_each(|file| overflow::remove(file).map(drop))?;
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
