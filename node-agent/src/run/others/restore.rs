//! Puts the files of a snapshot back.
//!
//! # Invariants
//!
//! - A file in the folder stays, unless it is from an unfinished save, or the command has written a later
//!   version elsewhere.
//! - A folder that has not been lost since the snapshot gets back no file that its user has deleted, except
//!   for the best step.

use std::{
    collections::BTreeMap,
    fs::File,
    os::unix::fs::{FileExt, OpenOptionsExt, symlink},
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::{
    groups::complete_versions,
    listed,
    periods::Periods,
    select::{is_model, may_be_model},
    snapshot::earlier_log,
    store::{CHUNK_BYTES, Snapshot, Store, StoredFile, Unmarked},
    unmarked::UnmarkedStep,
    versions::{Inspector, is_same_model, is_same_tree},
};
use crate::{
    run::{
        formats::{DCP_METADATA, is_dcp},
        layout::Folder,
        listing::{Entry, Permissions, base_name, check_closed, is_below, parent},
        messages::{At, Result, failure, info, warn},
        metrics::best_steps,
        shard::in_threads,
        unpack::{create_dirs, move_aside, rename, set_attributes, staged},
    },
    text,
};

/// Call this before `step`, a number and a name, is restored. `last_start` has last used the folder.
pub(in crate::run) fn restore(
    store: &Store,
    folder: &Folder,
    step: Option<(u64, &str)>,
    last_start: Option<&str>,
) -> Result<()> {
    let Some(mut snapshot) = store.snapshot(step.map_or(0, |step| step.0))? else { return Ok(()) };
    snapshot.files.retain(|name, _| !snapshot.unmarked.has(name));
    let has_step =
        step.is_some() || snapshot.unmarked.names.iter().any(|it| folder.path.join(it).exists());
    // Some trainers refuse a folder that has logs and no step.
    if !has_step && !snapshot.has_succeeded && snapshot.files.iter().all(is_trivial) {
        snapshot.files.retain(|name, _| folder.includes(name));
        snapshot.uploading.clear();
    }
    let folder = &*folder.path;
    let is_current = last_start.is_some() && snapshot.start.as_deref() == last_start;
    let is_behind = step.is_some_and(|(_, name)| !folder.join(name).exists());
    let is_intact = is_current && step.is_some() && !is_behind;
    let best = step.map(|(_, name)| best_steps(folder, name)).unwrap_or_default();
    let unsent = snapshot.uploading.iter().filter(|name| !folder.join(name).exists());
    let unsent = Vec::from_iter(unsent.map(String::as_str));
    if !unsent.is_empty() {
        warn(format_args!(
            "the last start ended during an upload, so these are missing or in an earlier version: \
             {}. Copy them from that start's folder, or train them again with --rollback-to and an \
             earlier step",
            listed(unsent)
        ));
    }
    let unfinished = unfinished_saves(&snapshot, folder, step.map_or("", |(_, name)| name));
    let mut wanted = Vec::new();
    for (name, file) in &snapshot.files {
        let saved_ns = file.entry.modified_ns().filter(|time| *time >= snapshot.since_ns);
        let found = Entry::at(&folder.join(name));
        if let Some(found) = found.as_ref().filter(|_| !is_intact && saved_ns.is_some())
            && let Some(other_name) = earlier_log(name, found, &file.entry)
        {
            // The shell may have opened it for the command's output.
            let is_closed = check_closed(&folder.join(name)).is_ok();
            if is_closed && (found.is_empty_file() || found.modified_ns() < saved_ns) {
                wanted.push((name.clone(), file, Some("the run has a longer version")));
            } else if Entry::at(&folder.join(&other_name)).is_none() {
                wanted.push((other_name, file, None));
            }
            continue;
        }
        let replaces = match found {
            _ if step.is_some_and(|(_, step)| is_below(name, step)) => continue,
            None if !is_intact || best.iter().any(|best| is_below(name, best)) => None,
            _ if unfinished.contains_key(name) => Some(unfinished[name]),
            Some(Entry::File { modified_ns, .. })
                if !is_current && Some(modified_ns) < saved_ns =>
            {
                Some("the run has a later version")
            }
            // The copy of an old folder has new times.
            Some(found)
                if is_behind
                    && !is_current
                    && saved_ns.is_some()
                    && is_model(name)
                    && found != file.entry =>
            {
                Some("the folder is older than the run")
            }
            _ => continue,
        };
        wanted.push((name.clone(), file, replaces));
    }
    write_all(store, folder, &wanted)?;
    let step = step.map(|(_, name)| name);
    let periods = Periods::read(folder);
    write_all(store, folder, &complete_versions(&snapshot, folder, step, |it| periods.excludes(it)))
}

/// The stored files that an interrupted save has replaced or deleted in the folder, each with the reason
/// to restore it.
fn unfinished_saves<'a>(
    snapshot: &'a Snapshot,
    folder: &Path,
    step: &str,
) -> BTreeMap<&'a String, &'static str> {
    const WITH_OTHERS: &str = "another file of the same save is unfinished";
    let mut differing = Vec::new();
    for (name, file) in &snapshot.files {
        let found = Entry::at(&folder.join(name));
        if found.as_ref() != Some(&file.entry) && !is_below(name, step) {
            differing.push((name, &file.entry, found));
        }
    }
    let mut inspector = Inspector::of(folder);
    let mut reasons = BTreeMap::new();
    for (name, stored, found) in &differing {
        if !found.as_ref().is_some_and(|it| inspector.is_truncated(name, it, Some(stored))) {
            continue;
        }
        reasons.insert(*name, "it is truncated");
        if may_be_model(name, stored.bytes()) || is_dcp(name) {
            for (other, entry, _) in &differing {
                // A small file in another directory may be a config that the user has just edited.
                let may_belong =
                    parent(other) == parent(name) || may_be_model(other, entry.bytes());
                if is_same_model(name, other) || may_belong && is_same_tree(name, other, step) {
                    reasons.entry(*other).or_insert(WITH_OTHERS);
                }
            }
        }
    }
    for name in inspector.unwritten_shards(&snapshot.files, |name| Entry::at(&folder.join(name))) {
        // DCP writes its metadata last. In other cases the user may have edited one of the files.
        if base_name(name) == DCP_METADATA || !folder.join(name).exists() {
            for (other, ..) in differing.iter().filter(|it| is_same_model(name, it.0)) {
                reasons.entry(*other).or_insert(WITH_OTHERS);
            }
        }
    }
    reasons
}

