//! The walk through the tree of a state: containers, paths and the names of tensors.

use std::{collections::HashMap, sync::Arc};

use pyo3::{
    intern,
    prelude::*,
    sync::critical_section::with_critical_section,
    types::{PyBytes, PyDict, PyFrozenSet, PyList, PySet, PyString, PyTuple},
};
use tierkeep::state::{
    Memory, Tensor, TensorSpec,
    packed::tag,
    path::{self, Key},
    value::{Lib, TensorRef, VALUE_DEPTH_MAX, Value},
};

use super::{
    Cache, Walk, WalkOptions, Walked,
    attributes::Attributes,
    form::{CachedTensor, Form, form_of},
    leaf,
    limits::{Usage, VALUES_MAX},
    pack::{PACKED_BYTES_MIN, Packed},
    sharded::KnownSharded,
};
use crate::{
    address::ByAddress,
    device::OnDevice,
    errors::unstorable,
    types::{is_sharded, types},
};

/// Smaller tensors are copied at once, because that takes less time than keeping their memory alive. Such
/// tensors are frequent: an optimizer has a step counter for each parameter.
const LATE_BYTES_MIN: u64 = 1024;

impl<'a, 'py> Walk<'a, 'py> {
    pub(super) fn new(
        py: Python<'py>,
        cache: &'a mut Cache,
        options: &'a WalkOptions<'a>,
    ) -> PyResult<Self> {
        let types = types(py)?;
        let tensors = cache.tensors;
        Ok(Self {
            py,
            types,
            torch: types.torch(py)?,
            numpy: types.numpy(py)?,
            options,
            cache,
            path: String::new(),
            depth: 1,
            open: Vec::new(),
            hashed: false,
            lends: false,
            in_module: false,
            usage: Usage::default(),
            packed: Packed::default(),
            tensor_bytes: 0,
            in_node: false,
            in_object: false,
            in_record: false,
            attributes: Attributes::default(),
            tensors: Vec::with_capacity(tensors),
            forms: Vec::with_capacity(tensors),
            by_start: HashMap::with_capacity_and_hasher(tensors, ByAddress::default()),
            before: Vec::with_capacity(tensors),
            hold: Vec::with_capacity(tensors),
            keep: Vec::new(),
            on_device: Vec::new(),
            unlisted: None,
        })
    }

    /// Converts the whole state.
    pub(super) fn root(&mut self, state: &Bound<'py, PyAny>) -> PyResult<Value> {
        let tree = self.value(state);
        let Some((place, objects)) = self.unlisted.take() else { return tree };
        let allowed = self.options.allow_pickle.cloned().unwrap_or_default();
        let why = PyModule::import(self.py, "tierkeep._state._pickles")?
            .call_method1("refusal", (objects, allowed))?;
        Err(unstorable(self.py, &place, why.extract::<String>()?))
    }

    pub(super) fn done(mut self, mut tree: Value) -> PyResult<Walked> {
        self.attributes.search_packed(self.py)?;
        std::mem::take(&mut self.attributes).record_in(&mut tree);
        self.reserve_for_save()?;
        self.cache.tidy(self.tensors.len());
        self.packed.finish(
            self.py,
            (&mut self.tensors, self.tensor_bytes),
            &mut self.cache.sizes,
        )?;
        Ok(Walked {
            tree,
            tensors: self.tensors,
            hold: self.hold,
            keep: self.keep,
            on_device: self.on_device,
            packed: self.packed,
        })
    }

    /// An error that says why the current value cannot be stored.
    pub(super) fn refuse(&self, why: impl Into<String>) -> PyErr {
        unstorable(self.py, self.place(), why)
    }

    /// The path of the current value, for messages.
    pub(super) fn place(&self) -> &str {
        if self.path.is_empty() { "the state" } else { &self.path }
    }

