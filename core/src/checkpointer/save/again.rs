//! Compares a save with earlier ones: whether the weights have gone bad since, and what a second save of
//! the same step adds.
//!
//! # Invariants
//!
//! - A second save of a step with nothing new does nothing.
//! - New metrics and tags are kept. Changed weights are not, because a step is stored once and all ranks
//!   have it. That is reported as an error, but does not end the training.
//! - NaN and infinity are reported when they first appear, not at each save. The same holds for weights
//!   that no longer change.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering, mpsc},
    time::Duration,
};

use crate::{
    catalog::{attempt::Parent, commit::TierListing, notes},
    checkpointer::{
        Checkpointer, Inner, SaveRequest,
        snapshot::{CopyChecksums, Snapshot},
    },
    error::{Error, Result, advice::Remedy},
    format::{
        manifest::{Meta, ShardManifest},
        paths::CheckpointKey,
    },
    ids::{Rank, Step},
    persist::save::{Level, Save, WeightCheck},
    session::RunningAttempt,
    state::dtype::Dtype,
    state::{State, copy::floats::FloatClass},
    tier::{Tier, TierKind, fallback::read_error, read_manifest},
    util::notify::locked,
};

/// How long a save waits until its metrics are stored. If a tier is slower, they are
/// stored in the background.
const NOTE_WAIT: Duration = Duration::from_secs(5);

/// After how many saves in a row without a change a warning is reported. One or two are normal, because a
/// warm-up may begin with a learning rate of 0.
const WARN_AFTER_UNCHANGED: u32 = 3;

/// How many tensors with NaN or infinity a manifest names.
const NAMED_MAX: usize = 16;

impl Checkpointer {
    /// The [`Bring::version`](crate::checkpointer::device::Bring::version) of the save of `step`, if a second
    /// save would be compared with it.
    #[doc(hidden)]
    #[must_use]
    pub fn saved_version(&self, step: u64) -> Option<u64> {
        let newest = locked(&self.inner.saves).last_key_value()?.1.clone();
        let version = newest.remembered().version;
        version.filter(|_| newest.step() == step && !newest.is_void())
    }

    /// Whether `step` is the newest save, and this rank's shard has the checksums of `state`. Its plain
    /// values count only if it has no weights. False if that is unknown.
    ///
    /// If tensors are on a device, only the floats on the host are compared: the caller must also check
    /// [`saved_version`](Self::saved_version).
    ///
    /// # Safety
    /// As [`save`](Self::save).
    #[doc(hidden)]
    #[must_use]
    pub unsafe fn is_saved_as(&self, step: u64, state: State) -> bool {
        let is_same = || {
            let save = locked(&self.inner.saves).last_key_value()?.1.clone();
            if save.step() != step || !save.poll(Level::Ram, true, self.config().slot_wait).ok()? {
                return None;
            }
            let key = CheckpointKey::new(Step(step), &self.attempt()?.attempt);
            let saved = self.own_manifest(&key)?;
            let floats = [Dtype::F16, Dtype::BF16, Dtype::F32, Dtype::F64];
            let has_weights = state.tensors.iter().any(|it| floats.contains(&it.spec.dtype));
            if !has_weights {
                let mut tree = Vec::new();
                state.tree.write_json(&mut tree).ok()?;
                if serde_json::from_slice::<serde_json::Value>(&tree).ok()? != saved.tree {
                    return Some(false);
                }
            }
            let layout = self.layout(state.tensors.iter().map(|t| &t.spec)).ok()?;
            let snapshot = Snapshot::new(state, layout, self.config().threads).ok()?;
            if snapshot.is_on_host() {
                // SAFETY: the caller's promise.
                return Some(unsafe { snapshot.equals(&saved.payload) });
            }
            let before = save.remembered().floats.clone()?;
            // SAFETY: the caller's promise.
            Some(before.is_same(&unsafe { snapshot.inspect() }))
        };
        is_same() == Some(true)
    }

    fn own_manifest(&self, key: &CheckpointKey) -> Option<ShardManifest> {
        let rank = Rank(self.config().rank);
        let (saved, _) =
            self.tiers().iter().find_map(|it| read_manifest(&**it, key, rank, None).ok())?;
        Some(saved)
    }

