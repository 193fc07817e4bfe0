//! The seal, the small file whose existence makes a checkpoint complete.

use serde::{Deserialize, Serialize};

use super::{Identity, sha256};
use crate::{
    error::{Error, Result},
    format::{paths::CheckpointKey, record},
    ids::{AttemptRef, Id, Rank, Step},
};

/// The entry of one rank in a seal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealedShard {
    /// The manifest's length in bytes.
    pub(crate) length: u64,
    /// The rank.
    pub(crate) rank: u32,
    /// The manifest's SHA-256, 64 hex digits.
    pub(crate) sha256: String,
}

impl SealedShard {
    /// The entry of the shard whose manifest has these bytes.
    #[must_use]
    pub(crate) fn of(rank: u32, manifest: &[u8]) -> Self {
        Self { length: manifest.len() as u64, rank, sha256: sha256(manifest) }
    }
}

/// The content of `CHECKPOINT.json`, the file that makes a checkpoint exist. The JSON is canonical:
/// members in alphabetical order, no time, no host and no version of the writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The attempt that saved it.
    pub(crate) attempt: AttemptRef,
    /// Format version.
    pub(crate) format: u32,
    /// Features that a reader must know to read this seal.
    #[serde(default)]
    pub(crate) required_features: Vec<String>,
    /// The run's random id.
    pub(crate) run_id: Id,
    /// One entry for each rank, in ascending order.
    pub(crate) shards: Vec<SealedShard>,
    /// The step.
    pub(crate) step: u64,
}

impl Seal {
    /// A seal over these entries, in ascending order of ranks. `first` is the identity of any of them.
    #[must_use]
    pub(crate) fn over(first: &Identity, shards: Vec<SealedShard>) -> Self {
        Self {
            attempt: first.attempt,
            format: record::FORMAT,
            required_features: Vec::new(),
            run_id: first.run_id,
            shards,
            step: first.step,
        }
    }

    /// The bytes of the seal's file.
    ///
    /// # Errors
    /// None that a caller can cause: the error is a bug.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        let body = serde_json::to_vec(self).map_err(|e| Error::Bug(format!("seal: {e}")))?;
        Ok(record::seal(&body))
    }

    /// Decodes and checks the seal of the checkpoint `key`. `file` is its name in error messages.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::NewerFormat`].
    pub(crate) fn decode(bytes: &[u8], file: &str, key: &CheckpointKey) -> Result<Self> {
        let seal: Self = record::open(bytes, file)?;
        if Step(seal.step) != key.step || !key.attempt.is(&seal.attempt) {
            return Err(Error::damaged(file, "it belongs to another step or attempt"));
        }
        if seal.shards.is_empty() || !seal.shards.is_sorted_by(|a, b| a.rank < b.rank) {
            return Err(Error::damaged(file, "its ranks are not in ascending order"));
        }
        Ok(seal)
    }

    /// Checks that a manifest has the length and the SHA-256 that the seal lists for its rank.
    ///
    /// # Errors
    /// [`Error::Damaged`]: the seal lists another manifest, or has no entry for the rank.
    pub(crate) fn check(&self, rank: Rank, manifest: &[u8], file: &str) -> Result<()> {
        let line = self.shards.iter().find(|s| s.rank == rank.0);
        let line = line.ok_or_else(|| {
            Error::damaged(file, format!("it does not list {rank} as part of the checkpoint"))
        })?;
        if line.length != manifest.len() as u64 || line.sha256 != sha256(manifest) {
            return Err(Error::damaged(file, "it has changed since the checkpoint was committed"));
        }
        Ok(())
    }

    /// The ranks that the seal lists.
    pub(crate) fn ranks(&self) -> impl Iterator<Item = Rank> + '_ {
        self.shards.iter().map(|s| Rank(s.rank))
    }
}
