//! Frees the memory of ranks that the job no longer has, because the run continues with fewer ranks or with
//! other ones that save, and of ranks that now run on another node.
//!
//! # Invariants
//!
//! - The shards of the checkpoint that this start resumes from are not deleted before the leader has read
//!   them. If that checkpoint is not durable, they stay until a newer one is sealed on disk.
//! - The memory of a rank that is alive is never freed.

use std::collections::BTreeSet;

use super::{Persister, context::PersistContext};
use crate::{
    catalog::{
        commit::TierListing,
        survey::{has_lost_payload, survey},
    },
    config::Config,
    error::Result,
    format::paths::{CheckpointKey, agent_rank_file, parse_payload_name},
    ids::Rank,
    tier::{Tier, memory::slots::SLOTS},
    util::lock::{Ownership, live_lock, rank_lock},
};

impl Persister {
    /// As [`clear_if_embedded`].
    pub(crate) fn clear_strangers(&self) {
        clear_if_embedded(&self.context);
    }

    /// As [`clear_moved`], before this start has a checkpoint on disk. Frees nothing while the checkpoint
    /// that it resumed from is not on disk either.
    pub(crate) fn clear_moved(&self) -> bool {
        let is_on_disk = |key| TierListing::of(&*self.context.disk, &key).is_ok_and(|l| l.sealed);
        self.context.record.parent.is_none_or(|parent| is_on_disk(parent.key()))
            && self.context.backlog_for_disk().is_empty()
            && clear_moved(&self.context)
    }
}

/// Without an agent, frees what earlier starts left in this node's RAM for ranks that do not run here now.
/// No other rank would reuse those slots. True if something was freed.
pub(super) fn clear_moved(context: &PersistContext) -> bool {
    let ram = &*context.ram;
    // A rank that has ended may have left the only copy of a step of this start, or of a newer one.
    let is_needed = |rank: Rank| -> Result<bool> {
        let mut found = survey(&[ram])?;
        found.retain(|found| {
            found.key.attempt.number >= context.record.attempt.number
                || has_lost_payload(&*context.disk, &found.key)
        });
        Ok(found.iter().flat_map(|found| &found.listings).any(|listing| listing.has(rank)))
    };
    let lock_if_gone = |rank: Rank| {
        let lock = live_lock(&context.ram_dir, rank);
        // An agent does not take this lock, whose file may be left from an earlier start.
        let has_agent = !lock.exists() || context.ram_dir.join(agent_rank_file(rank.0)).exists();
        if rank.0 == context.config.rank || has_agent {
            return Ok(None);
        }
        let Some(lock) = Ownership::if_free(&lock)? else { return Ok(None) };
        Ok((!is_needed(rank)?).then_some(lock))
    };
    context.is_embedded && clear_gone(ram, &[], lock_if_gone)
}

/// If the leader runs in its trainer's process, frees the memory of such ranks on this node. An agent does
/// the same for every rank whose trainer has ended.
pub(super) fn clear_if_embedded(context: &PersistContext) {
    if context.is_embedded && context.config.leads() {
        let waiting = context.backlog_for_disk().into_iter().map(|step| context.key_of(step));
        clear_strangers(&*context.ram, &context.config, &waiting.collect::<Vec<_>>());
    }
}

/// Frees the memory of ranks that the job no longer has on this node, except for their shards of `keep`.
pub(crate) fn clear_strangers(ram: &dyn Tier, config: &Config, keep: &[CheckpointKey]) {
    clear_gone(ram, keep, |rank| {
        // A rank that is alive is of an older start, which will end.
        let is_saver = config.savers.contains(&rank.0);
        if is_saver { Ok(None) } else { Ownership::if_free(&rank_lock(&config.home(), rank)) }
    });
}

/// Frees the memory of each rank whose lock `lock_if_gone` returns. True if there was one.
fn clear_gone(
    ram: &dyn Tier,
    keep: &[CheckpointKey],
    lock_if_gone: impl Fn(Rank) -> Result<Option<Ownership>>,
) -> bool {
    let clear_next = |freed, rank| match lock_if_gone(rank)? {
        Some(_lock) => clear(ram, rank, keep).map(|()| true),
        None => Ok(freed),
    };
    let freed = ranks_in(ram).and_then(|ranks| ranks.into_iter().try_fold(false, clear_next));
    freed.unwrap_or_else(|e| {
        tracing::warn!("could not free the memory of ranks that have left: {}", e.chain());
        false
    })
}

/// Ranks that have files in this node's RAM.
pub(crate) fn ranks_in(ram: &dyn Tier) -> Result<BTreeSet<Rank>> {
    let mut ranks = BTreeSet::new();
    for found in survey(&[ram])? {
        for listing in &found.listings {
            ranks.extend(listing.manifests.iter().chain(listing.payloads.keys()).copied());
        }
    }
    for entry in ram.list(SLOTS)? {
        let number = entry.name.strip_prefix("rank-").and_then(|rest| rest.get(..6));
        ranks.extend(number.and_then(|digits| digits.parse().ok()).map(Rank));
    }
    Ok(ranks)
}

/// Deletes what a rank has in RAM, except for its shards of `keep`. Each manifest goes before its payload.
fn clear(ram: &dyn Tier, rank: Rank, keep: &[CheckpointKey]) -> Result<()> {
    for found in survey(&[ram])?.into_iter().filter(|found| !keep.contains(&found.key)) {
        let files = ram.list(&found.key.dir())?;
        let ours = |name: &str| parse_payload_name(name) == Some(rank);
        ram.delete(&found.key.manifest(rank))?;
        for file in files.iter().filter(|file| ours(&file.name)) {
            ram.delete(&found.key.file(&file.name))?;
        }
        // This deletes only empty directories.
        for dir in [found.key.dir(), crate::format::paths::step_dir(found.key.step)] {
            let _ = ram.delete(&dir);
        }
    }
    let prefix = format!("rank-{:06}-", rank.0);
    let mut slots = ram.list(SLOTS)?.into_iter().filter(|slot| slot.name.starts_with(&prefix));
    slots.try_for_each(|slot| ram.delete(&format!("{SLOTS}/{}", slot.name)))
}
