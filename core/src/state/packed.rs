//! Packed values: large plain values, which are stored in the payload instead of the manifest. FORMAT.md
//! describes the bytes.
//!
//! This module has the names and tags, and the decoder. The Python extension chooses the values and
//! encodes them, and `restore::gather::packed` reads them from a shard.
//!
//! # Invariants
//!
//! - No bytes make the decoder panic, nest deeper than a tree may, or announce more bytes than there are.

use std::sync::Arc;

pub use super::value::reference::{index_of, reference};
use super::{
    Memory, Tensor, TensorSpec,
    dtype::Dtype,
    headroom::Headroom,
    strided::Address,
    value::{VALUE_DEPTH_MAX, Value},
};
use crate::error::{Error, Result};

/// The name of the tensor with all packed values of a shard. No path has this name.
pub const TENSOR: &str = "~packed";
/// The name of the last entries of `State::tensors`, which are not tensors but the memory of [`TENSOR`].
pub(crate) const PART: &str = "~packed\0part";

/// The first byte of each value.
pub mod tag {
    pub const END: u8 = 0;
    pub const NONE: u8 = 1;
    pub const FALSE: u8 = 2;
    pub const TRUE: u8 = 3;
    pub const INT32: u8 = 4;
    pub const INT64: u8 = 5;
    pub const FLOAT: u8 = 6;
    pub const STR: u8 = 7;
    pub const BYTES: u8 = 8;
    pub const PICKLE: u8 = 9;
    pub const LIST: u8 = 10;
    pub const TUPLE: u8 = 11;
    pub const DICT: u8 = 12;
    pub const OTHER_LEAF: u8 = 13;
    pub const OTHER_CONTAINER: u8 = 14;
}

/// The entries to append to `State::tensors` for a [`TENSOR`] of `len` bytes: `parts`, then zeros.
pub fn tensors<'a>(
    len: usize,
    parts: impl Iterator<Item = &'a [u8]>,
    late: bool,
) -> impl Iterator<Item = Tensor> {
    let entry = move |name, start, len: usize| {
        let shape = vec![len as u64];
        let spec = TensorSpec { name, dtype: Dtype::U8, shape, part_of: None, held_by: Vec::new() };
        Tensor { spec: Arc::new(spec), memory: Memory::Contiguous(Address::read_only(start)), late }
    };
    let name = Arc::<str>::from(PART);
    let parts = parts.map(move |part| entry(name.clone(), part.as_ptr(), part.len()));
    std::iter::once(entry(TENSOR.into(), std::ptr::null(), len)).chain(parts)
}

/// The error for packed values that cannot be decoded.
pub fn damaged(why: impl Into<String>) -> Error {
    Error::damaged(format!("the tensor {TENSOR}"), why.into())
}

/// The error for a reference without a value.
#[must_use]
pub fn missing(index: usize) -> Error {
    damaged(format!("it has no value {index}"))
}

/// Creates the values that a [`Decoder`] finds.
pub trait Build {
    /// A decoded value.
    type Item;

    /// A value without children.
    fn leaf(&mut self, value: Value) -> Result<Self::Item>;

    /// A str, bytes or pickle of `len` bytes, which this function reads with [`Decoder::fill`].
    fn text(&mut self, tag: u8, len: usize, from: &mut Decoder<'_>) -> Result<Self::Item>;

    /// A container like `empty`. The items of a mapping are its keys and values in turn.
    fn container(&mut self, empty: Value, items: Vec<Self::Item>) -> Result<Self::Item>;
}

/// Decodes the bytes of [`TENSOR`], a block at a time.
pub struct Decoder<'a> {
    refill: &'a mut dyn FnMut(&mut Vec<u8>) -> Result<()>,
    block: Vec<u8>,
    at: usize,
    /// The bytes of the tensor after `block`.
    unread: usize,
    headroom: Headroom,
}

