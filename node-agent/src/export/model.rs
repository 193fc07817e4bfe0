//! Writes a model or its adapters as their library does, and refuses a folder that would not open as the
//! model that was trained.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    path::Path,
};

use tierkeep::state::dtype::Dtype;

use super::{
    Export, MODEL,
    adapters::{self, RESTORE},
    cast,
    folder::{self, Folder},
    generation::GENERATION,
    listed,
    model_card::{self, CONFIG, Card},
    output::Output,
    plan::{Plan, TensorSelection},
    rearrange,
    record::{Layout, Model, invalid},
};
use crate::exit::{Failure, USAGE, print_line};

const RAW: &str = "--raw exports the tensors as they are";

/// Plans the tensors of the model that the arguments select. If the checkpoint describes that model, they
/// have the names that the description uses.
pub(super) fn select<'a>(export: &'a Export<'_>) -> Result<(Option<&'a Model>, Plan), Failure> {
    let args = export.args;
    let models = &export.models;
    let prefix = args.prefix.as_deref().unwrap_or(MODEL).trim_end_matches('/');
    let below =
        |prefix| export.plan(&TensorSelection { prefix: Some(prefix), ..export.wanted() }, true);
    if args.keep_names || !args.rename.is_empty() || export.choice.separate()?.is_some() {
        return Ok((None, below(prefix)?));
    }
    let named = models.iter().find(|model| model.prefix() == prefix);
    let Some(model) = named.or_else(|| models.iter().find(|model| model.path == prefix)) else {
        return Ok((None, below(prefix)?));
    };
    let mut plan = below(&model.path)?;
    let is_used = |inner: &&str| plan.outputs.iter().any(|output| output.name.starts_with(inner));
    let inner = model.inners().into_iter().find(is_used).unwrap_or(&model.inner);
    if named.is_none() && !plan.outputs.iter().all(|output| output.name.starts_with(inner)) {
        let why = format!("{prefix} is a custom module, which from_pretrained cannot open");
        let inside: Vec<String> =
            models.iter().filter(|m| m.path == prefix).map(Model::prefix).collect();
        let hint = format!("--prefix exports a model inside it: {}", listed(&inside));
        if args.config.is_some() && !args.state {
            return Err(refused(&why, &format!("{hint}; {RAW}")));
        }
        print_line(&format!("note: {why}; {hint}"));
        return Ok((None, plan));
    }
    if args.state && !inner.is_empty() {
        return Ok((None, plan)); // The Trainer loads into the outer module.
    }
    if named.is_none() && !model.inners()[1].is_empty() && !model.files.contains_key("modules.json")
    {
        print_line(&format!(
            "note: the folder has {}, without what the module around it computes, such as pooling",
            model.prefix()
        ));
    }
    plan.outputs.retain(|output| output.name.starts_with(inner));
    plan.outputs.iter_mut().for_each(|output| output.name.replace_range(..inner.len(), ""));
    Ok((Some(model), plan))
}

/// Adds the model's files to `folder`. Afterwards `plan` has the tensors of these files.
pub(super) fn write(
    export: &Export<'_>,
    model: Option<&Model>,
    plan: &mut Plan,
    card: Option<Card>,
    folder: &mut Folder,
) -> Result<(), Failure> {
    let args = export.args;
    if let Some(model) = model.filter(|model| !model.adapters.is_empty()) {
        return write_adapters(export, model, plan, card, folder);
    }
    // The Trainer loads into the script's model, by the names that the tensors have there.
    let mut layout =
        model.filter(|_| !args.state).map(|model| layouts(model).map(|all| &all[0])).transpose()?;
    match (model, layout) {
        (Some(_), Some(all)) if !args.include.is_empty() && lacks_tensors(all, &plan.outputs) => {
            adapters::check(&plan.outputs.iter().collect::<Vec<_>>(), &plan.partial_models)?;
            print_line(
                "warning: --include selects only a part of the model, so from_pretrained would \
                 initialize the rest at random",
            );
            layout = None;
        }
        (Some(model), Some(layout)) => check(model, layout, plan)?,
        (Some(_), None) => {}
        (None, _) if export.choice.separate()?.is_some() => {}
        (None, _) => {
            adapters::check(&plan.outputs.iter().collect::<Vec<_>>(), &plan.partial_models)?
        }
    }
    cast::plan(&mut plan.outputs, args, &export.models)?;
    let dtype =
        args.dtype.map(crate::cli::Float::dtype).or_else(|| main_dtype(&plan.outputs, layout));
    plan.outputs = match layout {
        Some(layout) => arrange(layout, &plan.outputs)?,
        None => {
            folder::once(&plan.outputs.iter().collect::<Vec<_>>()).into_iter().cloned().collect()
        }
    };
    let separate = export.choice.separate()?.filter(|files| !files.is_empty());
    model_card::write(folder, model.map(|model| &model.files).or(separate.as_ref()), card, dtype)?;
    let stem = layout.map_or_else(|| export.choice.stem(), |layout| &layout.weights);
    folder.add_weights(&export.sources, stem, &plan.outputs, args.max_shard_size.as_u64())
}