    /// Converts the value at the current path.
    pub(super) fn value(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Value> {
        self.check_count(1)?;
        self.usage.values += 1;
        if self.in_record
            && !path::is_gradient(&self.path)
            && (self.is_tensor(object)? || self.is_jax(object)?)
        {
            return self.array_in_record(object);
        }
        if self.is_exact_tensor(object) {
            return self.tensor(object, true);
        }
        if let Some(value) = self.known_sharded(object)? {
            return Ok(value);
        }
        let text_bytes = leaf::text_bytes(object);
        if text_bytes >= PACKED_BYTES_MIN
            && let Some(packed) = self.pack(object, self.depth, tag::BYTES)?
        {
            return Ok(packed);
        }
        self.reserve(1, text_bytes)?;
        if let Some(leaf) = leaf::plain(object) {
            return leaf.map_err(|why| self.refuse(why));
        }
        if let Ok(dict) = object.cast_exact::<PyDict>() {
            return self.container(object, |walk| {
                // Copy the entries first, because a `state_dict` below may change the dict.
                let rows: Vec<_> = with_critical_section(dict, || dict.iter().collect());
                walk.entries(rows.into_iter().map(Ok)).map(Value::Dict)
            });
        }
        if let Ok(list) = object.cast_exact::<PyList>() {
            return self.container(object, |walk| walk.items(&list.to_tuple()).map(Value::List));
        }
        if let Ok(tuple) = object.cast_exact::<PyTuple>() {
            return self.container(object, |walk| walk.items(tuple).map(Value::Tuple));
        }
        self.rarer(object)
    }

    fn rarer(&mut self, object: &Bound<'py, PyAny>) -> PyResult<Value> {
        let py = self.py;
        let ty = object.get_type();
        if let Some(pickle) = self.pickle(object)? {
            if let Value::Pickle(bytes) = &pickle {
                let copy = PyBytes::new_with(py, bytes.len(), |copy| {
                    copy.copy_from_slice(bytes);
                    Ok(())
                })?;
                if let Some(packed) = self.pack(&copy, self.depth, tag::PICKLE)? {
                    return Ok(packed);
                }
                self.reserve(0, 2 * bytes.len())?;
            }
            return Ok(pickle);
        }
        if let Some(leaf) = leaf::typed(self, object)? {
            return Ok(leaf);
        }
        if self.is_tensor(object)? {
            return self.tensor(object, false);
        }
        if let Some(torch) = self.torch
            && is_sharded(object)?
        {
            return self.sharded(object, torch);
        }
        if self.is_jax(object)? {
            return self.jax_array(object);
        }
        if object.cast_exact::<PySet>().is_ok() {
            return self.container(object, |walk| walk.hashed_items(object).map(Value::Set));
        }
        if object.cast_exact::<PyFrozenSet>().is_ok() {
            return self.container(object, |walk| walk.hashed_items(object).map(Value::FrozenSet));
        }
        // An OrderedDict has an order of its own, which the dict inside it does not have.
        let rows = |walk: &mut Self| {
            let rows = object.call_method0(intern!(py, "items"))?.try_iter()?;
            let rows: PyResult<Vec<_>> = rows.collect();
            walk.entries(rows?.into_iter().map(|row| row.extract()))
        };
        if ty.is(&self.types.ordered_dict) {
            return self.container(object, |walk| rows(walk).map(Value::OrderedDict));
        }
        if ty.is(&self.types.counter) {
            return self.container(object, |walk| rows(walk).map(Value::Counter));
        }
        if ty.is(&self.types.default_dict) {
            let factory = self.factory(&object.getattr("default_factory")?)?;
            return self.container(object, |walk| {
                Ok(Value::DefaultDict { factory, entries: rows(walk)? })
            });
        }
        if ty.is(&self.types.deque) {
            let maxlen = object.getattr("maxlen")?.extract()?;
            return self.container(object, |walk| {
                let items = PyTuple::new(py, object.try_iter()?.collect::<PyResult<Vec<_>>>()?)?;
                Ok(Value::Deque { maxlen, items: walk.items(&items)? })
            });
        }
        self.instance(object)
    }

    pub(super) fn is_exact_tensor(&self, object: &Bound<'py, PyAny>) -> bool {
        let ty = object.get_type_ptr().cast();
        self.torch
            .is_some_and(|torch| ty == torch.tensor.as_ptr() || ty == torch.parameter.as_ptr())
    }

    fn is_tensor(&self, object: &Bound<'py, PyAny>) -> PyResult<bool> {
        if let Some(torch) = self.torch
            && object.is_instance(torch.tensor.bind(self.py))?
        {
            return Ok(true);
        }
        Ok(self.numpy.is_some_and(|numpy| object.get_type().is(&numpy.ndarray)))
    }

    /// Packs a built-in container, or else calls `convert` for its children.
    fn container(
        &mut self,
        object: &Bound<'py, PyAny>,
        convert: impl FnOnce(&mut Self) -> PyResult<Value>,
    ) -> PyResult<Value> {
        let len = object.len()?;
        self.inside(object, |walk| match walk.pack_container(object, len)? {
            Some(packed) => Ok(packed),
            None => walk.reserve(len, 0).and_then(|()| convert(walk)),
        })
    }

    /// Calls `walk` for the children of `container`.
    pub(super) fn inside(
        &mut self,
        container: &Bound<'py, PyAny>,
        walk: impl FnOnce(&mut Self) -> PyResult<Value>,
    ) -> PyResult<Value> {
        if self.open.contains(&container.as_ptr()) {
            return Err(self.refuse("it contains itself"));
        }
        let is_of_script = !self.in_object && !self.in_record && !self.hashed;
        if is_of_script && !container.is_instance_of::<PyTuple>() {
            self.attributes.add_container(&self.path, container);
        }
        self.open.push(container.as_ptr());
        self.depth += 1;
        let value = self.counted(container, walk);
        self.depth -= 1;
        self.open.pop();
        value
    }

    /// Converts a child that has the same path as its parent.
    pub(super) fn same_place(&mut self, child: &Bound<'py, PyAny>) -> PyResult<Value> {
        if self.depth > VALUE_DEPTH_MAX {
            return Err(
                self.refuse(format!("the state is nested deeper than {VALUE_DEPTH_MAX} levels"))
            );
        }
        self.value(child)
    }

    /// Converts a child that is one level deeper.
    pub(super) fn child(&mut self, key: &Key, child: &Bound<'py, PyAny>) -> PyResult<Value> {
        self.below(&path::join(std::slice::from_ref(key)), child)
    }

    fn child_at(&mut self, key: &Value, child: &Bound<'py, PyAny>) -> PyResult<Value> {
        match key {
            // Most keys have no character that the core would escape.
            Value::Str(text) if is_plain(text) => self.below(text, child),
            _ => {
                let key = key.as_key().map_err(|e| self.refuse(e.problem.to_string()))?;
                self.child(&key, child)
            }
        }
    }

    fn below(&mut self, component: &str, child: &Bound<'py, PyAny>) -> PyResult<Value> {
        let length = self.path.len();
        if length > 0 {
            self.path.push('/');
        }
        self.path.push_str(component);
        let value = self.same_place(child);
        self.path.truncate(length);
        value
    }

    fn items(&mut self, items: &Bound<'py, PyTuple>) -> PyResult<Vec<Value>> {
        let mut values = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            // A tuple has at most isize::MAX items.
            let key = Key::Index(index as i64);
            values.push(match self.leaf_below(&item) {
                Some(value) => value?,
                None => self.child(&key, &item)?,
            });
        }
        Ok(values)
    }

