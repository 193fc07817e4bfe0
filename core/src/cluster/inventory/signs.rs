//! What an agent reports about a run besides its files.

use std::collections::BTreeSet;

use super::Inventory;
use crate::{catalog::nodes::ROSTER, cluster::extension::Sign, tier::TierKind};

/// A leader whose trainer is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LiveLeader {
    /// It is choosing a resume point.
    Starting,
    /// It leads the attempt with this number.
    Running(u32),
}

impl LiveLeader {
    /// The name in an inventory. No attempt has the number 0.
    pub(crate) fn name(self) -> String {
        match self {
            Self::Starting => Sign::Leads.with(0),
            Self::Running(number) => Sign::Leads.with(number),
        }
    }
}

impl Inventory {
    /// The leaders with a live trainer, each with its node.
    pub(crate) fn live_leaders(&self) -> Vec<(LiveLeader, &str)> {
        let leader = |number: &str| match number.parse().ok()? {
            0 => Some(LiveLeader::Starting),
            number => Some(LiveLeader::Running(number)),
        };
        self.named(Sign::Leads).filter_map(|(number, node)| Some((leader(number)?, node))).collect()
    }

    /// The highest number of an attempt record on any node.
    pub(crate) fn newest_attempt(&self) -> Option<u32> {
        self.ram.records.keys().chain(self.disk.records.keys()).flatten().copied().max()
    }

    /// The nodes that have seen the deletion of the run's records, each after its last attempt.
    pub(crate) fn deletions(&self) -> Vec<(&str, &str)> {
        self.named(Sign::DeletedAfter).collect()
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

    /// The values of `sign`, each with a node that has listed it.
    pub(crate) fn named(&self, sign: Sign) -> impl Iterator<Item = (&str, &str)> {
        let files = self.ram.files.iter().chain(&self.disk.files);
        let named =
            files.filter_map(move |(name, nodes)| Some((name.strip_prefix(sign.name())?, nodes)));
        named.flat_map(move |(rest, nodes)| {
            nodes.iter().map(move |node| (rest, self.nodes[*node].as_str()))
        })
    }
}
