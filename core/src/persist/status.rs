//! What other modules ask of a `Persister`: how far its copies are, and to stop.

use std::collections::BTreeSet;

use super::{Persister, Shard, bucket::ToBucket};
use crate::{
    error::Error,
    format::paths::CheckpointKey,
    ids::AttemptRef,
    persist::{
        Capacity,
        save::{Level, Save},
    },
};

impl Persister {
    /// True while some save can still reach a tier: it is being copied, or may be chosen for a copy.
    pub(crate) fn is_busy(&self) -> bool {
        if self.is_fenced() || self.is_stored_without_lost_node() {
            return false;
        }
        // The leader's agent may have ended before its news of the replicas got here.
        let needs_no_news = self.decisions().topology.misses_news()
            && self.sealed() >= self.shards.lock().shards.keys().next_back().copied();
        let peers = self.peers.as_ref().filter(|peers| !needs_no_news && !peers.lacks_nodes());
        let waits = |shard: &Shard| {
            let for_peers = peers.is_some()
                && shard.save.is_due(Level::Peer)
                && shard.save.is_pending(Level::Peer);
            !shard.complete || for_peers || self.disk.may_be_chosen(shard.key.step.0)
        };
        let shards = self.shards.lock();
        shards.shards.values().any(waits)
            || shards.watched.values().any(Save::is_open)
            || self.carrying().is_some()
            || !self.context.backlog_for_disk().is_empty()
            || self.is_sending()
            || peers.is_some_and(|peers| peers.is_busy())
            || self.disk.has_protected_work() // Last, because the end of another lane's work causes it.
    }

    /// Whether the other nodes have stored this rank's last step in all its tiers. The lanes then wait only
    /// for the lost node.
    pub(crate) fn is_stored_without_lost_node(&self) -> bool {
        let Some(step) = self.shards.lock().shards.keys().next_back().copied() else {
            return false;
        };
        let in_bucket = self.is_rescued_to_bucket(step);
        let is_due = || self.context.ask(|plan| plan.is_due_for_bucket(step));
        (in_bucket || (self.disk.rescued() == Some(step) && !is_due()))
            && self.peers.as_ref().is_some_and(|peers| peers.lost_node().is_some())
    }

    /// This rank's shards will have `bytes`. A warning follows if their replicas do not fit.
    pub(crate) fn expect_shards_of(&self, bytes: u64) {
        self.peers.iter().for_each(|peers| peers.expect_shards_of(bytes));
    }

    /// The RAM that this node must keep free for replicas or parity, if shards have `len` bytes.
    pub(crate) fn promised_bytes(&self, len: u64) -> u64 {
        self.peers.as_ref().map_or(0, |peers| peers.promised_bytes(len))
    }

    /// True until the trainer has read the checkpoint that it resumes from.
    pub(crate) fn is_restoring(&self) -> bool {
        self.context.resuming.is_reading()
    }

    /// The trainer has read the checkpoint that it resumes from, or will not read it.
    pub(crate) fn was_read(&self) {
        if self.context.resuming.end() {
            self.context.notifier.notify();
        }
    }

    /// Stops the threads at their next block, because another owner continues the same start. No step fails
    /// and no waiter is notified.
    pub(crate) fn hand_over(&self) {
        self.context.lifecycle.stop(true);
        self.context.notifier.notify();
    }

    /// Stops the threads at their next block, and fails every save that somebody still waits for. `fenced`:
    /// the error that says who has taken over this rank.
    pub(crate) fn stop(&self, fenced: Option<&Error>) {
        self.context.lifecycle.stop(false);
        self.context.end_saves(self.shards.lock().saves(), fenced);
        self.context.notifier.notify();
    }

