//! The summary of old attempts that a record carries now and then, so that tiers can delete their records.
//!
//! # Invariants
//!
//! - A summary has everything that decides about the lineage or a restore, also for attempts that seem to
//!   have no checkpoint, because a silent tier may have one.
//! - A summary replaces only the records and marks that its leader has read, and the summaries in them.
//! - A tier deletes a record only while it lists and holds two good copies of the summary that replaces it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{AttemptRecord, Attempts, Parent, copy_file, joined_number, number_of, read_file};
use crate::{
    catalog::survey::CheckpointListing,
    error::{Error, Result},
    format::{
        paths::{ATTEMPTS, AttemptDir, attempt_file},
        ranks, record,
    },
    ids::{AttemptRef, Id},
    tier::{Tier, parallel_requests},
    util::parallel::try_parallel_map,
};

/// The required feature of a record with a summary.
const FEATURE: &str = "summary";

/// The leader writes a summary when so many records are in none.
const DUE_AT: usize = 64;

/// So many of the newest records stay out of a summary, because their processes may still read them.
const RECENT: usize = 16;

/// What the lineage and a restore need to know about one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outline {
    pub(super) attempt: AttemptRef,
    pub(super) parent: Option<Parent>,
    pub(super) rollback: bool,
    pub(super) withdraws: Option<u32>,
    /// The attempt has had a complete checkpoint.
    pub(super) joined: bool,
    /// The summary replaces the attempt's record.
    pub(super) pruned: bool,
    /// The ranks that saved, as ranges.
    savers: Arc<str>,
}

impl Outline {
    pub(super) fn of(record: &AttemptRecord) -> Self {
        let AttemptRecord { attempt, parent, rollback, withdraws, .. } = *record;
        let savers = ranks::ranges(&record.savers).into();
        Self { attempt, parent, rollback, withdraws, joined: false, pruned: false, savers }
    }
}

/// Older attempts in short, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredSummary", into = "StoredSummary")]
pub(crate) struct Summary(pub(super) Arc<[Outline]>);

impl Summary {
    /// Whether the summary has the attempt that wrote a directory.
    pub(crate) fn has(&self, dir: &AttemptDir) -> bool {
        find(&self.0, dir.number).is_some_and(|outline| dir.is(&outline.attempt))
    }
}

fn find(outlines: &[Outline], number: u32) -> Option<&Outline> {
    outlines.get(outlines.binary_search_by_key(&number, |outline| outline.attempt.number).ok()?)
}

/// A summary as it is stored.
#[derive(Serialize, Deserialize)]
struct StoredSummary {
    savers: Vec<String>,
    attempts: Vec<Row>,
}

/// Number, id, parent, index into `savers`, flags, `withdraws`. The parent is its attempt's number, its step,
/// and its attempt's id unless the row of that number has the same.
type Row = (u32, Id, Option<(u32, u64, Option<Id>)>, usize, String, Option<u32>);

impl From<Summary> for StoredSummary {
    fn from(Summary(all): Summary) -> Self {
        let sets: BTreeSet<&str> = all.iter().map(|one| &*one.savers).collect();
        let indexes: BTreeMap<&str, usize> = sets.iter().copied().zip(0..).collect();
        let parent = |Parent { attempt, step }| {
            let has_row = find(&all, attempt.number).is_some_and(|row| row.attempt == attempt);
            (attempt.number, step, (!has_row).then_some(attempt.id))
        };
        let row = |one: &Outline| {
            let flags = [(one.joined, 'j'), (one.pruned, 'p'), (one.rollback, 'r')];
            let flags = flags.into_iter().filter_map(|(is, flag)| is.then_some(flag)).collect();
            let AttemptRef { number, id } = one.attempt;
            (number, id, one.parent.map(parent), indexes[&*one.savers], flags, one.withdraws)
        };
        let attempts = all.iter().map(row).collect();
        Self { savers: sets.into_iter().map(String::from).collect(), attempts }
    }
}

impl TryFrom<StoredSummary> for Summary {
    type Error = String;

    fn try_from(written: StoredSummary) -> Result<Self, String> {
        let sets: Vec<Arc<str>> = written.savers.into_iter().map(Arc::from).collect();
        let mut all: Vec<Outline> = Vec::new();
        for (number, id, parent, savers, flags, withdraws) in written.attempts {
            let wrong = |what| {
                format!("in its list of earlier launches of the job, attempt {number} {what}")
            };
            if number <= all.last().map_or(0, |last| last.attempt.number) {
                return Err(wrong("is out of order"));
            }
            let parent = parent.map(|(older, step, id)| {
                let id = id.or_else(|| Some(find(&all, older)?.attempt.id));
                let id = id
                    .filter(|_| older < number)
                    .ok_or_else(|| wrong("does not resume from an earlier one"));
                id.map(|id| Parent { attempt: AttemptRef { number: older, id }, step })
            });
            all.push(Outline {
                attempt: AttemptRef { number, id },
                parent: parent.transpose()?,
                rollback: flags.contains('r'),
                withdraws,
                joined: flags.contains('j'),
                pruned: flags.contains('p'),
                savers: sets.get(savers).ok_or_else(|| wrong("has no ranks"))?.clone(),
            });
        }
        Ok(Self(all.into()))
    }
}

