//! Recognises a run that was deleted while other tiers still have its checkpoints, so that a new job with its
//! path does not resume from them.
//!
//! A missing directory proves nothing, because the node may be new or its disk may have failed. So each node
//! of an attempt notes in RAM on which file system it stores the attempt's record. A node has seen the
//! deletion if that file system is still mounted, has had a record, and has none any more.
//!
//! # Invariants
//!
//! - A run counts as deleted only if a node of its newest attempt has seen that, all nodes of the attempt
//!   answer, and no disk and no bucket has a record or a sealed checkpoint.
//! - The new job abandons the old steps as `fresh` does, so a rollback can bring them back while they last.
//! - If the deletion may be incomplete, the start fails and the user chooses.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{MetadataExt, symlink},
    path::Path,
};

use super::{
    StartOptions,
    around::{LeaderView, ResumeTiers, names},
};
use crate::{
    catalog::{attempt::number_of, survey::survey},
    config::Config,
    error::{Context, Error, ErrorKind, Result},
    format::paths::ATTEMPTS,
    ids::AttemptRef,
    tier::{Tier, disk::DiskTier, fallback::has_refused_records},
};

/// A symbolic link in the run's RAM directory, whose text is `<attempt> <file system>`.
const NOTE: &str = "_disk";

/// Ends the note if the disk had refused all records. It has had one as soon as none waits in RAM any more.
const REFUSED: &str = " refused";

/// Notes which disk of this node has the record of an attempt, or will get it.
///
/// # Errors
/// RAM has refused the note. Without it, the next job would resume from a deleted run.
pub(crate) fn note_records(config: &Config, attempt: &AttemptRef) -> Result<()> {
    let (home, link) = (config.home(), config.ram_dir().join(NOTE));
    if config.is_bucket_only() {
        return Ok(());
    }
    let is_on_disk = has_records(&DiskTier::reader(&home)).unwrap_or(false);
    let ending = if is_on_disk { "" } else { REFUSED };
    let note = file_system(&home).map(|id| format!("{} {id}{ending}", attempt.dir()));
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

/// If this node has seen the deletion of the run: the last attempt that ran here.
pub(crate) fn deleted_after(ram_dir: &Path, home: &Path) -> Option<String> {
    let note = fs::read_link(ram_dir.join(NOTE)).ok()?;
    let (attempt, noted) = note.to_str()?.split_once(' ')?;
    let noted = match noted.strip_suffix(REFUSED) {
        Some(_) if has_refused_records(ram_dir) => return None,
        id => id.unwrap_or(noted),
    };
    let is_deleted = file_system(home)? == noted && !has_records(&DiskTier::reader(home)).ok()?;
    is_deleted.then(|| attempt.into())
}

/// Whether the run was deleted, and the caller has not said where it is to start.
///
/// # Errors
/// A tier did not answer, or the run may have been deleted only in part.
pub(super) fn is_deleted(around: &LeaderView<'_>, options: &StartOptions) -> Result<bool> {
    let config = &around.storage.config;
    let own = around.peers.and_then(|_| deleted_after(&config.ram_dir(), &config.home()));
    was_deleted(around, own, options)
}

/// The same, where `own` is what this node has seen ([`deleted_after`]).
pub(super) fn was_deleted(
    around: &ResumeTiers<'_>,
    own: Option<String>,
    options: &StartOptions,
) -> Result<bool> {
    let Some((peers, inventory)) = around.peers.zip(around.inventory.as_ref()) else {
        return Ok(false);
    };
    let is_chosen = options.fresh || options.wish.step.is_some() || options.wish.attempt.is_some();
    let (me, nodes) = (peers.network.me(), &around.nodes);
    let mut seen = inventory.deletions();
    seen.extend(own.as_deref().map(|attempt| (attempt, me.as_str())));
    if is_chosen || seen.is_empty() || !around.skipped.is_empty() {
        return Ok(false);
    }
    let Some(last) = around.attempts(&options.wish)?.newest().cloned() else { return Ok(false) };
    seen.retain(|(attempt, _)| *attempt == last.attempt.dir());
    let seen: BTreeSet<String> = seen.into_iter().map(|(_, node)| node.into()).collect();
    if seen.is_empty() || around.bucket.map_or(Ok(false), has_records)? {
        return Ok(false);
    }
    let [_, disks] = around.on_nodes(&options.wish)?;
    let mut is_on_disk = survey(&disks)?.iter().any(|found| found.sealed() && !found.deleted());
    for disk in disks {
        is_on_disk |= has_records(disk)?;
    }
    let roster = nodes.roster.as_ref().filter(|roster| roster.is_of(last.attempt.number));
    let have_all_seen = roster.map_or(last.savers.len() == 1, |all| all.missing(&seen).is_empty());
    let (kind, doubt) = match (is_on_disk, have_all_seen) {
        (true, false) => return Ok(false), // Some nodes have lost their copies.
        (true, true) => (ErrorKind::Invalid, "other disks still have it".into()),
        (false, false) if nodes.may_grow() => {
            (ErrorKind::Unavailable, format!("there is no answer from {}", nodes.who()))
        }
        (false, _) => return Ok(true),
    };
    let message = format!(
        "{} was deleted on {}, but {doubt}. To start at step 0, use fresh=True. To resume the old run, \
         name its newest step: restore(state, step=N)",
        around.destination.display(),
        names(&seen),
    );
    Err(Error::Shared { kind, message })
}

fn has_records(tier: &dyn Tier) -> Result<bool> {
    Ok(tier.list(ATTEMPTS)?.iter().any(|entry| number_of(&entry.name).is_some()))
}

/// Identifies the file system on which `dir` is, or would be. A new one on the same device has another id.
fn file_system(dir: &Path) -> Option<String> {
    let (dir, meta) = dir.ancestors().find_map(|dir| Some((dir, fs::metadata(dir).ok()?)))?;
    Some(format!("{}:{}", meta.dev(), rustix::fs::statvfs(dir).ok()?.f_fsid))
}
