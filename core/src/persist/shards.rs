//! This rank's shards in RAM: which ones there are, and which of their steps are complete.
//!
//! Owns the list of shards and the newest complete checkpoint. Does not own the memory of slots
//! (`tier::memory::slots`), whether a slot may be reused (`persist::plan::free`) or copies on other tiers
//! (the lanes).
//!
//! # Invariants
//!
//! - [`ShardState`] is locked before the state of a lane, never while one is locked.
//! - The lanes for the disk and for other nodes choose a step while they hold both locks. So no slot is
//!   reused between the choice and the copy.

pub(crate) mod absent;
mod completeness;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicBool},
};

pub(super) use self::completeness::Completeness;
use super::{
    context::{FencedBy, PersistContext},
    ledger::{Event, Source},
    outcome::Outcome,
    save::{Level, Save},
};
use crate::{
    cluster::decisions::StepOutcome,
    error::{Error, Result},
    format::{
        manifest::Identity,
        paths::{CheckpointKey, ranks},
    },
    tier::memory::slot::SlotPayload,
    util::notify::locked,
};

/// How many failed steps are kept, newest first, to be recorded for the other ranks.
const FAILED_KEPT: usize = 256;

/// One shard that this rank has in RAM.
#[derive(Clone, Debug)]
pub(crate) struct Shard {
    pub(crate) key: CheckpointKey,
    pub(crate) identity: Identity,
    pub(crate) payload: SlotPayload,
    pub(crate) manifest: Arc<Vec<u8>>,
    pub(crate) save: Save,
    /// The shard's manifest is in RAM.
    pub(crate) published: bool,
    /// All ranks have their shards of the step in RAM.
    pub(crate) complete: bool,
    /// This rank has reported that the shard is in RAM. Used only if the ranks may run on several nodes.
    pub(crate) reported: bool,
    /// The digest of the rank's replicated tensors, for that report. Empty if it has none.
    pub(crate) digest: String,
    /// Checksums of the chunks, if another process copied the state into the slot. The bytes are checked
    /// against them on their way to disk.
    pub(crate) chunks: Option<Vec<u32>>,
}

#[derive(Debug, Default)]
pub(super) struct ShardState {
    pub(super) shards: BTreeMap<u64, Shard>,
    /// On a rank that does not save: the steps for which the trainer called `save`, and whose checkpoints
    /// it follows. On another rank: a step that has left its slot, and waits for its seal on disk.
    pub(super) watched: BTreeMap<u64, Save>,
    /// The newest checkpoint that is complete in RAM, of this start or the one that it resumed from.
    pub(super) newest: Option<CheckpointKey>,
    /// Every shard that was found in a slot at the beginning was checked once, so `newest` can be relied
    /// on.
    pub(super) judged: bool,
    /// A shard was added since the last check for a newer start of the job.
    pub(super) unchecked: bool,
    /// Steps whose saves failed on this rank and are not tried again, so the other ranks need not wait for
    /// them. `true`: the failure is recorded, and the other ranks can read it.
    pub(super) failed: BTreeMap<u64, bool>,
}

impl ShardState {
    /// Every save that a caller may be waiting for.
    pub(super) fn saves(&self) -> impl Iterator<Item = &Save> {
        self.shards.values().map(|shard| &shard.save).chain(self.watched.values())
    }

    /// The save of `step`, for the disk lane to give it its outcome.
    pub(super) fn take_for_disk(&mut self, step: u64) -> Option<Save> {
        self.watched.remove(&step).or_else(|| Some(self.shards.get(&step)?.save.clone()))
    }

    /// The steps that are complete in RAM and still in a slot.
    pub(super) fn complete_steps(&self) -> impl Iterator<Item = u64> {
        self.shards.values().filter(|shard| shard.complete).map(|shard| shard.key.step.0)
    }

    /// The newest complete step, or 0.
    pub(super) fn newest_step(&self) -> u64 {
        self.newest.as_ref().map_or(0, |newest| newest.step.0)
    }
}

/// This rank's shards in RAM.
pub(super) struct RamShards {
    context: Arc<PersistContext>,
    state: Mutex<ShardState>,
    /// The newest step that a slot held at the beginning.
    newest_found: Option<u64>,
    absent: absent::Absent,
    /// This node's RAM has had the shards of all saving ranks for some step.
    has_seen_all: AtomicBool,
}

