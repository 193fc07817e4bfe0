//! The metrics of checkpoints that earlier attempts have left on other nodes' disks. The leader decides for
//! all disks which checkpoints are the best, and its own node may be a replacement that has none of them.

use std::collections::{BTreeMap, BTreeSet};

use super::DiskLane;
use crate::{
    catalog::{
        attempt::Attempts,
        holds::{Facts, Hold},
        notes,
        survey::{CheckpointListing, survey},
    },
    cluster::{
        Peers,
        inventory::{Inventory, PeersTier},
        remote_tier::read_files,
    },
    config::{best::KeepBest, retention::Score},
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    persist::context::PersistContext,
    tier::{TierKind, read_manifest},
    util::notify::locked,
};

/// What the leader has found on other nodes. It asks once for an attempt.
#[derive(Debug, Default)]
pub(super) struct RemoteSteps {
    scores: BTreeMap<CheckpointKey, Score>,
    /// Those that lack shards.
    partial: BTreeSet<CheckpointKey>,
    /// Their metrics cannot be read, so they may be among the best.
    unknown: BTreeSet<CheckpointKey>,
}

impl DiskLane {
    /// For the leader: adds the checkpoints whose metrics are not on this node.
    pub(super) fn add_remote_steps(&self, best: &KeepBest, facts: &mut Facts<'_>) -> Result<()> {
        let context = &self.context;
        let may_have_some = context.record.parent.is_some() && !context.is_bucket_only();
        let (Some(peers), true) = (&context.sources.peers, may_have_some) else { return Ok(()) };
        let known = locked(&self.state).elsewhere.clone();
        let remote = match known {
            Some(known) => known,
            None => RemoteSteps::find(context, peers, facts.found, best)?.into(),
        };
        for (key, score) in &remote.scores {
            // This rank may have evaluated the resumed checkpoint since.
            if !(context.is_parent(key.step.0) && facts.scores.contains_key(key)) {
                facts.scores.insert(key.clone(), score.clone());
            }
        }
        facts.partial.clone_from(&remote.partial);
        // The other disks have deleted their shards of such a step, and this start finishes that.
        let was_ranked_out = |key| self.replica.iter().any(|it| it.was_ranked_out(key));
        facts.hold(
            Hold::Unknown,
            remote.unknown.iter().filter(|key| !was_ranked_out(*key)).cloned(),
        );
        locked(&self.state).elsewhere = Some(remote);
        Ok(())
    }
}

impl RemoteSteps {
    /// `here` is what the leader's own disk has.
    fn find(
        context: &PersistContext,
        peers: &Peers,
        here: &[CheckpointListing],
        best: &KeepBest,
    ) -> Result<Self> {
        let (inventory, _) = Inventory::of_others(peers);
        let [_, disks] = PeersTier::both(&inventory);
        let attempts = Attempts::load(&[&*context.disk])?;
        let mut all = Self::default();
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
            if !found.sealed() || found.deleted() || is_known || context.is_own(&key) {
                continue;
            }
            all.partial.extend((!missing.is_empty()).then(|| key.clone()));
            if missing.contains(&first.0) {
                all.unknown.insert(key);
                continue;
            }
            let places = inventory.places(&key).remove(&first.0).unwrap_or_default();
            let score = read_manifest(&disks, &key, first, None).and_then(|(manifest, _)| {
                let mut meta = manifest.meta;
                let names = notes::first_names(&key, first);
                let mut files = BTreeMap::new();
                for (node, _) in places.iter().filter(|(_, kind)| *kind == TierKind::Disk) {
                    files.extend(read_files(peers, node, TierKind::Disk, &names)?);
                }
                files.iter().for_each(|(name, bytes)| notes::add_file(&mut meta, name, bytes));
                Ok(best.score(&meta, found.non_finite()))
            });
            match score {
                Ok(score) => all.scores.extend(score.map(|score| (key, score))),
                Err(_) => drop(all.unknown.insert(key)),
            }
        }
        Ok(all)
    }
}
