//! The agent's periodic work. It also ends the sessions of ranks without a trainer, once they have nothing
//! left to do. When their memory is freed before that, `ram` decides.
//!
//! # Invariants
//!
//! - The agent accesses a user's files as that user, on a separate thread. So a disk that hangs blocks
//!   no other rank.
//! - If a new trainer takes a rank and starts no attempt, the rank goes back to the trainer before it,
//!   whose attempt continues.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use super::{
    AgentServer, LEFT_AFTER, ROUND, ram::RamManager, rank::HostedRank, rank_slot::RankEntry,
};
use crate::{
    session::CloseMode,
    util::{
        clock::{Clock, Deadline},
        thread,
    },
};

impl AgentServer {
    /// Maintains all ranks until the agent stops.
    pub(super) fn maintain(self: &Arc<Self>) {
        self.replicas.recover();
        RamManager::recover(&self.replicas);
        let mut worked = true;
        let mut grace = Some(Deadline::after(&self.clock, LEFT_AFTER));
        while !self.is_ending() {
            let seen = self.node.changed.seen();
            if grace.is_none() {
                self.node.has_recovered.store(true, Ordering::Release);
                self.node.ram.check_idle_runs(&self.replicas);
            }
            if grace.take_if(|grace| grace.left(&self.clock).is_none()).is_some() {
                self.recover_ranks();
            }
            self.recover_led_ranks();
            self.node.transfers.end_expired();
            self.node.removals.pass_on(&self.node);
            self.repairs.start();
            self.later_attempts.ask_new_nodes();
            self.node.check_disk_replicas();
            self.take_leave();
            self.replicas.review_extra_slots();
            self.node.hosted_ranks().iter().for_each(|hosted| self.node.health.known.note(hosted));
            self.node.health.known.sync();
            // Sealing reads the manifests of all ranks. Return the memory for that to the system.
            let works = self.node.hosted_ranks().iter().any(|hosted| hosted.is_busy());
            let due = works || worked;
            let done = due && crate::util::sys::give_free_memory_back(self.clock.monotonic());
            worked = works || (due && !done);
            for (place, rank_entry) in self.node.rank_entries() {
                let Some(hosted) = rank_entry.seen() else { continue };
                if hosted.has_lost_trainer(&self.clock)
                    || hosted.is_done(&self.clock, self.node.idle())
                {
                    let host = self.clone();
                    let maintain = move || host.retire_or_recover(&place, &rank_entry, &hosted);
                    if let Err(e) = thread::try_spawn("tierkeep-care", maintain) {
                        tracing::error!("could not start a thread to clean up idle ranks: {e}");
                    }
                }
            }
            self.node.changed.wait(seen, ROUND);
        }
    }

    /// Ends the session of a rank without a trainer, or recovers its earlier attempt. Needs a thread of
    /// its own, because it acts as the rank's user, and the disk may hang.
    fn retire_or_recover(
        self: &Arc<Self>,
        place: &(PathBuf, u32),
        rank_entry: &Arc<RankEntry>,
        hosted: &Arc<HostedRank>,
    ) {
        if let Err(e) = self.node.users.act_as(&hosted.who) {
            tracing::error!("{}: {}", hosted.name(), e.chain());
            return;
        }
        // If another thread has locked the entry, that thread takes care of the rank.
        let Some(mut taken) = rank_entry.try_lock() else { return };
        if !taken.as_ref().is_some_and(|there| Arc::ptr_eq(there, hosted)) {
            return;
        }
        hosted.check_trainer(&self.clock);
        if !hosted.is_done(&self.clock, self.node.idle()) {
            return;
        }
        self.node.health.known.note(hosted);
        let begun = hosted.has_begun();
        if begun {
            tracing::info!("freeing the memory of {}", hosted.name());
            hosted.end(CloseMode::Done);
        } else {
            hosted.end(CloseMode::Now);
        }
        *taken = None;
        drop(taken);
        self.node.forget(place, rank_entry);
        let words = hosted.words();
        if !begun && words.exists() {
            // Nobody has started an attempt after the last one. So that one continues, and goes to
            // disk.
            if let Err(e) = self.recover_rank(&words) {
                tracing::warn!("could not recover {}: {}", hosted.name(), e.chain());
            }
        }
    }
}
