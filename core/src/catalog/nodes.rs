//! The nodes that an attempt ran on. A later resume needs this list, because a decision that misses too many
//! of those nodes may miss the newest checkpoint.
//!
//! Every node of an attempt stores the list (the roster) in RAM and on disk. Beside the roster in RAM, each
//! node also marks the newest step whose shards all have their replicas. A node whose ranks do not save has
//! no shards and so no seal: it marks the newest sealed step beside the roster on its disk.
//!
//! # Invariants
//!
//! - As many nodes may be lost as each shard has replicas. If more nodes are silent, they may hold a step
//!   that was reported as durable; `resume::doubt` then decides whether the resume must wait.
//! - A node writes the mark before it reports to any of its ranks that the step has its replicas.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    catalog::attempt::AttemptRecord,
    error::{Error, Result},
    format::{
        paths::{AttemptDir, CheckpointKey},
        record,
    },
    ids::Step,
    tier::{Tier, label, read_record},
};

pub(crate) const ROSTER: &str = "_roster";

/// Prefixes of the marks' file names. The rest is the checkpoint's step and attempt.
const ON_PEERS: &str = "on-peers-";
const ON_DISKS: &str = "on-disks-";

/// The nodes of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    format: u32,
    /// The attempt's number.
    attempt: u32,
    nodes: BTreeSet<String>,
    /// How many replicas each shard has on other nodes.
    replicas: usize,
}

impl Roster {
    pub(crate) fn new(attempt: u32, nodes: BTreeSet<String>, replicas: usize) -> Self {
        Self { format: record::FORMAT, attempt, nodes, replicas }
    }

    /// Whether the roster of this attempt is stored before its first replicas. It is if the attempt has done
    /// without something, so that the next one does not wait for that again.
    pub(crate) fn is_due_at_once(record: &AttemptRecord) -> bool {
        !record.skipped.is_empty()
    }

    /// Stores the roster in each tier that takes it, and deletes those of older attempts.
    pub(crate) fn keep_in(&self, tiers: [&dyn Tier; 2]) {
        for e in tiers.into_iter().filter_map(|tier| self.keep(tier).err()) {
            tracing::warn!("could not record which nodes the job runs on: {}", e.chain());
        }
    }

    fn keep(&self, tier: &dyn Tier) -> Result<()> {
        let body = serde_json::to_vec(self).map_err(|e| Error::Bug(format!("roster: {e}")))?;
        let name = format!("{ROSTER}/{:08}.json", self.attempt);
        tier.create(&name, &record::seal(&body))?;
        for entry in tier.list(ROSTER)? {
            let older = number_of(&entry.name).is_some_and(|number| number < self.attempt);
            if older {
                tier.delete(&format!("{ROSTER}/{}", entry.name))?;
            }
        }
        Ok(())
    }

    /// Deletes the roster of the attempt with this number, if the tier has it.
    pub(crate) fn delete(tier: &dyn Tier, attempt: u32) -> Result<()> {
        tier.delete(&format!("{ROSTER}/{attempt:08}.json"))
    }

    /// Reads the newest good roster that any tier has. Damaged ones are logged and skipped.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn newest(tiers: &[&dyn Tier]) -> Result<Option<Self>> {
        let mut found: Option<Self> = None;
        for tier in tiers {
            for entry in tier.list(ROSTER)? {
                let known = found.as_ref().map_or(0, |roster| roster.attempt);
                if number_of(&entry.name).is_none_or(|number| number <= known) {
                    continue;
                }
                let name = format!("{ROSTER}/{}", entry.name);
                match read_record(*tier, &name).and_then(|b| record::open(&b, &label(*tier, &name)))
                {
                    Ok(roster) => found = Some(roster),
                    Err(e @ Error::Damaged { .. }) => tracing::warn!("{}", e.chain()),
                    Err(e) if e.is_not_found() => {} // A newer one has just replaced it.
                    Err(e) => return Err(e),
                }
            }
        }
        Ok(found)
    }

    /// The nodes that the attempt ran on, sorted by name.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &String> + Clone {
        self.nodes.iter()
    }

    /// Whether this is the roster of the attempt with this number.
    pub(crate) fn is_of(&self, attempt: u32) -> bool {
        self.attempt == attempt
    }

    /// Whether this is the roster of an earlier attempt than the one with this number.
    pub(crate) fn is_before(&self, attempt: u32) -> bool {
        self.attempt < attempt
    }

    /// Whether one of these tiers has this roster.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(crate) fn is_in_any(&self, tiers: &[&dyn Tier]) -> Result<bool> {
        for tier in tiers {
            if tier.list(ROSTER)?.iter().any(|entry| number_of(&entry.name) == Some(self.attempt)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether `nodes` nodes are at least half of the roster.
    pub(crate) fn has_half(&self, nodes: usize) -> bool {
        2 * nodes >= self.nodes.len()
    }

    /// The nodes of the roster that are not in `seen`.
    pub(crate) fn missing(&self, seen: &BTreeSet<String>) -> Vec<String> {
        self.nodes.difference(seen).cloned().collect()
    }

    /// Whether the replicas make up for the loss of any `count` nodes.
    pub(crate) fn may_lose(&self, count: usize) -> bool {
        count <= self.replicas
    }

    /// Whether `count` missing nodes may have all copies of a shard whose step is only in RAM.
    pub(crate) fn may_hide_replicas(&self, count: usize) -> bool {
        self.replicas > 0 && !self.may_lose(count)
    }
}

/// Marks in this node's RAM that all shards of `key` have their replicas on other nodes,
/// and deletes older marks.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn mark_on_peers(ram: &dyn Tier, key: &CheckpointKey) -> Result<()> {
    mark(ram, ON_PEERS, key)
}

