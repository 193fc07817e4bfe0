//! What the manifest of one shard says about the whole checkpoint.
//!
//! Whoever decides whether a checkpoint is complete compares these few bytes of each shard. So manifests,
//! which may have megabytes, stay on their nodes.

use std::sync::Arc;

use super::{
    ShardManifest,
    replicated::{NOTHING, words},
};
use crate::{
    format::{paths, ranks},
    ids::{AttemptRef, Id},
};

/// What one shard says about its checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardFacts {
    /// The run's id.
    pub(crate) run_id: Id,
    /// The attempt that saved the checkpoint.
    pub(crate) attempt: AttemptRef,
    /// The ranks that save, as ranges: `0-7`.
    pub(crate) savers: Arc<str>,
    /// A digest of the replicated tensors of this rank, by [`words`]. Empty if it has none.
    pub(crate) replicated: Arc<str>,
}

impl ShardFacts {
    /// The facts that a manifest has.
    #[must_use]
    pub(crate) fn of(manifest: &ShardManifest) -> Self {
        let identity = &manifest.identity;
        Self {
            run_id: identity.run_id,
            attempt: identity.attempt,
            savers: ranks::ranges(&identity.savers).into(),
            replicated: manifest.replicated.as_ref().map_or(NOTHING.into(), words).into(),
        }
    }

    /// Checks that two shards belong to one checkpoint. The error says how this one differs.
    pub(crate) fn fits(&self, other: &Self) -> Result<(), String> {
        if self.savers != other.savers {
            let list = |text| ranks::parse(text).map_or_else(String::new, |all| paths::ranks(&all));
            let own = list(&self.savers);
            let others = list(&other.savers);
            return Err(format!(
                "it records that {own} saved this step, but the other ranks' files record \
                 {others}"
            ));
        }
        if (self.run_id, self.attempt) == (other.run_id, other.attempt) {
            Ok(())
        } else {
            Err("it belongs to a different run or launch of the job than the other ranks' files"
                .into())
        }
    }
}
