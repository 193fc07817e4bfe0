//! Plans which checkpoints are deleted, and deletes them.
//!
//! # Invariants
//! - A complete checkpoint of the lineage is deleted only after this tier has a newer complete one.
//! - A checkpoint whose weights contain NaN or infinity never causes the deletion of the
//!   newest one without them.
//! - The checkpoint that the newest attempt resumed from stays until that attempt has a
//!   complete checkpoint in this tier.
//! - Complete checkpoints of abandoned branches are deleted only on request ([`Policy::abandoned`]).
//! - A deletion writes the tombstone, then removes the seal, the manifests, the payloads and the tombstone.
//!   If the process dies at any point, the checkpoint is either still intact, or invisible until the next
//!   collector finishes the deletion. Several collectors at once do no harm.
//! - In a bucket, payloads stay for a while after the checkpoint is deleted, so that readers can finish.
//! - A collector stops when it finds an attempt newer than its plan.

pub mod merit;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    catalog::{
        attempt::{Attempts, Lineage, number_of},
        commit::TierListing,
        survey::{CheckpointListing, lost_payloads},
    },
    error::{ErrorKind, Result},
    format::{
        paths::{
            ATTEMPTS, AttemptDir, COMPLETE_MARK, CheckpointKey, NON_FINITE, SEAL, TOMBSTONE,
            manifest_name, step_dir,
        },
        record,
    },
    ids::Rank,
    tier::{Tier, TierKind, find_record, read_outline},
};

pub(crate) const PINS: &str = "_pins";

/// The rules for which checkpoints stay.
#[derive(Clone, Debug)]
pub struct Policy {
    /// How many of the newest checkpoints stay.
    pub keep_last: usize,
    /// Only steps divisible by this number count towards `keep_last`, except for the newest checkpoint. So an
    /// extra save, as before a node is drained, does not push out a regular checkpoint.
    pub every: u64,
    /// Steps divisible by this number stay.
    pub keep_every: Option<u64>,
    /// The first checkpoint of each period of this many hours stays, by the saving ranks' wall clocks.
    pub keep_hours: Option<u64>,
    /// Also delete branches that the run has abandoned.
    pub abandoned: bool,
}

/// A checkpoint to delete, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The checkpoint.
    pub key: CheckpointKey,
    /// The reason, in one sentence.
    pub why: String,
}

/// The facts that a plan is based on.
#[derive(Debug)]
pub struct RetentionFacts<'a> {
    /// Every checkpoint in this tier, oldest first.
    pub found: &'a [CheckpointListing],
    /// The run's lineage.
    pub lineage: &'a Lineage,
    /// The records of all attempts.
    pub attempts: &'a Attempts,
    /// Checkpoints that stay whatever the policy says: pinned ones, and those that [`merit::stays`] returns.
    pub pins: &'a BTreeSet<CheckpointKey>,
    /// Checkpoints that are being written.
    pub in_flight: &'a BTreeSet<CheckpointKey>,
    /// Checkpoints whose transfer to this tier has failed for all ranks.
    pub given_up: &'a BTreeSet<CheckpointKey>,
    /// When checkpoints were saved, in ms since 1970. Only needed for `keep_hours`.
    pub saved: &'a Saved,
}

/// The name in release 0.1.
pub use RetentionFacts as Known;

/// When checkpoints were saved, in ms since 1970.
pub type Saved = BTreeMap<CheckpointKey, u64>;

/// Adds to `saved` the times of sealed checkpoints that it lacks, and removes checkpoints that are gone.
///
/// # Errors
/// The tier did not answer. A damaged manifest is no error: its checkpoint gets no time, and so stays.
pub fn learn_times(tier: &dyn Tier, found: &[CheckpointListing], saved: &mut Saved) -> Result<()> {
    let keys: BTreeSet<_> = found.iter().map(|f| &f.key).collect();
    saved.retain(|key, _| keys.contains(key));
    for found in found.iter().filter(|f| f.sealed()) {
        if saved.contains_key(&found.key) {
            continue;
        }
        let Some(rank) = found.listings.iter().flat_map(|l| &l.manifests).min() else { continue };
        match read_outline(tier, &found.key, *rank) {
            Ok((manifest, _)) => drop(saved.insert(found.key.clone(), manifest.meta.saved_unix_ms)),
            Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
            Err(e) => {
                tracing::warn!("could not read when {} was saved: {}", found.key, e.chain())
            }
        }
    }
    Ok(())
}