fn layouts(model: &Model) -> Result<&[Layout], Failure> {
    match &model.error {
        None if model.layouts.is_empty() => Err(invalid("it has no tensors")),
        None => Ok(&model.layouts),
        Some(error) => {
            let what = if model.adapters.is_empty() { "model" } else { "PEFT adapter" };
            let why = format!("tierkeep cannot write this {what} as its library does ({error})");
            Err(refused(&why, &format!("{RESTORE}. With a file for --to, {RAW}")))
        }
    }
}

/// Fails unless the plan has all tensors of the model that the config describes. Warns of further ones.
fn check(model: &Model, layout: &Layout, plan: &Plan) -> Result<(), Failure> {
    let problems = mismatches(layout, &plan.outputs);
    if !problems.is_empty() && plan.partial_models.contains(&model.path) {
        let why = format!(
            "{} was saved with trainable_only=True, without its frozen parameters",
            model.path
        );
        return Err(refused(&why, &format!("--merge adds them from the base model; or {RESTORE}")));
    }
    let names = plan.outputs.iter().map(|output| &output.name);
    let added: Vec<&String> = names.filter(|name| !layout.shapes.contains_key(*name)).collect();
    if problems.is_empty() && added.is_empty() {
        return Ok(());
    }
    adapters::check(&plan.outputs.iter().collect::<Vec<_>>(), &[])?;
    if problems.is_empty() {
        print_line(&format!(
            "warning: the folder has tensors that its {CONFIG} does not describe, so from_pretrained \
             skips them and your own code must load them: {}",
            listed(&added)
        ));
        return Ok(());
    }
    Err(refused(
        &format!("the tensors do not fit the model's {CONFIG}: {}", listed(&problems)),
        &format!("if the script replaces layers, update model.config too, as in num_labels; {RAW}"),
    ))
}

fn by_name(outputs: &[Output]) -> BTreeMap<&str, &Output> {
    outputs.iter().map(|output| (output.name.as_str(), output)).collect()
}

fn lacks_tensors(layout: &Layout, outputs: &[Output]) -> bool {
    let saved = by_name(outputs);
    let mut needed = layout.shapes.keys().filter(|name| !layout.omitted.contains(*name));
    needed.any(|name| !saved.contains_key(name.as_str()))
}

fn mismatches(layout: &Layout, outputs: &[Output]) -> Vec<String> {
    let saved = by_name(outputs);
    let problem = |(name, shape): (&String, &Vec<u64>)| match saved.get(name.as_str()) {
        _ if layout.omitted.contains(name) => None,
        None => (!layout.optional.contains(name)).then(|| format!("{name} is missing")),
        Some(saved) => (saved.shape != *shape)
            .then(|| format!("{name} is {:?} instead of {shape:?}", saved.shape)),
    };
    layout.shapes.iter().filter_map(problem).collect()
}

/// The float type of most numbers, except those that are always f32.
fn main_dtype(outputs: &[Output], layout: Option<&Layout>) -> Option<Dtype> {
    let is_spared =
        |o: &Output| layout.is_some_and(|l| l.fp32.values().any(|names| names.contains(&o.name)));
    let count = |dtype: &Dtype| -> u64 {
        let of_type = outputs.iter().filter(|output| output.dtype == *dtype && !is_spared(output));
        of_type.map(|output| output.bytes / u64::from(dtype.bits() / 8)).sum()
    };
    [Dtype::F16, Dtype::BF16, Dtype::F32, Dtype::F64]
        .into_iter()
        .max_by_key(count)
        .filter(|dtype| count(dtype) > 0)
}

/// The tensors of the file, from those of the model.
fn arrange(layout: &Layout, outputs: &[Output]) -> Result<Vec<Output>, Failure> {
    let mut saved = by_name(outputs);
    saved.retain(|name, _| !layout.omitted.contains(*name));
    let untied: HashSet<_> =
        saved.values().filter(|o| !layout.tied.contains(&o.name)).map(|o| &o.stored).collect();
    saved.retain(|name, output| !layout.tied.contains(*name) || !untied.contains(&output.stored));
    let mut arranged = Vec::new();
    let mut unchanged = saved.clone();
    for entry in &layout.entries {
        let names: BTreeSet<&str> = entry.of.inputs().into_iter().collect();
        let inputs: Vec<Output> =
            names.iter().filter_map(|name| saved.get(name).copied().cloned()).collect();
        if inputs.is_empty() {
            continue; // It is tied, or optional.
        }
        let made =
            (inputs.len() == names.len()).then(|| rearrange::outputs(entry, inputs)).flatten();
        arranged.extend(made.ok_or_else(|| {
            invalid(&format!("the tensor {} cannot be built from the saved tensors", entry.name))
        })?);
        for name in names {
            unchanged.remove(name);
        }
    }
    // Slices of one tensor stay together, so that it is not read again for each file.
    arranged.extend(unchanged.into_values().cloned());
    arranged.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(arranged)
}

