//! Chooses the plain values that go into the payload, and encodes them (`tierkeep::state::packed`).
//!
//! # Invariants
//!
//! - A value is measured before it is encoded, so one beyond the limits is refused without allocating.
//! - A container with anything but plain values in it is left to the walk, which also reports its errors.
//! - The size of the payload changes rarely, because every change allocates the slots again.

use std::collections::HashMap;

use pyo3::{
    Borrowed, ffi, intern,
    prelude::*,
    sync::critical_section::with_critical_section,
    types::{PyBytes, PyDict, PyFrozenSet, PyList, PySet, PyString, PyTuple},
};
use tierkeep::state::{
    Memory, Tensor,
    packed::{self, tag},
    value::{VALUE_DEPTH_MAX, Value},
};

use super::{Walk, leaf, limits::VALUES_MAX};

/// A shorter value costs less in the manifest than a reference does.
pub(super) const PACKED_BYTES_MIN: usize = 512;
/// The limit for all packed values of a rank. It covers everything that fits into a manifest.
const PACKED_BYTES_MAX: usize = 2 << 30;
/// Values that could be packed stay in the manifest until they have this many bytes together.
const INLINE_BYTES: usize = 256 << 10;
/// A shorter container is the structure of the state rather than data, and stays readable in the manifest,
pub(super) const ITEMS_MIN: usize = 64;
/// unless the manifest has this many values already.
const INLINE_VALUES: usize = 100_000;
/// From this length on, a str or bytes is copied straight from its object into the slot.
const BORROWED_BYTES_MIN: usize = 2048;

/// The sizes in bytes that the last walk found.
#[derive(Clone, Copy, Default)]
pub(super) struct Sizes {
    tensors: usize,
    /// The packed values with their padding.
    padded: usize,
}

impl Sizes {
    /// The first packed value changes the size of the slots. For large slots that pays off later.
    fn inline_bytes(self) -> usize {
        let share = if self.padded == 0 { self.tensors / 4096 } else { 0 };
        share.clamp(INLINE_BYTES, 16 * INLINE_BYTES)
    }

    /// The sizes for `packed` bytes of values. Rounding gives a restarted job the size that its slots have.
    fn next(self, tensors: usize, packed: usize) -> Self {
        let negligible = tensors / 256;
        let step = 1 << (packed / 8).max(negligible).max(INLINE_BYTES).ilog2();
        let padded = match packed {
            0 if self.padded <= negligible => self.padded,
            0 => 0,
            _ if (packed + 1..packed + 4 * step).contains(&self.padded) => self.padded,
            _ => (packed + 1).next_multiple_of(step),
        };
        Self { tensors, padded }
    }
}

/// The packed values of one walk. They must stay alive until they are copied.
#[derive(Default)]
pub(crate) struct Packed {
    buffer: Vec<u8>,
    /// Long values, each with the offset in `buffer` at which it belongs.
    borrowed: Vec<(usize, Long)>,
    count: usize,
    bytes: usize,
    /// The bytes of values that could have been packed.
    inline_bytes: usize,
}

/// A value that is copied straight from its object into the slot.
enum Long {
    /// A str or bytes.
    Text(Py<PyAny>),
    /// The contiguous memory of an array on the CPU, which `_owner` keeps alive.
    Memory { _owner: Py<PyAny>, start: usize, len: usize },
}

impl Long {
    fn bytes<'a>(&'a self, py: Python<'a>) -> PyResult<&'a [u8]> {
        match self {
            Self::Text(object) => bytes_of(object.bind(py)),
            Self::Memory { start, len, .. } => {
                // SAFETY: the owner is alive, and has these bytes. Like a tensor of the state, it must not
                // be changed during the save.
                Ok(unsafe { std::slice::from_raw_parts(*start as *const u8, *len) })
            }
        }
    }
}

impl Packed {
    /// Appends the tensor with the packed values, if there is one, to tensors of `bytes` together.
    pub(super) fn finish(
        &self,
        py: Python<'_>,
        (tensors, bytes): (&mut Vec<Tensor>, usize),
        sizes: &mut Sizes,
    ) -> PyResult<()> {
        *sizes = sizes.next(bytes, self.bytes);
        if sizes.padded == 0 {
            return Ok(());
        }
        let mut parts = Vec::new();
        let mut start = 0;
        for (end, long) in &self.borrowed {
            parts.extend([&self.buffer[start..*end], long.bytes(py)?]);
            start = *end;
        }
        parts.push(&self.buffer[start..]);
        // Only immutable parts can join a copy in the background.
        let is_immutable = self.borrowed.iter().all(|(_, long)| matches!(long, Long::Text(_)));
        let late = is_immutable && tensors.iter().any(|tensor| tensor.late);
        tensors.extend(packed::tensors(sizes.padded, parts.into_iter(), late));
        Ok(())
    }
}