/// Puts the copies back, in a run without a step. The caller must check them before the command starts.
pub(in crate::run) fn restore_unmarked(store: &Store, folder: &Path) -> Result<Unmarked> {
    let snapshot = store.snapshot(0)?.unwrap_or_default();
    let mut wanted = Vec::new();
    for step in snapshot.unmarked.names.difference(&snapshot.unmarked.set_aside) {
        if UnmarkedStep::list(folder, step)?.is_in(&snapshot) {
            let files = snapshot.files.iter().filter(|(name, _)| is_below(name, step));
            let missing = files.filter(|(name, _)| Entry::at(&folder.join(name)).is_none());
            wanted.extend(missing.map(|(name, file)| (name.clone(), file, None)));
        }
    }
    write_all(store, folder, &wanted)?;
    Ok(snapshot.unmarked)
}

/// Whether this is certainly no state to resume from.
fn is_trivial((name, file): (&String, &StoredFile)) -> bool {
    !is_model(name) && (file.entry.bytes() < 64 << 10 || super::select::is_log(name))
}

/// Each file comes with the reason to move its present version aside. One damaged file costs no other.
pub(super) fn write_all(
    store: &Store,
    folder: &Path,
    files: &[(String, &StoredFile, Option<&str>)],
) -> Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let mut failures = Vec::new();
    staged(folder, |staging| {
        let mut downloads = Vec::new();
        for (number, (_, file, _)) in files.iter().enumerate() {
            downloads.push(Download::new(file, staging.join(number.to_string())));
        }
        let fetched = fetch_all(store, &downloads);
        for ((name, _, replaces), download) in files.iter().zip(&downloads) {
            if let Some(why) = download.error.get() {
                failures.push(format!("{name}: {why}"));
            } else if download.parts_left.load(Ordering::Acquire) == 0
                && let Err(e) = download.place(folder, name, *replaces)
            {
                failures.push(format!("{name}: {}", e.why()));
            }
        }
        if failures.is_empty() { fetched } else { Ok(()) }
    })?;
    if let Some(first) = failures.first() {
        return Err(failure(format!("{first} ({} in all)", text::count(failures.len(), "file"))));
    }
    if let count @ 1.. = files.iter().filter(|it| it.1.entry != Entry::Dir).count() {
        let size = text::bytes(files.iter().map(|it| it.1.entry.bytes()).sum());
        info(format_args!("restored {} ({size})", text::count(count, "other file")));
    }
    Ok(())
}

