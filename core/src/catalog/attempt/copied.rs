//! Rebuilds the attempt records of steps that have lost them: by a purge of old files, or by a copy such as
//! `cp -r run/00000000000000000100 best/`.
//!
//! Each shard manifest names its run, its attempt and the ranks that saved. A resume needs nothing else from
//! an attempt record, except the order of the attempts, which is lost. This module assumes that each attempt
//! resumed from the newest step of the attempt before it, if that step is older than its own.
//!
//! # Invariants
//!
//! - A rebuilt record never takes the place of a stored one, not even of a damaged one.
//! - Beside stored records, one is rebuilt only if it continues their run or precedes one of them. An attempt
//!   that was set aside (`catalog::history`) does not return.

use std::collections::BTreeMap;

use super::{AttemptRecord, Attempts, Parent};
use crate::{
    catalog::{
        commit::TierListing,
        survey::{CheckpointListing, survey},
    },
    error::{Error, Result},
    format::{
        paths::{AttemptDir, CheckpointKey, aside_file},
        record,
    },
    ids::AttemptRef,
    tier::{Tier, TierKind, find_record, read_manifest},
};

impl Attempts {
    /// Adds the missing records of the steps on the disks and in the bucket among `tiers`. `on_nodes` is the
    /// caller's listing, which need not cover the bucket. Reads nothing unless a record may be missing.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn rebuild_missing(
        &mut self,
        tiers: &[&dyn Tier],
        on_nodes: &[CheckpointListing],
    ) -> Result<()> {
        let Some(newest) = self.newest().cloned() else { return Ok(()) };
        let last = newest.attempt.number;
        // A purge deletes the oldest files first, so a bucket that has any record has the newest.
        let may_be_purged = !self.are_in_bucket
            || newest.parent.is_some_and(|parent| self.lacks(&parent.key().attempt, last));
        let has_bucket = tiers.iter().any(|tier| tier.kind() == TierKind::Object);
        let may_lack = (has_bucket && may_be_purged)
            || on_nodes.iter().any(|it| it.sealed() && self.lacks(&it.key.attempt, last));
        if self.are_copied || !may_lack {
            return Ok(());
        }
        let mut durable = tiers.to_vec();
        durable.retain(|tier| matches!(tier.kind(), TierKind::Disk | TierKind::Object));
        for mut record in records_of(&durable)?.into_iter().rev() {
            let is_missing = record.run_id == newest.run_id
                && self.lacks(&AttemptDir::of(&record.attempt), last);
            if !is_missing || is_aside(&durable, &record.attempt)? {
                continue;
            }
            if let Some(Parent { attempt, .. }) = record.parent {
                let has_rival =
                    self.outlines.get(&attempt.number).is_some_and(|it| it.attempt != attempt);
                if has_rival || is_aside(&durable, &attempt)? {
                    record.parent = None;
                }
            }
            self.rebuilt.insert(record.attempt);
            self.add(record);
        }
        self.records.sort_by_key(|record| record.attempt.number);
        Ok(())
    }

    /// Whether the lineage needs the record of `dir`, and has none. `last` is the newest stored attempt.
    fn lacks(&self, dir: &AttemptDir, last: u32) -> bool {
        let is_taken = self.outlines.contains_key(&dir.number)
            || self.damaged.iter().any(|(number, _)| *number == dir.number);
        let mut parents = self.outlines.values().filter_map(|outline| outline.parent);
        !is_taken && (dir.number > last || parents.any(|parent| dir.is(&parent.attempt)))
    }
}

fn is_aside(tiers: &[&dyn Tier], attempt: &AttemptRef) -> Result<bool> {
    for tier in tiers {
        if find_record(*tier, &aside_file(attempt))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rebuilds one record for each attempt that has steps in `tiers`, oldest first.
pub(super) fn records_of(tiers: &[&dyn Tier]) -> Result<Vec<AttemptRecord>> {
    let mut steps: BTreeMap<AttemptDir, Vec<CheckpointListing>> = BTreeMap::new();
    for found in survey(tiers)?.into_iter().filter(|found| !found.deleted()) {
        steps.entry(found.key.attempt.clone()).or_default().push(found);
    }
    let mut records: Vec<AttemptRecord> = Vec::new();
    let mut last: Option<Parent> = None;
    for steps in steps.values() {
        let Some(mut record) = first_record(tiers, steps)? else { continue };
        let first = steps.first().map_or(0, |found| found.key.step.0);
        record.parent = last
            .filter(|parent| parent.step < first && parent.attempt.number < record.attempt.number);
        let step = steps.last().map_or(0, |found| found.key.step.0);
        last = Some(Parent { attempt: record.attempt, step });
        records.push(record);
    }
    // If two runs share the directory, only the run of the newest attempt counts, as with real records.
    let run_id = records.last().map(|record| record.run_id);
    records.retain(|record| Some(record.run_id) == run_id);
    Ok(records)
}

/// Rebuilds the record of the attempt that saved `key`, without a parent.
pub(crate) fn rebuild(tiers: &[&dyn Tier], key: &CheckpointKey) -> Result<Option<AttemptRecord>> {
    let listings = tiers.iter().map(|tier| TierListing::of(*tier, key)).collect::<Result<_>>()?;
    first_record(tiers, &[CheckpointListing { key: key.clone(), listings }])
}

/// Builds the record of one attempt from the first good manifest among its steps, newest step first.
fn first_record(tiers: &[&dyn Tier], steps: &[CheckpointListing]) -> Result<Option<AttemptRecord>> {
    for found in steps.iter().rev() {
        for (tier, listing) in tiers.iter().zip(&found.listings) {
            for rank in &listing.manifests {
                let manifest = match read_manifest(*tier, &found.key, *rank, None) {
                    Ok((manifest, _)) => manifest,
                    Err(Error::Damaged { .. }) => continue,
                    Err(e) if e.is_not_found() => continue,
                    Err(e) => return Err(e),
                };
                return Ok(Some(AttemptRecord {
                    format: record::FORMAT,
                    required_features: AttemptRecord::features(&manifest.identity.savers),
                    run_id: manifest.identity.run_id,
                    attempt: manifest.identity.attempt,
                    decision: 0,
                    parent: None,
                    parent_in_bucket: None,
                    rollback: false,
                    withdraws: None,
                    savers: manifest.identity.savers,
                    replicated: manifest.replicated.is_some(),
                    never_skips: false,
                    replaces: false,
                    host: String::new(),
                    pid: 0,
                    created_unix_ms: manifest.meta.saved_unix_ms,
                    retention: None,
                    skipped: vec!["made from the manifests of steps that were copied here".into()],
                    summary: None,
                    start: None,
                }));
            }
        }
    }
    Ok(None)
}
