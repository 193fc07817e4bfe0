//! A survey that lists the steps of a bucket only when they are needed, and in few requests.
//!
//! # Invariants
//!
//! - A checkpoint is returned only after its step was listed in every tier.
//! - Other tiers are listed at once and nearest first, because shards move from RAM to disk meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use super::{CheckpointListing, drop_deleted_copy, unless_a_file};
use crate::{
    catalog::commit::TierListing,
    error::Result,
    format::paths::{AttemptDir, CheckpointKey, parse_payload_name, parse_step_dir, step_dir},
    ids::Step,
    tier::{Entry, Tier, TierKind, parallel_requests},
    util::parallel::try_parallel_map,
};

pub(crate) const ALL_STEPS: RangeInclusive<Step> = Step(0)..=Step(u64::MAX);

/// So many steps are listed one by one, before a search lists all the others.
const FEW: usize = 4;

/// One listing of the run replaces those of the wanted steps if it has at most so many files for each.
/// Its pages of 1,000 files come one after the other, whereas 16 steps are listed in parallel.
const FILES_PER_STEP_MAX: usize = 64;

/// The length of each rank's payload, unless that is compressed.
type Sizes = BTreeMap<u32, u64>;
type Listed = BTreeMap<CheckpointKey, (TierListing, Sizes)>;

#[derive(Default)]
pub(crate) struct Survey<'a> {
    pub(crate) tiers: Vec<&'a dyn Tier>,
    /// What has been listed so far, oldest first.
    pub(crate) found: Vec<CheckpointListing>,
    /// Only a bucket lists lengths.
    pub(crate) sizes: BTreeMap<CheckpointKey, Sizes>,
    /// For each tier: its steps that are not listed yet, in ascending order, and the number of all its steps.
    unlisted: Vec<(Vec<Step>, usize)>,
}

impl<'a> Survey<'a> {
    /// Lists everything.
    pub(crate) fn of(tiers: &[&'a dyn Tier]) -> Result<Self> {
        let mut survey = Self::begin(tiers)?;
        survey.list(ALL_STEPS)?;
        Ok(survey)
    }

    pub(crate) fn begin(tiers: &[&'a dyn Tier]) -> Result<Self> {
        let mut survey = Self::default();
        tiers.iter().try_for_each(|tier| survey.add(*tier, &tier.list("")?, |_| true))?;
        Ok(survey)
    }

    /// Adds steps of a tier. `root` is the listing of its top directory.
    pub(crate) fn add(
        &mut self,
        tier: &'a dyn Tier,
        root: &[Entry],
        is_wanted: impl Fn(&Step) -> bool,
    ) -> Result<()> {
        let steps = root.iter().filter_map(|entry| parse_step_dir(&entry.name));
        self.unlisted.push((steps.clone().filter(is_wanted).collect(), steps.count()));
        self.tiers.push(tier);
        self.found.iter_mut().for_each(|found| found.listings.push(TierListing::default()));
        if tier.kind() != TierKind::Object {
            self.list(ALL_STEPS)?;
        }
        Ok(())
    }

    /// The checkpoints of `steps`, oldest first.
    pub(crate) fn list(&mut self, steps: RangeInclusive<Step>) -> Result<&[CheckpointListing]> {
        for (index, (unlisted, total)) in self.unlisted.iter_mut().enumerate() {
            let wanted = Vec::from_iter(unlisted.extract_if(.., |step| steps.contains(step)));
            for (key, (listing, sizes)) in list_steps(self.tiers[index], &wanted, *total)? {
                self.sizes.extend((!sizes.is_empty()).then(|| (key.clone(), sizes)));
                let at = self.found.binary_search_by(|it| it.key.cmp(&key)).unwrap_or_else(|at| {
                    let listings = vec![TierListing::default(); self.tiers.len()];
                    self.found.insert(at, CheckpointListing { key, listings });
                    at
                });
                self.found[at].listings[index] = listing;
                drop_deleted_copy(&self.tiers, &mut self.found[at].listings);
            }
        }
        let rest = &self.found[self.found.partition_point(|it| it.key.step < *steps.start())..];
        Ok(&rest[..rest.partition_point(|it| it.key.step <= *steps.end())])
    }

    /// Calls `pick` with the checkpoints of `steps`, newest first, until it returns something.
    pub(crate) fn find_newest<T>(
        &mut self,
        steps: RangeInclusive<Step>,
        mut pick: impl FnMut(&CheckpointListing) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let unlisted = BTreeSet::from_iter(self.unlisted.iter().flat_map(|it| it.0.clone()));
        let all = &unlisted | &self.found.iter().map(|found| found.key.step).collect();
        let mut searched = 0;
        for &step in all.range(steps.clone()).rev() {
            searched += usize::from(unlisted.contains(&step));
            if searched > FEW {
                self.list(steps.clone())?;
            }
            for found in self.list(step..=step)?.iter().rev() {
                if let Some(picked) = pick(found)? {
                    return Ok(Some(picked));
                }
            }
        }
        Ok(None)
    }
}

/// Lists `steps` of a tier that has `total` steps.
fn list_steps(tier: &dyn Tier, steps: &[Step], total: usize) -> Result<Listed> {
    let Some((first, rest)) = steps.split_first() else { return Ok(Listed::new()) };
    let mut listed = list_step(tier, *first)?;
    let files: usize =
        listed.values().map(|(it, _)| it.manifests.len() + it.payloads.len() + 1).sum();
    let max = rest.len() * FILES_PER_STEP_MAX;
    let is_short = tier.kind() == TierKind::Object && rest.len() > FEW && files * total <= max;
    if is_short && let Some(files) = tier.list_flat("", max)? {
        listed.extend(
            group(files).into_iter().filter(|(key, _)| rest.binary_search(&key.step).is_ok()),
        );
    } else {
        let each = try_parallel_map(parallel_requests(tier), rest, |step| list_step(tier, *step))?;
        listed.extend(each.into_iter().flatten());
    }
    listed.retain(|_, (listing, _)| !listing.is_empty());
    Ok(listed)
}

fn list_step(tier: &dyn Tier, step: Step) -> Result<Listed> {
    let dir = step_dir(step);
    let mut listed = Listed::new();
    if tier.kind() == TierKind::Object
        && let Some(files) = tier.list_flat(&dir, usize::MAX)?
    {
        return Ok(group(files));
    }
    for attempt in unless_a_file(tier.list(&dir))? {
        let Some(attempt) = AttemptDir::parse(&attempt.name) else { continue };
        let key = CheckpointKey { step, attempt };
        let listing = unless_a_file(TierListing::of(tier, &key))?;
        listed.insert(key, (listing, Sizes::new()));
    }
    Ok(listed)
}

/// Sorts the files of a flat listing into checkpoints.
fn group(mut files: Vec<(String, u64)>) -> Listed {
    files.sort_unstable();
    let mut listed = Listed::new();
    for (path, length) in files {
        if let [step, attempt, name] = Vec::from_iter(path.split('/'))[..]
            && let Some((step, attempt)) = parse_step_dir(step).zip(AttemptDir::parse(attempt))
        {
            let (listing, sizes) = listed.entry(CheckpointKey { step, attempt }).or_default();
            listing.add(name);
            let rank = parse_payload_name(name).filter(|_| name.ends_with(".safetensors"));
            sizes.extend(rank.map(|rank| (rank.0, length)));
        }
    }
    listed
}