/// The first checkpoint of each period, and all whose time is unknown. `sealed` is sorted newest first.
fn of_hours<'a>(
    sealed: &[&'a CheckpointKey],
    hours: u64,
    saved: &Saved,
) -> BTreeSet<&'a CheckpointKey> {
    let mut last = None;
    let first = |key: &&&CheckpointKey| {
        let period = saved.get(**key).map(|ms| ms / hours.saturating_mul(3_600_000).max(1));
        let first = period.is_none() || period != last;
        last = period.or(last);
        first
    };
    sealed.iter().rev().filter(first).copied().collect()
}

/// Chooses the checkpoints to delete. Reads no tier.
#[must_use]
pub fn plan(policy: &Policy, known: &RetentionFacts<'_>) -> Vec<Victim> {
    let complete = |f: &&CheckpointListing| f.sealed() && !f.deleted();
    let on_line = |f: &&CheckpointListing| known.lineage.contains(&f.key);
    let mut kept: BTreeSet<&CheckpointKey> = BTreeSet::new();
    let sealed: Vec<&CheckpointKey> =
        known.found.iter().rev().filter(complete).filter(on_line).map(|f| &f.key).collect();
    let counts = |(index, key): &(usize, &&CheckpointKey)| {
        *index == 0 || key.step.0.is_multiple_of(policy.every.max(1))
    };
    let counted = sealed.iter().enumerate().filter(counts).map(|(_, key)| key);
    kept.extend(counted.take(policy.keep_last.max(1)));
    kept.extend(sealed.iter().filter(|k| {
        policy.keep_every.is_some_and(|every| every > 0 && k.step.0.is_multiple_of(every))
    }));
    if let Some(hours) = policy.keep_hours {
        kept.extend(of_hours(&sealed, hours, known.saved));
    }
    kept.extend(known.pins);
    kept.extend(known.in_flight);
    let parents = parents(known);
    let newest = sealed.first();
    let mut victims = Vec::new();
    for found in known.found {
        let key = &found.key;
        if kept.contains(key) || parents.contains(key) {
            continue;
        }
        let why = if found.deleted() {
            UNFINISHED.to_owned()
        } else if known.given_up.contains(key) && !found.sealed() {
            "the copy to this tier failed".to_owned()
        } else if !known.lineage.contains(key) {
            if !policy.abandoned || newest.is_none() {
                continue;
            }
            format!("the run abandoned attempt {}", key.attempt.number)
        } else if newest.is_none_or(|newest| key.step >= newest.step) {
            continue; // It may still become complete here.
        } else if found.sealed() {
            format!("keep_last = {} keeps newer ones only", policy.keep_last)
        } else {
            "it never became complete here".to_owned()
        };
        victims.push(Victim { key: key.clone(), why });
    }
    victims
}

/// The checkpoints that attempts resumed from, as long as those attempts have no complete checkpoint here.
fn parents(known: &RetentionFacts<'_>) -> BTreeSet<CheckpointKey> {
    let has_own = |number: u32| {
        known.found.iter().any(|f| f.key.attempt.number == number && f.sealed() && !f.deleted())
    };
    let Some(newest) = known.attempts.newest() else { return BTreeSet::new() };
    let mut pinned = BTreeSet::new();
    let mut child = newest.attempt;
    for parent in known.attempts.ancestors(&newest.attempt) {
        if has_own(child.number) {
            break;
        }
        pinned.insert(parent.key());
        child = parent.attempt;
    }
    pinned
}

/// The pinned checkpoints of a tier.
///
/// # Errors
/// The tier did not answer.
pub fn pins(tier: &dyn Tier) -> Result<BTreeSet<CheckpointKey>> {
    let parse = |name: &str| {
        let (step, attempt) = name.split_once('.')?;
        let step = crate::format::paths::parse_step_dir(step)?;
        Some(CheckpointKey { step, attempt: AttemptDir::parse(attempt)? })
    };
    Ok(tier.list(PINS)?.iter().filter_map(|e| parse(&e.name)).collect())
}

/// Pins a checkpoint, so that retention never deletes it.
///
/// # Errors
/// The tier did not answer.
pub fn pin(tier: &dyn Tier, key: &CheckpointKey) -> Result<()> {
    tier.create(&pin_name(key), b"").map(drop)
}

