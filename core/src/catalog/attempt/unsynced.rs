//! A plain resume does not wait for the disk: its record and its claims are synced beside the restore.
//!
//! # Invariants
//!
//! - Both have their names and bytes before the restore begins, so they fence other processes at once. The
//!   disk is local, so a power cut that loses them also ends every process that has seen them.
//! - Such a record abandons nothing and replaces no other record.
//! - A rank calls [`sync_start`] before it writes a shard or the mark of the attempt to disk.
//! - The second copy of a record is written after the first is synced. So a blank record without a copy is
//!   no damage: the power was cut before its start had stored anything.

use std::collections::BTreeSet;

use super::{AttemptRecord, claim::claim_name, copy_file, joined_file, read_file};
use crate::{
    config::Config,
    error::Result,
    format::paths::{ATTEMPTS, attempt_file, parse_attempt_file},
    ids::{AttemptRef, Rank},
    tier::{Created, Tier, find_record},
};

/// When a new file is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durable {
    Now,
    /// By [`sync_start`].
    Later,
}

impl Durable {
    /// For the files that a rank writes at the start `record`. A bucket or other nodes would keep a record
    /// that this disk has lost.
    pub(crate) fn of(
        record: &AttemptRecord,
        config: &Config,
        disk: &dyn Tier,
        has_peers: bool,
    ) -> Self {
        let is_plain = record.parent.is_some() && !record.rollback && record.summary.is_none();
        let is_local = !has_peers && config.bucket.is_none() && !disk.is_shared();
        if is_plain && is_local && config.saves() { Self::Later } else { Self::Now }
    }

    pub(super) fn create(self, tier: &dyn Tier, name: &str, bytes: &[u8]) -> Result<Created> {
        match self {
            Self::Now => tier.create(name, bytes),
            Self::Later => tier.create_unsynced(name, bytes),
        }
    }
}

/// Syncs a rank's claim and the records without a copy, also those of starts that were killed early.
///
/// # Errors
/// The disk did not answer.
pub(crate) fn sync_start(disk: &dyn Tier, attempt: &AttemptRef, rank: Rank) -> Result<()> {
    let entries = disk.list(ATTEMPTS)?;
    let names = BTreeSet::from_iter(entries.iter().map(|it| format!("{ATTEMPTS}/{}", it.name)));
    let numbers = entries.iter().filter_map(|it| parse_attempt_file(&it.name));
    for number in numbers.filter(|number| !names.contains(&copy_file(*number))) {
        let name = attempt_file(number);
        sync_path(disk, &name)?;
        // The copy protects against damage only, so a full disk does not stop the run.
        if let Ok((_, bytes)) = read_file(disk, &name, number)
            && let Err(e) = disk.create(&copy_file(number), &bytes)
        {
            tracing::info!("could not write a second copy of {name}: {}", e.chain());
        }
    }
    sync_path(disk, &claim_name(attempt, rank))
}

/// Syncs a file and the directories above it.
fn sync_path(disk: &dyn Tier, name: &str) -> Result<()> {
    let mut paths = std::iter::successors(Some(name), |path| Some(path.rsplit_once('/')?.0));
    paths.try_for_each(|path| disk.confirm(path))
}

/// Whether a power cut has left `tier` with only the name of this record.
pub(crate) fn is_torn(tier: &dyn Tier, number: u32) -> bool {
    let is_blank = |bytes: Vec<u8>| bytes.iter().all(|byte| *byte == 0);
    find_record(tier, &attempt_file(number)).is_ok_and(|it| it.is_some_and(is_blank))
        && [copy_file(number), joined_file(number)]
            .iter()
            .all(|name| matches!(find_record(tier, name), Ok(None)))
}
