//! Takes a job that keeps failing on a step with NaN or infinity back to its last finite step.
//!
//! Such values alone prove nothing, because a healthy state may have them in a mask or a metric. So the rule
//! also needs starts that have *aborted*: their trainers have recorded that the script itself ended with an
//! error (`Start::aborted` in `catalog::timeline`). A kill, a stop signal and a read leave no such record.
//!
//! # Invariants
//!
//! - A start goes back only if the last one resumed from a non-finite step and aborted, and an earlier one
//!   has aborted on that step too.
//! - It never goes back if the job has saved [`SAVES_OF_HEALTHY_JOB`] steps since the last finite one. That
//!   also limits the training that is repeated.
//! - It goes back once: not after any rollback since the finite step was saved, and not again until the run
//!   has a finite step as late as the one that it has left.
//! - It goes back by a rollback, so nothing is deleted, and no later start returns to the abandoned steps.
//! - If a fact is missing, the start resumes from the newest step as usual.

use super::{request::Named, sources::Sources};
use crate::{
    catalog::{
        attempt::{Attempts, Parent},
        resume_point::{decide, lineage_of},
        survey::{CheckpointListing, survey},
        timeline::{Start, Timeline},
    },
    error::{ErrorKind, Result},
    format::{manifest::head::Head, paths::CheckpointKey},
    ids::Rank,
    tier::find_record,
};

/// A job that has saved this many non-finite steps does not fail because of their values. The timeline has
/// no more than the last eight saves of a start.
const SAVES_OF_HEALTHY_JOB: usize = 8;

/// The facts about a run whose newest step has NaN or infinity.
pub(super) struct NonFiniteRun {
    newest: Parent,
    /// The newest restorable checkpoint of the lineage that has neither.
    last_finite: Parent,
    /// Oldest first.
    starts: Vec<Start>,
}

impl NonFiniteRun {
    /// The checkpoint that the next start goes back to, if any. Reads nothing.
    pub(super) fn goes_back_to(&self, attempts: &Attempts) -> Option<CheckpointKey> {
        let failed = failed_twice_on(attempts, &self.starts)?;
        let last = attempts.newest()?.attempt;
        let leads_to_newest = self.newest == failed || self.newest.attempt == last;
        if !leads_to_newest || failed.step <= self.last_finite.step {
            return None;
        }
        if self.may_train_well(attempts) || self.has_gone_back(attempts) {
            return None;
        }
        Some(self.last_finite.key())
    }

    pub(super) fn warning(&self) -> String {
        let newest = self.newest.step;
        let finite = self.last_finite.step;
        format!(
            "step {newest} has NaN or infinity, and the job has failed twice with such values, so the run \
             goes back to step {finite}, the newest without them. The later steps are abandoned, but not \
             deleted. This happens only once: if the job fails there again, go back to an earlier step, \
             or lower the learning rate"
        )
    }

    /// Whether the job has trained on for long after the last finite step, or the records do not tell.
    fn may_train_well(&self, attempts: &Attempts) -> bool {
        let Some(last) = attempts.newest() else { return true };
        let saves_of = |start: &Start| {
            start.points.iter().filter(|(step, _)| *step > self.last_finite.step).count()
        };
        let mut saves = 0;
        for parent in attempts.ancestors(&last.attempt) {
            if parent.step <= self.last_finite.step {
                break;
            }
            match start_of(&self.starts, parent.attempt.number) {
                Some(start) if start.step >= parent.step => saves += saves_of(start),
                _ => return true,
            }
        }
        // The last start may need as many steps as the first one to notice the values.
        let last_saves = start_of(&self.starts, last.attempt.number).map_or(0, saves_of);
        saves.max(last_saves) >= SAVES_OF_HEALTHY_JOB
    }

    fn has_gone_back(&self, attempts: &Attempts) -> bool {
        if attempts.has_rollback_after(self.last_finite.attempt.number) {
            return true;
        }
        for parent in std::iter::once(self.newest).chain(attempts.ancestors(&self.newest.attempt)) {
            let left = attempts.start_info(&parent.attempt).and_then(|info| info.non_finite);
            if left.is_some_and(|left| left.step > self.last_finite.step) {
                return true;
            }
        }
        false
    }

