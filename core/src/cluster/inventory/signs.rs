//! What an agent reports about a run besides its files.
//!
//! These facts travel as names among the files of its RAM. There are no such files, and older agents ignore
//! the names.

use super::Inventory;

const LEADS: &str = "_roster/leads-";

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
            Self::Starting => format!("{LEADS}0"),
            Self::Running(number) => format!("{LEADS}{number}"),
        }
    }
}

impl Inventory {
    /// The leaders with a live trainer, each with its node.
    pub(crate) fn live_leaders(&self) -> Vec<(LiveLeader, &str)> {
        let leader = |(number, node)| match number {
            0 => (LiveLeader::Starting, node),
            number => (LiveLeader::Running(number), node),
        };
        self.numbered(LEADS).map(leader).collect()
    }

    /// The highest number of an attempt record on any node.
    pub(crate) fn newest_attempt(&self) -> Option<u32> {
        self.ram.records.keys().chain(self.disk.records.keys()).flatten().copied().max()
    }

    /// The numbers that follow `prefix` in the names of files in RAM, once for each node that has the name.
    fn numbered(&self, prefix: &'static str) -> impl Iterator<Item = (u32, &str)> {
        let named = self.ram.files.iter().filter_map(move |(name, nodes)| {
            Some((name.strip_prefix(prefix)?.parse::<u32>().ok()?, nodes))
        });
        named.flat_map(move |(number, nodes)| {
            nodes.iter().map(move |node| (number, self.nodes[*node].as_str()))
        })
    }
}
