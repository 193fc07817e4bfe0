//! Frees slots for the next save: gathers the facts that `plan::free` needs, and follows its answer.
//!
//! # Invariants
//!
//! - The facts that free a slot are gathered under the same lock of the shards that removes its shard. Every
//!   lane begins its rounds under that lock, so its view and the ledger show the same round.
//! - No directory is read while the list of shards is locked.

use std::sync::MutexGuard;

use super::{
    Persister,
    ledger::Event,
    plan::{
        free::{Age, Answers, Content, LaneView, NotFree, Question, Slot, TIERS, Why},
        slots::{self, SlotUse, Want},
    },
    save::{Level, Save},
    shards::{Completeness, ShardState},
};
use crate::{cluster::decisions::Lane, error::Result, format::paths::CheckpointKey};

impl Persister {
    /// Frees the slot that holds `key` for the next save, if that is allowed. The shard is then removed
    /// here, so nobody can choose it for another tier. `is_memory_short`: no other slot can be had.
    pub(crate) fn release(&self, key: &CheckpointKey, is_memory_short: bool) -> bool {
        match self.check_free(key, is_memory_short) {
            Ok(shards) => {
                self.remove_shard(shards, key);
                true
            }
            Err(why) => {
                if why == Why::LastWithReplicas {
                    self.disk.want_slot_of(key.clone());
                }
                false
            }
        }
    }

