//! Compares a save with earlier ones: whether the weights have gone bad since, and how a second save of
//! the same step differs from the first.
//!
//! # Invariants
//!
//! - A second save of a step with nothing new does nothing.
//! - New metrics and tags are kept. Changed weights are an error, because an attempt stores a step once. A
//!   caller that wants to replace the step compares first, and begins a new attempt.
//! - NaN and infinity are reported when they first appear, not at each save. The same holds for weights
//!   that no longer change.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering, mpsc},
    time::Duration,
};

use serde_json::Value as Json;

use crate::{
    catalog::{commit::TierListing, notes},
    checkpointer::{
        Checkpointer, Inner, SaveRequest,
        snapshot::{CopyChecksums, Snapshot},
    },
    error::{Error, Result},
    format::{
        manifest::{Meta, ShardManifest},
        paths::CheckpointKey,
    },
    ids::{Rank, Step},
    persist::save::{Level, Save, WeightCheck},
    session::RunningAttempt,
    state::copy::floats::FloatClass,
    tier::{Tier, TierKind, fallback::read_error, read_manifest},
    util::notify::locked,
    util::{events::Event, thread},
};

/// How long a save waits until its metrics are stored. If a tier is slower, they are
/// stored in the background.
const NOTE_WAIT: Duration = Duration::from_secs(5);

/// After how many saves in a row without a change a warning is reported. One or two are normal, because a
/// warm-up may begin with a learning rate of 0.
const WARN_AFTER_UNCHANGED: u32 = 3;

/// How many tensors with NaN or infinity a manifest names.
const NAMED_MAX: usize = 16;

/// The type name of what the Python package records beside a state. That differs from start to start.
const RECORD: &str = "tierkeep._merge:Gap";

/// How a state differs from the checkpoint of its step, on this rank.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The name of a tensor of floats that has changed.
    pub weights: Option<String>,
    /// Something else has changed. If an earlier start saved the step, this includes the weights, and any
    /// state on a device counts as changed.
    pub others: bool,
}

impl Checkpointer {
    /// The checkpoint of `step` if it is the newest one, with its save unless an earlier start made it.
    fn newest_at(&self, step: u64) -> Option<(CheckpointKey, Option<Save>)> {
        let record = self.attempt()?;
        let newest = locked(&self.inner.saves).values().rfind(|it| !it.is_void()).cloned();
        match newest {
            Some(save) => (save.step() == step)
                .then(|| (CheckpointKey::new(Step(step), &record.attempt), Some(save))),
            None => record.parent.filter(|it| it.step == step).map(|it| (it.key(), None)),
        }
    }

    /// Whether `step` is the newest one that this start has saved or resumed from.
    #[must_use]
    pub fn is_newest_saved(&self, step: u64) -> bool {
        self.newest_at(step).is_some()
    }

    /// Compares the state of `request` with the newest checkpoint, if that has its step. With
    /// `only_weights`, compares no more than that, unless an earlier start saved the step.
    ///
    /// # Errors
    /// The state cannot be stored.
    ///
    /// # Safety
    /// As [`save`](Self::save).
    pub unsafe fn compare(&self, request: SaveRequest, only_weights: bool) -> Result<Change> {
        let found = self.newest_at(request.step).filter(|_| self.config().saves());
        let Some((key, save)) = found else { return Ok(Change::default()) };
        let on_device = request.bring.as_ref().is_some_and(|bring| bring.has_changed());
        let mut tree = Vec::new();
        let has_tree =
            (!only_weights || save.is_none()) && request.state.tree.write_json(&mut tree).is_ok();
        let layout = self.layout(request.state.tensors.iter().map(|t| &t.spec))?;
        let snapshot = Snapshot::new(request.state, layout, self.config().threads)?;
        if let Some(save) = &save {
            // The first copy may still be running. If it failed, that is reported elsewhere.
            let level = if only_weights { Level::Staged } else { Level::Ram };
            if !save.poll(level, !only_weights, self.config().slot_wait).unwrap_or(false) {
                return Ok(Change::default());
            }
            // SAFETY: the caller's promise.
            let weights = unsafe { changed_weights(save, &snapshot, on_device) };
            if weights.is_some() || only_weights {
                return Ok(Change { weights, others: false });
            }
        }
        let is_same = |saved: ShardManifest| {
            let tree = serde_json::from_slice(&tree).ok().filter(|_| has_tree);
            let is_compared = save.is_some() && !snapshot.is_on_host();
            tree.map(without_record) == Some(without_record(saved.tree))
                // SAFETY: the caller's promise.
                && (is_compared || unsafe { snapshot.equals(&saved.payload) })
        };
        Ok(Change { weights: None, others: !self.own_manifest(&key).is_some_and(is_same) })
    }

