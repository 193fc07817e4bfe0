//! Why each checkpoint of a tier is needed. Every deleter gathers [`Facts`], and deletes only checkpoints for
//! which [`holds`] returns no reason.
//!
//! A new reason is a variant of [`Hold`] and a rule in [`holds`]. If it [must arrive](Hold::must_arrive), add
//! its condition to [`keeps_old_steps`]: `persist` then takes its steps to all tiers. Disk replicas also read
//! `keep_every` by itself, to estimate their space and for seals that they have missed.
//!
//! # Invariants
//!
//! - A complete checkpoint of the lineage is held until this tier has a newer complete one.
//! - A fact that cannot be read holds its checkpoint, and displaces no other one.
//! - Each tier ranks the checkpoints that it has, so a disk and a bucket may keep different ones.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    catalog::{
        after_stop::{read_stopped_at, stopped_at},
        attempt::{Attempts, Lineage},
        commit::TierListing,
        notes::Notes,
        survey::CheckpointListing,
    },
    config::{
        best::KeepBest,
        retention::{Rules, Score},
    },
    error::{ErrorKind, Result},
    format::{
        manifest::{Meta, head::Head},
        paths::CheckpointKey,
    },
    ids::{AttemptRef, Rank},
    tier::{Tier, TierKind, read_outline},
};

/// A reason to keep a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    Newest,
    Multiple,
    FirstOfPeriod,
    Best,
    /// No newer one has one of its tags.
    Tagged,
    /// All newer ones have NaN or infinity.
    LastFinite,
    Pinned,
    /// A start has resumed from it and has no complete checkpoint here, or the next start would.
    Parent,
    /// It is the newest one with replicas on other nodes.
    Protected,
    /// It is being copied to this tier, or may still be.
    Copying,
    /// The bucket does not have it yet.
    Owed,
    /// It is outside the lineage, by the user's choice or by a fallback that the run has not made up for.
    Abandoned,
    /// It was saved after a stop, and the run has neither reached its step nor made another such save.
    AfterStop,
    /// A fact about it cannot be read.
    Unknown,
}

impl Hold {
    /// For `tierkeep ls`.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Newest => "keep_last",
            Self::Multiple => "keep_every",
            Self::FirstOfPeriod => "keep_hours",
            Self::Best => "keep_best",
            Self::Tagged => "tag",
            Self::LastFinite => "last_finite",
            Self::Pinned => "pin",
            Self::Parent => "resume",
            Self::Protected => "replicas",
            Self::Copying => "copying",
            Self::Owed => "upload",
            Self::Abandoned => "branch",
            Self::AfterStop => "after_stop",
            Self::Unknown => "unreadable",
        }
    }

    /// Whether a tier that is slower than the saves must not skip a step with this hold.
    pub(crate) fn must_arrive(self) -> bool {
        match self {
            Self::Multiple | Self::Best | Self::Tagged | Self::LastFinite | Self::Pinned => true,
            Self::Newest
            | Self::FirstOfPeriod
            | Self::Parent
            | Self::Protected
            | Self::Copying
            | Self::Owed
            | Self::Abandoned
            | Self::AfterStop
            | Self::Unknown => false,
        }
    }
}

/// Whether `rules` give any hold that must arrive, besides pins, tags and NaN. If not, a start seeks none.
pub(crate) fn keeps_old_steps(rules: &Rules) -> bool {
    rules.policy.keep_every.is_some() || rules.best.is_some()
}

/// The checkpoints that have at least one hold.
pub(crate) type Holds = BTreeMap<CheckpointKey, BTreeSet<Hold>>;

/// Metrics and tags of complete checkpoints as their manifests have them. Manifests never
/// change, so these can be cached.
pub(crate) type Metas = BTreeMap<CheckpointKey, Meta>;

