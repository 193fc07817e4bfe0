//! `Save`: the progress of one save, for Python.

use std::{sync::OnceLock, time::Duration};

use pyo3::prelude::*;
use tierkeep::{
    Error, Result,
    ids::Step,
    persist::save::{self, Level},
    util::clock::{Deadline, SystemClock},
};

use crate::{
    errors::{Raise, exception, invalid},
    wait,
};

/// The limit for a wait without a timeout. Every tier reports a failure of its own in less than an hour.
const TIMEOUT_SECONDS: f64 = 3600.0;
/// How often a wait for other ranks checks whether one of them has skipped the step.
const SKIP_CHECK: Duration = Duration::from_millis(500);

/// The progress of one save at the time of the call.
#[pyclass(module = "tierkeep", frozen, get_all)]
pub(crate) struct Progress {
    /// Completed training steps.
    step: u64,
    /// The rank of this process.
    rank: u32,
    /// Bytes of this rank's shard.
    bytes: u64,
    /// Bytes sent to other nodes so far, for all replicas together.
    peer_bytes: u64,
    /// Bytes of the shard written to disk so far.
    disk_bytes: u64,
    /// Bytes of the shard sent to the bucket so far.
    object_bytes: u64,
    /// True if the state may be changed again.
    staged: bool,
    /// True if the complete checkpoint survives the end of the process.
    ram: bool,
    /// True if the complete checkpoint survives the loss of nodes, because other nodes have replicas of
    /// every rank's shard.
    peer: bool,
    /// True if the complete checkpoint survives a reboot.
    disk: bool,
    /// True if the complete checkpoint survives the loss of the cluster, because it is sealed in the
    /// bucket.
    object: bool,
    /// Why the step was skipped, if it was.
    skipped: Option<String>,
    /// The first failure, with its causes.
    error: Option<String>,
    /// True if nothing of this will change any more.
    done: bool,
}

#[pymethods]
impl Progress {
    fn __repr__(&self) -> String {
        format!(
            "Progress(step={}, bytes={}, peer_bytes={}, disk_bytes={}, object_bytes={}, staged={}, ram={}, \
             peer={}, disk={}, object={})",
            self.step,
            self.bytes,
            self.peer_bytes,
            self.disk_bytes,
            self.object_bytes,
            python_bool(self.staged),
            python_bool(self.ram),
            python_bool(self.peer),
            python_bool(self.disk),
            python_bool(self.object)
        )
    }
}

fn python_bool(x: bool) -> &'static str {
    if x { "True" } else { "False" }
}

/// One save, which `Checkpointer.save` returns: waits for it, and shows its progress.
#[pyclass(module = "tierkeep", frozen)]
pub(crate) struct Save {
    core: save::Save,
    rank: u32,
    disk_every: u64,
    pid: u32,
    /// See [`Self::watch_skips`].
    why_skipped: OnceLock<Py<PyAny>>,
}

impl Save {
    pub(crate) fn new(core: save::Save, rank: u32, disk_every: u64) -> Self {
        Self { core, rank, disk_every, pid: std::process::id(), why_skipped: OnceLock::new() }
    }

    /// While a wait lacks the shards of other ranks, it calls `why_skipped`, and raises an error if that
    /// returns a reason.
    pub(crate) fn watch_skips(&self, why_skipped: Py<PyAny>) {
        let _ = self.why_skipped.set(why_skipped);
    }

    fn check_pid(&self, py: Python<'_>) -> PyResult<()> {
        check_pid(py, self.pid, "Save")
    }