/// The content of a str or bytes, which is valid as long as the object lives.
fn bytes_of<'a>(object: &'a Bound<'_, PyAny>) -> PyResult<&'a [u8]> {
    if object.is_exact_instance_of::<PyString>() {
        return Ok(object.cast::<PyString>()?.to_str()?.as_bytes());
    }
    Ok(object.cast::<PyBytes>()?.as_bytes())
}

impl<'py> Walk<'_, 'py> {
    /// Packs a container of `len` items if it is large and has only plain values.
    pub(super) fn pack_container(
        &mut self,
        object: &Bound<'py, PyAny>,
        len: usize,
    ) -> PyResult<Option<Value>> {
        if len < ITEMS_MIN && self.usage.inline_values < INLINE_VALUES {
            return Ok(None);
        }
        // The walk is inside the container already.
        self.pack(object, self.depth - 1, tag::BYTES)
    }

    /// Packs a value at `depth` if it is large and plain, and returns the reference to it.
    pub(super) fn pack(
        &mut self,
        object: &Bound<'py, PyAny>,
        depth: usize,
        bytes_tag: u8,
    ) -> PyResult<Option<Value>> {
        if self.hashed || self.options.job.is_none() {
            return Ok(None);
        }
        let mut measure = Encoder::new(self, None, bytes_tag);
        let is_plain = measure.value(object, depth).is_some();
        let Encoder { mut size, is_estimate, inner, .. } = measure;
        self.check_count(size.values)?;
        self.check_packed_bytes(size.bytes)?;
        if !is_plain || size.bytes < PACKED_BYTES_MIN {
            return Ok(None);
        }
        if self.packed.inline_bytes + size.bytes <= self.cache.sizes.inline_bytes() {
            self.packed.inline_bytes += size.bytes;
            return Ok(None);
        }
        if !self.options.sizes_only || is_estimate {
            let owned = size.bytes - size.borrowed;
            let reserved = self.packed.buffer.try_reserve(owned);
            reserved.map_err(|_| self.out_of_memory())?;
            let mut packed = std::mem::take(&mut self.packed);
            let mut encoder = Encoder::new(self, Some(&mut packed), bytes_tag);
            encoder.value(object, depth).ok_or_else(|| {
                self.refuse("another thread changed it during the save, or memory ran out")
            })?;
            size = encoder.size;
            self.packed = packed;
            self.check_packed_bytes(size.bytes)?;
        }
        if !inner.is_empty() && !self.in_object && !self.in_record {
            self.attributes.packed.push((self.path.clone(), object.clone().unbind(), inner));
        }
        self.usage.values += size.values;
        self.packed.bytes += size.bytes;
        self.packed.count += 1;
        Ok(Some(packed::reference(self.packed.count - 1)))
    }

    /// Packs the memory of a large, contiguous `array` on the CPU as a value of bytes.
    pub(super) fn pack_memory(&mut self, array: &Bound<'py, PyAny>) -> PyResult<Value> {
        let form = self.form(array, false)?;
        let len = form.bytes as usize;
        let is_contiguous = matches!(form.memory, Memory::Contiguous(_));
        if !is_contiguous || form.device.is_some() || len == 0 {
            return Err(self.refuse("an array whose bytes are not in one piece of host memory"));
        }
        // The limit is below 4 GiB, so the length fits into its four bytes.
        self.check_packed_bytes(len)?;
        let before = self.packed.buffer.len();
        self.packed.buffer.push(tag::BYTES);
        self.packed.buffer.extend((len as u32).to_le_bytes());
        let end = self.packed.buffer.len();
        let memory = Long::Memory { _owner: array.clone().unbind(), start: form.start, len };
        self.packed.borrowed.push((end, memory));
        self.packed.bytes += end - before + len;
        self.packed.count += 1;
        Ok(packed::reference(self.packed.count - 1))
    }

    /// About how many bytes the plan for copying the packed values takes.
    pub(super) fn plan_bytes(&self) -> usize {
        1024 * self.packed.borrowed.len()
    }

    fn check_packed_bytes(&self, more: usize) -> PyResult<()> {
        if self.packed.bytes + more > PACKED_BYTES_MAX {
            return Err(self.refuse(format!(
                "the state has more than {} GiB of plain values: put large data into arrays",
                PACKED_BYTES_MAX >> 30
            )));
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Default)]
struct Size {
    /// The values inside containers, counted as the walk does.
    values: usize,
    bytes: usize,
    /// The part of `bytes` that stays in Python's objects.
    borrowed: usize,
}

