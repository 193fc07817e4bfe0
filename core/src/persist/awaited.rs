//! The saves that wait for the bucket, which may take longer than their slots last.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

use super::save::Save;
use crate::util::notify::locked;

#[derive(Debug, Default)]
pub(crate) struct AwaitedUploads(Mutex<Awaited>);

#[derive(Debug, Default)]
pub(super) struct Awaited {
    pub(super) saves: BTreeMap<u64, Save>,
    /// Their rounds may have ended unseen. If no decision has the outcome, the bucket is asked.
    pub(super) doubtful: BTreeSet<u64>,
}

impl AwaitedUploads {
    /// No other lock is taken while this one is held.
    pub(super) fn lock(&self) -> MutexGuard<'_, Awaited> {
        locked(&self.0)
    }

    pub(super) fn get(&self, step: u64) -> Option<Save> {
        self.lock().saves.get(&step).cloned()
    }

    pub(super) fn remove(&self, step: u64) -> Option<Save> {
        let mut awaited = self.lock();
        awaited.doubtful.remove(&step);
        awaited.saves.remove(&step)
    }
}
