//! The record of each start of the job (an "attempt"), and the chain of attempts that
//! leads to the newest one.
//!
//! This module owns attempt records, claims and the lineage. It does not choose the step to resume from
//! (`catalog::resume_point`) and does not take locks (`util::lock`).
//!
//! # Invariants
//!
//! - Only the leader (rank 0) creates a record, under the next free number. A record never changes.
//! - Each rank of an attempt is claimed by exactly one process.
//! - Steps that a recorded rollback abandoned are no longer in the lineage. They return only if a later
//!   record withdraws the rollback, or resumes from one of them on purpose.
//! - An attempt that was no rollback changes the lineage only after it has a complete checkpoint.
//! - Each tier holds every record twice. A record whose copies are all damaged stops a resume only if it is
//!   newer than the lineage, because it may then hold a rollback that no other record shows.
//! - `copied` rebuilds missing records from shard manifests.
//! - Old records are deleted after a newer one has summarized them (`summary`). The lineage stays the same.

mod claim;
mod copied;
mod load;
mod retention;
mod start_info;
mod summary;
mod unsynced;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::summary::{Outline, prune};
pub(crate) use self::{
    claim::{claim, claim_with, is_claimed, is_claimed_by},
    copied::rebuild,
    load::has_records,
    start_info::{OtherCopies, StartInfo},
    summary::Summary,
    unsynced::{Durable, is_torn, sync_start},
};
use crate::{
    catalog::survey::InBucket,
    config::retention::Retention,
    error::{Error, Result},
    format::{
        paths::{ATTEMPTS, AttemptDir, CheckpointKey, attempt_file, parse_attempt_file},
        ranks, record,
    },
    ids::{AttemptRef, Id, Step},
    tier::{Created, Tier, create_same, find_record, label, read_record},
};

/// The checkpoint that an attempt resumed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The attempt that saved the checkpoint.
    pub attempt: AttemptRef,
    /// The checkpoint's step.
    pub step: u64,
}

impl Parent {
    /// The directory of the checkpoint in a tier.
    #[must_use]
    pub fn key(&self) -> CheckpointKey {
        CheckpointKey::new(Step(self.step), &self.attempt)
    }
}

/// The record of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptRecord {
    /// Format version.
    pub(crate) format: u32,
    /// Format features that a reader must support.
    #[serde(default)]
    pub required_features: Vec<String>,
    /// The run's random id, drawn by its first attempt.
    pub run_id: Id,
    /// The attempt's number, and the random id of this start of rank 0's process.
    pub attempt: AttemptRef,
    /// How many attempts this process had recorded before this one: each restore in a
    /// running process is a new attempt.
    pub(crate) decision: u32,
    /// The checkpoint that every rank restores, or `None` for a fresh start.
    pub parent: Option<Parent>,
    /// How much of the parent the leader saw in the bucket, so that no other rank has to list it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent_in_bucket: Option<InBucket>,
    /// True if the parent was chosen on purpose, so that all newer checkpoints are abandoned at once. Also
    /// true for a fresh start of a run that had checkpoints.
    pub rollback: bool,
    /// The number of an attempt whose rollback this record cancels, because the checkpoint to roll back to
    /// was gone before any rank had restored it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) withdraws: Option<u32>,
    /// True if the attempt saves a step again. It gets its mark ([`join`]) only when it has a checkpoint on
    /// disk: if the new checkpoint is lost with RAM, the old one counts again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replaces: bool,
    /// The ranks that save, in ascending order.
    #[serde(with = "ranks")]
    pub savers: Vec<u32>,
    /// True if the user declared some tensors as replicated over several ranks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replicated: bool,
    /// True if every save waits for a free slot, so that no rank has to ask whether all skip a step.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) never_skips: bool,
    /// The run's retention settings from this start on. All ranks follow them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) retention: Option<Retention>,
    /// The host of rank 0. For people only.
    pub(crate) host: String,
    /// The process id of rank 0. For people only.
    pub pid: u32,
    /// Wall clock time of this record, in ms since 1970. For people only.
    pub(crate) created_unix_ms: u64,
    /// Newer checkpoints that the resume skipped, with the reasons. For people only.
    #[serde(default, rename = "passed_over")]
    pub skipped: Vec<String>,
    /// Older attempts, in place of their records. Only few records of a run with many attempts have this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) summary: Option<Summary>,
    /// Which job has started the attempt, and what its leader knew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "StartInfo::if_readable")]
    pub(crate) start: Option<StartInfo>,
}

