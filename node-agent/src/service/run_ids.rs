//! The ids that stand for the names of runs in metrics that everybody can read.

use std::sync::LazyLock;

use tierkeep::ids::Id;

use crate::cluster::{Cluster, Key};

/// All agents of a cluster give a run the same id, and only the cluster's key leads from a guessed name to
/// it. An agent without a cluster has a new key at each start.
pub(super) fn run_id(cluster: Option<&Cluster>, run: &str) -> String {
    static OWN: LazyLock<Option<Key>> = LazyLock::new(|| Some(Key::new(&Id::random().ok()?.0)));
    let key = cluster.map(Cluster::key).or(OWN.as_ref());
    format!("run-{:012x}", key.map_or(0, |key| key.pseudonym(run) >> 16))
}
