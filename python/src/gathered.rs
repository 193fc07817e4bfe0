//! `Gathered`: the shards of all ranks of a checkpoint as one state, for `tierkeep.load`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use pyo3::{
    prelude::*,
    types::{PyDict, PyTuple},
};
use tierkeep::{
    catalog::resume_point::ResumeRequest,
    ids::{Rank, Step},
    restore::{differing::differing, gather, reader::Purpose, shard::ShardReader},
    state::value::TensorRef,
};

use crate::{errors::invalid, found::Found, reader::Reader, untree::marked, wait};

/// The shards of all ranks of one checkpoint.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct Gathered {
    /// In ascending order of ranks. The first shard has references to the others.
    shards: Vec<ShardReader>,
    state: gather::Gathered,
    /// The only shard, if there is only one. The tree then refers to its packed values.
    single: Option<Found>,
    skipped: Vec<String>,
}

impl Gathered {
    /// The rank whose shard has a tensor of the tree. `None` if that is the lowest rank.
    fn home(&self, tensor: &TensorRef) -> Option<Rank> {
        self.state.home(tensor).filter(|rank| *rank != self.shards[0].rank)
    }
}

#[pymethods]
impl Gathered {
    /// Opens the checkpoint that a resume would choose, or the one with this step and attempt.
    #[new]
    #[pyo3(signature = (reader, step = None, attempt = None))]
    fn open(
        py: Python<'_>,
        reader: &Reader,
        step: Option<u64>,
        attempt: Option<u32>,
    ) -> PyResult<Self> {
        let reader = reader.core().clone();
        wait::apart(py, move || {
            let request = ResumeRequest { step: step.map(Step), attempt, accept_older: false };
            let (reader, (key, savers, skipped)) = reader.choose_now(&request, Purpose::Read)?;
            let ranks: Vec<Rank> = savers.into_iter().map(Rank).collect();
            let mut shards = reader.shards(&key, &ranks)?;
            let state = gather::Gathered::read(&shards)?;
            shards[0].others = shards[1..].to_vec();
            let single = (shards.len() == 1).then(|| Found::new(shards[0].clone()));
            Ok(Self { shards, state, single, skipped })
        })
    }

    /// The shard of the lowest rank. It can read the tensors of all ranks.
    #[getter]
    fn found(&self) -> Found {
        Found::new(self.shards[0].clone())
    }

    /// A sentence for each newer checkpoint that was skipped.
    #[getter]
    fn skipped(&self) -> Vec<String> {
        self.skipped.clone()
    }

    /// The ranks, in ascending order.
    #[getter]
    fn ranks(&self) -> Vec<u32> {
        self.shards.iter().map(|shard| shard.rank.0).collect()
    }

    /// The tree of the state. Objects that Python must still create are markers of `_state._markers`.
    #[getter]
    fn tree<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let packed = self.single.as_ref().map(|shard| shard.packed(py)).transpose()?;
        marked(py, &self.state.tree, packed.unwrap_or_default(), &|tensor| self.home(tensor))
    }

    /// For each rank, the tensors of the tree that must be read from its shard, as `Found.tensors`
    /// returns them.
    #[getter]
    fn others<'py>(&self, py: Python<'py>) -> PyResult<BTreeMap<u32, Bound<'py, PyDict>>> {
        let tensors = self.state.tree.tensors().map_err(|e| invalid(py, e.to_string()))?;
        let mut tables: BTreeMap<u32, Bound<'py, PyDict>> = BTreeMap::new();
        let mut wanted: HashMap<Rank, HashSet<&str>> = HashMap::new();
        for (_, tensor) in &tensors {
            if let Some(rank) = self.home(tensor) {
                wanted.entry(rank).or_default().insert(&tensor.name);
            } else if let Some(global) = &tensor.global {
                let table = tables.entry(self.shards[0].rank.0).or_insert_with(|| PyDict::new(py));
                let shape = PyTuple::new(py, &global.shape)?;
                table.set_item(&*tensor.name, (global.dtype.name(), shape))?;
            }
        }
        for shard in &self.shards {
            let Some(names) = wanted.get(&shard.rank) else { continue };
            let table = tables.entry(shard.rank.0).or_insert_with(|| PyDict::new(py));
            let entries = shard.manifest().tensors.iter();
            for entry in entries.filter(|entry| names.contains(entry.name.as_str())) {
                table.set_item(&entry.name, (&entry.dtype, PyTuple::new(py, &entry.shape)?))?;
            }
        }
        Ok(tables)
    }

    /// The paths of values, other than tensors, that differ between the ranks.
    #[getter]
    fn differences(&self) -> Vec<&str> {
        self.state.differences.iter().map(String::as_str).collect()
    }

    /// A sentence that names these values, and the tensors at these paths whose bytes differ between the
    /// ranks. `None` if nothing differs.
    fn report(
        &self,
        py: Python<'_>,
        values: BTreeSet<String>,
        tensors: HashSet<String>,
    ) -> PyResult<Option<String>> {
        let shards = self.shards.clone();
        let mut all = wait::apart(py, move || Ok(differing(&shards, |p| tensors.contains(p))))?;
        all.extend(values);
        Ok((!all.is_empty()).then(|| gather::in_words(self.shards.len(), &all)))
    }
}