    pub(super) fn entries(
        &mut self,
        rows: impl Iterator<Item = PyResult<(Bound<'py, PyAny>, Bound<'py, PyAny>)>>,
    ) -> PyResult<Vec<(Value, Value)>> {
        let mut entries = Vec::with_capacity(rows.size_hint().0);
        for row in rows {
            let (key, child) = row?;
            let key = self.key(&key)?;
            let value = match self.leaf_below(&child) {
                Some(value) => value?,
                None => self.child_at(&key, &child)?,
            };
            entries.push((key, value));
        }
        Ok(entries)
    }

    /// Converts plain leaves, which most children are. They need no path.
    fn leaf_below(&mut self, child: &Bound<'py, PyAny>) -> Option<PyResult<Value>> {
        if self.depth > VALUE_DEPTH_MAX || self.usage.values >= VALUES_MAX {
            return None;
        }
        if self.is_exact_tensor(child) {
            return None;
        }
        match leaf::text_bytes(child) {
            0 => {}
            PACKED_BYTES_MIN.. => return None,
            bytes => {
                if let Err(error) = self.reserve(0, bytes) {
                    return Some(Err(error));
                }
            }
        }
        let value = leaf::plain(child)?.ok()?;
        self.usage.values += 1;
        Some(Ok(value))
    }