/// One pass over a value. Methods return `None` if the value cannot be packed.
struct Encoder<'a, 'py> {
    walk: &'a Walk<'a, 'py>,
    /// `None` to only measure.
    out: Option<&'a mut Packed>,
    bytes_tag: u8,
    size: Size,
    is_estimate: bool,
    /// The containers around the current value.
    open: Vec<*mut ffi::PyObject>,
    /// The sizes of large containers by identity and depth, so that a shared one is measured once.
    measured: HashMap<(*mut ffi::PyObject, usize), Size>,
    /// The addresses of the containers inside the value, apart from tuples.
    inner: Vec<usize>,
}

impl<'a, 'py> Encoder<'a, 'py> {
    fn new(walk: &'a Walk<'a, 'py>, out: Option<&'a mut Packed>, bytes_tag: u8) -> Self {
        let (size, open, measured, inner) = Default::default();
        Self { walk, out, bytes_tag, size, is_estimate: false, open, measured, inner }
    }

    #[inline]
    fn put(&mut self, tag: u8, bytes: &[u8]) -> Option<()> {
        self.size.bytes += 1 + bytes.len();
        if let Some(out) = &mut self.out {
            out.buffer.try_reserve(1 + bytes.len()).ok()?;
            out.buffer.push(tag);
            out.buffer.extend_from_slice(bytes);
        }
        Some(())
    }

    /// Writes `bytes` with their length. `owner` is the object whose content they are.
    fn text(&mut self, tag: u8, bytes: &[u8], owner: Option<&Bound<'py, PyAny>>) -> Option<()> {
        self.size.bytes += bytes.len();
        self.put(tag, &u32::try_from(bytes.len()).ok()?.to_le_bytes())?;
        match (owner.filter(|_| bytes.len() >= BORROWED_BYTES_MIN), &mut self.out) {
            (Some(_), None) => self.size.borrowed += bytes.len(),
            (Some(owner), Some(out)) => {
                out.borrowed.try_reserve(1).ok()?;
                out.borrowed.push((out.buffer.len(), Long::Text(owner.clone().unbind())));
            }
            (None, Some(out)) => {
                out.buffer.try_reserve(bytes.len()).ok()?;
                out.buffer.extend_from_slice(bytes);
            }
            (None, None) => {}
        }
        (self.size.bytes <= PACKED_BYTES_MAX).then_some(())
    }

    #[inline]
    fn value(&mut self, object: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        if depth > VALUE_DEPTH_MAX || self.size.values > VALUES_MAX {
            return None;
        }
        let ty = object.get_type_ptr();
        if ty == &raw mut ffi::PyLong_Type {
            let mut overflow = 0;
            // SAFETY: the object is an int, so the call cannot fail.
            let x =
                unsafe { ffi::PyLong_AsLongLongAndOverflow(object.as_ptr(), &raw mut overflow) };
            match i32::try_from(x) {
                _ if overflow != 0 => self.rare_number(object),
                Ok(small) => self.put(tag::INT32, &small.to_le_bytes()),
                Err(_) => self.put(tag::INT64, &x.to_le_bytes()),
            }
        } else if ty == &raw mut ffi::PyFloat_Type {
            self.put(tag::FLOAT, &object.extract::<f64>().ok()?.to_le_bytes())
        } else if ty == &raw mut ffi::PyUnicode_Type {
            self.str(object)
        } else if ty == &raw mut ffi::PyBytes_Type {
            self.text(self.bytes_tag, bytes_of(object).ok()?, Some(object))
        } else if ty == &raw mut ffi::PyBool_Type {
            self.put(if object.is_truthy().ok()? { tag::TRUE } else { tag::FALSE }, &[])
        } else if object.is_none() {
            self.put(tag::NONE, &[])
        } else if ty == &raw mut ffi::PyComplex_Type {
            self.rare_number(object)
        } else {
            self.container(object, depth)
        }
    }

    fn str(&mut self, object: &Bound<'py, PyAny>) -> Option<()> {
        if let Ok(bytes) = bytes_of(object) {
            return self.text(tag::STR, bytes, Some(object));
        }
        let encoded = object.call_method1("encode", ("utf-8", "surrogatepass")).ok()?;
        self.text(tag::STR, bytes_of(&encoded).ok()?, Some(&encoded))
    }

    fn rare_number(&mut self, object: &Bound<'py, PyAny>) -> Option<()> {
        if self.out.is_none() {
            // Converting is too slow to do it twice. No such number is shorter than this.
            self.is_estimate = true;
            return self.put(tag::OTHER_LEAF, &[0; 29]);
        }
        self.text(tag::OTHER_LEAF, &serde_json::to_vec(&leaf::plain(object)?.ok()?).ok()?, None)
    }

