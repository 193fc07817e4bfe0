//! Stores the step that has survived in a shared folder and in the bucket, after a node of the job was lost.
//! The rounds cannot do that any more, because they need the leader and a report of every rank. Nodes with
//! disks of their own use `persist::disk_replicas::rescue` instead.
//!
//! # Invariants
//!
//! - The other ranks share the lost ones' shards, and the lowest of them seals. If another node is lost
//!   meanwhile, they share its work too.
//! - The rounds continue as before if the node returns.

use std::{sync::Mutex, time::Duration};

use super::{
    Persister,
    finish::{Finish, assign, check_fence},
    ledger::Event,
    outcome::Outcome,
    save::Level,
};
use crate::{
    catalog::survey::exists,
    error::{Error, Result},
    format::paths::SEAL,
    ids::Rank,
    tier::TierKind,
    util::{
        backoff::{Backoff, NextTry},
        notify::locked,
    },
};

/// A job that restarts within this time writes the step to the folder itself. It is also the pause after a
/// failed write.
const FOLDER_PAUSE: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(10));
/// All remaining ranks ask the file server for the seal.
const FOLDER_LOOK: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(1));
/// The pause between two tries in the bucket.
const BUCKET_PAUSE: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));

/// How far a rank is with its part of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RescueStage {
    #[default]
    NotNeeded,
    /// It has not tried yet.
    Due(u64),
    Failed,
    /// It waits for the seal.
    Written {
        step: u64,
    },
    Sealed(u64),
}

/// A rank's part in one tier. Only the thread of that tier changes it.
#[derive(Clone, Debug, Default)]
pub(super) struct Rescue {
    stage: RescueStage,
    /// The shards that it has written, in the stage `Written`.
    share: Vec<u32>,
    next_try: NextTry,
}

impl Rescue {
    fn at(stage: RescueStage, next_try: NextTry) -> Self {
        Self { stage, share: Vec::new(), next_try }
    }
}

impl Persister {
    /// How far this rank is with the last step of a lost node, on a shared folder.
    pub(crate) fn rescue_stage(&self) -> RescueStage {
        locked(&self.disk.rescue).stage
    }

    /// Whether `step` got to the bucket without the ranks of a lost node.
    pub(super) fn is_rescued_to_bucket(&self, step: u64) -> bool {
        self.bucket.iter().any(|it| locked(&it.rescue).stage == RescueStage::Sealed(step))
    }

    /// Takes this rank's part in a shared folder. A failure here fails no other step.
    pub(super) fn write_for_lost_ranks(&self) -> bool {
        let before = self.rescue_stage();
        if let Err(e) = self.rescue_to_folder(before) {
            let next_try = NextTry::default().later(FOLDER_PAUSE, self.context.clock.monotonic());
            *locked(&self.disk.rescue) = Rescue::at(RescueStage::Failed, next_try);
            if matches!(e, Error::Fenced { .. } | Error::Broken { .. }) {
                let _ = self.disk.check_fence(); // It ends this start, or else the next try does.
            } else if before != RescueStage::Failed {
                let text = format!(
                    "a node of the job is gone, and the others could not write its last step to {}: {}. \
                     They keep trying. Restart the job on them, so that it can resume from their RAM",
                    self.context.config.home().display(),
                    e.chain()
                );
                self.context.event_log.warn("disk_failed", None, text);
            }
        }
        self.rescue_stage() != before
    }

