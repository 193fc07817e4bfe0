//! Tiers: places that keep files. A tier is RAM, a disk, another node or a bucket. The layout of files is the
//! same in all of them (`format::paths`), so code above this folder works with any tier.
//!
//! The [`Tier`] trait is small on purpose. A tier owns:
//! - keeping the bytes of a file until the file is deleted
//! - making a file appear complete and once, or not at all
//! - confirming that a payload would survive the event after which its [`TierKind`] is named ([`Receipt`])
//!
//! A tier does not own:
//! - which shards go where, and when (`persist`)
//! - when a checkpoint is complete (`catalog::commit`)
//! - what may be deleted (`catalog::retention`)
//! - retries, rate limits and counters (`tier::retry`)
//!
//! # Invariants (`testing::contract` checks them for every tier and wrapper)
//!
//! - A file that is visible has all its bytes.
//! - `create` and `put` never change a file that exists.
//! - After `put` has returned a receipt for a file, `open` can read the file, even after
//!   the tier was opened again.
//! - If the answer to a `put` was lost, the same `put` can be repeated. It finds its own bytes and succeeds.
//! - When `create` or `confirm` returns, the files in question are as durable as the tier's kind
//!   promises, whoever wrote them.
//! - Deleting a file that does not exist succeeds.

mod access;
pub(crate) mod directory;
pub mod disk;
pub(crate) mod fallback;
pub mod memory;
pub mod object;
pub mod packed;
pub(crate) mod payload;
pub(crate) mod quota;
mod records;
pub mod retry;

use std::{collections::BTreeMap, fmt, sync::Arc};

pub use self::records::{create_same, label, read_manifest, read_record};
pub(crate) use self::records::{find_record, parallel_requests};
pub(crate) use self::records::{read_manifest_with, read_outline};
pub use self::{access::Access, payload::SlicePayload};
pub use crate::util::files::Created;

use crate::{
    error::Result,
    format::{chunk::CHUNK_BYTES, manifest::facts::ShardFacts, paths::CheckpointKey},
    ids::Rank,
    util::buffer::AlignedBuf,
};

/// The kind of a tier, named by what its files survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TierKind {
    /// Files survive the end of the process.
    Ram,
    /// Files survive a reboot.
    Disk,
    /// Files survive the loss of the node: RAM or disk of another node.
    Peer,
    /// Files survive the loss of the cluster: a bucket.
    Object,
}

impl fmt::Display for TierKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ram => "ram",
            Self::Disk => "disk",
            Self::Peer => "peer",
            Self::Object => "object",
        })
    }
}

/// Proof that a payload is durable in a tier. Only tiers can create one.
#[must_use = "a receipt that is not recorded is a shard that cannot be committed"]
#[derive(Clone, Debug)]
pub struct Receipt {
    pub(crate) tier: TierKind,
    pub(crate) name: String,
}

/// The bytes that `put` writes. They are read block by block, without a copy if they are in a mapped slot.
pub trait Payload: Sync {
    /// Exact length in bytes.
    fn len(&self) -> u64;
    /// True if there are no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Returns the bytes from `offset` on, which must be a multiple of 4096. The result has at least `len`
    /// bytes, at most `len` rounded up to a multiple of 4096, and starts at an address that is such a
    /// multiple. Bytes after the payload's end are zeros.
    ///
    /// # Errors
    /// The bytes could not be read, or do not match their checksum.
    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]>;
    /// The longest block to ask for at once. One thread asks for the blocks of a chunk, in order.
    fn block_bytes(&self) -> u64 {
        CHUNK_BYTES
    }
    /// How many bytes a second the payload gives at most, if it is slowed down. A tier then asks for few
    /// blocks at a time, so that no connection is silent for long.
    fn bytes_per_second_max(&self) -> Option<u64> {
        None
    }
    /// CRC-32 of the `len` bytes at `offset`, which must be whole chunks. This checksum was taken while the
    /// bytes were copied out of the training state. `None` if unknown.
    fn crc32(&self, _offset: u64, _len: u64) -> Option<u32> {
        None
    }
    /// The slot that has the bytes, if there is one. The RAM tier then renames the slot and copies nothing.
    fn slot(&self) -> Option<&crate::tier::memory::slot::Slot> {
        None
    }
    /// Who may read a file with these bytes.
    fn access(&self) -> Access {
        Access::All
    }
}

/// An open file of a tier. Its bytes do not change while it is open, even if the file is deleted.
pub trait Source: Send + Sync {
    /// Length in bytes.
    fn len(&self) -> u64;
    /// True if there are no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Fills `into` with the bytes from `offset` on. If the file ends before that, only the bytes that exist
    /// are written, so a caller may pass an aligned buffer that is too long.
    ///
    /// # Errors
    /// Those of the operating system, and [`Error::Damaged`] if the file is shorter than [`len`](Self::len).
    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()>;
    /// Whether these bytes are in memory (tmpfs or the page cache), so that reading them does not wait for a
    /// device. False if the range reaches past the end of the file.
    fn is_cached(&self, _offset: u64, _len: usize) -> bool {
        false
    }
    /// CRC-32 of the whole file, if the store keeps one and returns it without reading the file.
    fn crc32(&self) -> Option<u32> {
        None
    }
    /// The open file, if the source has one, so that it can be passed to another process.
    fn file(&self) -> Option<&std::fs::File> {
        None
    }
}

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The last component of the name.
    pub name: String,
    /// True for a directory.
    pub is_dir: bool,
}

