//! This rank's shard on its way to other nodes: from its slot or, after a restore from disk, from there.

use std::sync::Arc;

use super::PeerLane;
use crate::{
    error::Result,
    format::paths::CheckpointKey,
    ids::Rank,
    persist::{context::Lifecycle, save::Save},
    tier::{Source, memory::slot::SlotPayload, read_manifest},
};

/// Reading fails once the `Persister` is stopped.
pub(super) struct OwnShard<'a> {
    pub(super) key: CheckpointKey,
    pub(super) manifest: Arc<Vec<u8>>,
    pub(super) save: Save,
    payload: Stored,
    lifecycle: &'a Lifecycle,
}

enum Stored {
    InSlot(SlotPayload),
    OnDisk(Box<dyn Source>),
}

impl PeerLane {
    /// `None` if a newer step has taken the slot.
    pub(super) fn own_shard(&self, step: u64) -> Result<Option<OwnShard<'_>>> {
        let (key, disk) = (self.context.key_of(step), &*self.context.disk);
        let (manifest, save, payload) = match self.shards.get(step) {
            Some(shard) => (shard.manifest, shard.save, Stored::InSlot(shard.payload)),
            None if self.context.is_parent(step) => {
                let (manifest, bytes) =
                    read_manifest(disk, &key, Rank(self.context.config.rank), None)?;
                (
                    bytes.into(),
                    Save::new(step),
                    Stored::OnDisk(disk.open(&key.file(&manifest.payload.file))?),
                )
            }
            None => return Ok(None),
        };
        Ok(Some(OwnShard { key, manifest, save, payload, lifecycle: &self.context.lifecycle }))
    }
}

impl Source for OwnShard<'_> {
    fn len(&self) -> u64 {
        match &self.payload {
            Stored::InSlot(payload) => payload.len,
            Stored::OnDisk(file) => file.len(),
        }
    }

    fn file(&self) -> Option<&std::fs::File> {
        match &self.payload {
            Stored::InSlot(payload) if !self.lifecycle.is_stopped() => Some(payload.slot.file()),
            _ => None,
        }
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        self.lifecycle.check()?;
        match &self.payload {
            Stored::InSlot(payload) => payload.read_into(offset, into),
            Stored::OnDisk(file) => file.read_at(offset, into),
        }
    }
}
