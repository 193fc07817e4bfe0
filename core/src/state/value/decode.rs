//! Decodes JSON into a value. The JSON may be damaged or forged: nothing here panics, recurses without a
//! limit, or guesses.
//!
//! | tag | body |
//! |---|---|
//! | `int` | `"-?digits"`, beyond 64 bits `"-?0x` hex digits`"`; below 2^53 it is a plain number |
//! | `float` | `"0.1"`, `"inf"`, `"-inf"`, `"nan:` 16 hex digits`"` |
//! | `complex` | `[float's body, float's body]` |
//! | `wtf8`, `bytes`, `pickle` | `"hex"` |
//! | `tuple`, `set`, `frozenset` | `[item, ...]` |
//! | `dict`, `OrderedDict`, `Counter` | `[[key, value], ...]` |
//! | `defaultdict` | `[factory or null, [key, value], ...]` |
//! | `deque` | `[maxlen or null, item, ...]` |
//! | `namedtuple`, `dataclass` | `["module:QualName", ["field", value], ...]` |
//! | `enum` | `["module:QualName", "NAME"]` |
//! | `numpy` | `["<f4", "hex"]` |
//! | `torch.dtype`, `torch.device`, `path` | `"text"` |
//! | `torch.Size` | `[int, ...]` |
//! | `packed` | the index of a value in the payload (`state::packed`) |
//! | `object` | value |
//! | `tensor` | `{"lib": "torch", "name": "...", "param": true or absent}`; cut: also `"dtype"`, `"shape"` |

use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, Error as _};
use serde_json::Value as Json;

use super::{GlobalTensor, Lib, TensorRef, VALUE_DEPTH_MAX, Value, reference::reference};
use crate::{ids::is_hex, state::dtype::Dtype};

/// The JSON does not encode a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at .{at}: {problem}")]
pub struct DecodeError {
    /// The place of the problem, as a path for `jq` without its first dot. Empty at the root.
    pub(crate) at: String,
    /// The problem.
    pub(crate) problem: DecodeProblem,
}

/// What is wrong with the JSON.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeProblem {
    /// The value is deeper than [`VALUE_DEPTH_MAX`].
    #[error("nested deeper than {VALUE_DEPTH_MAX} levels")]
    TooDeep,
    /// The type is unknown to this tierkeep. Has at most the first 64 characters of its name.
    #[error("unknown type {0:?}: a newer tierkeep may know it")]
    UnknownTag(String),
    /// The JSON is not what the format requires at this place.
    #[error("not {0}")]
    Not(&'static str),
    /// A tensor is in a key or a set.
    #[error("a tensor in a key of a dict or in a set")]
    TensorInKey,
}

impl Value {
    /// The value that `json` encodes.
    ///
    /// # Errors
    /// `json` does not encode a value. The error names the place.
    pub fn decode(json: &Json) -> Result<Self, DecodeError> {
        Level { depth: 1, hashed: false }.value(json)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Self::decode(&Json::deserialize(d)?).map_err(D::Error::custom)
    }
}

type Result<T, E = DecodeError> = std::result::Result<T, E>;

fn fail<T>(problem: DecodeProblem) -> Result<T> {
    Err(DecodeError { at: String::new(), problem })
}

/// The error for a place where the format requires `what`.
fn not(what: &'static str) -> DecodeError {
    DecodeError { at: String::new(), problem: DecodeProblem::Not(what) }
}

/// Adds `step` in front of the error's path. Each level adds three steps at most.
fn under<T>(result: Result<T>, step: impl FnOnce() -> String) -> Result<T> {
    result.map_err(|error| DecodeError { at: step() + &error.at, ..error })
}

#[derive(Clone, Copy)]
struct Level {
    depth: usize,
    /// True inside a key or a set, where no tensor may be.
    hashed: bool,
}

impl Level {
    fn below(self) -> Self {
        Self { depth: self.depth + 1, ..self }
    }

    fn key(self) -> Self {
        Self { hashed: true, ..self }
    }

    fn value(self, json: &Json) -> Result<Value> {
        if self.depth > VALUE_DEPTH_MAX {
            return fail(DecodeProblem::TooDeep);
        }
        match json {
            Json::Null => Ok(Value::None),
            Json::Bool(x) => Ok(Value::Bool(*x)),
            Json::Number(_) => small_int(json).map(Value::Int),
            Json::String(text) => Ok(Value::Str(text.clone())),
            Json::Array(_) => self.items(json, 0).map(Value::List),
            Json::Object(object) => {
                let mut tags = object.iter();
                let (Some((tag, body)), None) = (tags.next(), tags.next()) else {
                    return Err(not("an object with one key, which is a type"));
                };
                under(self.tagged(tag, body), || format!("[{}]", quoted(tag)))
            }
        }
    }

