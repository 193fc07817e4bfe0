//! Histories of a run that contradict each other.
//!
//! A leader numbers its attempt after those that it knows. If nodes were away, it may repeat one of their
//! numbers, or take the run for a new one with a new id. Records are found by their number, so a tier can
//! serve only one such history. This module tells them apart, and sets aside the records of the other one.
//! It does not choose between them (`resume::histories`).
//!
//! # Invariants
//!
//! - No checkpoint is deleted here. Without its record it is in no lineage, so it counts as abandoned.
//! - A record on disk is copied to its [`aside_file`] before it is deleted.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts},
        nodes::Roster,
    },
    error::{Error, Result},
    format::paths::{ATTEMPTS, aside_file},
    ids::{AttemptRef, Id},
    tier::{Tier, TierKind},
};

/// A run's id, and attempts that are known to belong together.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct History {
    pub(crate) run_id: Id,
    attempts: BTreeMap<u32, Id>,
    /// Attempts of other histories. Their numbers need not be in use in this one.
    #[serde(default)]
    rejected: BTreeSet<AttemptRef>,
}

impl History {
    /// The attempt of `record`, and its ancestors as far as `attempts` has them.
    pub(crate) fn of(record: &AttemptRecord, attempts: &Attempts) -> Self {
        let older = record.parent.into_iter().chain(attempts.ancestors(&record.attempt));
        let all = older.map(|parent| parent.attempt).chain([record.attempt]);
        let attempts = all.map(|one| (one.number, one.id)).collect();
        Self { run_id: record.run_id, attempts, rejected: BTreeSet::new() }
    }

    /// All of these attempts.
    pub(crate) fn of_all(all: &Attempts) -> Option<Self> {
        let attempts = all.newest_first().map(|one| (one.number, one.id)).collect();
        Some(Self { run_id: all.newest()?.run_id, attempts, rejected: BTreeSet::new() })
    }

    pub(crate) fn has(&self, attempt: &AttemptRef) -> bool {
        self.attempts.get(&attempt.number) == Some(&attempt.id)
    }

    fn excludes(&self, attempt: &AttemptRef) -> bool {
        self.attempts.get(&attempt.number).is_some_and(|id| *id != attempt.id)
            || self.rejected.contains(attempt)
    }

    /// Excludes the attempts that only `other` has, from the number `fork` on.
    pub(crate) fn reject(&mut self, other: &Self, fork: u32) {
        for (&number, &id) in other.attempts.range(fork..) {
            let attempt = AttemptRef { number, id };
            if !self.has(&attempt) {
                self.rejected.insert(attempt);
            }
        }
    }

    /// Adds the attempts of `other`. Returns false, and changes nothing, if the two contradict each other.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let mut attempts = other.attempts.iter().map(|(&number, &id)| AttemptRef { number, id });
        let fits = self.run_id == other.run_id && !attempts.any(|one| self.excludes(&one));
        if fits {
            self.attempts.extend(&other.attempts);
        }
        fits
    }

    /// The attempts that contradict this history, and their descendants. `records` are sorted by number.
    pub(crate) fn foreign(&self, records: &[AttemptRecord]) -> BTreeSet<AttemptRef> {
        let mut foreign = BTreeSet::new();
        for record in records {
            let is_foreign =
                |parent: &AttemptRef| self.excludes(parent) || foreign.contains(parent);
            if record.run_id != self.run_id
                || self.excludes(&record.attempt)
                || record.parent.is_some_and(|parent| is_foreign(&parent.attempt))
            {
                foreign.insert(record.attempt);
            }
        }
        foreign
    }

    /// The same for the records of one tier.
    ///
    /// # Errors
    /// The tier did not answer.
    pub(crate) fn foreign_in(&self, tier: &dyn Tier) -> Result<BTreeSet<AttemptRef>> {
        let names = tier.list(ATTEMPTS)?;
        let numbers: BTreeSet<u32> =
            names.iter().filter_map(|entry| attempt::number_of(&entry.name)).collect();
        // A record that cannot be read proves nothing.
        let read = |number| Some(attempt::read(&[tier], number).ok()?.0);
        Ok(self.foreign(&numbers.into_iter().filter_map(read).collect::<Vec<_>>()))
    }

    /// Moves the records that contradict this history aside, and deletes their marks and rosters.
    ///
    /// # Errors
    /// The tier did not answer.
    pub(crate) fn set_others_aside(&self, tier: &dyn Tier) -> Result<()> {
        for foreign in self.foreign_in(tier)?.iter().rev() {
            let bytes = match attempt::read(&[tier], foreign.number) {
                Ok((record, bytes)) if record.attempt == *foreign => bytes,
                // Another rank of this node was faster.
                Ok(_) | Err(Error::NotFound { .. }) => continue,
                Err(e) => return Err(e),
            };
            if tier.kind() != TierKind::Ram {
                tier.create(&aside_file(foreign), &bytes)?;
            }
            Roster::delete(tier, foreign.number)?;
            attempt::delete(tier, foreign.number)?;
        }
        Ok(())
    }
}
