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

use super::{StartOptions, around::LeaderView};
use crate::{
    catalog::{
        attempt::{self, Attempts, Parent, StartInfo},
        commit::TierListing,
        disk_replicas::DISK_REPLICAS,
    },
    config::job::JobNames,
    error::{Error, Result},
    ids::AttemptRef,
    session::context::RankStorage,
};

/// The result of the check.
#[derive(Default)]
pub(super) struct Identity {
    /// The names for the new record.
    pub(super) job: JobNames,
    /// To be logged once the attempt is recorded.
    pub(super) warning: Option<String>,
}

/// Checks that this job may resume from `parent`, or begin at step 0 without one.
///
/// # Errors
/// The run belongs to another job, or a tier did not answer.
pub(super) fn check(
    around: &LeaderView<'_>,
    options: &StartOptions,
    attempts: &Attempts,
    parent: Option<Parent>,
) -> Result<Identity> {
    let (own, path) = (&around.storage.job, around.storage.config.destination.display());
    let unchanged = || Ok(Identity { job: own.clone(), warning: None });
    let Some(base) = parent.map(|parent| parent.attempt).or(attempts.lineage([]).head()) else {
        return unchanged();
    };
    let older = attempts.ancestors(&base).map(|parent| parent.attempt);
    let all: Vec<AttemptRef> = attempts.records().iter().rev().map(|one| one.attempt).collect();
    let has_resumed =
        |attempt: &&AttemptRef| attempts.ancestors(attempt).any(|p| p.attempt == base);
    let recent: Vec<AttemptRef> = all.iter().filter(has_resumed).copied().chain([base]).collect();
    let job_of = |attempt: AttemptRef| Some(&attempts.start_info(&attempt)?.job);
    let jobs: Vec<&JobNames> = recent.iter().copied().chain(older).filter_map(job_of).collect();
    let theirs = jobs.iter().fold(JobNames::default(), |newer, job| newer.or(job));
    if options.fresh {
        let is_restart = own.is_empty() && !theirs.is_empty() && is_here(around, &recent, parent)?;
        return if is_restart { Ok(Identity { job: theirs, warning: None }) } else { unchanged() };
    }
    let is_forbidden = own.given.is_some() && theirs.given.is_some() && !own.matches(&theirs);
    let is_same = !is_forbidden && jobs.iter().any(|job| own.matches(job));
    let is_own = |attempt: &&AttemptRef| {
        attempt.number < base.number && job_of(**attempt).is_some_and(|job| own.matches(job))
    };
    let replaced = all.iter().find(is_own).filter(|_| !is_same);
    if parent.is_none() && replaced.is_none() {
        return unchanged();
    }
    let is_other = !is_same && (!theirs.is_empty() || replaced.is_some());
    let is_here = is_here(around, &recent, parent)?;
    let stored =
        parent.map(|parent| format!("step {}{}", parent.step, around.place_of(&parent.key())));
    if is_forbidden || (is_other && !is_here) {
        let newest = stored.map(|stored| format!(" ({stored})")).unwrap_or_default();
        let way_back = replaced.map(|attempt| {
            format!(
                " That job has started the run over. To go back to a step of this job, call \
                 restore(state, step=N, attempt={}, rollback=True).",
                attempt.number
            )
        });
        let way_on = theirs.iter().next().map(|name| {
            format!(
                " If both are the same job, pass job={name:?} or set TIERKEEP_JOB to that name."
            )
        });
        return Err(Error::invalid(format!(
            "{path} has the run of {}{newest}, and this is {}.{}{} Otherwise give this job a path of \
             its own, or abandon the other job's steps with fresh=True",
            describe(&theirs),
            describe(own),
            way_back.unwrap_or_default(),
            way_on.unwrap_or_default(),
        )));
    }
    let is_certain = is_same && own.given.is_some();
    let is_renamed = is_other && !own.is_empty() && around.inventory.is_some();
    let warning = stored.filter(|_| (!is_here && !is_certain) || is_renamed).map(|stored| {
        format!(
            "{path} resumes from {stored}, which {} saved{}. This is {}. If that was another job \
             with the same path, these are its weights: stop this job and give it a path of its \
             own. job= or TIERKEEP_JOB names a job, so that tierkeep can distinguish them",
            describe(&theirs),
            if is_here { "" } else { " on other nodes" },
            describe(own),
        )
    });
    Ok(Identity { job: own.clone().or(&theirs), warning })
}

/// Checks that a rank may follow the leader that has recorded `start`.
///
/// # Errors
/// The leader belongs to another job.
pub(super) fn check_leader(storage: &RankStorage, start: Option<&StartInfo>) -> Result<()> {
    // A rank that knows the id of its start finds no other leader than its own.
    let start = start.filter(|_| storage.config.attempt_id.is_none());
    let Some(other) = start.filter(|start| storage.job.contradict(&start.job)) else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "{} is in use by {}, and this rank belongs to {}: give each job a path of its own, and all \
         ranks of a job the same job= or TIERKEEP_JOB",
        storage.config.destination.display(),
        describe(&other.job),
        describe(&storage.job),
    )))
}

/// Whether the path itself leads to the run, without other nodes. `recent` are its last attempts.
fn is_here(around: &LeaderView<'_>, recent: &[AttemptRef], parent: Option<Parent>) -> Result<bool> {
    if around.inventory.is_none() {
        return Ok(true);
    }
    let disk = &*around.storage.disk;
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
    let Some(bucket) = around.bucket else { return Ok(false) };
    let is_there = |ours: &AttemptRef| {
        attempt::read(&[bucket], ours.number).is_ok_and(|(record, _)| record.attempt == *ours)
    };
    Ok(recent.iter().any(is_there))
}

fn describe(job: &JobNames) -> String {
    job.iter().next().map_or("a job without a name".into(), |name| format!("job {name:?}"))
}
