//! The metrics of checkpoints that earlier attempts have left on other nodes' disks. The leader decides for
//! all disks which checkpoints are the best, and its own node may be a replacement that has none of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    catalog::{
        attempt::Attempts,
        notes,
        retention::merit::Values,
        survey::{CheckpointListing, survey},
    },
    cluster::{
        Peers,
        inventory::{Inventory, PeersTier},
        remote_tier::read_files,
    },
    error::{ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    persist::context::PersistContext,
    tier::{TierKind, read_manifest},
};

/// What the leader has found on other nodes. It asks once for an attempt.
#[derive(Debug, Default)]
pub(super) struct RemoteSteps {
    /// The sealed checkpoints whose metrics are not on this node.
    found: Vec<CheckpointListing>,
    pub(super) values: Values,
    /// The values of those that lack shards, whose nodes may come back. Such a checkpoint stays if it would
    /// be among the best, and displaces no other one.
    pub(super) partial: Values,
    /// The node with their metrics does not answer, so they may be among the best.
    pub(super) unknown: BTreeSet<CheckpointKey>,
}

impl RemoteSteps {
    /// `here` is what the leader's own disk has.
    pub(super) fn find(
        context: &PersistContext,
        peers: &Peers,
        here: &[CheckpointListing],
        metric: &str,
    ) -> Result<Self> {
        let (inventory, _) = Inventory::of_others(peers);
        let [_, disks] = PeersTier::both(&inventory);
        let (attempts, mut all) = (Attempts::load(&[&*context.disk])?, Self::default());
        for mut found in survey(&[&disks])? {
            let key = found.key.clone();
            let savers = attempts.find_or_rebuild(&key.attempt).map(|record| record.savers);
            let Some(first) = savers.iter().flatten().next().copied().map(Rank) else { continue };
            let own = here.iter().find(|own| own.key == key).map(|own| &own.listings[0]);
            found.listings.extend(own.cloned());
            let missing =
                |ranks: Vec<u32>| found.listings.iter().fold(ranks, |left, l| l.missing(&left));
            let missing = missing(savers.unwrap_or_default());
            // This node may have written the resumed checkpoint itself, without its notes.
            let is_known = own.is_some_and(|own| own.has(first)) && !context.is_parent(key.step.0);
            if !found.sealed() || is_known || context.is_own(&key) {
                continue;
            }
            if missing.contains(&first.0) {
                // A bucket gets the best steps too. There each lost node would leave these shards for ever.
                let may_stay = !found.deleted() && context.config.bucket.is_none();
                all.unknown.extend(may_stay.then_some(key));
                continue;
            }
            let values = if missing.is_empty() { &mut all.values } else { &mut all.partial };
            let places = inventory.places(&key).remove(&first.0).unwrap_or_default();
            let value = read_manifest(&disks, &key, first, None).and_then(|(manifest, _)| {
                let (mut meta, names) = (manifest.meta, notes::first_names(&key, first));
                let mut files = BTreeMap::new();
                for (node, _) in places.iter().filter(|(_, kind)| *kind == TierKind::Disk) {
                    files.extend(read_files(peers, node, TierKind::Disk, &names)?);
                }
                files.iter().for_each(|(name, bytes)| notes::add_file(&mut meta, name, bytes));
                Ok(meta.metrics.get(metric).copied())
            });
            match value {
                Ok(value) => values.extend(value.map(|value| (key, value))),
                Err(e) if e.kind() == ErrorKind::Unavailable => drop(all.unknown.insert(key)),
                Err(e) => tracing::debug!("could not read the metrics of {key}: {}", e.chain()),
            }
            // The listings name every rank, and only the marks are needed.
            found.listings.iter_mut().for_each(|listing| listing.manifests = Vec::new());
            all.found.push(found);
        }
        Ok(all)
    }

    /// `here` and the checkpoints of other nodes, oldest first.
    pub(super) fn with(&self, here: &[CheckpointListing]) -> Vec<CheckpointListing> {
        let all = here.iter().chain(&self.found).map(|found| (&found.key, found));
        all.collect::<BTreeMap<_, _>>().into_values().cloned().collect()
    }
}
