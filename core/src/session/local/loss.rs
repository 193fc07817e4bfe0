//! Finds out whether the job has lost a rank. No step can be completed then, so a rank that is stuck in a
//! collective has no reason to outlive a request to stop.
//!
//! # Invariants
//!
//! - Only evidence counts: the record of a rank or its agent, a node that the agents know to be gone, or a
//!   free lock. Silence does not, because a slow rank is silent too.
//! - A rank that has closed without a failure is not lost, and neither is one that has not started yet.

use crate::{
    catalog::attempt::{AttemptRecord, is_claimed},
    error::Result,
    ids::Rank,
    persist::Persister,
    session::context::RankStorage,
    util::lock::{is_abandoned, rank_lock},
};

/// What is lost, in words. `suspects` are ranks whose locks reach this node.
pub(super) fn find(
    storage: &RankStorage,
    record: &AttemptRecord,
    persister: &Persister,
    suspects: &[u32],
) -> Result<Option<String>> {
    let is_certain =
        |node: &String| storage.peers.iter().all(|it| !it.network.may_be_cut_off(node));
    if let Some(node) = persister.lost_node().filter(is_certain) {
        return Ok(Some(format!("node {node}")));
    }
    if let Some(rank) = persister.decisions().lost_rank()?.filter(|it| *it != storage.config.rank) {
        return Ok(Some(Rank(rank).to_string()));
    }
    if storage.is_hosted {
        return Ok(None); // Agents have the locks.
    }
    for rank in suspects.iter().copied().map(Rank) {
        let lock = rank_lock(&storage.config.home(), rank);
        // In this order, because a rank takes its lock before it claims its place.
        if is_claimed(&*storage.disk, &record.attempt, rank)? && is_abandoned(&lock)? {
            return Ok(Some(rank.to_string()));
        }
    }
    Ok(None)
}
