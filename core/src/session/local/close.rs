//! How a [`LocalSession`] ends: closed, taken over, dropped, or left behind in a forked child.
//!
//! # Invariants
//!
//! - After `shut`, no thread of the session runs, except one that a hanging disk blocks.
//! - Memory is freed only if the newest checkpoint is durable elsewhere.
//! - A session that hands over fails no save, because the next session continues the same attempt.
//! - A session that has ended holds no lock, even if its handle still exists, so another process can
//!   take the rank. If a hanging disk blocks one of its threads, the session keeps its lock, because
//!   that thread may still write.

use std::{sync::atomic::Ordering, time::Duration};

use super::{
    LocalSession, TAKEN_OVER,
    run::{Running, Worker},
};
use crate::{
    catalog::survey::{has_lost_payload, has_manifest},
    error::{Error, Result},
    format::paths::{ATTEMPTS, CheckpointKey},
    ids::{AttemptRef, Rank},
    persist::Persister,
    session::{CloseMode, context::RankStorage, wait_for_late_ranks},
    tier::disk::DiskTier,
    util::{
        clock::Deadline,
        lock::{Ownership, live_lock, start_lock_path},
        notify::locked,
    },
};

/// How long `shut` waits for the session's threads.
const STOP_WAIT: Duration = Duration::from_secs(1);
/// The same at the clean end of a trainer without an agent: retention may still be deleting large files, and
/// nobody waits for the rank.
const DONE_WAIT: Duration = Duration::from_secs(15);

impl Running {
    /// Stops the threads. Each stops after its current block. If a disk hangs in a system call, the
    /// thread is left behind after `wait`, and this fails.
    pub(super) fn stop(
        self,
        storage: &RankStorage,
        fenced: Option<&Error>,
        wait: Duration,
    ) -> Result<()> {
        self.persister.stop(fenced);
        self.join(storage, wait)
    }

    fn join(self, storage: &RankStorage, wait: Duration) -> Result<()> {
        self.recorder.iter().for_each(|recorder| recorder.stop());
        let deadline = Deadline::after(&*storage.clock, wait);
        loop {
            let seen = storage.notifier.seen();
            let over = |t: &Worker| t.over.load(Ordering::Acquire) || t.thread.is_finished();
            if self.threads.iter().all(over) {
                break;
            }
            let Some(left) = deadline.left(&*storage.clock) else {
                let what = "the threads that copy shards to end";
                return Err(deadline.passed(what, "the disk or another node does not answer"));
            };
            storage.notifier.wait(seen, left.min(Duration::from_millis(50)));
        }
        for behind in self.threads {
            if behind.thread.join().is_err() {
                return Err(Error::Bug(
                    "a thread that copies checkpoints in the background panicked".into(),
                ));
            }
        }
        Ok(())
    }
}

impl LocalSession {
    /// True if this start of the job has saved nothing, because the job was finished before.
    fn has_saved_nothing(&self) -> bool {
        let Some((record, persister)) = self.running() else { return false };
        let is_own = |newest: &CheckpointKey| newest.attempt.is(&record.attempt);
        let has_saved = persister.newest().as_ref().is_some_and(is_own);
        !has_saved && !persister.is_busy() && !persister.is_fenced()
    }

    /// Whether the disk still has what it had of `key`, the newest checkpoint. Logs an error if not, unless
    /// the whole run was deleted.
    fn check_disk_copy(
        &self,
        persister: &Persister,
        attempt: &AttemptRef,
        key: &CheckpointKey,
    ) -> bool {
        let config = &self.storage.config;
        let disk = &*self.storage.disk;
        let step = Some(key.step.0);
        let is_only_on_disk = config.saves()
            && key.attempt.is(attempt)
            && persister.sealed() == step
            && persister.trouble().is_none()
            && persister.in_bucket() != step;
        let is_gone = has_lost_payload(disk, key)
            || (is_only_on_disk
                && has_manifest(disk, key, Rank(config.rank)).is_ok_and(|is_there| !is_there)
                && disk.list(ATTEMPTS).is_ok_and(|records| !records.is_empty()));
        if is_gone {
            let text = format!(
                "files of {} are no longer in {}, so its copy in memory is kept. Copy it before this \
                 node restarts: `tierkeep restore {} --to FOLDER`",
                key.step,
                config.home().display(),
                config.destination.display()
            );
            self.storage.event_log.error("disk_copy_gone", step, text);
        }
        !is_gone
    }

    /// Deletes the files that the disk keeps for the next save. That includes those of other ranks, because
    /// the leader may retire their files after they have closed.
    pub(crate) fn drop_retired(&self) {
        let storage = &self.storage;
        if storage.config.saves()
            && !storage.disk.is_shared()
            && let Err(e) = DiskTier::reader(&storage.config.home()).drop_retired_in_background()
        {
            tracing::warn!("could not delete the files that were kept for reuse: {}", e.chain());
        }
    }

