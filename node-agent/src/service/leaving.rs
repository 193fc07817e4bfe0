//! Whether this node is leaving the cluster, from its Kubernetes Node (`node_drain`) and from notices
//! (`notices`). Passes the answer on to the [`AgentServer`] and to the other agents.
//!
//! # Invariants
//!
//! - The node stays only if neither source says that it leaves.
//! - A notice outranks the Node, because a Node that is only cordoned may stay for days.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tierkeep::agent::server::AgentServer;

use crate::cluster::Cluster;

/// Why each source says that the node leaves.
#[derive(Default)]
struct Reasons {
    notice: Option<String>,
    node: Option<String>,
    is_cordoned: bool,
}

/// See the module's documentation.
pub(super) struct Leaving {
    host: Arc<AgentServer>,
    cluster: Option<Arc<Cluster>>,
    reasons: Mutex<Reasons>,
}

impl Leaving {
    pub(super) fn new(host: Arc<AgentServer>, cluster: Option<Arc<Cluster>>) -> Self {
        Self { host, cluster, reasons: Mutex::default() }
    }

    /// Takes what the Node says: why it leaves, whether it is cordoned, and where it is.
    pub(super) fn by_node(
        &self,
        why: Option<String>,
        is_cordoned: bool,
        places: Option<&BTreeMap<String, String>>,
    ) {
        let mut reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        reasons.node = why;
        reasons.is_cordoned = is_cordoned;
        self.report(&reasons, places);
    }

    /// Takes what the notices say.
    pub(super) fn by_notice(&self, why: Option<String>) {
        let mut reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        reasons.notice = why;
        self.report(&reasons, None);
    }

    /// Why the node leaves, unless it is only cordoned: trainers go on beside a cordon, perhaps for days.
    pub(super) fn for_certain(&self) -> Option<String> {
        let reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        let is_only_cordoned =
            reasons.is_cordoned && reasons.notice.is_none() && reasons.node.is_none();
        self.host.leaving().filter(|_| !is_only_cordoned)
    }

    fn report(&self, reasons: &Reasons, places: Option<&BTreeMap<String, String>>) {
        let before = self.host.leaving();
        let now = reasons.notice.as_deref().or(reasons.node.as_deref());
        let now = now.or(reasons.is_cordoned.then_some("it is cordoned"));
        match now {
            Some(why) if before.as_deref() != Some(why) => tracing::info!(
                "this node is leaving the cluster: {why}; the agent writes the newest steps to \
                 disk and bucket now, and peers move its replicas to other nodes"
            ),
            None if before.is_some() => tracing::info!("this node stays in the cluster"),
            _ => {}
        }
        self.host.leave(now);
        if let Some(cluster) = &self.cluster {
            cluster.announce(now, places);
        }
    }
}