    fn rescue_to_folder(&self, stage: RescueStage) -> Result<()> {
        let context = &self.context;
        let at_once = NextTry::default();
        let set = |stage, next_try| *locked(&self.disk.rescue) = Rescue::at(stage, next_try);
        let peers = self.peers.as_ref().filter(|peers| peers.replicas() > 0);
        let lost = peers.and_then(|peers| peers.surviving_step().zip(peers.surviving_ranks()));
        let is_new = stage == RescueStage::NotNeeded;
        let Some((key, survivors)) = lost.filter(|_| !is_new || self.disk.is_folder_shared())
        else {
            set(RescueStage::NotNeeded, at_once);
            return Ok(());
        };
        let step = key.step.0;
        let is_waiting = is_new || matches!(stage, RescueStage::Due(_));
        if self.disk.sealed() >= Some(step) || (is_new && self.disk.has_seal(&key)?) {
            set(RescueStage::Sealed(step), at_once);
        } else if is_waiting && context.schedule().expedited >= Some(step) {
            set(RescueStage::Due(step), at_once); // Somebody waits for it.
        } else if is_new {
            set(RescueStage::Due(step), at_once.later(FOLDER_PAUSE, context.clock.monotonic()));
        }
        let tier = &*context.disk;
        let finish =
            Finish { key: &key, tier, fence: || check_fence(tier, context.record.attempt) };
        let copy = |rank| context.write_shard(&context.find_shard(&key, rank)?, tier);
        self.take_part(&self.disk.rescue, &finish, &survivors, copy).map(drop)
    }

    /// Takes this rank's part in the bucket, if the step that has survived or a later one is due there.
    pub(super) fn upload_for_lost_ranks(&self) {
        let context = &self.context;
        let Some((bucket, peers)) = self.bucket.as_ref().zip(self.peers.as_ref()) else { return };
        let Some(key) = peers.surviving_step() else { return };
        let step = key.step.0;
        if bucket.sealed() >= Some(step) || self.is_fenced() {
            return;
        }
        let later = Vec::from_iter(self.shards.lock().shards.range(step..).map(|it| *it.0));
        // A new rank has no slot with the step that it resumed from.
        let mut steps = later.into_iter().chain(context.is_parent(step).then_some(step));
        let is_due = steps.any(|step| context.ask(|plan| plan.is_due_for_bucket(step)));
        let Some(survivors) = is_due.then(|| peers.surviving_ranks()).flatten() else { return };
        let copy = |rank| bucket.upload(&key, rank);
        match self.take_part(&bucket.rescue, &bucket.finish(&key), &survivors, copy) {
            Ok(false) => {}
            Ok(true) => {
                context.set_upload_outcome(step, Outcome::Reached);
                context.apply(Event::Arrived(Level::Object, step));
                context.notifier.notify();
            }
            Err(e) => tracing::debug!("{key} is not in the bucket yet: {}", e.chain()),
        }
    }

    /// Copies this rank's share, and seals the step or looks for its seal. True if it has found the seal now.
    fn take_part(
        &self,
        rescue: &Mutex<Rescue>,
        finish: &Finish<'_, impl Fn() -> Result<()>>,
        survivors: &[u32],
        copy: impl Fn(Rank) -> Result<()>,
    ) -> Result<bool> {
        let context = &self.context;
        let Finish { key, tier, .. } = *finish;
        let step = key.step.0;
        let before = locked(rescue).clone();
        if before.stage == RescueStage::Sealed(step)
            || !before.next_try.is_due(context.clock.monotonic())
        {
            return Ok(false);
        }
        let savers = context.savers_of(step)?;
        let share = assign(&savers, survivors, &[context.config.rank]);
        let written = RescueStage::Written { step };
        let mut missing = share.clone();
        missing.retain(|rank| before.stage != written || !before.share.contains(rank));
        let is_sealed = finish.copy_missing(missing, copy).and_then(|()| {
            if exists(tier, &key.file(SEAL))? {
                return tier.confirm(&key.dir()).map(|()| true);
            }
            let seals = survivors.first() == Some(&context.config.rank);
            Ok(seals && finish.seal_if_complete(&savers)?.is_empty())
        });
        let pause = if tier.kind() == TierKind::Object { BUCKET_PAUSE } else { FOLDER_LOOK };
        let next_try = before.next_try.later(pause, context.clock.monotonic());
        *locked(rescue) = match is_sealed {
            Ok(true) => {
                tracing::info!("a node of the job is gone; {key} is in {} now", tier.address());
                Rescue::at(RescueStage::Sealed(step), NextTry::default())
            }
            Ok(false) => Rescue { stage: written, share, next_try },
            Err(_) => Rescue { stage: RescueStage::Failed, share, next_try },
        };
        is_sealed
    }
}
