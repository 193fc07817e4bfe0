//! Which steps other nodes must keep for this rank, and when they may delete an older one.
//!
//! # Invariants
//!
//! - Each holder is told to keep one step, because it has two slots for a rank, and needs one for the next
//!   step: the newest step of which all ranks have their replicas.
//! - An older step is deleted only after all ranks had their receipts for the newer one, and its
//!   holders have confirmed again that they still have it. If one does not, they are asked once more
//!   before the next step is sent. If it has lost its replica, the others keep the older step, and the
//!   next step makes up for the loss.
//! - A rank's former node may have the only copy of a kept step that waits for the disk or the bucket.
//!   Holders keep such a step for as long as the rank's own slot would.
//! - A kept step of this start stays on its holders until a durable tier has it, if they have spare memory.

use std::{collections::BTreeSet, sync::Arc};

use tierkeep_proto::peer::{self as wire, request::Ask};

use super::PeerLane;
use crate::{
    cluster::{
        batch::BatchWait,
        send::{PeerReceipt, TOGETHER_WITHIN},
        wire_key,
    },
    error::Result,
    format::paths::CheckpointKey,
    persist::plan::slots::Want,
    util::notify::locked,
};

impl PeerLane {
    /// Asks the nodes that gave receipts for `key` whether they still hold it. Returns those that do,
    /// and whether all do.
    pub(super) fn confirm_copies(&self, key: &CheckpointKey) -> (BTreeSet<String>, bool) {
        let receipts = locked(&self.state).receipts.clone();
        let rank = self.context.config.rank;
        let topic = format!("confirm {key} in {}", self.context.record.attempt);
        let company = BatchWait { count: Arc::strong_count(&self.node), within: TOGETHER_WITHIN };
        let is_parent = self.context.is_parent(key.step.0);
        let has = |receipt: &&PeerReceipt| {
            let key = Some(wire_key(key));
            let store = receipt.store.clone();
            let asked = self.peers.ask_batched(
                &receipt.node,
                topic.clone(),
                company,
                Ask::Confirm(wire::Confirm { key, rank, store }),
            );
            let result = asked.inspect_err(|e| {
                tracing::info!("{} does not confirm its replica: {}", receipt.node, e.chain());
                locked(&self.state).is_parent_evicted |= is_parent && e.is_not_found();
            });
            result.is_ok()
        };
        let good: BTreeSet<String> = receipts.iter().filter(has).map(|r| r.node.clone()).collect();
        let all = good.len() == receipts.len();
        (good, all)
    }

    /// Asks the holders of the newest step once more. If all confirm, the older step that
    /// was kept is released.
    pub(super) fn confirm_older(&self) {
        let (complete, is_unsure) = {
            let copies = locked(&self.state);
            (self.complete(), copies.unsure.is_some())
        };
        let Some(key) = complete.filter(|_| is_unsure) else { return };
        let (good, all) = self.confirm_copies(&key);
        let mut state = locked(&self.state);
        match &mut state.unsure {
            unsure @ Some(_) if all => *unsure = None,
            Some((_, confirmed)) => *confirmed = good,
            None => {}
        }
        drop(state);
        if all {
            self.release_older(&key);
        }
    }

    /// Tells nodes that hold only steps older than `key` to free them, because `key` is
    /// safe on other nodes.
    pub(super) fn release_older(&self, key: &CheckpointKey) {
        if !self.kept_steps(key.step.0).is_empty() {
            return; // The next step releases them.
        }
        // The resumed step may be a kept one, and its adopted shards are in no slot.
        if !self.backlog_in_ram().into_iter().any(|step| self.context.is_parent(step)) {
            self.release_adopted(key);
        }
        let before: Vec<String> = {
            let copies = locked(&self.state);
            // This node holds the shard in its own slots, not as a replica.
            let now = copies.receipts.iter().map(|receipt| receipt.node.clone());
            let now: BTreeSet<String> = now.chain([self.peers.network.me()]).collect();
            copies.holders.difference(&now).cloned().collect()
        };
        let members = self.peers.members();
        for node in before.into_iter().filter(|node| members.alive.contains(node)) {
            let answer = self.release_on(&node, self.context.config.rank, key);
            // A node frees nothing if it does not answer, or has the resumed step from an earlier start.
            // It is asked again after the next step.
            if answer.is_ok() && self.context.is_own(key) {
                locked(&self.state).holders.remove(&node);
            }
        }
    }

    /// Asks `node` to free its replicas of `rank` that are older than `key`.
    pub(super) fn release_on(&self, node: &str, rank: u32, key: &CheckpointKey) -> Result<()> {
        let attempt = self.context.record.attempt.number;
        let ask = Ask::Release(wire::Release { rank, keep: vec![wire_key(key)], attempt });
        self.peers.ask_batched(node, "release".into(), BatchWait::NONE, ask).map(drop)
    }

    /// The steps of the backlog that have yet to be copied from RAM.
    fn backlog_in_ram(&self) -> Vec<u64> {
        let context = &self.context;
        if !context.is_bucket_only() {
            return context.backlog_for_disk();
        }
        let steps = context.owed_to_bucket().into_iter().map(|key| key.step.0);
        steps
            .filter(|step| context.is_earlier(*step) && context.in_backlog(*step).is_some())
            .collect()
    }

