//! Copies steps from RAM to disk: writes this rank's shard of the chosen step, and seals or fails the
//! checkpoint.
//!
//! Owns the step that is being written, and the check for a newer start of the job. Does not own which step
//! comes next (`persist::plan`), shards (`persist::shards`), how bytes are written (`tier::disk`),
//! when a checkpoint exists (`catalog::commit`) or which ones are deleted (`persist::disk::retention`).
//!
//! # Invariants
//!
//! - A step goes to disk on all ranks, or fails or is skipped on all.
//! - After the record of a newer start was seen, nothing is published or sealed.

mod before_seal;
mod capacity;
mod checksum;
mod choose;
mod deleted;
mod elsewhere;
mod failed;
mod full;
mod protected;
mod replica;
mod rescued;
mod records;
mod retention;
mod retry;
mod space;
mod stand_in;
mod unreplicated;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

pub(crate) use self::capacity::Capacity;
use self::{checksum::ChunkCheck, replica::DiskReplica, unreplicated::OwnReport};
use super::{
    PersistStart, activity,
    context::PersistContext,
    disk_replicas::stand_in::StandIn,
    finish::Finish,
    ledger::{Event, Source, Stage},
    lost_ranks::Rescue,
    outcome::Outcome,
    peers::PeerLane,
    save::Level,
    shards::{RamShards, Shard},
    stale_slots::{clear_if_embedded, clear_moved},
};
use crate::{
    catalog::{
        commit::{TierListing, publish_shard},
        holds::Metas,
        retention::drop_shard,
        survey::RepeatedSurvey,
    },
    cluster::decisions::{Lane, RankProgress},
    error::{Error, Result},
    format::paths::{CheckpointKey, TOMBSTONE},
    ids::{Rank, Step},
    tier::{Access, Payload, fallback::is_broken, payload::ObservedPayload},
    util::{
        clock::Deadline,
        events::{add, add_time},
        failed_saves,
        failures::Failures,
        notify::locked,
    },
};

/// How long a restore has the bandwidth of memory and disk to itself: the checkpoint that the trainer reads
/// is not copied to disk before that.
const READ_WITHIN: Duration = Duration::from_secs(60);

