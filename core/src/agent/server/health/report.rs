//! The result of a check. Its JSON is the member `health` of `tierkeep status --json`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::RunLocation;

/// How urgent something is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Nobody has to act.
    #[default]
    Ok,
    /// A further fault would cost steps, or not everything could be checked.
    Warning,
    /// Steps are being lost, or a reboot would lose the run.
    Critical,
}

/// The runs of a node or of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// When the check ended. Ages count up to this time.
    pub checked_unix_ms: u64,
    /// The worst level of all runs and findings.
    pub(crate) level: Level,
    /// Nodes without a live agent that this agent has seen, or that a run's last job ran on.
    pub lost_nodes: Vec<String>,
    /// When this agent's certificate expires.
    pub certificate_expires_unix_ms: Option<u64>,
    /// Problems of nodes.
    pub findings: Vec<Finding>,
    /// The worst run comes first.
    pub runs: Vec<RunHealth>,
}

/// One run on all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunHealth {
    /// Its directory or URL.
    pub run: String,
    /// What stands for `run` in metrics that show no names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_id: Option<String>,
    /// The worst level of its findings.
    pub level: Level,
    /// If false, the steps below are unknown, and a finding has the reason.
    pub is_checked: bool,
    /// Some rank has a live trainer.
    pub is_running: bool,
    /// The URL of its bucket.
    pub bucket: Option<String>,
    /// What each kind of loss would leave.
    pub survives: Survives,
    /// The nodes whose loss would cost steps, each with the step that would be left.
    pub critical_nodes: BTreeMap<String, Option<u64>>,
    /// The nodes of its last job that have no live agent.
    pub lost_nodes: Vec<String>,
    /// The worst comes first.
    pub findings: Vec<Finding>,
    /// Where the newest shards are.
    pub shards: Vec<ShardPlace>,
}

impl RunHealth {
    pub(super) fn of(location: &RunLocation) -> Self {
        Self {
            run: location.destination.display().to_string(),
            is_checked: true,
            ..Self::default()
        }
    }
}

/// The newest checkpoint that each kind of loss would leave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survives {
    /// Trainers or agents are killed.
    pub process: Option<Survivor>,
    /// Any one node is lost with its RAM and disk.
    pub node: Option<Survivor>,
    /// All nodes lose their RAM.
    pub power: Option<Survivor>,
    /// All nodes lose their RAM, and any one its disk.
    pub(crate) power_and_node: Option<Survivor>,
    /// All nodes are lost with their disks.
    pub cluster: Option<Survivor>,
}

impl Survives {
    /// Each field with its name.
    #[must_use]
    pub fn by_loss(&self) -> [(&'static str, Option<Survivor>); 5] {
        [
            ("process", self.process),
            ("node", self.node),
            ("power", self.power),
            ("power_and_node", self.power_and_node),
            ("cluster", self.cluster),
        ]
    }
}

/// A checkpoint that survives a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// Its step.
    pub step: u64,
    /// The attempt that saved it.
    pub attempt: u32,
    /// When it was saved, if that is known.
    pub saved_unix_ms: Option<u64>,
}

/// A problem, and what to do about it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// How urgent it is.
    pub level: Level,
    /// A fixed word for programs. docs/clusters/monitoring.md lists them.
    pub kind: String,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub advice: String,
}

/// Ranks whose newest shard in one tier of one node is of the same step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardPlace {
    /// The node.
    pub node: String,
    /// False for its RAM.
    pub on_disk: bool,
    /// The step.
    pub step: u64,
    /// In ascending order.
    pub ranks: Vec<u32>,
}
