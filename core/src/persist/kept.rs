//! Kept steps: those that retention keeps whatever their age. A lane that is slower than the saves skips
//! other steps, but not these, because retention can only keep what has arrived.
//!
//! `catalog::holds` says which steps those are, and `marking` tells the other ranks. The `ledger` has the
//! marks. A step that is marked needlessly costs one copy, and nothing else.
//!
//! # Invariants
//!
//! - A step that became due for a lane stays due, because other ranks wait for it before they close.
//! - A kept step that waits for its lane holds its slot for half of `slot_wait` at most. So a tier that hangs
//!   costs that step, and not the saves after it.
//! - The leader warns of each kept step that a lane skips.
//! - Only the ledger is locked while [`KeptSteps`] is.

mod marking;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts},
        holds::{Hold, Holds, holds_if_stored},
        notes,
        survey::CheckpointListing,
    },
    config::{
        best::KeepBest,
        retention::{Rules, Score},
    },
    format::{
        manifest::{Meta, head::Head},
        paths::CheckpointKey,
    },
    ids::{Rank, Step},
    tier::{Tier, find_record},
    util::notify::locked,
};

/// For so many steps a rank remembers since when saves have asked for their slots.
const ASKED_MAX: usize = 1024;

/// Why a step is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// `keep_every` or `object_keep_every` divides it. All ranks know that without a mark.
    Multiple,
    /// It is among the best, and goes to disk and bucket whatever their schedules say.
    Best,
    /// The same by a metric that came after the save, until `Best` follows (`marking`).
    LateBest,
    /// The next step has NaN or infinity. It goes to disk whatever the schedule says.
    LastFinite,
    /// The trainer has pinned it.
    Pinned,
    /// The trainer wants it in all tiers, whatever their schedules say.
    Promoted,
    /// These two keep nothing. They are the marks with which that schedule leaves tiers out.
    OnlyRam,
    NoUpload,
}

impl Reason {
    pub(super) const MARKED: [Self; 5] =
        [Self::Best, Self::LateBest, Self::LastFinite, Self::Pinned, Self::Promoted];

    /// The mark of a step with `hold`. Holds that need no rule of their own are `Promoted`.
    pub(crate) fn for_hold(hold: Hold) -> Option<Self> {
        match hold {
            Hold::Multiple => Some(Self::Multiple),
            Hold::Best => Some(Self::Best),
            Hold::LastFinite => Some(Self::LastFinite),
            Hold::Pinned => Some(Self::Pinned),
            other => other.must_arrive().then_some(Self::Promoted),
        }
    }

    /// The word in the name of a decision.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Multiple => "multiple",
            Self::Best => "best",
            Self::LateBest => "latebest",
            Self::LastFinite => "finite",
            Self::Pinned => "pinned",
            Self::Promoted => "promoted",
            Self::OnlyRam => "onlyram",
            Self::NoUpload => "noupload",
        }
    }

    /// `None` for a reason that only a newer release knows.
    pub(super) fn of(word: &str) -> Option<Self> {
        Self::MARKED
            .into_iter()
            .chain([Self::Multiple, Self::OnlyRam, Self::NoUpload])
            .find(|reason| reason.word() == word)
    }

    /// Goes on after "step 5" in a message.
    pub(crate) fn in_words(self) -> &'static str {
        match self {
            Self::Multiple => "should stay for ever",
            Self::Best | Self::LateBest => "is among the best",
            Self::LastFinite => "is the last one without NaN or infinity",
            Self::Pinned => "is pinned",
            Self::Promoted => "should go to all tiers",
            Self::OnlyRam | Self::NoUpload => "was saved automatically",
        }
    }
}

#[derive(Debug, Default)]
struct KeptState {
    /// The multiples of `keep_every` that retention has seen sealed. It never deletes them.
    multiples: BTreeSet<CheckpointKey>,
    /// The steps of this start that have a hold.
    held: BTreeMap<CheckpointKey, Head>,
    /// When a save first asked for the slot of a kept step.
    asked_at: BTreeMap<u64, Duration>,
    /// Steps that a mark has made due for all tiers, until the ledger has them.
    newly_due: Vec<u64>,
    /// The marks that this rank records with its next save.
    late: Vec<(u64, Reason)>,
}

/// Whether a pin of `key` only keeps it from retention, and leaves its tiers to the schedules. The handler
/// for Orbax pins every step, and asks for this with a tag.
pub(crate) fn pin_follows_schedule(tiers: &[&dyn Tier], key: &CheckpointKey, rank: u32) -> bool {
    follows_schedule(&head_in(tiers, key, rank).meta)
}

