//! This rank's shard on its way to other nodes: from its slot or, if it is of the step that this start
//! resumed from, from any file of this node.

use std::sync::Arc;

use super::PeerLane;
use crate::{
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    persist::{context::Lifecycle, save::Save},
    tier::{Source, memory::slot::SlotPayload},
};

/// Reading fails once the `Persister` is stopped.
pub(super) struct OwnShard<'a> {
    pub(super) key: CheckpointKey,
    pub(super) rank: Rank,
    pub(super) manifest: Arc<Vec<u8>>,
    pub(super) save: Save,
    payload: ShardBytes,
    lifecycle: &'a Lifecycle,
}

enum ShardBytes {
    InSlot(SlotPayload),
    InFile(Box<dyn Source>),
}

impl PeerLane {
    /// `None` if a newer step has taken the slot.
    pub(super) fn own_shard(&self, step: u64, rank: Rank) -> Result<Option<OwnShard<'_>>> {
        let key = self.context.key_of(step);
        let in_slot = self.shards.get(step).filter(|shard| shard.identity.rank == rank.0);
        let (manifest, save, payload) = match in_slot {
            Some(shard) => (shard.manifest, shard.save, ShardBytes::InSlot(shard.payload)),
            None if self.context.is_parent(step) => {
                let here = self.context.bring_here(&key, rank)?;
                let manifest = here.manifest_bytes().to_vec().into();
                (manifest, Save::new(step), ShardBytes::InFile(here.open_first()?))
            }
            None => return Ok(None),
        };
        Ok(Some(OwnShard {
            key,
            rank,
            manifest,
            save,
            payload,
            lifecycle: &self.context.lifecycle,
        }))
    }
}

impl Source for OwnShard<'_> {
    fn len(&self) -> u64 {
        match &self.payload {
            ShardBytes::InSlot(payload) => payload.len,
            ShardBytes::InFile(file) => file.len(),
        }
    }

    fn file(&self) -> Option<&std::fs::File> {
        match &self.payload {
            ShardBytes::InSlot(payload) if !self.lifecycle.is_stopped() => {
                Some(payload.slot.file())
            }
            _ => None,
        }
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        self.lifecycle.check()?;
        match &self.payload {
            ShardBytes::InSlot(payload) => payload.read_into(offset, into),
            ShardBytes::InFile(file) => file.read_at(offset, into),
        }
    }
}
