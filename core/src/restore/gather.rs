//! Merges the trees that all ranks saved into one state, for a reader that is not a rank
//! of the job.
//!
//! # Invariants
//!
//! - A value that only some ranks have comes from the lowest of them, as with the stages of a pipeline.
//! - If ranks have different values at one path, the lowest rank's value is used and the path is reported.
//! - A tensor that ranks saved in parts stays one entry of the tree. `reshard` finds its parts.

pub mod packed;

use std::{
    collections::{BTreeSet, HashMap},
    mem,
};

use super::shard::ShardReader;
use crate::{
    error::{Error, Result},
    format::manifest::ShardManifest,
    ids::Rank,
    state::{
        path::{Key, join},
        value::{TensorRef, Value},
    },
};

/// The placeholder for a list item that a rank does not have. `tierkeep.torch` writes it.
const GAP: &str = "tierkeep._merge:Gap";

/// The most paths to name in a message.
const NAMED_MAX: usize = 8;

/// The merged state of all ranks.
#[derive(Debug)]
pub struct Gathered {
    /// The merged tree.
    pub tree: Value,
    /// Paths at which ranks have different values. The bytes of tensors are not compared here.
    pub differences: BTreeSet<String>,
    /// The rank whose shard has a tensor. The key is the address of the tensor's name in `tree`.
    homes: HashMap<usize, Rank>,
}

impl Gathered {
    /// As [`of`](Self::of), but reads the packed values of several shards to merge them. The tree of a
    /// single shard keeps its references to them.
    pub fn read(shards: &[ShardReader]) -> Result<Self> {
        let tree = if shards.len() > 1 { packed::unpacked_tree } else { packed::stored_tree };
        Self::merge(shards.iter().map(|shard| (shard.manifest(), tree(shard))))
    }

    fn merge<'a>(trees: impl Iterator<Item = (&'a ShardManifest, Result<Value>)>) -> Result<Self> {
        let mut gathered: Option<Self> = None;
        for (manifest, tree) in trees {
            let rank = Rank(manifest.identity.rank);
            let tree = tree?;
            let stored = manifest.replicated.iter().flat_map(|r| r.elsewhere(rank.0));
            let stored = stored.map(|tensor| (tensor.name.as_str(), Rank(tensor.saver))).collect();
            match &mut gathered {
                Some(gathered) => gathered.add(rank, &stored, tree),
                None => gathered = Some(Self::first(rank, &stored, tree)),
            }
        }
        gathered.ok_or_else(|| Error::Bug("the checkpoint to read has no ranks".into()))
    }

    /// Starts with the tree of the lowest rank. `stored` has the tensors of `rank` that other ranks store.
    fn first(rank: Rank, stored: &HashMap<&str, Rank>, mut tree: Value) -> Self {
        let mut homes = HashMap::new();
        note_homes(&mut homes, rank, stored, &mut tree);
        Self { tree, differences: BTreeSet::new(), homes }
    }

    fn add(&mut self, rank: Rank, stored: &HashMap<&str, Rank>, tree: Value) {
        let Self { tree: ours, differences, homes } = self;
        let path = Vec::new();
        Merge { rank, stored, differences, homes, path, closed: false }.value(ours, tree);
    }

    /// The rank whose shard has this tensor of `tree`, or `None` if ranks have parts of it.
    #[must_use]
    pub fn home(&self, tensor: &TensorRef) -> Option<Rank> {
        self.homes.get(&address(tensor)).copied()
    }
}

fn address(tensor: &TensorRef) -> usize {
    tensor.name.as_ptr().addr()
}

fn note_homes(
    homes: &mut HashMap<usize, Rank>,
    rank: Rank,
    stored: &HashMap<&str, Rank>,
    tree: &mut Value,
) {
    tree.for_each_tensor_mut(|tensor| {
        if tensor.global.is_none() {
            homes.insert(address(tensor), stored.get(&*tensor.name).copied().unwrap_or(rank));
        }
    });
}