/// What is known about the checkpoints of one tier.
pub(crate) struct Facts<'a> {
    /// Oldest first.
    pub(crate) found: &'a [CheckpointListing],
    pub(crate) lineage: &'a Lineage,
    pub(super) attempts: &'a Attempts,
    /// Pins, and the holds that only the caller knows.
    given: Holds,
    /// Their copy to this tier has failed, and is not tried again.
    pub(crate) failed: BTreeSet<CheckpointKey>,
    /// When checkpoints were saved, in ms since 1970.
    pub(crate) saved: BTreeMap<CheckpointKey, u64>,
    /// Of the complete checkpoints that have the metric, also on other nodes' disks.
    pub(crate) scores: BTreeMap<CheckpointKey, Score>,
    /// These lack shards whose nodes may come back, so they displace none of the best.
    pub(crate) partial: BTreeSet<CheckpointKey>,
    /// The stop's step, for checkpoints that were saved after a stop. They displace none of the best either.
    stops: BTreeMap<CheckpointKey, u64>,
    /// The user's tags of the complete checkpoints, as far as they can make a difference.
    tags: BTreeMap<CheckpointKey, Vec<String>>,
    pub(crate) is_bucket: bool,
    /// The rules are those of a `gc`, and not the settings of the last start.
    pub(crate) is_gc: bool,
}

impl<'a> Facts<'a> {
    pub(crate) fn new(
        found: &'a [CheckpointListing],
        lineage: &'a Lineage,
        attempts: &'a Attempts,
    ) -> Self {
        let (given, failed, saved, scores, partial, stops, tags, is_bucket, is_gc) =
            Default::default();
        Self {
            found,
            lineage,
            attempts,
            given,
            failed,
            saved,
            scores,
            partial,
            stops,
            tags,
            is_bucket,
            is_gc,
        }
    }

    pub(crate) fn hold(&mut self, hold: Hold, keys: impl IntoIterator<Item = CheckpointKey>) {
        keys.into_iter().for_each(|key| _ = self.given.entry(key).or_default().insert(hold));
    }

    /// Reads the metrics and times that `rules` depend on.
    pub(crate) fn read(&mut self, tier: &dyn Tier, rules: &Rules, cache: &mut Metas) -> Result<()> {
        self.is_bucket = tier.kind() == TierKind::Object;
        if rules.best.is_none() && rules.policy.keep_hours.is_none() {
            return Ok(());
        }
        for (found, meta) in read_metas(tier, self.found, cache)? {
            self.add_meta(rules, found, meta.as_ref());
        }
        Ok(())
    }

    /// Reads the tags that may keep a checkpoint. Call it last: a run without tags then reads only the
    /// manifests that it is about to delete.
    pub(crate) fn read_tags(
        &mut self,
        tier: &dyn Tier,
        rules: &Rules,
        cache: &mut Metas,
    ) -> Result<()> {
        let held = holds(rules, self);
        let found = self.found;
        let lineage = self.lineage;
        cache.retain(|key, _| found.iter().any(|it| it.key == *key));
        let line =
            found.iter().filter(|it| it.sealed() && !it.deleted() && lineage.contains(&it.key));
        let mut notes = None;
        for CheckpointListing { key, listings } in line {
            // A newer checkpoint matters only if it may displace an older one.
            let matters = !held.contains_key(key) || self.tags.range(..key).next().is_some();
            let first = listings.iter().flat_map(|it| &it.manifests).min();
            let Some(&rank) = first.filter(|_| matters && !self.saved.contains_key(key)) else {
                continue;
            };
            let notes = match &mut notes {
                Some(notes) => notes,
                None => notes.insert(Notes::of(&[tier])?),
            };
            match read_meta(tier, notes, (key, rank), cache) {
                Ok((meta, _)) => self.add_tags(key, &meta),
                // This copy could not be restored anyway.
                Err(e) if e.is_not_found() || e.kind() == ErrorKind::Corrupt => {}
                Err(e) if tier.kind() == TierKind::Object => return Err(e),
                Err(_) => self.hold(Hold::Unknown, [key.clone()]),
            }
        }
        Ok(())
    }

    fn add_tags(&mut self, key: &CheckpointKey, meta: &Meta) {
        let tags = Vec::from_iter(users_tags(meta).cloned());
        self.tags.extend((!tags.is_empty()).then(|| (key.clone(), tags)));
    }

