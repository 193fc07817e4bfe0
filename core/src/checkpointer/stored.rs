//! Answers whether this job has lost a step that it was asked to keep.
//!
//! The trainer's handle answers, because it outlives agents and attempts. It remembers the kept saves that
//! were not seen to arrive, and looks for these in the durable tiers at the end.
//!
//! # Invariants
//!
//! - If all kept saves have arrived, no tier is read.
//! - A step that retention would delete is not lost: its pin was removed, better steps came, or a rollback
//!   has abandoned it.
//! - Only this handle's saves count, and the steps that were deleted under it (`persist::disk::deleted`).
//!   So a restart does not fail for what an earlier start has lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Checkpointer, Inner, SAVES_KEPT};
use crate::{
    catalog::{
        attempt::AttemptRecord,
        holds::{Metas, read_metas},
        retention::pins,
        survey::survey,
    },
    config::{Config, best::KeepBest, retention::Score},
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Step,
    persist::{
        Capacity,
        kept::{Reason, follows_schedule},
        save::{Level, Save},
    },
    session::RunningAttempt,
    tier::{Tier, TierKind},
    util::notify::locked,
};

/// The error describes so many steps.
const NAMED_MAX: usize = 5;

#[derive(Clone, Debug)]
struct Entry {
    key: CheckpointKey,
    save: Save,
    is_pinned: bool,
}

impl Entry {
    fn has_reached(&self, level: Level) -> bool {
        matches!(self.save.poll(level, false, std::time::Duration::ZERO), Ok(true))
    }

    fn has_reached_any(&self) -> bool {
        self.has_reached(Level::Disk) || self.has_reached(Level::Object)
    }

    fn score(&self, best: &KeepBest) -> Option<Score> {
        let summary = self.save.remembered();
        best.score(&summary.meta, summary.judged.as_ref().is_some_and(|it| it.is_bad))
    }

    /// Why the step is kept, if it was not seen in a tier that keeps it.
    fn missing_reasons(&self, config: &Config, is_best: bool) -> Vec<Reason> {
        let step = self.key.step.0;
        let is_for_disk = config.keep_every.is_some_and(|every| step.is_multiple_of(every))
            && self.save.is_due(Level::Disk);
        let is_for_bucket = config.bucket.as_ref().is_some_and(|bucket| bucket.keeps(step))
            && self.save.is_due(Level::Object);
        let is_multiple = (is_for_disk && !self.has_reached(Level::Disk))
            || (is_for_bucket && !self.has_reached(Level::Object));
        let is_nowhere = !self.has_reached_any();
        let is_saved = self.save.progress().skipped.is_none();
        let reasons = [
            (Reason::Multiple, is_multiple && config.saves()),
            (Reason::Pinned, self.is_pinned && is_nowhere),
            (Reason::Best, is_best && is_nowhere),
        ];
        reasons.into_iter().filter(|(_, holds)| *holds && is_saved).map(|it| it.0).collect()
    }
}

/// The saves that may still turn out to be kept and lost.
#[derive(Debug, Default)]
pub(super) struct KeptSaves {
    entries: BTreeMap<u64, Entry>,
    /// The saves since the entries were pruned.
    added: usize,
    /// A full disk has got its last try.
    has_retried: bool,
    /// The answer, in words.
    lost: Option<String>,
}

impl KeptSaves {
    pub(super) fn add(&mut self, save: &Save, record: &AttemptRecord, config: &Config) {
        let step = save.step();
        self.drop_abandoned(record);
        let key = CheckpointKey::new(Step(step), &record.attempt);
        self.entries.insert(step, Entry { key, save: save.clone(), is_pinned: false });
        self.added += 1;
        if self.added == SAVES_KEPT {
            self.added = 0;
            self.prune(&in_force(config, record));
        }
    }

    /// The caller knows that `step` is not saved.
    pub(super) fn remove(&mut self, step: u64) {
        self.entries.remove(&step);
    }

    pub(super) fn set_pinned(&mut self, step: u64, is_pinned: bool) {
        if let Some(entry) = self.entries.get_mut(&step) {
            entry.is_pinned = is_pinned && !follows_schedule(&entry.save.remembered().meta);
        }
    }