    /// Ends the session and its threads.
    pub(crate) fn shut(&self, ending: CloseMode) {
        if ending == CloseMode::Done && !self.storage.is_hosted && self.has_saved_nothing() {
            let record = self.running().map(|(record, _)| record);
            wait_for_late_ranks(&self.storage, record.as_deref(), &*self.storage.disk, |_| false);
        }
        if self.storage.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        self.storage.is_awaited.store(true, Ordering::Release);
        self.storage.pool.close();
        self.stop_watching_memory();
        if let Some(slot) = locked(&self.storage.fetched_into).take()
            && let Err(e) = crate::tier::memory::overflow::remove(&slot)
        {
            self.storage.event_log.error("stop_failed", None, e.chain());
        }
        let preparing = locked(&self.preparing).take();
        if preparing.is_some_and(|thread| thread.join().is_err()) {
            self.storage.event_log.error(
                "stop_failed",
                None,
                "the thread that reserves shared memory panicked",
            );
        }
        let running = locked(&self.running).take();
        let mut is_over = true;
        if let Some(running) = running {
            let persister = running.persister.clone();
            let current = self.storage.ownership.is_current();
            // If a newer handle has taken the rank, it also copies the shards in RAM. Saves of this one
            // then fail.
            let fenced = (!current).then(|| Error::Fenced { why: TAKEN_OVER.into() });
            let fenced = self.storage.ownership.check().err().or(fenced);
            match ending {
                CloseMode::HandOver => persister.hand_over(),
                CloseMode::Done | CloseMode::Failed | CloseMode::Now => {
                    persister.stop(fenced.as_ref());
                }
            }
            // A rank that no longer saves does not know whether another one has copied its shard yet.
            let stays = running.parent_stays_in_ram || !self.storage.config.saves();
            let parent = running.record.parent.filter(|_| stays).map(|parent| parent.key());
            let attempt = running.record.attempt;
            let has_time = ending == CloseMode::Done && !self.storage.is_hosted;
            let stopped = running.join(&self.storage, if has_time { DONE_WAIT } else { STOP_WAIT });
            if let Err(e) = &stopped {
                self.storage.event_log.error("stop_failed", None, e.chain());
                is_over = false;
            }
            let mut replaced = self.storage.pool.holds();
            replaced.retain(|key| persister.is_being_replaced(key));
            let is_safe = persister.is_durable() && !persister.is_only_on_other_disk();
            let durable = persister.newest().filter(|_| is_safe);
            // Its older shards are those of kept steps.
            let is_only_copy = |key: &CheckpointKey| {
                let is_kept =
                    |it: &CheckpointKey| !self.storage.config.saves() && key.step < it.step;
                (parent.as_ref() == Some(key) && persister.newest() == parent)
                    || parent.as_ref().is_some_and(is_kept)
                    || replaced.contains(key)
            };
            let is_finished =
                matches!(ending, CloseMode::Done | CloseMode::Failed) && current && stopped.is_ok();
            if is_finished && !persister.is_fenced() {
                self.drop_retired();
            }
            if is_finished
                && durable.is_some_and(|key| self.check_disk_copy(&persister, &attempt, &key))
            {
                if let Err(e) =
                    self.storage.pool.give_back_if(|held| !held.is_some_and(is_only_copy))
                {
                    let text = format!("could not free the memory: {}", e.chain());
                    self.storage.event_log.warn("give_back_failed", None, text);
                }
                self.sweep_overflow(&persister);
            }
            if is_finished
                && ending == CloseMode::Done
                && let Some(overflow) = self.storage.pool.budget().overflow()
            {
                overflow.forget_shortages();
            }
        }
        // After Ctrl-C, a resume decision may still be running on its thread, and may still record an
        // attempt. Then keep the locks.
        if is_over && self.resume_decisions.try_lock().is_ok() {
            if self.storage.is_hosted && self.storage.ownership.is_current() {
                // The lock that replaces a broken disk's would mark the slots as those of a trainer without
                // an agent, and the agent would never free them.
                let config = &self.storage.config;
                let _ =
                    crate::util::files::remove(&live_lock(&config.ram_dir(), Rank(config.rank)));
            }
            self.live.iter().for_each(Ownership::release);
            if self.storage.config.world > 1 && !self.storage.is_hosted {
                self.storage.ownership.sign_off();
            }
            self.storage.ownership.release();
            if self.storage.config.is_lone() {
                self.end_start(); // No other rank needs the lock.
            }
        }
        locked(&self.bucket_lease).take();
        self.storage.event_log.close();
    }

    /// Releases the lock of this start of the job, so that no rank follows its attempt record any more.
    pub(crate) fn end_start(&self) {
        self.leading().has_ended.store(true, Ordering::Release);
        self.has_ended.store(true, Ordering::Release);
        let start_lock = locked(&self.start_lock).take();
        locked(&self.run_lease).take();
        locked(&self.bucket_lease).take();
        if start_lock.is_some_and(|lock| lock.is_current())
            && self.storage.ownership.check().is_ok()
        {
            // The lock file is useless now. If it stayed, the next start would have to remove it.
            let path = start_lock_path(&self.storage.config.home(), &self.storage.start);
            let _ = crate::util::files::remove(&path);
        }
    }
}

impl Drop for LocalSession {
    fn drop(&mut self) {
        if self.storage.is_ours() {
            self.shut(CloseMode::Now);
            self.end_start();
            return;
        }
        // A forked child has neither the threads nor the locks, and its slots are not mapped
        // (MADV_DONTFORK). So do not join, release or unmap anything here.
        std::mem::forget(self.storage.pool.clone());
        if let Ok(mut running) = self.running.try_lock() {
            std::mem::forget(running.take());
        }
        if let Ok(mut preparing) = self.preparing.try_lock() {
            std::mem::forget(preparing.take());
        }
    }
}