    /// Reads whether the newest checkpoint was saved after a stop, from the first of `tiers` that has it.
    pub(crate) fn read_stop(&mut self, tiers: &[&dyn Tier]) -> Result<()> {
        let mut complete = self.found.iter().filter(|it| it.sealed() && !it.deleted());
        if let Some(newest) = complete.rfind(|it| self.lineage.contains(&it.key))
            && let Some(rank) = newest.listings.iter().flat_map(|it| &it.manifests).min()
            && let Some(step) = read_stopped_at(tiers, &newest.key, *rank)?
        {
            self.stops.insert(newest.key.clone(), step);
        }
        Ok(())
    }

    /// Adds the metrics and the time of a complete checkpoint. `None`: they cannot be read.
    pub(crate) fn add_meta(&mut self, rules: &Rules, of: &CheckpointListing, meta: Option<&Meta>) {
        match meta {
            Some(meta) => {
                let score = rules.best.as_ref().and_then(|it| it.score(meta, of.non_finite()));
                self.scores.extend(score.map(|score| (of.key.clone(), score)));
                self.saved.insert(of.key.clone(), meta.saved_unix_ms);
                self.add_tags(&of.key, meta);
                self.stops.extend(stopped_at(&of.key, meta).map(|step| (of.key.clone(), step)));
                // A new name may be misspelt, and either mode may be the mistake.
                if let (Some(now), Some(then)) = (&rules.best, self.ranking_of(&of.key))
                    && meta.metrics.contains_key(&then.metric)
                    && if now.metric == then.metric {
                        now.mode != then.mode && !self.is_gc
                    } else {
                        !meta.metrics.contains_key(&now.metric)
                    }
                {
                    self.hold(Hold::Unknown, [of.key.clone()]);
                }
            }
            None if rules.best.is_some() && self.lineage.contains(&of.key) => {
                self.hold(Hold::Unknown, [of.key.clone()]);
            }
            None => {}
        }
    }

    /// The `keep_best` of the start that saved a checkpoint of the lineage.
    fn ranking_of(&self, key: &CheckpointKey) -> Option<&KeepBest> {
        let record = self.attempts.find(&key.attempt).filter(|_| self.lineage.contains(key))?;
        best_of(self.attempts, &record.attempt)
    }

    /// Whether a fallback has left `key` behind, and `finite`, of the lineage, is past its whole branch.
    fn is_passed_branch(&self, key: &CheckpointKey, finite: &CheckpointKey) -> bool {
        let may_continue_it = |other: &CheckpointKey| {
            other.attempt.number >= key.attempt.number && !self.lineage.contains(other)
        };
        let mut ahead = self.found.iter().filter(|it| it.key.step >= finite.step);
        !self.is_gc
            && finite.attempt.number > key.attempt.number
            && !ahead.any(|it| may_continue_it(&it.key))
            && self.attempts.has_fallen_back_from(&key.attempt, self.lineage)
    }

    /// Whether the run has reached the step of a save after a stop, or has left a later such save behind.
    fn is_outdated_after_stop(&self, key: &CheckpointKey) -> bool {
        let mut later = self.found.iter().filter(|it| it.key.attempt.number > key.attempt.number);
        later.any(|it| {
            let has_reached = self.lineage.contains(&it.key) && it.key.step >= key.step;
            it.sealed()
                && !it.deleted()
                && (has_reached || self.attempts.is_left_after_stop(&it.key))
        })
    }

    /// Whether `found` is an upload that an earlier start left incomplete, and the run is past it.
    fn is_dead_upload(&self, found: &CheckpointListing, newest: &CheckpointKey) -> bool {
        let key = &found.key;
        let lacks_shards = || {
            let record = self.attempts.find_or_rebuild(&key.attempt);
            record.is_some_and(|it| !found.listings[0].missing(&it.savers).is_empty())
        };
        let is_past = key.attempt.number < newest.attempt.number && key.step <= newest.step;
        self.is_bucket && !found.sealed() && is_past && lacks_shards()
    }
}

