//! Replicas of the shards that this rank has adopted, because their ranks saved the checkpoint that this
//! start resumed from and do not save any more (`persist::earlier`).
//!
//! # Invariants
//!
//! - An adopted shard is protected like the rank's own: this node has it, and other nodes hold its replicas
//!   or its parity.
//! - Its copies in RAM are freed only after all ranks have the replicas of a newer step, or if the job
//!   needs the memory and the step survives the loss of a node without them (`agent::server::ram`).

use std::collections::{BTreeMap, BTreeSet};

use super::PeerLane;
use crate::{
    cluster::{parity::build::Group, send::PeerReceipt},
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    util::{clock::Deadline, notify::locked},
};

/// The receipts for each adopted shard.
pub(super) type AdoptedReceipts = BTreeMap<Rank, Vec<PeerReceipt>>;

impl PeerLane {
    /// Gives replicas or parity to all shards of `step` that this rank is in charge of. Returns the digest of
    /// the parity, or else the receipts for the rank's own shard.
    pub(super) fn protect(
        &self,
        step: u64,
        deadline: &Deadline,
    ) -> Result<(Option<String>, Vec<PeerReceipt>)> {
        if self.peers.network.is_split() {
            return Err(Error::unavailable(
                "the job's agents cannot reach each other, so it saves without replicas, through its \
                 shared folder or bucket. Check the network and the firewall between its nodes",
            ));
        }
        let mut shards = Vec::new();
        for rank in self.context.own_shards(step)? {
            let gone = || Error::unavailable("a newer step replaced it in RAM");
            shards.push(self.own_shard(step, rank)?.ok_or_else(gone)?);
        }
        match self.make_parity(&self.context.key_of(step), deadline)? {
            None => {}
            parity => return Ok((parity, Vec::new())),
        }
        let mut own = Vec::new();
        for shard in &shards {
            let receipts = self.send_shard(shard, deadline)?;
            if shard.rank.0 == self.context.config.rank {
                own = receipts
            } else {
                drop(locked(&self.state).adopted.insert(shard.rank, receipts))
            }
        }
        Ok((None, own))
    }

    /// The nodes of `group`, each with the shards of `step` that its ranks are in charge of.
    pub(super) fn group_for(&self, step: u64, group: &Group) -> Result<Group> {
        let shards = |(node, ranks): &(String, Vec<u32>)| {
            Ok((node.clone(), self.context.shards_of(step, ranks)?))
        };
        group.iter().map(shards).collect()
    }

    /// Tells the nodes that hold adopted shards to free them, if `key`, which is safe on other nodes, is a
    /// newer step. A node that does not answer frees them when its memory is needed, or after the job.
    pub(super) fn release_adopted(&self, key: &CheckpointKey) {
        let context = &self.context;
        let Some(parent) = context.record.parent.filter(|parent| parent.step < key.step.0) else {
            return;
        };
        let Ok(ranks) = context.own_shards(parent.step) else { return };
        let (mut adopted, partners) = {
            let mut state = locked(&self.state);
            if std::mem::replace(&mut state.has_released_adopted, true) {
                return;
            }
            (std::mem::take(&mut state.adopted), state.holders.clone())
        };
        for rank in ranks.into_iter().filter(|rank| rank.0 != context.config.rank) {
            let mut nodes: BTreeSet<String> = context.last_seen_on(rank).into_iter().collect();
            nodes.extend(adopted.remove(&rank).into_iter().flatten().map(|receipt| receipt.node));
            nodes.extend(partners.iter().cloned().chain([self.peers.network.me()]));
            for node in nodes {
                if let Err(e) = self.release_on(&node, rank.0, key) {
                    tracing::debug!("{node} keeps its replicas of {rank}: {}", e.chain());
                }
            }
        }
    }
}
