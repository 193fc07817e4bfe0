//! What the ranks wait for and record before a step counts as sealed, so that the next start judges the seal
//! correctly whichever nodes it misses.
//!
//! # Invariants
//!
//! - While replicas keep up, a step is sealed only after they are complete. No start goes back behind a seal
//!   by itself, so a node that is lost between the two would stop the job.
//! - Replicas that are slow or fail delay one seal, by [`REPLICAS_WITHIN`] at most.
//! - The leader's disk has the mark of a step before any other rank learns that it is sealed.

use std::time::Duration;

use super::{DiskLane, DiskReplica};
use crate::{
    catalog::nodes::mark_on_disks,
    cluster::decisions::RankProgress,
    config::job::is_marked_as_shared,
    error::Result,
    format::paths::{CheckpointKey, ranks},
    persist::{activity::time_left, finish::Finish, ledger::Event, save::Level},
    util::{clock::Deadline, notify::locked},
};

/// How long a step that is on disk waits for its replicas.
const REPLICAS_WITHIN: Duration = Duration::from_secs(30);

/// How often a rank looks for the seal itself, in case that the leader has died.
const LEADER_WITHIN: Duration = Duration::from_secs(30);

impl DiskLane {
    /// Waits for the shards of other ranks until the deadline, and then fails the step for all.
    pub(super) fn wait_for(&self, step: u64, missing: &[u32], deadline: &Deadline) -> Result<bool> {
        self.shards.set_waiting_for(step, missing);
        match time_left(&self.context, step, RankProgress::OnDisk, deadline) {
            Some(_) => Ok(false),
            None => self.give_up(
                step,
                &format!("{} did not write its shard in time", ranks(missing)).into(),
            ),
        }
    }

    /// Whether this rank leaves the seal of `step` in a shared directory to the leader. Otherwise each rank
    /// would read the manifests of all.
    pub(super) fn waits_for_leader(&self, step: u64, deadline: &Deadline) -> Result<bool> {
        let decisions = &self.context.decisions;
        let clock = &*self.context.clock;
        if !decisions.topology.relies_on_leader()? || decisions.was_sealed(step)? {
            return Ok(false);
        }
        let mut state = locked(&self.state);
        let now = clock.monotonic();
        let Some(transfer) = &mut state.now else { return Ok(false) };
        transfer.written_at.get_or_insert(now);
        let is_due = transfer.written_at.take_if(|since| now >= *since + LEADER_WITHIN).is_some();
        Ok(!is_due && time_left(&self.context, step, RankProgress::OnDisk, deadline).is_some())
    }

    /// Whether the leader delays the seal of `step`, because its replicas are on their way.
    pub(super) fn waits_for_replicas(&self, step: u64) -> bool {
        let context = &self.context;
        // Disk replicas have a wait of their own (`replica`), and make the step restorable too.
        let is_due = context.config.leads() && !self.has_disk_replicas();
        let Some(peers) = self.peers.as_ref().filter(|_| is_due) else {
            return false;
        };
        let protected = peers.complete().map(|key| key.step.0);
        let keeps_up = self.sealed().filter(|last| !context.is_earlier(*last)) <= protected;
        if context.is_earlier(step)
            || protected >= Some(step)
            || !keeps_up
            || !peers.will_send(step)
        {
            return false;
        }
        let now = context.clock.monotonic();
        let mut state = locked(&self.state);
        let since = state.now.as_mut().map(|transfer| *transfer.written_at.get_or_insert(now));
        since.is_some_and(|since| now < since + REPLICAS_WITHIN.min(context.config.disk_wait / 2))
    }

    /// Stores the roster before a step counts as sealed, so that a later start can name the nodes that have
    /// its shards. A job without replicas stores it nowhere else.
    pub(super) fn keep_roster(&self) {
        self.peers.iter().for_each(|peers| peers.keep_roster());
    }

    /// Notes that another rank's step is sealed on disk. With agents, also marks that on this node's disk.
    pub(in crate::persist) fn saw_sealed(&self, step: u64) {
        if self.context.decisions.is_spread() {
            self.keep_roster();
            if let Err(e) = mark_on_disks(&*self.context.disk, &self.context.key_of(step)) {
                tracing::warn!("could not record that step {step} is on disk: {}", e.chain());
            }
        }
        self.context.apply(Event::Arrived(Level::Disk, step));
    }

    /// Keeps evidence on other nodes that this attempt has steps.
    pub(super) fn record_steps(&self) {
        let Some(peers) = &self.peers else { return };
        let is_own = |step: &u64| !self.context.is_earlier(*step);
        let first = self.shards.lock().complete_steps().find(is_own);
        if let Some(step) = first.filter(|_| self.sealed().filter(is_own).is_none()) {
            peers.point_to_ram(step);
        }
        peers.repair_pointer();
    }

    /// Whether all nodes write to the same folder, as far as this one can know.
    pub(in crate::persist) fn is_folder_shared(&self) -> bool {
        let was_found_shared = self.replica.as_ref().is_some_and(DiskReplica::was_found_shared);
        let may_be_shared = self.context.disk.is_shared() && !self.has_disk_replicas();
        !self.context.is_bucket_only()
            && (was_found_shared
                || may_be_shared
                || is_marked_as_shared(&self.context.config.home()))
    }

    /// A shared folder gets the same seal with agents as without them, because users' programs look for it.
    /// The caller has checked the fence.
    fn seal_in_shared_folder(&self, key: &CheckpointKey) -> Result<()> {
        if !is_marked_as_shared(&self.context.config.home()) {
            return Ok(());
        }
        let finish = Finish { key, tier: &*self.context.disk, fence: || Ok(()) };
        finish.seal(&self.context.savers_of(key.step.0)?)
    }

    /// Leaves the evidence that all shards of `key` are on disk: on this node, and on nodes outside the job.
    pub(super) fn record_complete(&self, key: &CheckpointKey) -> Result<()> {
        if self.context.decisions.is_spread() {
            if let Err(e) = self.seal_in_shared_folder(key) {
                tracing::debug!("{key} gets only a mark, and no seal: {}", e.chain());
            }
            self.mark_complete(key)?;
        } else {
            self.mark_on_other_disk(key);
            self.keep_roster();
        }
        self.peers.iter().for_each(|peers| peers.point_to(key.step.0));
        Ok(())
    }
}