    fn tagged(self, tag: &str, body: &Json) -> Result<Value> {
        Ok(match tag {
            "int" => Value::int(text(body)?).ok_or_else(|| not("the digits of an int"))?,
            "float" => Value::Float(float(body)?),
            "complex" => {
                let [re, im] = pair(body, "two floats")?;
                Value::Complex(
                    under(float(re), || "[0]".into())?,
                    under(float(im), || "[1]".into())?,
                )
            }
            "wtf8" => match Value::str(hex(body)?) {
                Some(value @ Value::SurrogateStr(_)) => value,
                _ => return Err(not("a str with a lone surrogate")),
            },
            "bytes" => Value::Bytes(hex(body)?),
            "pickle" => Value::Pickle(hex(body)?),
            "tuple" => Value::Tuple(self.items(body, 0)?),
            "set" => Value::Set(self.key().items(body, 0)?),
            "frozenset" => Value::FrozenSet(self.key().items(body, 0)?),
            "dict" => Value::Dict(self.entries(body, 0)?),
            "OrderedDict" => Value::OrderedDict(self.entries(body, 0)?),
            "Counter" => Value::Counter(self.entries(body, 0)?),
            "defaultdict" => Value::DefaultDict {
                factory: under(head(body).and_then(|name| maybe(name, text)), || "[0]".into())?
                    .map(str::to_owned),
                entries: self.entries(body, 1)?,
            },
            "deque" => Value::Deque {
                maxlen: under(head(body).and_then(|n| maybe(n, length)), || "[0]".into())?,
                items: self.items(body, 1)?,
            },
            "namedtuple" => {
                let (type_name, fields) = self.fields(body)?;
                Value::NamedTuple { type_name, fields }
            }
            "dataclass" => {
                let (type_name, fields) = self.fields(body)?;
                Value::Dataclass { type_name, fields }
            }
            "enum" => {
                let [type_name, name] = pair(body, "a type and a name")?;
                Value::Enum { type_name: text(type_name)?.into(), name: text(name)?.into() }
            }
            "numpy" => {
                let [dtype, bytes] = pair(body, "a dtype and its bytes")?;
                Value::NumpyScalar { dtype: text(dtype)?.into(), bytes: hex(bytes)? }
            }
            "torch.dtype" => Value::TorchDtype(text(body)?.into()),
            "torch.device" => Value::TorchDevice(text(body)?.into()),
            "torch.Size" => {
                let dims = array(body)?.iter().enumerate();
                let dims = dims.map(|(i, dim)| under(int64(dim), || format!("[{i}]")));
                Value::TorchSize(dims.collect::<Result<_>>()?)
            }
            "packed" => reference(body.as_u64().ok_or_else(|| not("an index"))? as usize),
            "path" => Value::Path(text(body)?.into()),
            "object" => Value::Object(Box::new(self.below().value(body)?)),
            "tensor" if self.hashed => return fail(DecodeProblem::TensorInKey),
            "tensor" => Value::Tensor(tensor(body)?),
            unknown => return fail(DecodeProblem::UnknownTag(head_of(unknown))),
        })
    }

    /// Decodes the elements of an array, without those before `first`.
    fn items(self, json: &Json, first: usize) -> Result<Vec<Value>> {
        let rows = array(json)?.iter().enumerate().skip(first);
        rows.map(|(i, row)| under(self.below().value(row), || format!("[{i}]"))).collect()
    }

    fn entries(self, json: &Json, first: usize) -> Result<Vec<(Value, Value)>> {
        let rows = array(json)?.iter().enumerate().skip(first);
        let entry = |row| {
            let [key, value] = pair(row, "a key and a value")?;
            let key = under(self.below().key().value(key), || "[0]".into())?;
            Ok((key, under(self.below().value(value), || "[1]".into())?))
        };
        rows.map(|(i, row)| under(entry(row), || format!("[{i}]"))).collect()
    }

    fn fields(self, json: &Json) -> Result<(String, Vec<(String, Value)>)> {
        let type_name = under(head(json).and_then(text), || "[0]".into())?.to_owned();
        let rows = array(json)?.iter().enumerate().skip(1);
        let field = |row| {
            let [name, value] = pair(row, "a field and its value")?;
            let name = under(text(name), || "[0]".into())?.to_owned();
            Ok((name, under(self.below().value(value), || "[1]".into())?))
        };
        let fields = rows.map(|(i, row)| under(field(row), || format!("[{i}]")));
        Ok((type_name, fields.collect::<Result<_>>()?))
    }
}

