//! Reads the shards in the bucket again, slowly, to find damage while there is time. A store compares
//! checksums when it receives the bytes; after that nobody reads them until a restore does.
//!
//! Only the leader does this, and only if the settings ask for it. It reports damage and repairs nothing: a
//! reader that also has a good copy repairs it, or the next checkpoint replaces it.
//!
//! # Invariants
//!
//! - It reads at most [`BYTES_PER_SECOND`] from the store, and ends after the current chunk
//!   when it is stopped.
//! - Files that retention deletes during the read are not reported as damage.

use std::{cell::Cell, time::Duration};

use super::BucketLane;
use crate::{
    catalog::{commit::TierListing, survey::survey},
    error::{Error, ErrorKind, Result},
    format::{chunk::CHUNK_BYTES, paths::CheckpointKey},
    ids::Rank,
    persist::{
        context::{IDLE, Turn},
        turns::Thread,
    },
    restore::reader::Reader,
    tier::Payload,
    util::{buffer::AlignedBuf, events::add},
};

/// A terabyte a day, and a tenth of what one connection gets from the large stores.
const BYTES_PER_SECOND: u64 = 12 << 20;

impl BucketLane {
    /// The loop of the thread that checks the bucket. It returns after the `Persister` was stopped.
    pub(in crate::persist) fn run_scrub(&self) {
        let Some(period) = self.settings.scrub else { return };
        let next = Cell::new(self.context.clock.monotonic() + period);
        self.context.run(Thread::Scrub, drop, || {
            let now = self.context.clock.monotonic();
            if now >= next.get() && !self.is_over() {
                next.set(now + period);
                if let Err(e) = self.scrub() {
                    tracing::warn!("could not check the shards in the bucket: {}", e.chain());
                }
            }
            Ok(Turn::Idle)
        });
    }

    fn is_over(&self) -> bool {
        self.context.lifecycle.is_stopped() || self.context.lifecycle.is_fenced()
    }

    /// Reads every sealed checkpoint in the bucket once.
    fn scrub(&self) -> Result<()> {
        let reader = Reader::of(vec![self.tier.clone()]);
        for found in survey(&[&*self.tier])?.into_iter().filter(|f| f.sealed() && !f.deleted()) {
            let ranks = found.listings.iter().flat_map(|listing| listing.manifests.clone());
            for rank in ranks.collect::<Vec<_>>() {
                match self.scrub_shard(&reader, &found.key, rank) {
                    Ok(()) if self.is_over() => return Ok(()),
                    Ok(()) => {}
                    Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
                    Err(e) => self.report_damage(&found.key, rank, &e)?,
                }
            }
        }
        Ok(())
    }

    fn scrub_shard(&self, reader: &Reader, key: &CheckpointKey, rank: Rank) -> Result<()> {
        let shard = reader.shard(key, rank)?;
        let payload = shard.payload();
        let mut buffer = AlignedBuf::new(1);
        let begun = self.context.clock.monotonic();
        let mut offset = 0;
        while offset < payload.len() && !self.is_over() {
            let len = usize::try_from((payload.len() - offset).min(CHUNK_BYTES)).unwrap_or(0);
            payload.block(offset, len, &mut buffer)?;
            offset += len as u64;
            let due = Duration::from_millis(1000 * offset / BYTES_PER_SECOND);
            while !self.is_over()
                && let Some(early) = (begun + due).checked_sub(self.context.clock.monotonic())
            {
                self.context.notifier.wait(self.context.notifier.seen(), early.min(IDLE));
            }
        }
        Ok(())
    }

    fn report_damage(&self, key: &CheckpointKey, rank: Rank, e: &Error) -> Result<()> {
        let now = TierListing::of(&*self.tier, key)?;
        if !now.sealed || now.deleted {
            return Ok(()); // Retention deleted it during the read.
        }
        add(&self.context.event_log.counters.checksum_failures, 1);
        let text = format!("{key}, {rank}, is damaged in the bucket: {}", e.chain());
        self.context.event_log.error("object_damaged", Some(key.step.0), text);
        Ok(())
    }
}
