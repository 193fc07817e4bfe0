//! Takes one save: gets a slot, copies the state into it, and publishes it in the ram tier.

mod again;

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
};

use super::{Checkpointer, Inner, SAVES_KEPT, SaveRequest};
use crate::{
    checkpointer::{
        device::CopiesInFlight,
        snapshot::{CopyChecksums, Snapshot},
    },
    error::{Error, ErrorKind, Hint, Result},
    format::manifest::{Identity, Meta},
    persist::save::{Level, Save},
    session::{FilledSlot, RunningAttempt, SlotLease},
    util::{
        events::{add, add_time},
        notify::locked,
    },
};

impl Checkpointer {
    /// Saves a state, and returns when the caller may go on: after the copy is published in RAM or, with
    /// `overlap`, after everything except the `late` tensors is copied. A rank that does not save returns
    /// at once, with a [`Save`] that follows the checkpoint of the saving ranks.
    ///
    /// If the copy fails, that is reported, counted and kept in the returned [`Save`]. Only mistakes of the
    /// caller, and a start of the job that has ended, are errors here.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`], [`ErrorKind::Fenced`].
    ///
    /// # Safety
    /// The memory that the state points to is readable until the save is staged, and nobody writes
    /// to it meanwhile.
    pub unsafe fn save(&self, request: SaveRequest) -> Result<Save> {
        self.check_open()?;
        let running = self.running_attempt()?;
        let since = locked(&self.inner.blocked_since).take();
        let since = since.unwrap_or_else(|| self.inner.context().clock.monotonic());
        let step = request.step;
        self.inner.promote(Some(step));
        // SAFETY: the caller's promise.
        let save = unsafe { self.save_in(&*running, request) }?;
        self.inner.auto_was_saved(&save, since);
        self.inner.note_stall(Some(step), since);
        Ok(save)
    }

    /// # Safety
    /// As [`save`](Self::save).
    unsafe fn save_in(&self, running: &dyn RunningAttempt, request: SaveRequest) -> Result<Save> {
        let record = running.record();
        if let Some(parent) = record.parent.filter(|parent| parent.step == request.step)
            && self.is_newest_saved(request.step)
        {
            // SAFETY: the caller's promise.
            return unsafe { self.save_resumed_again(&parent.key(), request) };
        }
        let (save, was_skipped) = self.earlier(request.step)?;
        if let Some(save) = save {
            // SAFETY: the caller's promise.
            unsafe { self.save_second_time(&save, request, running) }?;
            return Ok(save);
        }
        // With metrics or tags, or after the step was skipped once, the user wants this very step.
        // Then wait for a slot. During an outage, only the metric of `keep_best` is worth that.
        let config = self.config();
        let meta = &request.meta;
        let ranking = record.retention.as_ref().and_then(|run| run.ranking());
        let counts = |name| !config.never_skips || ranking.map(|it| &it.metric) == Some(name);
        let has_metadata = meta.metrics.keys().any(counts) || !meta.tags.is_empty();
        let skip_if_busy = request.skip_if_busy && !has_metadata && !was_skipped;
        let request = SaveRequest { skip_if_busy, ..request };
        if record.parent.is_some_and(|p| request.step <= p.step) {
            return Err(Error::invalid(format!(
                "step {} is not newer than step {}, which this job resumed from: begin the loop \
                 after that step, and count steps over all epochs",
                request.step,
                record.parent.map_or(0, |p| p.step)
            )));
        }
        let save = Save::new(request.step);
        running.mark_due(&save);
        save.remembered().meta = request.meta.clone();
        locked(&self.inner.saves).insert(request.step, save.clone());
        locked(&self.inner.kept).add(&save, record, self.config());
        if !self.config().saves() {
            running.follow(&save);
            return Ok(save);
        }
        // Steps increase, so no earlier step can be saved again after this one.
        self.inner.give_up_failed(request.step);
        // SAFETY: the caller's promise.
        match unsafe { self.take(&save, request, running) } {
            Ok(()) => Ok(save),
            // The wait for a slot was interrupted. The caller knows that, and may save the step later.
            Err(e @ Error::Skipped { .. }) => {
                save.fail(Level::Staged, &e);
                locked(&self.inner.saves).remove(&save.step());
                locked(&self.inner.kept).remove(save.step());
                Ok(save)
            }
            Err(e) => {
                self.inner.failed(&save, &e);
                match e.kind() {
                    ErrorKind::Fenced | ErrorKind::Invalid
                        if !matches!(e, Error::Budget { .. }) =>
                    {
                        Err(e)
                    }
                    _ => Ok(save),
                }
            }
        }
    }