    /// Removes the steps of earlier attempts that come after the one that `record` resumes from.
    fn drop_abandoned(&mut self, record: &AttemptRecord) {
        let resumed = record.parent.map(|parent| parent.step);
        while let Some(last) = self.entries.last_entry()
            && Some(*last.key()) > resumed
            && !last.get().key.attempt.is(&record.attempt)
        {
            last.remove();
        }
    }

    /// The newest saves stay, because they may still get a pin or a metric.
    fn prune(&mut self, config: &Config) {
        let Some(&last_old) = self.entries.keys().nth_back(SAVES_KEPT) else { return };
        let best = self.best(config, BTreeMap::new());
        self.entries.retain(|step, entry| {
            *step > last_old
                || best.contains(&entry.key)
                || !entry.missing_reasons(config, false).is_empty()
        });
    }

    /// The best among these saves and the `stored` steps.
    fn best(
        &self,
        config: &Config,
        mut stored: BTreeMap<CheckpointKey, Score>,
    ) -> BTreeSet<CheckpointKey> {
        let Some(best) = ranking(config) else { return BTreeSet::new() };
        let score = |entry: &Entry| Some((entry.key.clone(), entry.score(&best)?));
        stored.extend(self.entries.values().filter_map(score));
        best.choose(&stored)
    }

    /// The kept saves that were not seen to arrive, oldest first.
    fn missing(
        &self,
        config: &Config,
        stored: BTreeMap<CheckpointKey, Score>,
    ) -> Vec<(Entry, Vec<Reason>)> {
        let best = self.best(config, stored);
        let with_reasons = |entry: &Entry| {
            let reasons = entry.missing_reasons(config, best.contains(&entry.key));
            (!reasons.is_empty()).then(|| (entry.clone(), reasons))
        };
        self.entries.values().filter_map(with_reasons).collect()
    }
}

fn in_force(config: &Config, record: &AttemptRecord) -> Config {
    config.in_force(record.retention.as_ref())
}

/// Only the leader's metric counts.
fn ranking(config: &Config) -> Option<KeepBest> {
    config.disk_rules().best.filter(|_| config.leads())
}

/// What the durable tiers have.
#[derive(Default)]
struct DurableSteps {
    keys: BTreeSet<CheckpointKey>,
    pins: BTreeSet<CheckpointKey>,
    scores: BTreeMap<CheckpointKey, Score>,
    /// A tier did not answer.
    is_partial: bool,
}

impl DurableSteps {
    /// Reads only as many `tiers` as it takes to find all of `wanted`.
    fn read(tiers: &[Arc<dyn Tier>], config: &Config, wanted: &[&CheckpointKey]) -> Self {
        let mut stored = Self::default();
        for tier in tiers.iter().filter(|it| matches!(it.kind(), TierKind::Disk | TierKind::Object))
        {
            if wanted.iter().all(|key| stored.keys.contains(*key)) {
                break;
            }
            if let Err(e) = stored.add(&**tier, config) {
                tracing::debug!("could not look for kept steps: {}", e.chain());
                stored.is_partial = true;
            }
        }
        stored
    }

    fn add(&mut self, tier: &dyn Tier, config: &Config) -> Result<()> {
        let mut found = survey(&[tier])?;
        found.retain(|it| it.sealed() && !it.deleted());
        self.keys.extend(found.iter().map(|it| it.key.clone()));
        self.pins.extend(pins(tier)?);
        let Some(best) = ranking(config) else { return Ok(()) };
        for (it, meta) in read_metas(tier, &found, &mut Metas::new())? {
            let score = meta.and_then(|meta| best.score(&meta, false));
            self.scores.extend(score.map(|score| (it.key.clone(), score)));
        }
        Ok(())
    }

    /// Why `entry` had to be stored, if it is not. Another process may have removed its pin.
    fn lacks(&self, entry: &Entry, reasons: &[Reason]) -> Option<Reason> {
        let may_have =
            self.keys.contains(&entry.key) || (self.is_partial && entry.has_reached_any());
        let is_pinned = self.is_partial || self.pins.contains(&entry.key);
        reasons.iter().copied().find(|reason| !may_have && (*reason != Reason::Pinned || is_pinned))
    }
}