impl AttemptRecord {
    /// The features that a reader of a record with these saving ranks must support.
    pub(crate) fn features(savers: &[u32]) -> Vec<String> {
        ranks::needs_ranges(savers).then(|| ranks::FEATURE.into()).into_iter().collect()
    }

    /// The record as it is stored.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        let body = serde_json::to_vec(self).map_err(|e| Error::Bug(format!("attempt: {e}")))?;
        Ok(record::seal(&body))
    }

    /// Whether its leader knew another attempt under the number of `attempt`, and so did not know that one.
    pub(crate) fn has_missed(&self, attempt: &AttemptRef) -> bool {
        self.start.as_ref().is_some_and(|info| info.has_missed(attempt))
    }

    /// Whether the run has a bucket that did not answer this start.
    pub(crate) fn is_without_bucket(&self) -> bool {
        self.start.as_ref().is_some_and(|info| info.without_bucket)
    }

    /// Checks that the record is valid under its own number.
    pub(crate) fn check_itself(&self) -> Result<()> {
        let number = self.attempt.number;
        self.check(number).map_err(|why| Error::damaged(attempt_file(number), why))
    }

    fn check(&self, number: u32) -> Result<(), String> {
        if self.attempt.number != number || number == 0 {
            return Err(format!(
                "it describes a different launch of the job (attempt {}) than its file name says",
                self.attempt.number
            ));
        }
        if self.parent.is_some_and(|p| p.attempt.number >= number) {
            return Err(
                "it claims to resume from a launch of the job that is not an earlier one".into()
            );
        }
        let summarized = self.summary.as_ref().and_then(|summary| summary.0.last());
        if summarized.is_some_and(|last| last.attempt.number >= number) {
            return Err(
                "its list of earlier launches of the job includes one that is not earlier".into()
            );
        }
        if self.savers.is_empty() || !self.savers.is_sorted_by(|a, b| a < b) {
            return Err("its ranks are not in ascending order".into());
        }
        Ok(())
    }
}

/// All attempts of a run, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    records: Vec<AttemptRecord>,
    /// Every attempt that has a record or is in a summary, by its number.
    outlines: BTreeMap<u32, Outline>,
    /// The records that were read from a tier, as it stores them.
    pub(crate) stored: BTreeMap<AttemptRef, Vec<u8>>,
    joined: Vec<u32>,
    /// Records that have no good copy in any tier, with the reason.
    damaged: Vec<(u32, String)>,
    /// True if no tier has a record, so that `copied` rebuilt `records` from shard manifests.
    are_copied: bool,
    /// The attempts whose records were rebuilt beside stored ones.
    rebuilt: BTreeSet<AttemptRef>,
    /// Whether a bucket was asked, and lists a record.
    are_in_bucket: bool,
}

impl Attempts {
    /// Writes the records that `copied` rebuilt from shard manifests, before the first new attempt is
    /// recorded. Later resumes then read these records and need not rebuild them.
    ///
    /// # Errors
    /// The first tier did not answer.
    pub(crate) fn keep_copied(&self, tiers: &[&dyn Tier]) -> Result<()> {
        for record in &self.records {
            if self.are_copied || self.rebuilt.contains(&record.attempt) {
                create_once(tiers, record)?;
            }
        }
        Ok(())
    }