impl Attempts {
    /// Whether the next record should carry a summary.
    pub(crate) fn is_summary_due(&self) -> bool {
        let newest = self.records.iter().rev().find_map(|record| record.summary.as_ref());
        self.outlines.len() >= newest.map_or(0, |summary| summary.0.len()) + DUE_AT
    }

    /// Adds a summary to `draft`. The records of the checkpoints in `found` stay, so that these checkpoints
    /// survive damage to the summary. A record with an older summary never stays, because it is long.
    pub(crate) fn summarize(&self, found: &[CheckpointListing], draft: &mut AttemptRecord) {
        let saved: BTreeSet<u32> = found.iter().map(|found| found.key.attempt.number).collect();
        let short = self.records.iter().filter(|record| record.summary.is_none());
        let stay: BTreeSet<u32> =
            short.map(|r| r.attempt.number).filter(|n| saved.contains(n)).collect();
        let old = self.outlines.iter().take(self.outlines.len().saturating_sub(RECENT));
        let old =
            old.map(|(number, one)| Outline { pruned: !stay.contains(number), ..one.clone() });
        draft.summary = Some(Summary(old.collect()));
        draft.required_features.push(FEATURE.into());
    }

    /// The record of the attempt that wrote a directory, rebuilt from the summary if it was pruned.
    pub(crate) fn find_or_rebuild(&self, dir: &AttemptDir) -> Option<AttemptRecord> {
        if let Some(record) = self.find(dir) {
            return Some(record.clone());
        }
        let outline = self.outlines.get(&dir.number).filter(|one| dir.is(&one.attempt))?;
        let savers = ranks::parse(&outline.savers)?;
        let record = AttemptRecord {
            format: record::FORMAT,
            required_features: AttemptRecord::features(&savers),
            run_id: self.newest()?.run_id,
            attempt: outline.attempt,
            decision: 0,
            parent: outline.parent,
            parent_in_bucket: None,
            rollback: outline.rollback,
            withdraws: outline.withdraws,
            savers,
            replicated: false,
            never_skips: false,
            replaces: false,
            host: String::new(),
            pid: 0,
            created_unix_ms: 0,
            retention: None,
            skipped: vec!["made from a summary of old attempts".into()],
            summary: None,
            start: None,
        };
        record.check_itself().is_ok().then_some(record)
    }

    /// Every rank that has saved in some attempt.
    pub(crate) fn all_savers(&self) -> BTreeSet<u32> {
        let sets: BTreeSet<&str> = self.outlines.values().map(|one| &*one.savers).collect();
        sets.into_iter().filter_map(ranks::parse).flatten().collect()
    }
}

/// Deletes the records and marks that the summary of `record` replaces, if it has one. A failure is only
/// logged, because readers ignore these files and the next summary replaces them too.
pub(super) fn prune(tier: &dyn Tier, record: &AttemptRecord) {
    if let Err(e) = try_prune(tier, record) {
        tracing::info!(
            "{}: could not delete the records of old launches of the job: {}",
            tier.address(),
            e.chain()
        );
    }
}

fn try_prune(tier: &dyn Tier, record: &AttemptRecord) -> Result<()> {
    let Some(summary) = &record.summary else { return Ok(()) };
    let pruned = |number: Option<u32>| find(&summary.0, number?).filter(|one| one.pruned);
    let own = record.attempt.number;
    let entries = tier.list(ATTEMPTS)?;
    let mut records = Vec::new();
    let mut names = Vec::new();
    for entry in &entries {
        let name = format!("{ATTEMPTS}/{}", entry.name);
        if let Some(outline) = pruned(number_of(&entry.name)) {
            records.push((name, outline.attempt));
        } else if pruned(joined_number(&entry.name)).is_some_and(|outline| outline.joined) {
            names.push(name);
        }
    }
    let is_listed = entries.iter().any(|entry| number_of(&entry.name) == Some(own));
    if !is_listed || (records.is_empty() && names.is_empty()) {
        return Ok(());
    }
    for name in [attempt_file(own), copy_file(own)] {
        if read_file(tier, &name, own)?.0 != *record {
            return Ok(());
        }
    }
    // While this tier was silent, another start may have taken the same number.
    let replaced =
        |(name, attempt): &(String, AttemptRef)| match read_file(tier, name, attempt.number) {
            Ok((there, _)) => Ok((there.attempt == *attempt).then(|| name.clone())),
            Err(Error::Damaged { .. }) => Ok(Some(name.clone())),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(e),
        };
    names.extend(
        try_parallel_map(parallel_requests(tier), &records, replaced)?.into_iter().flatten(),
    );
    // Second copies go first, because `verify` reports a second copy without the first as damage.
    let (last, first): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| name.ends_with(".json"));
    tier.delete_all(&first)?;
    tier.delete_all(&last)
}
