//! The attempt records while a start runs: making its own durable, and looking for a newer one.

use super::{DiskLane, DiskReplica};
use crate::{
    catalog::attempt::{self, Attempts},
    error::Result,
    format::paths::{ATTEMPTS, parse_attempt_file},
    persist::context::FencedBy,
    tier::fallback::has_refused_records,
    util::{mount::is_local, notify::locked},
};

impl DiskLane {
    /// Syncs what this start, or one that was killed early, has not waited for.
    pub(super) fn sync_start(&self) -> Result<()> {
        let context = &self.context;
        let is_synced = locked(&self.state).is_synced;
        if !is_synced && self.peers.is_none() && is_local(&context.config.home()) {
            attempt::sync_start(&*context.disk, &context.record)?;
        }
        locked(&self.state).is_synced = true;
        Ok(())
    }

    /// Records that this start has its first complete checkpoint. From then on it leads the lineage of the
    /// run.
    pub(in crate::persist) fn join(&self) -> Result<bool> {
        self.replica.iter().for_each(DiskReplica::start);
        self.sync_start()?;
        if !self.context.manages_disk() || locked(&self.state).joined {
            return Ok(false);
        }
        let has_sealed = self.sealed().is_some_and(|step| !self.context.is_earlier(step));
        let is_due = (has_sealed || !self.context.record.replaces) && {
            let shards = self.shards.lock();
            shards.newest.as_ref().is_some_and(|newest| self.context.is_own(newest))
        };
        if is_due {
            attempt::join(&*self.context.disk, &self.context.record.attempt)?;
            locked(&self.state).joined = true;
        }
        Ok(is_due)
    }

    /// Each save lets [`store_refused_records`](Self::store_refused_records) try once more.
    pub(in crate::persist) fn note_save(&self) {
        locked(&self.state).has_offered_records = false;
    }

    /// Offers the disk the attempt records that it has refused. Until it has them, a deletion of the run's
    /// directory cannot be noticed (`restore::deleted`).
    pub(in crate::persist) fn store_refused_records(&self) {
        let has_offered = std::mem::replace(&mut locked(&self.state).has_offered_records, true);
        if !has_offered
            && self.peers.is_some()
            && has_refused_records(&self.context.ram_dir)
            && let Err(e) = self.context.disk.confirm(ATTEMPTS)
        {
            tracing::debug!("still cannot record this launch of the job on disk: {}", e.chain());
        }
    }

    /// If a step in RAM needs nothing else of the disk, this lane's thread makes the check.
    pub(in crate::persist) fn check_fence_soon(&self) -> Result<()> {
        if self.context.decisions.need_disk() {
            return self.check_fence();
        }
        locked(&self.state).is_fence_check_due = true;
        Ok(())
    }

    pub(in crate::persist) fn check_fence_if_due(&self) -> Result<()> {
        let is_due = std::mem::take(&mut locked(&self.state).is_fence_check_due);
        if is_due { self.check_fence() } else { Ok(()) }
    }

    /// The same as [`check_fence`](Self::check_fence), and fails if there is a newer start.
    pub(super) fn require_no_fence(&self) -> Result<()> {
        self.check_fence()?;
        self.context.lifecycle.check_fence()
    }

    /// Checks for a newer start of the job. If there is one, this start completes no checkpoint any more.
    pub(in crate::persist) fn check_fence(&self) -> Result<()> {
        let disk = &*self.context.disk;
        let own = self.context.record.attempt;
        if self.context.decisions.topology.relies_on_leader()? {
            return Ok(());
        }
        // Look at the names first: this check runs often, and there is almost never a newer start.
        let names = disk.list(ATTEMPTS)?;
        let numbers = names.iter().filter_map(|e| parse_attempt_file(&e.name));
        if numbers.max().is_none_or(|number| number <= own.number) {
            return Ok(());
        }
        let attempts = Attempts::load(&[disk, &*self.context.ram])?;
        let Some(newer) = attempts.newest().filter(|r| r.attempt.number > own.number) else {
            return Ok(());
        };
        let number = newer.attempt.number;
        let by = if newer.attempt.id == own.id { FencedBy::Rollback } else { FencedBy::OtherJob };
        let why =
            format!("a newer start of this run has begun (attempt {number}): {own} stops writing");
        self.shards.fence(why, by);
        locked(&self.state).now = None;
        Ok(())
    }
}