    /// Handles a second save of a step: keeps what is new, or reports that it is not kept.
    ///
    /// # Errors
    /// The state cannot be stored, or no thread can be started.
    ///
    /// # Safety
    /// As [`save`](Self::save).
    pub(super) unsafe fn save_second_time(
        &self,
        save: &Save,
        request: SaveRequest,
        running: &dyn RunningAttempt,
    ) -> Result<()> {
        let news = notes::news(&save.remembered().meta, &request.meta);
        let newest = locked(&self.inner.saves).last_key_value().map_or(0, |(step, _)| *step);
        if news.is_none() && newest > save.step() {
            // The weights of older saves are not remembered, so they cannot be compared.
            if !self.inner.warned_older.swap(true, Ordering::Relaxed) {
                let text = format!(
                    "step {} was saved before step {newest} and cannot be saved again: steps must \
                     increase, so count them over all epochs",
                    save.step()
                );
                self.event_log().error("not_saved", Some(save.step()), text);
            }
            return Ok(());
        }
        let changed = if self.config().saves() {
            // SAFETY: the caller's promise.
            unsafe { self.changed_since(save, request) }?
        } else {
            None
        };
        if let Some(changed) = changed {
            if std::mem::replace(&mut save.remembered().reported_changed, true) {
                return Ok(());
            }
            let step = save.step();
            let text = format!(
                "step {step} is saved already, with other values of {changed}: a step is stored once, so \
                 neither the changed state nor its metrics and tags are kept. Save it as a later step, as in \
                 save({}, ...), and count steps over all epochs; or change it before the first save",
                step + 1
            );
            self.event_log().error("not_saved", Some(step), text);
            return Ok(());
        }
        let Some(mut news) = news else { return Ok(()) };
        news.saved_unix_ms = self.inner.context().clock.unix_ms();
        let key = CheckpointKey::new(Step(save.step()), &running.record().attempt);
        self.inner.note(save, key, news)
    }

    /// The name of a tensor that has changed since the first save of the step, if there is one.
    ///
    /// # Safety
    /// As [`save`](Self::save).
    unsafe fn changed_since(&self, save: &Save, request: SaveRequest) -> Result<Option<String>> {
        // The first copy may still be running. If it failed, that is reported elsewhere.
        if !save.poll(Level::Staged, false, self.config().slot_wait).unwrap_or(false) {
            return Ok(None);
        }
        let (floats, version) = {
            let remembered = save.remembered();
            (remembered.floats.clone(), remembered.version)
        };
        let Some(before) = floats else { return Ok(None) };
        let on_device = request.bring.as_ref().and_then(|bring| bring.version());
        let layout = self.layout(request.state.tensors.iter().map(|t| &t.spec))?;
        let snapshot = Snapshot::new(request.state, layout, self.config().threads)?;
        // SAFETY: the caller's promise.
        let now = unsafe { snapshot.inspect() };
        let others = version.zip(on_device).is_some_and(|(before, now)| before != now);
        let named = before.difference(&now).map(|name| name.to_string());
        Ok(named.or_else(|| others.then(|| "tensors on a device".into())))
    }
}

/// How often to check whether the checkpoint that was resumed from has reached disk.
const LOOK: Duration = Duration::from_millis(100);

impl Checkpointer {
    /// True if this start resumed from `step` and has saved nothing since: a job that had
    /// ended was started again.
    pub(super) fn is_there(&self, parent: &Parent, step: u64) -> bool {
        parent.step == step && locked(&self.inner.saves).is_empty()
    }

    /// Warns unless `state` has the tensors of `key`, which this start has resumed from.
    ///
    /// # Safety
    /// As [`save`](Self::save).
    pub(super) unsafe fn warn_if_changed(&self, key: &CheckpointKey, state: State) {
        let is_same = || {
            let saved = self.own_manifest(key)?;
            let layout = self.layout(state.tensors.iter().map(|t| &t.spec)).ok()?;
            let snapshot = Snapshot::new(state, layout, self.config().threads).ok()?;
            // SAFETY: the caller's promise.
            Some(unsafe { snapshot.equals(&saved.payload) })
        };
        if !self.config().saves() || is_same() == Some(true) {
            return;
        }
        let text = format!(
            "{} is saved already: this job resumed from it, so tierkeep saves nothing in its \
             place. Save a state that has changed since as a later step",
            key.step
        );
        self.event_log().warn("already_saved", Some(key.step.0), text);
    }

