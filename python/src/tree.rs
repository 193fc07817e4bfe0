//! Converts a Python state to the core's `State`: tensors become views into their memory, everything else
//! becomes a `Value`.
//!
//! This module walks the state and refuses what cannot be stored. It does not copy tensors, and it does
//! not restore a state (`tierkeep/_restore/_plan.py`).
//!
//! # Invariants
//!
//! - An object that a restore could not recreate is an error that names its path: a subclass of a plain
//!   type, an object without `state_dict`, a cycle.
//! - A tensor that occurs twice (same memory, type, shape and strides) is stored once.
//! - Walking a state that has not changed costs a few calls for each tensor. The cache finds a tensor by
//!   its identity, and the walk checks everything that can change without changing the identity.
//! - This code never imports torch or numpy.

mod form;
mod ndarray;
mod instance;
mod jax;
mod leaf;
mod leaves;
mod limits;
mod pack;
mod record;
mod sharded;
mod attributes;
mod walk;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use pyo3::{
    ffi, intern,
    prelude::*,
    types::{PyDict, PyList, PyTuple},
};
use tierkeep::state::{
    Memory, Tensor,
    path::{self, Key},
    value::Value,
};

use self::{
    attributes::Attributes,
    form::CachedTensor,
    limits::Usage,
    pack::{Packed, Sizes},
    sharded::KnownSharded,
};
pub(crate) use self::{
    form::{Form, form_of},
    leaves::list_leaves,
};
use crate::{
    address::ByAddress,
    device::OnDevice,
    errors::{invalid, unstorable},
    guard::Owned,
    types::{Numpy, Torch, Types},
};

/// The options of a walk.
#[derive(Default)]
pub(crate) struct WalkOptions<'a> {
    /// The types that may be pickled, as `module:QualName`.
    pub(crate) allow_pickle: Option<&'a HashSet<String>>,
    /// The tensors that may be copied after `save` has returned.
    pub(crate) owned: Option<&'a Owned>,
    /// The ranks that save, for tensors that say which ranks hold them. Without a job there is no
    /// payload, so no value is packed.
    pub(crate) job: Option<Job<'a>>,
    /// True if the result is not saved, so that packed values need only be measured.
    pub(crate) sizes_only: bool,
    /// True if JAX arrays stay on their devices until there is a slot. Otherwise the walk copies them to the
    /// host, where the ranks' copies can be compared.
    pub(crate) defers_jax: bool,
}

/// The ranks of a job.
#[derive(Clone, Copy)]
pub(crate) struct Job<'a> {
    /// This rank.
    pub(crate) rank: u32,
    /// The ranks that save, in ascending order.
    pub(crate) savers: &'a [u32],
}

/// What earlier walks have found out about tensors, by the identity of the Python object.
#[derive(Default)]
pub(crate) struct Cache {
    known: HashMap<usize, CachedTensor, ByAddress>,
    /// The same for tensors that are cut into boxes.
    sharded: HashMap<usize, KnownSharded, ByAddress>,
    /// The number of tensors that the last walk found.
    tensors: usize,
    sizes: Sizes,
}

impl Cache {
    /// Clears the cache if most of its objects are dead. Dead objects leave their entries behind.
    fn tidy(&mut self, seen: usize) {
        self.tensors = seen;
        if self.known.len() > 2 * seen + 1024 {
            self.known.clear();
        }
        if self.sharded.len() > 2 * seen + 1024 {
            self.sharded.clear();
        }
    }
}

