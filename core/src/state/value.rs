//! The tree of a state, with everything that is not a tensor. The manifest stores it as JSON, and
//! decoding gives the same values with the same types.
//!
//! `null`, booleans, strs, lists and small ints are themselves in JSON. Every other value is an object
//! with one key, its type (`{"tuple": [1, "a"]}`, `{"float": "0.1"}`), so that a person and `jq` can read
//! it. The table of these keys is in `value/decode.rs`.
//!
//! This module does not own:
//! - walking Python objects, and refusing those that cannot be stored
//! - importing the types that a value names: the code that rebuilds the objects decides which types may
//!   be imported
//! - the tensors' bytes, shapes and dtypes: a [`TensorRef`] is a key of the manifest's tensor table
//!
//! # Invariants
//!
//! - An encoded value decodes to the same value, to the last bit of a NaN.
//! - A value deeper than [`VALUE_DEPTH_MAX`] can be neither encoded nor decoded. A value longer than
//!   [`VALUE_BYTES_MAX`] cannot be encoded, and the error names its longest leaf.
//! - A value at the depth limit can still be parsed with the manifest around it.
//! - No tensor is in a key or in a set: its path would not be the same in every process.
//! - No JSON makes [`Value::decode`] panic.
//!
//! Clone, comparison and drop are recursive. Code that builds a value from untrusted input must count its
//! depth while it builds.

mod decode;
mod encode;
pub(super) mod reference;
#[cfg(test)]
mod tests;

use std::{convert::Infallible, sync::Arc};

pub(crate) use self::encode::{EncodeError, EncodeProblem};
use super::{
    dtype::Dtype,
    path::{GRADIENTS, Key},
};

/// The maximum depth of a value in levels. A leaf is one level.
///
/// `serde_json` parses 127 levels of JSON. The container that needs most is a dict, with three levels
/// (object, rows, row) for each level of the value. The leaf that needs most is a `torch.Size` with a
/// huge dimension, also with three. So a value needs 39 * 3 + 3 = 120 levels at most, and
/// [`JSON_LEVELS_AROUND_MAX`] are left for the manifest.
pub const VALUE_DEPTH_MAX: usize = 40;

/// The maximum number of JSON levels around an encoded value.
pub(crate) const JSON_LEVELS_AROUND_MAX: usize = 7;

const _: () = assert!((VALUE_DEPTH_MAX - 1) * 3 + 3 + JSON_LEVELS_AROUND_MAX == 127);

/// The maximum length of a tree as JSON, in bytes. The manifest that contains the tree has the same
/// limit.
pub const VALUE_BYTES_MAX: u64 = 1 << 30;

/// A value of the state tree.
///
/// Type names are written as `module:QualName`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Value {
    /// `None`
    None,
    /// `True` or `False`
    Bool(bool),
    /// An int of 64 bits. [`Value::int`] chooses between this and [`Value::BigInt`].
    Int(i64),
    /// An int beyond 64 bits.
    BigInt(BigInt),
    /// A float, by its bits.
    Float(u64),
    /// A complex, by the bits of its real and its imaginary part.
    Complex(u64, u64),
    /// A str. [`Value::str`] chooses between this and [`Value::SurrogateStr`].
    Str(String),
    /// A str with lone surrogates, which file names in other encodings have.
    SurrogateStr(SurrogateStr),
    /// `bytes`
    Bytes(Vec<u8>),
    /// `list`
    List(Vec<Value>),
    /// `tuple`
    Tuple(Vec<Value>),
    /// `dict`, in insertion order, with keys of any kind.
    Dict(Vec<(Value, Value)>),
    /// `collections.OrderedDict`
    OrderedDict(Vec<(Value, Value)>),
    /// `collections.defaultdict`
    DefaultDict {
        /// The type name of the function that makes missing values.
        factory: Option<String>,
        /// Keys and values, as in a dict.
        entries: Vec<(Value, Value)>,
    },
    /// `collections.Counter`
    Counter(Vec<(Value, Value)>),
    /// `set`
    Set(Vec<Value>),
    /// `frozenset`
    FrozenSet(Vec<Value>),
    /// `collections.deque`
    Deque {
        /// The maximum length. A full deque drops an item at the other end.
        maxlen: Option<u64>,
        /// From left to right.
        items: Vec<Value>,
    },
    /// An instance of a `NamedTuple`.
    NamedTuple {
        /// The name of its type.
        type_name: String,
        /// Names and values of the fields, in the order of the tuple.
        fields: Vec<(String, Value)>,
    },
    /// An instance of a dataclass.
    Dataclass {
        /// The name of its type.
        type_name: String,
        /// Names and values of the fields, in the order of the class.
        fields: Vec<(String, Value)>,
    },
    /// A member of an enum.
    Enum {
        /// The name of its type.
        type_name: String,
        /// The member's name.
        name: String,
    },
    /// A numpy scalar.
    NumpyScalar {
        /// The dtype as numpy writes it, with the byte order: `<f4`.
        dtype: String,
        /// The scalar's bytes, in that byte order.
        bytes: Vec<u8>,
    },
    /// `torch.dtype`, as in `bfloat16`.
    TorchDtype(String),
    /// `torch.Size`
    TorchSize(Vec<i64>),
    /// `torch.device`, as in `cuda:0`.
    TorchDevice(String),
    /// A `pathlib` path.
    Path(String),
    /// The `state_dict()` of an object. It adds no component to the path: the state has the path of its
    /// object.
    Object(Box<Value>),
    /// A tensor.
    Tensor(TensorRef),
    /// A pickle. Written and read only for types that the user allowed by name.
    Pickle(Vec<u8>),
}