    /// Handles a save of the checkpoint that this start resumed from. Nothing is copied, and the returned
    /// [`Save`] shows where that checkpoint is. New metrics and tags are kept.
    ///
    /// # Errors
    /// No thread can be started.
    pub(super) fn save_resumed(&self, key: &CheckpointKey, meta: &Meta) -> Result<Save> {
        let save = Save::new(key.step.0);
        let why = || Error::Skipped {
            step: key.step,
            why: "the step was saved before the job restarted".into(),
        };
        save.reach(Level::Staged, false);
        save.reach(Level::Ram, false);
        save.fail(Level::Peer, &why());
        let has_disk =
            !self.config().is_bucket_only() && read_error(&self.config().home()).is_none();
        if self.is_sealed(TierKind::Object, key) {
            save.set_due(Level::Object);
            save.reach(Level::Object, false);
        }
        if !has_disk {
            save.lack_disk();
        } else {
            save.set_due(Level::Disk);
            if self.is_sealed(TierKind::Disk, key) {
                save.reach(Level::Disk, false);
            } else if !save.is_pending(Level::Object) {
                save.fail(Level::Disk, &why()); // The bucket has it, and nobody copies it back to disk.
            } else {
                self.follow_to_disk(save.clone(), key.clone())?;
            }
        }
        save.fail(Level::Object, &why());
        if let Some(mut news) = notes::news(&Meta::default(), meta) {
            news.saved_unix_ms = self.inner.context().clock.unix_ms();
            self.inner.note(&save, key.clone(), news)?;
        }
        Ok(save)
    }

    fn is_sealed(&self, kind: TierKind, key: &CheckpointKey) -> bool {
        let tiers = self.tiers();
        let mut of_kind = tiers.iter().filter(|tier| tier.kind() == kind);
        of_kind.any(|tier| TierListing::of(&**tier, key).is_ok_and(|listing| listing.sealed))
    }

    /// Waits until the owner of the rank has sealed the checkpoint on disk, and then reaches
    /// that level in `save`.
    fn follow_to_disk(&self, save: Save, key: CheckpointKey) -> Result<()> {
        let known = Arc::downgrade(&self.inner);
        let follow = move || {
            while let Some(inner) = known.upgrade().filter(|i| i.context().check_closed().is_ok()) {
                let ckpt = Checkpointer { inner };
                if ckpt.is_sealed(TierKind::Disk, &key) {
                    return save.reach(Level::Disk, false);
                }
                let clock = ckpt.inner.context().clock.clone();
                drop(ckpt);
                clock.pause(LOOK);
            }
            let why = "the Checkpointer was closed before the save finished".into();
            save.fail(Level::Disk, &Error::Skipped { step: key.step, why });
        };
        let thread = std::thread::Builder::new().name("tierkeep-follow".into()).spawn(follow);
        thread.map(drop).map_err(|source| Error::Io { what: "start a thread".into(), source })
    }
}

impl Inner {
    /// Checks what the copy found in the floats, and names the tensors that have gone bad.
    pub(super) fn judge(self: &Arc<Self>, save: &Save, taken: &mut CopyChecksums) {
        let older: Vec<Save> =
            locked(&self.saves).range(..save.step()).map(|s| s.1.clone()).collect();
        let mut floats = None;
        let before = older.iter().rev().find_map(|save| {
            let mut remembered = save.remembered();
            floats = remembered.floats.take(); // Only the newest save keeps them.
            remembered.judged.clone()
        });
        let is_unchanged = floats.is_some_and(|before| before.is_same(&taken.floats));
        let unchanged =
            before.as_ref().filter(|_| is_unchanged).map_or(0, |before| before.unchanged + 1);
        // Weights that are NaN stay so, and that has its own warning.
        if unchanged == WARN_AFTER_UNCHANGED && !before.as_ref().is_some_and(|before| before.is_bad)
        {
            self.warn_unchanged(save.step());
        }
        let worst = |wanted: FloatClass| {
            let found = taken.floats.non_finite().filter(move |(_, worst)| *worst == wanted);
            found.map(|(name, _)| name.clone()).collect::<HashSet<_>>()
        };
        let infinite = match &before {
            Some(before) => before.infinite.clone(),
            None => Arc::new(worst(FloatClass::Infinite)),
        };
        let mut bad: Vec<Arc<str>> = worst(FloatClass::Nan).into_iter().collect();
        bad.extend(worst(FloatClass::Infinite).difference(&infinite).cloned());
        bad.sort_unstable();
        let good = match (&before, bad.is_empty()) {
            (_, true) => Some(save.step()),
            (Some(before), false) => before.good,
            (None, false) => self.good_parent(),
        };
        if !bad.is_empty() && !before.is_some_and(|before| before.is_bad) {
            self.warn_non_finite(save.step(), &bad, good);
        }
        let mut remembered = save.remembered();
        remembered.judged =
            Some(WeightCheck { infinite, is_bad: !bad.is_empty(), good, unchanged });
        remembered.floats = Some(taken.floats.clone());
        taken.non_finite = bad.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    }

