//! Replicas of shards in the RAM of other nodes: sending a shard there, holding it, and fetching it back.
//!
//! ```text
//! send: offer the manifest -> ticket -> chunks, each checked on arrival -> finish -> receipt
//! fetch: open -> ticket -> chunks from several holders at once, each checked -> a slot of this node
//! ```
//!
//! Another agent stores a replica in the layout of any tier, with its manifest beside it. Whatever arrives
//! is checked against the manifest, so nobody has to trust the sender.
//!
//! This module owns the messages between agents and the replicas. It owns no socket: a [`Network`]
//! carries the bytes. `cluster::placement` decides which node holds what, and `persist` decides
//! when a shard is sent.
//!
//! # Invariants
//!
//! - A replica is acknowledged only after every chunk of it was checked and its manifest was
//!   written beside it.
//! - Nothing that another agent sends becomes a path, an allocation or a checkpoint before it was checked.
//! - A holder deletes an acknowledged replica only if the rank that owns it allows that.

pub(crate) mod answers;
pub(crate) mod batch;
pub(crate) mod convert;
pub(crate) mod decisions;
pub(crate) mod detour;
#[cfg(test)]
mod double;
pub(crate) mod fetch;
pub(crate) mod inventory;
pub(crate) mod json;
pub(crate) mod mailbox;
pub(crate) mod members;
pub(crate) mod notice;
pub(crate) mod optional;
pub(crate) mod parity;
pub mod placement;
pub(crate) mod relay;
pub(crate) mod remote_tier;
pub(crate) mod replica;
pub(crate) mod replica_owner;
pub(crate) mod send;
pub(crate) mod shared;
pub(crate) mod shared_fetch;
pub(crate) mod start_news;
mod transfer;
mod tree;

use std::{
    collections::BTreeSet,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

pub use self::transfer::{Broken, ChunkSink, Chunks, Flow, IncomingChunk};
pub(crate) use self::transfer::{IncomingShard, some_of};
use self::{members::Members, shared::ClusterState};
use crate::{
    cluster::placement::Node,
    config::Resolved,
    error::{Error, Result},
    format::paths::{AttemptDir, CheckpointKey},
    ids::Step,
    tier::{Source, object::address::is_url},
    util::umask::Umask,
};

/// Identifies a transfer from its request to its end. Whoever has the ticket may send or read the bytes.
pub type Ticket = [u8; 16];

/// How long another agent may take to answer a request. If its disk hangs, the answer takes longer, and the
/// request counts as failed.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Files up to this size are sent whole. Larger ones are read in chunks.
pub(crate) const SMALL_BYTES: u64 = 4 << 20;

/// How many agents are asked at the same time. Their answers wait for the network, not for a CPU core.
pub(crate) const ASKED_AT_ONCE: usize = 32;

/// The connection to the agents of the other nodes.
///
/// Calls block. They return within a limited time, whatever the other side does.
pub trait Network: Send + Sync + std::fmt::Debug {
    /// This node's name.
    fn me(&self) -> String;
    /// The nodes whose agents are alive, sorted by name. This node is one of them.
    fn nodes(&self) -> Vec<Node>;
    /// Whether [`Network::nodes`] can be relied on: an agent that has just started does not
    /// know the others yet.
    fn is_settled(&self) -> bool;
    /// The names of nodes whose agents were alive and are not any more.
    fn lost(&self) -> Vec<String>;
    /// The names of live nodes that are being drained. What they hold will soon be gone.
    fn leaving(&self) -> BTreeSet<String>;

    /// Whether some live nodes can only be asked through the run's folder, and take no replicas.
    fn is_split(&self) -> bool {
        false
    }

    /// Whether `node`, which gossip misses, may yet turn out to be on the other side of a split.
    fn may_be_cut_off(&self, _node: &str) -> bool {
        false
    }

    /// When this agent's certificate expires, in ms since 1970.
    fn certificate_expiry(&self) -> Option<u64> {
        None
    }

    /// With how many agents one agent talks directly. If there are more, some of them are relays.
    fn fan_out(&self) -> usize {
        64
    }

    /// Counts bytes that were pulled in the background towards the rate limit of [`push`](Self::push), and
    /// waits for as long as that limit asks.
    fn pace(&self, _bytes: u64) {}
    /// Sends a request to another agent and waits for its answer.
    ///
    /// # Errors
    /// The agent could not be reached, or did not answer in time. An answer that reports a
    /// failure is no error here.
    fn ask(&self, node: &str, request: wire::Request, within: Duration) -> Result<wire::Reply>;
    /// Sends one request to several agents, if this network has a way of its own to do that.
    fn ask_all(
        &self,
        _nodes: &[String],
        _request: &wire::Request,
    ) -> Option<Result<Vec<wire::Reply>>> {
        None
    }
    /// Sends chunks of `from` for a shard that was offered. `chunks` says which.
    ///
    /// # Errors
    /// The other side cannot be reached or is too slow, or `from` cannot be read.
    fn push(
        &self,
        node: &str,
        ticket: &Ticket,
        from: &dyn Source,
        chunks: &Chunks<'_>,
    ) -> Result<()>;
    /// Reads chunks of a file that was opened on the other side. `chunks` says which.
    ///
    /// # Errors
    /// The other side cannot be reached or is too slow, or `into` cannot take the chunks.
    fn pull(
        &self,
        node: &str,
        ticket: &Ticket,
        into: &dyn ChunkSink,
        chunks: &Chunks<'_>,
    ) -> Result<()>;
}

/// A run as all nodes know it: its destination, and the user who owns it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunLocation {
    pub(crate) destination: PathBuf,
    /// Where `destination` leads on this node.
    pub(crate) resolved: Resolved,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) umask: Umask,
}

