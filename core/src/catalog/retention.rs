//! Deletes the checkpoints that have no hold (`catalog::holds`), and stores pins.
//!
//! # Invariants
//! - A deletion writes the tombstone, then removes the seal, the manifests, the payloads and the tombstone.
//!   If the process dies at any point, the checkpoint is either still intact, or invisible until the next
//!   collector finishes the deletion. Several collectors at once do no harm.
//! - In a bucket, payloads stay for a while after the checkpoint is deleted, so that readers can finish.
//! - A collector stops when it finds an attempt newer than its plan, and takes back its last tombstone.
//! - A checkpoint that cannot be deleted does not keep the others from being deleted.

mod grace;

use std::{collections::BTreeSet, time::Duration};

pub(crate) use self::grace::InGrace;
use crate::{
    catalog::{
        attempt::{Attempts, number_of},
        commit::TierListing,
        holds::{Facts, Hold, Holds},
        survey::{CheckpointListing, lost_payloads},
    },
    config::retention::Rules,
    error::Result,
    format::{
        paths::{
            ATTEMPTS, AttemptDir, COMPLETE_MARK, CheckpointKey, NON_FINITE, SEAL, TOMBSTONE,
            manifest_name, step_dir,
        },
        record,
    },
    ids::Rank,
    tier::{Created, Tier, TierKind, find_record},
};

pub(crate) const PINS: &str = "_pins";

/// A checkpoint to delete, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The checkpoint.
    pub key: CheckpointKey,
    /// The reason, in one sentence.
    pub why: String,
    /// Whether it is known to have a tombstone.
    pub is_begun: bool,
}

/// The checkpoints without a hold. Also pinned ones with a tombstone, which [`collect`] removes.
pub(crate) fn victims(rules: &Rules, facts: &Facts<'_>, holds: &Holds) -> Vec<Victim> {
    let victim = |found: &CheckpointListing| {
        let key = found.key.clone();
        let is_abandoned = rules.policy.abandoned && !facts.lineage.contains(&key);
        let why = match holds.get(&key) {
            Some(held) if !(found.deleted() && held.contains(&Hold::Pinned)) => return None,
            _ if found.deleted() => UNFINISHED.into(),
            _ if is_abandoned => format!("the run abandoned attempt {}", key.attempt.number),
            _ if facts.attempts.is_left_after_stop(&key) => {
                "it was saved after a stop, and the run has newer checkpoints".into()
            }
            _ if found.sealed() && !facts.lineage.contains(&key) => {
                "a fallback left it behind, and the run has passed it".into()
            }
            _ if found.sealed() => {
                format!("keep_last = {} keeps newer ones only", rules.policy.keep_last)
            }
            _ if facts.failed.contains(&key) => "the copy to this tier failed".into(),
            _ => "it never became complete here".into(),
        };
        Some(Victim { key, why, is_begun: found.deleted() })
    };
    facts.found.iter().filter_map(victim).collect()
}

/// The pinned checkpoints of a tier.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn pins(tier: &dyn Tier) -> Result<BTreeSet<CheckpointKey>> {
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
pub(crate) fn unpin(tier: &dyn Tier, key: &CheckpointKey) -> Result<()> {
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
    /// A newer attempt started, so this collector stopped.
    Superseded,
}

/// How long payloads stay after their checkpoint was deleted, so that readers can finish, and the current
/// time. The time is wall clock time because collectors of one bucket run on many hosts, and the one that
/// began a deletion may be dead.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grace {
    /// Zero for a file system, where an open file keeps its bytes.
    pub(crate) bytes: Duration,
    /// The current time, in ms since 1970.
    pub(crate) unix_ms: u64,
}

impl Grace {
    /// When the time ends for a deletion that has `begun` then. `None`: it is over.
    fn end(self, begun: u64) -> Option<u64> {
        let end = begun.saturating_add(u64::try_from(self.bytes.as_millis()).unwrap_or(u64::MAX));
        (end > self.unix_ms).then_some(end)
    }
}

/// The reason to delete a step that has a tombstone.
const UNFINISHED: &str = "an earlier deletion did not finish";

/// Deletes the victims in the order of the plan, oldest first. `newest` is the number of the newest attempt
/// that the plan was based on.
///
/// # Errors
/// The tier did not answer, or refused to delete some victim. The next collector tries again.
pub fn collect(
    tier: &dyn Tier,
    victims: &[Victim],
    newest: u32,
    grace: Grace,
) -> Result<Collected> {
    collect_noting(tier, victims, newest, grace, &mut InGrace::default())
}

/// The same, and adds the victims whose payloads stay to `in_grace`.
pub(crate) fn collect_noting(
    tier: &dyn Tier,
    victims: &[Victim],
    newest: u32,
    grace: Grace,
    in_grace: &mut InGrace,
) -> Result<Collected> {
    let mut result = Ok(Collected::All);
    for victim in victims {
        // This also ends the loop if the whole tier has stopped answering.
        if has_newer(tier, newest)? {
            return Ok(Collected::Superseded);
        }
        result = result.and(delete(tier, victim, newest, grace, in_grace));
    }
    result
}