/// Fetches the chunks of all files in parallel. Stops early only if the tier is down.
fn fetch_all(store: &Store, downloads: &[Download<'_>]) -> Result<()> {
    let mut parts = Vec::new();
    for download in downloads {
        let count = download.parts_left.load(Ordering::Acquire);
        parts.extend((0..count).map(|part| (download, part)));
    }
    in_threads(store.parallel_requests(), parts.len(), |number, _| {
        let (download, part) = parts[number];
        if download.error.get().is_none()
            && let Err(e) = download.fetch(store, part)
        {
            download.error.get_or_init(|| e.why());
            if store.is_down() {
                return Err(e);
            }
        }
        Ok(())
    })
}

/// An entry on its way through the staging directory.
struct Download<'a> {
    stored: &'a StoredFile,
    path: PathBuf,
    parts_left: AtomicUsize,
    error: OnceLock<String>,
}

impl<'a> Download<'a> {
    fn new(stored: &'a StoredFile, path: PathBuf) -> Self {
        let parts = match stored.entry {
            Entry::File { .. } => stored.chunks.len().max(1), // An empty file must be created too.
            Entry::Dir | Entry::Link(_) => 0,
        };
        Self { stored, path, parts_left: parts.into(), error: OnceLock::new() }
    }

    fn fetch(&self, store: &Store, part: usize) -> Result<()> {
        let Self { stored, path, .. } = self;
        let bytes = stored.chunks.get(part).map_or(Ok(Vec::new()), |hash| store.chunk(hash))?;
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path);
        let file = file.at("create", path)?;
        file.write_all_at(&bytes, part as u64 * CHUNK_BYTES).at("write", path)?;
        if self.parts_left.fetch_sub(1, Ordering::AcqRel) == 1 {
            set_attributes(&file, &stored.entry);
            // The next start trusts a file by its size and time.
            file.sync_all().at("write", path)?;
        }
        Ok(())
    }

    fn place(&self, folder: &Path, name: &str, replaces: Option<&str>) -> Result<()> {
        let StoredFile { entry, access, .. } = self.stored;
        if *entry == Entry::Dir {
            return create_dirs(folder, name).map(|()| access.restrict(&folder.join(name)));
        }
        create_dirs(folder, parent(name))?;
        if let Entry::Link(target) = entry {
            symlink(target, &self.path).at("create", &self.path)?;
        } else if Permissions::of(folder).access(name, entry) > *access {
            access.restrict(&self.path); // Its directory was private, and this one is not.
        }
        if let Some(why) = replaces {
            move_aside(folder, name, why)?;
        }
        rename(&self.path, &folder.join(name))
    }
}
