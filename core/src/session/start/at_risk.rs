//! Detects a start that would go back behind a complete checkpoint because nodes are missing.
//!
//! The nodes that answer have evidence of checkpoints that they cannot restore by themselves: a seal or a
//! mark beside their own shards, a mark beside the roster, or the record of an attempt that resumed from one.
//! The first save of a start that ignores this evidence abandons those checkpoints.
//!
//! # Invariants
//!
//! - A start skips such a checkpoint only with `accept_older`, and begins at step 0 only with `fresh`.
//! - There is one exception. A step may be sealed on disk before its replicas are complete. If a node is lost
//!   at that moment, the job resumes from the replicas of the step before, as after any loss of a node.

use std::collections::BTreeSet;

use super::silent::is_newer;
use crate::{
    catalog::{
        attempt::Attempts,
        nodes::{Roster, marked_on_disks, marked_on_peers},
        survey::{CheckpointListing, InBucket, survey},
    },
    error::{Error, Hint, Result},
    format::paths::{CheckpointKey, WHOLE, ranks},
    tier::{Tier, TierKind, find_record},
};

/// What the leader knows about the nodes of the run.
#[derive(Default)]
pub(super) struct Attendance {
    /// The newest roster that any node has.
    pub(super) roster: Option<Roster>,
    /// The nodes of that roster that do not answer.
    pub(super) missing: Vec<String>,
}

/// A complete checkpoint that is newer than the resume point.
pub(super) struct AtRisk {
    key: CheckpointKey,
    holders: Holders,
    /// The newest checkpoint that can be restored now.
    older: Option<CheckpointKey>,
}

/// Where the other shards of a checkpoint may be.
enum Holders {
    /// On these nodes, which do not answer.
    Missing(Vec<String>),
    /// No roster names the nodes that saved these ranks.
    Unnamed(Vec<u32>),
    /// These ranks saved on other nodes, and this start has no agent that could ask them.
    NotAsked(Vec<u32>),
    /// All nodes that saved the checkpoint answer, and none has the shards of these ranks.
    Empty(Vec<u32>),
}

impl AtRisk {
    /// The newest checkpoint that a resume from `chosen` puts at risk. `own` are this node's tiers that
    /// answer, and `others` the RAM and the disks of the other nodes, if there are any. The bucket is no
    /// evidence: its seals come with all shards.
    ///
    /// # Errors
    /// A tier did not answer.
    pub(super) fn find(
        own: &[&dyn Tier],
        others: Option<[&dyn Tier; 2]>,
        attempts: &Attempts,
        nodes: &Attendance,
        chosen: Option<&CheckpointKey>,
    ) -> Result<Option<Self>> {
        let ram = own.iter().copied().find(|tier| tier.kind() == TierKind::Ram);
        let disk = own.iter().copied().find(|tier| tier.kind() != TierKind::Ram);
        let mut tiers = own.to_vec();
        tiers.extend(others.into_iter().flatten());
        let found = survey(&tiers)?;
        let listing = |key: &CheckpointKey| found.iter().find(|found| found.key == *key);
        let mut on_disks = BTreeSet::new();
        for found in found.iter().filter(|found| found.sealed() && has_shards(found)) {
            // Without agents, only the mark of a node-local disk shows that other nodes have shards.
            let mark = || disk.map_or(Ok(None), |disk| find_record(disk, &found.key.file(WHOLE)));
            if others.is_some() || mark()?.is_some() {
                on_disks.insert(found.key.clone());
            }
        }
        let (mut on_peers, mut parent) = (BTreeSet::new(), None);
        if let Some([rams, disks]) = others {
            on_disks.extend(marked_on_disks(&Vec::from_iter(disk.into_iter().chain([disks])))?);
            on_peers = marked_on_peers(&Vec::from_iter(ram.into_iter().chain([rams])))?;
            parent = parent_on_nodes(attempts).filter(|_| chosen.is_none());
        }
        let is_ahead = |key: &&CheckpointKey| match chosen {
            _ if listing(key).is_some_and(CheckpointListing::deleted) => false,
            Some(chosen) => is_newer(attempts, key, chosen) && !was_skipped(attempts, key),
            None => attempts.lineage([*key]).contains(key),
        };
        let ahead: BTreeSet<&CheckpointKey> =
            on_disks.iter().chain(&on_peers).chain(&parent).filter(is_ahead).collect();
        let at_risk = |key: &CheckpointKey, holders| Self {
            key: key.clone(),
            holders,
            older: chosen.cloned(),
        };

        if !nodes.missing.is_empty() {
            let was_being_replicated = ahead.len() == 1
                && ahead.iter().all(|key| !on_peers.contains(key))
                && chosen.is_some_and(|chosen| on_peers.contains(chosen))
                && nodes.roster.as_ref().is_some_and(|roster| roster.may_lose(nodes.missing.len()));
            let newest = ahead.last().filter(|_| !was_being_replicated);
            return Ok(newest.map(|key| at_risk(key, Holders::Missing(nodes.missing.clone()))));
        }
        Ok(ahead.into_iter().rev().find_map(|key| {
            let mut lacking = attempts.find_or_rebuild(&key.attempt)?.savers;
            for listing in listing(key).into_iter().flat_map(|found| &found.listings) {
                lacking = listing.missing(&lacking);
            }
            let all_answer = nodes.roster.as_ref().is_some_and(|all| all.is_of(key.attempt.number));
            let (is_sealed, is_parent) = (on_disks.contains(key), parent.as_ref() == Some(key));
            let holders = match all_answer {
                // It is damaged, which the decision reports.
                _ if lacking.is_empty() => return None,
                _ if others.is_none() => Holders::NotAsked(lacking),
                false if is_sealed || is_parent => Holders::Unnamed(lacking),
                true if is_sealed && chosen.is_none() => Holders::Empty(lacking),
                _ => return None,
            };
            Some(at_risk(key, holders))
        }))
    }

