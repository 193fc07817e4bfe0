//! Frees a rank whose trainer has ended for another user who may write the run.
//!
//! # Invariants
//!
//! - The new user proves access to the storage of the old session before anything changes.
//! - Steps pass from one user to the other only through that storage. So the old session finishes its copies
//!   first, and what it cannot store stays in its own user's RAM.

use std::{sync::Arc, time::Duration};

use super::{
    AgentServer, bucket_access, process::UserIds, rank_slot::RankEntry, users::on_own_thread,
};
use crate::{
    config::Config,
    error::{Error, Result},
    session::CloseMode,
    tier::{disk::DiskTier, object::address::folder_of},
    util::{
        clock::{Clock, Deadline},
        sys::ProcessUserGuard,
    },
};

impl AgentServer {
    /// Ends the session that another user than `who` has left. A live trainer keeps its rank.
    ///
    /// # Errors
    /// `who` may not write the run, or the session is still storing a step after `wait`.
    pub(super) fn end_rank_of_other_user(
        &self,
        rank_entry: &RankEntry,
        who: &UserIds,
        wait: Duration,
    ) -> Result<()> {
        let Some(old) = rank_entry.seen().filter(|old| old.who.uid != who.uid) else {
            return Ok(());
        };
        let deadline = Deadline::after(&self.clock, wait);
        self.check_may_write(&old.session.storage.config, who)?;
        on_own_thread(|| {
            let _as_agent = ProcessUserGuard::begin();
            self.node.users.act_as(&old.who)?;
            let is_done = || {
                old.check_trainer(&self.clock);
                if old.trainer().is_none() {
                    old.flush_now(); // The last step may not have been due for disk.
                }
                old.is_done(&self.clock, Duration::ZERO)
            };
            while !is_done() && !self.is_ending() && deadline.left(&self.clock).is_some() {
                self.clock.pause(Duration::from_millis(20));
            }
            let mut taken = rank_entry.lock_for_trainer();
            if !taken.as_ref().is_some_and(|it| Arc::ptr_eq(it, &old)) || old.trainer().is_some() {
                return Ok(());
            }
            let is_stored = old.has_begun() && is_done();
            if !is_stored && (old.is_busy() || old.is_sending()) {
                let why = format!(
                    "the agent is still storing the last step that user {} has saved for {}: start \
                     this job again when `tierkeep ls` shows that step",
                    old.who.uid,
                    old.name()
                );
                return Err(Error::Fenced { why });
            }
            self.node.health.known.note(&old);
            old.end(if is_stored { CloseMode::Done } else { CloseMode::HandOver });
            *taken = None;
            if let Err(e) = old.forget() {
                tracing::warn!("{}: {}", old.name(), e.chain());
            }
            Ok(())
        })
    }

    /// This thread must act as `who`.
    fn check_may_write(&self, run: &Config, who: &UserIds) -> Result<()> {
        if !run.is_bucket_only() {
            DiskTier::open(&run.home())?;
        }
        if let Some(folder) = run.bucket.as_ref().and_then(|bucket| folder_of(&bucket.url)) {
            DiskTier::open(folder)?;
        } else if let Some(bucket) = bucket_access::open(&self.node, run, who, false)? {
            bucket.list("")?; // A request waits for the check of the owner.
        }
        Ok(())
    }
}
