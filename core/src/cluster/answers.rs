//! The answers of the other agents, as a resume decision reads them (`catalog::resume`).

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Peers,
    inventory::{Inventory, PeersTier},
};
use crate::{
    catalog::{
        attempt::Attempts,
        nodes::Roster,
        pointer::Pointer,
        resume::{NodeLiveness, OtherNodes, Sources},
    },
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    tier::{Tier, TierKind},
};

#[derive(Debug)]
pub(crate) struct NodeAnswers {
    pub(crate) peers: Peers,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) nodes: NodeLiveness,
    tiers: [PeersTier; 2],
}

impl NodeAnswers {
    /// `own` are the tiers of this node, unless it is in the inventory.
    pub(crate) fn new(
        peers: Peers,
        (inventory, silent): (Arc<Inventory>, Vec<(String, Error)>),
        own: &[&dyn Tier],
    ) -> Result<Self> {
        check_protocols(&silent)?;
        let tiers = PeersTier::both(&inventory);
        let me = peers.network.me();
        let roster = Roster::newest(&[own, &[&tiers[0], &tiers[1]]].concat())?;
        let answering = inventory.nodes().iter().chain([&me]).cloned().collect();
        let training = inventory.states().filter(|(_, state)| state.has_trainer);
        let nodes = NodeLiveness {
            missing: roster.as_ref().map(|all| all.missing(&answering)).unwrap_or_default(),
            training: training.map(|(node, _)| node.into()).collect(),
            silent: silent.into_iter().map(|(node, e)| (node, e.chain())).collect(),
            lost: peers.network.lost(),
            is_unsettled: !peers.network.is_settled(),
            are_of_job: false,
            me,
            roster,
            answering,
        };
        Ok(Self { peers, inventory, nodes, tiers })
    }

    /// For a decision from these answers alone.
    pub(crate) fn sources(&self) -> Sources<'_> {
        Sources::of_nodes(self.peers.location.destination.display().to_string(), self)
    }

    /// The nodes that may have shards and did not answer. Other nodes than those of the last start count
    /// only if all of these answer.
    pub(crate) fn absent(&self) -> Result<BTreeSet<String>> {
        let NodeLiveness { missing, silent, lost, answering, .. } = &self.nodes;
        let pointers = Pointer::newest(&[&self.tiers[1]], |_| true)?;
        let named = pointers.into_iter().flat_map(|pointer| pointer.nodes).chain(missing.clone());
        let mut absent: BTreeSet<_> = named.filter(|node| !answering.contains(node)).collect();
        if absent.is_empty() {
            absent.extend(silent.iter().map(|(node, _)| node).chain(lost).cloned());
        }
        Ok(absent)
    }

    /// The nodes of the last start, if none of them answers. Then its job may still be running.
    pub(crate) fn unreachable_job(&self) -> Result<Option<Vec<String>>> {
        let nodes = match &self.nodes.roster {
            Some(roster) => roster.nodes().cloned().collect(),
            None => {
                let pointers = Pointer::newest(&[&self.tiers[1]], |_| true)?;
                Vec::from_iter(pointers.into_iter().flat_map(|pointer| pointer.nodes))
            }
        };
        let answers = |node: &String| self.nodes.answering.contains(node);
        Ok((!nodes.is_empty() && !nodes.iter().any(answers)).then_some(nodes))
    }
}

/// Fails if a node was `silent` because its agent speaks another protocol. That node may have the newest
/// step, and waiting for it would not help.
fn check_protocols(silent: &[(String, Error)]) -> Result<()> {
    let other = silent.iter().find(|(_, e)| e.kind() == ErrorKind::Unsupported);
    other.map_or(Ok(()), |(_, e)| Err(e.shared()))
}

impl OtherNodes for NodeAnswers {
    fn liveness(&self) -> &NodeLiveness {
        &self.nodes
    }

    fn tiers(&self) -> [&dyn Tier; 2] {
        [&self.tiers[0], &self.tiers[1]]
    }

    fn places(&self, key: &CheckpointKey) -> Vec<(String, TierKind)> {
        self.inventory.places(key).into_values().flatten().collect()
    }

    fn records_on(&self, node: &str) -> Result<Attempts> {
        let (there, mut silent) = Inventory::take(&self.peers, &[node.into()]);
        silent.pop().map_or(Ok(()), |(_, e)| Err(e))?;
        let [ram, disk] = PeersTier::both(&there);
        Attempts::load(&[&disk, &ram])
    }

    fn deletions(&self) -> Vec<(&str, &str)> {
        self.inventory.deletions()
    }
}
