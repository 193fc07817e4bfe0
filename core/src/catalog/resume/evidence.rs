//! What the nodes that answer know about checkpoints that they may not be able to restore by themselves.
//!
//! The evidence of a complete checkpoint is a seal or a mark beside its shards, a mark beside the roster, a
//! pointer on a node outside the job, or the record of an attempt that resumed from it. The bucket has no
//! such evidence: its seals come with all shards. What follows for the start is decided in `doubt`.

use std::collections::BTreeSet;

use super::sources::Sources;
use crate::{
    catalog::{
        attempt::{Attempts, has_records},
        disk_replicas::DISK_REPLICAS,
        nodes::{ROSTER, marked_on_disks, marked_on_peers},
        pointer::Pointer,
        survey::{CheckpointListing, lost_payloads, survey},
    },
    error::Result,
    format::paths::{COMPLETE_MARK, CheckpointKey},
    tier::{TierKind, find_record},
};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Evidence {
    /// Checkpoints of which the nodes have a part, oldest first. Those that are being deleted are left out.
    pub(super) found: Vec<CheckpointListing>,
    pub(super) deleted: BTreeSet<CheckpointKey>,
    /// Checkpoints of which some disk has a shard.
    pub(super) begun_on_disks: BTreeSet<CheckpointKey>,
    /// Checkpoints that were complete on the disks of the job's nodes.
    pub(super) sealed: BTreeSet<CheckpointKey>,
    /// Checkpoints that had all their replicas.
    pub(super) on_peers: BTreeSet<CheckpointKey>,
    /// Pointers to checkpoints whose nodes do not answer, or have no seal of them.
    pub(super) pointers: Vec<Pointer>,
    /// A node has the newest roster in RAM. RAM loses its roster, its marks and its shards together, so that
    /// node knows of every step that was complete since.
    pub(super) has_roster_in_ram: bool,
    /// Sealed checkpoints with payloads on a drive of this node that is lost or not mounted.
    pub(super) on_lost_drive: Vec<CheckpointKey>,
    /// Some disk has attempt records, so the run was not deleted.
    pub(super) has_records_on_disk: bool,
    pub(super) has_seal_on_disk: bool,
}

impl Evidence {
    /// # Errors
    /// A tier did not answer.
    pub(super) fn gather(sources: &Sources<'_>) -> Result<Self> {
        if sources.own.is_empty() && sources.others.is_none() {
            // A reader without an agent knows no nodes, only the folders that it was given.
            let mut found = survey(&sources.without_bucket())?;
            found.retain(|it| !it.deleted());
            return Ok(Self { found, ..Self::default() });
        }
        let [rams, disks] = [TierKind::Ram, TierKind::Disk].map(|kind| sources.on_nodes(kind));
        let alone = Default::default();
        let nodes = sources.others.map_or(&alone, |others| others.liveness());
        let mut all = Self::default();
        for found in survey(&[&disks[..], &rams[..]].concat())? {
            if found.deleted() {
                all.deleted.insert(found.key);
                continue;
            }
            if found.listings[..disks.len()].iter().any(|listing| !listing.manifests.is_empty()) {
                all.begun_on_disks.insert(found.key.clone());
            }
            all.has_seal_on_disk |= found.listings[..disks.len()].iter().any(|at| at.sealed);
            // Without agents, only the mark of a node-local disk shows that other nodes have shards.
            let mark = || {
                disks.first().map_or(Ok(None), |d| find_record(*d, &found.key.file(COMPLETE_MARK)))
            };
            if found.sealed()
                && has_shards(&found)
                && (sources.others.is_some() || mark()?.is_some())
            {
                all.sealed.insert(found.key.clone());
            }
            // A drive that is not mounted may return, as a node may.
            let mut on_disks = disks.iter().zip(&found.listings);
            if on_disks
                .any(|(disk, it)| it.sealed && !lost_payloads(*disk, &found.key, it).is_empty())
            {
                all.sealed.insert(found.key.clone());
                all.on_lost_drive.push(found.key.clone());
            }
            all.found.push(found);
        }
        // Only pointers beyond what the nodes know themselves are read, so most restarts read none.
        let age = |key: &CheckpointKey| Some((key.attempt.number, key.step));
        let known = all.sealed.iter().filter_map(age).max();
        // Without the roster of the newest seal's attempt, only a pointer names its nodes.
        let is_unnamed = |number| {
            known.is_some_and(|(known, _)| known == number)
                && nodes.roster.as_ref().is_none_or(|roster| !roster.is_of(number))
        };
        all.pointers =
            Pointer::newest(&disks, |key| age(key) > known || is_unnamed(key.attempt.number))?;
        let answers = |node: &String| nodes.answering.contains(node);
        all.pointers.retain(|pointer| {
            if pointer.is_in_ram {
                // Any of its nodes knows better what became of a step in RAM.
                !pointer.nodes.iter().any(answers)
            } else {
                !all.sealed.contains(&pointer.checkpoint.key())
                    || !pointer.nodes.iter().all(answers)
            }
        });
        if sources.others.is_some() {
            all.sealed.extend(marked_on_disks(&disks)?);
            all.on_peers = marked_on_peers(&rams)?;
            all.has_roster_in_ram =
                nodes.roster.as_ref().map_or(Ok(false), |r| r.is_in_any(&rams))?;
        }
        for disk in disks {
            all.has_records_on_disk |= has_records(disk)?;
        }
        Ok(all)
    }

    /// Whether an agent that gossips has written to the run's folder.
    pub(super) fn has_node_files(sources: &Sources<'_>) -> bool {
        let exists = |name| sources.dirs.as_ref().is_some_and(|(_, home)| home.join(name).exists());
        exists(ROSTER) || exists(DISK_REPLICAS)
    }

    /// Whether agents have recorded that `key` was complete.
    pub(super) fn is_marked(&self, key: &CheckpointKey) -> bool {
        self.sealed.contains(key) || self.on_peers.contains(key)
    }

    /// Whether the nodes have a shard of `key` for each of its ranks.
    pub(super) fn has_all(&self, attempts: &Attempts, key: &CheckpointKey) -> bool {
        self.lacking(attempts, key).is_some_and(|lacking| lacking.is_empty())
    }

    pub(super) fn listing(&self, key: &CheckpointKey) -> Option<&CheckpointListing> {
        self.found.binary_search_by(|found| found.key.cmp(key)).ok().map(|at| &self.found[at])
    }

    /// The saving ranks of which no node has a shard of `key`. `None`: its attempt is unknown.
    pub(super) fn lacking(&self, attempts: &Attempts, key: &CheckpointKey) -> Option<Vec<u32>> {
        let savers = attempts.find_or_rebuild(&key.attempt)?.savers;
        let listings = self.listing(key).into_iter().flat_map(|found| &found.listings);
        Some(listings.fold(savers, |lacking, listing| listing.missing(&lacking)))
    }
}

pub(super) fn has_shards(found: &CheckpointListing) -> bool {
    found.listings.iter().any(|listing| !listing.manifests.is_empty())
}
