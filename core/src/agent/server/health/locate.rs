//! Finds where the shards of a run are, from the inventory that a resume uses too.
//!
//! # Invariants
//!
//! - Only checkpoints that a resume may choose count: of the lineage, not deleted, not marked as bad.
//! - Before a claim rests on a checkpoint, each holder checks its manifests and the lengths of its payloads.
//!   Other checkpoints are only listed, so kept steps cost no requests.
//! - A copy that a live job has replaced since the inventory still counts. Otherwise a job that saves faster
//!   than the check runs would seem to have no checkpoint.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    nodes::RunReport,
    survival::{Checkpoints, Copies, Exposure, survival},
};
use crate::{
    catalog::{
        attempt::{Attempts, Lineage},
        availability::{Availability, reach},
        nodes::{Roster, marked_on_disks, marked_on_peers},
        resume_point::lineage_of,
        survey::{bad_marks, damage_records, survey},
    },
    cluster::inventory::{Inventory, PeersTier},
    error::Result,
    format::{manifest::replicated::digests_match, paths::CheckpointKey, ranks},
    ids::Rank,
    tier::{Tier, TierKind},
};

/// A run, as the nodes that answer have it.
pub(in crate::agent::server) struct Located {
    pub(in crate::agent::server) checkpoints: Checkpoints,
    pub(super) lineage: Lineage,
    pub(super) roster: Option<Roster>,
    /// The checkpoints that were once complete on disks, and those that were on other nodes.
    pub(super) sealed: BTreeSet<CheckpointKey>,
    pub(super) acknowledged: BTreeSet<CheckpointKey>,
    /// The lineage has had a complete checkpoint.
    pub(super) had_checkpoint: bool,
    pub(super) non_finite: BTreeSet<u64>,
    /// What is wrong with a copy, by step.
    pub(super) damage: BTreeMap<u64, String>,
}

type Places = BTreeMap<u32, Vec<(String, TierKind)>>;

impl Located {
    pub(super) fn find(inventory: &Arc<Inventory>, report: &RunReport) -> Result<Self> {
        let [rams, disks] = PeersTier::both(inventory);
        let tiers: [&dyn Tier; 2] = [&rams, &disks];
        let mut found = survey(&tiers)?;
        let attempts = Attempts::load(&tiers)?;
        let lineage = lineage_of(&tiers, &found, &attempts)?;
        found.retain(|found| lineage.contains(&found.key) && !found.deleted());
        let marked = marked_on_peers(&[&rams])?.into_iter().chain(marked_on_disks(&[&disks])?);
        let mut run = Self {
            checkpoints: Checkpoints::new(),
            roster: Roster::newest(&tiers)?,
            sealed: found.iter().filter(|it| it.sealed()).map(|it| it.key.clone()).collect(),
            acknowledged: marked.filter(|key| lineage.contains(key)).collect(),
            had_checkpoint: lineage.head().is_some_and(|it| attempts.joined().contains(&it.number)),
            non_finite: found.iter().filter(|it| it.non_finite()).map(|it| it.key.step.0).collect(),
            damage: BTreeMap::new(),
            lineage,
        };
        let bad = [bad_marks(&rams)?, bad_marks(&disks)?].concat();
        let savers_of = |key: &CheckpointKey| Some(attempts.find_or_rebuild(&key.attempt)?.savers);
        let exposure = |key: &CheckpointKey, savers: &[u32], places: &Places| {
            exposure(inventory, key, (savers, places), report)
        };
        for key in found.iter().map(|found| &found.key) {
            if let Some(files) = damage_records(&disks, key)?.first() {
                run.damage
                    .insert(key.step.0, format!("`verify` found {files} of its files damaged"));
            }
            let mark = bad.iter().find(|mark| (mark.0, mark.1) == (key.step, key.attempt.number));
            if let Some((.., rank)) = mark {
                run.damage.insert(key.step.0, format!("a restore found no good copy of {rank}"));
            } else if let Some(savers) = savers_of(key) {
                run.checkpoints
                    .insert(key.clone(), exposure(key, &savers, &inventory.places(key))?);
            }
        }
        let run_id = attempts.newest().map(|record| record.run_id);
        loop {
            let claims = survival(&run.checkpoints, None);
            let claimed: BTreeSet<_> = claims.keys().collect();
            let Some(at) = found.iter().rposition(|it| claimed.contains(&it.key)) else {
                return Ok(run);
            };
            let listing = found.remove(at);
            let key = &listing.key;
            let mut facts = BTreeSet::new();
            let mut places = inventory.places(key);
            for (place, checked) in inventory.check_copies(key) {
                let discard = |copies: &mut Vec<_>| copies.retain(|copy| *copy != place);
                let Ok(checked) = checked else {
                    places.values_mut().for_each(discard);
                    continue;
                };
                for (rank, shard) in checked {
                    match shard {
                        Ok(good) if Some(good.run_id) == run_id => drop(facts.insert(good)),
                        other => {
                            let why = other.err().unwrap_or("it belongs to another run".into());
                            run.damage.insert(key.step.0, format!("{rank} on {}: {why}", place.0));
                            places.get_mut(&rank.0).into_iter().for_each(discard);
                        }
                    }
                }
            }
            let agree = digests_match(facts.iter().map(|facts| &*facts.replicated))
                || matches!(reach(&tiers, &listing, run_id.as_ref())?, Availability::Complete(_));
            let savers = facts.first().and_then(|facts| ranks::parse(&facts.savers));
            match savers.or_else(|| savers_of(key)).filter(|savers| agree && !savers.is_empty()) {
                Some(savers) => {
                    run.checkpoints.insert(key.clone(), exposure(key, &savers, &places)?)
                }
                None => run.checkpoints.remove(key),
            };
        }
    }
}

fn exposure(
    inventory: &Inventory,
    key: &CheckpointKey,
    (savers, places): (&[u32], &Places),
    report: &RunReport,
) -> Result<Exposure> {
    let is_on_file_server = report.is_on_file_server;
    let mut exposure = Exposure { is_on_file_server, ..Exposure::default() };
    // A plan relies on the other shards of its group as they are listed.
    let is_undamaged =
        inventory.with_parity(key).next().is_some() && *places == inventory.places(key);
    for rank in savers {
        let nodes = |tier| {
            let copies = places.get(rank).into_iter().flatten();
            let kind = |(node, kind): &(String, TierKind)| {
                if report.without_disk.contains(node) { TierKind::Ram } else { *kind }
            };
            copies.filter(|copy| kind(copy) == tier).map(|copy| copy.0.clone()).collect()
        };
        let mut copies =
            Copies { in_ram: nodes(TierKind::Ram), on_disk: nodes(TierKind::Disk), parity: None };
        let holders = copies.in_ram.union(&copies.on_disk).count();
        let is_damaged = holders == 0 && places.contains_key(rank);
        if holders < 2 && (is_undamaged || is_damaged) {
            copies.parity =
                inventory.plan(key, Rank(*rank))?.map(|it| it.nodes().cloned().collect());
        }
        exposure.add(*rank, &copies);
    }
    Ok(exposure)
}
