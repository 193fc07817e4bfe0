//! Copies one rank's saved shards from RAM to disk, to other nodes and to the bucket, in the background:
//! one step at a time, and the same step on every rank.
//!
//! One `Persister` belongs to one rank and one start of the job. It consists of:
//! - `persist::shards`: what lies in the slots, complete or not
//! - `persist::kept`: the steps that no lane may skip
//! - `persist::earlier`: the checkpoints of earlier starts that this start copies
//! - `persist::ledger`: how far each step is in each tier
//! - `persist::plan`: what follows from that, without I/O: what is due, owed and next, and which slot is free
//! - `persist::disk`, `persist::peers`, `persist::bucket`: one lane a tier, each with its own thread
//! - `persist::finish`: how a step gets its last shards and its seal, in a round or outside one
//! - `persist::outcome`: what the trainer learns of it
//!
//! ```text
//! a save, mark, stop or drain --> ledger --> plan --> a lane moves bytes --> ledger, outcome
//! ```
//!
//! The main thread waits until all ranks have their shards of a step in RAM. The leader's disk lane then
//! records which step goes next: a kept one, or else the newest complete one. Every rank writes its shard of
//! that step, and keeps the slot until the step is sealed or has failed. The other lanes work alike.
//!
//! A rank that does not save has a `Persister` too. It copies nothing, and only follows what the saving
//! ranks do (`persist::follower`).
//!
//! This module decides which slot may be reused (`persist::plan::free`), because that concerns all lanes. It
//! does not own how bytes are written (`tier`), when a checkpoint exists (`catalog::commit`) or what is
//! deleted (`catalog::retention`).
//!
//! # Invariants
//!
//! - A step goes to disk on all ranks, or fails or is skipped on all. Only a rank whose disk does not answer
//!   frees the slot without waiting for the record of that.
//! - The main thread moves no shard and deletes none. So a slow lane does not keep a step from the others.
//! - If a step was complete in RAM, every rank reports it as complete, even a rank that checks late.
//! - The record of a newer start of the job ends this `Persister`: a late write completes no checkpoint.

pub(crate) mod bucket;
pub(crate) mod activity;
mod awaited;
pub(crate) mod context;
mod disk;
pub(crate) mod disk_replicas;
mod drain;
pub(crate) mod earlier;
pub(crate) mod finish;
mod follower;
mod idle;
pub(crate) mod kept;
pub(crate) mod ledger;
pub(crate) mod locate;
mod lost_ranks;
pub(crate) mod only_slot;
pub(crate) mod outage;
pub(crate) mod peers;
mod outcome;
mod plan;
mod promotion;
mod resume;
pub mod save;
pub(crate) mod shards;
mod slot_reuse;
pub(crate) mod slot_wait;
pub(crate) mod stale_slots;
mod status;
pub(crate) mod timeline;
pub(crate) mod turns;
mod waits;

use std::sync::{Arc, Mutex};

pub(crate) use self::disk::Capacity;
pub(crate) use self::lost_ranks::RescueStage;
use self::{
    bucket::BucketLane,
    context::{PersistContext, Turn},
    disk::DiskLane,
    disk_replicas::DiskReplicaTarget,
    earlier::BacklogStep,
    ledger::Event,
    outcome::Outcome,
    peers::{PeerLane, PeerTarget},
    save::{Level, Save},
    shards::{Completeness, RamShards, Shard},
    turns::Thread,
};
use crate::{
    cluster::decisions::{Decisions, Lane, Saving, StepOutcome},
    error::{Error, ErrorKind, Result},
    util::failed_saves::Stage,
};

/// What a `Persister` begins with.
pub(crate) struct PersistStart {
    /// This rank's shards in slots: of the checkpoint that this start resumed from and, if this start
    /// continues under a new owner, of this start.
    pub(crate) shards: Vec<Shard>,
    /// The checkpoint that this start resumed from is not sealed on disk.
    pub(crate) parent_waits: bool,
    /// The bucket has its seal.
    pub(crate) parent_in_bucket: bool,
    /// It has to be copied to the bucket.
    pub(crate) parent_for_bucket: bool,
    /// On the leader: the kept steps that are not in their tiers yet.
    pub(crate) backlog: Vec<BacklogStep>,
    /// The agents of other nodes, if this node has one.
    pub(crate) peers: Option<PeerTarget>,
    /// The disk replicas of this node, if it has an agent with peers.
    pub(crate) disk_replicas: Option<DiskReplicaTarget>,
}

