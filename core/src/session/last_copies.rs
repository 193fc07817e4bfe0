//! Stores the newest step that the dead ranks of a job without agents have left in this node's RAM.
//! `tierkeep run` does this before it exits, because a scheduler may then delete that memory.
//!
//! # Invariants
//!
//! - Only a step of the run's current history is stored, and only if all its ranks had saved it.
//! - Each node writes its own shards, under their ranks' locks. The node that finds all shards seals the
//!   step, and uploads it.
//! - Nothing is stored after a newer start has begun.
//! - RAM stays as it is.

use std::{sync::Arc, time::Duration};

use crate::{
    catalog::{
        attempt::Attempts,
        commit::TierListing,
        resume::Target,
        survey::{InBucket, in_bucket, survey},
    },
    cluster::decisions::Decisions,
    config::Config,
    error::{Error, Result},
    persist::finish::{Finish, check_fence, step_to_finish},
    restore::{
        copy::{copy_out, copy_shard},
        reader::Reader,
    },
    tier::{Tier, disk::DiskTier, memory::MemoryTier},
    util::{
        clock::{SharedClock, SystemClock},
        lock::{Ownership, rank_lock},
    },
};

/// Stores the step of the run that `config` names. Calls `begin` with it before the first byte is copied.
///
/// # Errors
/// A tier has failed, RAM has no good copy, or a live process has one of the ranks.
pub fn store_last_step(config: &Config, begin: &dyn Fn(u64)) -> Result<()> {
    let ram: Arc<dyn Tier> = Arc::new(MemoryTier::reader(&config.ram_dir()));
    let mut found = survey(&[&*ram])?;
    found.retain(|it| !it.listings[0].manifests.is_empty());
    if found.is_empty() {
        return Ok(());
    }
    let attempts = Attempts::load(&[&DiskTier::reader(&config.home())])?;
    let Some(last) = attempts.newest() else { return Ok(()) };
    let decisions = Decisions::new(&config.home(), &last.attempt, false);
    let on_all_nodes = decisions.progress.complete_in_ram(&last.savers)?;
    // The step that the job has resumed from is complete anyway.
    found.retain(|it| {
        !it.key.attempt.is(&last.attempt)
            || on_all_nodes.contains_key(&it.key.step.0)
            || it.listings[0].missing(&last.savers).is_empty()
    });
    let complete = found.into_iter().map(|it| it.key);
    let Some(key) = step_to_finish(last, complete, Target::Newest) else { return Ok(()) };
    let Some(savers) = attempts.find_or_rebuild(&key.attempt).map(|it| it.savers) else {
        return Ok(());
    };
    let announced = std::cell::OnceCell::new();
    let announce = || *announced.get_or_init(|| begin(key.step.0));
    let mut tiers = vec![ram.clone()];
    if !config.is_bucket_only() {
        let disk: Arc<dyn Tier> = Arc::new(DiskTier::open(&config.home())?);
        let on_disk = TierListing::of(&*disk, &key)?;
        if on_disk.deleted {
            return Ok(());
        }
        if !on_disk.sealed {
            let here = TierListing::of(&*ram, &key)?.manifests.into_iter().map(|rank| rank.0);
            announce();
            let copy = |rank| {
                let lock = rank_lock(&config.home(), rank);
                let _lock =
                    Ownership::take(&lock, &rank.to_string(), Duration::ZERO, &SystemClock)?;
                let shard = Reader::of(vec![ram.clone()]).shard(&key, rank)?;
                copy_shard(&shard, &disk, &|_| ()).map(drop)
            };
            let fence = || check_fence(&*disk, last.attempt);
            let finish = Finish { key: &key, tier: &*disk, fence };
            match finish.copy_missing(here, copy).and_then(|()| finish.seal_if_complete(&savers)) {
                Ok(missing) if missing.is_empty() => {}
                // Another node finishes the step, or nobody needs it any more.
                Ok(_) | Err(Error::Broken { .. }) => return Ok(()),
                Err(_) if matches!(fence(), Err(Error::Fenced { .. })) => return Ok(()),
                Err(e) => return Err(e),
            }
        }
        tiers.push(disk);
    }
    let Some(bucket) = &config.bucket else { return Ok(()) };
    let clock: SharedClock = Arc::new(SystemClock);
    let tier = bucket.open(&clock)?;
    // The job may have been started again elsewhere, and only the bucket shows that.
    let attempts = Attempts::load(&[&*tier])?;
    let is_current =
        attempts.newest().is_none_or(|last| attempts.lineage_of(&last.attempt).contains(&key));
    if is_current && in_bucket(&*tier, &key, &savers)? != InBucket::Sealed {
        announce();
        let from = Reader::of(tiers);
        let root = Some(&*config.ram_root);
        copy_out(&from, &key, &savers, bucket.url.as_ref(), root, &bucket.options, &|_| ())?;
    }
    Ok(())
}
