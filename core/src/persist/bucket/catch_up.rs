//! Uploads the kept steps that the rounds have passed (`ledger`). The leader's collector sends all their
//! shards, after each round and for as long as the disks have them.

use super::BucketLane;
use crate::{
    catalog::{
        attempt::{Attempts, Lineage},
        commit::TierListing,
        notes,
        retention::pins,
    },
    error::{Error, Result},
    format::paths::{CheckpointKey, SEAL},
    persist::{
        kept::pin_follows_schedule,
        ledger::{Event, Source, Stage},
        plan::Claim,
        save::Level,
    },
    util::notify::locked,
};

/// Every rank asks the bucket, so each stops after so many steps that are not there yet.
const MISSES_MAX: usize = 4;

impl BucketLane {
    /// The steps that are still to be uploaded outside the rounds, by this start or the next.
    pub(super) fn passed(&self) -> Vec<CheckpointKey> {
        let steps = self.context.ledger().bucket.steps_at(&[Stage::Passed, Stage::Postponed]);
        steps.into_iter().map(|step| self.context.key_of(step)).collect()
    }

    /// For the other ranks: finds the steps that the leader has caught up on. It takes the newest first.
    pub(super) fn look_for_passed(&self) {
        let mut misses = 0;
        for key in self.passed().into_iter().rev() {
            if self.tier.open(&key.file(SEAL)).is_ok() {
                self.context.apply(Event::Arrived(Level::Object, key.step.0));
            } else {
                misses += 1;
            }
            if misses == MISSES_MAX {
                return;
            }
        }
    }

    /// For the leader: uploads the passed and the pinned steps up to `ended` that the bucket lacks. Its
    /// `lineage` may have this start only after a round has succeeded, so steps outside it stay owed.
    pub(super) fn catch_up(
        &self,
        ended: u64,
        lineage: &Lineage,
        is_there: impl Fn(&CheckpointKey) -> bool,
    ) -> Result<()> {
        let disk = &*self.context.disk;
        let mut keys = pins(disk)?;
        keys.retain(|key| {
            !is_there(key) && !pin_follows_schedule(&[disk], key, self.context.config.rank)
        });
        keys.extend(self.passed());
        for key in keys.iter().rev().filter(|key| key.step.0 <= ended) {
            if is_there(key) {
                self.context.apply(Event::Found(key.step.0));
            } else if lineage.contains(key)
                && let Err(e) = self.catch_up_on(key)
            {
                self.context.lifecycle.check()?;
                tracing::info!(
                    "{key} is not in the bucket yet, and is tried again after the next upload: {}",
                    e.chain()
                );
                if locked(&self.state).trouble.is_some() {
                    break; // The others would fail too.
                }
            }
        }
        Ok(())
    }

    fn catch_up_on(&self, key: &CheckpointKey) -> Result<()> {
        let step = key.step.0;
        let stage = self.context.ledger().bucket.stage(step);
        let source = self.source(step);
        // The seal on disk brings another try, and the leader cannot read other nodes' slots without agents.
        if stage == Some(Stage::Postponed) || source == Source::Slot {
            return Ok(());
        }
        // Asked before the listing, because the step may get its seal at any moment.
        let lacks_only_seal = self.context.ask(|plan| plan.is_on_disks_unsealed(step));
        let here = TierListing::of(&*self.context.disk, key)?;
        // An earlier start may have run on other nodes.
        let may_be_elsewhere = !self.context.is_own(key) && stage == Some(Stage::Passed);
        let is_on_disks = here.sealed || lacks_only_seal;
        if source == Source::OtherDisk || (!here.deleted && (is_on_disks || may_be_elsewhere)) {
            // A full disk would call the step lost, and the upload would go on reading the deleted file.
            let may_succeed = locked(&self.state).trouble.is_none();
            self.context.apply(Event::CatchingUp(may_succeed.then_some(step)));
            let sent = self.send_all(key);
            if sent.is_ok() {
                self.context.apply(Event::Found(step));
            }
            self.context.apply(Event::CatchingUp(None));
            match sent {
                Ok(()) => {
                    self.context.notifier.notify(); // The disk may delete it now.
                    return Ok(());
                }
                Err(e @ Error::Lost { .. }) if !here.sealed => {
                    tracing::warn!("{key} is not in the bucket: {}", e.chain());
                }
                Err(e) => return Err(e),
            }
        }
        let has_expired = self.context.ask(|plan| plan.claim(step, Stage::Passed))
            == Claim::WhileOnDisk
            && !self.context.ask(|plan| plan.is_left_to_leader(step))
            && !self.context.is_bucket_only();
        if !has_expired {
            self.warn_too_slow(step);
        }
        self.context.apply(Event::Lost(Level::Object, step));
        Ok(())
    }

    fn send_all(&self, key: &CheckpointKey) -> Result<()> {
        let attempts = Attempts::load(&[&*self.context.disk, &*self.context.ram])?;
        let Some(record) = attempts.find_or_rebuild(&key.attempt) else { return Ok(()) };
        self.send_shards(key, record.savers.clone())?;
        notes::copy(&*self.context.disk, &*self.tier, &[key.clone()].into())?;
        self.seal(key, &record.savers)
    }
}
