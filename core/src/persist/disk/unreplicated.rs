//! Lets the disk go on with newer steps while the disk replicas of an older one are slow.
//!
//! A round normally ends with its seal, which needs the disk replicas. If those take long and a newer step
//! waits, each rank reports that its own disk has the shard. The leader then records the step as
//! *unreplicated*, and begins the next round. The unreplicated steps get their replicas and their seals
//! beside the rounds, oldest first. After a power cut, a start resumes from them as from any complete step.
//!
//! # Invariants
//!
//! - A seal still means two disks. So the loss of a node never leaves a sealed step without a shard, and
//!   retention, which counts sealed steps, keeps the newest one that has both copies.
//! - Of the unreplicated steps, the oldest, the newest and the kept ones stay. The leader drops the others.
//! - A rank that does not report keeps the round open until the seal. That is so if its disk has little room
//!   or has refused the shard.

use std::time::Duration;

use super::{DiskLane, DiskTransfer, OwnWrite, space};
use crate::{
    catalog::{commit::TierListing, survey::CheckpointListing},
    error::Result,
    format::paths::CheckpointKey,
    persist::{
        ledger::{Event, Source},
        outcome::Outcome,
        save::Level,
    },
    util::{clock::Deadline, notify::locked},
};

/// Replicas are slow if they take so many times as long as the rank's own write. If they are faster, the
/// disks are the limit, and a further write would only take their time away from the replicas.
const SLOW_FACTOR: u32 = 2;

/// Replicas that arrive within this time are never slow.
const SLOW_AFTER: Duration = Duration::from_millis(100);

/// The disk must have room for so many steps: for two more unreplicated ones, and for replicas of others.
const STEPS_OF_ROOM: u64 = 4;

/// Whether this rank has reported that its own disk has the shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OwnReport {
    #[default]
    NotYet,
    Sent,
    NoRoom,
}

impl DiskLane {
    /// Oldest first.
    pub(in crate::persist) fn unreplicated(&self) -> Vec<u64> {
        locked(&self.state).unreplicated.keys().copied().collect()
    }

    pub(in crate::persist) fn is_unreplicated(&self, step: u64) -> bool {
        locked(&self.state).unreplicated.contains_key(&step)
    }

    /// The step whose replicas and seal come next.
    pub(in crate::persist) fn next_to_seal(&self) -> Option<u64> {
        self.unreplicated().first().copied().or_else(|| self.now())
    }

    /// Ends the round without its seal, if its replicas are slow and a newer step waits. True if it has.
    pub(super) fn leave_replicas_behind(&self) -> Result<bool> {
        let context = &self.context;
        let Some((step, report)) = self.round_with_slow_replicas() else { return Ok(false) };
        let candidates = self.candidates();
        if !context.ask(|plan| plan.may_leave_replicas_behind(&candidates)) {
            return Ok(false);
        }
        if report == OwnReport::NotYet {
            self.report_own_disk(step)?;
            return Ok(true);
        }
        let is_decided_here = report == OwnReport::Sent && context.config.leads();
        if !is_decided_here
            || !context.decisions.progress.all_on_own_disks(step, &context.config)?
        {
            return Ok(false);
        }
        context.decisions.record_unreplicated(step)?;
        self.add_unreplicated(step)?;
        context.read_marks()?;
        for older in context.ask(|plan| plan.superseded_on_disk()) {
            context.decisions.drop_unreplicated(older)?;
            self.drop_unreplicated(older);
        }
        Ok(true)
    }

    fn round_with_slow_replicas(&self) -> Option<(u64, OwnReport)> {
        let time = self.context.clock.monotonic();
        let has_replicas = self.has_disk_replicas();
        let state = locked(&self.state);
        let now = state.now.as_ref().filter(|_| has_replicas && state.refusal.is_none())?;
        let OwnWrite { ended_at, took } = now.own_write?;
        let is_slow = time.saturating_sub(ended_at) >= SLOW_AFTER.max(SLOW_FACTOR * took);
        is_slow.then_some((now.step, now.own_report))
    }

    fn report_own_disk(&self, step: u64) -> Result<()> {
        let context = &self.context;
        let key = context.key_of(step);
        let listings = vec![TierListing::of(&*context.disk, &key)?];
        let step_bytes = space::bytes_of(&*context.disk, &CheckpointListing { key, listings });
        if context.disk_limits.spare_bytes() < STEPS_OF_ROOM.saturating_mul(step_bytes) {
            self.with_transfer(step, |it| it.own_report = OwnReport::NoRoom);
            return Ok(());
        }
        self.with_transfer(step, |it| it.may_have_reported = true);
        self.report_non_finite(step)?; // Another agent would not know it.
        self.keep_roster();
        context.decisions.progress.report_on_own_disk(step, context.config.rank)?;
        self.with_transfer(step, |it| it.own_report = OwnReport::Sent);
        Ok(())
    }

