//! How a slot is leased, filled, and published in the ram tier.
//!
//! # Invariants
//!
//! - All ranks share one decision on whether a due step is saved or skipped. During an outage they cannot, so
//!   a rank without a free slot skips the step by itself, and reports that later.
//! - A slot stays busy until the persister knows its shard and the manifest is visible. So nobody can
//!   take the slot in between.

use std::{sync::Arc, time::Duration};

use super::LocalSession;
use crate::{
    catalog::commit::publish_shard,
    cluster::decisions::Saving,
    config::SLOTS_TO_BUCKET,
    error::{Error, Result},
    format::{
        manifest::{SlotDescription, replicated::NOTHING},
        paths::CheckpointKey,
    },
    ids::{Rank, Step},
    persist::{
        Persister,
        save::{Save, SkipReason},
        shards::Shard,
        slot_wait::SlotWait,
    },
    restore::probe::filesystem,
    session::{CancelCheck, FilledSlot},
    tier::memory::{
        budget::await_room,
        slot::SlotPayload,
        slots::{Memory, SlotGuard, further::Further},
    },
    util::{clock::Deadline, events::add, file_server::call},
};

/// How often a waiting save checks whether it was cancelled.
const ASK: Duration = Duration::from_millis(100);

impl LocalSession {
    /// Frees the slots that an earlier start has left and this one does not use. Those of kept steps that
    /// are still on their way stay, and so does that of `resumed`.
    pub(super) fn free_spare_slots(
        &self,
        persister: &Persister,
        resumed: Option<&CheckpointKey>,
    ) -> Result<()> {
        let pool = &self.storage.pool;
        let saves = self.storage.config.saves();
        if pool.holds().is_empty() {
            return if saves { pool.trim(None) } else { pool.give_back() };
        }
        let mut needed = persister.backlog()?;
        needed.extend(resumed.cloned().into_iter().chain(persister.protected_in_surplus()));
        needed.extend(pool.holds().into_iter().filter(|key| persister.is_being_replaced(key)));
        if saves {
            pool.trim_if(|key| !needed.contains(key))
        } else {
            pool.give_back_if(|held| held.is_none_or(|key| !needed.contains(key))).map(drop)
        }
    }

    /// Returns a slot for the snapshot, or `None` if this rank or another one skips the step.
    pub(crate) fn lease(
        &self,
        save: &Save,
        len: u64,
        skip_if_busy: bool,
        interrupted: CancelCheck<'_>,
        persister: &Arc<Persister>,
    ) -> Result<Option<SlotGuard>> {
        let storage = &self.storage;
        let may_skip = skip_if_busy && persister.may_skip(save.step());
        save.set_optional(may_skip);
        let _scope = persister.limit_calls(may_skip);
        let skip = |why| {
            persister.skip(save, &why);
            Ok(None)
        };
        if let Err(e) = self.check_slot_files() {
            let away = persister.outage().filter(|_| may_skip).ok_or(e)?;
            return skip(SkipReason::Outage(away));
        }
        let acquire = || {
            let pool = &storage.pool;
            let may_grow = pool.further().may_grow(storage.clock.monotonic());
            persister.set_room(may_grow || pool.count() > SLOTS_TO_BUCKET);
            let is_short =
                !may_grow && pool.count() < persister.slots_needed(&pool.holds(), save.step());
            let may_go = |key: &CheckpointKey| persister.release(key, is_short);
            while let Some(slot) =
                storage.pool.acquire_within_budget(len, Memory::InPlace, &may_go)?
            {
                if let Some(slot) = storage.pool.unless_surplus(slot)? {
                    return Ok(Some(slot));
                }
            }
            Ok(None)
        };
        let acquire = || storage.pool.budget().or_overflow(len, || self.with_room(acquire));
        let go_on = || {
            if interrupted.is_some_and(|interrupted| interrupted()) {
                let why = "the wait for a free RAM buffer was interrupted".into();
                Err(Error::Skipped { step: Step(save.step()), why })
            } else {
                Ok(())
            }
        };
        let deadline = Deadline::after(&*storage.clock, storage.config.slot_wait);
        let mut wait = SlotWait::begin(persister, save.step(), len);
        let _ = persister.take_slot_failure(); // It concerned an earlier save.
        let acquire = || -> Result<Option<SlotGuard>> {
            let slot = await_room((&*storage.clock, &deadline), &go_on, &|| {
                storage.check_closed()?;
                acquire()
            })?;
            if slot.is_none() {
                self.provide_for_slow_tiers(save.step(), len);
            }
            Ok(slot)
        };
        let mut filling = acquire()?;
        let skips = filling.is_none() && may_skip && !storage.config.never_skips;
        let proposal = if skips { Saving::Skip } else { Saving::Save };
        if persister.saving(save.step(), proposal)? == Saving::Skip {
            let why =
                "every slot is in use (no RAM buffer is free): the disk is slower than the saves";
            return skip(SkipReason::Agreed(why.into()));
        }
        let mut ask = Deadline::after(&*storage.clock, ASK);
        while filling.is_none() {
            let seen = storage.notifier.seen();
            filling = acquire()?;
            if filling.is_some() {
                break;
            }
            if ask.left(&*storage.clock).is_none() {
                go_on()?;
                ask = Deadline::after(&*storage.clock, ASK);
            }
            persister.take_slot_failure()?;
            if let Some(why) = wait.why_skip(may_skip) {
                return skip(why);
            }
            wait.beat();
            let is_over = wait.is_over();
            let is_late = is_over || wait.are_stragglers_late();
            if is_late && persister.give_up_straggler()? {
                continue;
            }
            if is_over {
                return Err(deadline.passed(
                    format!("a free slot (RAM buffer) for step {}", save.step()),
                    persister.why_no_slot(&storage.pool.holds()),
                ));
            }
            wait.pause(seen, &storage.pool);
        }
        Ok(filling)
    }