/// The step that is being copied to disk.
#[derive(Debug)]
struct DiskTransfer {
    step: u64,
    deadline: Deadline,
    begun_at: Duration,
    /// Set once this rank has written its shard.
    own_write: Option<OwnWrite>,
    own_report: OwnReport,
    /// This rank's weights have NaN or infinity. Noted here because the slot may be reused before the report.
    has_non_finite: bool,
    /// This rank has reported to the leader that its shard is on disk. Used only if the ranks run on several
    /// nodes.
    reported: bool,
    /// It has begun to.
    may_have_reported: bool,
    /// Since when the seal waits: for replicas on the leader, and for the leader on other ranks.
    written_at: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct OwnWrite {
    ended_at: Duration,
    took: Duration,
}

#[derive(Debug, Default)]
struct DiskState {
    now: Option<DiskTransfer>,
    /// Older steps that wait for their disk replicas (`unreplicated`).
    unreplicated: BTreeMap<u64, DiskTransfer>,
    /// The last step that the agents have sealed without a lost rank.
    rescued: Option<u64>,
    /// This start has recorded that it has a complete checkpoint (`attempt::join`).
    joined: bool,
    /// Its record is durable.
    is_synced: bool,
    /// Since the last save, the disk was offered the records that it had refused.
    has_offered_records: bool,
    is_fence_check_due: bool,
    /// The checkpoint that this start resumed from is not sealed on disk, so the leader may choose it.
    parent_waits: bool,
    /// A step has failed since [`DiskLane::make_room`] last deleted what failed steps left.
    has_leftovers: bool,
    room: space::Room,
    full: full::FullDisk,
    /// The last retention has failed.
    cannot_delete: bool,
    retry: retry::Retry,
    /// Metrics and tags of complete checkpoints on disk, as far as they were read.
    metas: Metas,
    survey: RepeatedSurvey,
    /// The same for the disks of other nodes, once the leader has asked them.
    elsewhere: Option<Arc<elsewhere::RemoteSteps>>,
    /// The newest step that the leader's decision covered, if retention has found newer ones.
    decided_upto: Option<Step>,
    /// Why the last turn failed, if it did; most often the disk does not answer. While this is set, no slot
    /// is kept for the disk.
    trouble: Option<String>,
    /// The last one, for a step that has lost its slot by it.
    last_trouble: Option<String>,
    /// See [`DiskLane::refusal`].
    refusal: Option<String>,
    protected: protected::ProtectedCopy,
    deletion: deleted::Deletion,
}

/// Copies steps from RAM to disk. See the module's documentation.
pub(super) struct DiskLane {
    context: Arc<PersistContext>,
    shards: Arc<RamShards>,
    peers: Option<Arc<PeerLane>>,
    replica: Option<DiskReplica>,
    stand_in: Mutex<Option<StandIn>>,
    state: Mutex<DiskState>,
    pub(super) rescue: Mutex<Rescue>,
    /// Used if other tiers take the place of the disk. Otherwise each failed step is an error.
    failures: Failures,
}

impl DiskLane {
    pub(super) fn new(
        context: Arc<PersistContext>,
        shards: Arc<RamShards>,
        peers: Option<Arc<PeerLane>>,
        start: &PersistStart,
    ) -> Self {
        let target = start.disk_replicas.clone().filter(|_| !context.is_bucket_only());
        let replica = peers.clone().zip(target);
        let replica =
            replica.map(|(peers, target)| DiskReplica::new(context.clone(), peers, target));
        let state =
            Mutex::new(DiskState { parent_waits: start.parent_waits, ..DiskState::default() });
        let (stand_in, rescue, failures) = Default::default();
        Self { context, shards, peers, replica, stand_in, state, rescue, failures }
    }

    /// Continues with the step that the ranks are copying, after this rank's owner died.
    pub(super) fn resume(&self) -> Result<()> {
        let decisions = &self.context.decisions;
        let deleted = self.deleted_step();
        let Some(step) = decisions.chosen(Lane::Disk)?.or(deleted) else { return Ok(()) };
        let gave_up = decisions.gave_up(step)?;
        // The checkpoint that was resumed from may be complete on this node's disk alone. So the leader's
        // record decides.
        let sealed = if decisions.is_spread() {
            decisions.was_sealed(step)?
        } else {
            self.is_sealed(&self.context.key_of(step))?
        };
        self.mark_sealed_shards(step);
        let mut state = locked(&self.state);
        self.context.apply(Event::Began(Level::Disk, step));
        // This node's mark does not show that the disks have all shards.
        state.parent_waits |= self.context.is_parent(step);
        if sealed || deleted == Some(step) {
            self.context.apply(Event::Arrived(Level::Disk, step));
        } else if gave_up.is_some() {
            self.context.apply(Event::Failed(Level::Disk, step));
        } else {
            state.now = Some(self.transfer(step));
        }
        let first_open = if state.now.is_none() { step.saturating_add(1) } else { step };
        self.context.apply(Event::LeftBacklog(0..first_open));
        drop(state);
        if let Some(why) = gave_up.filter(|_| self.has_failed(step)) {
            self.note_cause(step, &why);
        }
        self.resume_failed_without_round()?;
        self.follow_unreplicated().map(drop)
    }

    /// Marks the shards in slots that the earlier owner has sealed on disk, up to step `chosen`. Otherwise
    /// they would count as skipped when their slots are reused.
    fn mark_sealed_shards(&self, chosen: u64) {
        let held: Vec<Shard> =
            self.shards.lock().shards.range(..=chosen).map(|(_, shard)| shard.clone()).collect();
        for shard in held.iter().filter(|shard| self.context.is_own(&shard.key)) {
            if self.is_sealed(&shard.key).unwrap_or(false) {
                self.context.set_outcome(&shard.save, Level::Disk, Outcome::Reached);
            }
        }
    }

