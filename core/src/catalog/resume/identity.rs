//! Keeps a job from resuming the steps of another job that has ended, and had the same path.
//!
//! On disks of their own, nothing else tells such a job from a restart on other nodes. So each attempt record
//! has the names of its job (`config::job`). The names of a run are those of the attempt that it resumes
//! from, of that attempt's ancestors, and of the attempts that have resumed from it.
//!
//! # Invariants
//!
//! - Two names that users have given must be equal, wherever the run is stored.
//! - Any other difference refuses a start only if the run comes from other nodes' local storage alone. In a
//!   bucket, in a shared folder and on the run's own nodes, the path identifies the run. A node that only
//!   holds replicas is not one of its own.
//! - A run without names resumes under any name, unless it has replaced the steps of the job that starts.
//! - A resume from other nodes is logged with these nodes, unless the given names are equal.
//! - A start without a name leaves the run its names.

use super::{refusal::Refusal, sources::Sources};
use crate::{
    catalog::{
        attempt::{self, Attempts, Parent},
        commit::TierListing,
        disk_replicas::DISK_REPLICAS,
    },
    config::job::JobNames,
    error::Result,
    ids::AttemptRef,
};

/// The checkpoint that a job would resume from.
pub(super) struct StoredRun<'a> {
    pub(super) path: &'a str,
    pub(super) parent: Option<Parent>,
    /// For messages: its nodes.
    pub(super) place: &'a str,
    /// The path identifies the run.
    pub(super) is_here: bool,
}

/// The attempts that have resumed from that of `parent`, newest first, and then that one.
fn recent(attempts: &Attempts, parent: Option<Parent>) -> Vec<AttemptRef> {
    let base = parent.map(|parent| parent.attempt).or(attempts.lineage([]).head());
    let has_resumed = |one: &AttemptRef| attempts.ancestors(one).any(|p| Some(p.attempt) == base);
    attempts.records().iter().rev().map(|one| one.attempt).filter(has_resumed).chain(base).collect()
}

/// Checks that the job `own` may go on with the run. Returns the names for its record, and a warning.
pub(super) fn check(
    own: &JobNames,
    attempts: &Attempts,
    stored: &StoredRun<'_>,
    is_fresh: bool,
) -> Result<(JobNames, Option<String>), Refusal> {
    let StoredRun { path, parent, place, is_here } = *stored;
    let recent = recent(attempts, parent);
    let unchanged = (own.clone(), None);
    let Some(base) = recent.last() else { return Ok(unchanged) };
    let older = attempts.ancestors(base).map(|parent| parent.attempt);
    let job_of = |attempt: AttemptRef| Some(&attempts.start_info(&attempt)?.job);
    let jobs: Vec<&JobNames> = recent.iter().copied().chain(older).filter_map(job_of).collect();
    let theirs = jobs.iter().fold(JobNames::default(), |newer, job| newer.or(job));
    if is_fresh {
        return Ok(if own.is_empty() && is_here { (theirs, None) } else { unchanged });
    }
    let is_forbidden = own.given.is_some() && theirs.given.is_some() && !own.matches(&theirs);
    let is_same = !is_forbidden && jobs.iter().any(|job| own.matches(job));
    let is_own = |attempt: &AttemptRef| {
        attempt.number < base.number && job_of(*attempt).is_some_and(|job| own.matches(job))
    };
    let replaced = attempts.newest_first().find(is_own).filter(|_| !is_same);
    if parent.is_none() && replaced.is_none() {
        return Ok(unchanged);
    }
    let is_other = !is_same && (!theirs.is_empty() || replaced.is_some());
    let stored = parent.map(|parent| format!("step {}{place}", parent.step));
    if is_forbidden || (is_other && !is_here) {
        let jobs = [own.clone(), theirs].into();
        let replaced = replaced.map(|it| it.number);
        return Err(Refusal::OtherJob { jobs, stored, replaced });
    }
    let is_certain = is_same && own.given.is_some();
    let is_renamed = is_other && !own.is_empty();
    let warning = stored.filter(|_| (!is_here && !is_certain) || is_renamed).map(|stored| {
        format!(
            "{path} resumes from {stored}, which {} saved{}. This is {}. If that was another job \
             with the same path, these are its weights: stop this job and give it a path of its \
             own. job= or TIERKEEP_JOB names a job, so that tierkeep can distinguish them",
            theirs.describe(),
            if is_here { "" } else { " on other nodes" },
            own.describe(),
        )
    });
    Ok((own.clone().or(&theirs), warning))
}

/// Whether the path itself leads to the run, without other nodes.
pub(super) fn is_here(
    sources: &Sources<'_>,
    attempts: &Attempts,
    parent: Option<Parent>,
) -> Result<bool> {
    if sources.others.is_none() {
        return Ok(true);
    }
    let disk = sources.home;
    let recent = recent(attempts, parent);
    // The claims of an attempt are on the nodes of its ranks.
    let claimed = disk.list("_claims")?;
    if recent.iter().any(|attempt| claimed.iter().any(|entry| entry.name == attempt.dir())) {
        return Ok(true);
    }
    // A person may have copied the run to this disk.
    if let Some(parent) = parent
        && !TierListing::of(disk, &parent.key())?.manifests.is_empty()
        && disk.list(DISK_REPLICAS)?.is_empty()
    {
        return Ok(true);
    }
    let Some(bucket) = sources.bucket() else { return Ok(false) };
    let is_there = |ours: &AttemptRef| {
        attempt::read(&[bucket], ours.number).is_ok_and(|(record, _)| record.attempt == *ours)
    };
    Ok(recent.iter().any(is_there))
}
