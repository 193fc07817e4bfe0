//! One round of a resume decision: the tiers and nodes that answer, and those that do not.
//!
//! # Invariants
//!
//! - Every tier and every live agent is asked once. Nothing here waits for a node that does not answer.

use std::{collections::BTreeSet, ops::Deref, path::Path, sync::Arc, time::Duration};

use super::other_job::take_inventory;
pub(super) use crate::catalog::nodes::names;
use crate::{
    catalog::{
        attempt::Attempts,
        commit::TierListing,
        nodes::Roster,
        resume_point::{ResumeRequest, answering},
    },
    cluster::{
        Peers,
        inventory::{Inventory, PeersTier},
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    session::context::RankStorage,
    tier::Tier,
};

/// Which nodes answer. Without an agent that gossips, all lists are empty.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeLiveness {
    /// The newest roster that any node has.
    pub(super) roster: Option<Roster>,
    /// The nodes that answer, this one included.
    pub(super) answering: BTreeSet<String>,
    /// The nodes of the roster that do not answer.
    pub(super) missing: Vec<String>,
    /// The nodes whose agents are alive and do not answer, each with the reason.
    pub(super) silent: Vec<(String, String)>,
    /// The nodes whose agents this one has seen, and that are gone.
    pub(super) lost: Vec<String>,
    /// This agent has just started, and may not know all others yet.
    pub(super) is_unsettled: bool,
}

impl NodeLiveness {
    pub(super) fn of(
        peers: &Peers,
        found: &Inventory,
        silent: Vec<(String, Error)>,
        tiers: &[&dyn Tier],
        is_unsettled: bool,
    ) -> Result<Self> {
        let roster = Roster::newest(tiers)?;
        let answering = found.nodes().iter().cloned().chain([peers.network.me()]).collect();
        Ok(Self {
            missing: roster.as_ref().map(|all| all.missing(&answering)).unwrap_or_default(),
            silent: silent.into_iter().map(|(node, e)| (node, e.chain())).collect(),
            lost: peers.network.lost(),
            roster,
            answering,
            is_unsettled,
        })
    }

    /// Whether more nodes may answer in a later round.
    pub(super) fn may_grow(&self) -> bool {
        self.is_unsettled || !self.missing.is_empty() || !self.silent.is_empty()
    }

    /// For messages: the nodes that do not answer, and the reason of one that is alive.
    pub(super) fn who(&self) -> String {
        let mut parts = Vec::new();
        if !self.missing.is_empty() {
            parts.push(format!("{} (part of the last start)", names(&self.missing)));
        } else if !self.lost.is_empty() {
            parts.push(format!("{} (lost)", names(&self.lost)));
        }
        if let Some((_, why)) = self.silent.first() {
            parts.push(format!("{}: {why}", names(self.silent.iter().map(|(node, _)| node))));
        }
        if self.is_unsettled {
            parts.push("agents that have not been discovered yet".into());
        }
        parts.join("; ")
    }
}

/// A leader, and what it sees.
pub(super) struct LeaderView<'a> {
    pub(super) storage: &'a RankStorage,
    sight: ResumeTiers<'a>,
}

impl<'a> Deref for LeaderView<'a> {
    type Target = ResumeTiers<'a>;
    fn deref(&self) -> &ResumeTiers<'a> {
        &self.sight
    }
}

/// All tiers that a resume decision reads. A reader has them too (`preview`).
pub(super) struct ResumeTiers<'a> {
    pub(super) destination: &'a Path,
    pub(super) ram: &'a dyn Tier,
    pub(super) disk: &'a dyn Tier,
    pub(super) peers: Option<&'a Peers>,
    /// RAM and disks of the other nodes, if there are any.
    pub(super) remotes: Option<[PeersTier; 2]>,
    pub(super) inventory: Option<Arc<Inventory>>,
    /// The bucket, if there is one and it answers.
    pub(super) bucket: Option<&'a dyn Tier>,
    /// The bucket, if it does not answer and the caller goes on without it.
    pub(super) skipped: Vec<String>,
    pub(super) nodes: NodeLiveness,
}