impl<'a> Decoder<'a> {
    /// Decodes all values of a tensor of `len` bytes. `refill` replaces a block with the next one.
    ///
    /// # Errors
    /// The bytes are damaged, memory is short, or `refill` or `build` failed.
    pub fn all<B: Build>(
        len: usize,
        refill: &'a mut dyn FnMut(&mut Vec<u8>) -> Result<()>,
        build: &mut B,
    ) -> Result<Vec<B::Item>> {
        Self { refill, block: Vec::new(), at: 0, unread: len, headroom: Headroom::default() }
            .items(build, 0)
    }

    /// Reads the next bytes.
    ///
    /// # Errors
    /// There are too few, or they cannot be read.
    pub fn fill(&mut self, mut into: &mut [u8]) -> Result<()> {
        while !into.is_empty() {
            if self.at == self.block.len() {
                if self.unread == 0 {
                    return Err(damaged("it ends inside a value"));
                }
                (self.refill)(&mut self.block)?;
                (self.at, self.unread) = (0, self.unread - self.block.len());
            }
            let (now, later) = into.split_at_mut(into.len().min(self.block.len() - self.at));
            now.copy_from_slice(&self.block[self.at..self.at + now.len()]);
            self.at += now.len();
            into = later;
        }
        Ok(())
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        if let Some(bytes) = self.block[self.at..].first_chunk() {
            self.at += N;
            return Ok(*bytes);
        }
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    fn length(&mut self) -> Result<usize> {
        let len = u32::from_le_bytes(self.array()?) as usize;
        if len > self.unread + self.block.len() - self.at {
            return Err(damaged("it ends inside a value"));
        }
        self.headroom.take(len).map(|()| len)
    }

    fn json(&mut self) -> Result<Value> {
        let mut json = vec![0; self.length()?];
        self.fill(&mut json)?;
        serde_json::from_slice(&json).map_err(|e| damaged(e.to_string()))
    }

    fn items<B: Build>(&mut self, build: &mut B, depth: usize) -> Result<Vec<B::Item>> {
        if depth > VALUE_DEPTH_MAX {
            return Err(damaged(format!("it is nested deeper than {VALUE_DEPTH_MAX} levels")));
        }
        let mut items = Vec::new();
        loop {
            self.headroom.take(size_of::<Value>())?;
            let [tag] = self.array()?;
            let item = match tag {
                tag::END => return Ok(items),
                tag::NONE => build.leaf(Value::None),
                tag::FALSE | tag::TRUE => build.leaf(Value::Bool(tag == tag::TRUE)),
                tag::INT32 => build.leaf(Value::Int(i32::from_le_bytes(self.array()?).into())),
                tag::INT64 => build.leaf(Value::Int(i64::from_le_bytes(self.array()?))),
                tag::FLOAT => build.leaf(Value::Float(u64::from_le_bytes(self.array()?))),
                tag::STR | tag::BYTES | tag::PICKLE => build.text(tag, self.length()?, self),
                tag::OTHER_LEAF => match self.json()? {
                    number @ (Value::BigInt(_) | Value::Complex(..)) => build.leaf(number),
                    _ => Err(damaged("it has a value of an unknown type")),
                },
                _ => self.container(tag, build, depth),
            }?;
            self.headroom.push(&mut items, item)?;
        }
    }

    fn container<B: Build>(&mut self, tag: u8, build: &mut B, depth: usize) -> Result<B::Item> {
        let mut empty = match tag {
            tag::LIST => Value::List(Vec::new()),
            tag::TUPLE => Value::Tuple(Vec::new()),
            tag::DICT => Value::Dict(Vec::new()),
            tag::OTHER_CONTAINER => self.json()?,
            _ => {
                return Err(damaged(format!(
                    "it has a value with the unknown tag {tag}: upgrade tierkeep if a newer \
                     version saved it"
                )));
            }
        };
        let items = self.items(build, depth + 1)?;
        let is_mapping = empty.entries_mut().is_some() && items.len().is_multiple_of(2);
        if !is_mapping && empty.items_mut().is_none() {
            return Err(damaged("it has a malformed container"));
        }
        build.container(empty, items)
    }
}

/// Builds [`Value`]s.
#[derive(Default)]
pub(crate) struct Values(Headroom);

impl Build for Values {
    type Item = Value;

