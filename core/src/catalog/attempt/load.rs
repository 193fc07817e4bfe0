//! Reads the attempts of a run from its tiers.
//!
//! # Invariants
//!
//! - A record that a summary replaces does not count, even if a tier still has it.
//! - Pruning at the same moment does not change the lineage that a reader finds.

use std::collections::BTreeSet;

use super::{AttemptRecord, Attempts, Outline, copied, is_torn, joined_number, number_of, read};
use crate::{
    error::{Error, Result},
    format::paths::ATTEMPTS,
    ids::AttemptRef,
    tier::{Tier, TierKind},
};

/// Records are read in batches of this size. The newest batch is first, because a summary in it makes older
/// records needless. Within a batch the oldest is first, because peers send a record with those after it.
const BATCH: usize = 64;

/// The numbers of the records and of the marks that any tier lists.
#[derive(Default, PartialEq)]
struct ListedAttempts {
    records: BTreeSet<u32>,
    joined: BTreeSet<u32>,
    are_in_bucket: bool,
}

impl ListedAttempts {
    fn of(tiers: &[&dyn Tier]) -> Result<Self> {
        let mut listed = Self::default();
        for tier in tiers {
            for entry in tier.list(ATTEMPTS)? {
                if let Some(number) = number_of(&entry.name) {
                    listed.records.insert(number);
                    listed.are_in_bucket |= tier.kind() == TierKind::Object;
                }
                listed.joined.extend(joined_number(&entry.name));
            }
        }
        Ok(listed)
    }
}

/// Whether a tier has the record of any attempt.
pub(crate) fn has_records(tier: &dyn Tier) -> Result<bool> {
    Ok(!ListedAttempts::of(&[tier])?.records.is_empty())
}

impl Attempts {
    /// Reads each record from the first of `tiers` that has a good copy. The other tiers serve as backups,
    /// because without the records the lineage is unknown.
    ///
    /// # Errors
    /// A tier did not answer, or a record has a newer format. Damaged records are no error here:
    /// [`check_lineage`](Self::check_lineage) reports them.
    pub fn load(tiers: &[&dyn Tier]) -> Result<Self> {
        let mut listed = ListedAttempts::of(tiers)?;
        loop {
            match Self::read_listed(tiers, &listed) {
                // A leader may have written a summary after the listing.
                Err(e) if e.is_not_found() => {
                    let before = std::mem::replace(&mut listed, ListedAttempts::of(tiers)?);
                    if before == listed {
                        return Err(e);
                    }
                }
                other => return other.map(|all| all.with_joined(listed.joined)),
            }
        }
    }

    /// The attempts as the shards in `tiers` show them, whatever the records say.
    pub(crate) fn of_manifests(tiers: &[&dyn Tier]) -> Result<Self> {
        Ok(Self { are_copied: true, ..Self::of(copied::records_of(tiers)?) })
    }

    fn read_listed(tiers: &[&dyn Tier], listed: &ListedAttempts) -> Result<Self> {
        if listed.records.is_empty() {
            return Self::of_manifests(tiers);
        }
        let mut all = Self { are_in_bucket: listed.are_in_bucket, ..Self::default() };
        let mut left: Vec<u32> = listed.records.iter().copied().collect();
        while !left.is_empty() {
            let mut batch = Vec::new();
            for number in left.split_off(left.len().saturating_sub(BATCH)) {
                match read(tiers, number) {
                    Err(e) if !e.is_not_found() && !matches!(e, Error::Damaged { .. }) => {
                        return Err(e);
                    }
                    found => batch.push((number, found)),
                }
            }
            for (number, found) in batch.into_iter().rev() {
                match found {
                    _ if all.is_pruned(number) => {}
                    Ok((record, bytes)) => {
                        all.stored.insert(record.attempt, bytes);
                        all.add(record);
                    }
                    Err(_) if all.outlines.contains_key(&number) => {}
                    Err(_) if tiers.iter().any(|it| is_torn(*it, number)) => {}
                    Err(Error::Damaged { file, why }) => {
                        all.damaged.push((number, format!("{file} is damaged: {why}")));
                    }
                    Err(e) => return Err(e),
                }
            }
            left.retain(|number| !all.is_pruned(*number));
        }
        all.records.reverse();
        all.damaged.reverse();
        Ok(all)
    }

    /// The attempts that have these records, oldest first.
    pub(crate) fn of(records: Vec<AttemptRecord>) -> Self {
        let mut all = Self::default();
        records.into_iter().for_each(|record| all.add(record));
        all
    }

    /// These attempts without `others`.
    pub(crate) fn without(mut self, others: &BTreeSet<AttemptRef>) -> Self {
        self.records.retain(|record| !others.contains(&record.attempt));
        self.outlines.retain(|_, outline| !others.contains(&outline.attempt));
        self.joined.retain(|number| others.iter().all(|other| other.number != *number));
        self
    }

    pub(super) fn add(&mut self, record: AttemptRecord) {
        let older = record.summary.iter().flat_map(|summary| summary.0.iter().cloned());
        for outline in older.chain([Outline::of(&record)]) {
            let joined = outline.joined;
            self.outlines.entry(outline.attempt.number).or_insert(outline).joined |= joined;
        }
        self.records.push(record);
    }

    fn is_pruned(&self, number: u32) -> bool {
        self.outlines.get(&number).is_some_and(|outline| outline.pruned)
    }

    /// Adds the marks of attempts that had a complete checkpoint, except those that a summary replaces.
    pub(super) fn with_joined(mut self, marks: impl IntoIterator<Item = u32>) -> Self {
        for number in marks {
            match self.outlines.get_mut(&number) {
                Some(outline) if outline.pruned && outline.joined => continue,
                Some(outline) => outline.joined = true,
                None => {}
            }
            self.joined.push(number);
        }
        self
    }
}