fn delete(
    tier: &dyn Tier,
    victim: &Victim,
    newest: u32,
    grace: Grace,
    in_grace: &mut InGrace,
) -> Result<Collected> {
    let key = &victim.key;
    if victim.is_begun && tier.kind() == TierKind::Object {
        let listing = TierListing::of(tier, key)?;
        if listing.is_in_grace() {
            let begun = deleted_at(tier, key, grace)?;
            return delete_payloads(tier, (key, &listing), grace.end(begun), in_grace);
        }
    }
    let created = tombstone(tier, victim, grace.unix_ms)?;
    // The plan may be old: this process may have been frozen. A start that chooses this checkpoint either
    // sees the tombstone, or has recorded its attempt already, which this check finds.
    if has_newer(tier, newest)? {
        if created == Created::New {
            tier.delete(&key.file(TOMBSTONE))?;
        }
        return Ok(Collected::Superseded);
    }
    let listing = TierListing::of(tier, key)?;
    if !listing.manifests.is_empty() && pins(tier)?.contains(key) {
        return tier.delete(&key.file(TOMBSTONE)).map(|()| Collected::All);
    }
    if created == Created::New {
        tracing::info!("deleting {key}: {}", victim.why);
    }
    let mut marks = vec![key.file(SEAL), key.file(COMPLETE_MARK)];
    marks.extend(listing.non_finite.then(|| key.file(NON_FINITE)));
    let manifests = listing.manifests.iter().map(|rank| key.file(&manifest_name(*rank)));
    delete_in_turn(tier, &[marks, manifests.collect()])?;
    let begun = if created == Created::New { grace.unix_ms } else { deleted_at(tier, key, grace)? };
    delete_payloads(tier, (key, &listing), grace.end(begun), in_grace)
}

/// Ends a deletion, unless readers have time until `stays_until`.
fn delete_payloads(
    tier: &dyn Tier,
    (key, listing): (&CheckpointKey, &TierListing),
    stays_until: Option<u64>,
    in_grace: &mut InGrace,
) -> Result<Collected> {
    if let Some(until) = stays_until.filter(|_| !listing.payloads.is_empty()) {
        in_grace.add(key, until);
        return Ok(Collected::All);
    }
    let payloads = listing.payloads.values().flatten().map(|file| key.file(file));
    if tier.kind() == TierKind::Object || tier.is_shared() {
        // No file is reused there.
        tier.delete_all(&payloads.collect::<Vec<_>>())?
    } else {
        payloads.into_iter().try_for_each(|payload| tier.retire(&payload))?
    }
    let rest = [key.file(TOMBSTONE), key.dir(), step_dir(key.step)].map(|name| vec![name]);
    delete_in_turn(tier, &rest).map(|()| Collected::All)
}

/// Deletes one group after the other, with one sync. A power cut may bring back any of the files, so the
/// checkpoint must be invisible whichever they are.
fn delete_in_turn(tier: &dyn Tier, groups: &[Vec<String>]) -> Result<()> {
    if tier.kind() == TierKind::Object {
        groups.iter().try_for_each(|names| tier.delete_all(names))
    } else {
        tier.delete_all(&groups.concat())
    }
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

/// When the deletion began, in ms since 1970. It is 0 if that does not matter.
fn deleted_at(tier: &dyn Tier, key: &CheckpointKey, grace: Grace) -> Result<u64> {
    if grace.bytes.is_zero() {
        return Ok(0);
    }
    let name = key.file(TOMBSTONE);
    let Some(bytes) = find_record(tier, &name)? else { return Ok(0) };
    // A tombstone without a readable time was written on a full disk. Treat it as old.
    Ok(record::open::<Tombstone>(&bytes, &name).map_or(0, |tombstone| tombstone.unix_ms))
}

fn tombstone(tier: &dyn Tier, victim: &Victim, unix_ms: u64) -> Result<Created> {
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
            tier.create(&name, b"")
        }
        other => other,
    }
}

/// Deletes the payload that one rank wrote for a step whose transfer failed, unless its manifest exists. The
/// rest of the step is left to the next collection, because other ranks may still be writing their shards.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn drop_shard(tier: &dyn Tier, key: &CheckpointKey, rank: Rank) -> Result<()> {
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
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::{
        catalog::{
            attempt::tests::{attempt, record},
            holds::holds,
        },
        config::{
            best::{KeepBest, Mode},
            retention::Policy,
        },
        format::manifest::Meta,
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
            let pins = that(|o| o.pinned);
            let in_flight = that(|o| o.in_flight);
            let given_up = that(|o| o.given_up);
            let at = |key: &CheckpointKey| key.step.0 * lapse;
            let mode = |max| if max { Mode::Max } else { Mode::Min };
            let keep_best = best
                .map(|(count, max)| KeepBest { count, metric: "loss".into(), mode: mode(max) });
            let values: BTreeMap<CheckpointKey, f64> =
                all.iter().filter_map(|(key, one)| Some((key.clone(), one.metric?))).collect();
            let policy =
                Policy { keep_last, every: due_every, keep_every, keep_hours, abandoned };
            let rules = Rules { policy, best: keep_best };
            let mut facts = Facts::new(&found, &lineage, &attempts);
            facts.hold(Hold::Copying, &pins | &in_flight);
            facts.failed = given_up;
            for it in found.iter().filter(|it| it.sealed() && !it.deleted()) {
                let metrics = values.get(&it.key).map(|v| ("loss".into(), *v)).into_iter().collect();
                let meta = Meta { metrics, tags: Vec::new(), saved_unix_ms: at(&it.key) };
                facts.add_meta(&rules, it, Some(&meta));
            }
            let unheld = victims(&rules, &facts, &holds(&rules, &facts));
            let gone = BTreeSet::from_iter(unheld.into_iter().map(|it| it.key));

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
                    (Some(a), Some(b)) => a < b || (a == b && other.step < kept.step),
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
