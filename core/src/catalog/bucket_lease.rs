//! Shows that a job is alive to one that has nothing but the bucket in common with it.
//!
//! The leader keeps a small object beside its attempt record. A start that finds the object deletes it, and a
//! live leader puts it back. So no clocks are compared, and an undisturbed job only reads.
//!
//! # Invariants
//!
//! - Checkpoints do not depend on the lease. A job that misses its turn is replaced, and its next upload
//!   fences it (`persist::bucket::commit`).
//! - Only new content proves life. A store that refuses the deletion, or serves the old object, keeps no
//!   start out.
//! - The object is created only beside the newest record, so a deleted run stays deleted.

use std::{sync::Arc, time::Duration};

use crate::{
    error::Result,
    format::paths::{ATTEMPTS, parse_attempt_file},
    ids::{AttemptRef, Id},
    tier::{Tier, find_record},
    util::{
        clock::{Clock, Deadline},
        notify::Notifier,
        thread,
    },
};

/// How often the holder looks for its object.
const POLL: Duration = Duration::from_secs(1);
/// One poll, and the three requests of a renewal.
const RENEWED_WITHIN: Duration = Duration::from_millis(1800);
/// How long the end of a job waits for the deletion.
const RELEASE_WAIT: Duration = Duration::from_millis(500);
pub(crate) const SUFFIX: &str = ".live";

pub(crate) fn name_of(attempt: &AttemptRef) -> String {
    format!("{ATTEMPTS}/{}{SUFFIX}", attempt.dir())
}

/// The lease of one attempt, until this is dropped.
pub(crate) struct BucketLease {
    released: Arc<Notifier>,
    deleted: Arc<Notifier>,
    /// A fork's child does not have the thread.
    pid: u32,
}

impl BucketLease {
    pub(crate) fn hold(bucket: Arc<dyn Tier>, attempt: AttemptRef) -> Result<Self> {
        let (released, deleted) = <(Arc<Notifier>, Arc<Notifier>)>::default();
        let lease =
            Self { released: released.clone(), deleted: deleted.clone(), pid: std::process::id() };
        let keep_renewing = move || {
            while released.seen() == 0 {
                if let Err(e) = renew(&*bucket, &attempt) {
                    // The uploads report a bucket that fails.
                    tracing::debug!("could not renew the lease in the bucket: {}", e.chain());
                }
                released.wait(0, POLL);
            }
            let _ = bucket.delete(&name_of(&attempt)); // Else the next start deletes it.
            deleted.notify();
        };
        thread::spawn("tierkeep-lease", keep_renewing)?;
        Ok(lease)
    }
}

impl Drop for BucketLease {
    fn drop(&mut self) {
        if self.pid == std::process::id() {
            self.released.notify();
            self.deleted.wait(0, RELEASE_WAIT);
        }
    }
}

/// Creates the object if it is missing, and deletes those of earlier attempts.
fn renew(bucket: &dyn Tier, attempt: &AttemptRef) -> Result<()> {
    let own = name_of(attempt);
    match bucket.open(&own) {
        Err(e) if e.is_not_found() => {}
        other => return other.map(drop),
    }
    let entries = bucket.list(ATTEMPTS)?;
    if entries.iter().filter_map(|it| parse_attempt_file(&it.name)).max() != Some(attempt.number) {
        return Ok(());
    }
    bucket.create(&own, Id::random()?.to_string().as_bytes())?;
    let names = entries.iter().map(|entry| format!("{ATTEMPTS}/{}", entry.name));
    names.filter(|name| name.ends_with(SUFFIX) && *name < own).try_for_each(|it| bucket.delete(&it))
}

/// Whether the leader of `attempt` renews its lease. Waits only if the attempt has not released it.
/// `patience`: more time for the renewal, as after an outage, when the holder pauses between its retries.
///
/// # Errors
/// The bucket did not answer.
pub(crate) fn is_alive(
    bucket: &dyn Tier,
    attempt: &AttemptRef,
    patience: Duration,
    clock: &dyn Clock,
) -> Result<bool> {
    let name = name_of(attempt);
    let Some(before) = find_record(bucket, &name)? else { return Ok(false) };
    if bucket.delete(&name).is_err() {
        return Ok(false);
    }
    tracing::info!("{attempt} has not closed the run: waiting for a sign of life in the bucket");
    let deadline = Deadline::after(clock, RENEWED_WITHIN + patience);
    while let Some(left) = deadline.left(clock) {
        clock.pause(left.min(RENEWED_WITHIN / 3));
        if find_record(bucket, &name)?.is_some_and(|now| now != before) {
            return Ok(true);
        }
    }
    Ok(false)
}
