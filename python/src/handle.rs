//! `Handle`: the core's `Checkpointer` for Python. The public class `tierkeep.Checkpointer` is a wrapper
//! around it.
//!
//! # Invariants
//!
//! - A forked child calls nothing of the core, not even its destructor, because another thread may have
//!   held any lock at the moment of the fork.
//! - The save holds references to the tensors until it has copied them.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    mem::ManuallyDrop,
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pyo3::{
    intern,
    prelude::*,
    types::{PyDict, PyList},
};
use tierkeep::{
    Fallback, Named, Target,
    agent::client::reader::Access,
    checkpointer::{Checkpointer, SaveRequest, device::DeviceCopier, idle::IdleCheck},
    config::nearest_saver,
    each_counter,
    format::manifest::Meta,
    restore::reader::Reader as CoreReader,
    state::{State, Tensor},
    util::{
        clock::{Clock, SystemClock},
        events::{Counters, Event, Severity},
    },
};

use crate::{
    device::{DeviceTensors, InterruptSlot, Pins},
    errors::{Raise, invalid},
    events::Events,
    found::Found,
    guard::Owned,
    log,
    reader::Reader,
    save::{Save, check_pid},
    settings::{configured, in_force},
    tree::{Cache, Job, WalkOptions, Walked, walk},
    wait,
};

/// The longest wait for a copy in the background. A copy that takes longer will not end.
const FENCE: Duration = Duration::from_secs(600);

/// The time between two checks whether the handle is idle.
const IDLE_POLL: Duration = Duration::from_millis(2);

/// One rank's handle on a run.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct Handle {
    core: ManuallyDrop<Checkpointer>,
    /// Resolved once, because that asks the run's file system.
    ram_dir: PathBuf,
    cache: Mutex<Cache>,
    allow_pickle: HashSet<String>,
    /// `tierkeep._state.device._cuda.Stager`.
    devices: Py<PyAny>,
    /// Set once a save has met a tensor on a device. From then on slots are registered with CUDA.
    pins: OnceLock<()>,
    /// True after a call of `close`, which has its own timeout.
    closing: AtomicBool,
    pid: u32,
}

/// Why a state is walked.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Measure,
    Save,
    /// Brings JAX arrays to the host, where the core compares them with the first save of the step.
    Compare,
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.pid != std::process::id() {
            return;
        }
        let closing = self.closing.load(Ordering::Relaxed);
        // SAFETY: nothing uses `self.core` after this.
        let core = unsafe { ManuallyDrop::take(&mut self.core) };
        // Dropping the core waits for its threads, so release the GIL.
        let mut core = Some(core);
        let _ = Python::try_attach(|py| {
            let core = core.take();
            // First wait for the copy in the background, because the guard that makes the optimizer wait
            // disappears with this handle.
            py.detach(|| {
                if !closing {
                    let _ = core.as_ref().map(|core| core.fence(FENCE));
                }
                drop(core);
            });
        });
        drop(core);
    }
}

impl Handle {
    /// Passes the tensors of `state` to `action` without reading them. Returns their size.
    fn measure(
        &self,
        state: &Bound<'_, PyAny>,
        action: impl FnOnce(&Checkpointer, &[Tensor]) -> tierkeep::Result<()> + Send,
    ) -> PyResult<u64> {
        let py = state.py();
        self.check_pid(py)?;
        if !self.core.config().saves() {
            return Ok(0);
        }
        let tensors = self.walk(state, None, Purpose::Measure)?.tensors;
        let core = self.core();
        py.detach(move || action(&core, &tensors).and_then(|()| bytes_of(&tensors))).raise(py)
    }

    fn check_pid(&self, py: Python<'_>) -> PyResult<()> {
        check_pid(py, self.pid, "Checkpointer")
    }

    fn walk(
        &self,
        state: &Bound<'_, PyAny>,
        owned: Option<&Owned>,
        purpose: Purpose,
    ) -> PyResult<Walked> {
        let py = state.py();
        // Do not wait for this lock: this thread has the GIL, which the other call needs to go on.
        let Ok(mut cache) = self.cache.try_lock() else {
            return Err(invalid(
                py,
                "another call is reading the state: do not save inside state_dict(), nor from two \
                 threads",
            ));
        };
        let config = self.core.config();
        let job = Some(Job { rank: config.rank, savers: &config.savers });
        let allow_pickle = Some(&self.allow_pickle);
        let sizes_only = purpose == Purpose::Measure;
        let defers_jax = config.replicated.is_empty() && purpose != Purpose::Compare;
        let options = WalkOptions { allow_pickle, owned, job, sizes_only, defers_jax };
        let walked = walk(state, &mut cache, &options)?;
        drop(cache);
        if let Some(first) = walked.on_device.first()
            && self.pins.get().is_none()
        {
            let device = first.tensor.bind(py).getattr(intern!(py, "device"))?.str()?.to_string();
            let devices = self.devices.clone_ref(py);
            self.core.pin_with(Arc::new(Pins { devices, device }));
            let _ = self.pins.set(());
        }
        Ok(walked)
    }

