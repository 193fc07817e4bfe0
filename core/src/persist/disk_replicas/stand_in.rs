//! Has another node's disk store the shards that this node's disk refuses.
//!
//! The holder treats them as disk replicas: it applies retention, and makes the second copy.
//!
//! # Invariants
//!
//! - Nothing here needs this node's disk. The peers get a summary from memory, for as long as a rank keeps
//!   its [`StandIn`].
//! - That summary may add pins, but removes none.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    RunReplicas,
    client::{Outcome, exchange},
    message::{Purpose, Request, Summary},
};
use crate::{
    catalog::{attempt::Attempts, disk_replicas::Rules, retention},
    error::{Error, Result},
    format::paths::CheckpointKey,
    persist::context::PersistContext,
    util::notify::locked,
};

/// The node that has stored a rank's shards of one step.
#[derive(Debug)]
pub(in crate::persist) struct StandIn {
    pub(in crate::persist) node: String,
    pub(in crate::persist) key: CheckpointKey,
    run: Arc<RunReplicas>,
    summary: Arc<Summary>,
}

impl StandIn {
    /// Returns when `preferred` or another node has the shards on its disk. They are read from RAM.
    pub(in crate::persist) fn store(
        run: &Arc<RunReplicas>,
        (context, rules): (&PersistContext, Rules),
        (key, ranks, bytes): (CheckpointKey, BTreeSet<u32>, u64),
        preferred: Option<&str>,
        on_progress: &dyn Fn(u64) -> Result<()>,
    ) -> Result<Self> {
        let attempts = Attempts::load(&[&*context.ram, &*context.disk])?;
        let mut summary = Summary { saved_in: rules.attempt, rules, ..Summary::of(&attempts) };
        summary.pins.observe(&retention::pins(&*context.disk).unwrap_or_default());
        let running = Some(context.record.attempt);
        // Unlike a replica of a new step, the only copy takes whatever room is left.
        let request =
            Request::to_store(summary.clone(), running, (&key, &ranks, bytes), Purpose::Repair);
        let summary = run.set_summary_in_memory(summary);
        match run.client.send(run, &request, preferred, on_progress) {
            Ok((node, theirs)) if ranks.iter().all(|rank| theirs.has(&key, *rank)) => {
                Ok(Self { node, key, run: run.clone(), summary })
            }
            Err(Outcome::Failed(why)) => Err(Error::unavailable(why)),
            _ => Err(Error::unavailable(format!("no other disk has taken {key}"))),
        }
    }

    /// Has the holder mark the step as sealed. If this request is lost, the holder's next check does that.
    pub(in crate::persist) fn mark_complete(&mut self) {
        let mut summary = Summary::clone(&self.summary);
        if summary.sealed.insert(self.key.clone()) {
            self.summary = self.run.set_summary_in_memory(summary.clone());
            let _ = exchange(&self.run, &self.node, &Request { summary, ..Request::default() });
        }
    }
}

impl RunReplicas {
    /// What this node reports in place of its disk's summary, while that disk refuses shards.
    pub(super) fn summary_in_memory(&self) -> Option<Arc<Summary>> {
        locked(&self.in_memory).iter().rev().find_map(|summary| summary.upgrade())
    }

    /// It counts until the result is dropped.
    fn set_summary_in_memory(&self, summary: Summary) -> Arc<Summary> {
        let summary = Arc::new(summary);
        let mut all = locked(&self.in_memory);
        all.retain(|older| older.strong_count() > 0);
        all.push(Arc::downgrade(&summary));
        summary
    }
}
