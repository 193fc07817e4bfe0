//! What must hold for a [`Ledger`] after each event.

use super::{Ledger, Source, Stage};

impl Ledger {
    /// `scripts/rustc.sh` turns the check on for the tests that have no debug assertions.
    pub(super) fn check_in_tests(&self) {
        if cfg!(any(debug_assertions, check_invariants)) {
            assert_eq!(self.broken_invariant(), None, "{self:?}");
        }
    }

    fn broken_invariant(&self) -> Option<&'static str> {
        let config = &self.start.config;
        if self.peers.stages().next().is_some() {
            return Some("replicas have no rows");
        }
        if self.uploads.collect_after.is_some() && !config.leads() {
            return Some("only the leader catches up and deletes");
        }
        if config.bucket.is_none() && self.bucket.stages().next().is_some() {
            return Some("a run without a bucket owes it nothing");
        }
        let on_disk = self.disk.stages().find_map(|(step, stage)| self.broken_on_disk(step, stage));
        on_disk.or(self.bucket.stages().find_map(|(step, stage)| self.broken_upload(step, stage)))
    }

    fn broken_on_disk(&self, step: u64, stage: Stage) -> Option<&'static str> {
        match stage {
            Stage::Waiting if !self.backlog.get(&step).is_some_and(|it| it.for_disk) => {
                Some("only a step of the backlog waits for the disk in a row")
            }
            Stage::Unreplicated | Stage::Postponed if Some(step) > self.disk.chosen => {
                Some("only a round can leave its replicas behind")
            }
            Stage::Waiting
            | Stage::Unreplicated
            | Stage::Postponed
            | Stage::Failed
            | Stage::Lost => None,
            _ => Some("the disk has no catch-up, and its lane has the running round"),
        }
    }

    fn broken_upload(&self, step: u64, stage: Stage) -> Option<&'static str> {
        let config = &self.start.config;
        if config.is_bucket_only() && self.bucket.source(step) != Source::Usual {
            return Some("without a disk, the slot is the only source");
        }
        match stage {
            Stage::Waiting | Stage::Reserved if Some(step) <= self.bucket.chosen => {
                Some("no step waits for a round that cannot come")
            }
            Stage::Reserved | Stage::Postponed if !config.leads() => {
                Some("only the leader chooses")
            }
            Stage::Running if Some(step) != self.bucket.chosen => {
                Some("only the newest round runs")
            }
            Stage::Failed => Some("a failed upload is left to a catch-up"),
            Stage::Unreplicated => Some("an upload has no replicas"),
            _ => None,
        }
    }
}