    /// Adds metrics and tags to the newest checkpoint if that has `step`, and returns its [`Save`].
    ///
    /// # Errors
    /// The handle is closed, or no thread can be started.
    pub fn add_to_saved(&self, step: u64, meta: &Meta) -> Result<Option<Save>> {
        self.check_open()?;
        self.inner.promote(Some(step));
        match self.newest_at(step) {
            Some((key, Some(save))) => self.add_news(&save, key, meta).map(|()| Some(save)),
            Some((key, None)) => self.save_resumed(&key, meta).map(Some),
            None => Ok(None),
        }
    }

    fn add_news(&self, save: &Save, key: CheckpointKey, meta: &Meta) -> Result<()> {
        let Some(mut news) = notes::news(&save.remembered().meta, meta) else { return Ok(()) };
        news.saved_unix_ms = self.inner.context().clock.unix_ms();
        self.inner.note(save, key, news)
    }

    fn own_manifest(&self, key: &CheckpointKey) -> Option<ShardManifest> {
        let rank = Rank(self.config().rank);
        let (saved, _) =
            self.tiers().iter().find_map(|it| read_manifest(&**it, key, rank, None).ok())?;
        Some(saved)
    }

    /// Handles a second save of a step that this start has saved: keeps its new metrics and tags.
    ///
    /// # Errors
    /// The weights have changed, the state cannot be stored, or no thread can be started.
    ///
    /// # Safety
    /// As [`save`](Self::save).
    pub(super) unsafe fn save_second_time(
        &self,
        save: &Save,
        request: SaveRequest,
        running: &dyn RunningAttempt,
    ) -> Result<()> {
        let step = save.step();
        let meta = request.meta.clone();
        // The weights of older saves are not remembered, so they cannot be compared.
        if !self.is_newest_saved(step) && meta.metrics.is_empty() && meta.tags.is_empty() {
            return Err(Error::invalid(format!(
                "step {step} is saved already, and only the newest step can be saved again: steps \
                 must increase, so count them over all epochs"
            )));
        }
        // SAFETY: the caller's promise.
        if let Some(name) = unsafe { self.compare(request, true) }?.weights {
            return Err(Error::invalid(format!(
                "step {step} is saved already, with other values of {name}: save the new state as a \
                 later step"
            )));
        }
        self.add_news(save, CheckpointKey::new(Step(step), &running.record().attempt), &meta)
    }
}

/// The name of a tensor of floats that has changed since `save`. `on_device`: whether one of the
/// snapshot's tensors on devices has.
///
/// # Safety
/// As [`Checkpointer::save`].
unsafe fn changed_weights(save: &Save, snapshot: &Snapshot, on_device: bool) -> Option<String> {
    let floats = save.remembered().floats.clone()?;
    // SAFETY: the caller's promise.
    let named = floats.difference(&unsafe { snapshot.inspect() }).map(|name| name.to_string());
    named.or_else(|| on_device.then(|| "tensors on a device".into()))
}

/// A stored tree without the record, which is one of the root's children.
fn without_record(mut tree: Json) -> Json {
    let is_record = |value: &Json| value["namedtuple"][0] == RECORD;
    let children = match &mut tree {
        Json::Object(kind) => kind.values_mut().next(),
        list => Some(list),
    };
    if let Some(Json::Array(children)) = children {
        children.retain(|child| !is_record(child) && !is_record(&child[1]));
    }
    tree
}

/// How often to check whether the checkpoint that was resumed from has reached disk.
const LOOK: Duration = Duration::from_millis(100);

impl Checkpointer {
    /// Handles a save of the step that this start has resumed from, if it has saved nothing since.
    ///
    /// # Errors
    /// The state has changed, or no thread can be started.
    ///
    /// # Safety
    /// As [`save`](Self::save).
    pub(super) unsafe fn save_resumed_again(
        &self,
        key: &CheckpointKey,
        request: SaveRequest,
    ) -> Result<Save> {
        let meta = request.meta.clone();
        // SAFETY: the caller's promise.
        if unsafe { self.compare(request, false) }?.others {
            return Err(Error::invalid(format!(
                "{} is saved already, with another state: save the new state as a later step",
                key.step
            )));
        }
        self.save_resumed(key, &meta)
    }

    /// A [`Save`] that shows where the checkpoint is that this start resumed from. Adds new metrics and tags.
    ///
    /// # Errors
    /// No thread can be started.
    fn save_resumed(&self, key: &CheckpointKey, meta: &Meta) -> Result<Save> {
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
        thread::spawn("tierkeep-follow", follow).map(drop)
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
        // Weights do not change while gradients accumulate.
        let is_unchanged = floats.is_some_and(|before| before.is_same(&taken.floats))
            && !taken.floats.has_gradients();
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
                "tierkeep keeps step {good}, the newest without them; to go back to it, use"
            ),
            None => {
                "every step since the job started has them; `tierkeep ls` marks the older steps \
                 that have them"
                    .into()
            }
        };
        let text = format!("step {step} has NaN or infinity in {}{more}: {way_out}", tensors[0]);
        let warning = Event::warning("non_finite", Some(step), text);
        self.context().event_log.report(Event { go_back: good, ..warning });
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
        thread::spawn("tierkeep-note", work)?;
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
