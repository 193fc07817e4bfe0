//! Rebuilds attempt records from step directories that somebody copied without the run's records, as with
//! `cp -r run/00000000000000000100 best/`.
//!
//! Each shard manifest names its run, its attempt and the ranks that saved. A resume needs nothing else from
//! an attempt record, except the order of the attempts, which is lost. This module assumes that each attempt
//! resumed from the newest step of the attempt before it, if that step is older than its own.

use std::collections::BTreeMap;

use super::{AttemptRecord, Parent};
use crate::{
    catalog::survey::{CheckpointListing, survey},
    error::{Error, Result},
    format::{paths::AttemptDir, record},
    tier::{Tier, read_manifest},
};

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
                    passed_over: vec![
                        "made from the manifests of steps that were copied here".into(),
                    ],
                    summary: None,
                }));
            }
        }
    }
    Ok(None)
}
