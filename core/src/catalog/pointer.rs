//! Pointers: small files on nodes outside a job that name its newest sealed checkpoint and its nodes.
//!
//! If all nodes of a job are away, a start on other nodes finds nothing of the run. A pointer is what tells
//! that start apart from the first one of a new run. Until an attempt has a step on disk, a second pointer
//! names its first step in RAM.
//!
//! # Invariants
//!
//! - A pointer is deleted only after a node has seen the deletion of its run. An empty disk proves nothing,
//!   because it may not be mounted.
//! - A node has one pointer of each kind for a path. A late one never replaces a newer one of the same run,
//!   and one to a step in RAM never replaces one to a sealed step.

use serde::{Deserialize, Serialize};

use crate::{
    catalog::{attempt::Parent, nodes::ROSTER},
    error::{Error, Result},
    format::{
        paths::{AttemptDir, CheckpointKey},
        record,
    },
    ids::{Id, Step},
    tier::{Tier, label, read_record},
};

/// Prefixes of the file name. The rest is the checkpoint's step and attempt.
const SEALED: &str = "sealed-";
const IN_RAM: &str = "in-ram-";

/// How many nodes a pointer names. Any node of the job that answers has better evidence than the pointer.
const NODES_MAX: usize = 16;

/// A complete checkpoint, and nodes that have its shards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pointer {
    format: u32,
    pub(crate) run_id: Id,
    pub(crate) checkpoint: Parent,
    pub(crate) nodes: Vec<String>,
    /// The checkpoint is not on disk, and newer steps may have replaced it.
    #[serde(default)]
    pub(crate) is_in_ram: bool,
    #[serde(default)]
    pub(crate) has_bucket: bool,
}

impl Pointer {
    pub(crate) fn new(run_id: Id, checkpoint: Parent, nodes: impl Iterator<Item = String>) -> Self {
        let format = record::FORMAT;
        let nodes = nodes.take(NODES_MAX).collect();
        Self { format, run_id, checkpoint, nodes, is_in_ram: false, has_bucket: false }
    }

    /// Whether `other` adds nothing to this pointer.
    fn supersedes(&self, other: &Self) -> bool {
        let order = |it: &Self| (it.age(), !it.is_in_ram);
        self.run_id == other.run_id
            && order(self) > order(other)
            && (other.is_in_ram || !self.is_in_ram)
    }

    /// Orders the pointers of one run, oldest first.
    pub(crate) fn age(&self) -> (u32, u64) {
        (self.checkpoint.attempt.number, self.checkpoint.step)
    }

    /// Stores the pointer on this node's disk, and deletes the one before it.
    ///
    /// # Errors
    /// The tier did not answer.
    pub(crate) fn keep(&self, disk: &dyn Tier) -> Result<()> {
        let key = self.checkpoint.key();
        // A directory that is shared with the job has the claims of its ranks, and needs no pointer.
        let is_shared = !disk.list(&format!("_claims/{}", key.attempt))?.is_empty();
        if is_shared || Self::newest(&[disk], |_| true)?.iter().any(|old| old.supersedes(self)) {
            return Ok(());
        }
        let body = serde_json::to_vec(self).map_err(|e| Error::Bug(format!("pointer: {e}")))?;
        let prefix = if self.is_in_ram { IN_RAM } else { SEALED };
        let name = format!("{prefix}{:020}-{}.json", key.step.0, key.attempt);
        disk.create(&format!("{ROSTER}/{name}"), &record::seal(&body))?;
        let mut others = disk.list(ROSTER)?;
        others.retain(|entry| entry.name != name && key_of(&entry.name).is_some());
        let is_ahead = |key: CheckpointKey| (key.attempt.number, key.step.0) > self.age();
        others.retain(|entry| {
            if entry.name.starts_with(IN_RAM) {
                self.is_in_ram || !key_of(&entry.name).is_some_and(is_ahead)
            } else {
                !self.is_in_ram
            }
        });
        others.iter().try_for_each(|entry| disk.delete(&format!("{ROSTER}/{}", entry.name)))
    }

    /// The file names of the pointers on a disk.
    ///
    /// # Errors
    /// The tier did not answer.
    pub(crate) fn names(disk: &dyn Tier) -> Result<Vec<String>> {
        let names = disk.list(ROSTER)?.into_iter().map(|entry| entry.name);
        Ok(names.filter(|name| key_of(name).is_some()).collect())
    }

    /// Deletes those pointers of a disk that are among `names`.
    ///
    /// # Errors
    /// The tier did not answer.
    pub(crate) fn delete(disk: &dyn Tier, names: &[String]) -> Result<()> {
        let mut void = Self::names(disk)?.into_iter().filter(|name| names.contains(name));
        void.try_for_each(|name| disk.delete(&format!("{ROSTER}/{name}")))
    }

    /// The newest pointers of each run among those whose checkpoint is `wanted`. Damaged ones are skipped.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn newest(
        disks: &[&dyn Tier],
        wanted: impl Fn(&CheckpointKey) -> bool,
    ) -> Result<Vec<Self>> {
        let mut found: Vec<Self> = Vec::new();
        for disk in disks {
            let entries = disk.list(ROSTER)?.into_iter();
            for entry in entries.filter(|entry| key_of(&entry.name).is_some_and(|key| wanted(&key)))
            {
                let name = format!("{ROSTER}/{}", entry.name);
                match read_record(*disk, &name).and_then(|b| record::open(&b, &label(*disk, &name)))
                {
                    Ok(pointer) => found.push(pointer),
                    Err(e @ Error::Damaged { .. }) => tracing::warn!("{}", e.chain()),
                    Err(e) if e.is_not_found() => {} // A newer one has just replaced it.
                    Err(e) => return Err(e),
                }
            }
        }
        let is_newest = |pointer: &&Self| !found.iter().any(|other| other.supersedes(pointer));
        Ok(found.iter().filter(is_newest).cloned().collect())
    }
}

fn key_of(name: &str) -> Option<CheckpointKey> {
    let rest = [SEALED, IN_RAM].iter().find_map(|prefix| name.strip_prefix(prefix))?;
    let (step, attempt) = rest.strip_suffix(".json")?.split_once('-')?;
    Some(CheckpointKey { step: Step(step.parse().ok()?), attempt: AttemptDir::parse(attempt)? })
}