/// A reference from the tree to a tensor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TensorRef {
    /// Key of the manifest's tensor table. Two leaves may name the same tensor (tied weights). If the
    /// tensor is cut into boxes, the name is `path#` and stands for the boxes of all ranks
    /// (`state::region`).
    pub name: Arc<str>,
    /// The library in which a restore creates the tensor.
    pub lib: Lib,
    /// True if the tensor was a `Parameter`.
    pub param: bool,
    /// Type and shape of the whole tensor, if it is cut into boxes.
    pub global: Option<Arc<GlobalTensor>>,
}

/// Type and shape of a tensor that is cut into boxes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GlobalTensor {
    /// Element type.
    pub dtype: Dtype,
    /// Shape in elements.
    pub shape: Vec<u64>,
}

/// The library that a tensor belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lib {
    /// `torch.Tensor`
    Torch,
    /// `numpy.ndarray`
    Numpy,
    /// `jax.Array`
    Jax,
}

impl Lib {
    /// The name in manifests.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Torch => "torch",
            Self::Numpy => "numpy",
            Self::Jax => "jax",
        }
    }

    /// The inverse of [`name`](Self::name).
    #[must_use]
    pub(crate) fn parse(name: &str) -> Option<Self> {
        [Self::Torch, Self::Numpy, Self::Jax].into_iter().find(|lib| lib.name() == name)
    }
}

/// An int beyond 64 bits, as hex digits. Converting an int to or from hex takes time that grows with its
/// length; to or from decimal it grows with the square. Only [`Value::int`] makes a `BigInt`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BigInt(String);

impl BigInt {
    /// `0x` and the digits, after a `-` if the int is negative. The same as `format(x, "#x")` in Python.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.0
    }

    /// The int, if it fits into a `u64`.
    #[must_use]
    pub(crate) fn as_u64(&self) -> Option<u64> {
        u64::from_str_radix(self.0.strip_prefix("0x")?, 16).ok()
    }
}

/// A str with at least one lone surrogate. Only [`Value::str`] makes one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SurrogateStr(Vec<u8>);

impl SurrogateStr {
    /// The bytes that `str.encode("utf-8", "surrogatepass")` returns.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The position of a child in its parent.
enum Place<'a> {
    /// The child has the path of its parent.
    Same,
    Index(usize),
    Field(&'a str),
    Key(&'a Value),
    /// The child is a key of a dict or a member of a set. It has no path.
    Hashed,
}

impl Place<'_> {
    /// The child's path component. The parent must be checked already, because this does not check the
    /// key again.
    fn key(&self) -> Option<Key> {
        match self {
            Self::Same | Self::Hashed => None,
            // A Vec has at most isize::MAX items.
            Self::Index(index) => Some(Key::Index(*index as i64)),
            Self::Field(name) => Some(Key::Str((*name).to_owned())),
            Self::Key(key) => Some(encode::key(key)),
        }
    }
}

impl Value {
    /// Parses an int: decimal if it fits into 64 bits, otherwise hex as in `-0x1f`. `None` for every
    /// other text, also for a second spelling of a number (`-0`, `007`, `+1`, `0x1`).
    #[must_use]
    pub fn int(text: &str) -> Option<Self> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        if let Some(hex) = digits.strip_prefix("0x") {
            let canonical = !hex.starts_with('0') && !hex.is_empty() && crate::ids::is_hex(hex);
            return (canonical && !fits(text.starts_with('-'), hex))
                .then(|| Self::BigInt(BigInt(text.into())));
        }
        let leading_zero = digits.starts_with('0') && text != "0";
        let only_digits = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        text.parse().ok().filter(|_| only_digits && !leading_zero).map(Self::Int)
    }

    /// The float `x`.
    #[must_use]
    pub fn float(x: f64) -> Self {
        Self::Float(x.to_bits())
    }

