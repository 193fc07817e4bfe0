//! Keeps the protected step whole while the replicas of newer steps fail.
//!
//! The protected step is the newest one of which all ranks have their replicas or parity. It survives the
//! loss of a node only as long as each other node also has its own shards of it. A newer step on node-local
//! disks does not replace it. So before its slot is reused, a rank writes its shard to its node's disk.
//!
//! # Invariants
//!
//! - The slot of the protected step is neither reused nor freed before a disk has the shard, or the bucket
//!   has that step or a newer one. That is this node's disk, unless it refuses (`stand_in`).
//! - Retention spares that step, and the one that is being sent, until a newer one is protected.
//! - Each rank acts on its own, and nothing is sealed: the other ranks' shards are not needed for this.

use std::{collections::BTreeSet, time::Duration};

use super::DiskLane;
use crate::{
    catalog::{
        commit::TierListing,
        holds::{Hold, Holds},
        survey::CheckpointListing,
    },
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    restore::copy::needs_spill,
    tier::fallback::is_broken,
    util::notify::locked,
};

/// Pause before the shard is written again, after that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct ProtectedCopy {
    /// A protected step that does not need its slot any more.
    stored: Option<CheckpointKey>,
    /// A protected step whose slot somebody wants.
    wanted: Option<CheckpointKey>,
    /// Why the last write failed, and when to try again.
    failure: Option<(String, Duration)>,
    /// Checkpoints that retention would have deleted.
    spared: Vec<CheckpointKey>,
}

impl DiskLane {
    /// The protected step, if this node may have its shard only in a slot.
    pub(in crate::persist) fn protected_in_slot(&self) -> Option<CheckpointKey> {
        let key = self.peers.as_ref()?.protected_step()?;
        let in_bucket = self.context.ledger().bucket.sealed;
        let is_stored = locked(&self.state).protected.stored.as_ref() == Some(&key);
        (!is_stored && in_bucket < Some(key.step.0)).then_some(key)
    }

    /// Asks for the slot of the protected step `key`. Its shard is written in the background.
    pub(in crate::persist) fn want_slot_of(&self, key: CheckpointKey) {
        if locked(&self.state).protected.wanted.replace(key.clone()) != Some(key) {
            self.context.notifier.notify();
        }
    }

    /// For messages: why the slot of the protected step cannot be reused, if the reason may last.
    pub(in crate::persist) fn why_protected_stays(&self) -> Option<String> {
        let step = self.protected_in_slot()?.step;
        let why = match &locked(&self.state).protected.failure {
            Some((why, _)) => format!("it cannot be written to disk: {why}"),
            None if self.context.is_bucket_only() => "the bucket has no newer step yet".into(),
            None => return None,
        };
        Some(format!("{step} is the last step with replicas on other nodes, and {why}"))
    }

    /// True while the disk refuses the shard of the protected step.
    pub(in crate::persist) fn retries_protected(&self) -> bool {
        self.protected_in_slot().is_some() && locked(&self.state).protected.failure.is_some()
    }

    /// The protected step, if its shard is to be written now.
    fn protected_to_write(&self) -> Option<CheckpointKey> {
        let peers = self.peers.as_ref()?;
        let key = self.protected_in_slot()?;
        let (is_wanted, not_before) = {
            let copy = &locked(&self.state).protected;
            (copy.wanted.as_ref() == Some(&key), copy.failure.as_ref().map(|(_, time)| *time))
        };
        let is_due = peers.has_trouble() || (is_wanted && !peers.may_complete());
        let may_try = not_before <= Some(self.context.clock.monotonic());
        (is_due && may_try && !self.context.is_bucket_only()).then_some(key)
    }

    /// The checkpoints that are protected, or may be so at any moment.
    pub(super) fn to_spare(&self) -> Vec<CheckpointKey> {
        let Some(peers) = &self.peers else { return Vec::new() };
        let sent = peers.now().map(|step| self.context.key_of(step));
        sent.into_iter().chain(peers.protected_step()).collect()
    }

    /// Notes the checkpoints that stay only for another lane, so that they go when it is done with them.
    pub(super) fn note_spared(&self, found: &[CheckpointListing], holds: &Holds) {
        let of_lanes = BTreeSet::from([Hold::Protected, Hold::Owed]);
        let is_spared =
            |key: &&CheckpointKey| holds.get(key).is_some_and(|it| it.is_subset(&of_lanes));
        let spared = found.iter().map(|it| &it.key).filter(is_spared);
        locked(&self.state).protected.spared = spared.cloned().collect();
    }

    /// Those of them that no lane needs any more.
    fn released(&self) -> BTreeSet<CheckpointKey> {
        let mut keys = BTreeSet::from_iter(locked(&self.state).protected.spared.clone());
        if !keys.is_empty() {
            for key in self.context.owed_to_bucket().into_iter().chain(self.to_spare()) {
                keys.remove(&key);
            }
        }
        keys
    }

    pub(super) fn has_spared_too_much(&self) -> bool {
        !self.released().is_empty()
    }

    /// True if [`keep_protected`](Self::keep_protected) has work to do.
    pub(in crate::persist) fn has_protected_work(&self) -> bool {
        self.protected_to_write().is_some() || self.has_spared_too_much()
    }

    /// Writes this rank's shard of the protected step if that is due, and deletes the steps that were
    /// protected before. A failure here fails no other step.
    pub(in crate::persist) fn keep_protected(&self) -> bool {
        let released = self.released();
        if !released.is_empty() {
            self.retain();
            // If that has failed, the next seal tries again.
            locked(&self.state).protected.spared.retain(|key| !released.contains(key));
            self.context.notifier.notify();
        }
        let Some(key) = self.protected_to_write() else { return false };
        let refusal = self.write_protected(&key).err();
        let failure = refusal.filter(|e| !is_broken(e) || self.stand_in(key.step.0, e).is_err());
        let failure = failure.map(|e| e.chain());
        let not_before = self.context.clock.monotonic() + RETRY_PAUSE;
        let had_failed = {
            let copy = &mut locked(&self.state).protected;
            copy.stored = failure.is_none().then(|| key.clone());
            std::mem::replace(&mut copy.failure, failure.map(|why| (why, not_before))).is_some()
        };
        let is_news = !had_failed && !self.context.lifecycle.is_stopped();
        if let Some(why) = self.why_protected_stays().filter(|_| is_news) {
            let text = format!("saves may have to wait for a free RAM buffer, because {why}");
            self.context.event_log.error("disk_failed", Some(key.step.0), text);
        }
        self.context.notifier.notify();
        true
    }

    pub(in crate::persist) fn write_protected(&self, key: &CheckpointKey) -> Result<()> {
        let rank = Rank(self.context.config.rank);
        let ram = &*self.context.ram;
        let is_in_slot = TierListing::of(ram, key)?.has(rank);
        if is_in_slot && needs_spill(ram, &*self.context.disk, key, rank)? {
            self.context.copy_to_disk(key, rank)?;
        }
        Ok(())
    }
}