    fn transfer(&self, step: u64) -> DiskTransfer {
        let deadline = Deadline::after(&*self.context.clock, self.context.config.disk_wait);
        DiskTransfer {
            step,
            deadline,
            begun_at: self.context.clock.monotonic(),
            own_write: None,
            own_report: OwnReport::NotYet,
            has_non_finite: false,
            reported: false,
            may_have_reported: false,
            written_at: None,
        }
    }

    /// The step that is being copied to disk.
    pub(super) fn now(&self) -> Option<u64> {
        locked(&self.state).now.as_ref().map(|now| now.step)
    }

    /// True until this rank has written its shard of that step.
    pub(super) fn is_writing(&self) -> bool {
        locked(&self.state).now.as_ref().is_some_and(|now| now.own_write.is_none())
    }

    /// The newest step that was ever chosen for disk.
    pub(super) fn chosen(&self) -> Option<u64> {
        self.context.ledger().disk.chosen
    }

    /// The newest step that this rank knows to be sealed on disk.
    pub(super) fn sealed(&self) -> Option<u64> {
        self.context.ledger().disk.sealed
    }

    fn has_failed(&self, step: u64) -> bool {
        self.context.ledger().disk.stage(step) == Some(Stage::Failed)
    }

    /// Oldest first.
    fn failed_steps(&self) -> Vec<u64> {
        self.context.ledger().disk.steps_at(&[Stage::Failed])
    }

    /// True if the checkpoint that this start resumed from still has to go to disk.
    pub(super) fn parent_waits(&self) -> bool {
        locked(&self.state).parent_waits
    }

    /// Why the disk does not answer, if it does not.
    pub(super) fn trouble(&self) -> Option<String> {
        locked(&self.state).trouble.clone()
    }

    /// Returns whether this is a change from trouble to none, or back.
    pub(super) fn set_trouble(&self, trouble: Option<String>) -> bool {
        let has_trouble = trouble.is_some();
        let mut state = locked(&self.state);
        state.last_trouble = trouble.clone().or(state.last_trouble.take());
        std::mem::replace(&mut state.trouble, trouble).is_some() != has_trouble
    }

    /// Writes this rank's shard of the chosen step.
    pub(super) fn write_own_shard(&self) -> Result<bool> {
        let step = {
            let state = locked(&self.state);
            let Some(now) = state.now.as_ref().filter(|now| now.own_write.is_none()) else {
                return Ok(false);
            };
            let is_read = self.context.resuming.delays(&*self.context.clock, READ_WITHIN);
            // A restore on another node may be waiting for this copy (`Persister::wait_for_resumed`).
            let may_be_awaited = self.context.decisions.topology.spans_nodes();
            if self.context.is_parent(now.step) && is_read && !may_be_awaited {
                return Ok(false);
            }
            now.step
        };
        match self.write_to_any_disk(step) {
            Ok(()) => {
                let has_non_finite = self.has_non_finite(step);
                let ended_at = self.context.clock.monotonic();
                self.with_transfer(step, |now| {
                    let took = ended_at.saturating_sub(now.begun_at);
                    now.own_write = Some(OwnWrite { ended_at, took });
                    now.has_non_finite = has_non_finite;
                });
            }
            // The next owner writes the shard again.
            Err(_) if self.context.lifecycle.is_handed_over() => return Ok(false),
            Err(e) => {
                let why = self.context.blame(failed_saves::Stage::Disk, step, &e);
                // Record the failure for the other ranks if possible. Otherwise the leader notices it at its
                // deadline.
                let _ = self.context.decisions.give_up(step, &why);
                if matches!(e, Error::Fenced { .. }) && self.context.lifecycle.has_ended() {
                    self.leave_in_ram(step, &why.text);
                } else {
                    self.fail(step, &why);
                }
            }
        }
        Ok(true)
    }