/// The tags that the user has chosen. A framework's name for a checkpoint comes with a mark, and the
/// framework decides how long that checkpoint stays.
pub(crate) fn users_tags(meta: &Meta) -> impl Iterator<Item = &String> {
    let are_names = meta.tags.iter().any(|tag| tag == "tierkeep:named");
    let is_mark =
        |tag: &str| ["tierkeep.", "tierkeep:", "rollback-to="].iter().any(|it| tag.starts_with(it));
    meta.tags.iter().filter(move |tag| !are_names && !is_mark(tag))
}

/// The `keep_best` that a start has recorded.
fn best_of<'a>(attempts: &'a Attempts, attempt: &AttemptRef) -> Option<&'a KeepBest> {
    attempts.start_info(attempt)?.disk_keeps.as_ref()?.rules.best.as_ref()
}

/// The reasons to keep each checkpoint. Reads no tier.
pub(crate) fn holds(rules: &Rules, facts: &Facts<'_>) -> Holds {
    let policy = &rules.policy;
    let mut all = facts.given.clone();
    let mut hold = |key: &CheckpointKey, hold| _ = all.entry(key.clone()).or_default().insert(hold);
    let complete = facts.found.iter().filter(|it| it.sealed() && !it.deleted());
    let line = Vec::from_iter(complete.clone().filter(|it| facts.lineage.contains(&it.key)));
    let keys = line.iter().map(|it| &it.key);
    let newest = line.last().map(|it| &it.key);

    let older = keys.clone().rev().skip(1);
    let scheduled = older.filter(|key| key.step.0.is_multiple_of(policy.every.max(1)));
    for key in newest.into_iter().chain(scheduled).take(policy.keep_last.max(1)) {
        hold(key, Hold::Newest);
    }
    if let Some(stop) = newest.and_then(|key| facts.stops.get(key))
        && let Some(resumed) = keys.clone().rfind(|key| key.step.0 <= *stop)
    {
        hold(resumed, Hold::Parent);
    }
    let last_finite = line.iter().rfind(|it| !it.non_finite());
    if let Some(finite) = last_finite
        && Some(&finite.key) != newest
    {
        hold(&finite.key, Hold::LastFinite);
    }
    let mut seen = BTreeSet::new();
    for key in keys.clone().rev() {
        if facts.tags.get(key).into_iter().flatten().filter(|tag| seen.insert(*tag)).count() > 0 {
            hold(key, Hold::Tagged);
        }
    }
    let mut last_period = None;
    for key in keys.clone() {
        if rules.keeps_as_multiple(key) {
            hold(key, Hold::Multiple);
        }
        let Some(hours) = policy.keep_hours.filter(|hours| *hours > 0) else { continue };
        match facts.saved.get(key).map(|ms| ms / hours.saturating_mul(3_600_000).max(1)) {
            Some(period) if last_period.replace(period) == Some(period) => {}
            Some(_) => hold(key, Hold::FirstOfPeriod),
            None => hold(key, Hold::Unknown),
        }
    }
    if let Some(best) = &rules.best {
        let scores = facts.scores.iter().filter(|(key, _)| facts.lineage.contains(key));
        let certain = scores
            .clone()
            .filter(|(key, _)| !facts.partial.contains(key) && !facts.stops.contains_key(key));
        best.choose(scores).union(&best.choose(certain)).for_each(|key| hold(key, Hold::Best));
    } else if !facts.is_gc
        && let Some(last) = facts.attempts.retention().unranked_upto
    {
        keys.filter(|key| key.attempt.number <= last).for_each(|key| hold(key, Hold::Unknown));
    }
    if let Some(mut child) = facts.attempts.newest().map(|record| record.attempt) {
        for parent in facts.attempts.ancestors(&child.clone()) {
            if complete.clone().any(|it| it.key.attempt.number == child.number) {
                break;
            }
            hold(&parent.key(), Hold::Parent);
            child = parent.attempt;
        }
    }
    for found @ CheckpointListing { key, .. } in facts.found {
        if found.deleted() || (facts.failed.contains(key) && !found.sealed()) {
            continue;
        }
        if !facts.lineage.contains(key) {
            let is_unwanted =
                newest.is_some_and(|it| policy.abandoned || facts.is_dead_upload(found, it));
            let is_passed = last_finite.is_some_and(|it| facts.is_passed_branch(key, &it.key));
            if is_unwanted || is_passed {
                continue;
            }
            if !facts.attempts.is_left_after_stop(key) {
                hold(key, Hold::Abandoned);
            } else if !facts.is_outdated_after_stop(key) {
                hold(key, Hold::AfterStop);
            }
        } else if !found.sealed() && newest.is_none_or(|newest| key.step >= newest.step) {
            hold(key, Hold::Copying);
        }
    }
    all
}

