//! The status of a run over all nodes: which node has which step of each rank, and what would be left
//! without one of the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use crate::{
    agent::server::peers::PeerService,
    catalog::{
        attempt::Attempts,
        availability::{Availability, reach},
        resume_point::lineage_of,
        survey::survey,
    },
    cluster::{
        Peers, RunLocation,
        inventory::{Inventory, PeersTier},
    },
    error::{Error, Result},
    tier::{Tier, TierKind},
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
        let sites = self.sites();
        let all: Vec<_> = std::thread::scope(|scope| {
            // Each run needs a thread of its own, which acts as the run's user.
            let look = |site| scope.spawn(move || self.run_across(site));
            let looks: Vec<_> = sites.iter().map(look).collect();
            looks.into_iter().filter_map(|look| look.join().ok()).collect()
        });
        let told = |run: Result<_>| run.inspect_err(|e| tracing::warn!("{}", e.chain())).ok();
        all.into_iter().filter_map(told).collect()
    }

    /// The runs that have ranks or replicas on this node.
    pub(in crate::agent::server) fn sites(&self) -> Vec<RunLocation> {
        let mut sites: BTreeMap<(PathBuf, u32), RunLocation> = BTreeMap::new();
        let mut add = |site: RunLocation| {
            sites.entry((site.destination.clone(), site.uid)).or_insert(site);
        };
        for hosted in self.hosted_ranks() {
            let crate::agent::server::process::Who { uid, gid, groups } = hosted.who.clone();
            let destination = hosted.session.storage.config.destination.clone();
            add(RunLocation { destination, uid, gid, groups });
        }
        locked(&self.replica_stores).values().for_each(|(site, _)| add(site.clone()));
        sites.into_values().collect()
    }

    fn run_across(&self, site: &RunLocation) -> Result<RunAcross> {
        let network = self.network.get();
        let network = network
            .ok_or_else(|| Error::invalid("this agent has no peers: start it with --gossip"))?;
        self.act_as(site)?;
        let cluster = self.cluster.clone();
        let peers = Peers { network: network.clone(), site: site.clone(), cluster };
        let mut nodes: Vec<String> = network.nodes().into_iter().map(|node| node.name).collect();
        nodes.push(network.me());
        nodes.sort_unstable();
        nodes.dedup();
        let (inventory, silent) = Inventory::take(&peers, &nodes);
        let newest = newest_without(&inventory)?;
        Ok(RunAcross {
            destination: site.destination.clone(),
            newest: newest.all,
            held: held(&inventory),
            without: newest.without,
            trouble: silent.into_iter().map(|(node, e)| format!("{node}: {}", e.chain())).collect(),
        })
    }
}

/// The newest steps that can be restored.
#[derive(Default)]
struct Newest {
    /// From all nodes together.
    all: Option<u64>,
    /// Without each of the nodes.
    without: Vec<(String, Option<u64>)>,
}

/// Goes back from the newest checkpoint. A checkpoint can be restored without a node unless that node has the
/// only good copy of a shard without parity, or is needed to rebuild a lost one.
fn newest_without(inventory: &Arc<Inventory>) -> Result<Newest> {
    let [rams, disks] = PeersTier::both(inventory);
    let tiers: [&dyn Tier; 2] = [&rams, &disks];
    let found = survey(&tiers)?;
    let lineage = lineage_of(&tiers, &found, &Attempts::load(&tiers)?)?;
    let mut newest = Newest::default();
    let mut left: BTreeSet<&str> = inventory.nodes().iter().map(String::as_str).collect();
    for found in found.iter().rev().filter(|found| lineage.contains(&found.key)) {
        if left.is_empty() {
            break;
        }
        if !matches!(reach(&tiers, found, None)?, Availability::Whole(_)) {
            continue;
        }
        let step = found.key.step.0;
        newest.all.get_or_insert(step);
        let mut needed = BTreeSet::new();
        let copies = inventory.good_copies(&found.key);
        for (rank, nodes) in copies.iter().filter(|(_, nodes)| nodes.len() == 1) {
            let plan = inventory.plan(&found.key, *rank)?;
            if plan.is_none_or(|plan| plan.nodes().any(|node| nodes.contains(node.as_str()))) {
                needed.extend(nodes);
            }
        }
        for rank in inventory.with_parity(&found.key).filter(|rank| !copies.contains_key(rank)) {
            let plan = inventory.plan(&found.key, rank)?;
            needed.extend(
                plan.iter()
                    .flat_map(|plan| plan.nodes())
                    .filter_map(|node| left.get(node.as_str())),
            );
        }
        let free = left.difference(&needed).map(|node| ((*node).to_owned(), Some(step)));
        newest.without.extend(free);
        left.retain(|node| needed.contains(node));
    }
    newest.without.extend(left.into_iter().map(|node| (node.to_owned(), None)));
    newest.without.sort();
    Ok(newest)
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
