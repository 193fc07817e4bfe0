//! With `slots = 1`, a holder keeps the older replica on its disk, and receives the next one into the same
//! slot. Most often that disk has the shard already, as its disk replica.
//!
//! # Invariants
//!
//! - A holder may overwrite a replica that is still needed only after its own disk has a good copy.
//!   Otherwise it takes a second slot, or refuses the new replica.
//! - Retention spares that copy as it does the rank's own (`persist::disk::protected`).

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{OwnShard, PeerLane};
use crate::{
    catalog::{commit::TierListing, copies::has_good_copy, survey::survey},
    cluster::{convert, remote_tier::PeerTier, send::Keep, unexpected_answer},
    error::Result,
    format::paths::{CheckpointKey, TOMBSTONE},
    ids::Rank,
    tier::{Source, TierKind},
};

impl PeerLane {
    /// The checkpoints that `node` must keep in RAM while it receives `shard`. Calls `on_progress` while the
    /// node writes the others to its disk.
    pub(super) fn needed_in_ram_of(
        &self,
        node: &str,
        shard: &OwnShard<'_>,
        on_progress: &dyn Fn(),
    ) -> Result<Keep> {
        let needed = self.needed_by(node);
        if self.context.config.slots > 1 {
            let spare = Vec::from_iter(self.kept_until_stored());
            return Ok(Keep { needed, spare, has_one_slot: false });
        }
        let store = |key: &CheckpointKey| {
            self.disks.as_ref().is_some_and(|disks| {
                let stored = disks.run.store_on(node, (key, shard.rank), shard.len(), on_progress);
                stored
                    .inspect_err(|e| tracing::debug!("{node} keeps {key} in RAM: {}", e.chain()))
                    .is_ok()
            })
        };
        let mut keep = Vec::new();
        for key in needed.into_iter().filter(|key| *key != shard.key) {
            let has = |tier| self.has_shard(node, tier, (&key, shard.rank));
            let is_good = || {
                let disk = PeerTier::list_files(&self.peers, node, TierKind::Disk, Some(&key))?;
                has_good_copy(&disk, &key, shard.rank)
            };
            let is_on_disk = if has(TierKind::Disk).unwrap_or(false) {
                is_good().unwrap_or(false)
            } else {
                has(TierKind::Ram)? && store(&key)
            };
            keep.extend((!is_on_disk).then_some(key));
        }
        // The holder has two slots at most, and needs one of them for `shard`.
        let replaced = self.replaced_in_ram_of(node, shard.rank)?;
        keep.extend(replaced.filter(|key| !store(key) && keep.is_empty()));
        Ok(Keep { needed: keep, spare: Vec::new(), has_one_slot: true })
    }

    /// The replica on `node` of a step that this start saves again, until a new step has its replicas.
    fn replaced_in_ram_of(&self, node: &str, rank: Rank) -> Result<Option<CheckpointKey>> {
        let has_own = self.complete().is_some_and(|key| self.context.is_own(&key));
        if has_own || !self.context.record.replaces {
            return Ok(None);
        }
        let held = survey(&[&PeerTier::list_files(&self.peers, node, TierKind::Ram, None)?])?;
        let mut keys = held.into_iter().filter(|it| it.listings[0].has(rank)).map(|it| it.key);
        Ok(keys.rfind(|key| self.context.replaces_in_only_slot(key)))
    }

    fn has_shard(
        &self,
        node: &str,
        tier: TierKind,
        (key, rank): (&CheckpointKey, Rank),
    ) -> Result<bool> {
        // Only a listing shows that a payload on another drive is lost. A shared folder has no such payloads.
        if tier == TierKind::Disk && !self.context.disk.is_shared() {
            let listing =
                TierListing::of(&PeerTier::list_files(&self.peers, node, tier, Some(key))?, key)?;
            return Ok(listing.has(rank) && !listing.deleted);
        }
        let tier = convert::tier(tier).into();
        let files = vec![key.manifest(rank), key.file(TOMBSTONE)];
        let look = wire::Look { tier, files, names_only: true, ..wire::Look::default() };
        let Answer::Seen(seen) = self.peers.ask(node, Ask::Look(look))? else {
            return Err(unexpected_answer(node));
        };
        let has = |name: String| seen.files.iter().any(|file| file.name == name);
        Ok(has(key.manifest(rank)) && !has(key.file(TOMBSTONE)))
    }
}
