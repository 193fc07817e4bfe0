//! What an agent reports about a run besides its files.

use std::collections::BTreeSet;

use tierkeep_proto::peer as wire;

use super::Inventory;
use crate::{catalog::nodes::ROSTER, tier::TierKind};

/// A leader whose trainer is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LiveLeader {
    /// It is choosing a resume point.
    Starting,
    /// It leads the attempt with this number.
    Running(u32),
}

impl Inventory {
    /// The leaders with a live trainer, each with its node.
    pub(crate) fn live_leaders(&self) -> Vec<(LiveLeader, &str)> {
        let mut leaders = Vec::new();
        for (node, state) in self.states() {
            leaders.extend(state.is_starting.then_some((LiveLeader::Starting, node)));
            leaders.extend(state.leads.iter().map(|number| (LiveLeader::Running(*number), node)));
        }
        leaders
    }

    /// The highest number of an attempt record on any node.
    pub(crate) fn newest_attempt(&self) -> Option<u32> {
        self.ram.records.keys().chain(self.disk.records.keys()).flatten().copied().max()
    }

    /// The nodes that have seen the deletion of the run's records, each after its last attempt.
    pub(crate) fn deletions(&self) -> Vec<(&str, &str)> {
        self.states().filter_map(|(node, it)| Some((it.deleted_after.as_deref()?, node))).collect()
    }

    /// The nodes that have one of these files beside the roster on their disks.
    pub(crate) fn disks_with(&self, names: &[String]) -> impl Iterator<Item = &String> {
        let nodes =
            names.iter().filter_map(|name| self.disk.files.get(&format!("{ROSTER}/{name}")));
        nodes.flatten().map(|node| &self.nodes[*node])
    }

    /// The nodes that have records or shards in this tier.
    pub(crate) fn nodes_with(&self, kind: TierKind) -> BTreeSet<&String> {
        let contents = self.contents(kind);
        let records =
            contents.records.iter().filter(|(numbers, _)| !numbers.is_empty()).map(|it| it.1);
        let shards = contents.checkpoints.values().flat_map(|found| found.shards.values());
        records.chain(shards).flatten().map(|node| &self.nodes[*node]).collect()
    }

    /// The nodes that answered, each with what it has reported besides its tiers.
    pub(crate) fn states(&self) -> impl Iterator<Item = (&str, &wire::Inventory)> {
        self.nodes.iter().map(String::as_str).zip(&self.states)
    }

    /// Whether a rank may have a live trainer on `node`. `None` if the node has not answered.
    pub(crate) fn may_have_trainer(&self, node: &str) -> Option<bool> {
        self.states().find(|(name, _)| *name == node).map(|(_, state)| state.may_have_trainer)
    }
}
