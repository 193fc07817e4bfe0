//! Deleted checkpoints whose payloads stay in a bucket for their readers.
//!
//! # Invariants
//!
//! - Such a checkpoint costs no request until its time is over.
//! - Its tombstone has the same facts, so the next collector needs nothing from here.

use std::collections::BTreeMap;

use super::{UNFINISHED, Victim};
use crate::format::paths::CheckpointKey;

/// For each checkpoint, when its payloads may go, in ms since 1970.
#[derive(Clone, Debug, Default)]
pub(crate) struct InGrace(BTreeMap<CheckpointKey, u64>);

impl InGrace {
    pub(super) fn add(&mut self, key: &CheckpointKey, until_unix_ms: u64) {
        self.0.insert(key.clone(), until_unix_ms);
    }

    pub(crate) fn contains(&self, key: &CheckpointKey) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Takes out those whose time is over.
    pub(crate) fn take_due(&mut self, unix_ms: u64) -> Vec<Victim> {
        let mut due = Vec::new();
        for (key, _) in self.0.iter().filter(|(_, until)| **until <= unix_ms) {
            due.push(Victim { key: key.clone(), why: UNFINISHED.into(), is_begun: true });
        }
        self.0.retain(|_, until| *until > unix_ms);
        due
    }
}