    /// Checks that `lineage` is certain even though some records are damaged.
    ///
    /// # Errors
    /// A record that is newer than the head of the lineage has no good copy: it may hold a rollback.
    pub(crate) fn check_lineage(&self, lineage: &Lineage) -> Result<()> {
        let head = lineage.head().map_or(0, |h| h.number);
        match self.damaged.iter().find(|(number, _)| *number > head) {
            Some((number, why)) => Err(Error::damaged(
                attempt_file(*number),
                format!(
                    "{why}; this record may contain a rollback, so the resume point is unknown: \
                     name a step and its attempt (`tierkeep ls` shows both)"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Whether no tier has a record, so that these were rebuilt from shard manifests.
    pub(crate) fn are_copied(&self) -> bool {
        self.are_copied
    }

    /// Whether a bucket was asked, and lists a record.
    pub(crate) fn are_in_bucket(&self) -> bool {
        self.are_in_bucket
    }

    /// Attempts that have the mark of a complete checkpoint, unless a summary replaces the mark.
    pub(crate) fn joined(&self) -> &[u32] {
        &self.joined
    }

    /// All records that could be read and that no summary replaces, oldest first.
    #[must_use]
    pub fn records(&self) -> &[AttemptRecord] {
        &self.records
    }

    /// The record of the newest attempt.
    #[must_use]
    pub fn newest(&self) -> Option<&AttemptRecord> {
        self.records.last()
    }

    /// Finds the record of the attempt that wrote a directory.
    #[must_use]
    pub(crate) fn find(&self, dir: &AttemptDir) -> Option<&AttemptRecord> {
        self.records.iter().find(|r| dir.is(&r.attempt))
    }

    /// The lineage that a resume follows. `complete` are the checkpoints that exist now.
    #[must_use]
    pub(crate) fn lineage<'a>(
        &self,
        complete: impl IntoIterator<Item = &'a CheckpointKey>,
    ) -> Lineage {
        let complete: BTreeSet<u32> = complete.into_iter().map(|key| key.attempt.number).collect();
        let withdrawn: BTreeSet<u32> =
            self.outlines.values().filter_map(|one| one.withdraws).collect();
        let head = self.outlines.iter().rev().find(|(number, one)| {
            one.joined || complete.contains(number) || (one.rollback && !withdrawn.contains(number))
        });
        head.map_or_else(Lineage::default, |(_, head)| self.lineage_of(&head.attempt))
    }

    /// The lineage that ends with `attempt`, even if that attempt never had a complete checkpoint.
    #[must_use]
    pub(crate) fn lineage_of(&self, attempt: &AttemptRef) -> Lineage {
        let older = self.ancestors(attempt).map(|parent| (parent.attempt, Some(parent.step)));
        let chain = std::iter::once((*attempt, None)).chain(older);
        Lineage { chain: chain.filter(|(attempt, _)| self.outline(attempt).is_some()).collect() }
    }

    /// The parent of `attempt`, the parent of the attempt that saved it, and so on. The sequence ends,
    /// because a parent has a lower number in every valid record and summary.
    pub(crate) fn ancestors(&self, attempt: &AttemptRef) -> impl Iterator<Item = Parent> {
        let first = self.outline(attempt).and_then(|outline| outline.parent);
        std::iter::successors(first, |parent| self.outline(&parent.attempt)?.parent)
    }

    /// All attempts, also those whose records were pruned.
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = AttemptRef> {
        self.outlines.values().rev().map(|outline| outline.attempt)
    }

    fn outline(&self, attempt: &AttemptRef) -> Option<&Outline> {
        self.outlines.get(&attempt.number).filter(|outline| outline.attempt == *attempt)
    }
}

/// A chain of attempts, each with the last step that counts: the one that the next attempt resumed from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// Newest attempt first. `None` as the last step means that all its steps count.
    chain: Vec<(AttemptRef, Option<u64>)>,
}

impl Lineage {
    /// True if an automatic resume may choose this checkpoint.
    #[must_use]
    pub fn contains(&self, key: &CheckpointKey) -> bool {
        let found = self.chain.iter().find(|(attempt, _)| key.attempt.is(attempt));
        found.is_some_and(|(_, up_to)| up_to.is_none_or(|last| key.step.0 <= last))
    }

    /// The newest attempt of the lineage.
    #[must_use]
    pub(crate) fn head(&self) -> Option<AttemptRef> {
        self.chain.first().map(|(attempt, _)| *attempt)
    }
}

/// Reads a record from the first of `tiers` that has a good copy. Returns the record and its bytes.
pub(crate) fn read(tiers: &[&dyn Tier], number: u32) -> Result<(AttemptRecord, Vec<u8>)> {
    let mut last = None;
    for tier in tiers {
        for name in [attempt_file(number), copy_file(number)] {
            match read_file(*tier, &name, number) {
                Ok(found) => return Ok(found),
                Err(e) if e.is_not_found() => {}
                Err(e @ Error::Damaged { .. }) => last = Some(e),
                Err(e) => return Err(e),
            }
        }
    }
    Err(last.unwrap_or(Error::NotFound { what: attempt_file(number) }))
}

/// All attempt records of a run, as they are stored.
#[derive(Debug, Default)]
pub(crate) struct StoredRecords {
    /// By their numbers.
    pub(crate) records: BTreeMap<u32, Vec<u8>>,
    /// Attempts that had a complete checkpoint.
    pub(crate) joined: Vec<u32>,
}

impl StoredRecords {
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn load(tiers: &[&dyn Tier]) -> Result<Self> {
        let attempts = Attempts::load(tiers)?;
        let stored = |record: &AttemptRecord| {
            let number = record.attempt.number;
            Ok((number, read(tiers, number)?.1))
        };
        let records = attempts.records().iter().map(stored).collect::<Result<_>>()?;
        Ok(Self { records, joined: attempts.joined().to_vec() })
    }
}

/// The numbers of the attempts whose record is in each of `tiers`, twice as it should be.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn stored_in(tiers: &[&dyn Tier]) -> Result<BTreeSet<u32>> {
    let mut files: BTreeMap<u32, usize> = BTreeMap::new();
    for tier in tiers {
        let names = tier.list(ATTEMPTS)?;
        let records = names.iter().filter(|entry| !entry.name.ends_with(".joined"));
        for number in records.filter_map(|entry| number_of(&entry.name)) {
            *files.entry(number).or_default() += 1;
        }
    }
    Ok(files.into_iter().filter(|(_, count)| *count == 2 * tiers.len()).map(|(n, _)| n).collect())
}

/// Reads one of the two files that hold an attempt record.
pub(crate) fn read_file(
    tier: &dyn Tier,
    name: &str,
    number: u32,
) -> Result<(AttemptRecord, Vec<u8>)> {
    let bytes = read_record(tier, name)?;
    let file = label(tier, name);
    let record: AttemptRecord = record::open(&bytes, &file)?;
    record.check(number).map_err(|why| Error::damaged(&file, why))?;
    Ok((record, bytes))
}

/// The name of the second copy, `attempts/00000007.copy`, which has the same bytes as the record.
fn copy_file(number: u32) -> String {
    format!("{ATTEMPTS}/{number:08}.copy")
}

/// Parses the attempt number from `00000007.json`, `00000007.copy` or `00000007`.
pub(crate) fn number_of(name: &str) -> Option<u32> {
    let stem = name.strip_suffix(".copy").or(name.strip_suffix(".json")).unwrap_or(name);
    parse_attempt_file(&format!("{stem}.json"))
}

/// Parses the attempt number from `00000007.joined`.
fn joined_number(name: &str) -> Option<u32> {
    number_of(name.strip_suffix(".joined")?)
}

/// Creates `draft` as the record with the next free number. The first tier decides whether a number is free;
/// the other tiers get copies.
///
/// # Errors
/// The first tier did not answer.
pub(crate) fn create(
    durable: Durable,
    tiers: &[&dyn Tier],
    mut draft: AttemptRecord,
) -> Result<AttemptRecord> {
    while !store_once(durable, tiers, &draft)? {
        draft.attempt.number += 1;
    }
    Ok(draft)
}

/// Creates `draft` under the number that it already has. Returns false if that number is taken.
///
/// # Errors
/// The first tier did not answer.
pub fn create_once(tiers: &[&dyn Tier], draft: &AttemptRecord) -> Result<bool> {
    store_once(Durable::Now, tiers, draft)
}

fn store_once(durable: Durable, tiers: &[&dyn Tier], draft: &AttemptRecord) -> Result<bool> {
    let bytes = &*draft.encode()?;
    let Some((first, copies)) = tiers.split_first() else {
        return Err(Error::Bug(
            "the job has neither a folder nor a bucket for its metadata".into(),
        ));
    };
    let name = attempt_file(draft.attempt.number);
    if durable.create(*first, &name, bytes)? == Created::Exists
        && find_record(*first, &name)?.as_deref() != Some(bytes)
    {
        return Ok(false);
    }
    // Copies protect against damage only, so a copy that fails does not stop the run.
    let name_again = copy_file(draft.attempt.number);
    let again = copies.iter().flat_map(|t| [(*t, &name), (*t, &name_again)]);
    let beside = (durable == Durable::Now).then_some((*first, &name_again));
    for (tier, name) in beside.into_iter().chain(again) {
        if let Err(e) = tier.create(name, bytes) {
            tracing::info!(
                "{}: could not write a second copy of {name}: {}",
                tier.address(),
                e.chain()
            );
        }
    }
    tiers.iter().for_each(|tier| prune(*tier, draft));
    Ok(true)
}

/// Copies to `to` the records of `from` that `to` lacks.
///
/// # Errors
/// A tier did not answer, or `to` holds a different record under the same number.
pub(crate) fn keep_missing(attempts: &Attempts, from: &[&dyn Tier], to: &dyn Tier) -> Result<()> {
    let there: std::collections::BTreeSet<String> =
        to.list(ATTEMPTS)?.into_iter().map(|entry| entry.name).collect();
    for record in attempts.records() {
        let number = record.attempt.number;
        let lacks = |name: &str| name.rsplit('/').next().is_some_and(|file| !there.contains(file));
        if !lacks(&attempt_file(number)) && !lacks(&copy_file(number)) {
            continue;
        }
        let (_, bytes) = read(from, number)?;
        for name in [attempt_file(number), copy_file(number)] {
            if !create_same(to, &name, &bytes)? {
                let why = format!(
                    "{} belongs to another run or attempt (launch of the job)",
                    label(to, &name)
                );
                return Err(Error::Fenced { why });
            }
        }
    }
    attempts.records().iter().for_each(|record| prune(to, record));
    let untold = |number: &&u32| !there.contains(&format!("{number:08}.joined"));
    attempts.joined().iter().filter(untold).try_for_each(|number| join_number(to, *number))
}

/// Stores the record of an attempt that another node leads, twice as in every tier. Files
/// that exist stay as they are, except those that the record's summary replaces.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn keep(tier: &dyn Tier, record: &AttemptRecord, bytes: &[u8]) -> Result<()> {
    record.check_itself()?;
    let number = record.attempt.number;
    for name in [attempt_file(number), copy_file(number)] {
        tier.create(&name, bytes)?;
    }
    prune(tier, record);
    Ok(())
}

/// Deletes a record and its mark. The mark goes first, because it would count for the next record with this
/// number.
pub(crate) fn delete(tier: &dyn Tier, number: u32) -> Result<()> {
    let names = [joined_file(number), copy_file(number), attempt_file(number)];
    names.iter().try_for_each(|name| tier.delete(name))
}

/// Records that `attempt` had a complete checkpoint. From then on the attempt leads the lineage, even if the
/// checkpoint existed only in RAM and is lost.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn join(tier: &dyn Tier, attempt: &AttemptRef) -> Result<()> {
    join_number(tier, attempt.number)
}

