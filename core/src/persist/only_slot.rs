//! With `slots = 1`: stores the newest complete step, so that `plan::free` can give up its slot.
//!
//! # Invariants
//!
//! - A shard of that step is overwritten only after this node's disk has a good copy, or the bucket has it.
//!   Each rank ensures that for itself. So the step stays complete whichever ranks are killed in the middle
//!   of the next save, and the shard never has fewer copies than with two slots.
//! - The slot also stays until the step is sealed or has failed on disk, and has its replicas or has failed
//!   to get them. So no lane reads a slot that is being filled, and none skips a step.
//! - If the disk refuses the shard, the save fails. Each save tries the disk once.
//! - A step that this start saves again counts until the new one is complete, so it goes to disk first too.
//!   Steps that a rollback or a fresh start has abandoned do not.
//! - Nothing here has to outlive an agent: the next one reads the seal, or looks at the disk again.
//! - Holders follow the same rule for their replicas (`persist::peers::older_replica`).

use super::{Persister, context::PersistContext};
use crate::{
    catalog::copies::has_good_copy,
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    util::{file_server::call, notify::locked},
};

/// The write of a shard that the disk lane has not brought to this node's disk.
#[derive(Debug, Default)]
pub(super) enum OwnWrite {
    #[default]
    None,
    Wanted(CheckpointKey),
    Done(CheckpointKey),
    Failed(String),
}

impl PersistContext {
    /// Whether this start has one slot, and replaces `key` with its first checkpoint.
    pub(super) fn replaces_in_only_slot(&self, key: &CheckpointKey) -> bool {
        let is_later = self.record.parent.is_none_or(|parent| parent.step < key.step.0);
        self.config.slots == 1 && self.record.replaces && is_later && !self.is_own(key)
    }

    /// Whether a restart would still resume from `key`, which this start replaces in its only slot.
    pub(super) fn is_being_replaced(
        &self,
        key: &CheckpointKey,
        newest: Option<&CheckpointKey>,
    ) -> bool {
        self.replaces_in_only_slot(key) && !newest.is_some_and(|newest| self.is_own(newest))
    }
}

impl Persister {
    pub(crate) fn is_being_replaced(&self, key: &CheckpointKey) -> bool {
        self.context.is_being_replaced(key, self.newest().as_ref())
    }

    /// Whether the disk or the bucket has this rank's shard. If not, has it written in the background.
    pub(super) fn ensure_stored(&self, key: &CheckpointKey) -> bool {
        let step = Some(key.step.0);
        let rank = Rank(self.context.config.rank);
        let is_sealed = self.context.is_own(key) && self.sealed() == step;
        let is_on_disk = || {
            let disk = self.context.disk.clone();
            let key = key.clone();
            call(&self.context.config.real(), move |_| has_good_copy(&*disk, &key, rank))
                .unwrap_or(false)
        };
        if self.in_bucket() == step || (is_sealed && is_on_disk()) {
            return true;
        }
        match &*locked(&self.own_write) {
            OwnWrite::Done(done) if done == key => return true,
            OwnWrite::Wanted(_) | OwnWrite::Failed(_) => return false,
            OwnWrite::Done(_) | OwnWrite::None => {}
        }
        if is_on_disk() {
            return true;
        }
        self.was_read();
        *locked(&self.own_write) = OwnWrite::Wanted(key.clone());
        self.context.notifier.notify();
        false
    }

    /// Writes the shard that a save waits for, if there is one.
    pub(super) fn write_only_slot(&self) -> bool {
        let key = match &*locked(&self.own_write) {
            OwnWrite::Wanted(key) => key.clone(),
            _ => return false,
        };
        let outcome = match self.disk.write_protected(&key) {
            Ok(()) => OwnWrite::Done(key),
            // A damaged shard is of no use, and would block all later saves.
            Err(e) if e.kind() == ErrorKind::Corrupt => OwnWrite::Done(key),
            Err(e) => OwnWrite::Failed(refusal(&key, &e.chain())),
        };
        *locked(&self.own_write) = outcome;
        self.context.notifier.notify();
        true
    }

    /// Fails if the disk has refused the shard in the only slot since the last call.
    pub(crate) fn take_slot_failure(&self) -> Result<()> {
        let mut write = locked(&self.own_write);
        let OwnWrite::Failed(why) = &*write else { return Ok(()) };
        let error = Error::unavailable(why.clone());
        *write = OwnWrite::None;
        Err(error)
    }

    /// The last step with replicas, which a start must not trim away with its surplus slots.
    pub(crate) fn protected_in_surplus(&self) -> Option<CheckpointKey> {
        self.disk.protected_in_slot()
    }
}

pub(crate) fn refusal(key: &CheckpointKey, why: &str) -> String {
    format!(
        "the only slot holds {}, which could not be written to disk ({why}): repair the disk, or use 2 slots",
        key.step
    )
}
