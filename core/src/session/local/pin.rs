//! Pins a checkpoint of a job on several nodes, where no node has all its shards.

use super::LocalSession;
use crate::{
    catalog::{
        attempt::Attempts,
        retention,
        survey::{CheckpointListing, survey},
    },
    cluster::inventory::{Inventory, PeersTier},
    error::Result,
    format::paths::CheckpointKey,
    ids::Step,
    tier::Tier,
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
}
