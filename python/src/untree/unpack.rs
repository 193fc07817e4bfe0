//! Reads the packed values of a shard into Python objects.

use std::cell::Cell;

use pyo3::{
    exceptions::PyUnicodeDecodeError,
    intern,
    prelude::*,
    types::{PyBytes, PyString},
};
use tierkeep::{
    Error, Result,
    restore::{gather::packed::PackedReader, shard::ShardReader},
    state::{
        packed::{Build, Decoder, damaged, tag},
        value::Value,
    },
};

use super::Marks;
use crate::{
    errors::{Raise, exception},
    wait,
};

/// A packed value. All trees of a shard share its leaves, but each gets containers of its own, because
/// callers change them.
pub(crate) enum Unpacked {
    Leaf(Py<PyAny>),
    /// An empty container of the right kind, and its items.
    Container(Box<(Value, Vec<Unpacked>)>),
}

/// Returns the packed values of a shard, and a sentence for each damaged copy.
pub(crate) fn unpack(
    py: Python<'_>,
    shard: &ShardReader,
) -> PyResult<(Vec<Unpacked>, Vec<String>)> {
    let mut reader = PackedReader::of(shard);
    let Some(len) = reader.as_ref().map(PackedReader::bytes) else { return Ok(Default::default()) };
    let raised = Raised::default();
    let mut refill = |block: &mut Vec<u8>| {
        let mut moved = (reader.take(), std::mem::take(block));
        let read = move || {
            moved.0.iter_mut().try_for_each(|reader| reader.refill(&mut moved.1))?;
            Ok(moved)
        };
        let read = py.check_signals().and_then(|()| wait::apart(py, read));
        (reader, *block) = read.map_err(|e| raised.keep(e))?;
        Ok(())
    };
    let mut objects = Objects { marks: Marks::new(py, &[], &|_| None)?, raised: &raised };
    let values = Decoder::all(len, &mut refill, &mut objects)
        .map_err(|e| raised.0.take().unwrap_or_else(|| exception(py, &e)))?;
    let damaged = wait::apart(py, move || Ok(reader.map(PackedReader::finish)))?;
    Ok((values, damaged.unwrap_or_default()))
}

/// Carries a Python exception past the decoder, which knows only the errors of the core.
#[derive(Default)]
struct Raised(Cell<Option<PyErr>>);

impl Raised {
    fn keep(&self, error: PyErr) -> Error {
        let first = self.0.take().unwrap_or(error);
        self.0.set(Some(first));
        Error::Bug("a Python exception was lost".into())
    }
}

struct Objects<'a, 'py> {
    marks: Marks<'a, 'py>,
    raised: &'a Raised,
}

impl Build for Objects<'_, '_> {
    type Item = Unpacked;

    #[inline]
    fn leaf(&mut self, value: Value) -> Result<Unpacked> {
        let object = if let Value::Int(x) = value {
            let Ok(int) = x.into_pyobject(self.marks.py);
            int.into_any()
        } else {
            self.marks.value(&value).map_err(|e| self.raised.keep(e))?
        };
        Ok(Unpacked::Leaf(object.unbind()))
    }

    fn text(&mut self, tag: u8, len: usize, from: &mut Decoder<'_>) -> Result<Unpacked> {
        let py = self.marks.py;
        let bytes = PyBytes::new_with(py, len, |bytes| from.fill(bytes).raise(py));
        let object = bytes.and_then(|bytes| match tag {
            tag::STR => {
                PyString::from_encoded_object(&bytes, Some(c"utf-8"), Some(c"surrogatepass"))
                    .map(Bound::into_any)
            }
            tag::PICKLE => self.marks.mark(intern!(py, "Pickle"), (bytes,)),
            _ => Ok(bytes.into_any()),
        });
        match object {
            Ok(object) => Ok(Unpacked::Leaf(object.unbind())),
            Err(e) if e.is_instance_of::<PyUnicodeDecodeError>(py) => {
                Err(damaged("a str is not UTF-8"))
            }
            Err(e) => Err(self.raised.keep(e)),
        }
    }

    fn container(&mut self, empty: Value, items: Vec<Unpacked>) -> Result<Unpacked> {
        Ok(Unpacked::Container(Box::new((empty, items))))
    }
}