fn write_adapters(
    export: &Export<'_>,
    model: &Model,
    plan: &mut Plan,
    mut card: Option<Card>,
    folder: &mut Folder,
) -> Result<(), Failure> {
    let layouts = layouts(model)?;
    // With trainable_only=True, a tensor that was frozen is saved only if it has changed.
    let has_changed = |name: &&String| {
        model.base["probes"].get(format!("{}{name}", model.inner)).is_some()
            && !layouts.iter().any(|layout| layout.shapes.contains_key(*name))
            && !model.trained.contains(name)
    };
    let changed = plan.outputs.iter().map(|output| &output.name).filter(has_changed);
    let trained: Vec<&String> = changed.chain(&model.trained).collect();
    if !trained.is_empty() {
        return Err(refused(
            &format!(
                "the job also trains tensors that a PEFT adapter does not store: {}",
                listed(&trained)
            ),
            "--merge exports the complete model; for an adapter, list these modules in modules_to_save",
        ));
    }
    // The Trainer loads into the script's own base model.
    if let Some(name) = model.base["differs"].as_str().filter(|_| !export.args.state) {
        let base = model.base["name"].as_str().unwrap_or_default();
        return Err(refused(
            &format!(
                "the adapter would be loaded onto {base}, but the job had other values for {name}"
            ),
            &format!("--merge exports the complete model; or {RESTORE}"),
        ));
    }
    // The adapter in use is in the folder itself. The Trainer looks for each under its name.
    let main =
        model.active.first().filter(|_| !export.args.state).map_or("default", String::as_str);
    // With a config.json, transformers would look for the base model in the same folder.
    card.iter_mut().for_each(|card| card.retain(|name, _| name != CONFIG && name != GENERATION));
    let none = BTreeMap::new();
    model_card::write(folder, Some(model.adapters.get(main).unwrap_or(&none)), card, None)?;
    let saved = std::mem::take(&mut plan.outputs);
    for layout in layouts {
        let name = layout.adapter.clone().unwrap_or_default();
        let mut problems = mismatches(layout, &saved);
        if saved.len() > layout.tensors {
            problems.push("the first rank has only a part of the model".into());
        }
        if !problems.is_empty() {
            let why = format!("the PEFT adapter {name:?} is incomplete: {}", listed(&problems));
            if model.active.contains(&name) {
                return Err(refused(
                    &why,
                    &format!("trainable_only=True does not save frozen tensors; {RESTORE}"),
                ));
            }
            print_line(&format!("warning: {why}. It is not in use, and is left out"));
            continue;
        }
        let mut own: Vec<Output> =
            saved.iter().filter(|o| layout.shapes.contains_key(&o.name)).cloned().collect();
        cast::plan(&mut own, export.args, &[])?;
        let own = arrange(layout, &own)?;
        let below = if name == main { String::new() } else { format!("{name}/") };
        for (file, text) in model.adapters.get(&name).filter(|_| name != main).unwrap_or(&none) {
            folder.add(&format!("{below}{file}"), |place| place.write(text.as_bytes(), 0))?;
        }
        // PEFT reads no index.
        folder.add_weights(
            &export.sources,
            &format!("{below}{}", layout.weights),
            &own,
            u64::MAX,
        )?;
        plan.outputs.extend(own);
    }
    if export.averaged.len() > 1 {
        print_line(
            "note: each factor of the adapter is averaged, which is not the mean of the merged models",
        );
    }
    if model.active.len() > 1 {
        print_line(&format!(
            "warning: the model uses several adapters, so load all of them: {}",
            listed(&model.active)
        ));
    }
    if !export.args.state {
        if let Some(why) = model.base["name"].as_str().and_then(unloadable_base) {
            print_line(&format!(
                "warning: {why}, so you must build the job's base model yourself to load the adapter"
            ));
        }
        let merge =
            if export.averaged.is_empty() { "; --merge exports a complete model" } else { "" };
        print_line(&format!("note: this is an adapter for PeftModel.from_pretrained{merge}"));
    }
    Ok(())
}

/// Why `from_pretrained` cannot load this base. A name that is not on this machine may be on the Hub.
fn unloadable_base(name: &str) -> Option<String> {
    let path = Path::new(name);
    if name.is_empty() {
        return Some("the base model was not loaded with from_pretrained".into());
    }
    (name.contains("://") || (path.exists() && !path.join(CONFIG).exists()))
        .then(|| format!("the base model came from {name}, which is not a model folder"))
}

pub(super) fn refused(why: &str, hint: &str) -> Failure {
    Failure::own(USAGE, format!("cannot export a model folder: {why}"), hint)
}