/// The same for a step that was saved with `meta`.
pub(crate) fn follows_schedule(meta: &Meta) -> bool {
    meta.tags.iter().any(|tag| tag == "tierkeep.orbax")
}

/// The head of a shard's manifest. It is empty if no tier has the manifest.
pub(crate) fn head_in(tiers: &[&dyn Tier], key: &CheckpointKey, rank: u32) -> Head {
    let read = |tier: &&dyn Tier| find_record(*tier, &key.manifest(Rank(rank))).ok().flatten();
    tiers.iter().find_map(read).map(|bytes| Head::of(&bytes)).unwrap_or_default()
}

/// What one rank needs in order to mark steps, and to apply their marks.
#[derive(Debug, Default)]
pub(crate) struct KeptSteps(Mutex<KeptState>);

impl KeptSteps {
    /// Called with what retention has `found` in a durable tier.
    pub(super) fn note_multiples(&self, found: &[CheckpointListing], holds: &Holds) {
        let is_multiple = |key| holds.get(key).is_some_and(|all| all.contains(&Hold::Multiple));
        let kept = found.iter().filter(|it| it.sealed() && !it.deleted() && is_multiple(&it.key));
        locked(&self.0).multiples.extend(kept.map(|it| it.key.clone()));
    }

    pub(super) fn multiples(&self) -> BTreeSet<CheckpointKey> {
        locked(&self.0).multiples.clone()
    }

    /// Adds a step of the start `record`. Returns the holds of that start's steps, and the steps that are no
    /// longer among the best.
    fn judge(
        &self,
        step: u64,
        head: Head,
        rules: &Rules,
        record: &AttemptRecord,
    ) -> (Holds, Vec<u64>) {
        let held = &mut locked(&self.0).held;
        let known = held.entry(CheckpointKey::new(Step(step), &record.attempt)).or_default();
        known.has_non_finite |= head.has_non_finite;
        notes::add(&mut known.meta, head.meta);
        let attempts = Attempts::of(vec![record.clone()]);
        let holds = holds_if_stored(rules, &attempts, &record.attempt, held);
        let is_best = |key| holds.get(key).is_some_and(|all| all.contains(&Hold::Best));
        // The resumed step has no score here, so it keeps the mark from its own start.
        let is_ranked =
            |head: &Head| rules.best.iter().any(|it| it.score(&head.meta, false).is_some());
        let displaced = held.iter().filter(|(key, head)| is_ranked(head) && !is_best(*key));
        let displaced = displaced.map(|(key, _)| key.step.0).collect();
        held.retain(|key, _| holds.contains_key(key));
        (holds, displaced)
    }

    /// The scores of this start's held steps.
    pub(super) fn scores(&self, best: &KeepBest) -> Vec<(u64, Score)> {
        let score = |head: &Head| best.score(&head.meta, head.has_non_finite);
        let held = &locked(&self.0).held;
        held.iter().filter_map(|(key, head)| Some((key.step.0, score(head)?))).collect()
    }

    pub(super) fn take_newly_due(&self) -> Vec<u64> {
        std::mem::take(&mut locked(&self.0).newly_due)
    }

    /// For how long saves have asked for the slot of `step`. The first call starts the count.
    pub(super) fn asked_for(&self, step: u64, now: Duration) -> Duration {
        let asked_at = &mut locked(&self.0).asked_at;
        let since = *asked_at.entry(step).or_insert(now);
        if asked_at.len() > ASKED_MAX {
            asked_at.pop_first();
        }
        now.saturating_sub(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{catalog::attempt::tests::record, config::best::Mode};

    #[test]
    fn step_counts_among_the_n_best_unless_n_others_have_an_equal_or_better_metric() {
        for (mode, sign) in [(Mode::Min, 1.0), (Mode::Max, -1.0)] {
            let kept = KeptSteps::default();
            let best = KeepBest { count: 2, metric: "m".into(), mode };
            let rules = Rules { best: Some(best), ..Rules::new(1, 1, None) };
            let values = [5.0, f64::NAN, 7.0, 7.0, 8.0, 6.0, f64::NEG_INFINITY, 1.0, 5.5];
            let good = (1..).zip(values).filter(|(step, v)| {
                let mut head = Head::default();
                head.meta.metrics.insert("m".into(), sign * v);
                let (holds, _) = kept.judge(*step, head, &rules, &record(1, None, false));
                holds.last_key_value().unwrap().1.contains(&Hold::Best)
            });
            assert_eq!(good.map(|(step, _)| step).collect::<Vec<_>>(), [1, 3, 6, 8]);
        }
    }
}
