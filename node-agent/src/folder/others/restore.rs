//! Puts the files of a snapshot back.
//!
//! # Invariants
//!
//! - A file in the folder stays, unless it is truncated or the command has written a later version elsewhere.
//! - A folder that has not been lost since the snapshot gets back no file that its user has deleted, except
//!   for the best step.

use std::{
    fs::File,
    os::unix::fs::{FileExt, OpenOptionsExt, symlink},
    path::Path,
};

use super::{
    select::is_model,
    snapshot::{earlier_log, is_truncated},
    store::{CHUNK_BYTES, Store, StoredFile},
};
use crate::{
    folder::{
        listing::{Entry, Permissions, check_closed, is_below, parent},
        messages::{At, Result, failure, info},
        metrics::best_steps,
        shard::in_parallel,
        unpack::{create_dirs, move_aside, rename, set_attributes, staged},
    },
    text,
};

/// Call this before `step`, a number and a name, is restored. `last_start` has last used the folder.
pub(in crate::folder) fn restore(
    store: &Store,
    folder: &Path,
    step: Option<(u64, &str)>,
    last_start: Option<&str>,
) -> Result<()> {
    let Some(snapshot) = store.snapshot(step.map_or(0, |step| step.0))? else { return Ok(()) };
    // Some trainers refuse a folder that has logs and no step.
    if step.is_none() && !snapshot.has_succeeded && snapshot.files.iter().all(is_trivial) {
        return Ok(());
    }
    let is_current = last_start.is_some() && snapshot.start.as_deref() == last_start;
    let is_behind = step.is_some_and(|(_, name)| !folder.join(name).exists());
    let is_intact = is_current && step.is_some() && !is_behind;
    let best = step.map(|(_, name)| best_steps(folder, name)).unwrap_or_default();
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
            Some(found) if found != file.entry && is_truncated(folder, name, &found) => {
                Some("it is truncated")
            }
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
    write_all(store, folder, &wanted)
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
    let mut failures = Vec::new();
    for (name, file, replaces) in files {
        let written = match file.entry {
            Entry::Dir => {
                create_dirs(folder, name).map(|()| file.access.restrict(&folder.join(name)))
            }
            _ => staged(folder, |staging| {
                let path = staging.join("file");
                create_dirs(folder, parent(name))?;
                write(store, file, &path)?;
                let is_file = matches!(file.entry, Entry::File { .. });
                if is_file && Permissions::of(folder).access(name, &file.entry) > file.access {
                    file.access.restrict(&path); // Its directory was private, and this one is not.
                }
                replaces.iter().try_for_each(|why| move_aside(folder, name, why))?;
                rename(&path, &folder.join(name))
            }),
        };
        failures.extend(written.err().map(|e| format!("{name}: {}", e.why())));
        if !store.silent_for().is_zero() {
            break;
        }
    }
    if let Some(first) = failures.first() {
        return Err(failure(format!("{first} ({} in all)", text::count(failures.len(), "file"))));
    }
    if let count @ 1.. = files.iter().filter(|it| it.1.entry != Entry::Dir).count() {
        let size = text::bytes(files.iter().map(|it| it.1.entry.bytes()).sum());
        info(format_args!("restored {} ({size})", text::count(count, "other file")));
    }
    Ok(())
}

fn write(store: &Store, stored: &StoredFile, path: &Path) -> Result<()> {
    if let Entry::Link(target) = &stored.entry {
        return symlink(target, path).at("create", path);
    }
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let file = file.at("create", path)?;
    in_parallel(stored.chunks.len(), |number, _| {
        let bytes = store.chunk(&stored.chunks[number])?;
        file.write_all_at(&bytes, number as u64 * CHUNK_BYTES).at("write", path)
    })?;
    set_attributes(&file, &stored.entry);
    // The next start trusts a file by its size and time.
    file.sync_all().at("write", path)
}
