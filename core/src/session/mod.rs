//! Traits between the code that copies a state (`checkpointer`) and the owner of its rank. The owner is
//! `session::local` in the same process, or the node's agent, which `agent::client` asks.
//!
//! ```text
//! Session -begin-> RunningAttempt -lease-> SlotLease (a slot to fill) -publish->
//! ```
//!
//! # Invariants
//!
//! - A `SlotLease` belongs to the attempt that leased it. Its shard is published under that attempt
//!   only.
//! - Dropping a `SlotLease` returns its slot. By then the copy into the slot has ended.

pub(crate) mod context;
pub(crate) mod last_copies;
pub(crate) mod local;
pub(crate) mod start;

use std::{collections::BTreeSet, fs::File, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    catalog::attempt::{self, AttemptRecord},
    catalog::resume,
    catalog::timeline::experience::{Experience, LostWork},
    cluster::decisions::plans::{Intervals, Plan},
    error::{Error, Result},
    format::{
        manifest::{Identity, Meta, SlotDescription},
        paths::CheckpointKey,
    },
    ids::Rank,
    persist::{Capacity, save::Save, shards::absent::if_alone},
    restore::shard::ShardReader,
    session::context::SessionContext,
    tier::{
        Tier,
        memory::map::{Pin, SlotMap},
    },
    util::clock::Deadline,
};

/// Called about every 100 ms while a save waits for a slot. Return true to cancel the save.
pub(crate) type CancelCheck<'a> = Option<&'a (dyn Fn() -> bool + Send + Sync)>;

/// Owns one rank of a run.
pub(crate) trait Session: Send + Sync {
    /// The settings, clock and ids of this rank.
    fn context(&self) -> &SessionContext;
    /// Fails if this handle is closed, was taken over, or belongs to another process. `begins`: the
    /// caller starts a new attempt. Then it is no error if another rank has already recorded that
    /// attempt.
    fn check_open(&self, begins: bool) -> Result<()>;
    /// Chooses the checkpoint to resume from, or reads the leader's choice, and claims the rank.
    /// Returns a reader of this rank's shard, or `None` to start at step 0. A second call in the same
    /// process (a rollback) starts a new attempt. `quiet` then waits for running copies of the old
    /// attempt, and `forget` drops its saves.
    fn begin(
        &self,
        request: resume::Request,
        quiet: &dyn Fn() -> Result<()>,
        forget: &dyn Fn(),
    ) -> Result<Option<ShardReader>>;
    /// The attempt that is running, if one has started.
    fn running_attempt(&self) -> Option<Arc<dyn RunningAttempt>>;
    /// Prepares every slot for `len` bytes, in the background.
    fn prepare(&self, len: u64) -> Result<()>;
    /// Returns the error that `prepare` would, if this process owns the slots. Allocates nothing.
    fn check_slots(&self, _len: u64, _may_overflow: bool) -> Result<()> {
        Ok(())
    }
    /// From now on registers the slots with a device, so that the device can write to them directly.
    fn pin_with(&self, pin: Arc<dyn Pin>);
    /// The tiers to read from, nearest first.
    fn tiers(&self) -> Vec<Arc<dyn Tier>>;
    /// Waits until these tiers have the shards of all ranks of the step that this start resumed from, if some
    /// are in RAM that only other nodes can read.
    fn wait_for_resumed(&self) -> Result<()> {
        Ok(())
    }
    /// See `Checkpointer::agent_files`.
    fn agent_files(&self) -> Option<Arc<dyn Tier>> {
        None
    }
    /// Pins a step, so that retention keeps it, or removes the pin.
    fn pin(&self, step: u64, pinned: bool) -> Result<()>;
    /// Stores metrics and tags that were given after this rank had saved the checkpoint.
    fn note(&self, key: &CheckpointKey, meta: &Meta) -> Result<()>;
    /// The owner's part of `checkpointer::idle`. See `Persister::unfinished_work` for `woken_at`.
    fn unfinished_work(&self, _woken_at: &mut Option<u64>) -> Result<Option<String>> {
        Err(Error::invalid(
            "cannot tell whether this rank is idle: an agent does its background work",
        ))
    }
    /// Called when another handle of this process has taken the rank, and this one is about to end.
    fn taken_over(&self);
    /// Ends the session. Memory is freed only if the newest checkpoint is durable elsewhere.
    fn shut(&self, how: CloseMode);
}

/// What a session leaves in memory when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseMode {
    /// Nothing: no process is expected to resume from memory soon.
    Done,
    /// The process failed, and the process that replaces it should find its state in memory. So an
    /// agent keeps the memory and frees it later. Without an agent the memory is freed now, because
    /// nobody would do it later.
    Failed,
    /// The memory stays, and copies that are under way are cancelled. The next session of this rank makes
    /// them again.
    Now,
    /// The memory stays, and no save fails: the next session continues the same attempt and its copies.
    HandOver,
}

/// How long the leader of a finished job waits for ranks that have not started yet.
const LATE_WAIT: Duration = Duration::from_secs(15);

/// How long it waits for them before it says so.
const LATE_QUIET: Duration = Duration::from_secs(2);

/// The file that says that all ranks have joined, in a job that is too large for a file for each.
pub(crate) fn all_joined_name(attempt: &crate::ids::AttemptRef) -> String {
    format!("_claims/{}/all", attempt.dir())
}

