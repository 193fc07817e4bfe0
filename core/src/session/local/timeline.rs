//! What the owner of a rank adds to the run's timeline, and the advice after starts without progress.

use std::sync::{Arc, atomic::Ordering};

use super::LocalSession;
use crate::{
    catalog::{
        attempt::{self, AttemptRecord},
        timeline::{STUCK_STARTS, Timeline, advice},
    },
    error::Result,
    format::paths::CheckpointKey,
    persist::{Persister, timeline::Recorder},
    restore::{reader::Reader, shard::ShardReader},
    session::ProgressFile,
    tier::TierKind,
    util::{events::Event, notify::locked},
};

impl LocalSession {
    pub(crate) fn recorder(&self) -> Option<Arc<Recorder>> {
        locked(&self.running).as_ref()?.recorder.clone()
    }

    /// The bytes that restores have fetched from the bucket and from other nodes.
    pub(super) fn fetched_bytes(&self) -> [u64; 2] {
        let counters = &self.storage.event_log.counters;
        [&counters.object_fetched_bytes, &counters.peer_fetched_bytes]
            .map(|n| n.load(Ordering::Relaxed))
    }

    /// Records which tier `shard` comes from. `before`: the counters and the slots before the start. Fetches
    /// alone prove nothing, because replicated tensors come from other ranks.
    pub(super) fn note_source(
        &self,
        shard: &ShardReader,
        (before, held): &([u64; 2], Vec<CheckpointKey>),
        persister: &Persister,
    ) {
        let nearest = shard.tiers[shard.copies[0].tier].kind();
        let tier = match self.fetched_bytes() {
            _ if nearest != TierKind::Ram || held.contains(&shard.key) => nearest,
            [bucket, _] if bucket > before[0] => TierKind::Object,
            [_, peers] if peers > before[1] => TierKind::Peer,
            _ => nearest,
        };
        self.recorder().inspect(|recorder| recorder.restored_from(tier));
        if tier != TierKind::Ram {
            persister.decisions().progress.add_restore_source(&tier.to_string());
        }
    }

    pub(super) fn open_progress(&self, record: &AttemptRecord) -> Result<Option<ProgressFile>> {
        let Some(recorder) = self.recorder() else { return Ok(None) };
        let (file, tiers) = recorder.open_progress()?;
        if let Some(warning) = self.advice(record, recorder.known()) {
            self.storage.event_log.report(warning);
        }
        Ok(Some(ProgressFile { file, tiers }))
    }

    pub(super) fn flush_progress(&self) {
        if let Some((recorder, (_, persister))) = self.recorder().zip(self.running()) {
            recorder.flush(persister.to_bucket().trouble.is_none());
        }
    }

    fn advice(&self, record: &AttemptRecord, mut known: Timeline) -> Option<Event> {
        let storage = &self.storage;
        let number = record.attempt.number;
        let parent = record.parent.filter(|_| storage.config.leads() && !record.rollback)?;
        let between = (parent.attempt.number + 1..number).rev().take(STUCK_STARTS);
        if between.len() < STUCK_STARTS {
            return None;
        }
        // Those starts may have run on other nodes.
        let read = |number| Some(attempt::read(&[&*storage.ram, &*storage.disk], number).ok()?.0);
        known.add_attempts(&between.filter_map(read).collect::<Vec<_>>());
        if let Some(bucket) = storage.bucket.as_deref().filter(|_| !record.is_without_bucket()) {
            known.read(bucket).ok()?; // A new node does not know which of them had nothing left to train.
        }
        let starts = known.starts_from((parent.attempt.number, parent.step), number);
        if starts < STUCK_STARTS {
            return None;
        }
        let mut tiers = self.tiers();
        if record.is_without_bucket() {
            tiers.retain(|tier| tier.kind() != TierKind::Object);
        }
        Some(advice(starts, parent.step, Reader::of(tiers).step_before(parent.step).ok()?))
    }
}
