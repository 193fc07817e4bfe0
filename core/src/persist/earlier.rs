//! Checkpoints of earlier starts that this start copies to other tiers: the one that it resumed from, and
//! kept steps that were still on their way (`backlog`).
//!
//! Other ranks may have saved them, on other nodes. This module owns which saving rank is in charge of which
//! of their shards. It does not own where those shards are (`sources`), or when they are copied (the lanes).
//!
//! # Invariants
//!
//! - Each shard of such a checkpoint has exactly one rank in charge: its own rank if that still saves, and
//!   otherwise the rank that adopts it. All ranks compute this from the attempt records, without a message.
//! - A rank reports a step as copied only after it has copied every shard that it is in charge of.

pub(crate) mod backlog;
pub(crate) mod sources;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::context::PersistContext;
use crate::{
    catalog::attempt::Attempts,
    error::{Error, Result},
    format::paths::AttemptDir,
    ids::Rank,
    util::notify::locked,
};

/// What a rank knows about the checkpoints of earlier starts.
#[derive(Default)]
pub(crate) struct EarlierSteps {
    /// The checkpoint that this start resumed from was saved by other ranks than those that save now.
    pub(super) parent_has_other_savers: bool,
    /// The saving ranks of earlier starts, as far as they were read.
    savers: Mutex<BTreeMap<AttemptDir, Arc<[u32]>>>,
    backlog: Mutex<backlog::Backlog>,
}

impl EarlierSteps {
    pub(crate) fn new(parent_has_other_savers: bool) -> Self {
        Self { parent_has_other_savers, ..Self::default() }
    }
}

impl PersistContext {
    /// True for the step that this start resumed from, and for older ones.
    pub(super) fn is_earlier(&self, step: u64) -> bool {
        self.record.parent.is_some_and(|parent| step <= parent.step)
    }

    /// The ranks that saved `step`, unless they are those that save now.
    pub(super) fn other_savers(&self, step: u64) -> Result<Option<Arc<[u32]>>> {
        if !self.is_earlier(step) || (self.is_parent(step) && !self.earlier.parent_has_other_savers)
        {
            return Ok(None);
        }
        let key = self.key_of(step);
        let known = locked(&self.earlier.savers).get(&key.attempt).cloned();
        let savers = match known {
            Some(savers) => savers,
            None => {
                let record =
                    Attempts::load(&[&*self.disk, &*self.ram])?.find_or_rebuild(&key.attempt);
                let what = format!("the record of the start that saved {key}");
                let savers: Arc<[u32]> = record.ok_or(Error::NotFound { what })?.savers.into();
                locked(&self.earlier.savers).insert(key.attempt, savers.clone());
                savers
            }
        };
        Ok(Some(savers).filter(|savers| **savers != *self.config.savers))
    }

    /// The shards of `step` that `ranks`, which save now, are in charge of.
    pub(super) fn shards_of(&self, step: u64, ranks: &[u32]) -> Result<Vec<u32>> {
        Ok(match self.other_savers(step)? {
            Some(before) => assign(&before, &self.config.savers, ranks),
            None => ranks.to_vec(),
        })
    }

    /// The shards of `step` that this rank is in charge of.
    pub(super) fn own_shards(&self, step: u64) -> Result<Vec<Rank>> {
        Ok(self.shards_of(step, &[self.config.rank])?.into_iter().map(Rank).collect())
    }
}

/// The shards of `before` that `ranks` are in charge of, if `now` are the ranks that save. The shards of
/// ranks that no longer save are dealt out in turn. All lists are sorted.
fn assign(before: &[u32], now: &[u32], ranks: &[u32]) -> Vec<u32> {
    let gone = before.iter().filter(|rank| now.binary_search(rank).is_err());
    let adopted = gone.zip(now.iter().cycle()).filter(|(_, by)| ranks.contains(by));
    let own = ranks.iter().filter(|rank| before.binary_search(rank).is_ok());
    let mut shards: Vec<u32> = own.chain(adopted.map(|(shard, _)| shard)).copied().collect();
    shards.sort_unstable();
    shards
}