/// The checkpoints on a disk that wait for their upload, for a caller that cannot ask the job or the bucket:
/// the bucket keeps them, and the job would otherwise have deleted them. Reads no tier.
pub(crate) fn awaiting_upload(facts: &Facts<'_>) -> Vec<CheckpointKey> {
    let start = facts.attempts.newest().and_then(|it| it.start.as_ref());
    let has_bucket = start.is_some_and(|it| it.bucket_keeps.is_some()) && !facts.is_bucket;
    let rules = facts.attempts.rules(TierKind::Disk).zip(facts.attempts.rules(TierKind::Object));
    let Some((of_disk, of_bucket)) = rules.filter(|_| has_bucket) else { return Vec::new() };
    let on_disk = holds(&of_disk, facts);
    let mut in_bucket = holds(&of_bucket, facts);
    in_bucket.retain(|key, all| all.contains(&Hold::Multiple) && !on_disk.contains_key(key));
    in_bucket.into_keys().collect()
}

/// Why a tier would keep each of `steps`, if it had them all. RAM holds them until then.
pub(crate) fn holds_if_stored(
    rules: &Rules,
    attempts: &Attempts,
    own: &AttemptRef,
    steps: &BTreeMap<CheckpointKey, Head>,
) -> Holds {
    let found = Vec::from_iter(steps.iter().map(|(key, head)| {
        let non_finite = head.has_non_finite;
        let listings = vec![TierListing { sealed: true, non_finite, ..TierListing::default() }];
        CheckpointListing { key: key.clone(), listings }
    }));
    let lineage = attempts.lineage_of(own);
    let mut facts = Facts::new(&found, &lineage, attempts);
    for (listing, head) in found.iter().zip(steps.values()) {
        facts.add_meta(rules, listing, Some(&head.meta));
    }
    holds(rules, &facts)
}

/// The metadata of one shard with its notes, and whether all of those are intact.
fn read_meta(
    tier: &dyn Tier,
    notes: &Notes<'_>,
    (key, rank): (&CheckpointKey, Rank),
    cache: &mut Metas,
) -> Result<(Meta, bool)> {
    if !cache.contains_key(key) {
        cache.insert(key.clone(), read_outline(tier, key, rank)?.0.meta);
    }
    let mut meta = cache[key].clone();
    let is_intact = notes.add_all(key, rank, &mut meta)?;
    Ok((meta, is_intact))
}

/// The metadata of each complete checkpoint's lowest rank, with its notes. `None`: it cannot be read.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn read_metas<'a>(
    tier: &dyn Tier,
    found: &'a [CheckpointListing],
    cache: &mut Metas,
) -> Result<Vec<(&'a CheckpointListing, Option<Meta>)>> {
    let keys = BTreeSet::from_iter(found.iter().map(|it| &it.key));
    cache.retain(|key, _| keys.contains(key));
    let notes = Notes::of(&[tier])?;
    let mut all = Vec::new();
    let mut failure = None;
    for found @ CheckpointListing { key, listings } in found {
        let first = listings.iter().flat_map(|it| &it.manifests).min();
        let (Some(&rank), true) = (first, found.sealed() && !found.deleted()) else { continue };
        match read_meta(tier, &notes, (key, rank), cache) {
            Ok((meta, is_intact)) => all.push((found, is_intact.then_some(meta))),
            // Each further request would be retried for a minute.
            Err(e) if e.kind() == ErrorKind::Unavailable && tier.kind() == TierKind::Object => {
                return Err(e);
            }
            Err(e) => {
                failure = Some(e);
                all.push((found, None));
            }
        }
    }
    if let Some(e) = failure {
        tracing::warn!("retention keeps the steps whose metrics cannot be read: {}", e.chain());
    }
    Ok(all)
}
