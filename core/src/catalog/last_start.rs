//! What a node's own disk shows about the run's last start, for a process that has no agent to ask.
//!
//! # Invariants
//!
//! - A directory that no gossiping agent has written to shows nothing, even if its records came from a
//!   cluster. So a run that was downloaded or copied with `tierkeep restore` needs no agent.

use crate::{
    catalog::{attempt::Attempts, disk_replicas::ReplicaRecord, nodes::Roster},
    error::Result,
    tier::Tier,
};

/// Where the newest attempt on a disk ran.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LastStart {
    /// There is none, or it had no agents that gossip.
    WithoutPeers,
    /// With agents that gossip, and with a rank that used this directory.
    Here { had_replicas: bool },
    /// With agents that gossip, and only on other nodes. `host` is that of its leader.
    Elsewhere { number: u32, host: String },
}

impl LastStart {
    /// # Errors
    /// The disk did not answer.
    pub(crate) fn on(disk: &dyn Tier) -> Result<Self> {
        let roster = Roster::newest(&[disk])?;
        let replicas = ReplicaRecord::read(disk)?;
        if roster.is_none() && replicas.is_none() {
            return Ok(Self::WithoutPeers);
        }
        let attempts = Attempts::load(&[disk])?;
        let Some(last) = attempts.newest() else { return Ok(Self::WithoutPeers) };
        let number = last.attempt.number;
        let had_replicas = roster.as_ref().is_some_and(|roster| roster.may_lose(1));
        if roster.is_some_and(|roster| roster.is_of(number)) {
            return Ok(Self::Here { had_replicas });
        }
        let had_peers = replicas.is_some_and(|record| record.rules.attempt >= number)
            || attempts.start_info(&last.attempt).is_some_and(|info| !info.knew.is_empty());
        let claims = disk.list(&format!("_claims/{}", last.attempt.dir()))?;
        Ok(match (had_peers, claims.is_empty()) {
            (false, _) => Self::WithoutPeers,
            (true, false) => Self::Here { had_replicas },
            (true, true) => Self::Elsewhere { number, host: last.host.clone() },
        })
    }
}