    /// The locked shards, if the slot of `key` may be reused.
    fn check_free(
        &self,
        key: &CheckpointKey,
        is_memory_short: bool,
    ) -> Result<MutexGuard<'_, ShardState>, Why> {
        let mut answers = Answers::default();
        loop {
            let shards = self.shards.lock();
            let mut slot = Slot { is_memory_short, ..self.slot(&shards, key) };
            if self.context.config.slots == 1 && slot.age == Age::Newest {
                self.was_read(); // The lanes wait for the end of a restore.
                let is_own = self.context.is_own(key);
                let is_sent = self.peers.iter().any(|it| it.ask_for_only_slot(slot.step, is_own));
                slot.peers = is_sent.then_some(Want::Reading);
            }
            match self.context.ask(|plan| plan.may_free(&slot, &answers)) {
                Ok(()) => return Ok(shards),
                Err(NotFree::Stays(why)) => return Err(why),
                Err(NotFree::Ask(question)) => {
                    // If a directory does not answer, this save waits, but not the callers that ask for this
                    // rank's status.
                    drop(shards);
                    answers.add(question, self.answer(question, key));
                }
            }
        }
    }

    fn slot(&self, shards: &ShardState, key: &CheckpointKey) -> Slot {
        let context = &self.context;
        let step = key.step.0;
        let age = if shards.newest.as_ref() == Some(key) {
            Age::Newest
        } else if step >= shards.newest_step() {
            Age::Newer
        } else {
            Age::Older
        };
        let content = match shards.shards.get(&step).filter(|shard| shard.key == *key) {
            Some(shard) if shard.complete => Content::Complete,
            Some(_) => Content::Incomplete,
            None if context.in_backlog(step).is_some_and(|it| it.key == *key) => Content::Backlog,
            None => Content::Other,
        };
        Slot {
            step,
            age,
            content,
            complete: shards.complete_steps().collect(),
            is_replaced: context.is_being_replaced(key, shards.newest.as_ref()),
            is_last_with_replicas: self.disk.protected_in_slot().as_ref() == Some(key),
            is_memory_short: false,
            is_fenced: self.is_fenced(),
            peers: self.peers.as_ref().map(|peers| peers.want(key)),
            disk: self.disk.view_of(key),
            bucket: self.bucket.as_ref().map_or_else(LaneView::default, |it| it.view_of(key)),
        }
    }

    fn answer(&self, question: Question, key: &CheckpointKey) -> bool {
        let step = key.step.0;
        let decisions = &self.context.decisions;
        let note_skip = |lane, is_skipped: Result<bool>| {
            let is_skipped = is_skipped.unwrap_or(false);
            if let Some(bucket) =
                self.bucket.as_ref().filter(|_| is_skipped && lane == Lane::Bucket)
            {
                bucket.warn_too_slow(step);
            }
            is_skipped
        };
        match question {
            Question::IsStored => self.ensure_stored(key),
            Question::IsComplete => {
                matches!(self.shards.completeness(key), Ok(Completeness::Complete))
            }
            Question::IsChosenForPeers => self.peers.iter().any(|it| it.is_chosen_unseen(key)),
            Question::MayWait => self.context.holds_slot(step),
            Question::MayWaitForRoom => self.disk.may_wait_for_room(),
            Question::ReadsMarks => self.context.read_marks().is_ok(),
            Question::Skips(lane) => note_skip(lane, decisions.skip_step(lane, step)),
            Question::WasSkipped(lane) => note_skip(lane, decisions.was_step_skipped(lane, step)),
            Question::IsLastCopy => {
                self.peers.iter().any(|it| it.may_be_last_copy(key, self.outage().is_none()))
            }
        }
    }

    fn remove_shard(&self, mut shards: MutexGuard<'_, ShardState>, key: &CheckpointKey) {
        let step = key.step.0;
        let is_listed = shards.shards.get(&step).is_some_and(|shard| shard.key == *key);
        let Some(shard) = is_listed.then(|| shards.shards.remove(&step)).flatten() else { return };
        if shards.newest.as_ref() == Some(key) {
            return; // All lanes are done with an only slot.
        }
        let is_open = |save: &Save| self.disk.now() == Some(step) && save.is_pending(Level::Disk);
        if is_open(&shard.save) {
            shards.watched.insert(step, shard.save.clone());
        }
        let newest = shards.newest_step();
        drop(shards);
        self.shards.report_removed(&shard, newest);
    }

    /// Says whether memory has room for a slot that only an upload needs.
    pub(crate) fn set_room(&self, has_room: bool) {
        self.context.apply(Event::Room(has_room));
    }

    /// How many slots this rank needs while the tiers stay at their steps before `step`.
    pub(crate) fn slots_needed(&self, in_slots: &[CheckpointKey], step: u64) -> usize {
        slots::slots_needed(&self.slot_uses(in_slots, step), self.last_saved())
    }

    /// The tier that the save of `step` waits for.
    pub(super) fn slowest_tier(&self, in_slots: &[CheckpointKey], step: u64) -> Option<Level> {
        // An only slot is needed although it has the newest step.
        let newest = if self.context.config.slots == 1 { step } else { self.last_saved() };
        slots::slowest(&self.slot_uses(in_slots, step), newest)
    }

    fn last_saved(&self) -> u64 {
        let shards = self.shards.lock();
        shards.shards.keys().next_back().copied().unwrap_or(shards.newest_step())
    }

    /// What the tiers want of the steps before `end`.
    fn slot_uses(&self, in_slots: &[CheckpointKey], end: u64) -> Vec<SlotUse> {
        let shards = self.shards.lock();
        let mut uses = Vec::new();
        for key in in_slots.iter().filter(|key| key.step.0 < end) {
            let slot = self.slot(&shards, key);
            if slot.content == Content::Incomplete {
                continue; // It waits for other ranks.
            }
            let ledger = self.context.ledger();
            for tier in TIERS {
                let want = ledger.plan().want(tier, &slot, true);
                uses.push(SlotUse { step: slot.step, tier, want });
            }
        }
        uses
    }

    /// For messages: why none of these slots is free.
    pub(crate) fn why_no_slot(&self, in_slots: &[CheckpointKey]) -> String {
        if let Some(why) = self.peers.as_ref().and_then(|peers| peers.why_slot_stays()) {
            return format!("{why}: restart the job");
        }
        let mut keys = in_slots.to_vec();
        keys.sort();
        let mut causes = Vec::new();
        for key in keys {
            let step = key.step;
            causes.push(match self.check_free(&key, false).map(drop) {
                Ok(()) | Err(Why::Newest) => continue,
                Err(Why::Incomplete) => format!("not all ranks have saved {step}"),
                Err(Why::Needed(tier)) => {
                    format!("{step} has to stay for the copies to {}", tier.in_words())
                }
                Err(Why::NotStored) => format!("{step} is not on this node's disk yet"),
                Err(Why::LastWithReplicas) => {
                    self.disk.why_protected_stays().unwrap_or_else(|| {
                        format!("{step} is the last step with replicas, and is not on disk yet")
                    })
                }
                Err(Why::LastCopy) => format!("no other node may have {step} any more"),
            });
        }
        if causes.is_empty() { "all are being filled".into() } else { causes.join("; ") }
    }

    /// Fails the oldest step that other ranks have not completed in RAM, so that its slot can be reused.
    /// True if one was failed.
    pub(crate) fn give_up_straggler(&self) -> Result<bool> {
        self.shards.give_up_straggler(self.disk.now())
    }
}
