//! Finds the newest restorable checkpoint of the lineage, or a named one. Whether a start resumes from it is
//! decided in `catalog::resume`.
//!
//! # Invariants
//!
//! - The result is the newest checkpoint of the lineage whose every shard has a good copy in some tier and
//!   that no rank has marked as bad.
//! - "No checkpoint" is a result only if every tier answered, or if the caller accepts an older checkpoint.
//! - Newer checkpoints that were skipped are named, with the reasons.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{
    catalog::attempt::{Attempts, Lineage, Parent},
    error::{Error, ErrorKind, Hint, Result},
    format::paths::{ATTEMPTS, BAD, CheckpointKey},
    ids::{AttemptRef, Id, Step},
    tier::{Entry, Tier, TierKind},
};

use super::{
    availability::{Availability, Details, availability},
    survey::{ALL_STEPS, CheckpointListing, Survey, bad_marks},
};

/// The sentence about a tier that a start skips. `node` is set if other nodes still have that tier.
pub(crate) fn describe_silent(tier: TierKind, node: Option<&str>, error: &Error) -> String {
    let node = node.map(|node| format!(" on {node}")).unwrap_or_default();
    format!("the {tier} tier, which does not answer{node}: {}", error.chain())
}

/// What the caller asks for.
#[derive(Clone, Debug, Default)]
pub struct ResumeRequest {
    /// Resume exactly this step.
    pub step: Option<Step>,
    /// Resume a checkpoint of this attempt. Needed if two attempts saved the step.
    pub attempt: Option<u32>,
    /// Accept an older checkpoint if a tier that may hold a newer one does not answer.
    pub accept_older: bool,
}

/// The checkpoint to resume from, with the reasons for the choice.
#[derive(Clone, Debug)]
pub(crate) struct ResumePoint {
    /// The chosen checkpoint, or `None` if there is none.
    pub(crate) parent: Option<Parent>,
    /// The ranks that saved the chosen checkpoint.
    pub(crate) savers: Vec<u32>,
    /// Newer checkpoints and silent tiers that were skipped, one sentence each.
    pub(crate) skipped: Vec<String>,
    /// True if the run has any checkpoint or attempt.
    pub(crate) has_history: bool,
}

/// A checkpoint that a resume skips because it cannot be restored.
#[derive(Clone, Debug)]
pub(crate) struct BrokenStep {
    pub(crate) key: CheckpointKey,
    why: String,
    /// See [`Details::only_lacks_shards`].
    pub(crate) only_lacks_shards: bool,
}

impl fmt::Display for BrokenStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.why)
    }
}

/// Chooses the resume point from `tiers`, nearest first. `marks` is the tier that holds the marks in `bad/`.
///
/// # Errors
/// A tier did not answer, or the requested step does not exist or cannot be restored.
pub(crate) fn decide(
    tiers: &[&dyn Tier],
    marks: &dyn Tier,
    attempts: &Attempts,
    request: &ResumeRequest,
) -> Result<ResumePoint> {
    let mut restorable = RestorableCache::default();
    let mut broken = Vec::new();
    let mut point = decide_once(tiers, marks, attempts, request, &mut restorable, &mut broken)?;
    point.skipped.extend(broken.iter().map(ToString::to_string));
    Ok(point)
}

/// Checkpoints found to be restorable during one decision, with their run and their saving ranks. One
/// decision asks about the same checkpoint several times.
#[derive(Debug, Default)]
pub(crate) struct RestorableCache {
    complete: BTreeMap<CheckpointKey, (Option<Id>, Vec<u32>)>,
    non_finite: BTreeMap<CheckpointKey, bool>,
}

impl RestorableCache {
    /// Whether a checkpoint that was chosen has NaN or infinity. `None`: without a seal, no listing shows it.
    pub(crate) fn is_non_finite(&self, key: &CheckpointKey) -> Option<bool> {
        self.non_finite.get(key).copied()
    }

    /// Whether `found` is a complete checkpoint of `attempt`.
    fn is_complete(
        &mut self,
        tiers: &[&dyn Tier],
        found: &CheckpointListing,
        attempt: &AttemptRef,
    ) -> Result<bool> {
        Ok(found.key.attempt.is(attempt)
            && (found.sealed() && !found.deleted()
                || matches!(self.reach(tiers, found, None)?.0, Availability::Complete(_))))
    }