/// The state of one walk.
struct Walk<'a, 'py> {
    py: Python<'py>,
    types: &'py Types,
    torch: Option<&'py Torch>,
    numpy: Option<&'py Numpy>,
    options: &'a WalkOptions<'a>,
    cache: &'a mut Cache,
    /// The escaped path of the current value. Empty at the root.
    path: String,
    /// The number of levels from the root to the current value, both included.
    depth: usize,
    /// The containers around the current value, by identity.
    open: Vec<*mut ffi::PyObject>,
    /// True inside a key of a dict or a set.
    hashed: bool,
    /// True while the walk is at a JAX array, which gives access to its own memory.
    lends: bool,
    /// True inside the state of a `torch.nn.Module`. There a `Parameter` is stored as a plain tensor, as
    /// PyTorch does.
    in_module: bool,
    usage: Usage,
    packed: Packed,
    tensor_bytes: usize,
    /// True inside a registered node of a JAX pytree.
    in_node: bool,
    /// True inside the state of any object.
    in_object: bool,
    /// True inside the record at the end of the tree, which has no tensors (`record.rs`).
    in_record: bool,
    attributes: Attributes,
    tensors: Vec<Tensor>,
    forms: Vec<Arc<Form>>,
    /// `by_start`: the last tensor that begins at an address. `before`: for each tensor, the previous one
    /// that begins at the same address.
    by_start: HashMap<usize, usize, ByAddress>,
    before: Vec<Option<usize>>,
    hold: Vec<Py<PyAny>>,
    keep: Vec<Py<PyAny>>,
    on_device: Vec<OnDevice>,
    /// The objects that only a pickle could store, and the path of the first. The walk continues after
    /// each, so that one error can name all types that `allow_pickle` lacks.
    unlisted: Option<(String, Vec<Bound<'py, PyAny>>)>,
}

/// The result of a walk.
pub(crate) struct Walked {
    pub(crate) tree: Value,
    pub(crate) tensors: Vec<Tensor>,
    /// Objects that must stay alive until `save` returns: every tensor, because other threads of the
    /// script may change the state, and objects that were created for this walk.
    pub(crate) hold: Vec<Py<PyAny>>,
    /// Objects that must stay alive until the copy in the background ends: the memory of late tensors.
    pub(crate) keep: Vec<Py<PyAny>>,
    /// The tensors that are on a device, in the order of `tensors`.
    pub(crate) on_device: Vec<OnDevice>,
    /// The memory of the packed values.
    pub(crate) packed: Packed,
}

/// Walks `state`.
pub(crate) fn walk(
    state: &Bound<'_, PyAny>,
    cache: &mut Cache,
    options: &WalkOptions<'_>,
) -> PyResult<Walked> {
    let mut walk = Walk::new(state.py(), cache, options)?;
    let mut tree = walk.root(state)?;
    if walk.usage.has_skipped() {
        drop(walk);
        walk = Walk::new(state.py(), cache, options)?;
        walk.usage.is_counted = true;
        tree = walk.root(state)?;
    }
    walk.done(tree)
}

/// The JSON as which a state's tree is stored. For tests and for people who want to see it.
#[pyfunction]
#[pyo3(signature = (state, allow_pickle = HashSet::new()))]
pub(crate) fn encode_tree(
    state: &Bound<'_, PyAny>,
    allow_pickle: HashSet<String>,
) -> PyResult<String> {
    let options = WalkOptions { allow_pickle: Some(&allow_pickle), ..WalkOptions::default() };
    let walked = walk(state, &mut Cache::default(), &options)?;
    let mut json = Vec::new();
    let py = state.py();
    walked
        .tree
        .write_json(&mut json)
        .map_err(|e| unstorable(py, &e.path, e.problem.to_string()))?;
    String::from_utf8(json).map_err(|e| invalid(py, e.to_string()))
}

/// Describes a torch tensor or numpy array as a dict: `dtype` (its name in manifests), `shape`, `device`,
/// `span` (the address of its first byte and the one after its last), `contiguous`, and `writable` (true
/// if it can be restored into).
#[pyfunction]
pub(crate) fn describe<'py>(tensor: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyDict>> {
    let py = tensor.py();
    let form = form_of(tensor)?.map_err(|why| invalid(py, why))?;
    let facts = PyDict::new(py);
    facts.set_item(intern!(py, "dtype"), form.dtype.name())?;
    facts.set_item(intern!(py, "shape"), PyTuple::new(py, &form.shape)?)?;
    facts.set_item(intern!(py, "device"), form.device.as_deref().unwrap_or("cpu"))?;
    facts.set_item(intern!(py, "span"), form.span)?;
    facts.set_item(intern!(py, "contiguous"), matches!(form.memory, Memory::Contiguous(_)))?;
    facts.set_item(intern!(py, "writable"), form.writable())?;
    Ok(facts)
}

/// A component of a path for Python: a str, an int, or a tuple with one str, which is the key as JSON.
fn key_to_python<'py>(py: Python<'py>, key: &Key) -> PyResult<Bound<'py, PyAny>> {
    Ok(match key {
        Key::Str(text) => text.into_pyobject(py)?.into_any(),
        Key::Index(index) => index.into_pyobject(py)?.into_any(),
        Key::Other(json) => PyTuple::new(py, [json])?.into_any(),
    })
}

/// Splits an escaped path into its keys.
#[pyfunction]
pub(crate) fn split_path<'py>(py: Python<'py>, path: &str) -> PyResult<Bound<'py, PyList>> {
    let keys = path::split(path).ok_or_else(|| {
        invalid(py, format!("{path:?} is not a valid path of a value in the state"))
    })?;
    let keys: PyResult<Vec<_>> = keys.iter().map(|key| key_to_python(py, key)).collect();
    PyList::new(py, keys?)
}

/// Joins keys to an escaped path. A key may be anything that is allowed as a key of a dict.
#[pyfunction]
pub(crate) fn join_path(keys: &Bound<'_, PyAny>) -> PyResult<String> {
    let mut joined = Vec::new();
    for key in keys.try_iter()? {
        let key = key?;
        let mut cache = Cache::default();
        let value = walk(&key, &mut cache, &WalkOptions::default())?.tree;
        let key = value.as_key();
        joined.push(key.map_err(|e| unstorable(keys.py(), "a key", e.problem.to_string()))?);
    }
    Ok(path::join(&joined))
}

/// True if the glob pattern matches the complete path.
#[pyfunction]
pub(crate) fn path_matches(pattern: &str, path: &str) -> bool {
    tierkeep::util::glob::matches(pattern, path)
}