    /// Writes the shards of `step` that this rank is in charge of.
    fn write_all(&self, step: u64) -> Result<()> {
        self.follow_deletion(step)?;
        self.sync_start()?;
        let disk = &*self.context.disk;
        let key = self.context.key_of(step);
        let is_earlier = self.context.is_earlier(step);
        if is_earlier && self.context.decisions.is_spread() && TierListing::of(disk, &key)?.deleted
        {
            // The earlier start had begun to delete this checkpoint on this node's disk, when the leader of
            // this start chose it from other copies.
            disk.delete(&key.file(TOMBSTONE))?;
        }
        let in_slot = self.shards.get(step);
        for rank in self.context.own_shards(step)? {
            match in_slot.as_ref().filter(|shard| shard.identity.rank == rank.0) {
                Some(shard) => self.write(shard)?,
                None if is_earlier => self.context.copy_to_disk(&key, rank)?,
                // The rank wrote it before its owner died.
                None if TierListing::of(disk, &key)?.has(rank) => {}
                None => {
                    let trouble = locked(&self.state).last_trouble.clone();
                    let why = match trouble.filter(|_| self.failures.is_failing()) {
                        Some(why) => {
                            format!("it was evicted from RAM while the disk was failing: {why}")
                        }
                        None => "this rank has no shard of the step".into(),
                    };
                    return Err(Error::unavailable(why));
                }
            }
        }
        Ok(())
    }

    fn write(&self, shard: &Shard) -> Result<()> {
        let disk = &*self.context.disk;
        let rank = Rank(shard.identity.rank);
        // A listing names the files of all ranks. Without it, a second write finds its own bytes.
        let lists =
            !(self.context.is_own(&shard.key) && self.context.decisions.topology.spans_nodes());
        if !(lists && TierListing::of(disk, &shard.key)?.has(rank)) {
            lists.then(|| drop_shard(disk, &shard.key, rank)).transpose()?;
            let begun = self.context.clock.monotonic();
            let name = shard.key.file(&shard.identity.payload_name());
            let chunks = shard.chunks.as_deref().map(|chunks| ChunkCheck::new(&shard.key, chunks));
            let step = shard.key.step.0;
            let total = shard.payload.len();
            let moved = activity::on_block(&self.context, step, RankProgress::OnDisk, total);
            let on_block = |offset, bytes: &[u8]| {
                moved(bytes)?;
                chunks.as_ref().map_or(Ok(()), |c| c.add(offset, bytes, total))?;
                shard.save.add_bytes(Level::Disk, bytes.len() as u64);
                Ok(())
            };
            let payload = ObservedPayload::new(&shard.payload, on_block)
                .with_access(Access::of_manifest(&shard.manifest));
            let receipt = disk.put(&name, &payload)?;
            self.require_no_fence()?;
            publish_shard(disk, &shard.identity, &shard.manifest, receipt)?;
            let counters = &self.context.event_log.counters;
            add(&counters.disk_bytes, shard.payload.len);
            add_time(&counters.disk_ns, self.context.clock.monotonic().saturating_sub(begun));
        }
        self.context.set_outcome(&shard.save, Level::Disk, Outcome::ShardArrived);
        self.context.decisions.topology.expect_news();
        Ok(())
    }

    /// Seals the oldest open step if every rank has written its shard, or notices that a step was sealed or
    /// has failed.
    pub(super) fn watch(&self) -> Result<bool> {
        let has_followed = self.follow_unreplicated()?;
        for step in self.unreplicated().into_iter().chain(self.now()) {
            if let Some(why) = self.context.decisions.gave_up(step)? {
                self.fail(step, &why);
                return Ok(true);
            }
        }
        let Some(step) = self.next_to_seal() else { return Ok(has_followed) };
        let has_ended = match self.watch_seal(step) {
            // Otherwise every later round would fail in its place.
            Err(e) if is_broken(&e) && self.is_unreplicated(step) => {
                self.give_up(step, &self.context.blame(failed_saves::Stage::Disk, step, &e))?
            }
            other => other?,
        };
        Ok(has_ended || self.leave_replicas_behind()? || has_followed)
    }

