//! One rank in an agent: its `LocalSession`, its trainer, and the slots that the trainer is filling.
//!
//! # Invariants
//!
//! - A slot that is being filled stays busy until it is published, returned, or its trainer is dead.
//! - Only the newest connection of a trainer can change anything. An older one that is still open is
//!   ignored.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use tierkeep_proto::trainer as wire;

use super::{
    process::{Peer, UserIds},
    reported::{ReportedSaves, SaveProgress},
};
use crate::{
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Step,
    persist::{Persister, RescueStage, save::Save},
    restore::shard::ShardReader,
    session::{
        CloseMode,
        local::{LocalAttempt, LocalSession},
    },
    tier::memory::slots::SlotGuard,
    util::{clock::Clock, notify::locked, thread},
};

/// A slot that the trainer is filling.
pub(super) struct LeasedSlot {
    pub(super) filling: SlotGuard,
    pub(super) persister: Arc<Persister>,
    pub(super) save: Save,
    /// When the trainer asked for the slot.
    pub(super) since: Duration,
}

impl Default for Trainer {
    fn default() -> Self {
        Self::Gone { since: Duration::ZERO }
    }
}

/// Whether the rank has a trainer.
enum Trainer {
    /// The trainer is alive, and last used this connection. `hung_up`: when that connection ended.
    Alive { connection: u64, peer: Arc<Peer>, hung_up: Option<Duration> },
    /// There has been no trainer since this time.
    Gone { since: Duration },
}

#[derive(Default)]
struct State {
    trainer: Trainer,
    in_hand: HashMap<u64, LeasedSlot>,
    /// Filled slots that are being published at this moment.
    publishing: HashSet<u64>,
    /// Slots that the trainer has mapped.
    mapped: HashSet<u64>,
    saves: ReportedSaves,
    shard: Option<ShardReader>,
}

/// One rank that an agent owns.
pub(super) struct HostedRank {
    pub(super) session: Arc<LocalSession>,
    pub(super) who: UserIds,
    /// The message with which the trainer took the rank.
    pub(super) open: wire::Open,
    state: Mutex<State>,
    /// The counters as they were last sent to the trainer.
    pub(super) reported_counts: Mutex<wire::Counts>,
    /// When its last checkpoints were saved. An upload may end after their manifests have left the node.
    pub(super) save_times: Mutex<VecDeque<(CheckpointKey, u64)>>,
}

impl std::fmt::Debug for HostedRank {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostedRank").field("name", &self.name()).finish_non_exhaustive()
    }
}

/// The agent cannot see the death of a trainer in another pid namespace. Such a trainer counts as dead
/// after it has been disconnected for this long. The kernel closes its socket when a connection ends,
/// so a live trainer would have reconnected.
const UNSEEN: Duration = Duration::from_secs(60);

impl HostedRank {
    pub(super) fn new(
        session: LocalSession,
        open: &wire::Open,
        connection: u64,
        peer: Arc<Peer>,
    ) -> Self {
        let who = peer.who.clone();
        let open = wire::Open { back: None, ..open.clone() };
        let trainer = Trainer::Alive { connection, peer, hung_up: None };
        let state = State { trainer, ..State::default() };
        let state = Mutex::new(state);
        let reported_counts = Mutex::default();
        Self {
            session: Arc::new(session),
            who,
            open,
            state,
            reported_counts,
            save_times: Mutex::default(),
        }
    }

    /// A rank that an earlier agent owned. `peer` is its trainer, if that is still alive.
    pub(super) fn left(
        session: LocalSession,
        who: UserIds,
        open: wire::Open,
        peer: Option<Peer>,
        clock: &dyn Clock,
    ) -> Self {
        let now = clock.monotonic();
        let trainer = match peer {
            Some(peer) => {
                Trainer::Alive { connection: 0, peer: Arc::new(peer), hung_up: Some(now) }
            }
            None => Trainer::Gone { since: now },
        };
        let state = State { trainer, ..State::default() };
        let state = Mutex::new(state);
        let reported_counts = Mutex::default();
        Self {
            session: Arc::new(session),
            who,
            open,
            state,
            reported_counts,
            save_times: Mutex::default(),
        }
    }

    /// `rank 3 of /ckpt/run`, for messages.
    pub(super) fn name(&self) -> String {
        let config = &self.session.storage.config;
        format!("rank {} of {}", config.rank, config.destination.display())
    }

    /// The process id of the trainer, if it is alive as far as the agent knows.
    pub(super) fn trainer(&self) -> Option<u32> {
        match &locked(&self.state).trainer {
            Trainer::Alive { peer, .. } => Some(peer.pid),
            Trainer::Gone { .. } => None,
        }
    }