/// A message that names the paths at which ranks differ, and says whose values are used.
#[must_use]
pub fn in_words(ranks: usize, paths: &BTreeSet<String>) -> String {
    let named: Vec<&str> = paths.iter().take(NAMED_MAX).map(String::as_str).collect();
    let more = match paths.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.join(", ");
    format!("the {ranks} ranks differ in {named}{more}: tierkeep takes the lowest rank's values")
}

/// The merge of one rank's tree into the result.
struct Merge<'a> {
    rank: Rank,
    stored: &'a HashMap<&'a str, Rank>,
    differences: &'a mut BTreeSet<String>,
    homes: &'a mut HashMap<usize, Rank>,
    path: Vec<Key>,
    /// True if no keys may be added, because the same number means another parameter on this rank.
    closed: bool,
}

impl Merge<'_> {
    fn value(&mut self, ours: &mut Value, theirs: Value) {
        match (ours, theirs) {
            (Value::Object(ours), Value::Object(theirs)) => self.value(ours, *theirs),
            (Value::Object(ours), theirs) => self.value(ours, theirs),
            (ours, Value::Object(theirs)) => self.value(ours, *theirs),
            (_, theirs) if is_gap(&theirs) => {}
            (ours, theirs) if is_gap(ours) => *ours = self.taken(theirs),
            (Value::Tensor(ours), Value::Tensor(theirs)) => self.tensor(ours, &theirs),
            (Value::List(ours), Value::List(theirs)) => self.list(ours, theirs),
            (Value::Tuple(ours), Value::Tuple(theirs))
            | (Value::Deque { items: ours, .. }, Value::Deque { items: theirs, .. })
                if ours.len() == theirs.len() =>
            {
                self.items(ours, theirs);
            }
            (
                Value::NamedTuple { type_name: a, fields: ours },
                Value::NamedTuple { type_name: b, fields: theirs },
            )
            | (
                Value::Dataclass { type_name: a, fields: ours },
                Value::Dataclass { type_name: b, fields: theirs },
            ) if *a == b && ours.iter().map(|f| &f.0).eq(theirs.iter().map(|f| &f.0)) => {
                for ((name, ours), (_, theirs)) in ours.iter_mut().zip(theirs) {
                    self.below(Key::Str(name.clone()), ours, theirs);
                }
            }
            (ours, theirs) => match (ours.entries_mut().is_some(), into_entries(theirs)) {
                (true, Ok(theirs)) => {
                    if let Some(ours) = ours.entries_mut() {
                        self.mapping(ours, theirs);
                    }
                }
                (_, Ok(_)) => self.differ(),
                (_, Err(theirs)) if *ours != theirs => self.differ(),
                _ => {}
            },
        }
    }

    fn below(&mut self, key: Key, ours: &mut Value, theirs: Value) {
        self.path.push(key);
        self.value(ours, theirs);
        self.path.pop();
    }

    fn differ(&mut self) {
        self.differences.insert(join(&self.path));
    }

    /// Takes over a value that only this rank has.
    fn taken(&mut self, mut theirs: Value) -> Value {
        note_homes(self.homes, self.rank, self.stored, &mut theirs);
        theirs
    }

    fn tensor(&mut self, ours: &TensorRef, theirs: &TensorRef) {
        // With tied tensors, a rank that has no element of a sharded tensor may save it under the other name.
        let same = match (&ours.global, &theirs.global) {
            (Some(ours), Some(theirs)) => ours == theirs,
            (None, None) => ours.name == theirs.name,
            _ => false,
        };
        if !same {
            self.differ();
        }
    }

    fn list(&mut self, ours: &mut Vec<Value>, mut theirs: Vec<Value>) {
        let has_gaps = ours.iter().chain(&theirs).any(is_gap);
        if ours.len() != theirs.len() && !has_gaps {
            return self.differ();
        }
        let more = theirs.split_off(ours.len().min(theirs.len()));
        self.items(ours, theirs);
        for item in more {
            let item = self.taken(item);
            ours.push(item);
        }
    }

    fn items(&mut self, ours: &mut [Value], theirs: Vec<Value>) {
        for (index, (ours, theirs)) in (0..).zip(ours.iter_mut().zip(theirs)) {
            self.below(Key::Index(index), ours, theirs);
        }
    }

    fn mapping(&mut self, ours: &mut Vec<(Value, Value)>, theirs: Vec<(Value, Value)>) {
        let is_other_optimizer = numbers_differ(ours, &theirs);
        let mut places: Option<HashMap<Value, usize>> = None;
        for (index, (key, value)) in theirs.into_iter().enumerate() {
            let place = match ours.get(index) {
                // Ranks nearly always have the same keys in the same order.
                Some((ours, _)) if *ours == key => Some(index),
                _ => {
                    let number = || ours.iter().enumerate().map(|(i, (k, _))| (k.clone(), i));
                    places.get_or_insert_with(|| number().collect()).get(&key).copied()
                }
            };
            self.path.extend(key.as_key());
            match place {
                Some(place) => {
                    let before = self.closed;
                    self.closed |= is_other_optimizer && key == Value::Str("state".into());
                    self.value(&mut ours[place].1, value);
                    self.closed = before;
                }
                None if self.closed => self.differ(),
                None => {
                    let value = self.taken(value);
                    if let Some(places) = &mut places {
                        places.insert(key.clone(), ours.len());
                    }
                    ours.push((key, value));
                }
            }
            self.path.pop();
        }
    }
}

