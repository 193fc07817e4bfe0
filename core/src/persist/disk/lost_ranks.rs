//! Writes the step that has survived to a shared folder after a node of the job was lost. The lane cannot do
//! that any more, because it needs the leader and a report of every rank. Nodes with disks of their own use
//! `persist::disk_replicas::rescue` instead.
//!
//! # Invariants
//!
//! - No decision is recorded and no file is deleted. The lost node may be alive and write the same bytes.
//! - The other ranks share the lost ones' shards, and the lowest of them seals.
//! - Nothing is written after a newer start has begun, or after the run was deleted.

use std::{mem::discriminant, time::Duration};

use super::{DiskLane, replica::DiskReplica};
use crate::{
    catalog::{
        attempt,
        commit::{Gathered, TierListing, gather},
    },
    config::job::is_marked_as_shared,
    error::{Error, ErrorKind, Result},
    format::paths::{CheckpointKey, SEAL},
    ids::Rank,
    persist::earlier::in_charge::assign,
    tier::find_record,
    util::notify::locked,
};

/// A job that restarts within this time writes the step itself. It is also the pause after a failure.
const PAUSE: Duration = Duration::from_secs(10);
/// All remaining ranks ask the file server for the seal.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How far a rank is with its part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RescueStage {
    #[default]
    NotNeeded,
    /// It writes its shards from this time on.
    Due(Duration),
    /// It tries again at this time.
    Failed(Duration),
    /// It waits for the seal of `step`.
    Written {
        step: u64,
        look_at: Duration,
    },
    Sealed(u64),
}

impl DiskLane {
    pub(in crate::persist) fn rescue_stage(&self) -> RescueStage {
        locked(&self.state).rescue
    }

    /// Takes this rank's part, if a node is lost. A failure here fails no other step.
    pub(in crate::persist) fn write_for_lost_ranks(&self) -> bool {
        let now = self.context.clock.monotonic();
        let before = self.rescue_stage();
        let after = self.next_stage(before, now).unwrap_or_else(|e| {
            let is_news = !matches!(before, RescueStage::Failed(_));
            if is_news && e.kind() != ErrorKind::Fenced {
                let text = format!(
                    "a node of the job is gone, and the others could not write its last step to {}: {}. \
                     They keep trying. Restart the job on them, so that it can resume from their RAM",
                    self.context.config.home().display(),
                    e.chain()
                );
                self.context.event_log.warn("disk_failed", None, text);
            }
            RescueStage::Failed(self.context.clock.monotonic() + PAUSE)
        });
        locked(&self.state).rescue = after;
        discriminant(&after) != discriminant(&before)
    }

    fn next_stage(&self, stage: RescueStage, now: Duration) -> Result<RescueStage> {
        let Some(peers) = self.peers.as_ref().filter(|peers| peers.replicas() > 0) else {
            return Ok(RescueStage::NotNeeded);
        };
        let Some((key, survivors)) = peers.surviving_step().zip(peers.surviving_ranks()) else {
            return Ok(RescueStage::NotNeeded);
        };
        let step = key.step.0;
        match stage {
            RescueStage::NotNeeded if !self.is_folder_shared() => Ok(stage),
            _ if self.sealed() >= Some(step) => Ok(RescueStage::Sealed(step)),
            RescueStage::NotNeeded if self.has_seal(&key)? => Ok(RescueStage::Sealed(step)),
            RescueStage::NotNeeded => Ok(RescueStage::Due(now + PAUSE)),
            RescueStage::Due(at) | RescueStage::Failed(at) if now < at => Ok(stage),
            RescueStage::Sealed(sealed) if sealed == step => Ok(stage),
            RescueStage::Written { look_at, .. } if now < look_at => Ok(stage),
            RescueStage::Written { step: written, .. } if written == step => {
                let disk = &*self.context.disk;
                if find_record(disk, &key.file(SEAL))?.is_some() {
                    disk.confirm(&key.dir())?;
                    return Ok(RescueStage::Sealed(step));
                }
                if survivors.first() == Some(&self.context.config.rank) {
                    self.seal_if_complete(&key)?;
                }
                Ok(RescueStage::Written { step, look_at: now + LOOK_EVERY })
            }
            _ => {
                self.write_share_of(&key, &survivors)?;
                Ok(RescueStage::Written { step, look_at: now })
            }
        }
    }

    fn is_folder_shared(&self) -> bool {
        let was_found_shared = self.replica.as_ref().is_some_and(DiskReplica::was_found_shared);
        let may_be_shared = self.context.disk.is_shared() && !self.has_disk_replicas();
        !self.context.is_bucket_only()
            && (was_found_shared
                || may_be_shared
                || is_marked_as_shared(&self.context.config.home()))
    }

    /// Fails unless the folder still belongs to this start.
    fn check_folder(&self) -> Result<()> {
        let own = self.context.record.attempt;
        let (record, _) = attempt::read(&[&*self.context.disk], own.number)?;
        self.check_fence()?;
        if record.attempt != own || self.context.lifecycle.is_fenced() {
            return Err(Error::Fenced { why: "a newer start of this run has begun".into() });
        }
        Ok(())
    }

    fn write_share_of(&self, key: &CheckpointKey, survivors: &[u32]) -> Result<()> {
        let context = &self.context;
        for rank in assign(&context.savers_of(key.step.0)?, survivors, &[context.config.rank]) {
            self.check_folder()?;
            let listing = TierListing::of(&*context.disk, key)?;
            if listing.deleted {
                return Err(Error::Fenced { why: format!("{key} is being deleted") });
            }
            if !listing.has(Rank(rank)) {
                context.write_shard(&context.find_shard(key, Rank(rank))?, &*context.disk)?;
            }
        }
        Ok(())
    }

    fn seal_if_complete(&self, key: &CheckpointKey) -> Result<()> {
        let disk = &*self.context.disk;
        let savers = self.context.savers_of(key.step.0)?;
        if let Gathered::Complete(complete) = gather(disk, key, &savers)? {
            self.check_folder()?;
            complete.seal(disk)?;
            tracing::info!("a node of the job is gone; {key} is on disk now");
        }
        Ok(())
    }
}
