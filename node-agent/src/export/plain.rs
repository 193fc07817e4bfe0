//! Turns a saved tree into values that `torch.load(weights_only=True)` accepts.

use half::f16;
use tierkeep::{
    state::{
        path::{Key, join},
        value::{TensorRef, Value},
    },
    util::glob,
};

use super::{listed, record::is_record};
use crate::exit::{FAILED, Failure, print_line};

/// The parts of `tree` that `include` selects. Each tensor is named by its path.
pub(super) fn plain(tree: Value, include: &[String]) -> Result<Value, Failure> {
    let mut walk = Walk { include, keys: Vec::new(), changed: Vec::new(), refused: Vec::new() };
    let tree = walk.value(tree, include.is_empty()).unwrap_or(Value::None);
    if !walk.refused.is_empty() {
        return Err(Failure::own(
            FAILED,
            format!(
                "torch.load(weights_only=True) cannot read the objects at {}",
                listed(&walk.refused)
            ),
            "select the other values with --include; tierkeep.load(RUN, allow_pickle=[...]) reads all",
        ));
    }
    if !walk.changed.is_empty() {
        print_line(&format!(
            "note: written as plain dicts, lists or strings: {}",
            listed(&walk.changed)
        ));
    }
    Ok(tree)
}

struct Walk<'a> {
    include: &'a [String],
    keys: Vec<Key>,
    /// Paths of values that lose their class.
    changed: Vec<String>,
    refused: Vec<String>,
}

impl Walk<'_> {
    /// `None` if nothing of `value` is selected. `all`: a path above it is selected.
    fn value(&mut self, value: Value, all: bool) -> Option<Value> {
        let all =
            all || self.include.iter().any(|pattern| glob::covers(pattern, &join(&self.keys)));
        let simpler = match value {
            Value::Object(state) => return self.value(*state, all),
            Value::List(items) => return self.items(items, all).map(Value::List),
            Value::Tuple(items) => return self.items(items, all).map(Value::Tuple),
            Value::Set(items) => return self.items(items, all).map(Value::Set),
            Value::Dict(rows) => return self.entries(rows, all).map(Value::Dict),
            Value::OrderedDict(rows) => return self.entries(rows, all).map(Value::OrderedDict),
            Value::Counter(rows) => return self.entries(rows, all).map(Value::Counter),
            Value::DefaultDict { entries, .. } => Value::Dict(entries),
            Value::NamedTuple { type_name, .. }
                if type_name.starts_with("tierkeep.") && type_name.ends_with(":Pickled") =>
            {
                return self.refuse(all);
            }
            Value::NamedTuple { fields, .. } | Value::Dataclass { fields, .. } => Value::Dict(
                fields.into_iter().map(|(name, value)| (Value::Str(name), value)).collect(),
            ),
            Value::Deque { items, .. } => Value::List(items),
            Value::FrozenSet(items) => Value::Tuple(items),
            Value::Enum { name, .. } | Value::Path(name) => Value::Str(name),
            _ if !all => return None,
            Value::NumpyScalar { dtype, bytes } => {
                return number(&dtype, &bytes).or_else(|| self.refuse(all));
            }
            Value::Pickle(_) => return self.refuse(all),
            Value::Tensor(tensor) => {
                return Some(Value::Tensor(TensorRef { name: join(&self.keys).into(), ..tensor }));
            }
            value => return Some(value),
        };
        self.changed.extend(all.then(|| join(&self.keys)));
        self.value(simpler, all)
    }

    fn refuse(&mut self, is_selected: bool) -> Option<Value> {
        self.refused.extend(is_selected.then(|| join(&self.keys)));
        None
    }

    fn below(&mut self, key: Key, value: Value, all: bool) -> Option<Value> {
        self.keys.push(key);
        let value = self.value(value, all);
        self.keys.pop();
        value
    }

    fn items(&mut self, items: Vec<Value>, all: bool) -> Option<Vec<Value>> {
        let items = (0..).zip(items).filter(|(_, item)| !is_record(item));
        let items: Vec<_> = items.map(|(at, item)| self.below(Key::Index(at), item, all)).collect();
        let is_selected = all || items.iter().any(Option::is_some);
        is_selected.then(|| items.into_iter().map(|item| item.unwrap_or(Value::None)).collect())
    }

    fn entries(&mut self, rows: Vec<(Value, Value)>, all: bool) -> Option<Vec<(Value, Value)>> {
        let row = |(key, value): (Value, Value)| {
            let value = self.below(key.as_key().ok()?, value, all)?;
            match self.value(key, true)? {
                // A dict cannot be a key.
                Value::Dict(fields) => {
                    Some((Value::Tuple(fields.into_iter().map(|f| f.1).collect()), value))
                }
                key => Some((key, value)),
            }
        };
        let rows: Vec<_> =
            rows.into_iter().filter(|(_, value)| !is_record(value)).filter_map(row).collect();
        (all || !rows.is_empty()).then_some(rows)
    }
}

/// A scalar of numpy as one of Python.
fn number(dtype: &str, bytes: &[u8]) -> Option<Value> {
    let mut wide = [0; 8];
    wide.get_mut(..bytes.len())?.copy_from_slice(bytes);
    let bits = u64::from_le_bytes(wide);
    let unused = 64 - 8 * bytes.len() as u32;
    Some(match dtype.strip_prefix(['<', '|'])? {
        "b1" => Value::Bool(bits != 0),
        "f2" => Value::float(f16::from_bits(bits as u16).into()),
        "f4" => Value::float(f32::from_bits(bits as u32).into()),
        "f8" => Value::Float(bits),
        "i1" | "i2" | "i4" | "i8" => Value::Int(bits.checked_shl(unused)? as i64 >> unused),
        "u1" | "u2" | "u4" | "u8" => {
            Value::int(&bits.to_string()).or_else(|| Value::int(&format!("{bits:#x}")))?
        }
        _ => return None,
    })
}
