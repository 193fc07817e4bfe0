//! Finishes a checkpoint in one tier: copies the shards that it lacks, checks that no newer start has begun,
//! and seals it.
//!
//! The rounds of the lanes end here, and so does whatever completes a step outside them: after a node was
//! lost (`lost_ranks`), a rank has closed, an upload has passed a kept step, or the job has died. The callers
//! own when that happens, and how the bytes of a shard are moved.
//!
//! # Invariants
//!
//! - No decision is recorded and no file is deleted. Several processes may finish the same step, because they
//!   write the same bytes.
//! - The fence is checked right before the seal, and on a disk also before each shard.

use crate::{
    catalog::{
        attempt::{self, AttemptRecord},
        commit::{Gathered, gather},
        resume::Target,
        survey::{exists, has_manifest},
    },
    error::{Error, Result},
    format::{
        manifest::replicated::differences_in_words,
        paths::{ATTEMPTS, CheckpointKey, TOMBSTONE, attempt_file, parse_attempt_file, ranks},
    },
    ids::{AttemptRef, Rank},
    tier::{Tier, TierKind},
};

/// The one of the `complete` checkpoints that a start with `target` would resume from, if it follows the
/// start `last`. That is a step of `last`, or else the one that `last` has resumed from.
pub(crate) fn step_to_finish(
    last: &AttemptRecord,
    complete: impl IntoIterator<Item = CheckpointKey>,
    target: Target,
) -> Option<CheckpointKey> {
    let parent = last.parent.map(|parent| parent.key());
    let counts =
        |key: &CheckpointKey| key.attempt.is(&last.attempt) || parent.as_ref() == Some(key);
    let is_wanted = |key: &CheckpointKey| match target {
        Target::Newest | Target::Step(_) | Target::Once(_) => true,
        Target::Rollback(named) => named.matches(key),
        Target::Replace(step) => key.step.0 < step,
        Target::Fresh | Target::New => false,
    };
    complete.into_iter().filter(|key| counts(key) && is_wanted(key)).max()
}

/// The shards of `before` that `ranks` are in charge of, if `now` are the ranks that save. The shards of
/// ranks that no longer save are dealt out in turn. All lists are sorted.
pub(super) fn assign(before: &[u32], now: &[u32], ranks: &[u32]) -> Vec<u32> {
    let gone = before.iter().filter(|rank| now.binary_search(rank).is_err());
    let adopted = gone.zip(now.iter().cycle()).filter(|(_, by)| ranks.contains(by));
    let own = ranks.iter().filter(|rank| before.binary_search(rank).is_ok());
    let mut shards: Vec<u32> = own.chain(adopted.map(|(shard, _)| shard)).copied().collect();
    shards.sort_unstable();
    shards
}

/// A checkpoint that is being finished in one tier. Its methods fail with [`Error::Broken`] if it can never
/// be sealed there.
pub(crate) struct Finish<'a, F> {
    pub(crate) key: &'a CheckpointKey,
    pub(crate) tier: &'a dyn Tier,
    /// Fails if this process may not write any more. Most often it calls [`check_fence`].
    pub(crate) fence: F,
}

impl<F: Fn() -> Result<()>> Finish<'_, F> {
    /// Calls `copy` for each shard of `share` that the tier lacks.
    pub(crate) fn copy_missing(
        &self,
        share: impl IntoIterator<Item = u32>,
        copy: impl Fn(Rank) -> Result<()>,
    ) -> Result<()> {
        for rank in share.into_iter().map(Rank) {
            if has_manifest(self.tier, self.key, rank)? {
                continue;
            }
            // A write would create a deleted folder again. In a bucket, the checks would cost each rank
            // several requests.
            if self.tier.kind() != TierKind::Object {
                (self.fence)()?;
                if exists(self.tier, &self.key.file(TOMBSTONE))? {
                    return Err(self.broken(DELETED.into()));
                }
            }
            copy(rank)?;
        }
        Ok(())
    }

    /// Seals the checkpoint if the tier has the shards of all `savers`. Returns the ranks that it lacks.
    pub(crate) fn seal_if_complete(&self, savers: &[u32]) -> Result<Vec<u32>> {
        match gather(self.tier, self.key, savers)? {
            Gathered::Complete(complete) => {
                (self.fence)()?;
                complete.seal(self.tier).map(|_| Vec::new())
            }
            Gathered::Missing(missing) => Ok(missing),
            Gathered::Differ(list) => Err(self.broken(differences_in_words(&list))),
            Gathered::Deleted => Err(self.broken(DELETED.into())),
        }
    }

    /// Seals the checkpoint after all its shards were written.
    pub(crate) fn seal(&self, savers: &[u32]) -> Result<()> {
        match self.seal_if_complete(savers)?.as_slice() {
            [] => Ok(()),
            missing => Err(Error::Io {
                what: format!("see the shard of {} of {}", ranks(missing), self.key),
                source: std::io::Error::other("it was written, but is not listed yet"),
            }),
        }
    }

    fn broken(&self, why: String) -> Error {
        Error::Broken { what: self.key.to_string(), why }
    }
}

const DELETED: &str = "the checkpoint is being deleted";

/// Fails with [`Error::Fenced`] if `tier` shows that the start `own` is over: it has the record of a newer
/// start, perhaps from another cluster, or the run was deleted.
pub(crate) fn check_fence(tier: &dyn Tier, own: AttemptRef) -> Result<()> {
    let fenced = |why: String| Err(Error::Fenced { why: format!("{why}: {own} stops writing") });
    let names = tier.list(ATTEMPTS)?;
    let newest = names.iter().filter_map(|entry| parse_attempt_file(&entry.name)).max();
    // A listing may be behind, and a store without conditional writes may have let another start take the
    // same number. So these two records are read by name.
    match attempt::read(&[tier], own.number) {
        Ok((record, _)) if record.attempt != own => {
            let number = own.number;
            return fenced(format!(
                "another launch of this run has already registered as attempt {number}"
            ));
        }
        Ok(_) | Err(Error::Damaged { .. }) => {}
        Err(e) if !e.is_not_found() => return Err(e),
        // A bucket that did not answer the start gets the record later, from the leader.
        Err(_) if tier.kind() == TierKind::Object => {}
        Err(_) => return fenced("the run was deleted".into()),
    }
    let next = exists(tier, &attempt_file(own.number + 1))?.then_some(own.number + 1);
    match newest.max(next).filter(|number| *number > own.number) {
        Some(number) => fenced(format!("a newer start of this run has begun (attempt {number})")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        catalog::{
            attempt::tests::{attempt, record},
            resume::Named,
        },
        ids::Step,
    };

    #[test]
    fn step_to_finish_is_the_one_that_the_next_start_resumes_from() {
        let key = |(number, step)| CheckpointKey::new(Step(step), &attempt(number));
        let last = record(2, Some((1, 30)), true);
        let all = [(1, 20), (1, 30), (1, 60), (2, 40), (2, 50)];
        for (complete, target, chosen) in [
            (&all[..], Target::Newest, Some((2, 50))),
            (&all[..3], Target::Newest, Some((1, 30))), // The rollback has abandoned step 60.
            (&all[..1], Target::Newest, None),
            (&all, Target::Rollback(Named::step(40)), Some((2, 40))),
            (&all, Target::Replace(40), Some((1, 30))),
            (&all, Target::Fresh, None),
        ] {
            let complete = complete.iter().copied().map(key);
            assert_eq!(step_to_finish(&last, complete, target), chosen.map(key), "{target:?}");
        }
    }
}