/// Removes a pin.
///
/// # Errors
/// The tier did not answer.
pub fn unpin(tier: &dyn Tier, key: &CheckpointKey) -> Result<()> {
    tier.delete(&pin_name(key))
}

fn pin_name(key: &CheckpointKey) -> String {
    format!("{PINS}/{}.{}", step_dir(key.step), key.attempt)
}

/// How [`collect`] ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Collected {
    /// All victims are deleted, except payloads that stay for [`Grace::bytes`].
    All,
    /// A newer attempt started, so this collector stopped. The new attempt's collector finishes
    /// the deletions that were begun.
    Superseded,
}

/// How long payloads stay after their checkpoint was deleted, so that readers can finish, and the current
/// time. The time is wall clock time because collectors of one bucket run on many hosts, and the one that
/// began a deletion may be dead.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grace {
    /// Zero for a file system, where an open file keeps its bytes.
    pub bytes: Duration,
    /// The current time, in ms since 1970.
    pub unix_ms: u64,
}

/// The reason to delete a step that has a tombstone.
const UNFINISHED: &str = "an earlier deletion did not finish";

/// Deletes the victims in the order of the plan, oldest first. `newest` is the number of the newest attempt
/// that the plan was based on.
///
/// # Errors
/// The tier did not answer. The next collector finishes the deletions that were begun.
pub fn collect(
    tier: &dyn Tier,
    victims: &[Victim],
    newest: u32,
    grace: Grace,
) -> Result<Collected> {
    for victim in victims {
        let key = &victim.key;
        tombstone(tier, victim, grace.unix_ms)?;
        // Load the attempts after the tombstone was written. A start that chooses this checkpoint now either
        // sees the tombstone, or has recorded its attempt already, which this check finds.
        if has_newer(tier, newest)? {
            return Ok(Collected::Superseded);
        }
        // A step is a victim again at each collection of its grace period.
        if victim.why != UNFINISHED {
            tracing::info!("deleting {key}: {}", victim.why);
        }
        tier.delete(&key.file(SEAL))?;
        tier.delete(&key.file(COMPLETE_MARK))?;
        let listing = TierListing::of(tier, key)?;
        if listing.non_finite {
            tier.delete(&key.file(NON_FINITE))?;
        }
        let manifests = listing.manifests.iter().map(|rank| key.file(&manifest_name(*rank)));
        tier.delete_all(&manifests.collect::<Vec<_>>())?;
        if !listing.payloads.is_empty() && is_young(tier, key, grace)? {
            continue; // The next collector finds the tombstone and deletes the payloads.
        }
        let payloads = listing.payloads.values().flatten().map(|file| key.file(file));
        match tier.kind() == TierKind::Object || tier.is_shared() {
            // No file is reused there.
            true => tier.delete_all(&payloads.collect::<Vec<_>>())?,
            false => payloads.into_iter().try_for_each(|payload| tier.retire(&payload))?,
        }
        tier.delete(&key.file(TOMBSTONE))?;
        tier.delete(&key.dir())?;
        tier.delete(&step_dir(key.step))?;
    }
    Ok(Collected::All)
}

