//! What agents send each other about disk replicas: one request and one reply, as JSON.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tierkeep_proto::peer::request::Ask;

use crate::{
    catalog::{
        attempt::Attempts,
        disk_replicas::{Pins, Rules, Shards},
    },
    cluster::{Peers, json},
    error::Result,
    format::paths::CheckpointKey,
    ids::{AttemptRef, Id},
};

/// What a node's disk has of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) run_id: Option<Id>,
    pub(super) newest: Option<AttemptRef>,
    /// The attempts whose records are there, and those that had a complete checkpoint.
    pub(super) records: BTreeSet<u32>,
    pub(super) joined: BTreeSet<u32>,
    /// The newest attempt that had saving ranks on the node, or 0.
    pub(super) saved_in: u32,
    pub(super) rules: Rules,
    pub(super) pins: Pins,
    pub(super) shards: Shards,
    pub(super) sealed: BTreeSet<CheckpointKey>,
    pub(super) non_finite: BTreeSet<CheckpointKey>,
    /// The checkpoints that `gc` has deleted.
    pub(super) collected: BTreeSet<CheckpointKey>,
    /// The files with metrics and tags that came after a save.
    pub(super) notes: BTreeSet<String>,
}

impl Summary {
    /// That of a disk with only these records.
    pub(super) fn of(attempts: &Attempts) -> Self {
        Self {
            newest: attempts.newest().map(|newest| newest.attempt),
            run_id: attempts.newest().map(|newest| newest.run_id),
            records: attempts.records().iter().map(|record| record.attempt.number).collect(),
            joined: attempts.joined().iter().copied().collect(),
            ..Self::default()
        }
    }

    pub(super) fn has(&self, key: &CheckpointKey, rank: u32) -> bool {
        self.shards.get(key).is_some_and(|ranks| ranks.contains(&rank))
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) summary: Summary,
    /// Set if a running job asks. If the receiver finds the sender's mark of this attempt in its own folder,
    /// the two nodes share the folder.
    pub(super) running: Option<AttemptRef>,
    pub(super) store: Option<Store>,
    /// The sender shares no shards with the receiver, and is not to become its peer.
    pub(super) is_one_off: bool,
}

impl Request {
    /// Asks for the shards of `ranks`, which have `bytes`. A rescue makes no peers.
    pub(super) fn to_store(
        summary: Summary,
        running: Option<AttemptRef>,
        (key, ranks, bytes): (&CheckpointKey, &BTreeSet<u32>, u64),
        purpose: Purpose,
    ) -> Self {
        let store = Some(Store { key: key.clone(), ranks: ranks.clone(), bytes, purpose });
        Self { summary, running, store, is_one_off: purpose == Purpose::Rescue }
    }
}

/// Asks the receiver to write these shards to its disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Store {
    pub(super) key: CheckpointKey,
    pub(super) ranks: BTreeSet<u32>,
    /// The sum of their payloads.
    pub(super) bytes: u64,
    pub(super) purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    NewStep,
    Repair,
    Rescue,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The receiver's disk, and how far it is with `Request::store`.
    Summary(Box<Summary>, Progress),
    SharedFolder,
    /// The receiver has seen that its run folder was deleted. `saved_in` is as in [`Summary`].
    Deleted {
        saved_in: u32,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Progress {
    Done,
    /// So many bytes are written. The sender asks again.
    Writing(u64),
    /// The sender's own copy is damaged or gone, so no other node could store it either.
    BadSource(String),
}

/// Sends a request to `node`.
pub(super) fn ask(peers: &Peers, node: &str, request: &Request) -> Result<Reply> {
    json::of_answer(node, peers.ask(node, Ask::DiskReplicas(json::encode(request)?))?)
}