    /// Whether another node's disk has this rank's shard of `step`, in place of this one.
    fn was_refused(&self, step: u64) -> bool {
        self.refusal().is_some() && !self.is_unreplicated(step)
    }

    fn watch_seal(&self, step: u64) -> Result<bool> {
        let transfer = self.with_transfer(step, |it| (it.own_write, it.deadline));
        let Some((Some(own_write), deadline)) = transfer else { return Ok(false) };
        let replica = self.replica.as_ref().filter(|_| !self.was_refused(step));
        if replica.is_some_and(|other| other.is_pending(step, own_write.took, &deadline)) {
            return Ok(false);
        }
        let key = self.context.key_of(step);
        if self.context.decisions.is_spread() {
            return self.watch_spread(step, &key, &deadline);
        }
        if self.was_refused(step) {
            return self.seal_by_mark(step, &key); // This is the only rank.
        }
        if self.waits_for_leader(step, &deadline)? {
            return Ok(false);
        }
        if self.is_sealed(&key)? {
            return self.was_sealed(step, &key).map(|()| true);
        }
        if self.waits_for_replicas(step) {
            return Ok(false);
        }
        let fence = || self.require_no_fence().and_then(|()| self.record_complete(&key));
        let finish = Finish { key: &key, tier: &*self.context.disk, fence };
        match finish.seal_if_complete(&self.context.savers_of(step)?) {
            Ok(missing) if missing.is_empty() => self.was_sealed(step, &key).map(|()| true),
            Ok(missing) if missing.contains(&self.context.config.rank) => {
                self.give_up(step, &"its folder was deleted before it was complete".into())
            }
            Ok(missing) => self.wait_for(step, &missing, &deadline),
            Err(Error::Broken { why, .. }) => self.give_up(step, &why.into()),
            Err(Error::Fenced { .. }) if self.context.lifecycle.is_fenced() => Ok(true),
            Err(e) => Err(e),
        }
    }

    /// The same if each node has its own disk. Every rank reports that its shard is written, and the leader
    /// records that the step is sealed when all have.
    fn watch_spread(&self, step: u64, key: &CheckpointKey, deadline: &Deadline) -> Result<bool> {
        let decisions = &self.context.decisions;
        let config = &self.context.config;
        let reported = self.with_transfer(step, |it| {
            it.may_have_reported = true;
            it.reported
        });
        if reported != Some(true) {
            // Report only once, because this function runs many times a second.
            self.report_non_finite(step)?;
            self.keep_roster();
            decisions.progress.report(step, config.rank, RankProgress::OnDisk)?;
            self.with_transfer(step, |it| it.reported = true);
        }
        // The checkpoint that the leader resumed from may be complete on its own disk, but not on the disk
        // of a node that replaced another one. So the leader relies on the record for all nodes, not on its
        // disk.
        let sealed =
            if config.leads() { decisions.was_sealed(step)? } else { self.is_sealed(key)? };
        if sealed {
            return self.was_sealed(step, key).map(|()| true);
        }
        if !config.leads() {
            decisions.progress.resend_reports()?; // The step fails if the leader's agent stays away.
            return Ok(false);
        }
        let missing =
            decisions.progress.ranks_missing(step, RankProgress::OnDisk, &config.savers)?;
        if !missing.is_empty() {
            return self.wait_for(step, &missing, deadline);
        }
        if self.waits_for_replicas(step) {
            return Ok(false);
        }
        self.seal_by_mark(step, key)
    }

    /// For the leader, if its disk does not have all shards.
    fn seal_by_mark(&self, step: u64, key: &CheckpointKey) -> Result<bool> {
        self.check_fence()?;
        if !self.context.lifecycle.is_fenced() {
            self.record_complete(key)?;
            self.context.decisions.seal(step)?;
            self.was_sealed(step, key)?;
        }
        Ok(true)
    }