    fn leaf(&mut self, value: Value) -> Result<Value> {
        Ok(value)
    }

    fn text(&mut self, tag: u8, len: usize, from: &mut Decoder<'_>) -> Result<Value> {
        let mut bytes = vec![0; len];
        from.fill(&mut bytes)?;
        match tag {
            tag::STR => Value::str(bytes).ok_or_else(|| damaged("a str is not UTF-8")),
            tag::PICKLE => Ok(Value::Pickle(bytes)),
            _ => Ok(Value::Bytes(bytes)),
        }
    }

    fn container(&mut self, mut empty: Value, items: Vec<Value>) -> Result<Value> {
        if let Some(entries) = empty.entries_mut() {
            self.0.take(size_of_val(&*items))?;
            *entries = Vec::with_capacity(items.len() / 2);
            let mut items = items.into_iter();
            entries.extend(std::iter::from_fn(|| items.next().zip(items.next())));
        } else if let Some(place) = empty.items_mut() {
            *place = items;
        }
        Ok(empty)
    }
}

/// Replaces each reference in a tree with the result of `value` for its index.
///
/// # Errors
/// Those of `value`.
pub fn replace(tree: &mut Value, value: &mut impl FnMut(usize) -> Result<Value>) -> Result<()> {
    if let Some(index) = index_of(tree) {
        *tree = value(index)?;
    } else if let Some(items) = tree.items_mut() {
        items.iter_mut().try_for_each(|item| replace(item, value))?;
    } else if let Some(entries) = tree.entries_mut() {
        entries.iter_mut().try_for_each(|(_, item)| replace(item, value))?;
    } else if let Value::NamedTuple { fields, .. } | Value::Dataclass { fields, .. } = tree {
        fields.iter_mut().try_for_each(|(_, item)| replace(item, value))?;
    } else if let Value::Object(state) = tree {
        replace(state, value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8], block_bytes: usize) -> Result<Vec<Value>> {
        let mut blocks = bytes.chunks(block_bytes);
        let mut refill = |block: &mut Vec<u8>| {
            *block = blocks.next().unwrap().to_vec();
            Ok(())
        };
        Decoder::all(bytes.len(), &mut refill, &mut Values::default())
    }

    const SAMPLE: &[u8] =
        b"\x0c\x07\x02\0\0\0ab\x0a\x04\xff\xff\xff\xff\x01\0\0\x0e\x0a\0\0\0{\"set\":[]}\x03\0\0";

    #[test]
    fn binary_encoded_values_decode_wherever_the_input_is_split_into_blocks() {
        let list = Value::List(vec![Value::Int(-1), Value::None]);
        let dict = Value::Dict(vec![(Value::Str("ab".into()), list)]);
        let expected = [dict, Value::Set(vec![Value::Bool(true)])];
        for block_bytes in 1..=SAMPLE.len() {
            assert_eq!(decode(SAMPLE, block_bytes).unwrap(), expected);
        }
    }

    #[test]
    fn malformed_binary_encoded_values_are_reported_as_corrupt() {
        let malformed: [&[u8]; 5] = [
            &[tag::LIST; 100_000],
            b"\x08\xff\xff\xff\xff\0",
            b"\x0c\x01\0\0",
            b"\x07\x01\0\0\0\xff\0",
            b"\x63\0\0",
        ];
        for bytes in (0..SAMPLE.len()).map(|len| &SAMPLE[..len]).chain(malformed) {
            assert!(matches!(decode(bytes, 7), Err(Error::Damaged { .. })), "{bytes:?}");
        }
    }
}
