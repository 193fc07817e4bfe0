//! Keeps steps durable while this node's disk is full, read-only or failing: another node's disk stores this
//! rank's shard, and the step is sealed as usual.
//!
//! # Invariants
//!
//! - Each step tries this node's disk first.
//! - The slot stays until the other node has written the shard.

use super::{DiskLane, space::Room};
use crate::{
    error::{Error, Result},
    format::paths::CheckpointKey,
    persist::{disk_replicas::stand_in::StandIn, ledger::Event, outcome::Outcome, save::Level},
    tier::fallback::is_broken,
    util::{failed_saves::is_full, notify::locked},
};

impl DiskLane {
    /// Writes the shards of `step` that this rank is in charge of, to this node's disk or to another one.
    pub(super) fn write_to_any_disk(&self, step: u64) -> Result<()> {
        let written = self.write_all(step);
        match &written {
            Ok(()) => locked(&self.state).room = Room::Enough,
            Err(e) if is_full(e) => locked(&self.state).room.note_full(),
            Err(_) => {}
        }
        match written {
            Ok(()) => {
                self.context.apply(Event::Written(step));
                *locked(&self.stand_in) = None;
                locked(&self.state).refusal = None;
                Ok(())
            }
            Err(e) if is_broken(&e) => self.write_to_other_disk(step, &e).map_err(|other| {
                tracing::debug!("{}", other.chain());
                self.context.lifecycle.check().err().unwrap_or(e)
            }),
            Err(e) => Err(e),
        }
    }

    pub(super) fn write_to_other_disk(&self, step: u64, refusal: &Error) -> Result<()> {
        *locked(&self.stand_in) = Some(self.stand_in(step, refusal)?);
        locked(&self.state).refusal = Some(refusal.chain());
        self.shards.set_outcome(step, Level::Disk, Outcome::ShardArrived);
        Ok(())
    }

    /// Has another node write this rank's shards of `step`.
    pub(super) fn stand_in(&self, step: u64, refusal: &Error) -> Result<StandIn> {
        let replica = self.replica.as_ref().ok_or_else(|| refusal.shared())?;
        let stand_in =
            replica.stand_in(step, self.shards.get(step).map_or(0, |it| it.payload.len))?;
        let text = format!(
            "step {step} is stored on the disk of {}, at first with no disk replica, because this \
             node's disk needs repair: {}",
            stand_in.node,
            refusal.chain()
        );
        self.failures.report(&self.context.event_log, "disk_failed", Some(step), &text);
        Ok(stand_in)
    }

    /// The error of this node's disk, if another disk has the shard that this rank wrote last.
    pub(in crate::persist) fn refusal(&self) -> Option<String> {
        locked(&self.state).refusal.clone()
    }

    /// Marks `key` as complete on the other disk. False if this node's disk has its shard.
    pub(super) fn mark_on_other_disk(&self, key: &CheckpointKey) -> bool {
        let mut stand_in = locked(&self.stand_in);
        stand_in.as_mut().filter(|it| it.key == *key).map(|it| it.mark_complete()).is_some()
    }
}