fn joined_file(number: u32) -> String {
    format!("{ATTEMPTS}/{number:08}.joined")
}

pub(crate) fn join_number(tier: &dyn Tier, number: u32) -> Result<()> {
    let name = joined_file(number);
    tier.create(&name, b"").map(|_| ())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn attempt(number: u32) -> AttemptRef {
        AttemptRef { number, id: Id([u8::try_from(number).unwrap(); 16]) }
    }

    pub(crate) fn record(number: u32, parent: Option<(u32, u64)>, rollback: bool) -> AttemptRecord {
        AttemptRecord {
            format: 1,
            required_features: vec![],
            run_id: Id([9; 16]),
            attempt: attempt(number),
            decision: 0,
            parent: parent.map(|(n, step)| Parent { attempt: attempt(n), step }),
            parent_in_bucket: None,
            rollback,
            savers: vec![0],
            never_skips: false,
            replaces: false,
            replicated: false,
            host: String::new(),
            pid: 1,
            created_unix_ms: 0,
            withdraws: None,
            skipped: vec![],
            retention: None,
            summary: None,
            start: None,
        }
    }

    fn key(number: u32, step: u64) -> CheckpointKey {
        CheckpointKey::new(Step(step), &attempt(number))
    }

    fn attempts(records: Vec<AttemptRecord>, joined: Vec<u32>) -> Attempts {
        Attempts::of(records).with_joined(joined)
    }

    #[test]
    fn rolled_back_step_never_returns_to_the_run_history() {
        let all = attempts(vec![record(1, None, false), record(2, Some((1, 30)), true)], vec![]);
        let lineage = all.lineage(&[key(1, 30), key(1, 60)]);
        assert!(lineage.contains(&key(1, 30)) && lineage.contains(&key(1, 10)));
        assert!(!lineage.contains(&key(1, 60)));
    }

    #[test]
    fn restart_without_a_complete_checkpoint_leaves_the_run_history_unchanged() {
        let all = attempts(vec![record(1, None, false), record(2, Some((1, 30)), false)], vec![]);
        assert!(all.lineage(&[key(1, 60)]).contains(&key(1, 60)));
        let lineage = all.lineage(&[key(1, 60), key(2, 31)]);
        assert!(!lineage.contains(&key(1, 60)) && lineage.contains(&key(2, 31)));
        let joined = attempts(all.records, vec![2]);
        assert!(!joined.lineage(&[key(1, 60)]).contains(&key(1, 60)), "it had one, in RAM");
    }

    #[test]
    fn fresh_start_abandons_all_earlier_checkpoints() {
        let all = attempts(vec![record(1, None, false), record(2, None, true)], vec![]);
        assert!(!all.lineage(&[key(1, 60)]).contains(&key(1, 60)));
    }
}