    /// The save of `step`, if this start has one, and whether an earlier call skipped the step. If a newer
    /// step was saved, an earlier one without a save is an error.
    fn earlier(&self, step: u64) -> Result<(Option<Save>, bool)> {
        let mut saves = locked(&self.inner.saves);
        let mut was_skipped = false;
        if let Some(save) = saves.get(&step) {
            if !save.is_void() {
                return Ok((Some(save.clone()), false));
            }
            was_skipped = save.progress().skipped.is_some();
            saves.remove(&step);
        }
        if let Some((newest, _)) = saves.last_key_value().filter(|(s, _)| **s > step) {
            return Err(Error::invalid(format!(
                "step {step} is older than step {newest}, which this job has saved: steps must \
                 increase, so count them over all epochs"
            ))
            .with_hint(Hint::Rollback));
        }
        while saves.len() >= SAVES_KEPT {
            saves.pop_first();
        }
        Ok((None, was_skipped))
    }

    /// # Safety
    /// As [`save`](Self::save).
    unsafe fn take(
        &self,
        save: &Save,
        request: SaveRequest,
        running: &dyn RunningAttempt,
    ) -> Result<()> {
        let inner = &self.inner;
        let context = inner.context();
        let SaveRequest {
            step,
            state,
            mut meta,
            overlap,
            bring,
            skip_if_busy,
            keep_alive,
            interrupted,
        } = request;
        let layout = self.layout(state.tensors.iter().map(|t| &t.spec))?;
        if !layout.unused.is_empty() && !inner.warned_unused.swap(true, Ordering::Relaxed) {
            let patterns = layout.unused.join(", ");
            let text = format!("replicated: no tensor matches {patterns}, so tierkeep ignores it");
            context.event_log.warn("replicated_unused", Some(step), text);
        }
        let snapshot = Snapshot::new(state, layout, context.config.threads)?;
        save.set_bytes(snapshot.len());
        let lease = running.lease(save, snapshot.len(), skip_if_busy, interrupted.as_deref())?;
        let Some(lease) = lease else { return Ok(()) };
        let record = running.record();
        let identity = Identity {
            run_id: record.run_id,
            attempt: record.attempt,
            writer: context.nonce,
            step,
            rank: context.config.rank,
            savers: context.config.savers.clone(),
        };
        meta.saved_unix_ms = context.clock.unix_ms();
        if bring.is_none() && !snapshot.on_device().is_empty() {
            return Err(Error::Bug(
                "the state has a tensor on a device, but no function to copy it".into(),
            ));
        }
        let begun = context.clock.monotonic();
        let len = usize::try_from(snapshot.len()).unwrap_or(usize::MAX);
        let flight = CopiesInFlight::begin(bring, lease.map(), len, snapshot.on_device())?;
        let mut job = Job { flight, snapshot, lease, identity, meta, save: save.clone() };
        let overlap = overlap && !job.snapshot.is_all_now();
        let done = if overlap {
            // SAFETY: the caller's promise.
            unsafe { job.snapshot.begin(job.lease.map()) };
            inner.copy_behind(job, keep_alive)
        } else {
            // SAFETY: the caller's promise.
            match unsafe { job.snapshot.take(job.lease.map(), &mut job.flight) } {
                Ok(mut taken) => {
                    inner.judge(&job.save, &mut taken);
                    save.reach(Level::Staged, false);
                    inner.publish(job, taken)
                }
                Err(e) => {
                    // The slot is free only after the last copy from the device has ended. The caller
                    // gets the error now.
                    let _ = inner.copier(Box::new(move || drop(job)));
                    Err(e)
                }
            }
        };
        let took = context.clock.monotonic().saturating_sub(begun);
        add_time(&context.event_log.counters.stall_ns, took);
        done
    }
}

/// A save that continues in the background. It counts as copying first, and as publishing until it has
/// ended, whatever happens.
struct BackgroundCopy {
    inner: Arc<Inner>,
    save: Save,
    /// The copy reads host memory.
    host: bool,
    copying: AtomicBool,
    /// The shard was published, or the failure was reported.
    done: AtomicBool,
}