    /// `None` unless `newest` is non-finite, an older step is finite, and the job has failed twice.
    /// `is_marked`: a tier lists `newest` as non-finite. Otherwise it has no seal yet, and is only in RAM.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(super) fn find(
        sources: &Sources<'_>,
        attempts: &Attempts,
        newest: Parent,
        is_marked: bool,
    ) -> Result<Option<Self>> {
        let Some(last) = attempts.newest().filter(|last| last.parent.is_some()) else {
            return Ok(None);
        };
        let mut timeline = Timeline::new(last.run_id);
        // An ordinary restart sends no request to the bucket for this.
        let bucket = sources.bucket().filter(|_| is_marked);
        for tier in sources.own.iter().copied().chain(bucket) {
            if let Err(e) = timeline.read(tier) {
                tracing::debug!("could not read how the earlier starts ended: {}", e.chain());
            }
        }
        if failed_twice_on(attempts, &timeline.starts).is_none() {
            return Ok(None);
        }
        let found = survey(&sources.tiers)?;
        let lineage = lineage_of(&sources.tiers, &found, attempts)?;
        for listing in found.iter().rev() {
            if listing.key > newest.key() || listing.deleted() || !lineage.contains(&listing.key) {
                continue;
            }
            let is_finite = is_finite(sources, attempts, listing)?;
            if listing.key == newest.key() && is_finite != Some(false) {
                return Ok(None);
            }
            if is_finite == Some(true)
                && let Some(last_finite) = restorable(sources, attempts, &listing.key)?
            {
                return Ok(Some(Self { newest, last_finite, starts: timeline.starts }));
            }
        }
        Ok(None)
    }
}

/// The checkpoint that the last start has resumed from, if that start and an earlier one have aborted on it.
fn failed_twice_on(attempts: &Attempts, starts: &[Start]) -> Option<Parent> {
    let last = attempts.newest()?;
    let parent = last.parent?;
    if !start_of(starts, last.attempt.number)?.aborted {
        return None;
    }
    let saver = start_of(starts, parent.attempt.number)?;
    if saver.aborted {
        return Some(parent);
    }
    // The start that saved the step has ended before it could fail. If it has closed, the job may be
    // finished, and a start that trained no step may have been an evaluation.
    let was_killed = saver.end.is_none();
    for start in starts {
        let is_earlier_restart = start.attempt < last.attempt.number
            && start.parent == Some((parent.attempt.number, parent.step));
        if is_earlier_restart && start.aborted && (was_killed || start.step > parent.step) {
            return Some(parent);
        }
    }
    None
}

fn start_of(starts: &[Start], attempt: u32) -> Option<&Start> {
    starts.iter().find(|start| start.attempt == attempt)
}

/// Whether the shards of all ranks are finite. `None`: a manifest is missing.
fn is_finite(
    sources: &Sources<'_>,
    attempts: &Attempts,
    listing: &CheckpointListing,
) -> Result<Option<bool>> {
    if listing.non_finite() || listing.sealed() {
        return Ok(Some(!listing.non_finite()));
    }
    // The mark comes with the seal. Until then, only the manifests have this fact.
    let Some(record) = attempts.find_or_rebuild(&listing.key.attempt) else { return Ok(None) };
    for rank in record.savers {
        match read_head(sources, listing, Rank(rank))? {
            Some(head) if head.has_non_finite => return Ok(Some(false)),
            Some(_) => {}
            None => return Ok(None),
        }
    }
    Ok(Some(true))
}

fn read_head(
    sources: &Sources<'_>,
    listing: &CheckpointListing,
    rank: Rank,
) -> Result<Option<Head>> {
    for (tier, in_tier) in sources.tiers.iter().zip(&listing.listings) {
        if !in_tier.manifests.contains(&rank) {
            continue;
        }
        match find_record(*tier, &listing.key.manifest(rank)) {
            Ok(Some(bytes)) if Head::of(&bytes) != Head::default() => {
                return Ok(Some(Head::of(&bytes)));
            }
            Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(None)
}

fn restorable(
    sources: &Sources<'_>,
    attempts: &Attempts,
    key: &CheckpointKey,
) -> Result<Option<Parent>> {
    match decide(&sources.tiers, sources.home, attempts, &Named::of(key).request()) {
        Ok(point) => Ok(point.parent),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => Ok(None),
        Err(e) => Err(e),
    }
}
