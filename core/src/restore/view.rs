//! What a reader knows of the other nodes, and what it can ask of them. `cluster` has the invariants.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    catalog::resume::OtherNodes, error::Result, format::paths::CheckpointKey, ids::Rank, tier::Tier,
};

/// Takes views of one run.
pub(crate) trait Cluster: Send + Sync + fmt::Debug {
    /// `None`: the reader has only its `local` tiers, as on a node without an agent.
    fn view(&self, local: &[Arc<dyn Tier>]) -> Result<Option<ClusterView>>;
}

/// What all nodes had of a run at one moment.
#[derive(Debug)]
pub(crate) struct ClusterView {
    /// The RAM of all nodes, and their disks.
    pub(crate) tiers: [Arc<dyn Tier>; 2],
    /// The nodes that may have shards and did not answer.
    pub(crate) absent: BTreeSet<String>,
    /// How many folders of the run are on the nodes that have answered.
    pub(crate) folders: usize,
    /// A job or an agent is writing checkpoints.
    pub(crate) is_live: bool,
    /// The run has other folders than the one that this process reads itself.
    pub(crate) is_spread: bool,
    /// The bytes of each shard, as far as the nodes have reported them.
    pub(crate) sizes: BTreeMap<CheckpointKey, BTreeMap<u32, u64>>,
    pub(crate) nodes: Box<dyn Nodes>,
}

/// Further requests to the nodes of a view.
pub(crate) trait Nodes: Send + Sync + fmt::Debug {
    /// What a resume decides from.
    fn answers(&self) -> &dyn OtherNodes;
    /// A tier for each copy of one shard, and one for its parity.
    fn holders(&self, key: &CheckpointKey, rank: Rank) -> Vec<Arc<dyn Tier>>;
    /// A tier for each directory of the run that is not among `local`, and one for rebuilt shards.
    fn directories(&self, local: &[Arc<dyn Tier>]) -> Result<Vec<Arc<dyn Tier>>>;
    /// Why this may be the run of another tenant than the intended one.
    fn doubt(&self) -> Option<&str>;
    /// Makes a change in each folder of the run.
    fn change(&self, change: Change) -> Result<()>;
}

/// A change to the run's folder on each node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Pin { key: CheckpointKey, is_pinned: bool },
    ClearMarks(CheckpointKey),
    Damage { key: CheckpointKey, files: usize },
    Collect(Deletions),
}

/// The part of a plan of `gc` that each disk gets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Deletions {
    pub(super) victims: Vec<(CheckpointKey, String)>,
    pub(super) everywhere: Vec<CheckpointKey>,
    pub(super) newest: u32,
    pub(super) live: bool,
    pub(super) ranks: Vec<u32>,
}