/// A leader may end before a slower rank has started: if the job is finished, its restore has failed, or it
/// has skipped all its saves. That rank would then wait for a leader. So the leader calls this before it
/// ends, and stays until all ranks have joined.
pub(crate) fn wait_for_late_ranks(
    context: &SessionContext,
    record: Option<&AttemptRecord>,
    disk: &dyn Tier,
    has_connected_agent: fn(&crate::config::Config) -> bool,
) {
    let config = &context.config;
    let leads_others = config.leads() && config.world > 1 && context.check_closed().is_ok();
    let Some(record) = record.filter(|_| leads_others) else { return };
    // Ranks that have the id of the start find its record in their folder. Connected agents ask the leader.
    if config.attempt_id.is_some() && !has_connected_agent(config) {
        return;
    }
    let deadline = Deadline::after(&*context.clock, LATE_WAIT);
    let quiet = Deadline::after(&*context.clock, LATE_QUIET);
    let mut is_reported = false;
    for rank in (0..config.world).filter(|rank| *rank != config.rank) {
        // A directory that does not answer holds up nobody's end.
        while !attempt::is_claimed(disk, &record.attempt, Rank(rank)).unwrap_or(true) {
            if disk.open(&all_joined_name(&record.attempt)).is_ok()
                || deadline.left(&*context.clock).is_none()
            {
                return;
            }
            if !is_reported && quiet.left(&*context.clock).is_none() {
                is_reported = true;
                let text = format!(
                    "rank {rank} has not started yet, so this rank waits up to {} s before it ends{}",
                    LATE_WAIT.as_secs(),
                    if_alone(config)
                );
                context.event_log.warn("waiting", None, text);
            }
            context.clock.pause(Duration::from_millis(20));
        }
    }
}

/// An attempt that is running.
pub(crate) trait RunningAttempt: Send + Sync {
    /// The attempt's record.
    fn record(&self) -> &AttemptRecord;
    /// Marks `save` as due for disk, if its step goes there.
    fn mark_due(&self, save: &Save);
    /// For a rank that does not save: `save` reports how far the saving ranks' checkpoint is.
    fn follow(&self, save: &Save);
    /// Returns a slot for the snapshot, or `None` if this rank or another one skips the step.
    fn lease(
        &self,
        save: &Save,
        len: u64,
        skip_if_busy: bool,
        interrupted: CancelCheck<'_>,
    ) -> Result<Option<Box<dyn SlotLease>>>;
    /// Whether the ranks save `step`. `proposal` is what this rank's clock suggests. The first rank that
    /// asks decides for all.
    fn is_due(&self, step: u64, proposal: bool) -> Result<bool>;
    /// The step after which all ranks stop. If none is recorded, records `proposal`.
    fn stop(&self, proposal: Option<u64>) -> Result<Option<u64>>;
    /// The job stops after `step`, so that step goes to disk.
    fn stop_after(&self, step: u64);
    /// What a run without checkpoints starts from. The first rank that asks decides for all, with its
    /// `proposal`.
    fn init(&self, proposal: &str) -> Result<String>;
    /// Saves of these steps failed on this rank for good. The other ranks need not wait for its shards.
    fn give_up(&self, failed: &[u64]);
    /// True until the newest step that can still reach disk is there or has failed.
    fn is_busy(&self) -> bool;
    /// The next plan of the automatic schedule. The leader adds its intervals if they or the lost work have
    /// changed, and both are then recorded for the other ranks.
    fn plan(&self, proposal: Plan, intervals: Option<Intervals>) -> Result<Planned>;
    /// Sends the newest step to the tiers that its plan has left out.
    fn promote(&self, step: u64) -> Result<()>;
    /// Opens the file in which the trainer records its progress. `None` if this rank records nothing.
    fn open_progress(&self) -> Result<Option<ProgressFile>>;
    /// The trainer has recorded its end in that file. Returns advice for the user.
    fn flush_progress(&self) -> Result<Option<String>>;
    /// Records that this rank closes after its restore has failed.
    fn refuse(&self, why: String) -> Result<()>;
    /// The reason that another rank has given to [`refuse`](Self::refuse).
    fn find_refusal(&self) -> Result<Option<String>>;
    /// Records that this rank's script has failed.
    fn report_failure(&self) -> Result<()>;
    /// What the job has lost, in words. Without an agent, the locks of `suspects` are checked.
    fn find_loss(&self, suspects: Vec<u32>) -> Result<Option<String>>;
    /// Whether a step is still on its way to disk, and the newest step there. With `begins`, a full disk
    /// gets one more try.
    fn retry_disk(&self, begins: bool) -> Result<(bool, Option<u64>)>;
    /// How much this rank's disk can hold.
    fn measure_disk(&self) -> Result<Option<Capacity>>;
    /// The kept steps that were deleted under the job, each in words.
    fn find_deleted_steps(&self) -> Result<Vec<String>>;
}

/// The plan that counts, and the facts for the next proposal.
#[derive(Serialize, Deserialize)]
pub(crate) struct Planned {
    pub(crate) plan: Plan,
    /// For the other ranks: the leader's.
    pub(crate) intervals: Option<Intervals>,
    pub(crate) experience: Experience,
    pub(crate) lost_work: Option<LostWork>,
    /// A slow tier has an extra slot, or can expect one.
    pub(crate) has_spare_memory: bool,
}

/// The file in which a trainer records its progress.
pub(crate) struct ProgressFile {
    pub(crate) file: File,
    /// The tiers that this rank has restored from.
    pub(crate) tiers: BTreeSet<String>,
}

/// A slot that is being filled.
pub(crate) trait SlotLease: Send {
    /// The mapped memory to copy into.
    fn map(&self) -> &Arc<SlotMap>;
    /// Publishes the filled slot in the ram tier: the payload gets its name first, then the manifest
    /// appears.
    fn publish(self: Box<Self>, filled: FilledSlot) -> Result<()>;
}

/// Describes a filled slot for publishing.
pub(crate) struct FilledSlot {
    pub(crate) identity: Identity,
    /// Exact length of the payload in bytes.
    pub(crate) len: u64,
    pub(crate) described: SlotDescription,
    pub(crate) save: Save,
}