/// Copies the checkpoints of one rank and one start of the job to disk, to other nodes and to the bucket.
pub(crate) struct Persister {
    context: Arc<PersistContext>,
    shards: Arc<RamShards>,
    disk: DiskLane,
    peers: Option<Arc<PeerLane>>,
    bucket: Option<BucketLane>,
    /// How often steps go ahead of the schedule. No other lock is taken while this one is held.
    pace: Mutex<drain::Pace>,
    own_write: Mutex<only_slot::OwnWrite>,
    received: Mutex<slot_wait::DecisionUpdate>,
    probe: Mutex<outage::Probe>,
}

impl Persister {
    /// # Errors
    /// The directory of the decisions did not answer.
    pub(crate) fn new(context: PersistContext, mut start: PersistStart) -> Result<Arc<Self>> {
        let context = Arc::new(context);
        let shards = Arc::new(RamShards::new(context.clone(), std::mem::take(&mut start.shards)));
        let bucket = BucketLane::new(context.clone(), shards.clone(), &start);
        let target = start.peers.take();
        let peers = target.map(|it| Arc::new(PeerLane::new(context.clone(), shards.clone(), it)));
        let disk = DiskLane::new(context.clone(), shards.clone(), peers.clone(), &start);
        let (pace, own_write, received, probe) = Default::default();
        let persister =
            Self { context, shards, disk, peers, bucket, pace, own_write, received, probe };
        if persister.context.config.saves() {
            // An earlier owner of this start may have died in the middle of a copy. A rank that does not save
            // copies nothing, and closing would wait for a copy that never ends.
            persister.resume_marks()?;
            persister.context.load_backlog(start.backlog)?;
            persister.bucket.as_ref().map_or(Ok(()), |bucket| bucket.resume())?;
            persister.disk.resume()?;
            persister.choose_parent();
        }
        Ok(Arc::new(persister))
    }

    /// With agents, the leader chooses the checkpoint that this start resumed from before other ranks can
    /// join, and they read that choice before their trainers can close. After an error the threads do it.
    fn choose_parent(&self) {
        let Some((peers, parent)) = self.peers.as_ref().zip(self.context.record.parent) else {
            return;
        };
        if self.shards.lock().shards.values().any(|shard| self.context.is_own(&shard.key)) {
            return; // This start continues under a new owner, and has saved since.
        }
        if let Err(e) = self.disk.choose_parent(parent.step).and(peers.choose_parent()) {
            tracing::debug!(
                "could not schedule copies of the step that the job resumed from: {}",
                e.chain()
            );
        }
    }

    pub(crate) fn decisions(&self) -> &Decisions {
        &self.context.decisions
    }

    /// Whether all ranks save or skip `step`. The first rank that asks decides, by its `proposal`.
    pub(crate) fn saving(&self, step: u64, proposal: Saving) -> Result<Saving> {
        if self.context.record.never_skips {
            Ok(Saving::Save)
        } else {
            self.or_alone(self.context.decisions.saving(step, proposal), Saving::Save)
        }
    }

    /// Whether all ranks save `step`, which is due by the clock. The first rank that asks decides. This rank
    /// proposes `proposal`, but always proposes to save the step that the job stops after.
    pub(crate) fn is_due_by_clock(&self, step: u64, proposal: bool) -> Result<bool> {
        let proposal = proposal || self.is_last(step);
        self.or_alone(self.context.decisions.due(step, proposal), proposal)
    }

    /// The decision of all ranks, or `own` if the leader's agent or the file server does not answer. At worst
    /// the step is incomplete then.
    fn or_alone<T>(&self, decision: Result<T>, own: T) -> Result<T> {
        let is_remote = self.decisions().is_spread() || self.context.file_server.is_remote();
        match decision {
            Err(e) if e.kind() == ErrorKind::Unavailable && is_remote => Ok(own),
            other => other,
        }
    }

    /// The job stops after `step`, which all ranks know or will learn from the same record. That step and
    /// any later one go to disk.
    pub(crate) fn stop_after(&self, step: u64) {
        if self.is_last(step) {
            return;
        }
        self.context.apply(Event::Stop(step));
        for save in self.shards.lock().saves() {
            self.mark_due(save);
        }
        self.context.notifier.notify();
    }

