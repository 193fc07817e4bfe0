//! This rank's shard on its way to other nodes: from its slot or, if it is of the step that this start
//! resumed from, from any file of this node.

use std::sync::Arc;

use super::PeerLane;
use crate::{
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    persist::{context::Lifecycle, save::Save},
    tier::Source,
};

/// Reading fails once the `Persister` is stopped.
pub(super) struct OwnShard<'a> {
    pub(super) key: CheckpointKey,
    pub(super) rank: Rank,
    pub(super) manifest: Arc<Vec<u8>>,
    pub(super) save: Save,
    payload: Box<dyn Source>,
    is_in_slot: bool,
    lifecycle: &'a Lifecycle,
}

impl PeerLane {
    /// `None` if a newer step has taken the slot.
    pub(super) fn own_shard(&self, step: u64, rank: Rank) -> Result<Option<OwnShard<'_>>> {
        let key = self.context.key_of(step);
        let in_slot = self.shards.get(step).filter(|shard| shard.identity.rank == rank.0);
        let is_in_slot = in_slot.is_some();
        let (manifest, save, payload): (_, _, Box<dyn Source>) = match in_slot {
            Some(shard) => (shard.manifest, shard.save, Box::new(shard.payload)),
            None if self.context.is_parent(step) => {
                let here = self.context.bring_here(&key, rank)?;
                let manifest = here.manifest_bytes().to_vec().into();
                (manifest, Save::new(step), here.open_first()?)
            }
            None => return Ok(None),
        };
        let lifecycle = &self.context.lifecycle;
        Ok(Some(OwnShard { key, rank, manifest, save, payload, is_in_slot, lifecycle }))
    }
}

impl Source for OwnShard<'_> {
    fn len(&self) -> u64 {
        self.payload.len()
    }

    fn file(&self) -> Option<&std::fs::File> {
        self.payload.file().filter(|_| self.is_in_slot && !self.lifecycle.is_stopped())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        self.lifecycle.check()?;
        self.payload.read_at(offset, into)
    }
}