    /// Whether the job was asked to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.context.schedule().last.is_some()
    }

    pub(crate) fn is_fenced_by_us(&self) -> bool {
        self.context.lifecycle.is_fenced_by_us()
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.context.lifecycle.is_fenced()
    }

    /// The newest step that this rank knows to be sealed on disk.
    pub(crate) fn sealed(&self) -> Option<u64> {
        self.disk.sealed()
    }

    /// The newest step in RAM, if the agents have sealed it on their disks without the ranks of a lost node.
    pub(crate) fn rescued(&self) -> Option<u64> {
        self.newest().map(|key| key.step.0).filter(|step| self.disk.rescued() == Some(*step))
    }

    /// A node of the job whose agent is gone.
    pub(crate) fn lost_node(&self) -> Option<String> {
        self.peers.as_ref()?.lost_node()
    }

    /// The nodes of the job that gossip does not show. They may only be cut off.
    pub(crate) fn missing_nodes(&self) -> Vec<String> {
        self.peers.iter().flat_map(|peers| peers.missing_nodes()).collect()
    }

    /// The newest step of which all ranks have their replicas on other nodes.
    pub(crate) fn on_peers(&self) -> Option<u64> {
        self.peers.as_ref()?.complete().map(|key| key.step.0)
    }

    /// The newest step that this owner saw sealed in the bucket.
    pub(crate) fn in_bucket(&self) -> Option<u64> {
        self.bucket.as_ref()?.sealed()
    }

    /// The checkpoint of [`in_bucket`](Self::in_bucket).
    pub(crate) fn key_in_bucket(&self) -> Option<CheckpointKey> {
        self.in_bucket().map(|step| self.context.key_of(step))
    }

    /// How many replicas this rank's shard should have, and how many nodes in `alive` hold the shard that
    /// was sent last.
    pub(crate) fn copies(&self, alive: &BTreeSet<String>) -> (usize, usize) {
        self.peers.as_ref().map_or((0, 0), |peers| (peers.replicas(), peers.copies(alive)))
    }

    /// True if the newest step in RAM is sealed on disk or in the bucket; also true if
    /// there is none. False while a slot has this node's only copy of an older step that is still needed.
    pub(crate) fn is_durable(&self) -> bool {
        if !self.context.config.saves() {
            return true;
        }
        let newest = {
            let shards = self.shards.lock();
            if !shards.judged || !self.context.backlog_for_disk().is_empty() {
                return false; // A shard that was found in RAM has not been checked or written yet.
            }
            shards.newest.as_ref().map(|newest| newest.step.0)
        };
        match newest {
            Some(step) if self.disk.protected_in_slot().is_some_and(|key| key.step.0 < step) => {
                false
            }
            Some(step) if self.context.is_bucket_only() => self.in_bucket() == Some(step),
            Some(step) => {
                self.sealed() == Some(step)
                    || self.in_bucket() == Some(step)
                    || (self.context.is_parent(step) && !self.disk.parent_waits())
            }
            None => true,
        }
    }

    /// The kept checkpoints that wait in RAM for their first durable tier.
    pub(crate) fn kept_only_in_ram(&self) -> Vec<CheckpointKey> {
        let in_slots = Vec::from_iter(self.shards.lock().complete_steps());
        let mut steps = self.context.backlog_for_disk();
        steps.extend(self.context.ask(|plan| plan.kept_only_in_ram(&in_slots)));
        steps.into_iter().map(|step| self.context.key_of(step)).collect()
    }

    /// Whether a slow disk delays the uploads. Only the leader knows.
    pub(crate) fn do_uploads_wait_for_disk(&self) -> bool {
        self.context.ask(|plan| plan.do_uploads_wait_for_disk())
    }

    /// True while a step is being copied to disk or may be chosen for it, even if the trainer has ended.
    pub(crate) fn is_carrying(&self) -> bool {
        let shards = self.shards.lock(); // No step is chosen while this is held.
        let may_be_chosen = |step| self.disk.may_be_chosen(step);
        !self.is_fenced()
            && (self.carrying().is_some() || shards.complete_steps().any(may_be_chosen))
    }

    /// The newest step that is being copied to disk, or waits there for its replicas.
    pub(crate) fn carrying(&self) -> Option<u64> {
        self.disk.now().or_else(|| self.disk.unreplicated().pop())
    }

    /// Whether the disk has begun a round that has not ended.
    pub(crate) fn is_in_round(&self) -> bool {
        self.disk.now().is_some()
    }

    /// The checkpoint of `step`, if it is complete and waits for its seal outside this start's slots.
    pub(crate) fn waiting_for_seal(&self, step: u64) -> Option<CheckpointKey> {
        let is_there = self.context.backlog_for_disk().contains(&step)
            || self.context.ask(|plan| plan.is_on_disks_unsealed(step));
        is_there.then(|| self.context.key_of(step))
    }

    /// Gives a full disk one more try, because the job is closing.
    pub(crate) fn retry_before_close(&self) {
        self.disk.retry_before_close();
    }

    /// How much this rank's disk could hold if it were empty.
    pub(crate) fn capacity(&self) -> Option<Capacity> {
        self.disk.capacity()
    }

    /// In words, each kept step that was deleted under the job.
    pub(crate) fn deleted_kept_steps(&self) -> Vec<String> {
        self.disk.deleted_kept_steps()
    }

    /// Why the disk tier does not answer, if it does not.
    pub(crate) fn trouble(&self) -> Option<String> {
        self.disk.trouble().or_else(|| self.disk.refusal())
    }

    /// Whether this node's disk has refused the newest shard, and the bucket lacks it. The node whose disk
    /// has it may hold its replica too, so the slot may be the only copy on a second node.
    pub(crate) fn is_only_on_other_disk(&self) -> bool {
        let newest = self.newest().map(|key| key.step.0);
        self.disk.refusal().is_some() && self.in_bucket() < newest
    }

    /// True while something is uploaded or about to be, or while old checkpoints are deleted in the bucket.
    pub(crate) fn is_sending(&self) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.is_busy())
    }

    /// What the user should know about the run's storage at the end of the job.
    pub(crate) fn closing_advice(&self) -> Option<String> {
        self.bucket.as_ref()?.advice_on_deleted()
    }

    /// How far this rank's uploads to the bucket are. Empty if the run has no bucket.
    pub(crate) fn to_bucket(&self) -> ToBucket {
        self.bucket.as_ref().map(|bucket| bucket.view()).unwrap_or_default()
    }

    /// The start of the job whose checkpoints this `Persister` copies.
    pub(crate) fn attempt(&self) -> AttemptRef {
        self.context.record.attempt
    }

    /// Notes that the saves of these steps failed here and are not tried again, so the other ranks need not
    /// wait.
    pub(crate) fn give_up_steps(&self, failed: &[u64]) {
        self.shards.add_failed(failed);
        self.context.notifier.notify();
    }

    /// The checkpoint of `step`, if all ranks have saved it and this one still has it in RAM.
    pub(crate) fn complete_in_ram(&self, step: u64) -> Option<CheckpointKey> {
        let in_slot = self.shards.get(step).filter(|shard| shard.complete).map(|shard| shard.key);
        in_slot.or_else(|| self.newest().filter(|newest| newest.step.0 == step))
    }

    pub(crate) fn newest(&self) -> Option<CheckpointKey> {
        self.shards.newest()
    }
}
