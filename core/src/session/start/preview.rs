//! Runs the checks of a resume for a reader, which starts no attempt.
//!
//! # Invariants
//!
//! - The checks are those of `choice`, over the same tiers. Nothing here waits or writes.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    StartOptions,
    around::{NodeLiveness, ResumeTiers},
    deleted::was_deleted,
    doubt::{Doubt, Situation},
    evidence::Evidence,
    histories::Conflict,
    overtaken,
};
use crate::{
    catalog::{attempt::Attempts, pointer::Pointer},
    cluster::{
        Peers,
        inventory::{Inventory, PeersTier},
    },
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    restore::view::Objection,
    tier::Tier,
};

/// The answers of all nodes, this one included.
#[derive(Debug)]
pub(crate) struct Preview {
    pub(crate) peers: Peers,
    pub(crate) inventory: Arc<Inventory>,
    bucket: Option<Arc<dyn Tier>>,
    nodes: NodeLiveness,
}

impl Preview {
    pub(crate) fn new(
        peers: Peers,
        (inventory, silent): (Arc<Inventory>, Vec<(String, Error)>),
        bucket: Option<Arc<dyn Tier>>,
    ) -> Result<Self> {
        let [rams, disks] = PeersTier::both(&inventory);
        let is_unsettled = !peers.network.is_settled();
        let nodes = NodeLiveness::of(&peers, &inventory, silent, &[&rams, &disks], is_unsettled)?;
        Ok(Self { peers, inventory, bucket, nodes })
    }

    /// The nodes that may have shards and did not answer. Other nodes than those of the last start count
    /// only if all of these answer.
    pub(crate) fn absent(&self) -> Result<BTreeSet<String>> {
        let NodeLiveness { missing, silent, lost, answering, .. } = &self.nodes;
        let pointers = Pointer::newest(&[&PeersTier::both(&self.inventory)[1]], |_| true)?;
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
                let pointers = Pointer::newest(&[&PeersTier::both(&self.inventory)[1]], |_| true)?;
                Vec::from_iter(pointers.into_iter().flat_map(|pointer| pointer.nodes))
            }
        };
        let answers = |node: &String| self.nodes.answering.contains(node);
        Ok((!nodes.is_empty() && !nodes.iter().any(answers)).then_some(nodes))
    }

    pub(crate) fn objection(
        &self,
        attempts: &Attempts,
        chosen: Option<&CheckpointKey>,
    ) -> Result<Option<Objection>> {
        let [ram, disk] = PeersTier::both(&Inventory::take(&self.peers, &[]).0); // Both are empty.
        let sight = ResumeTiers {
            destination: &self.peers.location.destination,
            ram: &ram,
            disk: &disk,
            peers: Some(&self.peers),
            remotes: Some(PeersTier::both(&self.inventory)),
            inventory: Some(self.inventory.clone()),
            bucket: self.bucket.as_deref(),
            skipped: Vec::new(),
            nodes: self.nodes.clone(),
        };
        let (options, path) = (StartOptions::default(), sight.destination.display());
        // What is left of a run that was deleted only in part can still be read.
        if matches!(was_deleted(&sight, None, &options), Ok(true)) {
            let what = format!("run {path}, which was deleted,");
            return Ok(Some(Objection::Refused(Error::NotFound { what })));
        }
        let evidence = Evidence::gather(&sight, &options.wish)?;
        let refusal = match Conflict::find(&sight, &evidence, attempts, &options) {
            Err(e) if e.kind() == ErrorKind::Invalid => Some(e),
            other => other.map(|_| overtaken::refusal(&sight, &evidence, attempts, chosen))?,
        };
        let situation = Situation { nodes: &self.nodes, evidence: &evidence, attempts, chosen };
        Ok(refusal.map(Objection::Refused).or_else(|| {
            let Doubt::Serious(risk) = situation.doubt()? else { return None };
            let no_answer = if risk.may_appear { "there is no answer from " } else { "" };
            Some(Objection::Absent { why: format!("{no_answer}{}", risk.who), key: risk.key })
        }))
    }
}
