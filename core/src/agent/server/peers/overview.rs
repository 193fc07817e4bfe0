//! The status of a run over all nodes: which node has which step of each rank, and what would be left
//! without one of the nodes.

use std::{collections::BTreeMap, path::PathBuf};

use crate::{
    agent::server::{
        health::{alive, locate::Located, survival::survival},
        peers::PeerService,
    },
    cluster::{Peers, RunLocation, inventory::Inventory},
    error::{Error, Result},
    tier::TierKind,
    util::notify::locked,
};

/// A run, as all nodes together have it.
#[derive(Clone, Debug)]
pub struct RunAcross {
    /// The run's directory, the same on all nodes.
    pub destination: PathBuf,
    /// The newest checkpoint that all nodes together can restore.
    pub newest: Option<u64>,
    /// The newest shard of each rank in each tier of each node.
    pub held: Vec<Held>,
    /// For each node, the newest step that could be restored without it.
    pub without: Vec<(String, Option<u64>)>,
    /// Why some of this is not known.
    pub trouble: Vec<String>,
}

/// The newest shard of one rank in one tier of one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Held {
    /// The rank.
    pub rank: u32,
    /// The node.
    pub node: String,
    /// The node's RAM or its disk.
    pub tier: TierKind,
    /// The newest step of this rank there.
    pub step: u64,
}

impl PeerService {
    pub(super) fn across(&self) -> Vec<RunAcross> {
        let locations = self.locations();
        let all: Vec<_> = std::thread::scope(|scope| {
            // Each run needs a thread of its own, which acts as the run's user.
            let look = |location| scope.spawn(move || self.run_across(location));
            let looks: Vec<_> = locations.iter().map(look).collect();
            looks.into_iter().filter_map(|look| look.join().ok()).collect()
        });
        let warn_on_error =
            |run: Result<_>| run.inspect_err(|e| tracing::warn!("{}", e.chain())).ok();
        all.into_iter().filter_map(warn_on_error).collect()
    }

    /// The runs that have ranks or replicas on this node.
    pub(in crate::agent::server) fn locations(&self) -> Vec<RunLocation> {
        let mut locations: BTreeMap<(PathBuf, u32), RunLocation> = BTreeMap::new();
        let mut add = |location: RunLocation| {
            locations.entry((location.destination.clone(), location.uid)).or_insert(location);
        };
        self.hosted_ranks().iter().for_each(|hosted| add(hosted.location()));
        locked(&self.replica_stores).values().for_each(|(location, _)| add(location.clone()));
        locations.into_values().collect()
    }

    fn run_across(&self, location: &RunLocation) -> Result<RunAcross> {
        let network = self.network.get();
        let network = network
            .ok_or_else(|| Error::invalid("this agent has no peers: start it with --gossip"))?;
        self.act_as(location)?;
        let cluster = self.cluster.clone();
        let peers = Peers { network: network.clone(), location: location.clone(), cluster };
        let (inventory, silent) = Inventory::take(&peers, &alive(&**network));
        let claims = survival(&Located::find(&inventory, false)?.checkpoints, None);
        let without = |node: &String| (node.clone(), claims.without(node).map(|key| key.step.0));
        Ok(RunAcross {
            destination: location.destination.clone(),
            newest: claims.process.as_ref().map(|key| key.step.0),
            held: held(&inventory),
            without: inventory.nodes().iter().map(without).collect(),
            trouble: silent.into_iter().map(|(node, e)| format!("{node}: {}", e.chain())).collect(),
        })
    }
}

fn held(inventory: &Inventory) -> Vec<Held> {
    let of_tier = |tier| {
        let newest = inventory.newest_shards(tier).into_iter();
        newest.map(move |((rank, node), step)| Held { rank: rank.0, node: node.into(), tier, step })
    };
    let mut all: Vec<Held> =
        [TierKind::Ram, TierKind::Disk].into_iter().flat_map(of_tier).collect();
    all.sort();
    all
}