    /// Converts a key of a dict. It has no path of its own, so an error in it names the dict.
    fn key(&mut self, key: &Bound<'py, PyAny>) -> PyResult<Value> {
        if let Ok(text) = key.cast_exact::<PyString>()
            && let Ok(text) = text.to_str()
        {
            self.reserve(0, text.len())?;
            return Ok(Value::Str(text.to_owned()));
        }
        let before = std::mem::replace(&mut self.hashed, true);
        let value = self.same_place(key);
        self.hashed = before;
        value
    }

    fn hashed_items(&mut self, items: &Bound<'py, PyAny>) -> PyResult<Vec<Value>> {
        items.try_iter()?.map(|item| self.key(&item?)).collect()
    }

    /// Converts a tensor. `exact` is true for a torch `Tensor` or `Parameter` that is not a subclass.
    fn tensor(&mut self, tensor: &Bound<'py, PyAny>, exact: bool) -> PyResult<Value> {
        if self.hashed {
            return Err(self.refuse("a tensor cannot be stored in a key of a dict or in a set"));
        }
        if let Some(torch) = self.torch.filter(|_| !exact)
            && is_sharded(tensor)?
        {
            return self.sharded(tensor, torch);
        }
        let form = match self.form(tensor, exact) {
            Ok(form) => form,
            Err(error) => return self.encoded(tensor)?.ok_or(error),
        };
        let (lib, param) = match self.torch {
            Some(torch) if exact || tensor.is_instance(torch.tensor.bind(self.py))? => {
                (Lib::Torch, !self.in_module && tensor.get_type().is(&torch.parameter))
            }
            _ => (Lib::Numpy, false),
        };
        let name = self.plain(tensor, tensor, form.clone());
        if !self.in_module && lib == Lib::Torch {
            let flag = |name| tensor.getattr(name)?.is_truthy();
            let learns = !param
                && flag(intern!(self.py, "requires_grad"))?
                && flag(intern!(self.py, "is_leaf"))?;
            self.attributes.add(&name, &form, learns, self.in_object);
        }
        Ok(Value::Tensor(TensorRef { name, lib, param, global: None }))
    }

    /// The name of a tensor that is not cut. If the walk meets the tensor for the first time, it is added
    /// to the state.
    pub(super) fn plain(
        &mut self,
        object: &Bound<'py, PyAny>,
        tensor: &Bound<'py, PyAny>,
        form: Arc<Form>,
    ) -> Arc<str> {
        // A box may have the same bytes, but its name cannot stand for a whole tensor.
        let tied = self.tied(&form).filter(|index| self.tensors[*index].spec.part_of.is_none());
        if let Some(index) = tied {
            return self.tensors[index].spec.name.clone();
        }
        let spec = self.spec(object, &form);
        self.add(object, tensor, form, spec.clone());
        spec.name.clone()
    }

    pub(super) fn form(&mut self, tensor: &Bound<'py, PyAny>, exact: bool) -> PyResult<Arc<Form>> {
        let identity = tensor.as_ptr() as usize;
        // The cached description covers everything only for an exact torch tensor.
        let torch = self.torch.filter(|_| exact);
        if let Some(torch) = torch
            && let Some(known) = self.cache.known.get(&identity)
            && known.still(tensor, torch).unwrap_or(false)
        {
            return Ok(known.form.clone());
        }
        let looked = form_of(tensor).map_err(|cause| {
            let error = self.refuse(format!("the {} has no data in memory", tensor.get_type()));
            error.set_cause(self.py, Some(cause));
            error
        })?;
        let form = Arc::new(looked.map_err(|why| self.refuse(why))?);
        if let Some(torch) = torch {
            self.cache.known.insert(identity, CachedTensor::of(tensor, torch, form.clone())?);
        }
        Ok(form)
    }

    /// The name of the tensor with this index.
    pub(super) fn name_of(&self, index: usize) -> &str {
        &self.tensors[index].spec.name
    }