impl RamShards {
    /// `found`: the shards that slots held at the beginning.
    pub(super) fn new(context: Arc<PersistContext>, found: Vec<Shard>) -> Self {
        let newest_found = found.iter().map(|shard| shard.key.step.0).max();
        let state = ShardState {
            newest: context.record.parent.map(|parent| parent.key()),
            shards: found.into_iter().map(|shard| (shard.key.step.0, shard)).collect(),
            unchecked: true,
            ..ShardState::default()
        };
        let (absent, has_seen_all) = Default::default();
        Self { context, state: Mutex::new(state), newest_found, absent, has_seen_all }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ShardState> {
        locked(&self.state)
    }

    pub(super) fn get(&self, step: u64) -> Option<Shard> {
        self.lock().shards.get(&step).cloned()
    }

    pub(super) fn newest(&self) -> Option<CheckpointKey> {
        self.lock().newest.clone()
    }

    /// Names the ranks that `step` waits for, in errors about a wait that ran out.
    pub(super) fn set_waiting_for(&self, step: u64, missing: &[u32]) {
        if let Some(shard) = self.lock().shards.get(&step) {
            shard.save.set_waiting_for(ranks(missing));
        }
    }

    /// Reports an outcome to the save of `step`, if a slot still has its shard.
    pub(super) fn set_outcome(&self, step: u64, level: Level, outcome: Outcome<'_>) {
        if let Some(shard) = self.get(step) {
            self.context.set_outcome(&shard.save, level, outcome);
        }
    }

    /// Notes that all ranks have their shards of `step` in RAM.
    pub(super) fn set_complete(&self, state: &mut ShardState, step: u64) {
        let Some(shard) = state.shards.get_mut(&step) else { return };
        shard.complete = true;
        self.context.set_outcome(&shard.save, Level::Ram, Outcome::Reached);
        let key = shard.key.clone();
        self.set_newest(state, key);
        // Before the shards are unlocked: a close in between would find nothing left to wait for.
        if self.context.is_bucket_only() {
            self.context.note_readable(step, Source::Usual);
        }
        self.context.apply(Event::InRam(state.newest_step()));
    }

    /// Notes that `key` is complete in RAM.
    pub(super) fn set_newest(&self, state: &mut ShardState, key: CheckpointKey) {
        if state.newest.as_ref().is_none_or(|n| *n < key || !self.context.is_own(n)) {
            state.newest = Some(key);
        }
    }

    /// Reports this rank's shards in RAM, because ranks on other nodes cannot see them.
    pub(super) fn report_shards(&self) -> Result<()> {
        let decisions = &self.context.decisions;
        let is_spread = decisions.is_spread();
        if !is_spread && self.sees_all_shards() {
            return Ok(());
        }
        decisions.progress.resend_reports()?;
        let config = &self.context.config;
        let steps = {
            let state = self.lock();
            let own = state.shards.values().filter(|s| s.published && self.context.is_own(&s.key));
            let is_new = |s: &Shard| !s.reported && (is_spread || !s.complete);
            if !own.clone().any(is_new) {
                return Ok(());
            }
            // Messages to the leader may overtake each other, so each repeats the steps that are still open.
            let open = own.filter(|s| is_new(s) || (is_spread && !s.complete));
            let has_digest = |digest: &String| !digest.is_empty() || !config.replicated.is_empty();
            Vec::from_iter(open.map(|s| (s.key.step.0, Some(s.digest.clone()).filter(has_digest))))
        };
        decisions.progress.report_in_ram(config.rank, &steps)?;
        for (step, _) in steps {
            self.lock().shards.entry(step).and_modify(|shard| shard.reported = true);
        }
        Ok(())
    }

    /// Notes that the saves of `steps` failed here and are not tried again.
    pub(super) fn add_failed(&self, steps: &[u64]) {
        let mut state = self.lock();
        steps.iter().for_each(|step| {
            state.failed.entry(*step).or_default();
        });
        while state.failed.len() > FAILED_KEPT {
            state.failed.pop_first();
        }
    }

    /// Records those steps for the other ranks. The main thread does this, so that closing a checkpointer
    /// never waits for a directory that does not answer.
    pub(super) fn record_failed(&self) {
        let unrecorded: Vec<u64> = {
            let state = self.lock();
            state.failed.iter().filter(|(_, known)| !**known).map(|(step, _)| *step).collect()
        };
        for step in unrecorded {
            let why = format!("the save failed on rank {}", self.context.config.rank);
            if let Err(e) = self.context.decisions.in_ram(step, StepOutcome::GivenUp(why.into())) {
                tracing::warn!("could not record that step {step} failed: {}", e.chain());
                return; // The next turn tries again.
            }
            self.lock().failed.entry(step).and_modify(|known| *known = true);
        }
    }

    /// Tells the waiters of a shard whose slot was reused which levels it will not reach any more.
    pub(super) fn report_removed(&self, shard: &Shard, newer: u64) {
        if !shard.complete {
            let set = |outcome| _ = self.context.set_outcome(&shard.save, Level::Ram, outcome);
            let fail = |why| self.fail_save(shard, format!("{why}, and step {newer} is complete"));
            match self.completeness(&shard.key) {
                Ok(Completeness::Complete) => set(Outcome::Reached),
                Ok(Completeness::GivenUp(why)) => fail(why),
                // A slot can outlive the record of its step, which the previous agent has reported.
                Ok(Completeness::Missing(_)) if Some(shard.key.step.0) <= self.newest_found => {
                    set(Outcome::Forgotten)
                }
                Ok(Completeness::Missing(missing)) => {
                    fail(format!("{} did not save the step", self.name_ranks(&missing)))
                }
                Err(e) => fail(format!("the other ranks' reports are unknown ({})", e.chain())),
            }
        }
        if !self.lock().watched.contains_key(&shard.key.step.0) {
            self.context.set_outcome(&shard.save, Level::Disk, Outcome::Passed(newer));
        }
        self.context.set_outcome(&shard.save, Level::Peer, Outcome::Passed(newer));
    }

    /// Fails the oldest step that other ranks have not completed in RAM, except for `on_disk`, which is
    /// being copied to disk. Then its slot can be reused. True if one was failed.
    pub(super) fn give_up_straggler(&self, on_disk: Option<u64>) -> Result<bool> {
        let found = {
            let state = self.lock();
            let open = |s: &&Shard| s.published && !s.complete && on_disk != Some(s.key.step.0);
            state.shards.values().find(open).cloned()
        };
        let Some(shard) = found else { return Ok(false) };
        let Completeness::Missing(missing) = self.completeness(&shard.key)? else {
            return Ok(false);
        };
        let has_any = self.newest().is_some();
        let way_out = if has_any { "" } else { ": call save on every rank, also with `ranks=[0]`" };
        let why = format!("{} did not save the step in time{way_out}", self.name_ranks(&missing));
        let failed = StepOutcome::GivenUp(why.as_str().into());
        if self.context.decisions.in_ram(shard.key.step.0, failed.clone())? != failed {
            return Ok(false); // Another rank recorded something else. The next turn reads it.
        }
        self.fail_incomplete(&shard, why);
        Ok(true)
    }

    /// Removes a shard whose step will not be complete, and fails its save.
    pub(super) fn fail_incomplete(&self, shard: &Shard, why: String) {
        // Use the shard as it is now: a trainer that has reconnected may wait for it with another `Save`.
        let removed = self.lock().shards.remove(&shard.key.step.0);
        self.fail_save(removed.as_ref().unwrap_or(shard), why);
        self.context.notifier.notify();
    }

    fn fail_save(&self, shard: &Shard, why: String) {
        let error = Error::Skipped { step: shard.key.step, why: why.clone() };
        self.context.event_log.error("incomplete", Some(shard.key.step.0), error.to_string());
        self.context.set_outcome(&shard.save, Level::Ram, Outcome::Failed(why));
    }

    /// Ends this start's work, because a newer start has begun. Returns the error that its saves get.
    pub(super) fn fence(&self, why: String, by: FencedBy) -> Error {
        let error = Error::Fenced { why };
        if self.context.lifecycle.fenced_by.set(by).is_ok() && by == FencedBy::OtherJob {
            self.context.event_log.error("fenced", None, error.to_string());
        }
        self.context.end_saves(self.lock().saves(), Some(&error));
        error
    }

    /// The ranks to name in a message. `missing` is empty if a shard exists but could not be compared with
    /// the others. With agents, only the leader knows which of several ranks are missing.
    fn name_ranks(&self, missing: &[u32]) -> String {
        let is_guess = self.context.decisions.is_spread() && !self.context.config.leads();
        if missing.is_empty() || (is_guess && missing.len() > 1) {
            "another rank".into()
        } else {
            ranks(missing)
        }
    }
}