    /// Whether `accept_older` has a checkpoint to resume from.
    pub(super) fn has_older(&self) -> bool {
        self.older.is_some()
    }

    /// Whether the shards may appear if the start waits.
    pub(super) fn may_appear(&self) -> bool {
        matches!(self.holders, Holders::Missing(_) | Holders::Unnamed(_))
    }

    /// For messages: the nodes, and the checkpoint that needs them.
    pub(super) fn who(&self) -> String {
        let nodes = match &self.holders {
            Holders::Missing(nodes) => nodes.join(", "),
            Holders::Unnamed(lacking) | Holders::NotAsked(lacking) | Holders::Empty(lacking) => {
                format!("the nodes that saved {}", ranks(lacking))
            }
        };
        format!("{nodes} (needed for {})", self.key)
    }

    /// The error of a start that does not wait.
    pub(super) fn refusal(&self) -> Error {
        let key = &self.key;
        let why = match &self.holders {
            Holders::Empty(lacking) => format!(
                "{key} was complete on disk, but no node has the shards of {} now: check that the \
                 disks of all nodes are mounted",
                ranks(lacking)
            ),
            _ => format!(
                "{} cannot be asked, because this job has no agent that gossips: start the agents \
                 before the job",
                self.who()
            ),
        };
        self.advise(&why, Error::invalid)
    }

    /// Makes an error of `why` and of what the user can do.
    pub(super) fn advise(&self, why: &str, error: impl FnOnce(String) -> Error) -> Error {
        let step = self.key.step;
        match &self.older {
            Some(older) => error(format!(
                "{why}. The newest checkpoint that can be restored now is {older}, and a resume \
                 from it abandons {step}"
            ))
            .with_hint(Hint::AcceptOlder),
            None => error(format!(
                "{why}. No older checkpoint can be restored either, so accept_older=True does not \
                 help. If {step} is lost for good, start over at step 0 with fresh=True"
            )),
        }
    }
}

fn has_shards(found: &CheckpointListing) -> bool {
    found.listings.iter().any(|listing| !listing.manifests.is_empty())
}

/// The checkpoint that the last attempt resumed from, unless the bucket had it.
fn parent_on_nodes(attempts: &Attempts) -> Option<CheckpointKey> {
    let last = attempts.newest()?;
    let in_bucket = matches!(last.parent_in_bucket, Some(InBucket::Sealed | InBucket::Complete));
    last.parent.filter(|_| !in_bucket).map(|parent| parent.key())
}

/// Whether the last attempt already resumed from an older checkpoint than `key`. Then the next one does not
/// wait for `key` again.
fn was_skipped(attempts: &Attempts, key: &CheckpointKey) -> bool {
    attempts.newest().is_some_and(|last| {
        let is_resume = !last.replaces && last.withdraws.is_none();
        let is_older = last.parent.is_some_and(|parent| parent.step < key.step.0);
        is_resume && is_older && last.attempt.number > key.attempt.number
    })
}