    /// A rank that does not save ignores `state`.
    fn walk_to_save(&self, state: &Bound<'_, PyAny>, owned: Option<&Owned>) -> PyResult<Walked> {
        if self.core.config().saves() {
            self.walk(state, owned, Purpose::Save)
        } else {
            self.walk(state.py().None().bind(state.py()), None, Purpose::Save)
        }
    }
}

#[pymethods]
impl Handle {
    /// Opens a rank of the run at `destination`. `devices` copies tensors from devices to the host.
    #[new]
    fn open(
        py: Python<'_>,
        destination: PathBuf,
        settings: &Bound<'_, PyDict>,
        allow_pickle: HashSet<String>,
        devices: Py<PyAny>,
    ) -> PyResult<Self> {
        let (config, agent) = configured(&destination, settings)?;
        let core = wait::apart(py, move || Checkpointer::find(config, agent.as_deref()))?;
        Ok(Self {
            ram_dir: core.config().ram_dir(),
            core: ManuallyDrop::new(core),
            cache: Mutex::default(),
            allow_pickle,
            devices,
            pins: OnceLock::new(),
            closing: AtomicBool::new(false),
            pid: std::process::id(),
        })
    }

    /// The settings in force, as a dict.
    #[getter]
    fn settings<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let settings = in_force(py, &self.core.config_in_force(), &self.ram_dir)?;
        settings.set_item("attempt_id", self.core.start_id().to_string())?;
        Ok(settings)
    }

    /// The rank whose shard this rank restores. Its own if it saves.
    #[getter]
    fn shard_rank(&self) -> u32 {
        let config = self.core.config();
        nearest_saver(&config.savers, config.rank)
    }

    /// The number of the attempt, after `begin`.
    #[getter]
    fn attempt(&self, py: Python<'_>) -> PyResult<Option<u32>> {
        self.check_pid(py)?;
        let core = self.core();
        Ok(py.detach(move || core.attempt()).map(|record| record.attempt.number))
    }

    /// Decides which checkpoint this attempt starts from, and records the decision. Returns the shard to
    /// restore, or `None`. `how` is `"newest"`, `"rollback"`, `"fresh"` (start at step 0), `"new"` (the same,
    /// but only if the run has no checkpoint), or `"replace"` (save `step` again). With "newest",
    /// `once` is a value of `rollback_to`, and whether only the trainer has its step.
    #[pyo3(signature = (how, step = None, attempt = None, accept_older = None, once = None))]
    fn begin(
        &self,
        py: Python<'_>,
        how: &str,
        step: Option<u64>,
        attempt: Option<u32>,
        accept_older: Option<bool>,
        once: Option<(String, bool)>,
    ) -> PyResult<Option<Found>> {
        self.check_pid(py)?;
        let named = Named { step, attempt };
        let mut target = match how {
            "newest" if named == Named::default() => Target::Newest,
            "newest" => Target::Step(named),
            "rollback" => Target::Rollback(named),
            "fresh" => Target::Fresh,
            "new" => Target::New,
            "replace" => Target::Replace(step.unwrap_or(0)),
            other => return Err(invalid(py, format!("how = {other:?}"))),
        };
        if let Some((text, is_native)) = once {
            let mut rollback = crate::errors::rollback(py, &text)?;
            rollback.is_native = is_native;
            target = Target::Once(rollback);
        }
        let core = self.core();
        let found = wait::apart(py, move || core.begin(&target.with(Fallback::of(accept_older)?)))?;
        Ok(found.map(Found::new))
    }

    /// Walks a state as a save does, without reading the tensors' bytes. Raises the error that the save
    /// would raise. Returns the number of bytes that this rank has, or 0 if it does not save.
    fn examine(&self, state: &Bound<'_, PyAny>) -> PyResult<u64> {
        self.measure(state, |_, _| Ok(()))
    }

    /// Sizes the slots for a state of this form, and allocates their pages in the background. Returns
    /// the same as `examine`.
    fn prepare(&self, state: &Bound<'_, PyAny>) -> PyResult<u64> {
        self.measure(state, Checkpointer::prepare)
    }

    /// The same as `prepare`, but allocates nothing.
    fn check_slots(&self, state: &Bound<'_, PyAny>) -> PyResult<u64> {
        self.measure(state, |core, tensors| core.check_slots(tensors, true))
    }

    /// Why the slots for `state` do not fit into memory, or `None` if they do.
    fn why_no_room(&self, state: &Bound<'_, PyAny>) -> PyResult<Option<String>> {
        let mut why = None;
        self.measure(state, |core, tensors| match core.check_slots(tensors, false) {
            Err(e @ tierkeep::Error::Budget { .. }) => {
                why = Some(e.chain());
                Ok(())
            }
            checked => checked,
        })?;
        Ok(why)
    }

    /// Decides which checkpoint of another run all ranks initialise from. Returns `proposal`, or the choice
    /// of a rank that was faster.
    fn agree_on_init(&self, py: Python<'_>, proposal: String) -> PyResult<String> {
        self.check_pid(py)?;
        let core = self.core();
        wait::apart(py, move || core.agree_on_init(&proposal))
    }

    /// Notes why this rank's restore has failed, or that it has not. `close` passes that to the other ranks.
    fn set_refusal(&self, why: Option<String>) {
        self.core.set_refusal(why);
    }

    /// That text of another rank.
    fn refusal(&self, py: Python<'_>) -> PyResult<Option<String>> {
        self.check_pid(py)?;
        let core = self.core();
        wait::apart(py, move || Ok(core.refusal()))
    }

    /// Records for the other ranks that this rank's script has failed.
    fn report_failure(&self, py: Python<'_>) {
        py.detach(|| self.core.report_failure());
    }

    /// The rank or node that the job is known to have lost. `suspects` are ranks whose locks reach this node.
    fn find_loss(&self, py: Python<'_>, suspects: Vec<u32>) -> Option<String> {
        py.detach(|| self.core.find_loss(suspects))
    }

    /// Reports as an event which checkpoint the state was initialised from.
    fn report_init(&self, py: Python<'_>, text: String) -> PyResult<()> {
        self.check_pid(py)?;
        self.core.event_log().report(Event::new(Severity::Info, "initialised", Some(0), text));
        Ok(())
    }

    /// Saves the state. A rank that does not save ignores `state`. `meta` is (metrics, tags). `guarded`
    /// are the optimizers that wait for the copy. `None` copies everything before this returns. `check` gets
    /// the bytes of this rank's shard before anything is copied, and may raise.
    #[pyo3(signature = (step, state, meta, skip_if_busy, guarded, check=None))]
    fn save(
        &self,
        step: u64,
        state: &Bound<'_, PyAny>,
        meta: (BTreeMap<String, f64>, Vec<String>),
        skip_if_busy: bool,
        guarded: Option<&Bound<'_, PyList>>,
        check: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Save> {
        let py = state.py();
        self.check_pid(py)?;
        let owned = guarded.map(Owned::of).transpose()?;
        let walked = self.walk_to_save(state, owned.as_ref())?;
        let Walked { tree, tensors, hold, keep, on_device, packed } = walked;
        if let Some(check) = check {
            let bytes = py.detach(|| self.core.slot_len(&tensors)).raise(py)?;
            check.call1((bytes.unwrap_or(0),))?;
        }
        let (metrics, tags) = meta;
        let raised: Arc<Mutex<Option<PyErr>>> = Arc::default();
        let interrupt = InterruptSlot { step, raised: raised.clone() };
        let devices = self.devices.clone_ref(py);
        let bring = (!on_device.is_empty()).then(|| {
            Box::new(DeviceTensors { devices, tensors: on_device, interrupt, has_changed: false })
                as Box<dyn DeviceCopier>
        });
        let request = SaveRequest {
            step,
            state: State { tree, tensors },
            meta: Meta { metrics, tags, saved_unix_ms: 0 },
            overlap: owned.is_some(),
            bring,
            skip_if_busy,
            keep_alive: Box::new((keep, packed)),
            interrupted: Some(Box::new({
                let raised = raised.clone();
                move || {
                    Python::attach(|py| match wait::keep_waiting(py) {
                        Ok(()) => false,
                        Err(e) => {
                            *raised.lock().unwrap_or_else(PoisonError::into_inner) = Some(e);
                            true
                        }
                    })
                }
            })),
        };
        let core = self.core();
        // SAFETY: `hold` keeps every tensor alive until this returns, and `keep` the memory of those that
        // are copied later. Meanwhile only the owners of late tensors write to the state, and they wait
        // for the copy (`guard`). The documentation of `Save` tells the script's own threads not to
        // write.
        let saved = py.detach(move || unsafe { core.save(request) }).raise(py);
        drop(hold);
        if let Some(e) = raised.lock().unwrap_or_else(PoisonError::into_inner).take() {
            return Err(e);
        }
        let saved = saved?;
        let config = self.core.config();
        Ok(Save::new(saved, config.rank, config.disk_every))
    }

    /// Whether `step` is the newest one that this start has saved or resumed from.
    fn is_newest_saved(&self, py: Python<'_>, step: u64) -> PyResult<bool> {
        self.check_pid(py)?;
        Ok(py.detach(|| self.core.is_newest_saved(step)))
    }

    /// How `state` differs from the checkpoint of that step: the name of a tensor of floats that has
    /// changed, and whether anything else has.
    fn compare(
        &self,
        step: u64,
        state: &Bound<'_, PyAny>,
        only_weights: bool,
    ) -> PyResult<(Option<String>, bool)> {
        let py = state.py();
        self.check_pid(py)?;
        let mut walked = self.walk_to_save(state, None)?;
        let mut has_changed = false;
        if !walked.on_device.is_empty() {
            let tensors: Vec<_> = walked.on_device.iter().map(|it| it.tensor.bind(py)).collect();
            has_changed =
                self.devices.call_method1(py, "has_changed", (step, tensors))?.extract(py)?;
        }
        if has_changed {
            // JAX makes new arrays also for equal values.
            walked = self.walk(state, None, Purpose::Compare)?;
        }
        let Walked { tree, tensors, hold, keep, on_device, packed } = walked;
        let interrupt = InterruptSlot { step, raised: Arc::default() };
        let devices = self.devices.clone_ref(py);
        let bring = (!on_device.is_empty()).then(|| {
            Box::new(DeviceTensors { devices, tensors: on_device, interrupt, has_changed })
                as Box<dyn DeviceCopier>
        });
        let request = SaveRequest {
            step,
            state: State { tree, tensors },
            meta: Meta::default(),
            overlap: false,
            bring,
            skip_if_busy: false,
            keep_alive: Box::new(()),
            interrupted: None,
        };
        let core = self.core();
        // SAFETY: `hold`, `keep` and `packed` keep every tensor alive until this returns.
        let change = py.detach(move || unsafe { core.compare(request, only_weights) }).raise(py)?;
        drop((hold, keep, packed));
        Ok((change.weights, change.others))
    }

    /// Adds (metrics, tags) to the checkpoint of that step, and returns its save. `None` for another step.
    fn add_to_saved(
        &self,
        py: Python<'_>,
        step: u64,
        meta: (BTreeMap<String, f64>, Vec<String>),
    ) -> PyResult<Option<Save>> {
        self.check_pid(py)?;
        let meta = Meta { metrics: meta.0, tags: meta.1, saved_unix_ms: 0 };
        let save = py.detach(|| self.core.add_to_saved(step, &meta)).raise(py)?;
        let config = self.core.config();
        Ok(save.map(|save| Save::new(save, config.rank, config.disk_every)))
    }

    /// Lets the waits of `save` end as soon as `why_skipped()` returns a reason.
    #[staticmethod]
    fn watch_skips(save: &Save, why_skipped: Py<PyAny>) {
        save.watch_skips(why_skipped);
    }

    /// Waits until no copy runs in the background. Returns false if one still runs after `timeout_s`
    /// seconds.
    fn fence(&self, py: Python<'_>, timeout_s: f64) -> PyResult<bool> {
        self.check_pid(py)?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s)?;
        let core = self.core();
        wait::poll(py, timeout, |slice| core.fence(slice))
    }

    /// As [`fence`](Self::fence), for tensors in host memory only. The copy may still read tensors on a
    /// device.
    fn fence_host(&self, py: Python<'_>, timeout_s: f64) -> PyResult<bool> {
        self.check_pid(py)?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s)?;
        let core = self.core();
        wait::poll(py, timeout, |slice| core.fence_host(slice))
    }

    /// Whether the job stops after `step`, the newest completed one. `asked` is true if this process was
    /// asked to stop.
    fn stop_requested(&self, py: Python<'_>, step: u64, every: u64, asked: bool) -> bool {
        let core = self.core();
        py.detach(move || core.stop_requested(step, every, asked))
    }

    /// Whether `every="auto"` saves `step`. `limits` are the user's bytes a day for the disk and the bucket.
    fn auto_is_due(&self, py: Python<'_>, step: u64, limits: [Option<u64>; 2]) -> PyResult<bool> {
        py.detach(|| self.core.auto_is_due(step, limits)).raise(py)
    }

    /// `stop_requested` for `every="auto"`.
    fn auto_stop_requested(&self, py: Python<'_>, step: u64, asked: bool) -> bool {
        py.detach(|| self.core.auto_stop_requested(step, asked))
    }

    /// `stop_requested` for a caller that can save any step.
    fn stop_requested_soon(&self, py: Python<'_>, step: u64, asked: bool) -> bool {
        py.detach(|| self.core.stop_requested_soon(step, asked))
    }

    /// Whether one of these three makes a plan at `step`.
    fn plans_at(&self, py: Python<'_>, step: u64) -> bool {
        py.detach(|| self.core.plans_at(step))
    }

    /// Whether the last answer of one of these three may differ from that of other ranks.
    fn misses_plans(&self, py: Python<'_>) -> bool {
        py.detach(|| self.core.misses_plans())
    }

    /// The same for `stop_requested`.
    fn may_miss_stop(&self, py: Python<'_>) -> bool {
        py.detach(|| self.core.may_miss_stop())
    }

    /// A name for the running attempt, which is the same on all ranks and differs between runs.
    fn attempt_name(&self, py: Python<'_>) -> Option<String> {
        py.detach(|| self.core.attempt_name())
    }

    /// Records for the report that training has completed `step`.
    fn note_step(&self, step: u64) {
        self.core.note_step(step);
    }

    /// Records whether the script itself is ending with an error.
    fn note_abort(&self, is_aborted: bool) {
        self.core.note_abort(is_aborted);
    }

    /// Records whether training has ended for good, or is left to the next start.
    fn note_outcome(&self, is_finished: bool) {
        self.core.note_outcome(is_finished);
    }

    /// The step and the attempt of the checkpoint with NaN or infinity that the run has abandoned for the one
    /// that this start resumes from.
    fn abandoned_non_finite(&self, py: Python<'_>) -> Option<(u64, u32)> {
        let core = self.core();
        let left = py.detach(move || core.abandoned_non_finite());
        left.map(|left| (left.step, left.attempt.number))
    }

    /// The values of `rollback_to` that the run had carried out when this attempt began.
    fn rollbacks(&self, py: Python<'_>) -> BTreeSet<String> {
        let core = self.core();
        py.detach(move || core.rollbacks())
    }

    /// The steps whose data this attempt must leave out, even if an earlier start had the `rollback_to`.
    fn steps_to_skip(&self, py: Python<'_>) -> u64 {
        let core = self.core();
        py.detach(move || core.steps_to_skip())
    }

    /// Records for the report how long ago this process was started.
    fn note_process_age(&self, seconds: f64) {
        self.core.note_process_age(Duration::try_from_secs_f64(seconds).unwrap_or_default());
    }

    /// The time from now until the next `save` returns counts as its stall.
    fn will_save(&self) {
        self.core.will_save();
    }

    /// Sends `step`, the last one, to every tier. All ranks must call this.
    fn end_with(&self, py: Python<'_>, step: u64) {
        let core = self.core();
        py.detach(move || core.end_with(step));
    }

    /// The same after an exception, which the other ranks may not have.
    fn promote(&self, py: Python<'_>, step: u64) -> PyResult<()> {
        let core = self.core();
        py.detach(move || core.promote(step)).raise(py)
    }

    /// Whether all ranks save `step`. `proposal` says whether it is due by this rank's clock.
    fn is_due(&self, py: Python<'_>, step: u64, proposal: bool) -> PyResult<bool> {
        let core = self.core();
        py.detach(move || core.is_due(step, proposal)).raise(py)
    }

    /// Closes the handle after its saves are complete. With `now`, does not wait for the disk. Returns
    /// false if that takes longer than `timeout_s` seconds; the handle is then still open. With `failed`,
    /// an agent keeps the shards that are in RAM.
    #[pyo3(signature = (timeout_s, now, failed=false))]
    fn close(&self, py: Python<'_>, timeout_s: f64, now: bool, failed: bool) -> PyResult<bool> {
        self.check_pid(py)?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s)?;
        self.closing.store(true, Ordering::Relaxed);
        let core = self.core();
        wait::poll(py, timeout, |slice| {
            if failed { core.close_failed(slice) } else { core.close(slice, now) }
        })
    }

    /// Waits as `close` does, but leaves the handle open.
    fn finish(&self, py: Python<'_>, timeout_s: f64) -> PyResult<bool> {
        self.check_pid(py)?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s)?;
        let core = self.core();
        wait::poll(py, timeout, |slice| core.finish(slice))
    }

    /// Raises if `close` or `finish` has found that a kept step is lost.
    fn check_stored(&self, py: Python<'_>) -> PyResult<()> {
        self.core.check_stored().raise(py)
    }

    /// The only durable tier of a new run: its node, its size, and whether other disks can take its place.
    fn capacity_for_new_run(&self, py: Python<'_>) -> Option<(Option<String>, u64, bool)> {
        let disk = py.detach(|| self.core.capacity_for_new_run())?;
        Some((disk.node, disk.bytes, disk.has_stand_in))
    }

    /// For tests: waits until the handle is idle (`checkpointer::idle`) and the core's warnings are logged.
    /// Returns `None` then, or what is still busy after `timeout_s` seconds.
    fn wait_until_idle(&self, py: Python<'_>, timeout_s: f64) -> PyResult<Option<String>> {
        self.check_pid(py)?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s)?;
        let core = self.core();
        let mut check = IdleCheck::default();
        let mut busy = None;
        wait::poll(py, timeout, |slice| {
            busy = check.unfinished_work(&core)?;
            // The thread that reports events logs them, at least once a second.
            if busy.is_none() && !log::is_delivered() {
                busy = Some("a warning has not been logged".into());
            }
            if busy.is_some() {
                SystemClock.pause(slice.min(IDLE_POLL));
            }
            Ok(busy.is_none())
        })?;
        Ok(busy)
    }

    /// Seconds since a copy to another tier last made progress.
    fn idle_s(&self) -> f64 {
        self.core.event_log().idle_for(&SystemClock).as_secs_f64()
    }

    /// Pins a step, or removes its pin.
    fn pin(&self, py: Python<'_>, step: u64, pinned: bool) -> PyResult<()> {
        self.check_pid(py)?;
        let core = self.core();
        wait::apart(py, move || core.pin(step, pinned))
    }

    /// A reader for the tiers of the run.
    fn reader(&self, py: Python<'_>) -> PyResult<Reader> {
        self.check_pid(py)?;
        let config = self.core.config();
        let access =
            Access::of(config, Some(config.agent.clone().map_or("off".into(), Into::into)));
        Ok(Reader::new(access.attach(CoreReader::of(self.core.tiers()), &config.destination)))
    }

    /// The event queue of this handle.
    fn events(&self, py: Python<'_>) -> PyResult<Events> {
        self.check_pid(py)?;
        Ok(Events::new(self.core.event_log().clone()))
    }

    /// The sums of all counters since the handle was opened, as a dict.
    fn counters<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        self.check_pid(py)?;
        sums(py, &self.core.event_log().counters)
    }
}