    /// The attempt that a trainer's request belongs to.
    pub(super) fn attempt(&self) -> Result<LocalAttempt> {
        self.session.check_open(true)?;
        self.session.attempt().ok_or_else(|| {
            Error::invalid("the client must start or resume the run before this request")
        })
    }

    /// For how long there has been no trainer.
    pub(super) fn gone_for(&self, clock: &dyn Clock) -> Option<Duration> {
        match &locked(&self.state).trainer {
            Trainer::Alive { .. } => None,
            Trainer::Gone { since } => Some(clock.monotonic().saturating_sub(*since)),
        }
    }

    /// The process id of the trainer, if it is alive and another process than `newcomer`.
    pub(super) fn other_trainer(&self, newcomer: &Peer) -> Option<u32> {
        match &locked(&self.state).trainer {
            Trainer::Alive { peer, .. } if !peer.is(newcomer) => Some(peer.pid),
            _ => None,
        }
    }

    /// The same trainer is back, through another connection.
    ///
    /// # Errors
    /// The trainer has already come back through a newer connection.
    pub(super) fn reconnect(
        &self,
        connection: u64,
        peer: Arc<Peer>,
        back: &wire::Back,
    ) -> Result<()> {
        let mut state = locked(&self.state);
        if matches!(&state.trainer, Trainer::Alive { connection: newer, .. } if *newer > connection)
        {
            return Err(Error::Fenced {
                why: "this connection is outdated, because the client process has already \
                 reconnected to the agent"
                    .into(),
            });
        }
        state.trainer = Trainer::Alive { connection, peer, hung_up: None };
        state.mapped = back.mapped.iter().copied().collect();
        // The trainer does not know about some of its slots, because the answer to its lease was lost.
        // Free them.
        let known: HashSet<u64> = back.filling.iter().map(|f| f.slot).collect();
        let unknown: Vec<u64> =
            state.in_hand.keys().filter(|slot| !known.contains(slot)).copied().collect();
        let dropped: Vec<_> = unknown.iter().filter_map(|s| state.in_hand.remove(s)).collect();
        drop(state);
        drop(dropped); // Each slot is free again.
        Ok(())
    }

    /// Leases slots to a trainer that was filling them under an agent that is gone. Returns the slots
    /// that it has lost.
    pub(super) fn take_in_hand(&self, filling: &[wire::Filling]) -> Vec<u64> {
        let mut lost = Vec::new();
        for wire::Filling { slot, step } in filling {
            let state = locked(&self.state);
            if state.in_hand.contains_key(slot) || state.publishing.contains(slot) {
                continue;
            }
            drop(state);
            let Some((record, persister)) = self.session.running() else {
                lost.push(*slot);
                continue;
            };
            let key = CheckpointKey::new(Step(*step), &record.attempt);
            if self.session.storage.pool.has(*slot, &key) {
                continue; // It is published, only the answer was lost.
            }
            match self.session.storage.pool.refill(*slot) {
                Some(filling) => {
                    let save = self.follow_save(*step);
                    let since = self.session.storage.clock.monotonic();
                    let in_hand = LeasedSlot { filling, persister, save, since };
                    locked(&self.state).in_hand.insert(*slot, in_hand);
                }
                None => lost.push(*slot),
            }
        }
        lost
    }

    /// The connection has ended. `dead`: so has its process.
    pub(super) fn hung_up(&self, id: u64, dead: bool, clock: &dyn Clock) {
        let mut state = locked(&self.state);
        match &mut state.trainer {
            Trainer::Alive { connection, hung_up, .. } if *connection == id => {
                hung_up.get_or_insert(clock.monotonic());
            }
            _ => return,
        }
        drop(state);
        if dead {
            self.report_death();
            self.died(clock);
        }
    }

    /// True if the trainer has died, and the agent has not noticed it yet.
    pub(super) fn has_lost_trainer(&self, clock: &dyn Clock) -> bool {
        match &locked(&self.state).trainer {
            Trainer::Gone { .. } => false,
            Trainer::Alive { peer, hung_up, .. } => peer.is_dead().unwrap_or_else(|| {
                hung_up.is_some_and(|since| clock.monotonic().saturating_sub(since) > UNSEEN)
            }),
        }
    }

    /// True if the trainer is known to be alive. One that the agent cannot see must be connected.
    pub(super) fn has_live_trainer(&self) -> bool {
        match &locked(&self.state).trainer {
            Trainer::Gone { .. } => false,
            Trainer::Alive { peer, hung_up, .. } => !peer.is_dead().unwrap_or(hung_up.is_some()),
        }
    }

    /// Checks whether the trainer died unnoticed, and frees its slots if it did.
    pub(super) fn check_trainer(&self, clock: &dyn Clock) {
        if self.has_lost_trainer(clock) {
            self.report_death();
            self.died(clock);
        }
    }