    fn reach(
        &mut self,
        tiers: &[&dyn Tier],
        found: &CheckpointListing,
        run_id: Option<&Id>,
    ) -> Result<(Availability, Details)> {
        let of_run = |run: &Option<Id>| run_id.is_none_or(|id| run.as_ref() == Some(id));
        if found.sealed() || found.non_finite() {
            self.non_finite.insert(found.key.clone(), found.non_finite());
        }
        if let Some((run, savers)) = self.complete.get(&found.key).filter(|(run, _)| of_run(run)) {
            let details = Details { run: *run, only_lacks_shards: false };
            return Ok((Availability::Complete(savers.clone()), details));
        }
        let (reach, details) = availability(tiers, found, run_id)?;
        if let Availability::Complete(savers) = &reach {
            self.complete.insert(found.key.clone(), (details.run, savers.clone()));
        }
        Ok((reach, details))
    }
}

/// Same as [`decide`], for callers that make several decisions over the same tiers and share `restorable`.
/// Skipped checkpoints replace the content of `broken`, also after an error, and are not in the result.
pub(crate) fn decide_once(
    tiers: &[&dyn Tier],
    marks: &dyn Tier,
    attempts: &Attempts,
    request: &ResumeRequest,
    restorable: &mut RestorableCache,
    broken: &mut Vec<BrokenStep>,
) -> Result<ResumePoint> {
    let mut decision =
        ResumePoint { parent: None, savers: vec![], skipped: vec![], has_history: false };
    let mut survey = Survey::default();
    let mut bad_in_bucket = Vec::new();
    for tier in tiers {
        if let Some(root) = list_or_skip(*tier, "", request, &mut decision.skipped)? {
            survey.add(*tier, &root, |_| true)?;
            if tier.kind() == TierKind::Object && root.iter().any(|entry| entry.name == BAD) {
                bad_in_bucket = bad_marks(*tier)?;
            }
        }
    }
    let answering = survey.tiers.clone();
    let mut bad = bad_marks(marks)?;
    // Ranks on other nodes leave their marks in their own tiers.
    for tier in answering.iter().filter(|tier| tier.kind() != TierKind::Object) {
        bad.extend(bad_marks(*tier)?);
    }
    decision.has_history = attempts.newest().is_some() || !survey.list(ALL_STEPS)?.is_empty();
    let run_id = attempts.newest().map(|r| r.run_id);
    let lineage = lineage_in(&mut survey, attempts, restorable)?;
    broken.clear();
    let chosen = survey.find_newest(request.step.map_or(ALL_STEPS, |step| step..=step), |found| {
        let key = &found.key;
        if !request.attempt.map_or_else(|| lineage.contains(key), |n| key.attempt.number == n) {
            return Ok(None);
        }
        let mut pass = |why, only_lacks_shards| {
            broken.push(BrokenStep { key: key.clone(), why, only_lacks_shards });
        };
        // The start that marked the bucket may not have had this node's copy.
        let copies = |rank| found.listings.iter().filter(|listing| listing.has(rank)).count();
        let only_in_bucket = bad_in_bucket.iter().filter(|(.., rank)| copies(*rank) <= 1);
        let mut marks = bad.iter().chain(only_in_bucket);
        if let Some((.., rank)) = marks.find(|it| (it.0, it.1) == (key.step, key.attempt.number)) {
            let why = format!(
                "{rank} found no good copy of its shard in an earlier restore (`tierkeep verify` \
                 checks the step again)"
            );
            pass(why, false);
            return Ok(None);
        }
        let (reach, details) = restorable.reach(&answering, found, run_id.as_ref())?;
        match reach {
            Availability::Complete(savers) => return Ok(Some((parent_of(attempts, key)?, savers))),
            Availability::Broken(why) => pass(why.join("; "), details.only_lacks_shards),
            Availability::Unfinished(missing) => {
                tracing::debug!("{} lacks ranks {missing:?}", found.key)
            }
            Availability::Deleted => {}
        }
        Ok(None)
    })?;
    if let Some((parent, savers)) = chosen {
        (decision.parent, decision.savers) = (Some(parent), savers);
    } else if request.step.is_some() || request.attempt.is_some() {
        return Err(not_there(request, broken, &decision, survey.list(ALL_STEPS)?, &lineage));
    }
    Ok(decision)
}