fn is_gap(value: &Value) -> bool {
    matches!(value, Value::NamedTuple { type_name, .. } if type_name == GAP)
}

/// Whether both are states of optimizers that number their parameters, with different parameters.
fn numbers_differ(ours: &[(Value, Value)], theirs: &[(Value, Value)]) -> bool {
    let numbers = |entries: &[(Value, Value)]| -> Option<Vec<Value>> {
        let groups = get(entries, "param_groups")?;
        let Value::List(groups) = groups else { return None };
        let params = groups.iter().filter_map(|group| match group {
            Value::Dict(entries) => get(entries, "params").cloned(),
            _ => None,
        });
        Some(params.collect())
    };
    let is_numbered = |params: &[Value]| {
        let first = params.iter().find_map(|params| match params {
            Value::List(params) => params.first(),
            _ => None,
        });
        matches!(first, Some(Value::Int(_)))
    };
    match (numbers(ours), numbers(theirs)) {
        (Some(ours), Some(theirs)) => ours != theirs && is_numbered(&ours),
        _ => false,
    }
}

fn get<'a>(entries: &'a [(Value, Value)], name: &str) -> Option<&'a Value> {
    let found = entries.iter().find(|(key, _)| matches!(key, Value::Str(key) if key == name));
    found.map(|(_, value)| value)
}

