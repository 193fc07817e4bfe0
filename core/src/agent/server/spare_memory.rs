//! The memory that a job's default agent holds only while nobody needs it: optional replicas
//! (`cluster::optional`), and the steps of a dead job. Both answer the signals that further slots answer
//! (`tier::memory::budget::spare`), so other jobs can ask for them too.
//!
//! # Invariants
//!
//! - An optional replica leaves room for a further slot for each rank of this node, and goes if one lacks it.
//! - A replica of an earlier start stays until this start has a newer step and has copied all kept steps.
//!   Until then another node may be restoring from it.
//! - A dead job keeps its replicas until its newest step is durable.

use std::sync::Arc;

use super::{AgentServer, local_run::LocalRun, rank::HostedRank};
use crate::{
    error::Result, format::paths::CheckpointKey, tier::memory::budget::spare::Signal,
    util::notify::locked,
};

/// Checks that the live ranks of this node could still create their remaining slots, and one more each.
pub(super) fn check_room_for_further_slots(run: LocalRun<'_>) -> Result<()> {
    let mut missing = 0;
    let mut largest = 0;
    for hosted in run.node.hosted_ranks().iter().filter(|hosted| hosted.trainer().is_some()) {
        let storage = &hosted.session.storage;
        let made = storage.pool.inodes().len() as u64;
        let size = storage.pool.bytes().checked_div(made).unwrap_or(0);
        missing += size * (storage.config.slots as u64 + 1).saturating_sub(made);
        largest = size.max(largest);
    }
    // A further slot needs a margin of its own size.
    let margin = if missing > 0 { largest } else { 0 };
    run.node.budget(run.location, false)?.check_spare(0, missing + margin)
}

impl AgentServer {
    /// Nobody has asked for this job's agents or replicas. Call this before [`meet`](Self::meet).
    pub fn make_replicas_optional(&self) {
        self.node.cluster.optional_replicas.make_optional();
    }

    /// Frees optional replicas if memory is short. Call this several times a second. Returns whether the job
    /// is dead, and somebody else waits for its memory.
    ///
    /// # Errors
    /// tmpfs did not answer.
    pub fn review_spare_memory(&self) -> Result<bool> {
        if !self.node.cluster.optional_replicas.are_optional() {
            return Ok(false);
        }
        let (live, dead): (Vec<_>, Vec<_>) =
            self.node.hosted_ranks().into_iter().partition(|hosted| hosted.trainer().is_some());
        if !live.is_empty() {
            return self.review_replicas(&live).map(|()| false);
        }
        let is_spare = dead.iter().all(|hosted| hosted.may_free_slots());
        let Some(hosted) = dead.first().filter(|_| is_spare) else { return Ok(false) };
        let signals = &hosted.session.storage.pool.budget().spare;
        signals.raise(Signal::InUse)?;
        Ok(signals.is_raised(Signal::Wanted))
    }

    fn review_replicas(&self, live: &[Arc<HostedRank>]) -> Result<()> {
        let savers = live.iter().filter(|hosted| hosted.session.storage.config.saves());
        let mut candidates = savers.chain(live);
        let running = candidates.find_map(|hosted| Some((hosted, hosted.session.running()?)));
        let Some((hosted, (record, persister))) = running else { return Ok(()) };
        let storage = &hosted.session.storage;
        let optional = &self.node.cluster.optional_replicas;
        let is_own = |key: &CheckpointKey| key.attempt.is(&record.attempt);
        let has_moved_on = persister.newest().is_some_and(|newest| is_own(&newest))
            && persister.backlog().is_ok_and(|steps| steps.is_empty());
        let may_go = |key: &CheckpointKey| {
            is_own(key) || (has_moved_on && key.attempt.number < record.attempt.number)
        };
        let stores: Vec<_> =
            locked(&self.replicas.stores).values().map(|(_, store)| store.clone()).collect();
        let pools = || live.iter().map(|hosted| &hosted.session.storage.pool);
        let holds_spare = stores.iter().any(|store| store.held().iter().any(may_go));
        let budget = storage.pool.budget();

        let was_given_up = optional.are_given_up(record.attempt.number);
        if !was_given_up {
            let lacks_slot = pools().any(|pool| pool.further().why_no_room().is_some());
            let bytes = pools().map(|pool| pool.bytes_in_memory()).sum::<u64>()
                + stores.iter().map(|store| store.bytes()).sum::<u64>();
            let slots = pools().map(|pool| pool.count()).sum();
            let is_short = lacks_slot || (holds_spare && budget.wants_spare_back(bytes, slots));
            if !is_short {
                return if holds_spare { budget.spare.raise(Signal::InUse) } else { Ok(()) };
            }
            optional.give_up(record.attempt.number);
        }
        let mut has_more_room = !was_given_up;
        for store in &stores {
            has_more_room |= store.free_if(may_go)?;
        }
        if has_more_room {
            pools().for_each(|pool| pool.retry_further());
        }
        Ok(())
    }
}