    /// True for the step that the job stops after, and for any later one.
    pub(crate) fn is_last(&self, step: u64) -> bool {
        self.context.schedule().is_last(step)
    }

    /// Marks in `save` the tiers that the step is due for, and fails the levels that it will never reach.
    pub(crate) fn mark_due(&self, save: &Save) {
        self.context.mark_due(save, self.peers.as_ref().map(|peers| peers.replicas()));
    }

    /// Adds a shard that is about to be published in RAM, before anybody can see its manifest.
    pub(crate) fn announce(&self, shard: Shard) {
        self.context.resuming.end(); // A trainer that saves has finished its restore.
        let _scope = self.limit_calls(false); // Only a kept step makes a call.
        self.mark_late();
        self.mark_kept(&shard);
        self.mark_due(&shard.save);
        self.shards.lock().shards.insert(shard.key.step.0, shard);
    }

    /// The announced shard was published in RAM.
    pub(crate) fn confirm(&self, step: u64) {
        {
            let mut shards = self.shards.lock();
            if let Some(shard) = shards.shards.get_mut(&step) {
                shard.published = true;
                self.context.set_outcome(&shard.save, Level::Ram, Outcome::ShardArrived);
            }
            shards.unchecked = true;
        }
        self.disk.note_save();
        if self.context.config.savers.len() == 1 {
            self.was_completed(step);
            // Record it now: a rank that follows may not check before the slot is reused.
            if let Err(e) = self.context.decisions.in_ram(step, StepOutcome::Complete) {
                tracing::warn!("could not record that step {step} is in RAM: {}", e.chain());
            }
        } else if !self.context.decisions.is_spread()
            && let Err(e) = self.shards.report_shards()
        {
            // Reported here so that the next start finds the step even if this process is killed now. The
            // main thread tries again.
            tracing::warn!("could not record that step {step} is in RAM: {}", e.chain());
        }
        self.context.notifier.notify();
    }

    /// The announced shard could not be published in RAM.
    pub(crate) fn withdraw(&self, step: u64) {
        self.shards.lock().shards.remove(&step);
        self.context.notifier.notify();
    }

    /// All ranks have their shards of `step` in RAM.
    fn was_completed(&self, step: u64) {
        self.shards.set_complete(&mut self.shards.lock(), step);
    }

    /// The threads that this rank needs.
    pub(crate) fn threads(&self) -> Vec<Thread> {
        let config = &self.context.config;
        let leads_uploads = self.bucket.is_some() && config.leads();
        let threads = [
            (Thread::Steps, true),
            (Thread::Disk, config.saves()),
            (Thread::Peers, self.peers.as_ref().is_some_and(|peers| peers.replicas() > 0)),
            (Thread::Bucket, self.bucket.is_some()),
            (Thread::Collector, leads_uploads),
            (Thread::Scrub, leads_uploads && config.bucket.iter().any(|it| it.scrub.is_some())),
        ];
        threads.into_iter().filter_map(|(thread, is_needed)| is_needed.then_some(thread)).collect()
    }

    /// The loop of `thread`. It returns after this `Persister` was stopped.
    pub(crate) fn run(&self, thread: Thread) {
        let report = |text| self.disk.report_failure(None, text);
        match thread {
            Thread::Steps => {
                self.context.run(thread, report, || self.main_turn());
                self.shards.record_failed();
            }
            Thread::Disk => self.context.run(thread, report, || {
                let has_moved = self.disk_turn()?;
                Ok(Turn::after(has_moved, !self.context.config.is_lone() && self.is_busy()))
            }),
            Thread::Peers => self.peers.iter().for_each(|peers| peers.run()),
            Thread::Bucket => {
                self.bucket.iter().for_each(|bucket| bucket.run(|| self.upload_for_lost_ranks()));
            }
            Thread::Collector => self.bucket.iter().for_each(BucketLane::run_collector),
            Thread::Scrub => self.bucket.iter().for_each(BucketLane::run_scrub),
        }
    }

    fn main_turn(&self) -> Result<Turn> {
        self.shards.record_failed();
        self.watch_heartbeats();
        if self.is_fenced() {
            return Ok(Turn::Idle);
        }
        if !self.context.config.saves() {
            let has_moved = self.watch()?;
            return Ok(Turn::after(has_moved, self.is_busy()));
        }
        let has_moved = self.watch_ram()?;
        let mut shards = self.shards.lock();
        if !shards.judged {
            shards.judged = true;
            self.context.notifier.notify();
        }
        Ok(Turn::after(has_moved, shards.shards.values().any(|shard| !shard.complete)))
    }

