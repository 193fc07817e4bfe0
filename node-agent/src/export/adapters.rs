//! Refuses a model folder that transformers would load with random or untrained weights.
//!
//! `from_pretrained` only warns about names that it does not know, and initializes missing tensors at random.
//! That happens with a model that PEFT has wrapped, and with a checkpoint without its frozen parameters.
//! This is for checkpoints that do not describe their model.
//! An export to a file promises no model, so it is not checked.

use std::collections::HashSet;

use tierkeep::{
    restore::gather::Gathered,
    state::{path::join, value::Value},
};

use super::{
    output::Output,
    record::{at, entries},
};
use crate::exit::{Failure, USAGE};

/// How the names of the adapter modules of PEFT's methods begin, before an underscore.
const METHODS: &str = "adamss adaption beft boft c3a deft delora fourierft frod glora gralora hada hira hra \
    ia3 lily ln_tuning lokr lora miss oft osf paca peanut poly psoft pvera randlora road shadow shira \
    supertuning tinylora trainable_tokens unilora vblora vera waveft";

/// What `get_peft_model` puts before all names, except for prompt learning.
const PEFT_MODEL: &str = "base_model.model.";

/// With `trainable_only=True`, the entry beside a model has the model's key with this suffix.
const BASE: &str = "_base";

/// The hash in that entry if no parameter was frozen.
const SHA256_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

pub(super) const RESTORE: &str = "build the model as the training script does, load the checkpoint with \
    `Checkpointer(RUN).restore(state, read_only=True)`, and call `model.save_pretrained(FOLDER)`";
const AS_FILE: &str = "`--to FILE.safetensors --prefix model` exports the tensors as they are";

/// Fails if `outputs` are not a model that loads by itself. `partial` is the result of [`partial_models`].
pub(super) fn check(outputs: &[&Output], partial: &[String]) -> Result<(), Failure> {
    let paths: Vec<&str> = outputs.iter().map(|output| output.path.as_str()).collect();
    if let Some(path) = adapter_tensor(&paths) {
        return Err(Failure::own(
            USAGE,
            format!(
                "cannot export a model folder: the checkpoint has PEFT adapters, as in {path}, and \
                 transformers would not load the trained weights from it"
            ),
            format!(
                "{RESTORE} for an adapter folder; with LoRA, \
                 `model.merge_and_unload().save_pretrained(FOLDER)` writes a full model. {AS_FILE}"
            ),
        ));
    }
    let is_exported = |model: &&String| {
        let is_below = |path: &&str| path.strip_prefix(*model).is_some_and(|p| p.starts_with('/'));
        paths.iter().any(is_below)
    };
    match partial.iter().find(is_exported) {
        None => Ok(()),
        Some(model) => Err(Failure::own(
            USAGE,
            format!(
                "cannot export a model folder: {model} was saved with trainable_only=True, so the \
                 checkpoint has only adapters or other trained parameters, and not the frozen ones"
            ),
            format!("{RESTORE}. {AS_FILE}"),
        )),
    }
}

/// A tensor that shows that PEFT has changed the model. One name is not enough for that: the model SAM has a
/// `prompt_encoder` of its own, and any model may have a `base_layer`.
fn adapter_tensor<'a>(paths: &[&'a str]) -> Option<&'a str> {
    let all: HashSet<(&str, &str)> = paths.iter().flat_map(|path| modules(path)).collect();
    let is_peft = |(parent, name): (&str, &str)| {
        let has = |sibling| all.contains(&(parent, sibling));
        match name {
            "base_layer" => parent.contains(PEFT_MODEL),
            "modules_to_save" => has("original_module"),
            "prompt_encoder" => has("base_model"),
            _ if parent.contains("parametrizations.") => is_adapter(name),
            _ => is_adapter(name) && (has("base_layer") || parent.contains(PEFT_MODEL)),
        }
    };
    let has_only_adapters =
        paths.iter().all(|path| modules(path).any(|(_, name)| is_adapter(name)));
    paths.iter().copied().find(|path| has_only_adapters || modules(path).any(is_peft))
}

fn is_adapter(name: &str) -> bool {
    let is_of = |method| name.strip_prefix(method).is_some_and(|rest: &str| rest.starts_with('_'));
    name.contains('_') && METHODS.split(' ').any(is_of)
}

/// Each component of a tensor's name, after all that is before it. The first key of the path is the script's
/// name for the model, and is left out.
fn modules(path: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut at = path.find('/').map_or(0, |slash| slash + 1);
    path[at..].split(['.', '/']).map(move |name| {
        let parent = &path[..at];
        at += name.len() + 1;
        (parent, name)
    })
}

/// The paths of the models whose frozen parameters are not in the checkpoint.
pub(super) fn partial_models(gathered: &Gathered) -> Vec<String> {
    let mut found = Vec::new();
    let mut open = vec![(Vec::new(), &gathered.tree)];
    while let Some((keys, value)) = open.pop() {
        let path = join(&keys);
        if let Some(model) = path.strip_suffix(BASE)
            && lacks_tensors(gathered, &path, value)
        {
            found.push(model.to_owned());
        }
        let below = |key: &Value| Some([keys.clone(), vec![key.as_key().ok()?]].concat());
        if let Value::List(items) | Value::Tuple(items) = value {
            let items = (0..).zip(items).filter(|(_, item)| !entries(item).is_empty());
            open.extend(items.filter_map(|(at, item)| Some((below(&Value::Int(at))?, item))));
        }
        let children =
            entries(value).iter().filter(|(_, child)| !matches!(child, Value::Tensor(_)));
        open.extend(children.filter_map(|(key, child)| Some((below(key)?, child))));
    }
    found
}

/// Whether `base` is the entry that `trainable_only=True` adds, and some rank has left out tensors.
fn lacks_tensors(gathered: &Gathered, path: &str, base: &Value) -> bool {
    let get = |name: &str| at(base, name);
    let differs = |name: &str| gathered.differences.contains(&format!("{path}/{name}"));
    match (base, get("sha256"), get("left_out")) {
        (Value::Object(_), Some(_), Some(count)) => *count != Value::Int(0) || differs("left_out"),
        // Older releases record no count.
        (Value::Object(_), Some(Value::Str(hash)), None) => {
            hash != SHA256_OF_NOTHING || differs("sha256")
        }
        _ => false,
    }
}