    /// Reads which steps the leader has recorded as unreplicated, or has dropped. True if there was news.
    pub(super) fn follow_unreplicated(&self) -> Result<bool> {
        let decisions = &self.context.decisions;
        if !decisions.is_spread() {
            return Ok(false); // Only a single rank has such steps then, and it records nothing.
        }
        let recorded = decisions.unreplicated()?;
        let has_ended = |step| -> Result<bool> {
            Ok(decisions.was_sealed(step)? || decisions.gave_up(step)?.is_some())
        };
        let mut has_moved = false;
        for &step in &recorded {
            let is_new = !self.is_unreplicated(step) && Some(step) > self.sealed();
            if is_new && !has_ended(step)? {
                self.add_unreplicated(step)?;
                has_moved = true;
            }
        }
        for step in self.unreplicated() {
            if !recorded.contains(&step) && !has_ended(step)? {
                self.drop_unreplicated(step);
                has_moved = true;
            }
        }
        Ok(has_moved)
    }

    fn add_unreplicated(&self, step: u64) -> Result<()> {
        let context = &self.context;
        let is_written = self.with_transfer(step, |it| it.own_write.is_some()) == Some(true);
        // An earlier agent has written it, or the round has failed here since.
        if !is_written && !self.has_own_shards(&context.key_of(step))? {
            let why = format!("the disk of rank {} has lost its shard", context.config.rank);
            return self.give_up(step, &why.into()).map(drop);
        }
        let mut shards = self.shards.lock();
        if let Some(save) = shards.take_for_disk(step).filter(|it| it.is_pending(Level::Disk)) {
            shards.watched.insert(step, save);
        }
        let mut state = locked(&self.state);
        let round = state.now.take_if(|now| now.step == step);
        let mut transfer = round.unwrap_or_else(|| self.transfer(step));
        let ended_at = context.clock.monotonic();
        transfer.own_write.get_or_insert(OwnWrite { ended_at, took: Duration::ZERO });
        state.unreplicated.insert(step, transfer);
        context.apply(Event::Unreplicated(step));
        drop(state);
        context.note_readable(step, Source::Usual);
        context.notifier.notify();
        Ok(())
    }

    /// `step` has failed. The record of that may be deleted before the next seal, so this one goes first.
    pub(super) fn forget_unreplicated(&self, step: u64) {
        let decisions = &self.context.decisions;
        let is_recorded = || decisions.unreplicated().is_ok_and(|all| all.contains(&step));
        if self.context.config.leads() && is_recorded() {
            let _ = decisions.drop_unreplicated(step); // The next seal deletes it too.
        }
    }

    fn has_own_shards(&self, key: &CheckpointKey) -> Result<bool> {
        let listing = TierListing::of(&*self.context.disk, key)?;
        let ranks = self.context.own_shards(key.step.0)?;
        Ok(!listing.deleted && ranks.into_iter().all(|rank| listing.has(rank)))
    }

    /// All disks have a newer step, so `step` gets no replicas and no seal.
    fn drop_unreplicated(&self, step: u64) {
        let mut shards = self.shards.lock();
        locked(&self.state).unreplicated.remove(&step);
        self.context.apply(Event::Superseded(step));
        if let Some(save) = shards.take_for_disk(step) {
            let newer = self.chosen().unwrap_or(step);
            self.context.set_outcome(&save, Level::Disk, Outcome::Passed(newer));
        }
        drop(shards);
        self.retain();
        self.context.notifier.notify();
    }

    /// The steps that were dropped, of those that the disk has.
    pub(super) fn dropped_among(&self, found: &[CheckpointListing]) -> Vec<CheckpointKey> {
        let unreplicated = self.unreplicated();
        let is_dropped = |key: &&CheckpointKey| {
            let step = key.step.0;
            self.context.is_own(key)
                && Some(&step) < unreplicated.last()
                && !unreplicated.contains(&step)
        };
        found.iter().map(|it| &it.key).filter(is_dropped).cloned().collect()
    }

    /// An unreplicated step is sealed. The time that newer steps have waited for it does not count.
    pub(super) fn renew_deadlines(&self) {
        let deadline = Deadline::after(&*self.context.clock, self.context.config.disk_wait);
        let state = &mut *locked(&self.state);
        for transfer in state.unreplicated.values_mut().chain(&mut state.now) {
            transfer.deadline = deadline;
        }
    }

    /// Calls `access` with the copy of `step`, if that is the running round or an unreplicated step.
    pub(super) fn with_transfer<T>(
        &self,
        step: u64,
        access: impl FnOnce(&mut DiskTransfer) -> T,
    ) -> Option<T> {
        let state = &mut *locked(&self.state);
        let round = state.now.as_mut().filter(|now| now.step == step);
        round.or(state.unreplicated.get_mut(&step)).map(access)
    }
}
