//! The public methods of [`AgentServer`] for other agents and for the status of the cluster.

use std::{path::Path, sync::Arc, time::Duration};

use tierkeep_proto::peer as wire;

use super::{leader::Listener, loopback::Loopback, prefetch::Prefetched};
use crate::{
    agent::server::{
        AgentServer,
        health::{self, Health, Scope},
        transfers::Outgoing,
    },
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
        self.node.transfers.incoming(ticket)
    }

    /// The file that is read under this ticket.
    ///
    /// # Errors
    /// There is no such transfer, or it has ended.
    pub fn outgoing(&self, ticket: &Ticket) -> Result<Arc<Outgoing>> {
        self.node.transfers.outgoing(ticket)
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
        self.prefetcher.prefetch(destination, user, ranks, within)
    }

    /// Checks the runs in `scope`, for which it asks all live agents. A check that `is_periodic` may reuse
    /// results for runs that are only on disks.
    #[must_use]
    pub fn health(&self, scope: Scope, is_periodic: bool) -> Health {
        let loopback = || Arc::new(Loopback(self.peer_service.clone())) as _;
        let network = self.node.network.get().cloned().unwrap_or_else(loopback);
        health::check(&self.replicas, &network, scope, is_periodic)
    }
}
