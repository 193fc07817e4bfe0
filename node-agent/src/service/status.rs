//! The state of this agent and its cluster, as protobuf messages. `control` sends them to the `tierkeep`
//! command, and the status page shows them.

use std::{os::unix::ffi::OsStrExt, sync::Arc, time::Duration};

use tierkeep::{
    Result,
    agent::server::{AgentServer, PeersView, RankView, ShareView},
    each_counter,
    tier::TierKind,
    util::clock::{Clock, SystemClock},
};
use tierkeep_proto::control as wire;

use super::blocking::BlockingCalls;
use crate::cluster::{Cluster, Member};

/// Time limit for counting files.
const COUNT_WITHIN: Duration = Duration::from_secs(2);

/// Counts how much of each share of the node is in use. RAM and disk have a limit of calls each, because the
/// disk may hang.
#[derive(Clone, Debug)]
pub(super) struct UsageCounter([(TierKind, BlockingCalls); 2]);

impl UsageCounter {
    pub(super) fn new(host: &Arc<AgentServer>) -> Self {
        Self(
            [TierKind::Ram, TierKind::Disk].map(|tier| (tier, BlockingCalls::new(host.clone(), 1))),
        )
    }

    /// Returns nothing of a disk that does not answer in time.
    pub(super) async fn shares(&self) -> Vec<ShareView> {
        let mut shares = Vec::new();
        for (tier, asking) in &self.0 {
            let tier = *tier;
            match asking.ask(COUNT_WITHIN, move |host| host.shares(tier)).await {
                Ok(counted) => shares.extend(counted),
                Err(e) => {
                    tracing::warn!("could not count the files of runs in {tier}: {}", e.chain())
                }
            }
        }
        shares
    }
}

/// Reads the state of an [`AgentServer`] and of the other agents.
pub(super) struct StatusReader {
    asking: BlockingCalls,
    counting: UsageCounter,
    cluster: Option<Arc<Cluster>>,
    begun: Duration,
}

impl StatusReader {
    /// `at_once` is the number of calls to `host` that may run at a time.
    pub(super) fn new(
        host: Arc<AgentServer>,
        at_once: usize,
        cluster: Option<Arc<Cluster>>,
    ) -> Self {
        let asking = BlockingCalls::new(host.clone(), at_once);
        let counting = UsageCounter::new(&host);
        Self { asking, counting, cluster, begun: SystemClock.monotonic() }
    }

    /// The state of this agent and its ranks.
    pub(super) async fn status(&self, within: Duration) -> Result<wire::StatusReply> {
        let look = |host: &AgentServer| (host.memory(), host.ranks(), host.peers(), host.leaving());
        let (memory, ranks, others, leaving) = self.asking.ask(within, look).await?;
        let (ram_bytes, ram_limit_bytes) = memory?;
        Ok(wire::StatusReply {
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: millis(SystemClock.monotonic().saturating_sub(self.begun)),
            ram_bytes,
            ram_limit_bytes,
            ranks: ranks.into_iter().map(rank).collect(),
            peers: others.map(peers),
            leaving,
            shares: self.counting.shares().await.into_iter().map(share).collect(),
        })
    }

    /// All live agents. The reply has no cluster name if this agent does not gossip.
    pub(super) fn cluster(&self) -> wire::ClusterReply {
        self.cluster.as_deref().map(seen).unwrap_or_default()
    }
}

fn seen(cluster: &Cluster) -> wire::ClusterReply {
    let member = |member: Member| wire::Member {
        name: member.name,
        address: member.address.to_string(),
        began_ms: member.life,
        labels: member.labels.into_iter().collect(),
        leaving: member.leaving,
    };
    wire::ClusterReply {
        cluster: Some(cluster.name().into()),
        node: cluster.own().into(),
        members: cluster.members().into_iter().map(member).collect(),
        replaced: cluster.is_replaced(),
        refused: cluster.refused(),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn rank(view: RankView) -> wire::Rank {
    macro_rules! counters {
        ($($name:ident)*) => {
            wire::Counters { captured_ns: view.captured_ns, $($name: view.$name),* }
        };
    }
    let counters = each_counter!(counters);
    wire::Rank {
        destination: view.destination.as_os_str().as_bytes().to_vec(),
        rank: view.rank,
        world: view.world,
        uid: view.uid,
        pid: view.pid,
        gone_ms: view.gone.map(millis),
        attempt: view.attempt,
        ram_step: view.in_ram,
        disk_step: view.on_disk,
        peer_step: view.on_peers,
        copies_wanted: view.copies_wanted,
        copies_there: view.copies_there,
        carrying: view.carrying,
        busy: view.busy,
        slot_bytes: view.slot_bytes,
        trouble: view.trouble,
        bucket: view.bucket,
        object_step: view.to_bucket.sealed,
        sending: view.to_bucket.sending,
        object_next: view.to_bucket.next,
        object_trouble: view.to_bucket.trouble,
        object_trouble_ms: view.to_bucket.trouble_for.map(millis),
        counters: Some(counters),
    }
}

fn share(view: ShareView) -> wire::Share {
    wire::Share {
        owner: view.owner,
        on_disk: view.tier == TierKind::Disk,
        bytes: view.bytes,
        limit_bytes: view.bytes_max,
    }
}

fn peers(view: PeersView) -> wire::Peers {
    wire::Peers {
        nodes_alive: view.nodes_alive,
        nodes_lost: view.nodes_lost,
        held_shards: view.held_shards,
        held_bytes: view.held_bytes,
        received_bytes: view.received_bytes,
        given_bytes: view.given_bytes,
        healed_bytes: view.healed_bytes,
        offers_refused: view.offers_refused,
    }
}
