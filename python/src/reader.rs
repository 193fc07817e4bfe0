//! `Reader`: reads a run without taking part in it. It takes no lock and writes nothing.

use std::path::PathBuf;

use pyo3::{
    prelude::*,
    types::{PyDict, PyList, PyTuple},
};
use tierkeep::{
    agent::client::reader::Access,
    catalog::{availability::Availability, resume_point::ResumeRequest},
    config::nearest_saver,
    ids::{Rank, Step},
    restore::reader::{self, Purpose, StepInfo},
    tier::object::address::Options,
};

use crate::{found::Found, wait};

/// The tiers of one run, for reading.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct Reader {
    core: reader::Reader,
}

impl Reader {
    pub(crate) fn new(core: reader::Reader) -> Self {
        Self { core }
    }

    pub(crate) fn core(&self) -> &reader::Reader {
        &self.core
    }
}

/// Each shard with its rank.
type Shards = Vec<(u32, Found)>;

#[pymethods]
impl Reader {
    /// Opens the run at `destination`, `<root>/<run>`, with its files in the ram tier below `ram_dir`.
    /// `options` are those of the bucket, if the run is in one.
    #[new]
    #[pyo3(signature = (destination, ram_dir = None, options = None))]
    fn open(
        py: Python<'_>,
        destination: PathBuf,
        ram_dir: Option<PathBuf>,
        options: Option<Options>,
    ) -> PyResult<Self> {
        let options = options.unwrap_or_default();
        let open = move || Access::new(None, ram_dir.as_deref()).open(&destination, &options);
        let core = wait::apart(py, open)?;
        Ok(Self { core })
    }

    /// The checkpoint that a resume would choose, or the one with this step and attempt. Returns the part
    /// that each of `ranks` restores, or without `ranks` the shard of every rank; and a sentence for each
    /// newer checkpoint that was skipped.
    #[pyo3(signature = (step = None, attempt = None, ranks = None))]
    fn choose(
        &self,
        py: Python<'_>,
        step: Option<u64>,
        attempt: Option<u32>,
        ranks: Option<Vec<u32>>,
    ) -> PyResult<(Shards, Vec<String>)> {
        let core = self.core.clone();
        wait::apart(py, move || {
            let request = ResumeRequest { step: step.map(Step), attempt, accept_older: false };
            let (core, (key, savers, skipped)) = core.choose_now(&request, Purpose::Read)?;
            let found = |rank: u32| {
                let shard = match &ranks {
                    Some(_) => core.state(&key, Rank(rank)),
                    None => core.shard(&key, Rank(rank)),
                };
                shard.map(|shard| (rank, Found::new(shard)))
            };
            let wanted = ranks.as_ref().unwrap_or(&savers).iter();
            let shards = wanted.map(|rank| found(*rank)).collect::<Result<_, _>>()?;
            Ok((shards, skipped))
        })
    }

    /// The part of a checkpoint that `rank` restores, whether it has saved or not. The checkpoint is the
    /// one that a resume would choose, or the one with this step and attempt.
    #[pyo3(signature = (rank, step = None, attempt = None))]
    fn choose_for(
        &self,
        py: Python<'_>,
        rank: u32,
        step: Option<u64>,
        attempt: Option<u32>,
    ) -> PyResult<Found> {
        let core = self.core.clone();
        wait::apart(py, move || {
            let request = ResumeRequest { step: step.map(Step), attempt, accept_older: false };
            let (core, (key, savers, _)) = core.choose_now(&request, Purpose::Read)?;
            core.state(&key, Rank(nearest_saver(&savers, rank))).map(Found::new)
        })
    }

    /// The newest complete step of the lineage, even if it needs nodes that were not reached.
    /// `to_read`: the one that `choose` returns, and not the one that a start resumes from.
    #[pyo3(signature = (to_read = false))]
    fn latest_step(&self, py: Python<'_>, to_read: bool) -> PyResult<Option<u64>> {
        let core = self.core.clone();
        let purpose = if to_read { Purpose::Read } else { Purpose::Resume };
        let (_, step) = wait::apart(py, move || {
            core.settled(|it| it.latest_step_for(purpose), Option::is_some)
        })?;
        Ok(step.map(|step| step.0))
    }

    /// Whether the run's job is known to be alive.
    fn is_running(&self, py: Python<'_>) -> PyResult<bool> {
        let core = self.core.clone();
        wait::apart(py, move || core.is_running(&core.attempts()?))
    }

    /// A dict for every checkpoint of which a tier has a part, oldest first.
    fn steps<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let core = self.core.clone();
        let is_sound = |info: &StepInfo| !matches!(info.reach, Availability::Broken(_));
        let list = move || core.settled(reader::Reader::steps, |all| all.iter().all(is_sound));
        let (_, steps) = wait::apart(py, list)?;
        let rows: PyResult<Vec<_>> = steps.iter().map(|info| row(py, info)).collect();
        PyList::new(py, rows?)
    }
}

fn row<'py>(py: Python<'py>, info: &StepInfo) -> PyResult<Bound<'py, PyDict>> {
    let row = PyDict::new(py);
    row.set_item("step", info.key.step.0)?;
    row.set_item("attempt", info.key.attempt.number)?;
    row.set_item("complete", matches!(info.reach, Availability::Complete(_)))?;
    row.set_item("sealed", info.sealed)?;
    row.set_item("in_lineage", info.in_lineage)?;
    row.set_item("pinned", info.pinned)?;
    row.set_item("metrics", info.metrics.clone())?;
    row.set_item("tags", PyTuple::new(py, &info.tags)?)?;
    let tiers = info.ranks.iter().filter(|(_, ranks)| !ranks.is_empty());
    let tiers: Vec<String> = tiers.map(|(tier, _)| tier.to_string()).collect();
    row.set_item("tiers", PyTuple::new(py, tiers)?)?;
    Ok(row)
}
