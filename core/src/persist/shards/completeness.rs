//! Whether a step is complete in RAM: what a rank can see of it, and what the ranks have recorded.
//!
//! Ranks that share a directory may or may not share their RAM. So each of them reports its shards in the
//! directory, until it has seen the shards of all ranks in its own node's RAM. On one node that happens at
//! the first step.
//!
//! # Invariants
//!
//! - If a step was complete in RAM, every rank reports it as complete, even a rank that checks late.
//! - Complete steps are recorded oldest first. So an older step without a record does lack a shard.

use std::sync::{Once, atomic::Ordering};

use super::{RamShards, Shard};
use crate::{
    catalog::commit::{Gathered, TierListing, gather},
    cluster::decisions::{RankProgress, StepOutcome},
    error::{Error, Result},
    format::{
        manifest::replicated::{TOO_MUCH, differences_in_words, digests_match},
        paths::CheckpointKey,
    },
};

/// Whether a step is complete in RAM.
#[derive(Debug)]
pub(in crate::persist) enum Completeness {
    /// Every rank has its shard, or had it until the slot was reused, and their
    /// replicated tensors are equal.
    Complete,
    /// These ranks have no shard yet.
    Missing(Vec<u32>),
    /// The step will not be complete, for this reason.
    GivenUp(String),
}

impl RamShards {
    /// True once it is known that this node's RAM has the shards of all saving ranks, or that no other
    /// rank saves.
    pub(in crate::persist) fn sees_all_shards(&self) -> bool {
        self.context.config.savers.len() == 1 || self.has_seen_all.load(Ordering::Relaxed)
    }

    pub(in crate::persist) fn missing_in_ram(&self, key: &CheckpointKey) -> Result<Vec<u32>> {
        let decisions = &self.context.decisions;
        let savers = &self.context.config.savers;
        if !decisions.is_spread() {
            let list = || TierListing::of(&*self.context.ram, key);
            if self.sees_all_shards() {
                return Ok(list()?.missing(savers));
            }
            // Read the reports first: then a reported shard that is not listed is on another node.
            let unreported =
                decisions.progress.ranks_missing(key.step.0, RankProgress::InRam, savers)?;
            let listing = list()?;
            self.has_seen_all.fetch_or(listing.missing(savers).is_empty(), Ordering::Relaxed);
            return Ok(listing.missing(&unreported));
        }
        // The leader's record decides. Until it exists, any of the other ranks may be missing.
        if self.context.config.leads() {
            decisions.progress.ranks_missing(key.step.0, RankProgress::InRam, savers)
        } else {
            Ok(self.context.others())
        }
    }

    /// Whether the step is complete in RAM; if it is, this is recorded. A rank that is ahead calls this
    /// function before it reuses a slot, so a rank that checks later finds the record.
    pub(in crate::persist) fn completeness(&self, key: &CheckpointKey) -> Result<Completeness> {
        if self.context.is_parent(key.step.0) {
            return Ok(Completeness::Complete);
        }
        let missing = self.missing_in_ram(key)?;
        Ok(match self.outcome_in_ram(key, &missing)? {
            Some(StepOutcome::Complete) => Completeness::Complete,
            Some(StepOutcome::GivenUp(why)) => Completeness::GivenUp(why.text),
            None => Completeness::Missing(missing),
        })
    }

    /// The recorded outcome of the step in RAM. Without one, it is decided and recorded now if
    /// no rank is `missing`.
    pub(in crate::persist) fn outcome_in_ram(
        &self,
        key: &CheckpointKey,
        missing: &[u32],
    ) -> Result<Option<StepOutcome>> {
        let decisions = &self.context.decisions;
        if let Some(recorded) = decisions.was_in_ram(key.step.0)? {
            return Ok(Some(recorded));
        }
        if !missing.is_empty() || decisions.topology.relies_on_leader()? {
            return Ok(decisions.refusal()?.map(|why| StepOutcome::GivenUp(why.into())));
        }
        let open = |s: &&Shard| s.published && !s.complete;
        let older = self.lock().shards.range(..key.step.0).map(|it| it.1).rfind(open).cloned();
        if let Some(older) = older {
            self.completeness(&older.key)?;
        }
        let mut seen = StepOutcome::Complete;
        if !self.has_equal_digests(key.step.0)? {
            if self.has_remote_shards() {
                seen = StepOutcome::GivenUp("replicated tensors differ between the ranks".into());
                return decisions.in_ram(key.step.0, seen).map(Some);
            }
            seen = match gather(&*self.context.ram, key, &self.context.config.savers) {
                Ok(Gathered::Complete(_)) => seen,
                Ok(Gathered::Differ(list)) => {
                    StepOutcome::GivenUp(differences_in_words(&list).into())
                }
                Err(e @ Error::Damaged { .. }) => StepOutcome::GivenUp(e.chain().into()),
                // A slot was reused. The rank that reused it has recorded why it was allowed to.
                Ok(Gathered::Missing(_) | Gathered::Deleted) => {
                    return decisions.was_in_ram(key.step.0);
                }
                // RAM has a problem, not the disk, so a step that is being copied to disk goes on.
                Err(e) => {
                    tracing::warn!(
                        "could not compare the replicated tensors of {key}: {}",
                        e.chain()
                    );
                    return decisions.was_in_ram(key.step.0);
                }
            };
        }
        decisions.in_ram(key.step.0, seen).map(Some)
    }

    /// For a step that no rank is missing of: whether some of its manifests are on other nodes.
    fn has_remote_shards(&self) -> bool {
        self.context.decisions.is_spread() || !self.sees_all_shards()
    }

    /// Whether the replicated tensors are equal, by the digests that the ranks recorded, so that no
    /// manifest has to be read. A rank without replicated tensors may record nothing. If the user declared
    /// which tensors are replicated, every rank has to.
    fn has_equal_digests(&self, step: u64) -> Result<bool> {
        let decisions = &self.context.decisions;
        let savers = &self.context.config.savers;
        let recorded = decisions.progress.all_digests(step, savers)?;
        let all = recorded.len() == savers.len() || self.context.config.replicated.is_empty();
        if all && self.has_remote_shards() && recorded.iter().any(|words| words == TOO_MUCH) {
            // No node can read the manifests of all others, so nothing proves a difference either.
            static REPORTED: Once = Once::new();
            REPORTED.call_once(|| {
                tracing::info!(
                    "replicated tensors are not compared between the nodes of this job, because a rank \
                     shares tensors with too many groups of ranks"
                );
            });
            return Ok(true);
        }
        Ok(all && digests_match(recorded.iter().map(String::as_str)))
    }
}