    /// The str with these bytes. They are UTF-8 in which surrogates may occur, as
    /// `str.encode("utf-8", "surrogatepass")` returns them. `None` for any other bytes.
    #[must_use]
    pub fn str(bytes: Vec<u8>) -> Option<Self> {
        let bytes = match String::from_utf8(bytes) {
            Ok(text) => return Some(Self::Str(text)),
            Err(error) => error.into_bytes(),
        };
        // A surrogate is ED A0..BF 80..BF, and ED occurs only as the first byte of a character. Replace
        // each surrogate by a valid character of three bytes: then everything must be UTF-8.
        let mut lawful = bytes.clone();
        let mut at = 0;
        while let Some([a, b, c]) = lawful.get_mut(at..at + 3) {
            if *a == 0xED && (0xA0..=0xBF).contains(b) && (0x80..=0xBF).contains(c) {
                (*a, *b, *c) = (0xEE, 0x80, 0x80);
            }
            at += 1;
        }
        std::str::from_utf8(&lawful).ok().map(|_| Self::SurrogateStr(SurrogateStr(bytes)))
    }

    /// This value as a key of a dict, which is one component of a path.
    ///
    /// # Errors
    /// The value is too deep, or has a tensor in it.
    pub fn as_key(&self) -> Result<Key, EncodeError> {
        self.check_at(1, true).map_err(Trail::error)?;
        Ok(encode::key(self))
    }