/// Whether the tier has the record of an attempt after `newest`. The names mostly show that it has none.
pub(crate) fn has_newer(tier: &dyn Tier, newest: u32) -> Result<bool> {
    Ok(tier.list(ATTEMPTS)?.iter().any(|entry| number_of(&entry.name) > Some(newest))
        && Attempts::load(&[tier])?.newest().is_some_and(|r| r.attempt.number > newest))
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Tombstone {
    format: u32,
    why: String,
    /// When the deletion began, in ms since 1970.
    #[serde(default)]
    unix_ms: u64,
}

/// Whether the deletion began so recently that somebody may still be reading the payloads.
fn is_young(tier: &dyn Tier, key: &CheckpointKey, grace: Grace) -> Result<bool> {
    if grace.bytes.is_zero() {
        return Ok(false);
    }
    let name = key.file(TOMBSTONE);
    let Some(bytes) = find_record(tier, &name)? else { return Ok(false) };
    // A tombstone without a readable time was written on a full disk. Treat it as old.
    let begun = record::open::<Tombstone>(&bytes, &name).map_or(0, |tombstone| tombstone.unix_ms);
    Ok(grace.unix_ms.saturating_sub(begun)
        < u64::try_from(grace.bytes.as_millis()).unwrap_or(u64::MAX))
}

fn tombstone(tier: &dyn Tier, victim: &Victim, unix_ms: u64) -> Result<()> {
    let text = Tombstone { format: record::FORMAT, why: victim.why.clone(), unix_ms };
    let body =
        serde_json::to_vec(&text).map_err(|e| crate::Error::Bug(format!("tombstone: {e}")))?;
    let name = victim.key.file(TOMBSTONE);
    // A tombstone that exists already is as good. On a full disk an empty file will do,
    // because only the name counts.
    match tier.create(&name, &record::seal(&body)) {
        Err(crate::Error::Io { source, .. })
            if source.kind() == std::io::ErrorKind::StorageFull =>
        {
            tier.create(&name, b"").map(drop)
        }
        other => other.map(drop),
    }
}

/// Deletes the payload that one rank wrote for a step whose transfer failed, unless its manifest exists. The
/// rest of the step is left to the next collection, because other ranks may still be writing their shards.
///
/// # Errors
/// The tier did not answer.
pub fn drop_shard(tier: &dyn Tier, key: &CheckpointKey, rank: Rank) -> Result<()> {
    let listing = TierListing::of(tier, key)?;
    if listing.sealed || listing.has(rank) || lost_payloads(tier, key, &listing).contains(&rank) {
        return Ok(());
    }
    for file in listing.payloads.get(&rank).into_iter().flatten() {
        tier.retire(&key.file(file))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::best::{KeepBest, Mode};
    use proptest::prelude::*;

    use super::{merit::Values, *};
    use crate::{
        catalog::attempt::tests::{attempt, record},
        ids::Step,
    };

    fn key(number: u32, step: u64) -> CheckpointKey {
        CheckpointKey::new(Step(step), &attempt(number))
    }

    /// One checkpoint: of attempt 1 up to step 10, of attempt 2, or of attempt 1 after step 10 (abandoned).
    #[derive(Clone, Copy, Debug)]
    struct TestCheckpoint {
        sealed: bool,
        deleted: bool,
        pinned: bool,
        in_flight: bool,
        given_up: bool,
        non_finite: bool,
        /// Missing, NaN, or a number that other checkpoints may have too.
        metric: Option<f64>,
    }

    fn one() -> impl Strategy<Value = TestCheckpoint> {
        let metric = prop::option::of(prop::sample::select(vec![f64::NAN, 1.0, 2.0, 3.0]));
        let words = (prop::bool::weighted(0.1), prop::bool::weighted(0.2), any::<(u8, u8)>());
        (any::<bool>(), words, prop::bool::weighted(0.3), metric).prop_map(
            |(sealed, (deleted, pinned, (a, b)), non_finite, metric)| TestCheckpoint {
                sealed,
                deleted,
                pinned,
                in_flight: !sealed && a < 64,
                given_up: !sealed && b < 64,
                non_finite,
                metric,
            },
        )
    }

    proptest! {
        #[test]
        fn retention_keeps_required_checkpoints_and_deletes_the_rest(
            first in prop::collection::vec(one(), 20),
            second in prop::collection::vec(one(), 10),
            keep_last in 1_usize..5,
            due_every in 1_u64..4,
            keep_every in prop::option::of(1_u64..6),
            abandoned in any::<bool>(),
            keep_hours in prop::option::of(1_u64..4),
            lapse in 0_u64..7_200_000,
            best in prop::option::of((1_usize..4, any::<bool>())),
        ) {
            let all: Vec<(CheckpointKey, TestCheckpoint)> = (1..)
                .zip(first)
                .map(|(step, one)| (key(1, step), one))
                .chain((11..).zip(second).map(|(step, one)| (key(2, step), one)))
                .collect();
            let mut found: Vec<CheckpointListing> = all
                .iter()
                .map(|(key, one)| CheckpointListing {
                    key: key.clone(),
                    listings: vec![TierListing {
                        sealed: one.sealed,
                        deleted: one.deleted,
                        non_finite: one.non_finite,
                        manifests: vec![Rank(0)],
                        ..TierListing::default()
                    }],
                })
                .collect();
            found.sort_by(|a, b| a.key.cmp(&b.key));
            let attempts =
                Attempts::of(vec![record(1, None, false), record(2, Some((1, 10)), true)]);
            let lineage = attempts.lineage(&[]);
            let that = |is: fn(&TestCheckpoint) -> bool| -> BTreeSet<CheckpointKey> {
                all.iter().filter(|(_, one)| is(one)).map(|(key, _)| key.clone()).collect()
            };
            let (pins, in_flight) = (that(|o| o.pinned), that(|o| o.in_flight));
            let given_up = that(|o| o.given_up);
            let at = |key: &CheckpointKey| key.step.0 * lapse;
            let saved: Saved = all.iter().map(|(key, _)| (key.clone(), at(key))).collect();
            let mode = |max| if max { Mode::Max } else { Mode::Min };
            let keep_best = best
                .map(|(count, max)| KeepBest { count, metric: "loss".into(), mode: mode(max) });
            let values: Values =
                all.iter().filter_map(|(key, one)| Some((key.clone(), one.metric?))).collect();
            let stays = merit::stays(keep_best.as_ref(), &found, &lineage, &values);
            let known = RetentionFacts {
                saved: &saved,
                found: &found,
                lineage: &lineage,
                attempts: &attempts,
                pins: &pins.iter().chain(&stays).cloned().collect(),
                in_flight: &in_flight,
                given_up: &given_up,
            };
            let policy =
                Policy { keep_last, every: due_every, keep_every, keep_hours, abandoned };
            let gone: BTreeSet<CheckpointKey> =
                plan(&policy, &known).into_iter().map(|v| v.key).collect();

            let complete = that(|o| o.sealed && !o.deleted);
            let mut line: Vec<&CheckpointKey> =
                complete.iter().filter(|k| lineage.contains(k)).collect();
            line.sort_by_key(|k| std::cmp::Reverse(k.step));
            let own_complete = line.iter().any(|k| k.attempt.number == 2);
            // An unscheduled step counts only if it is the newest of all, and no other rule keeps it.
            let counts = |place: usize| place == 0 || line[place].step.0.is_multiple_of(due_every);
            for (place, kept) in line.iter().enumerate() {
                let last = counts(place) && (0..place).filter(|p| counts(*p)).count() < keep_last;
                let every = keep_every.is_some_and(|n| kept.step.0.is_multiple_of(n));
                let parent = **kept == key(1, 10) && !own_complete;
                let hour = |key: &CheckpointKey| keep_hours.map(|n| at(key) / (n * 3_600_000));
                let older = line.get(place + 1);
                let first = keep_hours.is_some() && older.is_none_or(|o| hour(o) != hour(kept));
                // Among finite checkpoints: the newest one, and those with fewer better
                // ones than `keep_best`.
                let finite: Vec<&CheckpointKey> =
                    line.iter().copied().filter(|k| !that(|o| o.non_finite).contains(*k)).collect();
                let worth = |key: &CheckpointKey| {
                    let value = values.get(key).copied().filter(|value| value.is_finite())?;
                    Some(if best.is_some_and(|(_, max)| max) { -value } else { value })
                };
                let is_bad = |key: &CheckpointKey| !finite.contains(&key);
                let better = |other: &&&CheckpointKey| match (worth(other), worth(kept)) {
                    (Some(_), Some(_)) if is_bad(other) != is_bad(kept) => is_bad(kept),
                    (Some(a), Some(b)) => a < b || (a == b && other.step > kept.step),
                    _ => false,
                };
                let among_best = worth(kept).is_some()
                    && best.is_some_and(|(count, _)| line.iter().filter(better).count() < count);
                let stays = last || every || first || pins.contains(kept) || parent
                    || finite.first() == Some(kept) || among_best;
                prop_assert_eq!(!gone.contains(kept), stays, "{:?}", kept);
            }
            prop_assert!(gone.is_disjoint(&pins) && gone.is_disjoint(&in_flight));
            prop_assert!(own_complete || !gone.contains(&key(1, 10)), "the parent");
            for key in gone.iter().filter(|k| !lineage.contains(k)) {
                let begun = !abandoned || line.is_empty();
                let rubbish = that(|o| o.deleted || o.given_up);
                prop_assert!(!begun || rubbish.contains(key), "an abandoned branch: {key:?}");
            }
            // A newer checkpoint that is not complete yet may still become so.
            for key in gone.iter().filter(|k| lineage.contains(k)) {
                let newer = line.first().is_none_or(|newest| key.step >= newest.step);
                let rubbish = that(|o| o.deleted || o.given_up);
                prop_assert!(!newer || rubbish.contains(key), "{key:?}");
            }
        }
    }
}
