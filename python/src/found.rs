//! `Found`: the part of a checkpoint that one rank restores, and how its tensors get into live memory.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    sync::OnceLock,
};

use pyo3::{
    prelude::*,
    types::{PyDict, PyTuple},
};
use tierkeep::{
    format::manifest::TensorEntry,
    ids::Rank,
    restore::{
        fill::ShardRestore,
        gather::packed::stored_tree,
        parts::Wanted,
        shard::{ShardReader, meta_of},
    },
    state::{
        Memory,
        copy::{Factors, Memory as CopyMemory},
        packed,
        region::{Region, name_of_all, path_of},
        strided::Address,
        value::{TensorRef, Value},
    },
};

use crate::{
    cuda::Gpu,
    errors::{Raise, invalid},
    sums::{factors_for, total},
    tree::{Form, form_of},
    untree::{Unpacked, marked, unpack},
    wait,
};

/// The part of one checkpoint that one rank restores.
#[pyclass(module = "tierkeep._tierkeep", frozen)]
pub(crate) struct Found {
    pub(crate) core: ShardReader,
    /// The tree, and its tensors that are cut into boxes.
    tree: OnceLock<(Value, Vec<TensorRef>)>,
    /// The packed values, and a sentence for each damaged copy of them.
    packed: OnceLock<(Vec<Unpacked>, Vec<String>)>,
}

impl Found {
    pub(crate) fn new(core: ShardReader) -> Self {
        Self { core, tree: OnceLock::new(), packed: OnceLock::new() }
    }

    fn value(&self, py: Python<'_>) -> PyResult<&(Value, Vec<TensorRef>)> {
        if let Some(tree) = self.tree.get() {
            return Ok(tree);
        }
        let mut value = stored_tree(&self.core).raise(py)?;
        let mut cut = Vec::new();
        value.for_each_tensor_mut(|tensor| {
            cut.extend(tensor.global.is_some().then(|| tensor.clone()))
        });
        cut.reverse(); // The order of the tree.
        Ok(self.tree.get_or_init(|| (value, cut)))
    }

    /// The packed values of the shard. The first call reads them.
    pub(crate) fn packed(&self, py: Python<'_>) -> PyResult<&[Unpacked]> {
        if let Some((values, _)) = self.packed.get() {
            return Ok(values);
        }
        let read = unpack(py, &self.core)?;
        Ok(&self.packed.get_or_init(|| read).0)
    }
}

/// Names what a target must receive. `str`: a tensor of this rank. `_builder.Part`: a box of a
/// tensor, as (name and shape of the tensor, offset and size of the box, the rank that has it or `None`).
#[derive(FromPyObject)]
enum Key {
    Unsharded(String),
    Part(String, Vec<u64>, Vec<u64>, Vec<u64>, Option<u32>),
}

/// The tensors that a turn sends to a GPU: `tierkeep._device.upload.Turn`.
struct Upload {
    tensors: Vec<Wanted>,
    gpu: Gpu,
    factors: Factors,
}

impl Upload {
    fn of(turn: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        let py = turn.py();
        let Some(gpu) = turn.getattr_opt("gpu")? else { return Ok(None) };
        let mut tensors = Vec::new();
        let mut sizes = Vec::new();
        for (key, target) in turn.getattr("uploads")?.extract::<Vec<(Key, Bound<'_, PyAny>)>>()? {
            let form = form_of(&target)?.map_err(|why| invalid(py, why))?;
            if form.device.is_none() || !matches!(form.memory, Memory::Contiguous(_)) {
                return Err(invalid(py, "only a contiguous tensor on a GPU can be uploaded to"));
            }
            sizes.push(form.bytes as usize);
            tensors.push(match key {
                Key::Unsharded(name) => {
                    let shape = form.shape.clone();
                    let offset = vec![0; shape.len()];
                    wanted(form, (name, shape), offset, None)
                }
                Key::Part(name, shape, offset, _, rank) => {
                    wanted(form, (name, shape), offset, rank)
                }
            });
        }
        let factors = factors_for(sizes.into_iter(), &turn.getattr("factors")?)?;
        // SAFETY: only that class has turns with this attribute.
        Ok(Some(Self { tensors, gpu: unsafe { Gpu::of(&gpu) }?, factors }))
    }
}

#[pymethods]
impl Found {
    /// Completed training steps.
    #[getter]
    fn step(&self) -> u64 {
        self.core.step().0
    }

    /// The number of the attempt that saved the checkpoint.
    #[getter]
    fn attempt(&self) -> u32 {
        self.core.key.attempt.number
    }

