//! A start that cannot ask other nodes, although the run has used agents that gossip.
//!
//! # Invariants
//!
//! - It fails if the last attempt ran on other nodes.
//! - If the last attempt ran here and had replicas, other nodes may have its newest step. The start then does
//!   not begin at step 0. It resumes, with a warning, only if all nodes write to this directory or the user
//!   has chosen to do without such agents.

use super::doubt::{Doubt, Risk};
use crate::{
    catalog::{disk_replicas::DISK_REPLICAS, last_start::LastStart, nodes::ROSTER},
    format::paths::CheckpointKey,
    restore::probe::filesystem,
    session::context::RankStorage,
};

/// Whether an agent that gossips has written to the run's directory.
pub(super) fn has_had_peers(storage: &RankStorage) -> bool {
    [ROSTER, DISK_REPLICAS].iter().any(|name| storage.config.home().join(name).exists())
}

/// The doubt about such a start, if it would resume from `chosen`.
pub(super) fn doubt(storage: &RankStorage, chosen: Option<CheckpointKey>) -> Option<Doubt> {
    if storage.peers.is_some() || !has_had_peers(storage) {
        return None;
    }
    let misses_agent = storage.has_agent_now.get().is_some()
        && !filesystem(&storage.config.home()).is_ok_and(|found| found.is_network);
    // The decision has reported a disk that does not answer.
    let nodes = match LastStart::on(&*storage.disk).ok()? {
        LastStart::WithoutPeers => return None,
        LastStart::Elsewhere { number, host } => {
            format!("the nodes of attempt {number} (its leader ran on {host})")
        }
        LastStart::Here { had_replicas: true } if misses_agent || chosen.is_none() => {
            "the nodes with the replicas of the last start".into()
        }
        LastStart::Here { .. } => {
            let why = "the other nodes, which may have a newer step: the job last ran with \
                       connected agents, and now has none";
            return Some(Doubt::Minor { why: why.into(), waits: false });
        }
    };
    Some(Doubt::Serious(Risk::of_unasked(&nodes, chosen)))
}