    fn container(&mut self, object: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        let identity = object.as_ptr();
        let before = self.size;
        if let Some(known) = self.measured.get(&(identity, depth)) {
            self.size.values += known.values;
            self.size.bytes += known.bytes;
            self.size.borrowed += known.borrowed;
            return Some(());
        }
        if self.open.contains(&identity) {
            return None;
        }
        if self.out.is_none() && !self.open.is_empty() && !object.is_exact_instance_of::<PyTuple>()
        {
            self.inner.push(identity as usize);
        }
        self.open.push(identity);
        self.children(object, depth + 1)?;
        self.open.pop();
        self.put(tag::END, &[])?;
        let bytes = self.size.bytes - before.bytes;
        if self.out.is_none() && bytes >= 4096 {
            let values = self.size.values - before.values;
            let borrowed = self.size.borrowed - before.borrowed;
            self.measured.insert((identity, depth), Size { values, bytes, borrowed });
        }
        Some(())
    }

    fn children(&mut self, object: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        let py = object.py();
        if let Ok(list) = object.cast_exact::<PyList>() {
            self.put(tag::LIST, &[])?;
            self.size.values += list.len();
            return list.iter().try_for_each(|item| self.value(&item, depth));
        }
        if let Ok(tuple) = object.cast_exact::<PyTuple>() {
            self.put(tag::TUPLE, &[])?;
            self.size.values += tuple.len();
            return tuple.iter_borrowed().try_for_each(|item| self.value(&item, depth));
        }
        if object.is_exact_instance_of::<PyDict>() {
            self.put(tag::DICT, &[])?;
            return self.dict(object, depth);
        }
        let empty = self.empty_like(object)?;
        self.text(tag::OTHER_CONTAINER, &serde_json::to_vec(&empty).ok()?, None)?;
        match empty {
            Value::Set(_) | Value::FrozenSet(_) => {
                object.try_iter().ok()?.try_for_each(|item| self.key(&item.ok()?, depth))
            }
            Value::Deque { .. } => {
                self.size.values += object.len().ok()?;
                object.try_iter().ok()?.try_for_each(|item| self.value(&item.ok()?, depth))
            }
            // An OrderedDict has an order of its own, which does not matter for its size.
            Value::OrderedDict(_) if self.out.is_some() => {
                self.size.values += object.len().ok()?;
                let rows = object.call_method0(intern!(py, "items")).ok()?;
                rows.try_iter().ok()?.try_for_each(|row| {
                    let (key, value) = row.ok()?.extract().ok()?;
                    self.key(&key, depth)?;
                    self.value(&value, depth)
                })
            }
            _ => self.dict(object, depth),
        }
    }

    /// Does not use the iterator of pyo3, which panics if another thread changes the dict.
    fn dict(&mut self, dict: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        let len = dict.len().ok()?;
        self.size.values += len;
        let mut at = 0;
        let mut key = std::ptr::null_mut();
        let mut value = std::ptr::null_mut();
        let mut next = || {
            // SAFETY: the object is a dict, and the call checks `at` against its current size.
            let found = unsafe {
                ffi::PyDict_Next(dict.as_ptr(), &raw mut at, &raw mut key, &raw mut value)
            };
            // SAFETY: the dict still holds both objects. No Python code has run since the call, and the
            // critical section keeps other threads out.
            let own = |x| unsafe { Borrowed::from_ptr(dict.py(), x) }.to_owned();
            (found != 0).then(|| [key, value].map(own))
        };
        while let Some([key, value]) = with_critical_section(dict, &mut next) {
            self.key(&key, depth)?;
            self.value(&value, depth)?;
        }
        (dict.len().ok()? == len).then_some(())
    }

    fn key(&mut self, key: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        self.size.values += usize::from(!key.is_exact_instance_of::<PyString>());
        self.value(key, depth)
    }

    /// An empty container of the same kind, for the kinds without a tag of their own.
    fn empty_like(&self, object: &Bound<'py, PyAny>) -> Option<Value> {
        let ty = object.get_type();
        let types = self.walk.types;
        let empty = if object.is_exact_instance_of::<PySet>() {
            Value::Set(Vec::new())
        } else if object.is_exact_instance_of::<PyFrozenSet>() {
            Value::FrozenSet(Vec::new())
        } else if ty.is(&types.ordered_dict) {
            Value::OrderedDict(Vec::new())
        } else if ty.is(&types.counter) {
            Value::Counter(Vec::new())
        } else if ty.is(&types.default_dict) {
            let factory = self.walk.factory(&object.getattr("default_factory").ok()?).ok()?;
            Value::DefaultDict { factory, entries: Vec::new() }
        } else if ty.is(&types.deque) {
            let maxlen = object.getattr("maxlen").ok()?.extract().ok()?;
            Value::Deque { maxlen, items: Vec::new() }
        } else {
            return None;
        };
        match self.walk.options.allow_pickle.filter(|names| !names.is_empty()) {
            Some(pickled) if pickled.contains(&leaf::name_of(&ty).ok()?) => None,
            _ => Some(empty),
        }
    }
}
