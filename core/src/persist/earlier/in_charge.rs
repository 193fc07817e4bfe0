//! Which saving rank is in charge of which shards of an earlier start's checkpoint.
//!
//! # Invariants
//!
//! - Each shard of such a checkpoint has exactly one rank in charge: its own rank if that still saves, and
//!   otherwise the rank that adopts it. All ranks compute this from the attempt records, without a message.
//! - A rank reports a step as copied only after it has copied every shard that it is in charge of.

use std::sync::Arc;

use crate::{
    catalog::attempt::Attempts,
    error::{Error, Result},
    ids::Rank,
    persist::{context::PersistContext, finish::assign},
    util::notify::locked,
};

impl PersistContext {
    /// True for the step that this start resumed from, and for older ones.
    pub(in crate::persist) fn is_earlier(&self, step: u64) -> bool {
        self.record.parent.is_some_and(|parent| step <= parent.step)
    }

    /// The ranks that saved `step`, unless they are those that save now.
    fn other_savers(&self, step: u64) -> Result<Option<Arc<[u32]>>> {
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
                let what = format!("the record of the job launch that saved {key}");
                let savers: Arc<[u32]> = record.ok_or(Error::NotFound { what })?.savers.into();
                locked(&self.earlier.savers).insert(key.attempt, savers.clone());
                savers
            }
        };
        Ok(Some(savers).filter(|savers| **savers != *self.config.savers))
    }

    /// The ranks that saved `step`.
    pub(in crate::persist) fn savers_of(&self, step: u64) -> Result<Arc<[u32]>> {
        Ok(self.other_savers(step)?.unwrap_or_else(|| self.config.savers.as_slice().into()))
    }

    /// The shards of `step` that `ranks`, which save now, are in charge of.
    pub(in crate::persist) fn shards_of(&self, step: u64, ranks: &[u32]) -> Result<Vec<u32>> {
        Ok(match self.other_savers(step)? {
            Some(before) => assign(&before, &self.config.savers, ranks),
            None => ranks.to_vec(),
        })
    }

    /// The shards of `step` that this rank is in charge of.
    pub(in crate::persist) fn own_shards(&self, step: u64) -> Result<Vec<Rank>> {
        Ok(self.shards_of(step, &[self.config.rank])?.into_iter().map(Rank).collect())
    }
}
