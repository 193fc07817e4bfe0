//! Uploads the step that has survived after a node of the job was lost. The lane cannot do that any more,
//! because it needs the leader and a report of every rank.
//!
//! # Invariants
//!
//! - No decision is recorded, so the lane continues as before if the node returns.
//! - The other ranks share the lost ones' shards, and the lowest of them seals.

use std::time::Duration;

use super::{BucketLane, progress::Rescue};
use crate::{
    error::Result,
    format::paths::{CheckpointKey, SEAL},
    ids::Rank,
    persist::{earlier::in_charge::assign, ledger::Event, outcome::Outcome, save::Level},
    util::{backoff::Backoff, notify::locked},
};

/// The pause between two tries.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));

impl BucketLane {
    /// The step that got to the bucket without the ranks of a lost node.
    pub(in crate::persist) fn rescued(&self) -> Option<u64> {
        locked(&self.state).rescue.sealed
    }

    /// Takes this rank's part, if a node is lost and the step `surviving` or a later one is due.
    /// `survivors` returns the saving ranks on live nodes, or `None` if no node is lost.
    pub(in crate::persist) fn rescue(
        &self,
        surviving: Option<CheckpointKey>,
        survivors: impl FnOnce() -> Option<Vec<u32>>,
    ) {
        let context = &self.context;
        let Some(key) = surviving else { return };
        let step = key.step.0;
        let not_before = locked(&self.state).rescue.not_before;
        if self.sealed() >= Some(step)
            || context.clock.monotonic() < not_before
            || context.lifecycle.is_fenced()
        {
            return;
        }
        let later = Vec::from_iter(self.shards.lock().shards.range(step..).map(|it| *it.0));
        // A new rank has no slot with the step that it resumed from.
        let mut steps = later.into_iter().chain(context.is_parent(step).then_some(step));
        let is_due = steps.any(|step| context.ask(|plan| plan.is_due_for_bucket(step)));
        let Some(survivors) = is_due.then(survivors).flatten() else { return };
        let sent = self.send_with(&key, &survivors);
        let mut state = locked(&self.state);
        if let Err(e) = sent {
            tracing::debug!("{key} is not in the bucket yet: {}", e.chain());
            state.rescue.pause = PAUSE.after(state.rescue.pause);
            state.rescue.not_before = context.clock.monotonic() + state.rescue.pause;
            return;
        }
        tracing::info!("a node of the job is gone; {key} is in the bucket now");
        context.outcomes().set_upload(step, Outcome::Reached);
        context.apply(Event::Arrived(Level::Object, step));
        state.rescue = Rescue { sealed: Some(step), ..Rescue::default() };
        context.notifier.notify();
    }

    /// Fails until `key` is sealed.
    fn send_with(&self, key: &CheckpointKey, survivors: &[u32]) -> Result<()> {
        let config = &self.context.config;
        let savers = self.context.savers_of(key.step.0)?;
        for rank in assign(&savers, survivors, &[config.rank]) {
            self.send_shard(key, Rank(rank))?;
        }
        if survivors.first() == Some(&config.rank) {
            self.seal(key, &savers)
        } else {
            self.tier.open(&key.file(SEAL)).map(drop)
        }
    }
}