    /// The name of a tensor at the current path.
    pub(super) fn place_name(&self) -> String {
        named(&self.path)
    }

    /// True if `path` is the current path.
    pub(super) fn is_here(&self, path: &str) -> bool {
        if self.path.is_empty() { path == path::join(&[]) } else { path == self.path }
    }

    pub(super) fn sharded_known(&self, tensor: &Bound<'py, PyAny>) -> Option<&KnownSharded> {
        self.cache.sharded.get(&(tensor.as_ptr() as usize))
    }

    pub(super) fn remember_sharded(&mut self, tensor: &Bound<'py, PyAny>, known: KnownSharded) {
        self.cache.sharded.insert(tensor.as_ptr() as usize, known);
    }

    pub(super) fn tied(&self, form: &Form) -> Option<usize> {
        if form.bytes == 0 {
            return None;
        }
        let mut next = self.by_start.get(&form.start).copied();
        while let Some(index) = next {
            if self.forms[index].is_tied_to(form) {
                return Some(index);
            }
            next = self.before[index];
        }
        None
    }

    /// Adds a tensor to the state. `object` is the object that an optimizer may own: the tensor itself,
    /// or the cut tensor of which it is a box.
    pub(super) fn add(
        &mut self,
        object: &Bound<'py, PyAny>,
        tensor: &Bound<'py, PyAny>,
        form: Arc<Form>,
        spec: Arc<TensorSpec>,
    ) {
        let index = self.tensors.len();
        // A JAX array is immutable. So it may be copied late too, as long as its memory stays alive.
        let owned = self.options.owned.is_some_and(|owned| {
            owned.contains(object) || !tensor.is(object) && (self.lends || owned.contains(tensor))
        });
        if let Some(torch) = self.torch
            && tensor.is_instance(torch.tensor.bind(self.py)).unwrap_or(false)
        {
            self.attributes.add_device(&spec, &form, self.in_module);
        }
        let on_device = form.device.is_some();
        let late = owned && form.bytes >= LATE_BYTES_MIN;
        if on_device {
            // torch keeps its memory until the copy is done (`record_stream`).
            self.on_device.push(OnDevice { index, tensor: tensor.clone().unbind(), late });
        } else if late {
            // The tensor object may get other memory. The storage keeps the memory that it has now.
            let storage = tensor.call_method0(intern!(self.py, "untyped_storage"));
            self.keep.push(storage.unwrap_or_else(|_| tensor.clone()).unbind());
        } else {
            self.hold.push(tensor.clone().unbind());
        }
        let memory = if on_device { Memory::InSlot } else { form.memory.clone() };
        self.tensors.push(Tensor { spec, memory, late });
        self.before.push(self.by_start.insert(form.start, index));
        self.tensor_bytes = self.tensor_bytes.saturating_add(form.bytes as usize);
        self.forms.push(form);
    }

    /// The spec of the last walk if it found the tensor at the same path, otherwise a new one.
    fn spec(&mut self, tensor: &Bound<'py, PyAny>, form: &Arc<Form>) -> Arc<TensorSpec> {
        let known = self.cache.known.get_mut(&(tensor.as_ptr() as usize));
        let mut known = known.filter(|known| Arc::ptr_eq(&known.form, form));
        if let Some(spec) = known.as_ref().and_then(|known| known.spec.as_ref())
            && *spec.name == *self.path
        {
            return spec.clone();
        }
        let spec = Arc::new(TensorSpec {
            name: named(&self.path).into(),
            dtype: form.dtype,
            shape: form.shape.clone(),
            part_of: None,
            held_by: Vec::new(),
        });
        if let Some(known) = &mut known {
            known.spec = Some(spec.clone());
        }
        spec
    }
}

/// The name of a tensor at an escaped path. The root has a name too.
fn named(place: &str) -> String {
    if place.is_empty() { path::join(&[]) } else { place.to_owned() }
}

/// True if a str is certainly written into a path as it is. This quick check also returns false for some
/// that are.
fn is_plain(text: &str) -> bool {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_');
    text.as_bytes().first().is_some_and(u8::is_ascii_alphabetic) && text.bytes().all(plain)
}
