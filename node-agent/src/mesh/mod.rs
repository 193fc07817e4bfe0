//! Connects this agent to the others, over one TCP port. Gossip uses the UDP port of the same number.
//! Messages go by gRPC, and chunks of shards by HTTP/1.1. Both run under mTLS, unless the settings say
//! `insecure`.
//!
//! ```text
//! core: Network -> Mesh -ask-> control (gRPC)         -> serve  -> core: AgentServer::answer
//!                       -push, pull-> body (HTTP/1.1) -> server -> core: AgentServer::incoming, outgoing
//! ```
//!
//! This module carries messages and decides nothing: the core owns their meaning.
//!
//! # Invariants
//!
//! - Every call ends, because connecting, answering and each chunk have a time limit.
//! - A call to a lost agent ends long before that limit, because a restart of the job waits for it.
//! - Under TLS, only agents with a certificate of the cluster's authority get an answer.

mod body;
mod server;
mod control;
pub(crate) mod headers;
mod connection;
mod rate_limit;
mod routes;
mod serve;
mod tls;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tierkeep::{
    Error, Result,
    cluster::{ChunkSink, Chunks, Network, Ticket, placement::Node},
    tier::Source,
    util::clock::{Deadline, SystemClock},
};
use tierkeep_proto::peer as wire;

pub(crate) use self::serve::{CONNECTIONS_MAX, serve_on_all};
use self::{body::ChunkClient, connection::not_a_member, control::Control, routes::Routes};
pub use self::{
    serve::serve,
    tls::{Files as TlsFiles, Tls},
};
use crate::cluster::{Cluster, Member};

/// Failure domains, the widest first. The node itself comes after them.
pub(crate) const LEVELS: [&str; 3] = ["zone", "rack", "host"];

/// The settings for connections between agents.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `None` means plain text.
    pub tls: Option<Arc<Tls>>,
    /// Connections of one transfer.
    pub connections: usize,
    /// Limit on the chunks that this agent sends, in bytes a second; `None` means no limit. Chunks that other
    /// nodes read here do not count.
    pub rate: Option<u64>,
}

/// Reaches the other agents for the core.
pub struct Mesh {
    cluster: Arc<Cluster>,
    control: Control,
    carrier: ChunkClient,
    tls: Option<Arc<Tls>>,
    /// Names of all agents that have been alive.
    seen: Mutex<BTreeSet<String>>,
}

impl std::fmt::Debug for Mesh {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the agents of {} as {} sees them", self.cluster.name(), self.cluster.own())
    }
}

impl Mesh {
    /// Reaches the agents that gossip finds. Messages are sent on `runtime`.
    #[must_use]
    pub fn new(
        cluster: Arc<Cluster>,
        settings: &Settings,
        runtime: tokio::runtime::Handle,
    ) -> Self {
        Self {
            control: Control::new(settings.tls.clone(), runtime),
            carrier: ChunkClient::new(settings),
            cluster,
            tls: settings.tls.clone(),
            seen: Mutex::default(),
        }
    }

    fn member(&self, node: &str) -> Result<Member> {
        self.cluster
            .member(node)
            .ok_or_else(|| Error::Io { what: format!("reach {node}"), source: not_a_member() })
    }

    fn routes(&self, node: &str) -> Result<Routes> {
        let [ours, theirs] =
            [self.cluster.own(), node].map(|name| self.cluster.peer_addresses(name));
        let cluster = self.cluster.clone();
        let name = node.to_owned();
        let is_lost = Arc::new(move || cluster.member(&name).is_none());
        Ok(Routes::new(self.member(node)?.address, &ours, &theirs, is_lost))
    }

    fn see(&self, members: &[Member]) -> std::sync::MutexGuard<'_, BTreeSet<String>> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.extend(members.iter().map(|member| member.name.clone()));
        seen
    }
}

impl Network for Mesh {
    fn me(&self) -> String {
        self.cluster.own().into()
    }

    fn nodes(&self) -> Vec<Node> {
        let members = self.cluster.members();
        drop(self.see(&members));
        nodes(&members)
    }

    fn is_settled(&self) -> bool {
        self.cluster.is_settled()
    }

    fn lost(&self) -> Vec<String> {
        let members = self.cluster.members();
        let alive: BTreeSet<&str> = members.iter().map(|member| member.name.as_str()).collect();
        let seen = self.see(&members);
        seen.iter().filter(|name| !alive.contains(name.as_str())).cloned().collect()
    }

    fn certificate_expiry(&self) -> Option<u64> {
        self.tls.as_ref()?.expiry()
    }

    fn leaving(&self) -> BTreeSet<String> {
        let members = self.cluster.members().into_iter();
        members.filter(|member| member.leaving.is_some()).map(|member| member.name).collect()
    }

    fn ask(&self, node: &str, request: wire::Request, within: Duration) -> Result<wire::Reply> {
        let clock = SystemClock;
        let deadline = Deadline::after(&clock, within);
        // The agent may restart at another address while this call waits. Then ask it there, because the old
        // address may never answer.
        loop {
            let member = self.member(node)?;
            let left = deadline.left(&clock).unwrap_or_default();
            let moved = self.cluster.moved_or_gone(&member);
            if let Some(answer) = self.control.ask(&member, request.clone(), left, moved) {
                return answer;
            }
        }
    }

    fn pace(&self, bytes: u64) {
        self.carrier.pace.wait(bytes);
    }

    fn push(
        &self,
        node: &str,
        ticket: &Ticket,
        from: &dyn Source,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        self.carrier.push(node, &self.routes(node)?, ticket, from, chunks)
    }

    fn pull(
        &self,
        node: &str,
        ticket: &Ticket,
        into: &dyn ChunkSink,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        self.carrier.pull(node, &self.routes(node)?, ticket, into, chunks)
    }
}

/// The members as placement needs them. A level for which no member has a label is left out, because it does
/// not tell nodes apart.
fn nodes(members: &[Member]) -> Vec<Node> {
    let named = |level: &&str| members.iter().any(|member| member.labels.contains_key(*level));
    let levels: Vec<&str> = LEVELS.into_iter().filter(|level| named(level)).collect();
    let label = |labels: &BTreeMap<String, String>, level: &str| {
        labels.get(level).cloned().unwrap_or_default()
    };
    let node = |member: &Member| {
        let domains = levels.iter().map(|level| label(&member.labels, level));
        let domains = domains.chain([member.name.clone()]).collect();
        Node { name: member.name.clone(), domains }
    };
    members.iter().map(node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_topology_levels_are_omitted() {
        let member = |name: &str, labels: &[(&str, &str)]| Member {
            name: name.into(),
            life: 1,
            address: "10.0.0.1:1".parse().unwrap(),
            labels: labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            leaving: None,
        };
        let all = [member("a", &[("rack", "r1"), ("gpu", "h100")]), member("b", &[])];
        let nodes = nodes(&all);
        assert_eq!(nodes[0].domains, ["r1", "a"]);
        assert_eq!(nodes[1].domains, ["", "b"]);
    }
}