    fn until(
        &self,
        py: Python<'_>,
        level: Level,
        own: bool,
        timeout_s: Option<f64>,
    ) -> PyResult<()> {
        self.check_pid(py)?;
        let timeout = wait::seconds(py, "timeout_s", timeout_s.unwrap_or(TIMEOUT_SECONDS))?;
        let core = self.core.clone();
        let deadline = Deadline::after(&SystemClock, timeout);
        loop {
            let left = deadline.left(&SystemClock).unwrap_or_default();
            if wait::poll(py, left.min(SKIP_CHECK), |slice| core.poll(level, own, slice))? {
                return Ok(());
            }
            if left <= SKIP_CHECK {
                break;
            }
            if !own && level != Level::Staged {
                self.check_other_ranks(py)?;
            }
        }
        let missing = Some(self.core.waiting_for()).filter(|who| !who.is_empty());
        let error = Error::Deadline {
            what: match level {
                Level::Staged => format!("the copy of step {}", self.core.step()),
                Level::Peer => format!("copies of step {} on other nodes", self.core.step()),
                _ => format!("step {} in the {} tier", self.core.step(), level.name()),
            },
            seconds: timeout.as_secs_f64(),
            missing: missing.map_or_else(String::new, |who| format!(": missing {who}")),
        };
        Err(exception(py, &error))
    }

    /// Raises an error if the step lacks the shard of a rank that has skipped it.
    fn check_other_ranks(&self, py: Python<'_>) -> PyResult<()> {
        let Some(why_skipped) = self.why_skipped.get() else { return Ok(()) };
        if self.now(Level::Ram).raise(py)? {
            return Ok(());
        }
        match why_skipped.bind(py).call0()?.extract::<Option<String>>()? {
            Some(why) => Err(exception(py, &Error::Skipped { step: Step(self.core.step()), why })),
            None => Ok(()),
        }
    }

    /// Whether the save has reached `level`. Never waits.
    pub(crate) fn now(&self, level: Level) -> Result<bool> {
        self.core.poll(level, false, Duration::ZERO)
    }
}

/// Raises an error in a fork's child. The child has none of the threads that would answer, and its locks
/// may be in any state.
pub(crate) fn check_pid(py: Python<'_>, pid: u32, what: &str) -> PyResult<()> {
    if pid == std::process::id() {
        return Ok(());
    }
    let why = format!("this {what} belongs to process {pid}: it does not work in a forked child");
    Err(exception(py, &Error::Fenced { why }))
}

#[pymethods]
impl Save {
    /// Completed training steps.
    #[getter]
    fn step(&self) -> u64 {
        self.core.step()
    }

    /// True if this step is one of those that are written to disk.
    #[getter]
    fn is_due_for_disk(&self) -> bool {
        self.core.is_due(Level::Disk)
    }

    /// True if this step is one of those that are uploaded to the bucket.
    #[getter]
    fn is_due_for_object(&self) -> bool {
        self.core.is_due(Level::Object)
    }

    /// True if the step was skipped because a tier or the agent did not answer.
    #[getter]
    fn is_skipped_by_outage(&self) -> bool {
        self.core.is_skipped_by_outage()
    }

    /// Waits until the state is copied. After this you may change it in place.
    #[pyo3(signature = (timeout_s = None))]
    fn staged(slf: Py<Self>, py: Python<'_>, timeout_s: Option<f64>) -> PyResult<Py<Self>> {
        slf.get().until(py, Level::Staged, false, timeout_s)?;
        Ok(slf)
    }

    /// Waits until the checkpoint (every rank's shard) has reached the tier `level`; with
    /// `scope="shard"`, only this rank's shard.
    #[pyo3(signature = (level, timeout_s = None, scope = "checkpoint"))]
    fn wait(
        slf: Py<Self>,
        py: Python<'_>,
        level: &str,
        timeout_s: Option<f64>,
        scope: &str,
    ) -> PyResult<Py<Self>> {
        let this = slf.get();
        let level = parse_level(py, level)?;
        let own = match scope {
            "checkpoint" => false,
            "shard" => true,
            other => {
                let why = format!("scope = {other:?}: must be \"checkpoint\" or \"shard\"");
                return Err(invalid(py, why));
            }
        };
        if level == Level::Disk && !this.is_due_for_disk() && !this.now(Level::Disk).raise(py)? {
            let why = match this.disk_every {
                1 => {
                    "every=\"auto\" leaves it out: call save() for a step that must go there".into()
                }
                every => format!("disk_every = {every}"),
            };
            return Err(invalid(
                py,
                format!("step {} does not go to disk, because {why}", this.core.step()),
            ));
        }
        this.until(py, level, own, timeout_s)?;
        Ok(slf)
    }

