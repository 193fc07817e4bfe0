//! Records the strides, `requires_grad` and devices of tensors outside modules, and containers at two paths.
//!
//! The payload has every tensor in row-major order. But kernels round differently for a transposed matrix,
//! so an optimizer such as SOAP resumes bit for bit only if it gets its strides back. They are fields of
//! the record at the end of the tree (`tierkeep/_state/_script.py`), which all releases skip.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    sync::Arc,
};

use pyo3::{
    prelude::*,
    types::{PyDict, PyList, PyTuple},
};
use tierkeep::state::{Memory, TensorSpec, region::path_of, value::Value};

use super::{Form, join_path};
use crate::address::ByAddress;

pub(super) const RECORD_TYPE: &str = "tierkeep._merge:Gap";
const RECORD_KEY: &str = "tierkeep:script";
const RECORD_FIELD: &str = "tierkeep_script_";

#[derive(Default)]
pub(super) struct Attributes {
    /// In elements, for the tensors that are not contiguous.
    strides: serde_json::Map<String, serde_json::Value>,
    requires_grad: Vec<String>,
    /// The unsharded torch tensors, with their devices.
    placed: Vec<(Arc<TensorSpec>, Arc<Form>)>,
    /// Only then are the devices recorded. Tensors of modules count too.
    has_gpu: bool,
    /// The first path of each container. The reference keeps other objects from getting its address.
    containers: HashMap<usize, (String, Py<PyAny>), ByAddress>,
    aliases: Vec<[String; 2]>,
    /// The packed values, which the walk does not enter, with their paths and their containers' addresses.
    pub(super) packed: Vec<(String, Py<PyAny>, Vec<usize>)>,
    /// Only then is a record added. The trees of adapters that store files have no objects and no record.
    has_objects: bool,
}

impl Attributes {
    pub(super) fn add(&mut self, name: &str, form: &Form, requires_grad: bool, in_object: bool) {
        self.has_objects |= in_object;
        if requires_grad {
            self.requires_grad.push(name.into());
        }
        let item = form.dtype.bits() as isize / 8;
        if matches!(form.memory, Memory::Strided(_)) && form.writable() && item > 0 {
            self.strides
                .insert(name.into(), form.strides.iter().map(|stride| stride / item).collect());
        }
    }

    pub(super) fn add_device(&mut self, spec: &Arc<TensorSpec>, form: &Arc<Form>, in_module: bool) {
        self.has_gpu |= form.device.is_some();
        if !in_module && spec.part_of.as_ref().is_none_or(|(shape, _)| *shape == spec.shape) {
            self.placed.push((spec.clone(), form.clone()));
        }
    }

    pub(super) fn add_container(&mut self, path: &str, container: &Bound<'_, PyAny>) {
        match self.containers.entry(container.as_ptr() as usize) {
            Entry::Vacant(new) => _ = new.insert((path.into(), container.clone().unbind())),
            Entry::Occupied(first) => self.aliases.push([first.get().0.clone(), path.into()]),
        }
    }

    /// Adds the containers inside packed values that the walk has met at another path.
    pub(super) fn search_packed(&mut self, py: Python<'_>) -> PyResult<()> {
        for (path, value, inner) in std::mem::take(&mut self.packed) {
            if inner.iter().any(|address| self.containers.contains_key(address)) {
                self.search(&path, &mut Vec::new(), value.bind(py))?;
            }
        }
        Ok(())
    }

    /// `keys` lead from the packed value at `path` to `outer`.
    fn search<'py>(
        &mut self,
        path: &str,
        keys: &mut Vec<Bound<'py, PyAny>>,
        outer: &Bound<'py, PyAny>,
    ) -> PyResult<()> {
        let py = outer.py();
        let is_dict = outer.is_instance_of::<PyDict>();
        for (index, item) in outer.try_iter()?.enumerate() {
            let item = item?;
            let inner = if is_dict { outer.get_item(&item)? } else { item.clone() };
            keys.push(if is_dict { item } else { index.into_pyobject(py)?.into_any() });
            if let Some((first, _)) = self.containers.get(&(inner.as_ptr() as usize)) {
                let below = join_path(PyList::new(py, keys.iter())?.as_any())?;
                self.aliases.push([first.clone(), format!("{path}/{below}")]);
            }
            if inner.is_instance_of::<PyList>()
                || inner.is_instance_of::<PyTuple>()
                || inner.is_instance_of::<PyDict>()
            {
                self.search(path, keys, &inner)?;
            }
            keys.pop();
        }
        Ok(())
    }

    pub(super) fn record_in(self, tree: &mut Value) {
        if !self.aliases.is_empty()
            && let Some(Value::NamedTuple { fields, .. }) = record_of(tree, false)
        {
            fields
                .push(("aliases".into(), Value::Str(serde_json::json!(self.aliases).to_string())));
        }
        if self.has_gpu
            && !self.placed.is_empty()
            && let Some(Value::NamedTuple { fields, .. }) = record_of(tree, self.has_objects)
        {
            let mut names = BTreeMap::<&str, Vec<&str>>::new();
            for (spec, form) in &self.placed {
                let device = form.device.as_deref().unwrap_or("cpu");
                names.entry(device).or_default().push(path_of(&spec.name).0);
            }
            fields.push(("devices".into(), Value::Str(serde_json::json!(names).to_string())));
        }
        if !(self.strides.is_empty() && self.requires_grad.is_empty())
            && let Some(Value::NamedTuple { fields, .. }) = record_of(tree, self.has_objects)
        {
            let text = |json: serde_json::Value| Value::Str(json.to_string());
            fields.push(("strides".into(), text(self.strides.into())));
            fields.push(("requires_grad".into(), text(self.requires_grad.into())));
        }
    }
}

/// The record of a tree, which `may_add` adds if there is none. `None` if the root is no container.
fn record_of(tree: &mut Value, may_add: bool) -> Option<&mut Value> {
    fn last<T>(
        items: &mut Vec<T>,
        is_record: impl Fn(&T) -> bool,
        new: Option<T>,
    ) -> Option<&mut T> {
        if !items.last().is_some_and(is_record) {
            items.push(new?);
        }
        items.last_mut()
    }
    let new =
        may_add.then(|| Value::NamedTuple { type_name: RECORD_TYPE.into(), fields: Vec::new() });
    match tree {
        Value::Object(state) => record_of(state, may_add),
        Value::Dict(entries) | Value::OrderedDict(entries) | Value::DefaultDict { entries, .. } => {
            let key = Value::Str(RECORD_KEY.into());
            last(entries, |entry| entry.0 == key, new.map(|new| (key.clone(), new)))
                .map(|entry| &mut entry.1)
        }
        Value::NamedTuple { fields, .. } | Value::Dataclass { fields, .. } => {
            last(fields, |field| field.0 == RECORD_FIELD, new.map(|new| (RECORD_FIELD.into(), new)))
                .map(|field| &mut field.1)
        }
        Value::List(items) | Value::Tuple(items) => last(
            items,
            |item| matches!(item, Value::NamedTuple { type_name, .. } if type_name == RECORD_TYPE),
            new,
        ),
        _ => None,
    }
}