/// The counters of a rank that is not open yet. All are 0.
#[pyfunction]
pub(crate) fn no_counters(py: Python<'_>) -> PyResult<Bound<'_, PyDict>> {
    sums(py, &Counters::default())
}

fn sums<'py>(py: Python<'py>, now: &Counters) -> PyResult<Bound<'py, PyDict>> {
    macro_rules! rows {
        ($($name:ident)*) => { [$((stringify!($name), &now.$name)),*] };
    }
    let sums = PyDict::new(py);
    for (name, counter) in each_counter!(rows).into_iter().chain([("stall_ns", &now.stall_ns)]) {
        let sum = counter.load(Ordering::Relaxed);
        match name.strip_suffix("_ns") {
            Some(name) => {
                let seconds = Duration::from_nanos(sum).as_secs_f64();
                sums.set_item(format!("{name}_seconds"), seconds)?;
            }
            None => sums.set_item(name, sum)?,
        }
    }
    Ok(sums)
}

impl Handle {
    fn core(&self) -> Checkpointer {
        Checkpointer::clone(&self.core)
    }
}

fn bytes_of(tensors: &[Tensor]) -> tierkeep::Result<u64> {
    tensors.iter().try_fold(0_u64, |sum, t| Ok(sum.saturating_add(t.spec.bytes()?)))
}
