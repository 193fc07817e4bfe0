//! Pins a checkpoint of a job on several nodes, where no node has all its shards.

use std::collections::BTreeSet;

use super::LocalSession;
use crate::{
    catalog::{
        attempt::Attempts,
        retention,
        survey::{CheckpointListing, survey},
    },
    cluster::{
        inventory::{Inventory, PeersTier},
        notice::Notice,
    },
    error::Result,
    format::paths::CheckpointKey,
    ids::Step,
    tier::{Tier, TierKind},
};

impl LocalSession {
    /// Pins `step` on this node's disk and in the bucket, if it is complete by what the nodes know. False: it
    /// is not, or the job has no other nodes.
    pub(super) fn pin_among_nodes(&self, step: Step) -> Result<bool> {
        let storage = &self.storage;
        let (Some(peers), Some((record, persister))) = (&storage.peers, self.running()) else {
            return Ok(false);
        };
        let lineage = Attempts::load(&[&*storage.disk, &*storage.ram])?.lineage_of(&record.attempt);
        let sealed_in = |disk: &dyn Tier| -> Result<Option<CheckpointKey>> {
            let is_meant = |f: &CheckpointListing| {
                f.key.step == step && f.sealed() && !f.deleted() && lineage.contains(&f.key)
            };
            Ok(survey(&[disk])?.into_iter().rfind(is_meant).map(|found| found.key))
        };
        let in_ram = persister.complete_in_ram(step.0);
        let key = match in_ram.map_or_else(|| sealed_in(&*storage.disk), |key| Ok(Some(key)))? {
            Some(key) => Some(key),
            // This node may have joined the job after that step.
            None => sealed_in(&PeersTier::both(&Inventory::of_others(peers).0)[1])?,
        };
        let Some(key) = key else { return Ok(false) };
        let mut tiers = std::iter::once(&storage.disk).chain(&storage.bucket);
        tiers.try_for_each(|tier| retention::pin(&**tier, &key)).map(|()| true)
    }

    /// For the leader: adds or removes the pin of a step of an earlier start on the nodes that have its
    /// shards. They may be outside the job now, and each disk's retention reads only its own pins.
    pub(super) fn pin_on_earlier_nodes(&self, step: Step, is_pinned: bool) -> Result<()> {
        let storage = &self.storage;
        let (Some(peers), Some((record, _))) = (&storage.peers, self.running()) else {
            return Ok(());
        };
        if !storage.config.leads() || record.parent.is_none_or(|parent| parent.step < step.0) {
            return Ok(());
        }
        let lineage = Attempts::load(&[&*storage.disk, &*storage.ram])?.lineage_of(&record.attempt);
        let (inventory, _) = Inventory::of_others(peers);
        let found = survey(&[&PeersTier::both(&inventory)[1]])?.into_iter().map(|found| found.key);
        for key in found.filter(|key| key.step == step && lineage.contains(key)) {
            let places = inventory.places(&key).into_values().flatten();
            let nodes = places.filter(|(_, kind)| *kind == TierKind::Disk).map(|(node, _)| node);
            let nodes = Vec::from_iter(BTreeSet::from_iter(nodes));
            let failures = Notice::Pin { key, is_pinned }.failures_at(peers, &nodes);
            if is_pinned && !failures.is_empty() {
                let text = format!(
                    "{step} is pinned, but not on {}, where retention may delete its shards: pin it again",
                    failures.join(", ")
                );
                storage.observer.warn("not_kept", Some(step.0), text);
            }
        }
        Ok(())
    }
}