    /// Tells the other ranks. This runs on a thread of its own, because the leader's node may be lost too.
    fn report_death(&self) {
        let config = &self.session.storage.config;
        let Some((_, persister)) = self.session.running() else { return };
        if config.is_lone() || persister.is_fenced() {
            return;
        }
        let rank = config.rank;
        let record = move || {
            if let Err(e) = persister.decisions().record_loss(rank) {
                tracing::debug!("could not record the death of rank {rank}: {}", e.chain());
            }
        };
        if let Err(e) = thread::try_spawn("tierkeep-decide", record) {
            tracing::error!("could not start a thread to record the death of rank {rank}: {e}");
        }
    }

    /// There is no trainer any more. Slots that it was filling become free. Its published shards still
    /// go to other tiers.
    pub(super) fn died(&self, clock: &dyn Clock) {
        let mut state = locked(&self.state);
        state.trainer = Trainer::Gone { since: clock.monotonic() };
        let in_hand = std::mem::take(&mut state.in_hand);
        state.mapped.clear();
        state.shard = None;
        drop(state);
        let count = in_hand.len();
        drop(in_hand);
        self.session.end_start();
        self.session.storage.notifier.notify();
        tracing::info!(
            "the client process of {} is gone{}",
            self.name(),
            if count > 0 { ", in the middle of a copy" } else { "" }
        );
    }

    /// Records for the leader that this rank has closed and needs no more decisions.
    pub(super) fn announce_close(&self) {
        let Some((_, persister)) = self.session.running() else { return };
        if persister.decisions().is_spread()
            && let Err(e) =
                persister.decisions().progress.announce_close(self.session.storage.config.rank)
        {
            tracing::debug!("{}: {}", self.name(), e.chain());
        }
    }

    /// True if this rank leads ranks on other nodes, and some of them have not closed.
    pub(super) fn is_asked(&self) -> bool {
        let Some((_, persister)) = self.session.running() else { return false };
        let config = &self.session.storage.config;
        let decisions = persister.decisions();
        let Some(kept) = decisions.kept_here().filter(|_| config.leads()) else { return false };
        let mut ranks = vec![config.rank];
        let joined = kept.each_claim(|claim| ranks.push(claim.rank));
        !joined.and_then(|()| decisions.progress.all_closed(ranks.into_iter())).unwrap_or(false)
    }

    /// True if this rank has led ranks on other nodes, and all of them have closed.
    fn is_left(&self) -> bool {
        let Some((_, persister)) = self.session.running() else { return false };
        let leads = self.session.storage.config.leads() && persister.decisions().is_spread();
        leads && !self.is_asked()
    }

    /// True if an attempt has started.
    pub(super) fn has_begun(&self) -> bool {
        self.session.running().is_some()
    }

    /// True if nothing is lost when the memory is freed.
    pub(super) fn is_durable(&self) -> bool {
        match self.session.running() {
            Some((_, persister)) => persister.is_durable(),
            // An earlier attempt left these shards. Nothing copies them to other tiers until an attempt
            // starts.
            None => self.session.storage.pool.holds().is_empty(),
        }
    }

    /// True if the agent can end this rank's session. Either there has been no trainer for `idle` and
    /// nothing is lost with the memory, or no attempt was started here. In the second case the rank
    /// goes back to its earlier attempt.
    pub(super) fn is_done(&self, clock: &dyn Clock, idle: Duration) -> bool {
        let Some(gone) = self.gone_for(clock) else { return false };
        let Some((_, persister)) = self.session.running() else { return true };
        if self.is_left() {
            persister.flush_now(); // The last step may not have been due for disk.
        } else if gone < idle {
            return false;
        }
        let carried = !persister.is_carrying() && (persister.is_durable() || persister.is_fenced());
        carried && (persister.is_fenced() || !persister.is_sending())
    }

    /// True if the newest step is durable, and nothing is copied from the slots to disk. An upload to the
    /// bucket may go on, because it reads from disk.
    pub(super) fn may_free_slots(&self) -> bool {
        let Some((_, persister)) = self.session.running() else { return false };
        let reads_slots = self.session.storage.config.is_bucket_only() && persister.is_sending();
        !persister.is_carrying() && persister.is_durable() && !reads_slots
    }

    /// True while a checkpoint is being written to disk, or is about to be.
    pub(super) fn is_busy(&self) -> bool {
        self.session.running().is_some_and(|(_, persister)| persister.is_carrying())
    }

    /// True until it has tried once to write its share of a lost node's last step to a shared folder.
    pub(super) fn is_rescuing(&self) -> bool {
        let stage = self.session.running().map(|(_, persister)| persister.rescue_stage());
        matches!(stage, Some(RescueStage::Due(_)))
    }

    /// True while a checkpoint is being uploaded to the bucket.
    pub(super) fn is_sending(&self) -> bool {
        self.session.running().is_some_and(|(_, persister)| persister.is_sending())
    }