impl BackgroundCopy {
    fn new(inner: Arc<Inner>, save: Save, host: bool) -> Self {
        inner.copying.fetch_add(1, Ordering::AcqRel);
        inner.copying_host.fetch_add(usize::from(host), Ordering::AcqRel);
        inner.publishing.fetch_add(1, Ordering::AcqRel);
        Self { inner, save, host, copying: AtomicBool::new(true), done: AtomicBool::new(false) }
    }

    fn copied(&self) {
        if self.copying.swap(false, Ordering::AcqRel) {
            self.inner.copying.fetch_sub(1, Ordering::AcqRel);
            self.inner.copying_host.fetch_sub(usize::from(self.host), Ordering::AcqRel);
            self.inner.context().notifier.notify();
        }
    }
}

impl Drop for BackgroundCopy {
    fn drop(&mut self) {
        if !self.done.load(Ordering::Acquire) {
            let error = Error::Bug(format!("the copy of step {} ended early", self.save.step()));
            self.inner.failed(&self.save, &error);
        }
        self.copied();
        self.inner.publishing.fetch_sub(1, Ordering::AcqRel);
        self.inner.context().notifier.notify();
    }
}

/// A task for the copying thread.
pub(super) type Work = Box<dyn FnOnce() + Send>;

struct Job {
    /// The first field, so that it is dropped before the slot is free for another save.
    flight: CopiesInFlight,
    snapshot: Snapshot,
    lease: Box<dyn SlotLease>,
    identity: Identity,
    meta: Meta,
    save: Save,
}

impl Inner {
    fn publish(&self, job: Job, taken: CopyChecksums) -> Result<()> {
        let Job { snapshot, lease, identity, meta, save, .. } = job;
        let described = snapshot.manifest(&identity, &meta, taken)?;
        let len = snapshot.len();
        lease.publish(FilledSlot { identity, len, described, save })
    }

    fn copy_behind(
        self: &Arc<Self>,
        mut job: Job,
        keep_alive: Box<dyn Any + Send + Sync>,
    ) -> Result<()> {
        let save = job.save.clone();
        let behind =
            BackgroundCopy::new(self.clone(), save.clone(), job.snapshot.reads_host_late());
        let work = move || {
            // SAFETY: `keep_alive` keeps the memory valid, and the owners of `late` tensors do not write
            // before the save is staged, as the caller of `save` has promised.
            let taken = unsafe { job.snapshot.finish(job.lease.map(), &mut job.flight) };
            drop(keep_alive);
            let save = job.save.clone();
            let published = taken.and_then(|mut taken| {
                behind.inner.judge(&save, &mut taken);
                save.reach(Level::Staged, false);
                behind.copied();
                behind.inner.publish(job, taken)
            });
            if let Err(e) = published {
                behind.inner.failed(&save, &e);
            }
            behind.done.store(true, Ordering::Release);
        };
        self.copier(Box::new(work)).map_err(|source| Error::Io {
            what: format!("start the thread that copies step {}", save.step()),
            source,
        })
    }

    /// Gives a task to the copying thread, which is started at the first call. Waking a thread delays the
    /// training by a tenth of what starting one costs.
    fn copier(&self, mut work: Work) -> std::io::Result<()> {
        let mut copier = locked(&self.copier);
        if let Some(sender) = copier.as_ref() {
            match sender.send(work) {
                Ok(()) => return Ok(()),
                Err(back) => work = back.0, // The thread has ended, so start a new one.
            }
        }
        let (sender, receiver) = mpsc::channel::<Work>();
        let run = move || {
            for work in receiver {
                // A panic ends only this save (`BackgroundCopy` notifies its waiters),
                // and not the next ones.
                let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            }
        };
        std::thread::Builder::new().name("tierkeep-copy".into()).spawn(run)?;
        sender.send(work).map_err(|_| std::io::Error::other("the thread ended at once"))?;
        *copier = Some(sender);
        Ok(())
    }

    fn failed(&self, save: &Save, error: &Error) {
        // Report the failure before the waiters are woken, because they may read the events at once.
        add(&self.context().event_log.counters.saves_failed, 1);
        let text = format!("step {} was not saved: {}", save.step(), error.chain());
        self.context().event_log.error("save_failed", Some(save.step()), text);
        save.fail(Level::Staged, error);
    }
}