impl<'a> LeaderView<'a> {
    /// Asks all live agents what they have. Each may take as long as `within`.
    pub(super) fn find(
        storage: &'a RankStorage,
        request: &ResumeRequest,
        within: Duration,
    ) -> Result<Self> {
        let (remotes, inventory, bucket, skipped, nodes) = Default::default();
        let (ram, disk) = (&*storage.ram, &*storage.disk);
        let (destination, peers) = (&*storage.config.destination, storage.peers.as_ref());
        let mut around = ResumeTiers {
            destination,
            ram,
            disk,
            peers,
            remotes,
            inventory,
            bucket,
            skipped,
            nodes,
        };
        if let Some(peers) = &storage.peers {
            let is_unsettled = !peers.network.is_settled();
            let (found, silent) = take_inventory(storage, peers, &peers.other_names(), within)?;
            let [rams, disks] = PeersTier::both(&found);
            around.nodes =
                NodeLiveness::of(peers, &found, silent, &[ram, disk, &rams, &disks], is_unsettled)?;
            (around.remotes, around.inventory) = (Some([rams, disks]), Some(found));
        }
        if let Some(bucket) = &storage.bucket {
            around.bucket = answering(&[&**bucket], request, &mut around.skipped)?.first().copied();
        }
        Ok(Self { storage, sight: around })
    }
}

impl ResumeTiers<'_> {
    pub(super) fn own(&self) -> [&dyn Tier; 2] {
        [self.disk, self.ram]
    }

    fn then_far<'b>(&'b self, near: [&'b dyn Tier; 2]) -> Vec<&'b dyn Tier> {
        let far = self.remotes.iter().flatten().map(|remote| remote as &dyn Tier);
        near.into_iter().chain(far).chain(self.bucket).collect()
    }

    pub(super) fn nearest_first(&self) -> Vec<&dyn Tier> {
        self.then_far([self.ram, self.disk])
    }

    pub(super) fn durable_first(&self) -> Vec<&dyn Tier> {
        self.then_far(self.own())
    }

    /// The RAM of all nodes that answer, and their disks.
    pub(super) fn on_nodes(&self, request: &ResumeRequest) -> Result<[Vec<&dyn Tier>; 2]> {
        let of_kind = |index: usize, own| {
            let others = self.remotes.iter().map(|remotes| &remotes[index] as &dyn Tier);
            answering(&Vec::from_iter(std::iter::once(own).chain(others)), request, &mut Vec::new())
        };
        Ok([of_kind(0, self.ram)?, of_kind(1, self.disk)?])
    }

    /// The tiers in which attempt records are created. The first one decides. If there is a bucket, it
    /// decides for all clusters that write to it.
    pub(super) fn deciding(&self) -> Vec<&dyn Tier> {
        self.bucket.into_iter().chain(self.own()).collect()
    }

    /// For messages: " on" and the nodes that have shards of `key`, if any are known.
    pub(super) fn place_of(&self, key: &CheckpointKey) -> String {
        let Some((peers, inventory)) = self.peers.zip(self.inventory.as_ref()) else {
            return String::new();
        };
        let has_shards = |tier| TierListing::of(tier, key).is_ok_and(|at| !at.manifests.is_empty());
        let me = self.own().into_iter().any(has_shards).then(|| peers.network.me());
        let others = inventory.places(key).into_values().flatten().map(|(node, _)| node);
        let nodes: BTreeSet<String> = others.chain(me).collect();
        if nodes.is_empty() { String::new() } else { format!(" on {}", names(&nodes)) }
    }

    pub(super) fn attempts(&self, request: &ResumeRequest) -> Result<Attempts> {
        Attempts::load(&answering(&self.durable_first(), request, &mut Vec::new())?)
    }
}