    /// All tensors of the state with their paths, in the order of the tree. Gradients are left out.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn tensors(&self) -> Result<Vec<(Vec<Key>, &TensorRef)>, EncodeError> {
        self.check()?;
        let mut found = Vec::new();
        self.find_tensors(&mut Vec::new(), &mut found);
        Ok(found)
    }

    fn find_tensors<'a>(&'a self, path: &mut Vec<Key>, found: &mut Vec<(Vec<Key>, &'a TensorRef)>) {
        if let Self::Tensor(tensor) = self {
            found.push((path.clone(), tensor));
        }
        let Ok(()) = self.each_child::<Infallible>(&mut |place, child| {
            // Most children are plain leaves. Skip them before their key is made.
            if matches!(place, Place::Hashed | Place::Field(GRADIENTS)) || child.is_plain() {
                return Ok(());
            }
            let depth = path.len();
            path.extend(place.key());
            child.find_tensors(path, found);
            path.truncate(depth);
            Ok(())
        });
    }

    /// Calls `change` for every tensor of the tree, in no order.
    pub fn for_each_tensor_mut(&mut self, mut change: impl FnMut(&mut TensorRef)) {
        let mut todo = vec![self];
        while let Some(value) = todo.pop() {
            match value {
                Self::Tensor(tensor) => change(tensor),
                Self::List(items) | Self::Tuple(items) | Self::Deque { items, .. } => {
                    todo.extend(items);
                }
                Self::Dict(entries)
                | Self::OrderedDict(entries)
                | Self::Counter(entries)
                | Self::DefaultDict { entries, .. } => {
                    todo.extend(entries.iter_mut().map(|(_, value)| value));
                }
                Self::NamedTuple { fields, .. } | Self::Dataclass { fields, .. } => {
                    todo.extend(fields.iter_mut().map(|(_, value)| value));
                }
                Self::Object(state) => todo.push(state),
                // Sets have no tensors.
                _ => {}
            }
        }
    }

    /// The items of a sequence or a set.
    pub(crate) fn items_mut(&mut self) -> Option<&mut Vec<Self>> {
        match self {
            Self::List(items)
            | Self::Tuple(items)
            | Self::Set(items)
            | Self::FrozenSet(items)
            | Self::Deque { items, .. } => Some(items),
            _ => None,
        }
    }

    /// The entries of a mapping.
    pub(crate) fn entries_mut(&mut self) -> Option<&mut Vec<(Self, Self)>> {
        match self {
            Self::Dict(entries)
            | Self::OrderedDict(entries)
            | Self::Counter(entries)
            | Self::DefaultDict { entries, .. } => Some(entries),
            _ => None,
        }
    }

    /// Checks that this value can be stored. Encoding does the same check. A builder calls this earlier
    /// if it wants to name the value that cannot be stored.
    ///
    /// # Errors
    /// The value is deeper than [`VALUE_DEPTH_MAX`], a tensor is in a key or a set, or a single leaf is
    /// longer than [`VALUE_BYTES_MAX`].
    pub(crate) fn check(&self) -> Result<(), EncodeError> {
        self.check_at(1, false).map_err(Trail::error)
    }

    /// Finds the leaf with the longest text, and about how many bytes of JSON it takes.
    fn longest(&self, path: &mut Vec<Key>, found: &mut (u64, Vec<Key>)) {
        let bytes = self.text_bytes();
        if bytes > found.0 {
            *found = (bytes, path.clone());
        }
        let Ok(()) = self.each_child::<Infallible>(&mut |place, child| {
            let depth = path.len();
            path.extend(place.key());
            child.longest(path, found);
            path.truncate(depth);
            Ok(())
        });
    }

    /// About how many bytes of JSON a leaf takes whose length has no limit of its own. 0 for every other
    /// value.
    fn text_bytes(&self) -> u64 {
        let bytes = match self {
            Self::BigInt(x) => x.0.len(),
            Self::Str(text) | Self::Path(text) => text.len(),
            Self::SurrogateStr(text) => text.0.len().saturating_mul(2),
            Self::Bytes(bytes) | Self::Pickle(bytes) | Self::NumpyScalar { bytes, .. } => {
                bytes.len().saturating_mul(2)
            }
            _ => 0,
        };
        bytes as u64
    }

    fn check_at(&self, depth: usize, hashed: bool) -> Result<(), Trail> {
        if depth > VALUE_DEPTH_MAX {
            return Err(Trail { keys: Vec::new(), problem: EncodeProblem::TooDeep });
        }
        if hashed && matches!(self, Self::Tensor(_)) {
            return Err(Trail { keys: Vec::new(), problem: EncodeProblem::TensorInKey });
        }
        if self.text_bytes() > VALUE_BYTES_MAX {
            let problem = EncodeProblem::TooLong(self.text_bytes(), VALUE_BYTES_MAX);
            return Err(Trail { keys: Vec::new(), problem });
        }
        self.each_child(&mut |place, child| {
            let hashed = hashed || matches!(place, Place::Hashed);
            child.check_at(depth + 1, hashed).map_err(|mut trail| {
                // A path inside a key does not name a place. End the path at the dict or set that has the
                // key.
                if matches!(place, Place::Hashed) {
                    trail.keys.clear();
                }
                trail.keys.extend(place.key());
                trail
            })
        })
    }

    /// True for the leaf types that occur by the thousand in every state.
    fn is_plain(&self) -> bool {
        matches!(self, Self::None | Self::Bool(_) | Self::Int(_) | Self::Float(_) | Self::Str(_))
    }

    /// Calls `visit` for every child, for a key before its value. Stops at the first error.
    fn each_child<'a, E>(
        &'a self,
        visit: &mut dyn FnMut(Place<'a>, &'a Self) -> Result<(), E>,
    ) -> Result<(), E> {
        match self {
            Self::List(items) | Self::Tuple(items) | Self::Deque { items, .. } => {
                items.iter().enumerate().try_for_each(|(i, item)| visit(Place::Index(i), item))
            }
            Self::Set(items) | Self::FrozenSet(items) => {
                items.iter().try_for_each(|item| visit(Place::Hashed, item))
            }
            Self::Dict(entries)
            | Self::OrderedDict(entries)
            | Self::Counter(entries)
            | Self::DefaultDict { entries, .. } => entries.iter().try_for_each(|(key, value)| {
                visit(Place::Hashed, key)?;
                visit(Place::Key(key), value)
            }),
            Self::NamedTuple { fields, .. } | Self::Dataclass { fields, .. } => {
                fields.iter().try_for_each(|(name, value)| visit(Place::Field(name), value))
            }
            Self::Object(state) => visit(Place::Same, state),
            Self::None
            | Self::Bool(_)
            | Self::Int(_)
            | Self::BigInt(_)
            | Self::Float(_)
            | Self::Complex(..)
            | Self::Str(_)
            | Self::SurrogateStr(_)
            | Self::Bytes(_)
            | Self::Enum { .. }
            | Self::NumpyScalar { .. }
            | Self::TorchDtype(_)
            | Self::TorchSize(_)
            | Self::TorchDevice(_)
            | Self::Path(_)
            | Self::Tensor(_)
            | Self::Pickle(_) => Ok(()),
        }
    }
}

/// True if the int with these hex digits fits into 64 bits. Such an int must be written in decimal.
fn fits(negative: bool, hex: &str) -> bool {
    let magnitude = u64::from_str_radix(hex, 16).ok().map(i128::from);
    magnitude.is_some_and(|x| i64::try_from(if negative { -x } else { x }).is_ok())
}

/// An error on its way up to the root. Each level adds its path component, so `keys` begins with the
/// innermost.
struct Trail {
    keys: Vec<Key>,
    problem: EncodeProblem,
}

impl Trail {
    fn error(mut self) -> EncodeError {
        self.keys.reverse();
        EncodeError { path: super::path::join(&self.keys), problem: self.problem }
    }
}
