//! The facts about one step from which its sets of weights follow: its tensors, and what its optimizers
//! train.

use std::collections::{HashMap, HashSet};

use tierkeep::{
    restore::{
        gather::{Gathered, packed},
        shard::ShardReader,
    },
    state::{
        path::{Key, join},
        region::path_of,
        value::{Lib, Value},
    },
};

use super::{
    MODEL,
    names::without_wrappers,
    plan::damaged,
    record::{self, at, entries},
};
use crate::exit::Failure;

/// A tensor at one place of the state.
#[derive(Clone, Debug)]
pub(super) struct Leaf {
    /// The path of its module, dict or list.
    pub(super) parent: String,
    /// Its name there, without what module wrappers have added.
    pub(super) key: String,
    pub(super) is_in_list: bool,
    /// The path of the stored tensor. Tied tensors have the same one.
    pub(super) stored: String,
    pub(super) shape: Vec<u64>,
}

/// One group of an optimizer's parameters.
pub(super) struct Group<'a> {
    /// The optimizer's path.
    pub(super) optimizer: String,
    pub(super) settings: &'a Value,
    /// The stored path of each parameter if it is known, and the optimizer's state for it.
    pub(super) params: Vec<(Option<String>, Option<&'a Value>)>,
}

pub(super) struct Saved {
    /// The tree of the first rank.
    pub(super) first: Value,
    /// The tree of all ranks, if there are several.
    merged: Option<Value>,
    /// In the order of the state. JAX's arrays are left out, because moments and averages have the same
    /// structure there.
    pub(super) leaves: Vec<Leaf>,
}

impl Saved {
    /// `is_one_rank`: the other sources only store tensors for the first.
    pub(super) fn read(sources: &[ShardReader], is_one_rank: bool) -> Result<Self, Failure> {
        let first = packed::unpacked_tree(&sources[0])?;
        let merged = (sources.len() > 1 && !is_one_rank).then(|| Gathered::read(sources));
        let merged = merged.transpose()?.map(|gathered| gathered.tree);
        let tensors = merged.as_ref().unwrap_or(&first).tensors();
        let tensors =
            tensors.map_err(|e| damaged(format!("could not decode the saved state: {e}")))?;
        let table = sources.iter().rev().flat_map(|source| &source.manifest().tensors);
        let shapes: HashMap<&str, &[u64]> = table.map(|e| (e.name.as_str(), e.global())).collect();
        let places: Vec<String> = tensors.iter().map(|(keys, _)| join(keys)).collect();
        let mut leaves = Vec::new();
        for (plain, (keys, tensor)) in without_wrappers(&places).iter().zip(&tensors) {
            let global = tensor.global.as_ref().map(|global| global.shape.as_slice());
            if let Some(shape) = global.or_else(|| shapes.get(&*tensor.name).copied())
                && let Some((last, parent)) = keys.split_last()
                && tensor.lib != Lib::Jax
            {
                leaves.push(Leaf {
                    parent: join(parent),
                    key: plain.rsplit('/').next().unwrap_or_default().into(),
                    is_in_list: matches!(last, Key::Index(_)),
                    stored: path_of(&tensor.name).0.into(),
                    shape: shape.into(),
                });
            }
        }
        Ok(Self { first, merged, leaves })
    }

    /// The groups of all optimizers of PyTorch.
    pub(super) fn groups(&self) -> Vec<Group<'_>> {
        let recorded = record::script(&self.first);
        let mut dotted = HashMap::new();
        for leaf in &self.leaves {
            let name = format!("{}.{}", leaf.parent, leaf.key).replace('/', ".");
            dotted.insert(name, leaf.stored.as_str());
        }
        let mut found = Vec::new();
        optimizers(self.merged.as_ref().unwrap_or(&self.first), &mut Vec::new(), &mut found);
        let mut groups = Vec::new();
        for (path, optimizer) in found {
            let state = at(optimizer, "state").map(entries).unwrap_or_default();
            let state: HashMap<&Value, &Value> = state.iter().map(|(key, it)| (key, it)).collect();
            let own = items(at(optimizer, "param_groups"));
            let mut names: Vec<&str> = state.keys().filter_map(|key| text(key)).collect();
            if names.is_empty() {
                names.extend(
                    own.iter().flat_map(|group| items(at(group, "params"))).filter_map(text),
                );
            }
            let module = self.module_with(&names, &dotted);
            for settings in own {
                let param = |key| {
                    let name = match key {
                        &Value::Int(number) => {
                            recorded["params"][&path][number as usize].as_str().map(String::from)
                        }
                        _ => module.as_ref().zip(text(key)).map(|(at, name)| format!("{at}{name}")),
                    };
                    let stored = name.and_then(|name| dotted.get(&name.replace('/', ".")).copied());
                    (stored.map(String::from), state.get(key).copied())
                };
                let params = items(at(settings, "params")).iter().map(param).collect();
                groups.push(Group { optimizer: path.clone(), settings, params });
            }
        }
        groups
    }

    /// What makes paths of the names under which an optimizer has saved its parameters. The integrations
    /// use names in `model`, or paths if there are several models.
    fn module_with(&self, names: &[&str], dotted: &HashMap<String, &str>) -> Option<String> {
        let has =
            |at: &String| names.iter().all(|name| dotted.contains_key(&format!("{at}{name}")));
        let parents: HashSet<&str> = self.leaves.iter().map(|leaf| leaf.parent.as_str()).collect();
        [format!("{MODEL}."), String::new()].into_iter().find(has).or_else(|| {
            let mut fitting =
                parents.iter().map(|it| format!("{}.", it.replace('/', "."))).filter(has);
            fitting.next().filter(|_| fitting.next().is_none())
        })
    }
}

fn optimizers<'a>(value: &'a Value, keys: &mut Vec<Key>, found: &mut Vec<(String, &'a Value)>) {
    if at(value, "param_groups").is_some() {
        return found.push((join(keys), value));
    }
    let mut children: Vec<(Key, &Value)> = Vec::new();
    match value {
        Value::Object(state) => return optimizers(state, keys, found),
        Value::List(items) | Value::Tuple(items) => {
            children.extend((0..).map(Key::Index).zip(items))
        }
        Value::NamedTuple { fields, .. } | Value::Dataclass { fields, .. } => {
            children.extend(fields.iter().map(|(name, it)| (Key::Str(name.clone()), it)));
        }
        _ => children
            .extend(entries(value).iter().filter_map(|(key, it)| Some((key.as_key().ok()?, it)))),
    }
    for (key, child) in children {
        keys.push(key);
        optimizers(child, keys, found);
        keys.pop();
    }
}

/// The items of a list or a tuple.
pub(super) fn items(value: Option<&Value>) -> &[Value] {
    match value {
        Some(Value::List(items) | Value::Tuple(items)) => items,
        _ => &[],
    }
}

fn text(value: &Value) -> Option<&str> {
    if let Value::Str(text) = value { Some(text) } else { None }
}