    /// The tree of the state. Objects that Python must still create are markers of `_state._markers`.
    #[getter]
    fn tree<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        marked(py, &self.value(py)?.0, self.packed(py)?, &|_| None)
    }

    /// The rank whose shard this is.
    #[getter]
    fn rank(&self) -> u32 {
        self.core.rank.0
    }

    /// The other ranks that saved the checkpoint.
    #[getter]
    fn other_ranks(&self) -> Vec<u32> {
        let savers = &self.core.manifest().identity.savers;
        savers.iter().copied().filter(|rank| *rank != self.core.rank.0).collect()
    }

    /// The shards of the other ranks.
    fn others(&self, py: Python<'_>) -> PyResult<Vec<Self>> {
        let core = self.core.clone();
        let ranks = self.other_ranks();
        let ranks: Vec<Rank> = ranks.into_iter().map(Rank).collect();
        let found = wait::apart(py, move || core.find_rest(&ranks))?;
        Ok(found.into_iter().map(Self::new).collect())
    }

    /// The tensors of the shard: a dict from name to (dtype as in safetensors, shape). For a tensor that
    /// is cut into boxes, name and shape are those of the whole tensor, with the name as in the tree
    /// (`path#`).
    #[getter]
    fn tensors<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let table = PyDict::new(py);
        // Many tensors have the same type and shape, and share one tuple.
        let mut forms = HashMap::new();
        for tensor in self.core.tensors().filter(|t| t.offset.is_none() && t.name != packed::TENSOR)
        {
            let form = match forms.entry((&tensor.dtype, &tensor.shape)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    new.insert((&tensor.dtype, PyTuple::new(py, &tensor.shape)?).into_pyobject(py)?)
                }
            };
            table.set_item(&tensor.name, &*form)?;
        }
        for tensor in &self.value(py)?.1 {
            if let Some(global) = &tensor.global {
                let shape = PyTuple::new(py, &global.shape)?;
                table.set_item(&*tensor.name, (global.dtype.name(), shape))?;
            }
        }
        Ok(table)
    }

    /// The boxes in the shard: (the name for all boxes of the tensor, `path#`; offset; shape).
    #[getter]
    fn boxes(&self) -> Vec<(String, Vec<u64>, Vec<u64>)> {
        let boxes = self.core.tensors().filter(|tensor| path_of(&tensor.name).1);
        let row = |tensor: &TensorEntry| {
            let Region { offset, shape } = tensor.region();
            (name_of_all(path_of(&tensor.name).0), offset, shape)
        };
        boxes.map(row).collect()
    }

    /// The tensors of this rank that other ranks store: a dict from name to rank.
    #[getter]
    fn elsewhere(&self) -> BTreeMap<&str, u32> {
        let manifest = self.core.manifest();
        let elsewhere = manifest.replicated.iter().flat_map(|r| r.elsewhere(self.core.rank.0));
        elsewhere.map(|tensor| (tensor.name.as_str(), tensor.saver)).collect()
    }

    /// What the user gave to `save`, and added later: a dict of `metrics`, `tags` and `saved_unix_ms`.
    #[getter]
    fn meta<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let core = self.core.clone();
        // If the storage with the later notes does not answer, return what the manifest has.
        let result = wait::apart(py, move || {
            Ok(meta_of(&core).unwrap_or_else(|_| core.manifest().meta.clone()))
        })?;
        let meta = PyDict::new(py);
        let metrics = PyDict::new(py);
        for (name, value) in &result.metrics {
            metrics.set_item(name, value)?;
        }
        meta.set_item("metrics", metrics)?;
        meta.set_item("tags", PyTuple::new(py, &result.tags)?)?;
        meta.set_item("saved_unix_ms", result.saved_unix_ms)?;
        Ok(meta)
    }

    /// Copies tensors, or boxes of them, into torch tensors or numpy arrays. Each item of `turns` is a
    /// list of (key, target). A target has the type and shape of what it receives, is on the CPU, and
    /// shares no memory with other targets of the same turn. All targets of a turn are filled before the
    /// next turn is requested. A turn may also have an [`Upload`], and then gets its `sums`. Returns the tier
    /// that most bytes came from, and a sentence for each damaged copy.
    #[pyo3(signature = (turns, threads = None))]
    fn read(
        &self,
        py: Python<'_>,
        turns: &Bound<'_, PyAny>,
        threads: Option<usize>,
    ) -> PyResult<(String, Vec<String>)> {
        let table: HashMap<_, _> = self.core.tensors().map(|t| (t.name.as_str(), t)).collect();
        let mut reading = ShardRestore::of(self.core.clone());
        for turn in turns.try_iter()? {
            let turn = turn?;
            let upload = Upload::of(&turn)?;
            let targets: Vec<(Key, Bound<'_, PyAny>)> = turn.extract()?;
            let mut restorable = HashMap::with_capacity(targets.len());
            let mut parts = Vec::new();
            let mut owners = vec![turn.clone().unbind()];
            for (key, target) in targets {
                match key {
                    Key::Unsharded(name) => {
                        let entry = table.get(name.as_str()).copied();
                        let memory = self.place(py, &name, &target, entry)?;
                        restorable.insert(name, memory);
                    }
                    Key::Part(name, shape, offset, size, rank) => {
                        let form = place_in(py, &name, &target)?;
                        if form.shape != size {
                            let why = format!(
                                "{name}: cannot read a slice of shape {size:?} into a tensor of \
                                 shape {:?}",
                                form.shape
                            );
                            return Err(invalid(py, why));
                        }
                        parts.push(wanted(form, (name, shape), offset, rank));
                    }
                }
                owners.push(target.unbind());
            }
            let sums;
            (reading, sums) = wait::apart(py, move || {
                // SAFETY: `place_in` and `Upload::of` have checked each target: its memory has the tensor's
                // size and is writable. `owners` keeps it alive. `_restore` passes each memory once, and the
                // caller of `restore` does not access the state until it returns.
                let filled = unsafe {
                    let sums = match &upload {
                        Some(Upload { tensors, gpu, factors }) => {
                            reading.upload(tensors, (gpu, factors), &restorable, threads).map(Some)
                        }
                        None => reading.fill(&restorable, threads).map(|()| None),
                    };
                    sums.and_then(|sums| reading.fill_parts(&parts, threads).map(|()| sums))
                };
                drop(owners);
                filled.map(|sums| (reading, sums))
            })?;
            if let Some(sums) = sums {
                turn.setattr("sums", sums.into_iter().map(total).collect::<Vec<_>>())?;
            }
        }
        let report = wait::apart(py, move || Ok(reading.finish()))?;
        let mut damaged = self.packed.get().map(|(_, damaged)| damaged.clone()).unwrap_or_default();
        damaged.retain(|sentence| !report.damaged.contains(sentence));
        damaged.extend(report.damaged);
        Ok((report.tier.to_string(), damaged))
    }
}

