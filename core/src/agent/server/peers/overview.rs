//! The status of a run over all nodes: which node has which step of each rank, and what would be left
//! without one of the nodes.

use std::path::PathBuf;

use crate::{
    agent::server::{
        health::{alive, locate::Located, survival::survival},
        local_run::LocalRun,
        replicas::Replicas,
    },
    cluster::inventory::Inventory,
    error::Result,
    tier::TierKind,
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

pub(super) fn across(replicas: &Replicas) -> Vec<RunAcross> {
    let locations = replicas.locations();
    let all: Vec<_> = std::thread::scope(|scope| {
        // Each run needs a thread of its own, which acts as the run's user.
        let look = |location| scope.spawn(move || run_across(replicas.node.run(location)));
        let looks: Vec<_> = locations.iter().map(look).collect();
        looks.into_iter().filter_map(|look| look.join().ok()).collect()
    });
    let warn_on_error = |run: Result<_>| run.inspect_err(|e| tracing::warn!("{}", e.chain())).ok();
    all.into_iter().filter_map(warn_on_error).collect()
}

fn run_across(run: LocalRun<'_>) -> Result<RunAcross> {
    let peers = run.peers()?;
    run.node.act_as(run.location)?;
    let (inventory, silent) = Inventory::take(&peers, &alive(&*peers.network));
    let claims = survival(&Located::find(&inventory, false)?.checkpoints, None);
    let without = |node: &String| (node.clone(), claims.without(node).map(|key| key.step.0));
    Ok(RunAcross {
        destination: run.location.destination.clone(),
        newest: claims.process.as_ref().map(|key| key.step.0),
        held: held(&inventory),
        without: inventory.nodes().iter().map(without).collect(),
        trouble: silent.into_iter().map(|(node, e)| format!("{node}: {}", e.chain())).collect(),
    })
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
