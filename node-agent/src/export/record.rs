//! What a checkpoint records about its models (core/FORMAT.md, "Models").

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use tierkeep::{
    restore::{gather::packed, shard::ShardReader},
    state::value::Value,
};

use super::expression::Expression;
use crate::{
    exit::{FAILED, Failure},
    python_json,
};

/// Text files by name.
pub(super) type Files = BTreeMap<String, String>;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Model {
    /// The module in the state that is this model, or contains it.
    pub(super) path: String,
    /// How the names of the model's tensors begin in that module.
    pub(super) inner: String,
    /// Why the model could not be described.
    pub(super) error: Option<String>,
    pub(super) files: Files,
    /// Whether `from_pretrained` has created it, and so has given it its generation settings.
    pub(super) is_loaded: bool,
    /// The configs of the folder from which `init_from` has filled the model.
    #[serde(skip)]
    pub(super) source_files: Files,
    pub(super) adapters: BTreeMap<String, Files>,
    pub(super) active: Vec<String>,
    /// Trained tensors that no adapter has.
    pub(super) trained: Vec<String>,
    /// One for each adapter; without adapters, one for the model.
    pub(super) layouts: Vec<Layout>,
    /// Mostly for `--merge`, which the Python package does.
    pub(super) base: serde_json::Value,
}

/// How the library stores a model or an adapter.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Layout {
    /// The name of the file, before `.safetensors`.
    pub(super) weights: String,
    pub(super) adapter: Option<String>,
    /// For an adapter: the number of tensors in the model.
    pub(super) tensors: usize,
    /// The tensors that are needed, by their names in the model.
    pub(super) shapes: BTreeMap<String, Vec<u64>>,
    /// The tensors of the file that are not simply those of the model.
    pub(super) entries: Vec<Entry>,
    pub(super) omitted: BTreeSet<String>,
    /// Not written if they are still tied to another tensor.
    pub(super) tied: BTreeSet<String>,
    /// The base model has these too.
    pub(super) optional: BTreeSet<String>,
    /// By the type of the other tensors.
    pub(super) fp32: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) shape: Vec<u64>,
    pub(super) of: Expression,
    /// The entry stands for this many consecutive slices. The last number in the name counts up.
    pub(super) count: Option<u16>,
}

impl Model {
    /// The values of `inner` with and without what DistributedDataParallel adds.
    pub(super) fn inners(&self) -> [&str; 2] {
        [&self.inner, self.inner.strip_prefix("module.").unwrap_or(&self.inner)]
    }

    /// The value of `--prefix` that selects this model.
    pub(super) fn prefix(&self) -> String {
        format!("{}.{}", self.path, self.inner).trim_end_matches('.').into()
    }
}

/// The models that this rank has described. Earlier releases describe none.
pub(super) fn models(shard: &ShardReader) -> Result<Vec<Model>, Failure> {
    let mut tree = packed::stored_tree(shard)?;
    let is_packed = |name| !matches!(field(&tree, name), None | Some(Value::Str(_)));
    if is_packed("models") || is_packed("text") {
        tree = packed::unpacked_tree(shard)?;
    }
    let Some(Value::Str(text)) = field(&tree, "models") else { return Ok(Vec::new()) };
    let mut models: Vec<Model> = serde_json::from_str(text).map_err(|e| invalid(&e.to_string()))?;
    let script = script(&tree);
    for model in &mut models {
        let files = &script["source_files"][format!("{}/{}", model.path, model.inner)];
        model.source_files = Files::deserialize(files).unwrap_or_default();
    }
    Ok(models)
}

/// What an unpacked tree records about its script. Null if it has no record.
pub(super) fn script(tree: &Value) -> serde_json::Value {
    let Some(Value::Str(text)) = field(tree, "text") else { return serde_json::Value::Null };
    python_json::parse(text).unwrap_or_default()
}

fn field<'a>(tree: &'a Value, wanted: &str) -> Option<&'a Value> {
    let last = match tree {
        Value::NamedTuple { fields, .. } | Value::Dataclass { fields, .. } => &fields.last()?.1,
        Value::List(items) | Value::Tuple(items) => items.last()?,
        _ => &entries(tree).last()?.1,
    };
    let Value::NamedTuple { fields, .. } = last else { return None };
    fields.iter().find(|(name, _)| is_record(last) && name == wanted).map(|(_, text)| text)
}

/// Whether this is the record of a tree, which is no part of the state.
pub(super) fn is_record(value: &Value) -> bool {
    matches!(value, Value::NamedTuple { type_name, fields }
        if type_name == "tierkeep._merge:Gap" && !fields.is_empty())
}

/// The entries of a dict, or of an object's state.
pub(super) fn entries(value: &Value) -> &[(Value, Value)] {
    match value {
        Value::Object(state) => entries(state),
        Value::Dict(entries) | Value::OrderedDict(entries) | Value::DefaultDict { entries, .. } => {
            entries
        }
        _ => &[],
    }
}

/// The value at a path of dict keys.
pub(super) fn at<'a>(tree: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('/').try_fold(tree, |value, name| {
        let is_it = |(key, _): &&(Value, Value)| matches!(key, Value::Str(key) if key == name);
        entries(value).iter().find(is_it).map(|(_, value)| value)
    })
}

pub(super) fn invalid(why: &str) -> Failure {
    Failure::own(
        FAILED,
        format!("the checkpoint's description of its model is invalid: {why}"),
        "upgrade tierkeep if a newer release has saved it; --raw exports the tensors as they are",
    )
}