    /// The progress at this moment. Never waits.
    fn progress(&self, py: Python<'_>) -> PyResult<Progress> {
        self.check_pid(py)?;
        let now = self.core.progress();
        let disk_is_open = self.is_due_for_disk() && matches!(self.now(Level::Disk), Ok(false));
        let peer_is_open =
            self.core.is_due(Level::Peer) && matches!(self.now(Level::Peer), Ok(false));
        let object_is_open =
            self.is_due_for_object() && matches!(self.now(Level::Object), Ok(false));
        let ram_is_open = matches!(self.now(Level::Ram), Ok(false));
        Ok(Progress {
            step: self.core.step(),
            rank: self.rank,
            bytes: now.bytes,
            peer_bytes: now.peer_bytes,
            // The last block is padded, so `disk_bytes` may be larger than the shard.
            disk_bytes: now.disk_bytes.min(now.bytes),
            // Bytes that were sent again are counted again.
            object_bytes: now.object_bytes.min(now.bytes),
            staged: now.staged,
            ram: now.ram,
            peer: now.peer,
            disk: now.disk,
            object: now.object,
            skipped: now.skipped,
            error: now.error,
            done: !disk_is_open && !peer_is_open && !object_is_open && !ram_is_open,
        })
    }

    fn __repr__(&self) -> String {
        let step = self.core.step();
        if self.pid != std::process::id() {
            return format!("Save(step={step}, of process {})", self.pid);
        }
        let now = self.core.progress();
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        if let Some(why) = now.skipped {
            return format!("Save(step={step}, skipped: {why})");
        }
        let size = mib(now.bytes);
        let reached = [("disk", now.disk), ("peer", now.peer), ("object", now.object)];
        let reached = reached.iter().filter(|(_, there)| *there);
        let reached: Vec<String> = reached.map(|(level, _)| format!("\"{level}\"")).collect();
        let durable = match reached.split_last() {
            None if now.ram => "\"ram\"".into(),
            None => "None".into(),
            Some((last, [])) => last.clone(),
            Some((last, first)) => format!("{} and {last}", first.join(", ")),
        };
        if now.disk || now.object {
            return format!("Save(step={step}, durable={durable}, {size:.1} MiB)");
        }
        let on_its_way = |tier: &str, bytes: u64| {
            let done = mib(bytes.min(now.bytes));
            format!("Save(step={step}, durable={durable}, {tier} {done:.1}/{size:.1} MiB)")
        };
        match now.error {
            Some(error) => format!("Save(step={step}, durable={durable}, failed: {error})"),
            None if !now.staged => format!("Save(step={step}, durable=None, copying)"),
            None if self.is_due_for_disk() => on_its_way("disk", now.disk_bytes),
            None if self.is_due_for_object() => on_its_way("bucket", now.object_bytes),
            None => format!("Save(step={step}, durable={durable}, {size:.1} MiB)"),
        }
    }
}

fn parse_level(py: Python<'_>, level: &str) -> PyResult<Level> {
    match level {
        "staged" => Ok(Level::Staged),
        "ram" => Ok(Level::Ram),
        "disk" => Ok(Level::Disk),
        "peer" => Ok(Level::Peer),
        "object" => Ok(Level::Object),
        other => {
            let why =
                format!("level = {other:?}: must be \"ram\", \"peer\", \"disk\" or \"object\"");
            Err(invalid(py, why))
        }
    }
}
