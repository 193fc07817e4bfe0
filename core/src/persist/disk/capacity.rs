//! How much a rank's disk could hold if it were empty. Unlike its free space, that does not change, so it
//! shows that a checkpoint can never be stored.

use super::DiskLane;
use crate::util::file_server::call;

/// The disk that a rank writes its shards to.
#[derive(Clone, Debug)]
pub struct Capacity {
    /// The node that has the disk. `None` if all ranks share it.
    pub node: Option<String>,
    /// The most bytes of payloads that it takes.
    pub bytes: u64,
    /// The disk of another node takes the shards that this one refuses.
    pub has_stand_in: bool,
}

impl DiskLane {
    /// `None` if the file system does not report its size.
    pub(in crate::persist) fn capacity(&self) -> Option<Capacity> {
        let disk = self.context.disk_limits.clone();
        let bytes = call(&self.context.config.real(), move |_| Ok(disk.capacity())).ok()??;
        let peers = self.peers.as_ref().filter(|_| !self.is_same_disk());
        Some(Capacity {
            node: peers.map(|peers| peers.node()),
            bytes,
            has_stand_in: self.replica.is_some()
                && peers.is_some_and(|peers| peers.has_other_nodes()),
        })
    }
}
