//! One round of a resume decision: the tiers and nodes that answer, and those that do not.
//!
//! # Invariants
//!
//! - Every tier and every live agent is asked once. Nothing here waits for a node that does not answer.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use super::other_job::take_inventory;
use crate::{
    catalog::{
        attempt::Attempts,
        commit::TierListing,
        nodes::Roster,
        resume_point::{ResumeRequest, answering},
    },
    cluster::inventory::{Inventory, PeersTier},
    error::Result,
    format::paths::CheckpointKey,
    session::context::RankStorage,
    tier::Tier,
};

/// How many nodes a message names.
const NAMED_MAX: usize = 16;

/// Which nodes answer. Without an agent that gossips, all lists are empty.
#[derive(Default)]
pub(super) struct Attendance {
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

impl Attendance {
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
            parts.push("agents that gossip has not found yet".into());
        }
        parts.join("; ")
    }
}

/// For messages: the first of these nodes, and how many more there are.
pub(super) fn names<'a>(nodes: impl IntoIterator<Item = &'a String>) -> String {
    let mut nodes = nodes.into_iter().map(String::as_str);
    let named = nodes.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match nodes.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// All tiers that a resume decision reads.
pub(super) struct Around<'a> {
    pub(super) storage: &'a RankStorage,
    /// RAM and disks of the other nodes, if there are any.
    pub(super) remotes: Option<[PeersTier; 2]>,
    pub(super) inventory: Option<Arc<Inventory>>,
    /// The bucket, if there is one and it answers.
    pub(super) bucket: Option<&'a dyn Tier>,
    /// The bucket, if it does not answer and the caller goes on without it.
    pub(super) skipped: Vec<String>,
    pub(super) nodes: Attendance,
}

impl<'a> Around<'a> {
    /// Asks all live agents what they have. Each may take as long as `within`.
    pub(super) fn find(
        storage: &'a RankStorage,
        wish: &ResumeRequest,
        within: Duration,
    ) -> Result<Self> {
        let (remotes, inventory, bucket, skipped, nodes) = Default::default();
        let mut around = Self { storage, remotes, inventory, bucket, skipped, nodes };
        if let Some(peers) = &storage.peers {
            let is_unsettled = !peers.network.is_settled();
            let (found, silent) = take_inventory(storage, peers, &peers.other_names(), within)?;
            let [rams, disks] = PeersTier::both(&found);
            let roster = Roster::newest(&[&*storage.ram, &*storage.disk, &rams, &disks])?;
            let answering = found.nodes().iter().cloned().chain([peers.network.me()]).collect();
            around.nodes = Attendance {
                missing: roster.as_ref().map(|all| all.missing(&answering)).unwrap_or_default(),
                silent: silent.into_iter().map(|(node, e)| (node, e.chain())).collect(),
                lost: peers.network.lost(),
                roster,
                answering,
                is_unsettled,
            };
            (around.remotes, around.inventory) = (Some([rams, disks]), Some(found));
        }
        if let Some(bucket) = &storage.bucket {
            around.bucket = answering(&[&**bucket], wish, &mut around.skipped)?.first().copied();
        }
        Ok(around)
    }

    pub(super) fn own(&self) -> [&dyn Tier; 2] {
        [&*self.storage.disk, &*self.storage.ram]
    }

    fn then_far<'b>(&'b self, near: [&'b dyn Tier; 2]) -> Vec<&'b dyn Tier> {
        let far = self.remotes.iter().flatten().map(|remote| remote as &dyn Tier);
        near.into_iter().chain(far).chain(self.bucket).collect()
    }

    pub(super) fn nearest_first(&self) -> Vec<&dyn Tier> {
        self.then_far([&*self.storage.ram, &*self.storage.disk])
    }

    pub(super) fn durable_first(&self) -> Vec<&dyn Tier> {
        self.then_far(self.own())
    }

    /// The RAM of all nodes that answer, and their disks.
    pub(super) fn on_nodes(&self, wish: &ResumeRequest) -> Result<[Vec<&dyn Tier>; 2]> {
        let of_kind = |index: usize, own| {
            let others = self.remotes.iter().map(|remotes| &remotes[index] as &dyn Tier);
            answering(&Vec::from_iter(std::iter::once(own).chain(others)), wish, &mut Vec::new())
        };
        Ok([of_kind(0, &*self.storage.ram)?, of_kind(1, &*self.storage.disk)?])
    }

    /// The tiers in which attempt records are created. The first one decides. If there is a bucket, it
    /// decides for all clusters that write to it.
    pub(super) fn deciding(&self) -> Vec<&dyn Tier> {
        self.bucket.into_iter().chain(self.own()).collect()
    }

    /// For messages: " on" and the nodes that have shards of `key`, if any are known.
    pub(super) fn place_of(&self, key: &CheckpointKey) -> String {
        let Some((peers, inventory)) = self.storage.peers.as_ref().zip(self.inventory.as_ref())
        else {
            return String::new();
        };
        let has_shards = |tier| TierListing::of(tier, key).is_ok_and(|at| !at.manifests.is_empty());
        let me = self.own().into_iter().any(has_shards).then(|| peers.network.me());
        let others = inventory.places(key).into_values().flatten().map(|(node, _)| node);
        let nodes: BTreeSet<String> = others.chain(me).collect();
        if nodes.is_empty() { String::new() } else { format!(" on {}", names(&nodes)) }
    }

    pub(super) fn attempts(&self, wish: &ResumeRequest) -> Result<Attempts> {
        Attempts::load(&answering(&self.durable_first(), wish, &mut Vec::new())?)
    }
}