/// Chooses the newest checkpoint of the lineage before `step`, or none.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn decide_before(
    tiers: &[&dyn Tier],
    marks: &dyn Tier,
    attempts: &Attempts,
    step: Step,
    restorable: &mut RestorableCache,
    broken: &mut Vec<BrokenStep>,
) -> Result<ResumePoint> {
    let newest =
        decide_once(tiers, marks, attempts, &ResumeRequest::default(), restorable, broken)?;
    let mut chosen = newest.parent.map(|parent| parent.key());
    while let Some(later) = chosen.take_if(|key| key.step >= step) {
        chosen = complete_before(tiers, attempts, &later, restorable)?;
    }
    let Some(key) = chosen else {
        return Ok(ResumePoint { parent: None, savers: vec![], ..newest });
    };
    let request = ResumeRequest { step: Some(key.step), ..ResumeRequest::default() };
    decide_once(tiers, marks, attempts, &request, restorable, broken)
}

/// The newest restorable checkpoint of the lineage before `parent`.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn complete_before(
    tiers: &[&dyn Tier],
    attempts: &Attempts,
    parent: &CheckpointKey,
    restorable: &mut RestorableCache,
) -> Result<Option<CheckpointKey>> {
    let mut survey = Survey::begin(tiers)?;
    let lineage = lineage_in(&mut survey, attempts, restorable)?;
    let run_id = attempts.newest().map(|r| r.run_id);
    survey.find_newest(Step(0)..=parent.step, |found| {
        let is_good = found.key < *parent
            && lineage.contains(&found.key)
            && matches!(
                restorable.reach(tiers, found, run_id.as_ref())?.0,
                Availability::Complete(_)
            );
        Ok(is_good.then(|| found.key.clone()))
    })
}

/// Returns the tiers that answer. A silent tier may hold a newer checkpoint, so it is an error unless the
/// caller accepts an older one.
pub(crate) fn answering<'a>(
    tiers: &[&'a dyn Tier],
    request: &ResumeRequest,
    skipped: &mut Vec<String>,
) -> Result<Vec<&'a dyn Tier>> {
    let mut good = Vec::new();
    for tier in tiers {
        // The top of a bucket takes a request for each 1,000 steps.
        let dir = if tier.kind() == TierKind::Object { ATTEMPTS } else { "" };
        good.extend(list_or_skip(*tier, dir, request, skipped)?.map(|_| *tier));
    }
    Ok(good)
}

fn list_or_skip(
    tier: &dyn Tier,
    dir: &str,
    request: &ResumeRequest,
    skipped: &mut Vec<String>,
) -> Result<Option<Vec<Entry>>> {
    match tier.list(dir) {
        Ok(entries) => Ok(Some(entries)),
        // The configuration is wrong and the message says how. Going on without this tier
        // is not what the user wants.
        Err(e @ Error::Invalid { .. }) => Err(e),
        Err(e) if tier.kind() == TierKind::Object && e.kind() == ErrorKind::Invalid => Err(e),
        Err(e) if request.accept_older => {
            skipped.push(describe_silent(tier.kind(), None, &e));
            Ok(None)
        }
        Err(e) => {
            let silent = Error::Io {
                what: format!(
                    "look for checkpoints in the {} tier at {}; it may hold a newer one than the \
                         others",
                    tier.kind(),
                    tier.address()
                ),
                source: std::io::Error::other(e.chain()),
            };
            Err(silent.with_hint(Hint::AcceptOlder))
        }
    }
}