/// How many groups a user may have. The kernel allows more, but nobody has so many.
const GROUPS_MAX: usize = 1024;

impl RunLocation {
    pub(crate) fn of(message: wire::Location) -> Result<Self> {
        let destination = PathBuf::from(std::ffi::OsString::from_vec(message.destination));
        let location = Self::new(destination, message.uid, message.gid, message.groups)?;
        Ok(Self { umask: Umask::of(message.umask), ..location })
    }

    /// A run whose umask is unknown.
    pub(crate) fn new(destination: PathBuf, uid: u32, gid: u32, groups: Vec<u32>) -> Result<Self> {
        let climbs = |part| matches!(part, std::path::Component::ParentDir);
        if !(destination.is_absolute() || destination.to_str().is_some_and(is_url))
            || destination.components().any(climbs)
        {
            return Err(Error::invalid(format!(
                "{} is not a valid path for a run: it must be a URL or an absolute path without \
                 `..`",
                destination.display()
            )));
        }
        let run = destination.file_name().and_then(|name| name.to_str()).unwrap_or("");
        crate::format::paths::check_run_name(run)?;
        if groups.len() > GROUPS_MAX {
            return Err(Error::invalid(format!(
                "the user belongs to {} groups, which is more than the agent supports",
                groups.len()
            )));
        }
        let destination = crate::config::absolute(&destination)?;
        Ok(Self { destination, uid, gid, groups, ..Self::default() })
    }

    /// The run's path on this node without links. Only the first call may ask the disk.
    pub(crate) fn real(&self) -> PathBuf {
        self.resolved.of(&self.destination)
    }

    pub(crate) fn wire(&self) -> wire::Location {
        wire::Location {
            destination: self.destination.as_os_str().as_bytes().to_vec(),
            uid: self.uid,
            gid: self.gid,
            groups: self.groups.clone(),
            umask: self.umask.wire(),
            real_path: self.resolved.wire(&self.destination),
        }
    }
}

/// Access to the other agents for one run.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) location: RunLocation,
    pub(crate) cluster: Arc<ClusterState>,
}

impl Peers {
    /// Asks `node`. An answer that reports a failure becomes an error.
    pub(crate) fn ask(&self, node: &str, ask: Ask) -> Result<Answer> {
        self.ask_within(node, ask, ANSWER_WITHIN)
    }

    pub(crate) fn ask_within(&self, node: &str, ask: Ask, within: Duration) -> Result<Answer> {
        self.ask_for(self.network.me(), node, ask, within)
    }

    /// Asks in the name of the node `from`.
    fn ask_for(&self, from: String, node: &str, ask: Ask, within: Duration) -> Result<Answer> {
        let request = wire::Request { from, location: Some(self.location.wire()), ask: Some(ask) };
        answer_of(node, self.network.ask(node, request, within)?)
    }

    /// The live nodes except this one.
    pub(crate) fn others(&self) -> Vec<Node> {
        let me = self.network.me();
        let mut nodes = self.network.nodes();
        nodes.retain(|node| node.name != me);
        nodes
    }

    /// Their names.
    pub(crate) fn other_names(&self) -> Vec<String> {
        self.others().into_iter().map(|node| node.name).collect()
    }

    /// The live nodes. In a large cluster the list may be some seconds old.
    pub(crate) fn members(&self) -> Arc<Members> {
        self.cluster.members(&*self.network)
    }
}

pub(crate) fn reply_of(answer: Result<Answer>) -> wire::Reply {
    wire::Reply { answer: Some(answer.unwrap_or_else(|e| Answer::Failure(convert::failure(&e)))) }
}

pub(crate) fn answer_of(node: &str, reply: wire::Reply) -> Result<Answer> {
    match reply.answer {
        Some(Answer::Failure(failure)) => Err(convert::error(failure)),
        Some(answer) => Ok(answer),
        None => Err(unexpected_answer(node)),
    }
}

/// The error for an answer that does not fit the request.
pub(crate) fn unexpected_answer(node: &str) -> Error {
    Error::invalid(format!(
        "{node} sent an unexpected answer: run the same version of tierkeep on all nodes"
    ))
}

pub(crate) fn ticket(node: &str, bytes: &[u8]) -> Result<Ticket> {
    bytes.try_into().map_err(|_| unexpected_answer(node))
}

pub(crate) fn key_of(message: Option<&wire::Key>) -> Result<CheckpointKey> {
    let key = message.and_then(|message| {
        let attempt = AttemptDir::parse(&message.attempt)?;
        Some(CheckpointKey { step: Step(message.step), attempt })
    });
    key.ok_or_else(|| {
        Error::invalid(
            "a request from another agent names a checkpoint incompletely: run the same \
             version of tierkeep on all nodes",
        )
    })
}

pub(crate) fn wire_key(key: &CheckpointKey) -> wire::Key {
    wire::Key { step: key.step.0, attempt: key.attempt.to_string() }
}