    /// The steps of the backlog that must not make room for the replicas of `step`.
    fn kept_steps(&self, step: u64) -> Vec<CheckpointKey> {
        let context = &self.context;
        let stays = |kept: &u64| {
            !context.is_parent(*kept) && (context.is_parent(step) || context.holds_slot(*kept))
        };
        self.backlog_in_ram().into_iter().filter(stays).map(|kept| context.key_of(kept)).collect()
    }

    /// The kept steps of this start that no durable tier has yet, oldest first.
    pub(super) fn kept_until_stored(&self) -> Vec<CheckpointKey> {
        let in_slots = Vec::from_iter(self.shards.lock().complete_steps());
        let steps = self.context.ask(|plan| plan.kept_only_in_ram(&in_slots));
        steps.into_iter().map(|step| self.context.key_of(step)).collect()
    }

    /// The step that holders must keep: the newest one of which all ranks have their replicas. If this start
    /// has none yet, the checkpoint that it resumed from, or the one before, if only that had all replicas.
    fn needed(&self) -> Option<CheckpointKey> {
        let parent = || self.context.record.parent.map(|parent| parent.key());
        self.complete().or_else(|| self.fallback.clone()).or_else(parent)
    }

    /// The same, if other nodes do hold something of it.
    pub(in crate::persist) fn protected_step(&self) -> Option<CheckpointKey> {
        let state = locked(&self.state);
        let me = self.peers.network.me();
        let is_held = self.complete().is_some()
            || self.fallback.is_some()
            || self.context.config.redundancy != Default::default()
            || state.holders.iter().any(|node| *node != me);
        self.needed().filter(|_| is_held && self.replicas > 0 && self.context.config.saves())
    }

    /// True while there are too few nodes for replicas, and after a step's replicas have failed.
    pub(in crate::persist) fn has_trouble(&self) -> bool {
        locked(&self.state).trouble
    }

    /// True if this rank has saved a newer step, or wants to, while there are too few nodes for its replicas.
    /// That step need not be complete: ranks that have their replicas may wait for the slot of this one.
    pub(super) fn is_superseded(&self, key: &CheckpointKey) -> bool {
        let is_wanted = locked(&self.state).wanted == Some(key.step.0);
        self.has_trouble()
            && (is_wanted || self.shards.lock().shards.keys().any(|step| *step > key.step.0))
    }

    /// Notes that a save wants the only slot, which holds `step`. True while this lane needs it.
    pub(in crate::persist) fn ask_for_only_slot(&self, step: u64, will_be_chosen: bool) -> bool {
        let mut state = locked(&self.state);
        state.wanted = Some(step);
        state.now.as_ref().is_some_and(|now| now.step == step)
            || (will_be_chosen && self.replicas > 0 && self.chosen() < Some(step))
    }

    /// True while a step is being sent and has time left.
    pub(in crate::persist) fn may_complete(&self) -> bool {
        let state = locked(&self.state);
        state.now.as_ref().is_some_and(|now| now.deadline.left(&*self.context.clock).is_some())
    }

    /// The same as [`needed`](Self::needed) for one node. If a holder of the newest step has not confirmed
    /// it, this also names the step before, except for nodes that have confirmed the newest one.
    pub(super) fn needed_by(&self, node: &str) -> Vec<CheckpointKey> {
        let kept = self.now().map(|step| self.kept_steps(step)).unwrap_or_default();
        let state = locked(&self.state);
        let mut needed: Vec<CheckpointKey> = self.needed().into_iter().chain(kept).collect();
        if let Some((older, confirmed)) = &state.unsure
            && !confirmed.contains(node)
        {
            needed.push(older.clone());
        }
        needed
    }

    /// The newest step of which all ranks have their replicas, or else the one that this start resumed from.
    pub(super) fn protected(&self) -> Option<CheckpointKey> {
        self.complete().or_else(|| self.context.record.parent.map(|parent| parent.key()))
    }

    /// Whether the leader has chosen `key`, and this lane's thread has yet to read that.
    pub(in crate::persist) fn is_chosen_unseen(&self, key: &CheckpointKey) -> bool {
        let step = key.step.0;
        let may_come = self.replicas > 0 && !self.has_trouble() && self.chosen() < Some(step);
        may_come
            && self.context.is_own(key)
            && self.context.decisions.copied().is_ok_and(|it| it == Some(step))
    }

    /// What this lane wants of the slot of `key`. One step is protected. Before the first step of
    /// this start has its replicas, that is the checkpoint that it resumed from. While that is being sent,
    /// the one before stays too, if only that had all replicas.
    pub(in crate::persist) fn want(&self, key: &CheckpointKey) -> Want {
        let state = locked(&self.state);
        let is_sent = state.now.as_ref().is_some_and(|now| self.context.key_of(now.step) == *key);
        let keeps = self.replicas > 0 && (!state.trouble || self.lost_node().is_some());
        let sends_parent = state.now.as_ref().is_some_and(|now| self.context.is_parent(now.step));
        let is_fallback = sends_parent && self.fallback.as_ref() == Some(key);
        if is_sent {
            Want::Reading
        } else if keeps && (is_fallback || self.protected().as_ref() == Some(key)) {
            Want::Protected
        } else {
            Want::Nothing
        }
    }
}