/// What a tier found when it checked shards: what each good one says about the checkpoint, or why it cannot
/// be used.
pub(crate) type CheckedShards = BTreeMap<Rank, Result<Arc<ShardFacts>, String>>;

/// A place that keeps files. Names are relative, with `/` between components.
///
/// Calls block and run on background threads. Unlike a future, a blocking call cannot be dropped half-way, so
/// it never leaves an operation half done.
pub trait Tier: Send + Sync + fmt::Debug {
    /// What the tier's files survive.
    fn kind(&self) -> TierKind;
    /// The tier's address, for messages.
    fn address(&self) -> String;
    /// Writes `payload` under `name`, and returns after the payload is durable in the sense of the tier's
    /// [`TierKind`]. Succeeds if the same bytes have that name already.
    ///
    /// # Errors
    /// Other bytes have that name; or the tier did not answer. In the second case the complete payload may be
    /// there, so the caller tries again.
    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt>;
    /// Creates a small file if the name is free, and returns after the file is durable in the same sense.
    ///
    /// # Errors
    /// The file may or may not exist. The caller tries again and compares.
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created>;
    /// The same, but the file may become durable only when [`confirm`](Self::confirm) gets its name.
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    /// Opens a file for reading.
    ///
    /// # Errors
    /// [`Error::is_not_found`] if the file does not exist.
    fn open(&self, name: &str) -> Result<Box<dyn Source>>;
    /// Lists a directory in ascending order. A directory that does not exist is empty.
    ///
    /// # Errors
    /// The tier did not answer. Callers must not treat this as an empty directory.
    fn list(&self, dir: &str) -> Result<Vec<Entry>>;
    /// The full names and the lengths of all files below `dir`, in any order. `None` if there are more than
    /// `max`, or if the tier lists only one directory at a time.
    fn list_flat(&self, _dir: &str, _max: usize) -> Result<Option<Vec<(String, u64)>>> {
        Ok(None)
    }
    /// Checks these shards of a checkpoint where they are: the manifest, and the length of the payload.
    /// `None` if the tier cannot do that. Then, and for shards that are not in the answer, the caller reads
    /// the manifests.
    ///
    /// # Errors
    /// The tier did not answer.
    fn check_shards(&self, _key: &CheckpointKey, _ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        Ok(None)
    }
    /// Makes everything that a listing of `dir` shows durable. Another process may have created a name a
    /// moment ago without syncing it yet.
    ///
    /// # Errors
    /// Files in the directory may not be durable.
    fn confirm(&self, dir: &str) -> Result<()>;
    /// Deletes a file or an empty directory. A directory that is not empty stays, without an error.
    ///
    /// # Errors
    /// The file may or may not exist.
    fn delete(&self, name: &str) -> Result<()>;
    /// Deletes files, with few requests and syncs. Only a bucket may change their order.
    ///
    /// # Errors
    /// The files may or may not exist.
    fn delete_all(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.delete(name))
    }

    /// Notes that other hosts use this tier's directory.
    fn set_shared(&self) {}

    /// Whether other hosts may have its files open.
    fn is_shared(&self) -> bool {
        false
    }
    /// Repairs damaged bytes of a payload by overwriting them. If the process dies meanwhile, only bytes that
    /// were damaged before can be damaged.
    ///
    /// # Errors
    /// The bytes are still damaged.
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()>;
    /// Deletes a payload, or hides it and keeps its disk blocks for the next `put`.
    ///
    /// # Errors
    /// The file may or may not exist.
    fn retire(&self, name: &str) -> Result<()>;
    /// Aborts uploads that dead processes began and never finished, except those of names for which `stays`
    /// returns true. Returns their number, which is 0 for tiers without such uploads.
    ///
    /// # Errors
    /// The tier did not answer.
    fn sweep(&self, _stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        Ok(0)
    }
}

/// A shared tier is a tier, too.
#[deny(clippy::missing_trait_methods)]
impl Tier for std::sync::Arc<dyn Tier> {
    fn kind(&self) -> TierKind {
        (**self).kind()
    }
    fn set_shared(&self) {
        (**self).set_shared();
    }
    fn is_shared(&self) -> bool {
        (**self).is_shared()
    }
    fn address(&self) -> String {
        (**self).address()
    }
    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        (**self).put(name, payload)
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        (**self).create(name, bytes)
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        (**self).create_unsynced(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        (**self).open(name)
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        (**self).list(dir)
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        (**self).check_shards(key, ranks)
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        (**self).list_flat(dir, max)
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        (**self).confirm(dir)
    }
    fn delete(&self, name: &str) -> Result<()> {
        (**self).delete(name)
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        (**self).delete_all(names)
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        (**self).repair(name, offset, bytes)
    }
    fn retire(&self, name: &str) -> Result<()> {
        (**self).retire(name)
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        (**self).sweep(stays)
    }
}