fn into_entries(mut value: Value) -> Result<Vec<(Value, Value)>, Value> {
    match value.entries_mut() {
        Some(entries) => Ok(mem::take(entries)),
        None => Err(value),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::{
        dtype::Dtype,
        value::{GlobalTensor, Lib},
    };

    fn text(text: &str) -> Value {
        Value::Str(text.into())
    }

    fn dict(rows: &[(&str, Value)]) -> Value {
        Value::Dict(rows.iter().map(|(key, value)| (text(key), value.clone())).collect())
    }

    fn tensor(name: &str, global: Option<&[u64]>) -> Value {
        let global =
            global.map(|shape| Arc::new(GlobalTensor { dtype: Dtype::F32, shape: shape.to_vec() }));
        Value::Tensor(TensorRef { name: name.into(), lib: Lib::Torch, param: false, global })
    }

    /// Merges the trees of ranks 0, 1, ...
    fn gathered(trees: &[Value]) -> Gathered {
        let mut trees = (0..).map(Rank).zip(trees);
        let (rank, first) = trees.next().unwrap();
        let mut all = Gathered::first(rank, &HashMap::new(), first.clone());
        trees.for_each(|(rank, tree)| all.add(rank, &HashMap::new(), tree.clone()));
        all
    }

    /// The path of each tensor, and the rank that has it.
    fn homes(all: &Gathered) -> Vec<(String, Option<u32>)> {
        let tensors = all.tree.tensors().unwrap();
        tensors.iter().map(|(keys, t)| (join(keys), all.home(t).map(|rank| rank.0))).collect()
    }

    #[test]
    fn merging_ranks_includes_values_that_only_one_rank_has() {
        let stage = |layer: &str| {
            let path = format!("model/{layer}");
            let model = Value::Object(Box::new(dict(&[(layer, tensor(&path, None))])));
            dict(&[("model", model), ("all", tensor("all#", Some(&[4])))])
        };
        let all = gathered(&[stage("a"), stage("b"), stage("b"), stage("c")]);
        let expected =
            [("model/a", Some(0)), ("model/b", Some(1)), ("model/c", Some(3)), ("all", None)];
        assert_eq!(homes(&all), expected.map(|(path, rank)| (path.to_owned(), rank)));
        assert!(all.differences.is_empty());
    }

    #[test]
    fn merging_ranks_takes_differing_values_from_the_lowest_rank_and_reports_them() {
        let state = |rank: i64| {
            let losses = (0..=rank).map(Value::Int).collect();
            let seen = Value::Tuple(vec![Value::Int(7), Value::Int(rank)]);
            dict(&[("rank", Value::Int(rank)), ("losses", Value::List(losses)), ("seen", seen)])
        };
        let all = gathered(&[state(0), state(1), state(2)]);
        assert_eq!(all.tree, state(0));
        assert_eq!(all.differences, ["losses", "rank", "seen/1"].map(String::from).into());
    }

    #[test]
    fn tensors_with_different_shapes_or_sharding_count_as_different() {
        let state = |a: Option<&[u64]>, b: Option<&[u64]>| {
            let name = |name: &str, global: Option<&[u64]>| match global {
                Some(_) => tensor(&format!("{name}#"), global),
                None => tensor(name, None),
            };
            dict(&[("a", name("a", a)), ("b", name("b", b)), ("c", name("c", None))])
        };
        let all = gathered(&[state(Some(&[4]), None), state(Some(&[5]), Some(&[4]))]);
        assert_eq!(all.tree, state(Some(&[4]), None));
        assert_eq!(all.differences, ["a", "b"].map(String::from).into());
    }

    #[test]
    fn merging_ranks_does_not_mix_the_state_of_different_optimizers() {
        let optimizer = |count: i64| {
            let number = |i: i64| (Value::Int(i), Value::Int(10 * count + i));
            let params = Value::List((0..count).map(Value::Int).collect());
            let group = dict(&[("lr", Value::float(0.1)), ("params", params)]);
            let state = Value::Dict((0..count).map(number).collect());
            dict(&[("state", state), ("param_groups", Value::List(vec![group]))])
        };
        let all = gathered(&[optimizer(1), optimizer(2)]);
        assert_eq!(all.tree, optimizer(1));
        let expected = ["param_groups/0/params", "state/0", "state/1"];
        assert_eq!(all.differences, expected.map(String::from).into());
    }

    #[test]
    fn merging_ranks_fills_gaps_in_a_list() {
        let gap = || Value::NamedTuple { type_name: GAP.into(), fields: vec![] };
        let item = |i: i64| tensor(&i.to_string(), None);
        let all = gathered(&[
            Value::List(vec![gap(), item(1)]),
            Value::List(vec![item(0), gap(), gap(), item(3)]),
            Value::List(vec![gap(), gap(), item(2)]),
        ]);
        let expected = [("0", 1), ("1", 0), ("2", 2), ("3", 1)];
        assert_eq!(homes(&all), expected.map(|(path, rank)| (path.to_owned(), Some(rank))));
        assert!(all.differences.is_empty());
    }
}