    /// Whether the checkpoint is sealed on disk, whichever rank sealed it. That rank may not have synced the
    /// directory yet, so it is synced here before anybody learns of the seal.
    pub(super) fn is_sealed(&self, key: &CheckpointKey) -> Result<bool> {
        let disk = &*self.context.disk;
        let decisions = &self.context.decisions;
        if decisions.topology.spans_nodes()
            && self.context.is_own(key)
            && decisions.was_sealed(key.step.0)?
        {
            return Ok(true);
        }
        if !self.has_seal(key)? {
            return Ok(decisions.is_spread()
                && self.context.key_of(key.step.0) == *key
                && decisions.was_sealed(key.step.0)?);
        }
        disk.confirm(&key.dir())?;
        Ok(true)
    }

    /// Ends the copy of a step that is sealed, and deletes what is not needed any more.
    fn was_sealed(&self, step: u64, key: &CheckpointKey) -> Result<()> {
        let config = &self.context.config;
        let decisions = &self.context.decisions;
        if decisions.is_spread() && config.saves() {
            // Mark it beside this node's shards. Retention needs the mark, because a node does not see other
            // nodes' shards.
            self.mark_complete(key)?;
        } else if config.leads() {
            let _ = decisions.seal(step); // Without it, other nodes find the seal later.
        }
        self.note_if_kept(key);
        let was_unreplicated = self.is_unreplicated(step);
        if was_unreplicated {
            self.note_seal(key);
            self.renew_deadlines();
        } else if self.refusal().is_none() {
            self.note_seal(key);
            self.failures.end(&self.context.event_log, step, "on disk");
        } else if !self.context.lifecycle.has_ended() {
            self.context.note_readable(step, Source::Substitute);
        }
        let (before, removed, newest) = {
            let mut shards = self.shards.lock();
            if let Some(save) = shards.take_for_disk(step) {
                self.context.set_outcome(&save, Level::Disk, Outcome::Reached);
            }
            shards.failed = shards.failed.split_off(&step);
            let (before, chosen) = {
                let mut state = locked(&self.state);
                state.now.take_if(|now| now.step == step);
                state.unreplicated.remove(&step);
                state.full = full::FullDisk::default();
                let mut ledger = self.context.ledger();
                let before = ledger.disk.sealed;
                ledger.apply(Event::Arrived(Level::Disk, step));
                (before, if was_unreplicated { Some(step) } else { ledger.disk.chosen })
            };
            // Before the shards are unlocked: a close in between would find nothing left to wait for.
            self.context.note_readable(step, Source::Usual);
            self.context.apply(Event::LeftBacklog(0..step.saturating_add(1)));
            // The thread that sends replicas still needs the shard that it is sending.
            let sent = self.peers.as_ref().and_then(|peers| peers.now()).unwrap_or(u64::MAX);
            let newest = shards.newest_step();
            let kept = shards.shards.split_off(&newest.min(chosen.unwrap_or(0)).min(sent));
            (before, std::mem::replace(&mut shards.shards, kept), newest)
        };
        removed.values().for_each(|shard| self.shards.report_removed(shard, newest));
        add(&self.context.event_log.counters.disk_sealed, 1);
        tracing::info!("{key} is committed on disk");
        self.context.notifier.notify();
        // Other ranks' memory may have the only copy of the checkpoint that this start resumed from.
        let replaces_parent = self.context.is_parent(step) || !self.context.is_earlier(step);
        if config.leads() {
            // Delete only the decisions about steps before the previous seal. A rank that has just written
            // its shard of this step may not have read yet what became of the steps since then.
            if let Some(before) = before.filter(|before| *before < step) {
                decisions.forget_before(before)?;
                if config.bucket.is_none() {
                    decisions.retention.forget_marks_before(before)?;
                }
            }
            self.retain();
            if replaces_parent {
                clear_if_embedded(&self.context);
            }
        } else if decisions.is_spread() {
            self.retain(); // On this node's own disk.
        }
        if replaces_parent && !self.shards.sees_all_shards() {
            clear_moved(&self.context);
        }
        Ok(())
    }
}
