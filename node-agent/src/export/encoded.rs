//! Refuses tensors that a checkpoint stores as their parts, because no program could load the parts as the
//! weight that they stand for.

use std::collections::HashMap;

use tierkeep::state::{
    path::{Key, join},
    value::Value,
};

use crate::exit::{FAILED, Failure};

/// For each type name: what it stands for, and how to get a plain tensor.
const KINDS: [[&str; 3]; 3] = [
    ["tierkeep:Sparse", "a sparse tensor", "call to_dense() on it"],
    ["tierkeep:Quantized", "a quantized tensor", "call dequantize() on it"],
    ["tierkeep:Subclass", "a tensor subclass", "convert it with its library"],
];

/// The paths of the tensors that are stored as their parts.
pub(super) struct Encoded(HashMap<Vec<Key>, [&'static str; 3]>);

impl Encoded {
    pub(super) fn of(tree: &Value) -> Self {
        let mut found = Self(HashMap::new());
        found.visit(tree, None, &mut Vec::new());
        found
    }

    fn visit(&mut self, value: &Value, key: Option<Key>, path: &mut Vec<Key>) {
        let depth = path.len();
        path.extend(key);
        match value {
            Value::Object(state) => self.visit(state, None, path),
            Value::List(items) | Value::Tuple(items) | Value::Deque { items, .. } => {
                (0..).zip(items).for_each(|(i, item)| self.visit(item, Some(Key::Index(i)), path));
            }
            Value::Dict(entries)
            | Value::OrderedDict(entries)
            | Value::Counter(entries)
            | Value::DefaultDict { entries, .. } => {
                entries.iter().for_each(|(key, item)| self.visit(item, key.as_key().ok(), path));
            }
            Value::NamedTuple { type_name, fields } | Value::Dataclass { type_name, fields } => {
                let kind = KINDS.into_iter().find(|[name, ..]| name == type_name);
                self.0.extend(kind.map(|kind| (path.clone(), kind)));
                for (name, item) in fields {
                    self.visit(item, Some(Key::Str(name.clone())), path);
                }
            }
            _ => {}
        }
        path.truncate(depth);
    }

    /// Refuses the tensor at `path` if it is such a part.
    pub(super) fn check(&self, path: &[Key]) -> Result<(), Failure> {
        let found = (0..path.len()).find_map(|depth| self.0.get_key_value(&path[..depth]));
        let Some((path, [_, what, how])) = found else { return Ok(()) };
        Err(Failure::own(
            FAILED,
            format!("{} is {what}, and export writes only plain tensors", join(path)),
            format!(
                "select other tensors with --include; or restore the state in Python, {how}, and \
                 write the file from there"
            ),
        ))
    }
}