    /// Runs every stage of the disk lane once; true if one of them made progress. An error in one stage does
    /// not keep the others from running.
    fn disk_turn(&self) -> Result<bool> {
        let fence_check = self.disk.check_fence_if_due();
        if self.is_fenced() {
            return Ok(false);
        }
        self.disk.store_refused_records();
        // Of the steps that were found in slots, the leader would otherwise take the first that is checked.
        let may_choose = self.shards.lock().judged || !self.context.config.leads();
        let stages = [
            fence_check.map(|()| false),
            self.watch_promoted(),
            Ok(self.disk.keep_protected()),
            Ok(self.write_only_slot()),
            Ok(self.write_for_lost_ranks()),
            self.disk.watch_rescue(),
            Ok(self.disk.retry()),
            self.disk.join(),
            self.disk.watch(),
            self.disk.retain_after_decision(),
            self.disk.watch_skipped(),
            self.disk.watch_failed_without_round(),
            if may_choose { self.disk.choose() } else { Ok(false) },
            self.disk.join(), // The first step may have become complete just now, and its write is long.
            self.disk.write_own_shard(),
            self.disk.watch(),
        ];
        let moved = stages.iter().any(|stage| matches!(stage, Ok(true)));
        let failed = stages.into_iter().find_map(Result::err);
        if self.disk.set_trouble(failed.as_ref().map(Error::chain)) {
            self.context.notifier.notify();
        }
        let Some(error) = failed else { return Ok(moved) };
        if self.context.lifecycle.is_handed_over() {
            return Err(error);
        }
        // The tier has already retried. Training must not wait for a disk that does not answer. So this rank
        // fails the step, for all ranks if that can be recorded, and frees its slot.
        if let Some(step) = self.disk.now() {
            let why = self.context.blame(Stage::Disk, step, &error);
            let _ = self.context.decisions.give_up(step, &why);
            self.disk.fail(step, &why);
        }
        Err(error)
    }

    /// Checks which of this rank's shards are complete in RAM now, because all other ranks have theirs.
    fn watch_ram(&self) -> Result<bool> {
        if std::mem::take(&mut self.shards.lock().unchecked) {
            self.context.look_for_other_nodes()?;
            self.disk.check_fence_soon()?;
        }
        self.shards.report_shards()?;
        let mut open: Vec<Shard> =
            self.shards.lock().shards.values().filter(|s| !s.complete).rev().cloned().collect();
        let mut moved = false;
        let mut oldest = None;
        let mut incomplete = Vec::new();
        let mut repeated = None;
        while let Some(shard) = open.pop() {
            let step = shard.key.step;
            let completeness = self.shards.completeness(&shard.key)?;
            if matches!(completeness, Completeness::Complete)
                && oldest.is_some()
                && repeated < Some(step)
            {
                // The older steps may have become complete since they were checked. Check them again
                // first, or the lanes would skip one that is kept.
                (repeated, oldest) = (Some(step), None);
                open.push(shard);
                open.extend(incomplete.drain(..).rev());
                continue;
            }
            if !matches!(completeness, Completeness::Missing(_)) {
                self.context.read_marks()?;
                self.apply_new_marks()?;
                if self.context.ledger().marks.is_due(Lane::Disk, step.0) {
                    self.mark_due(&shard.save); // The mark may be another rank's.
                }
            }
            match completeness {
                Completeness::Complete => {
                    self.was_completed(step.0);
                    self.context.apply_marks(step.0);
                }
                // One rank recorded it, so it holds for all.
                Completeness::GivenUp(why) => self.shards.fail_incomplete(&shard, why),
                Completeness::Missing(missing) => {
                    self.shards.set_waiting_for(step.0, &missing);
                    oldest.get_or_insert((step, missing));
                    incomplete.push(shard);
                    // The missing rank may have gone on to a newer start of the job.
                    self.disk.check_fence_soon()?;
                    continue;
                }
            }
            if shard.reported {
                // A report that stays is deleted with the step's other decisions.
                let _ = self.context.decisions.progress.forget_in_ram(step.0);
            }
            moved = true;
        }
        self.shards.report_missing(oldest.filter(|_| self.outage().is_none()))?;
        if moved {
            self.context.notifier.notify();
        }
        Ok(moved)
    }
}