    /// Ends the session.
    pub(super) fn end(&self, ending: CloseMode) {
        // The memory is freed, so the next agent must not recover this rank.
        if ending == CloseMode::Done
            && let Err(e) = self.forget()
        {
            tracing::warn!("{}: {}", self.name(), e.chain());
        }
        let in_hand = std::mem::take(&mut locked(&self.state).in_hand);
        self.session.shut(ending);
        drop(in_hand);
    }

    /// Creates the save of a step. From now on, its progress is reported to the trainer.
    pub(super) fn follow_save(&self, step: u64) -> Save {
        locked(&self.state).saves.follow(step, self.session.storage.notifier.clone())
    }

    pub(super) fn save(&self, step: u64) -> Option<Save> {
        locked(&self.state).saves.get(step)
    }

    /// How far each save is, by step.
    pub(super) fn progress(&self) -> BTreeMap<u64, SaveProgress> {
        locked(&self.state).saves.progress()
    }

    /// Called after the trainer was told `progress`.
    pub(super) fn mark_reported(&self, progress: &BTreeMap<u64, SaveProgress>) {
        locked(&self.state).saves.mark_reported(progress);
    }

    pub(super) fn forget_saves(&self) {
        locked(&self.state).saves.clear();
        locked(&self.session.storage.event_log.failures).restart();
    }

    /// Leases the slot to the trainer. Returns true if the trainer has mapped it before. Fails if the
    /// trainer does not use this connection any more.
    pub(super) fn hand_out(&self, connection: u64, in_hand: LeasedSlot) -> Result<bool> {
        let inode = in_hand.filling.slot().inode();
        let mut state = locked(&self.state);
        if !state.speaks(connection) {
            drop(state);
            drop(in_hand);
            return Err(Error::Fenced { why: "the client process is gone".into() });
        }
        let mapped = !state.mapped.insert(inode);
        state.in_hand.insert(inode, in_hand);
        Ok(mapped)
    }

    /// Ends the lease of a slot, filled or not. Returns `None` if the slot is not leased, or for
    /// another step than `step`.
    pub(super) fn take_back(&self, connection: u64, slot: u64, step: u64) -> Option<LeasedSlot> {
        let mut state = locked(&self.state);
        if !state.speaks(connection) {
            return None; // The trainer has it through a newer connection.
        }
        state.in_hand.get(&slot).filter(|h| h.save.step() == step)?;
        state.in_hand.remove(&slot)
    }

    /// Ends the lease of a slot that is filled with `step`. The slot counts as being published until
    /// [`is_published`](Self::is_published).
    pub(super) fn take_filled(&self, slot: u64, step: u64) -> Option<LeasedSlot> {
        let mut state = locked(&self.state);
        state.in_hand.get(&slot).filter(|h| h.save.step() == step)?;
        state.publishing.insert(slot);
        state.in_hand.remove(&slot)
    }

    /// Called when publishing the slot has ended, with or without success.
    pub(super) fn is_published(&self, slot: u64) {
        locked(&self.state).publishing.remove(&slot);
        self.session.storage.notifier.notify();
    }

    /// True while some request is publishing the slot.
    pub(super) fn is_publishing(&self, slot: u64) -> bool {
        locked(&self.state).publishing.contains(&slot)
    }

    /// Slots that the trainer has not mapped, `most` of them at most. From now on they count as mapped.
    pub(super) fn unmapped(&self, most: usize) -> Vec<Arc<crate::tier::memory::slot::Slot>> {
        let ready = self.session.storage.pool.ready_slots();
        let mut state = locked(&self.state);
        let new = ready.into_iter().filter(|slot| !state.mapped.contains(&slot.inode()));
        let new: Vec<_> = new.take(most).collect();
        state.mapped.extend(new.iter().map(|slot| slot.inode()));
        new
    }

    /// Slots that the trainer has mapped and that do not exist any more. Each is returned once.
    pub(super) fn gone(&self) -> Vec<u64> {
        let mut state = locked(&self.state);
        if state.mapped.is_empty() {
            return Vec::new();
        }
        let here = self.session.storage.pool.inodes();
        let gone: Vec<u64> = state.mapped.iter().filter(|s| !here.contains(s)).copied().collect();
        for slot in &gone {
            state.mapped.remove(slot);
        }
        gone
    }

    pub(super) fn set_shard(&self, shard: Option<ShardReader>) {
        locked(&self.state).shard = shard;
    }

    pub(super) fn shard(&self) -> Option<ShardReader> {
        locked(&self.state).shard.clone()
    }
}

impl State {
    fn speaks(&self, id: u64) -> bool {
        matches!(self.trainer, Trainer::Alive { connection, .. } if connection == id)
    }
}

pub(super) fn is_busy(hosted: &HostedRank) -> bool {
    hosted.session.running().is_some_and(|(_, persister)| persister.is_busy())
}