    /// Adds a slot of `len` bytes in the background, if tiers that are still at steps before `step` would
    /// make a save wait. Without one, the save only waits.
    fn provide_for_slow_tiers(&self, step: u64, len: u64) {
        let pool = self.storage.pool.clone();
        if !pool.further().may_grow(self.storage.clock.monotonic()) {
            return;
        }
        let Some((record, persister)) = self.running() else { return };
        let is_short =
            !self.is_preparing() && pool.count() < persister.slots_needed(&pool.holds(), step);
        let start_threads = || {
            // An earlier agent may have left further slots.
            if is_short || pool.has_further() {
                self.watch_memory(&record, Arc::downgrade(&persister))?;
            }
            if is_short {
                let promised = persister.promised_bytes(len);
                self.prepare_in_background(move || pool.add_further(len, promised, Memory::InPlace))
            } else {
                Ok(())
            }
        };
        if let Err(e) = start_threads() {
            tracing::debug!("could not add a slot: {}", e.chain());
        }
    }

    /// Whether a slow tier has a further slot, or no lack of room for one is known.
    pub(super) fn has_spare_memory(&self) -> bool {
        let pool = &self.storage.pool;
        pool.further() == Further::Allowed || (pool.further().keeps_slots() && pool.has_further())
    }

    /// If the slots are files in the run's directory, asks its server first: nothing can interrupt a copy
    /// into them. No client caches `statfs`.
    fn check_slot_files(&self) -> Result<()> {
        let config = &self.storage.config;
        let budget = self.storage.pool.budget();
        if budget.overflow().is_some_and(|files| files.is_active())
            || config.ram_root.starts_with(&config.destination)
        {
            call(&config.real(), |home| Ok(filesystem(home).is_ok()))?;
        }
        Ok(())
    }

    /// Publishes the filled slot in the ram tier: the payload gets its name first, then the manifest
    /// appears. The slot stays busy until the persister knows the shard and the manifest is visible.
    pub(crate) fn publish(
        &self,
        filling: SlotGuard,
        filled: FilledSlot,
        persister: &Persister,
    ) -> Result<()> {
        let FilledSlot { identity, len, described, save } = filled;
        let SlotDescription { manifest, chunks, words } = described;
        // Without a map here, another process filled the slot and may still write to it. So the
        // persister checks the chunks before it copies them.
        let chunks = filling.slot().map().is_none().then_some(chunks);
        let manifest = Arc::new(manifest);
        let payload = SlotPayload { slot: filling.slot().clone(), len };
        let key = identity.key();
        if self.storage.pool.find(&key).is_some() {
            // An earlier try has published this step, and only its answer was lost. Keep that shard.
            return persister.resume_waiting(&save);
        }
        let ram = &*self.storage.ram;
        let _scope = persister.limit_calls(save.is_optional());
        // Record the digests of replicated tensors before the manifest appears, because whoever sees
        // the manifest reads them. If this fails, publish nothing: digests of an earlier try could
        // remain, and would vouch for bytes that nobody compared.
        // On several nodes the digest goes with the report that the shard is in RAM.
        let has_digest = words != NOTHING || !self.storage.config.replicated.is_empty();
        if has_digest
            && !persister.decisions().is_spread()
            && let Err(e) =
                persister.decisions().record_digest(identity.step, identity.rank, &words)
        {
            let away = persister.outage().filter(|_| save.is_optional()).ok_or(e)?;
            persister.skip(&save, &SkipReason::Outage(away));
            return Ok(());
        }
        persister.announce(Shard {
            key: key.clone(),
            identity: identity.clone(),
            payload: payload.clone(),
            manifest: manifest.clone(),
            save,
            published: false,
            complete: false,
            reported: false,
            digest: words,
            chunks,
        });
        let put = ram.put(&key.file(&identity.payload_name()), &payload);
        let published = put.and_then(|receipt| publish_shard(ram, &identity, &manifest, receipt));
        if let Err(e) = published {
            persister.withdraw(identity.step);
            // The manifest may exist although the call failed. If it cannot be deleted, the slot is not
            // free.
            if ram.delete(&key.manifest(Rank(identity.rank))).is_err() {
                self.storage.pool.hold(filling, key);
            }
            return Err(e);
        }
        add(&self.storage.event_log.counters.saves, 1);
        add(&self.storage.event_log.counters.captured_bytes, payload.len);
        persister.confirm(identity.step);
        persister.end_skips(identity.step);
        self.storage.pool.hold(filling, key);
        self.storage.pool.tidy();
        self.provide_for_slow_tiers(identity.step, len);
        Ok(())
    }
}
