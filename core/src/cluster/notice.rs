//! Short messages from a run's leader to other agents, other than the record of its attempt.
//!
//! # Invariants
//!
//! - A notice may be lost. The sender checks the result itself if it depends on one.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use prost::Message as _;
use serde::{Deserialize, Serialize};
use tierkeep_proto::{peer::request::Ask, trainer::Failure};

use super::{
    Peers, RunLocation, convert,
    inventory::{Inventory, PeersTier},
    json,
    shared::ClusterState,
    start_news::{LeaderFetch, StartNews},
};
use crate::{
    catalog::{history::History, pointer::Pointer, retention},
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Id,
    tier::{Tier, disk::DiskTier, memory::MemoryTier},
    util::clock::{Clock, SystemClock},
};

/// How long an agent may take to confirm a notice.
const NOTICE_WITHIN: Duration = Duration::from_secs(2);

/// What a leader can report.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Notice {
    /// The start waits for nodes, for at most `left` from now.
    Waiting { left: Duration },
    /// The leader still receives its shard. The ranks are to wait for `left` from now.
    Fetching { left: Duration, fetch: LeaderFetch },
    /// The start with this id has failed. `failure` is the encoded error.
    Failed { start: Id, failure: Vec<u8> },
    /// The receiver is to store this pointer on its disk.
    Pointer(Pointer),
    /// The run was deleted. The receiver is to delete the pointers with these names.
    Deleted(Vec<String>),
    /// The run goes on with this history. The receiver is to set aside the records of others.
    Chosen(History),
    /// The receiver has shards of this checkpoint on its disk, and is to add or remove its pin.
    Pin { key: CheckpointKey, is_pinned: bool },
}

impl Notice {
    pub(crate) fn failed(start: Id, error: &Error) -> Self {
        Self::Failed { start, failure: convert::failure(error).encode_to_vec() }
    }

    /// Sends the notice to `nodes`, and waits for their answers. Failures are only logged.
    pub(crate) fn send(self, peers: &Peers, nodes: &[String]) {
        for failure in self.failures_at(peers, nodes) {
            tracing::debug!("could not send a notification to {failure}");
        }
    }

    /// The same, but returns each node that has not accepted the notice, with the reason.
    pub(crate) fn failures_at(self, peers: &Peers, nodes: &[String]) -> Vec<String> {
        self.answers_of(peers, nodes).into_iter().filter_map(Result::err).collect()
    }

    /// The same, with the answer of each node. A failure has the node's name and the reason.
    pub(crate) fn answers_of(self, peers: &Peers, nodes: &[String]) -> Vec<Result<(), String>> {
        let Ok(notice) = json::encode(&self).map(Ask::Notice) else {
            return nodes.iter().cloned().map(Err).collect();
        };
        let answers = nodes.iter().zip(peers.ask_each(nodes, &notice, NOTICE_WITHIN));
        answers
            .map(|(node, answer)| answer.map(drop).map_err(|e| format!("{node} ({})", e.chain())))
            .collect()
    }

    /// Acts on a notice. `ram` and `disk` are the run's directories on this node.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn receive(
        self,
        cluster: &ClusterState,
        location: &RunLocation,
        (ram, disk): (&Path, &Path),
    ) -> Result<()> {
        let now = SystemClock.monotonic();
        let news = match self {
            Self::Pointer(pointer) => return pointer.keep(&DiskTier::reader(disk)),
            Self::Pin { key, is_pinned } => {
                let change = if is_pinned { retention::pin } else { retention::unpin };
                return change(&DiskTier::reader(disk), &key);
            }
            Self::Deleted(names) => return Pointer::delete(&DiskTier::reader(disk), &names),
            Self::Chosen(history) => {
                history.set_others_aside(&MemoryTier::reader(ram))?;
                return history.set_others_aside(&DiskTier::reader(disk));
            }
            Self::Waiting { left } => StartNews::Waiting { until: now.saturating_add(left) },
            Self::Fetching { left, fetch } => {
                StartNews::Fetching { until: now.saturating_add(left), fetch: fetch.into() }
            }
            Self::Failed { start, failure } => {
                let failure = Failure::decode(&failure[..]).map_err(|e| {
                    Error::invalid(format!(
                        "cannot decode the error that the job's lead rank reported: {e}"
                    ))
                })?;
                let failure = failure.into();
                let raised_by = BTreeSet::new();
                StartNews::Failed { start, failure, received: now, raised_by }
            }
        };
        cluster.with_start_news(location, |last| *last = Some(news));
        Ok(())
    }
}

/// Deletes the pointers of a run that no disk has, here and on other nodes, unless a node that they name is
/// away. `disk` is this node's. Failures are only logged.
pub(crate) fn delete_pointers(peers: &Peers, inventory: &Arc<Inventory>, disk: &dyn Tier) {
    let [_, others] = PeersTier::both(inventory);
    let answers = |node: &String| inventory.nodes().contains(node) || *node == peers.network.me();
    let delete = || {
        let names = [Pointer::names(disk)?, Pointer::names(&others)?].concat();
        let newest = Pointer::newest(&[disk, &others], |_| true)?;
        if names.is_empty() || !newest.iter().flat_map(|pointer| &pointer.nodes).all(answers) {
            return Ok(());
        }
        let nodes: Vec<String> = inventory.disks_with(&names).cloned().collect();
        Notice::Deleted(names.clone()).send(peers, &nodes);
        Pointer::delete(disk, &names)
    };
    if let Err(e) = delete() {
        tracing::debug!("could not delete other nodes' references to a deleted run: {}", e.chain());
    }
}
