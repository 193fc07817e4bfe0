//! The public methods of [`AgentServer`] that its `PeerService` implements.

use std::{path::Path, sync::Arc, time::Duration};

use tierkeep_proto::peer as wire;

use super::{Outgoing, leader::Listener, overview::RunAcross, prefetch::Prefetched};
use crate::{
    agent::server::AgentServer,
    cluster::{IncomingShard, Ticket},
    error::Result,
};

impl AgentServer {
    /// Answers another agent. The call blocks, so each request needs a thread of its own.
    pub fn answer(&self, request: wire::Request) -> wire::Reply {
        self.peer_service.answer(request)
    }

    /// Same as [`answer`](Self::answer), but returns at once if a request for new decisions finds none. The
    /// caller then waits with the listener, and needs no thread for that.
    pub fn answer_now(&self, request: wire::Request) -> (wire::Reply, Option<Listener>) {
        self.peer_service.answer_now(request)
    }

    /// The shard that arrives under this ticket.
    ///
    /// # Errors
    /// There is no such transfer, or it has ended.
    pub fn incoming(&self, ticket: &Ticket) -> Result<Arc<IncomingShard>> {
        self.peer_service.incoming(ticket)
    }

    /// The file that is read under this ticket.
    ///
    /// # Errors
    /// There is no such transfer, or it has ended.
    pub fn outgoing(&self, ticket: &Ticket) -> Result<Arc<Outgoing>> {
        self.peer_service.outgoing(ticket)
    }

    /// Fetches the shards that `ranks` of the run at `destination` would resume from. `user`: the user
    /// and group that the run belongs to. `None`: those of this agent.
    ///
    /// # Errors
    /// This agent has no peers, does not serve the user, or does not find the other agents in time.
    pub fn prefetch(
        &self,
        destination: &Path,
        user: Option<(u32, u32)>,
        ranks: &[u32],
        within: Duration,
    ) -> Result<Prefetched> {
        self.peer_service.prefetch(destination, user, ranks, within)
    }

    /// The runs that have ranks or replicas on this node, as all nodes together have them. Asks every
    /// live agent.
    #[must_use]
    pub fn across(&self) -> Vec<RunAcross> {
        self.peer_service.across()
    }
}