impl Found {
    /// The memory of a target, if the tensor fits into it.
    fn place(
        &self,
        py: Python<'_>,
        name: &str,
        target: &Bound<'_, PyAny>,
        entry: Option<&TensorEntry>,
    ) -> PyResult<CopyMemory> {
        let refuse = |why: String| invalid(py, format!("{name}: {why}"));
        let entry = entry.ok_or_else(|| refuse("the checkpoint has no such tensor".into()))?;
        let form = place_in(py, name, target)?;
        if form.dtype.name() != entry.dtype || form.shape != entry.shape {
            return Err(refuse(format!(
                "saved as {} {:?}, but the target tensor is {} {:?}",
                entry.dtype, entry.shape, form.dtype, form.shape
            )));
        }
        match form.memory {
            Memory::Contiguous(address) => Ok(CopyMemory::Bytes(address)),
            Memory::Strided(strided) => Ok(CopyMemory::Strided(strided)),
            Memory::InSlot => Err(refuse("the target tensor has no host memory".into())),
        }
    }
}

/// Type, shape and memory of a target, if it can be written to.
fn place_in(py: Python<'_>, name: &str, target: &Bound<'_, PyAny>) -> PyResult<Form> {
    let refuse = |why: String| invalid(py, format!("{name}: {why}"));
    let form = form_of(target)?.map_err(refuse)?;
    if form.device.is_some() || !form.writable() {
        return Err(refuse("the target cannot be written to".into()));
    }
    Ok(form)
}

/// The request for a box of the tensor with this name and shape.
fn wanted(
    form: Form,
    (name, shape): (String, Vec<u64>),
    offset: Vec<u64>,
    rank: Option<u32>,
) -> Wanted {
    let start = Address::new(std::ptr::with_exposed_provenance_mut(form.start));
    let region = Region { offset, shape: form.shape };
    let dtype = form.dtype;
    let strides = form.strides;
    Wanted { name, rank: rank.map(Rank), dtype, shape, region, start, strides }
}