/// Marks on this node's disk that `key` is sealed on the disks of the saving ranks, and deletes older marks.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn mark_on_disks(disk: &dyn Tier, key: &CheckpointKey) -> Result<()> {
    mark(disk, ON_DISKS, key)
}

fn mark(tier: &dyn Tier, prefix: &str, key: &CheckpointKey) -> Result<()> {
    let body = format!("{{\"format\":{}}}", record::FORMAT);
    let name = format!("{ROSTER}/{prefix}{:020}-{}", key.step.0, key.attempt);
    tier.create(&name, &record::seal(body.as_bytes()))?;
    let age = |key: &CheckpointKey| (key.attempt.number, key.step);
    for entry in tier.list(ROSTER)? {
        if mark_of(prefix, &entry.name).is_some_and(|other| age(&other) < age(key)) {
            tier.delete(&format!("{ROSTER}/{}", entry.name))?;
        }
    }
    Ok(())
}

/// The checkpoints that any of these nodes has marked with [`mark_on_peers`].
///
/// # Errors
/// A tier did not answer.
pub(crate) fn marked_on_peers(rams: &[&dyn Tier]) -> Result<BTreeSet<CheckpointKey>> {
    marked(rams, ON_PEERS)
}

/// The checkpoints that any of these nodes has marked with [`mark_on_disks`].
///
/// # Errors
/// A tier did not answer.
pub(crate) fn marked_on_disks(disks: &[&dyn Tier]) -> Result<BTreeSet<CheckpointKey>> {
    marked(disks, ON_DISKS)
}

fn marked(tiers: &[&dyn Tier], prefix: &str) -> Result<BTreeSet<CheckpointKey>> {
    let mut marked = BTreeSet::new();
    for tier in tiers {
        marked.extend(tier.list(ROSTER)?.iter().filter_map(|entry| mark_of(prefix, &entry.name)));
    }
    Ok(marked)
}

fn mark_of(prefix: &str, name: &str) -> Option<CheckpointKey> {
    let (step, attempt) = name.strip_prefix(prefix)?.split_once('-')?;
    Some(CheckpointKey { step: Step(step.parse().ok()?), attempt: AttemptDir::parse(attempt)? })
}

/// How many nodes a message names.
const NAMED_MAX: usize = 16;

/// For messages: the first of these nodes, and how many more there are.
pub(crate) fn names<'a>(nodes: impl IntoIterator<Item = &'a String>) -> String {
    let mut nodes = nodes.into_iter().map(String::as_str);
    let named = nodes.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match nodes.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

fn number_of(name: &str) -> Option<u32> {
    name.strip_suffix(".json")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_tolerated_missing_nodes_equals_the_replica_count() {
        let nodes = |names: &str| names.split(' ').map(String::from).collect::<BTreeSet<_>>();
        let roster = Roster::new(3, nodes("a b c d"), 1);
        assert!(roster.missing(&nodes("a b c d e")).is_empty());
        assert_eq!(roster.missing(&nodes("a b x")), ["c", "d"]);
        assert!(roster.may_lose(1) && !roster.may_lose(2));
    }
}
