//! Uploads this rank's shard of the chosen step.
//!
//! # Invariants
//!
//! - Every chunk is checked when it is read for the upload, and the bucket receives checksums that go back to
//!   those of the save.

use std::{path::PathBuf, time::Duration};

use super::{BucketLane, BucketTransfer, is_worth_retrying};
use crate::{
    catalog::commit::publish_shard,
    cluster::decisions::RankProgress,
    cluster::decisions::StepOutcome,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    persist::activity,
    persist::finish::{Finish, check_fence},
    persist::{kept::Reason, outcome::Outcome, save::Level},
    restore::priority::wait_within,
    tier::{Payload, packed::writer::pack, payload::ObservedPayload},
    util::{
        backoff::Backoff,
        clock::Deadline,
        events::{add, add_time},
        notify::locked,
    },
};

/// The pause before a failed upload is tried again.
const AGAIN: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

impl BucketLane {
    /// Uploads this rank's shard of the chosen step.
    pub(super) fn send_own(&self) -> Result<bool> {
        let clock = &*self.context.clock;
        let step = {
            let state = locked(&self.state);
            let due =
                |now: &&BucketTransfer| !now.own_done && now.next_try.is_due(clock.monotonic());
            let Some(now) = state.now.as_ref().filter(due) else { return Ok(false) };
            now.step
        };
        if self.context.resuming.delays(clock, wait_within(self.settings.wait)) {
            return Ok(false);
        }
        let key = self.context.key_of(step);
        let ranks = self.context.shards_of(step, &[self.context.config.rank]);
        match ranks.and_then(|ranks| self.send_shards(&key, ranks)) {
            Ok(()) => {
                let mut state = locked(&self.state);
                state.trouble = None;
                self.context.set_upload_outcome(step, Outcome::ShardArrived);
                if let Some(now) = state.now.as_mut().filter(|now| now.step == step) {
                    now.own_done = true;
                }
                Ok(true)
            }
            Err(_) if self.context.lifecycle.is_stopped() => Ok(false),
            Err(e) if self.may_retry(step, &e) && self.has_time_left() => {
                self.wait_for_answer(step, &e);
                Ok(false)
            }
            Err(e) => {
                let why = self.why_failed(step, &e);
                let outcome = self.context.decisions.in_bucket(step, StepOutcome::GivenUp(why))?;
                self.end_upload(step, &outcome);
                Ok(true)
            }
        }
    }

    /// Without a disk, a kept step has no later try (`bucket::catch_up`). So this one outlasts errors.
    pub(super) fn may_retry(&self, step: u64, e: &Error) -> bool {
        let is_kept = self.why_kept(step).is_some_and(|reason| reason != Reason::Promoted);
        is_worth_retrying(e)
            || (is_kept && self.context.is_bucket_only() && matches!(e, Error::Io { .. }))
    }

    fn has_time_left(&self) -> bool {
        locked(&self.state)
            .now
            .as_ref()
            .is_some_and(|now| now.deadline.left(&*self.context.clock).is_some())
    }

    fn note_progress(&self, step: u64, reached: (u32, u64)) {
        if let Some(now) = &mut locked(&self.state).now
            && now.step == step
            && reached > now.furthest
        {
            now.furthest = reached;
            now.deadline = Deadline::after(&*self.context.clock, self.settings.wait);
        }
    }

    /// The bucket does not answer: the upload is tried again later, and a warning is reported once.
    fn wait_for_answer(&self, step: u64, e: &Error) {
        let clock = self.context.clock.monotonic();
        if let Some(now) = locked(&self.state).now.as_mut().filter(|now| now.step == step) {
            now.next_try = now.next_try.later(AGAIN, clock);
        }
        self.warn_away(step, "the upload waits for the bucket, and tierkeep retries", e);
    }

    /// Warns that the bucket does not answer, but only once until it answers again.
    pub(super) fn warn_away(&self, step: u64, what: &str, e: &Error) {
        let why = e.chain();
        if locked(&self.state).is_away(self.context.clock.monotonic(), why.clone()) {
            let text = format!("step {step}: {what}: {why}");
            self.context.event_log.warn("object_away", Some(step), text);
        }
    }

    /// Finishes `key` in the bucket.
    pub(in crate::persist) fn finish<'a>(
        &'a self,
        key: &'a CheckpointKey,
    ) -> Finish<'a, impl Fn() -> Result<()>> {
        let tier = &*self.tier;
        let own = self.context.record.attempt;
        let fence = move || self.keep_records().and_then(|()| check_fence(tier, own));
        Finish { key, tier, fence }
    }

    /// Uploads those of the shards that the bucket lacks.
    pub(super) fn send_shards(&self, key: &CheckpointKey, ranks: Vec<u32>) -> Result<()> {
        self.keep_records()?;
        self.finish(key).copy_missing(ranks, |rank| self.upload(key, rank))
    }

    pub(in crate::persist) fn upload(&self, key: &CheckpointKey, rank: Rank) -> Result<()> {
        self.keep_records()?;
        if self.context.config.leads() {
            self.check_successor()?;
        }
        let begun = self.context.clock.monotonic();
        let shard = self.open_shard(key, rank)?;
        let identity = &shard.manifest().identity;
        let save = self.context.awaited.get(key.step.0);
        let full_payload = shard.payload();
        // The compressed file would have to wait for that disk.
        let overtakes_disk = self.context.ask(|plan| plan.overtakes_disk(key.step.0));
        let packed = if self.settings.compress && !overtakes_disk {
            let payload =
                ObservedPayload::new(&full_payload, |_, _| self.context.lifecycle.check());
            match pack(&payload, shard.manifest(), shard.manifest_bytes(), &self.room()) {
                // Without room for the compressed file, the shard is uploaded as it is.
                Err(e @ Error::Io { .. }) => {
                    tracing::info!(
                        "could not compress {key}, so the upload is uncompressed: {}",
                        e.chain()
                    );
                    None
                }
                packed => packed?,
            }
        } else {
            None
        };
        let (name, manifest, payload): (_, _, &dyn Payload) = match &packed {
            Some(packed) => (packed.name.clone(), packed.manifest.as_slice(), packed),
            None => (identity.payload_name(), shard.manifest_bytes(), &full_payload),
        };
        let moved =
            activity::on_block(&self.context, key.step.0, RankProgress::InBucket, payload.len());
        let on_block = |offset, bytes: &[u8]| {
            self.note_progress(key.step.0, (rank.0, offset));
            moved(bytes)?;
            save.iter().for_each(|save| save.add_bytes(Level::Object, bytes.len() as u64));
            Ok(())
        };
        let observed = ObservedPayload::new(payload, on_block).with_access(full_payload.access());
        let receipt = self.tier.put(&key.file(&name), &observed)?;
        self.context.lifecycle.check_fence()?;
        publish_shard(&*self.tier, identity, manifest, receipt)?;
        let counters = &self.context.event_log.counters;
        add(&counters.object_bytes, payload.len());
        add_time(&counters.object_ns, self.context.clock.monotonic().saturating_sub(begun));
        Ok(())
    }

    /// Where a compressed shard is kept during its upload: on the disk tier or, without one, in this host's
    /// directory for temporary files.
    fn room(&self) -> PathBuf {
        if self.context.is_bucket_only() {
            std::env::temp_dir()
        } else {
            self.context.config.home()
        }
    }
}