fn in_words(mut parts: Vec<String>, lost: &[(Entry, Reason)], config: &Config) -> String {
    let describe = |(entry, reason): &(Entry, Reason)| {
        let error = [Level::Disk, Level::Object].into_iter().find_map(|level| {
            let is_meant = level == Level::Object || !config.is_bucket_only();
            entry.save.poll(level, false, std::time::Duration::ZERO).err().filter(|_| is_meant)
        });
        let cause = error.map_or(String::new(), |error| format!(" ({})", error.chain()));
        format!("{} {}, but it is not stored{cause}", entry.key.step, reason.in_words())
    };
    let count = parts.len() + lost.len();
    parts.extend(lost.iter().take(NAMED_MAX).map(describe));
    if count > NAMED_MAX {
        parts.truncate(NAMED_MAX);
        parts.push(format!("the same holds for {} later steps", count - NAMED_MAX));
    }
    format!(
        "{}. `tierkeep ls {}` shows the steps that the run has. If a missing step is still in RAM, \
         remove the cause and start the job again, which stores the step",
        parts.join("; "),
        crate::util::text::shell_word(&config.destination),
    )
}

impl Checkpointer {
    /// The disk of a new run that has no other durable tier. `None` for other runs, and if its size is
    /// unknown.
    #[must_use]
    pub fn capacity_for_new_run(&self) -> Option<Capacity> {
        let running = self.inner.owner.running_attempt()?;
        if running.record().parent.is_some() || self.config().bucket.is_some() {
            return None;
        }
        running.measure_disk().ok()?
    }

    /// Whether every step that this handle had to keep is in a durable tier. The answer is that of the last
    /// [`close`](Self::close) or [`finish`](Self::finish) that has returned true.
    ///
    /// # Errors
    /// A pinned step, one of the best, or one that `keep_every` keeps is lost.
    pub fn check_stored(&self) -> Result<()> {
        locked(&self.inner.kept).lost.clone().map_or(Ok(()), |text| Err(Error::unavailable(text)))
    }
}

impl Inner {
    /// Called when no copy is running. Gives a disk that was full one more try, and is true until that ends.
    pub(super) fn is_retrying_disk(&self, running: &dyn RunningAttempt) -> bool {
        let last = locked(&self.saves).values().next_back().cloned();
        let config = in_force(&self.context().config, running.record());
        let begins = {
            let mut kept = locked(&self.kept);
            let is_last_missing = last.as_ref().is_some_and(|save| !save.is_stored());
            if !is_last_missing && kept.missing(&config, BTreeMap::new()).is_empty() {
                return false;
            }
            !std::mem::replace(&mut kept.has_retried, true)
        };
        let Ok((is_writing, sealed)) = running.retry_disk(begins) else { return false };
        // An agent reports nothing more about a save that has failed.
        if let Some(save) = last.filter(|save| Some(save.step()) == sealed) {
            save.reach(Level::Disk, false);
        }
        is_writing
    }

    /// Finds the answer of [`Checkpointer::check_stored`]. A newer start of the job answers for itself.
    pub(super) fn look_for_lost_steps(&self, running: &dyn RunningAttempt) {
        let record = running.record();
        let config = &in_force(&self.context().config, record);
        // The node of such a rank may have no shards to look at.
        let is_blind = !config.saves() && config.agent.is_some();
        if is_blind || self.owner.check_open(false).is_err() {
            return;
        }
        let deleted = running.find_deleted_steps().unwrap_or_default();
        let mut kept = locked(&self.kept);
        kept.drop_abandoned(record);
        let missing = kept.missing(config, BTreeMap::new());
        let wanted = Vec::from_iter(missing.iter().map(|(entry, _)| &entry.key));
        let stored = DurableSteps::read(&self.owner.tiers(), config, &wanted);
        let missing = kept.missing(config, stored.scores.clone()).into_iter();
        let lost = Vec::from_iter(
            missing.filter_map(|(entry, why)| stored.lacks(&entry, &why).map(|why| (entry, why))),
        );
        kept.lost = (deleted.len() + lost.len() > 0).then(|| in_words(deleted, &lost, config));
    }
}