    /// The step that this start resumed from, if its weights have no NaN or infinity.
    fn good_parent(self: &Arc<Self>) -> Option<u64> {
        let parent = self.owner.running_attempt()?.record().parent?;
        let tiers = Checkpointer { inner: self.clone() }.tiers();
        let is_bad = |tier: &Arc<dyn Tier>| {
            TierListing::of(&**tier, &parent.key()).is_ok_and(|listing| listing.non_finite)
        };
        (!tiers.iter().any(is_bad)).then_some(parent.step)
    }

    fn warn_unchanged(&self, step: u64) {
        let text = format!(
            "step {step} and the {WARN_AFTER_UNCHANGED} saves before it have the same weights: check \
             that the state holds the model that trains. After creating a new model, create the \
             state again"
        );
        self.context().event_log.warn("unchanged", Some(step), text);
    }

    fn warn_non_finite(&self, step: u64, tensors: &[Arc<str>], good: Option<u64>) {
        let more = match tensors.len() {
            0 | 1 => String::new(),
            n => format!(" and {} more", n - 1),
        };
        let way_out = match good {
            Some(good) => format!(
                "tierkeep keeps step {good}, the newest without them; to go back to it, use {}",
                Remedy::go_back(good)
            ),
            None => {
                "every step since the job started has them; `tierkeep ls` marks the older steps \
                 that have them"
                    .into()
            }
        };
        let text = format!("step {step} has NaN or infinity in {}{more}: {way_out}", tensors[0]);
        self.context().event_log.warn("non_finite", Some(step), text);
    }

    /// Stores metrics and tags that came after the save. If a tier is slow, this
    /// continues in the background.
    fn note(self: &Arc<Self>, save: &Save, key: CheckpointKey, news: Meta) -> Result<()> {
        let noting = PendingMetrics::new(self.clone());
        let save = save.clone();
        let (done, wait) = mpsc::channel();
        let step = key.step.0;
        let work = move || {
            let inner = &noting.0;
            match inner.owner.note(&key, &news) {
                Ok(()) => notes::add(&mut save.remembered().meta, news),
                Err(e) => {
                    let text = format!(
                        "could not keep the metrics and tags that came after the save of {key}: {}",
                        e.chain()
                    );
                    inner.context().event_log.error("note_failed", Some(key.step.0), text);
                }
            }
            let _ = done.send(()); // The caller may have stopped waiting.
        };
        let thread = std::thread::Builder::new().name("tierkeep-note".into());
        thread.spawn(work).map_err(|source| Error::Io { what: "start a thread".into(), source })?;
        if wait.recv_timeout(NOTE_WAIT).is_err() {
            let text = format!(
                "step {step} has waited {} s for the disk or the bucket to store its metrics and tags: \
                 that continues in the background",
                NOTE_WAIT.as_secs()
            );
            self.context().event_log.warn("waiting", Some(step), text);
        }
        Ok(())
    }
}

/// Metrics that are being stored. Closing the handle waits for them.
struct PendingMetrics(Arc<Inner>);

impl PendingMetrics {
    fn new(inner: Arc<Inner>) -> Self {
        inner.publishing.fetch_add(1, Ordering::AcqRel);
        Self(inner)
    }
}

impl Drop for PendingMetrics {
    fn drop(&mut self) {
        self.0.publishing.fetch_sub(1, Ordering::AcqRel);
        self.0.context().notifier.notify();
    }
}
