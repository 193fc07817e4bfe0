//! Recognises a run that was deleted while other tiers still have its checkpoints, so that a new job with its
//! path does not resume from them.
//!
//! A missing directory proves nothing, because the node may be new or its disk may have failed. So each node
//! of an attempt notes in RAM on which storage it keeps the attempt's record. A node has seen the deletion if
//! that storage is still mounted, has had a record, and has none any more. Other storage without a record may
//! be a new volume or an empty mount point.
//! `catalog::resume` decides what follows.

use std::{fs, io, os::unix::fs::symlink, path::Path};

use crate::{
    catalog::{
        attempt::{Attempts, has_records},
        nodes::ROSTER,
        resume::{BY_RM, OTHER_STORAGE, ReadRun},
    },
    config::Config,
    error::{Context, Result},
    ids::AttemptRef,
    restore::removal::removed_after,
    tier::{disk::DiskTier, fallback::has_refused_records},
    util::mount_table::storage_of,
};

/// A symbolic link in the run's RAM directory, whose text is `<attempt> <storage>`.
const NOTE: &str = "_disk";

/// Ends the note if the disk had refused all records. It has had one as soon as none waits in RAM any more.
const REFUSED: &str = " refused";

/// Notes which disk of this node has the record of an attempt, or will get it.
///
/// # Errors
/// RAM has refused the note. Without it, the next job would resume from a deleted run.
pub(crate) fn note_records(config: &Config, attempt: &AttemptRef) -> Result<()> {
    let home = config.home();
    let link = config.ram_dir().join(NOTE);
    if config.is_bucket_only() {
        return Ok(());
    }
    let is_on_disk = has_records(&DiskTier::reader(&home)).unwrap_or(false);
    let ending = if is_on_disk { "" } else { REFUSED };
    let note = storage_of(&home).map(|id| format!("{} {id}{ending}", attempt.dir()));
    if note.is_some() && fs::read_link(&link).ok() == note.as_ref().map(Into::into) {
        return Ok(());
    }
    // Other ranks of this node write the same note at the same time.
    match fs::remove_file(&link) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        other => other.at("replace", &link)?,
    }
    match note.map_or(Ok(()), |note| symlink(note, &link)) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other.at("create", &link),
    }
}

/// If this node's folder has lost the run: the last attempt that ran here. It ends with [`BY_RM`] if
/// `tierkeep rm` has deleted the run, and with [`OTHER_STORAGE`] if nothing shows that it was deleted.
pub(crate) fn deleted_after(ram_dir: &Path, home: &Path) -> Option<String> {
    if let Some(attempt) = removed_after(home) {
        return Some(attempt + BY_RM);
    }
    let note = fs::read_link(ram_dir.join(NOTE)).ok()?;
    let (attempt, noted) = note.to_str()?.split_once(' ')?;
    let noted = match noted.strip_suffix(REFUSED) {
        Some(_) if has_refused_records(ram_dir) => return None,
        id => id.unwrap_or(noted),
    };
    if has_records(&DiskTier::reader(home)).ok()? {
        return None;
    }
    let ending = if storage_of(home)? == noted { "" } else { OTHER_STORAGE };
    Some(format!("{attempt}{ending}"))
}

/// The same for a reader without agents. One folder does not show that a run was deleted if the run is also
/// in a bucket, or on other nodes.
pub(super) fn seen_by_reader(run: &ReadRun, attempts: &Attempts) -> Option<String> {
    let last = attempts.newest()?.start.as_ref();
    let has_bucket = run.url().is_some() || last.is_some_and(|it| it.url.is_some());
    if has_bucket || run.ram_dir.join(ROSTER).exists() {
        return None;
    }
    deleted_after(&run.ram_dir, &run.destination)
}

/// The same for a running job. It does not bring back a run that `tierkeep rm` has deleted.
pub(crate) fn has_lost_folder(config: &Config) -> bool {
    !config.is_bucket_only()
        && deleted_after(&config.ram_dir(), &config.home()).is_some_and(|it| !it.ends_with(BY_RM))
}
