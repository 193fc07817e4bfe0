//! A note beside the slots of a replica. It says which rank owns the replica, for the next
//! agent of this node.
//!
//! # Invariants
//!
//! - The note only serves to replace lost replicas. The slots themselves show what is held. If a note is
//!   missing or damaged, the replicas are held as before, but nobody replaces lost ones.
//! - The note is written before anything is acknowledged for the owner that it names.
//! - It names no user, because the user is the owner of the file.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result},
    format::record,
    ids::Rank,
    tier::Tier,
    util::umask,
};

/// The directory of the notes, in the run's ram tier.
pub(crate) const NOTES: &str = "_held";

/// The content of a note.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Note {
    format: u32,
    /// The run's directory.
    pub(crate) destination: PathBuf,
    pub(crate) rank: u32,
    #[serde(flatten)]
    pub(crate) owner: ReplicaOwner,
}

pub(crate) fn name(rank: Rank) -> String {
    format!("{NOTES}/{:06}.json", rank.0)
}

impl Note {
    pub(crate) fn new(destination: &Path, rank: Rank, owner: ReplicaOwner) -> Self {
        Self { format: record::FORMAT, destination: destination.into(), rank: rank.0, owner }
    }

    /// Writes the note in place of an earlier one.
    ///
    /// # Errors
    /// The tier did not answer, or the path of the run's directory is no valid text.
    pub(crate) fn keep(&self, ram: &dyn Tier) -> Result<()> {
        let body = serde_json::to_vec(self);
        let body = body
            .map_err(|e| Error::invalid(format!("could not record the owner of a replica: {e}")))?;
        let rank = Rank(self.rank);
        forget(ram, rank)?;
        ram.create(&name(rank), &record::seal(&body)).map(drop)
    }

    /// Reads a note. `file` is its name in messages.
    ///
    /// # Errors
    /// The note is damaged, or a newer tierkeep wrote it.
    pub(crate) fn open(bytes: &[u8], file: &str) -> Result<Self> {
        record::open(bytes, file)
    }
}

/// Deletes the note of a rank, because nothing is held for it any more.
pub(crate) fn forget(ram: &dyn Tier, rank: Rank) -> Result<()> {
    ram.delete(&name(rank))
}

/// Who owns a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaOwner {
    /// The node on which the rank runs.
    pub(crate) node: String,
    /// The number of the start of the job that sent the replica.
    pub(crate) attempt: u32,
    /// How many replicas the shard should have on other nodes.
    pub(crate) replicas: usize,
    /// The umask of the job. Earlier releases have not noted it.
    pub(crate) umask: Option<umask::TimedUmask>,
}
