//! Finds out whether the threads of a `Persister` have work left, for `checkpointer::idle`.

use super::Persister;

impl Persister {
    /// Describes a copy that has not ended, or a thread that has not confirmed that it is idle.
    ///
    /// `woken_at` is the version (`persist::turns`) at which an earlier call woke the threads. If anything
    /// has changed since, this wakes them again.
    pub(crate) fn unfinished_work(&self, woken_at: &mut Option<u64>) -> Option<String> {
        if let Some(copy) = self.unfinished_copy() {
            return Some(copy);
        }
        let context = &self.context;
        let current = || context.turns.version(context.notifier.seen());
        if *woken_at != Some(current()) {
            context.notifier.notify();
            *woken_at = Some(current());
        }
        for thread in self.threads() {
            if *woken_at != Some(context.turns.idle_at(thread)) {
                return Some(format!("the thread {} is busy", thread.name()));
            }
        }
        if *woken_at != Some(current()) {
            return Some("a background thread has just found more work".into());
        }
        None
    }

    fn unfinished_copy(&self) -> Option<String> {
        if let Some(trouble) = self.disk.trouble() {
            return Some(format!("the disk is failing: {trouble}"));
        }
        if let Some(step) = self.disk.may_be_retried().filter(|_| self.context.config.leads()) {
            return Some(format!("step {step} has failed on disk, and will be written again"));
        }
        if !self.is_busy() {
            return None;
        }
        for save in self.shards.lock().saves() {
            let missing = save.waiting_for();
            if save.is_open() && !missing.is_empty() {
                return Some(format!("step {} is waiting for {missing}", save.step()));
            }
        }
        if let Some(step) = self.carrying() {
            return Some(format!("step {step} is being written to disk"));
        }
        if self.is_sending() {
            return Some("an upload or a deletion in the bucket has not ended".into());
        }
        Some("a step has not reached all its tiers".into())
    }
}