fn tensor(json: &Json) -> Result<TensorRef> {
    let shape =
        || not("a tensor: lib, name, param if it is true, dtype and shape if it is sharded");
    let object = json.as_object().ok_or_else(shape)?;
    let (Some(lib), Some(name)) = (object.get("lib"), object.get("name")) else {
        return Err(shape());
    };
    let param = match object.get("param") {
        None => false,
        Some(Json::Bool(true)) => true,
        Some(_) => return Err(shape()),
    };
    let global = match (object.get("dtype"), object.get("shape")) {
        (None, None) => None,
        (Some(dtype), Some(dims)) => Some(Arc::new(global_tensor(dtype, dims)?)),
        _ => return Err(shape()),
    };
    if object.len() != 2 + usize::from(param) + 2 * usize::from(global.is_some()) {
        return Err(shape());
    }
    let lib = Lib::parse(text(lib)?).ok_or_else(|| not("torch, numpy or jax"));
    let lib = under(lib, || "[\"lib\"]".into())?;
    Ok(TensorRef { name: text(name)?.into(), lib, param, global })
}

fn global_tensor(dtype: &Json, dims: &Json) -> Result<GlobalTensor> {
    let known = text(dtype).and_then(|name| Dtype::parse(name).ok_or_else(|| not("a dtype")));
    let dtype = under(known, || "[\"dtype\"]".into())?;
    let dim = |dim: &Json| dim.as_u64().ok_or_else(|| not("a size"));
    let shape = array(dims).and_then(|dims| dims.iter().map(dim).collect());
    let shape: Vec<u64> = under(shape, || "[\"shape\"]".into())?;
    if dtype.bytes_of(&shape).is_none() {
        return Err(not("a shape below 2^64 bytes"));
    }
    Ok(GlobalTensor { dtype, shape })
}

fn array(json: &Json) -> Result<&Vec<Json>> {
    json.as_array().ok_or_else(|| not("an array"))
}

fn head(json: &Json) -> Result<&Json> {
    array(json)?
        .first()
        .ok_or_else(|| not("an array that begins with a type, a factory or a length"))
}

fn maybe<'a, T>(json: &'a Json, some: fn(&'a Json) -> Result<T>) -> Result<Option<T>> {
    if json.is_null() { Ok(None) } else { some(json).map(Some) }
}

fn pair<'a>(json: &'a Json, what: &'static str) -> Result<&'a [Json; 2]> {
    json.as_array().and_then(|row| row.as_slice().try_into().ok()).ok_or_else(|| not(what))
}

fn text(json: &Json) -> Result<&str> {
    json.as_str().ok_or_else(|| not("a string"))
}

/// Refuses a larger number, because the program that wrote it may have rounded it.
fn small_int(json: &Json) -> Result<i64> {
    json.as_i64()
        .filter(|x| x.unsigned_abs() < 1 << 53)
        .ok_or_else(|| not("an integer below 2^53: larger ones are {\"int\": \"...\"}"))
}

/// Decodes an int of any size, where the format allows no other value.
fn int(json: &Json) -> Result<Value> {
    let wide = json.as_object().filter(|object| object.len() == 1).and_then(|o| o.get("int"));
    match wide {
        Some(digits) => Value::int(text(digits)?).ok_or_else(|| not("the digits of an int")),
        None => small_int(json).map(Value::Int),
    }
}

fn int64(json: &Json) -> Result<i64> {
    match int(json)? {
        Value::Int(x) => Ok(x),
        _ => Err(not("an int of 64 bits")),
    }
}

fn length(json: &Json) -> Result<u64> {
    let length = match int(json)? {
        Value::Int(x) => u64::try_from(x).ok(),
        Value::BigInt(x) => x.as_u64(),
        _ => None,
    };
    length.ok_or_else(|| not("a length"))
}

/// Accepts any decimal, not only the shortest. So a later tierkeep may print floats differently, and this
/// one still reads them.
fn float(json: &Json) -> Result<u64> {
    let text = text(json)?;
    let bits = if let Some(digits) = text.strip_prefix("nan:") {
        let digits = Some(digits).filter(|d| d.len() == 16 && is_hex(d));
        let bits = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        bits.filter(|bits| f64::from_bits(*bits).is_nan())
    } else {
        text.parse::<f64>().ok().filter(|x| !x.is_nan()).map(f64::to_bits)
    };
    bits.ok_or_else(|| not("a float"))
}

fn hex(json: &Json) -> Result<Vec<u8>> {
    let digits = text(json)?;
    let bytes = hex::decode(digits).ok().filter(|_| is_hex(digits));
    bytes.ok_or_else(|| not("bytes as lower-case hex"))
}

/// The type's name quoted for `jq`, shortened if it is too long.
fn quoted(tag: &str) -> String {
    Json::from(head_of(tag)).to_string()
}

fn head_of(tag: &str) -> String {
    tag.chars().take(64).collect()
}
