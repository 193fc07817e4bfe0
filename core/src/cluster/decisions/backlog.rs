//! The kept steps that an earlier start did not get to disk or to the bucket, as the leader has found them.

use std::sync::Arc;

use super::{COMPLETE, store::Store, topic::Topic};
use crate::error::Result;

#[derive(Debug)]
pub(crate) struct Backlog {
    pub(super) store: Arc<Store>,
}

impl Backlog {
    /// For the leader: records what is left to do for `step` of an earlier start.
    pub(crate) fn record(&self, step: u64, text: &str) -> Result<()> {
        self.store.record(&Topic::Backlog.at(step), text).map(drop)
    }

    /// For the leader: records that the backlog has no further steps.
    pub(crate) fn end(&self) -> Result<()> {
        self.store.record(&Topic::Backlog.name().with("end"), COMPLETE).map(drop)
    }

    /// Whether [`end`](Self::end) was called.
    pub(crate) fn is_complete(&self) -> Result<bool> {
        Ok(self.store.get(&Topic::Backlog.name().with("end"))?.is_some())
    }

    /// The steps and texts that [`record`](Self::record) has recorded.
    pub(crate) fn steps(&self) -> Result<Vec<(u64, String)>> {
        let read = |step| Ok(self.store.get(&Topic::Backlog.at(step))?.map(|text| (step, text)));
        self.store
            .steps(Topic::Backlog)?
            .into_iter()
            .filter_map(|step| read(step).transpose())
            .collect()
    }
}