/// The lineage that follows from the attempt records and the checkpoints that exist.
///
/// # Errors
/// A tier did not answer.
pub(crate) fn lineage_of(
    tiers: &[&dyn Tier],
    found: &[CheckpointListing],
    attempts: &Attempts,
) -> Result<Lineage> {
    let mut restorable = RestorableCache::default();
    lineage_by(attempts, |attempt| {
        for found in found.iter().rev() {
            if restorable.is_complete(tiers, found, attempt)? {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

fn lineage_in(
    survey: &mut Survey<'_>,
    attempts: &Attempts,
    restorable: &mut RestorableCache,
) -> Result<Lineage> {
    let tiers = survey.tiers.clone();
    lineage_by(attempts, |attempt| {
        // An attempt saves no step before the one that it has resumed from.
        let first = attempts.ancestors(attempt).next().map_or(0, |parent| parent.step);
        let complete = survey.find_newest(Step(first)..=Step(u64::MAX), |found| {
            Ok(restorable.is_complete(&tiers, found, attempt)?.then_some(()))
        });
        Ok(complete?.is_some())
    })
}

/// The newest attempt that has had a complete checkpoint leads the lineage.
fn lineage_by(
    attempts: &Attempts,
    mut has_complete: impl FnMut(&AttemptRef) -> Result<bool>,
) -> Result<Lineage> {
    let mut lineage = attempts.lineage([]);
    for attempt in attempts.newest_first() {
        if lineage.head().is_some_and(|head| head.number >= attempt.number) {
            break;
        }
        if has_complete(&attempt)? {
            lineage = attempts.lineage_of(&attempt);
        }
    }
    attempts.check_lineage(&lineage)?;
    Ok(lineage)
}

fn parent_of(attempts: &Attempts, key: &CheckpointKey) -> Result<Parent> {
    let record = attempts.find_or_rebuild(&key.attempt).ok_or_else(|| Error::NotFound {
        what: format!(
            "the metadata file of job launch (attempt) {}, which saved {},",
            key.attempt.number, key.step
        ),
    })?;
    Ok(Parent { attempt: record.attempt, step: key.step.0 })
}

/// Explains why the requested checkpoint cannot be resumed. `broken` lists the checkpoints that match the
/// request but cannot be restored.
fn not_there(
    request: &ResumeRequest,
    broken: &[BrokenStep],
    decision: &ResumePoint,
    found: &[CheckpointListing],
    lineage: &Lineage,
) -> Error {
    let requested = match (request.step, request.attempt) {
        (Some(step), None) => step.to_string(),
        (Some(step), Some(attempt)) => format!("{step} of attempt {attempt}"),
        (None, Some(attempt)) => format!("a checkpoint of attempt {attempt}"),
        (None, None) => "a checkpoint".into(),
    };
    match broken {
        [] => {}
        [BrokenStep { key, why, .. }] => {
            return Error::Broken { what: key.to_string(), why: why.clone() };
        }
        several => {
            let why: Vec<String> = several.iter().map(ToString::to_string).collect();
            let what =
                request.attempt.map_or(requested, |n| format!("the checkpoints of attempt {n}"));
            return Error::Broken { what, why: why.join("; ") };
        }
    }
    // Silent tiers that the caller chose to go on without.
    let mut notes = decision.skipped.clone();
    let mut elsewhere = found
        .iter()
        .filter(|f| Some(f.key.step) == request.step && !lineage.contains(&f.key))
        .map(|f| f.key.attempt.number);
    notes.extend(
        elsewhere
            .clone()
            .map(|n| format!("attempt {n} has it, but a rollback or a fresh start abandoned it")),
    );
    if request.step.is_some() {
        notes.extend(newest_steps(found, lineage));
    }
    let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join("; ")) };
    let error = Error::NotFound { what: requested + &notes };
    match elsewhere.next_back() {
        Some(newest) => error.with_hint(Hint::NameAttempt(newest)),
        None => error,
    }
}

/// Names the newest steps of the lineage, which can be requested in place of the missing one.
fn newest_steps(found: &[CheckpointListing], lineage: &Lineage) -> Option<String> {
    const NAMED: usize = 5;
    let there = found.iter().filter(|found| lineage.contains(&found.key));
    let steps: BTreeSet<u64> = there.map(|found| found.key.step.0).collect();
    let named: Vec<String> = steps.iter().rev().take(NAMED).rev().map(u64::to_string).collect();
    match (named.as_slice(), steps.len()) {
        ([], _) => None,
        ([one], _) => Some(format!("the run has step {one}")),
        (_, ..=NAMED) => Some(format!("the run has steps {}", named.join(", "))),
        (_, all) => Some(format!("of its {all} steps the newest are {}", named.join(", "))),
    }
}
