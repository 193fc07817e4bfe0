//! Records the damage that `tierkeep verify` has found, so that the status shows it until the next `verify`.
//!
//! # Invariants
//!
//! - No resume reads a record, because `verify` may not have seen every copy.
//! - A record belongs to the user of the run. Otherwise its job could no longer write to `bad/`.

use std::{fs, os::unix::fs::MetadataExt};

use super::{reader::Reader, view::Change};
use crate::{
    catalog::survey::{damage_record_name, damage_records},
    error::Result,
    format::paths::CheckpointKey,
    tier::{Tier, TierKind},
    util::sys::{files_uid, set_files_uid},
};

/// Records how many files of a checkpoint are damaged. 0 removes the record.
///
/// # Errors
/// A disk or a node did not answer, or refused the change.
pub fn record(reader: &Reader, key: &CheckpointKey, files: usize) -> Result<()> {
    let disks = reader.view.as_ref().map_or_else(|| reader.home(), |view| &*view.tiers[1]);
    if disks.kind() != TierKind::Disk {
        return Ok(()); // The status reads only the nodes.
    }
    let recorded = damage_records(disks, key)?;
    if recorded.iter().all(|count| *count == files) && recorded.is_empty() == (files == 0) {
        return Ok(());
    }
    if let Some(view) = &reader.view {
        return view.nodes.change(Change::Damage { key: key.clone(), files });
    }
    let Ok(owner) = fs::metadata(disks.address()).map(|folder| folder.uid()) else { return Ok(()) };
    let before = set_files_uid(owner);
    let result = if files_uid() == owner { replace(disks, key, files) } else { Ok(()) };
    set_files_uid(before);
    result
}

/// [`record`] on one disk.
pub(crate) fn replace(disk: &dyn Tier, key: &CheckpointKey, files: usize) -> Result<()> {
    for count in damage_records(disk, key)? {
        disk.delete(&damage_record_name(key, count))?;
    }
    if files > 0 {
        disk.create(&damage_record_name(key, files), b"")?;
    }
    Ok(())
}
