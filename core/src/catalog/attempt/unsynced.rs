//! A plain resume does not wait for the disk: its record is synced beside the restore.
//!
//! # Invariants
//!
//! - The record and the claims have their names and bytes before the restore begins, so they fence other
//!   processes at once. The disk is local, so a power cut that loses them also ends every process that has
//!   seen them.
//! - After a power cut, only the directory of such claims counts: it shows that the attempt ran on this disk.
//! - Such a record abandons nothing and replaces no other record.
//! - A rank calls [`sync_start`] before it writes a shard or the mark of the attempt to disk.
//! - The second copy of a record is written after the first is synced. So a blank record without a copy is
//!   no damage: the power was cut before its start had stored anything.

use std::collections::BTreeSet;

use super::{AttemptRecord, claim::CLAIMS, copy_file, joined_file, read_file};
use crate::{
    config::Config,
    error::Result,
    format::paths::{ATTEMPTS, attempt_file, parse_attempt_file},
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
    /// For the file of the start `record`.
    pub(crate) fn of_record(
        record: &AttemptRecord,
        config: &Config,
        disk: &dyn Tier,
        has_peers: bool,
    ) -> Self {
        let is_plain = record.parent.is_some() && record.summary.is_none();
        if is_plain { Self::of_claim(record, config, disk, has_peers) } else { Self::Now }
    }

    /// For a claim. A bucket or other nodes would keep a record that this disk has lost, and a rollback
    /// without its leader's claim may be withdrawn.
    pub(crate) fn of_claim(
        record: &AttemptRecord,
        config: &Config,
        disk: &dyn Tier,
        has_peers: bool,
    ) -> Self {
        let is_local = !has_peers && config.bucket.is_none() && !disk.is_shared();
        if is_local && !record.rollback && config.saves() { Self::Later } else { Self::Now }
    }

    pub(super) fn create(self, tier: &dyn Tier, name: &str, bytes: &[u8]) -> Result<Created> {
        match self {
            Self::Now => tier.create(name, bytes),
            Self::Later => tier.create_unsynced(name, bytes),
        }
    }
}

/// Syncs the directory of the claims, and the records without a copy, also of starts that were killed early.
///
/// # Errors
/// The disk did not answer.
pub(crate) fn sync_start(disk: &dyn Tier, record: &AttemptRecord) -> Result<()> {
    if record.parent.is_some() {
        sync_records(disk)?;
    }
    disk.confirm(CLAIMS)
}

fn sync_records(disk: &dyn Tier) -> Result<()> {
    let mut are_names_synced = false;
    let entries = disk.list(ATTEMPTS)?;
    let names = BTreeSet::from_iter(entries.iter().map(|it| format!("{ATTEMPTS}/{}", it.name)));
    let numbers = entries.iter().filter_map(|it| parse_attempt_file(&it.name));
    for number in numbers.filter(|number| !names.contains(&copy_file(*number))) {
        let name = attempt_file(number);
        disk.confirm(&name)?;
        // The copy protects against damage only, so a full disk does not stop the run.
        let copy = |(_, bytes): (_, Vec<u8>)| disk.create(&copy_file(number), &bytes);
        match read_file(disk, &name, number).and_then(copy) {
            Ok(_) => are_names_synced = true,
            Err(e) => tracing::info!("could not write a second copy of {name}: {}", e.chain()),
        }
    }
    if are_names_synced { Ok(()) } else { disk.confirm(ATTEMPTS) }
}

/// Whether a power cut has left `tier` with only the name of this record.
pub(crate) fn is_torn(tier: &dyn Tier, number: u32) -> bool {
    let is_blank = |bytes: Vec<u8>| bytes.iter().all(|byte| *byte == 0);
    find_record(tier, &attempt_file(number)).is_ok_and(|it| it.is_some_and(is_blank))
        && [copy_file(number), joined_file(number)]
            .iter()
            .all(|name| matches!(find_record(tier, name), Ok(None)))
}
