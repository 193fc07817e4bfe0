//! `export --state`: the whole training state, for a job that resumes without tierkeep.

use serde_json::json;
use tierkeep::{
    restore::gather::{self, Gathered, packed},
    state::value::{Lib, Value},
    util::glob,
};

use super::{
    Export, Format, Outcome, conflict, listed,
    model_card::Card,
    pickle::{Pickle, tensors},
    plain::plain,
    plan::TensorSelection,
    python::Task,
    record::at,
    torch, trainer,
};
use crate::{
    cli::StateFormat,
    exit::{Failure, USAGE, print_line},
};

pub(super) fn write(
    export: &Export<'_>,
    format: Format,
    card: Option<Card>,
) -> Result<Outcome, Failure> {
    let Export { args, sources, .. } = export;
    if format == Format::Safetensors {
        let why = "--state has values that a .safetensors file cannot store";
        return Err(Failure::own(
            USAGE,
            why,
            "end the name in .pt for torch.load, or in / for a folder",
        ));
    }
    if args.format == Some(StateFormat::Native) {
        return native(export);
    }
    let mut plan = export.plan(&TensorSelection { keep_names: true, ..export.wanted() }, false)?;
    let tree = if args.rank.is_some() || sources.len() == 1 {
        packed::unpacked_tree(&sources[0])?
    } else {
        let Gathered { tree, differences, .. } = Gathered::read(sources)?;
        let is_included = |path: &String| {
            args.include.is_empty() || args.include.iter().any(|p| glob::covers(p, path))
        };
        plan.differences.extend(differences.into_iter().filter(is_included));
        tree
    };
    if let Some(path) = plan.differences.iter().find(|path| {
        path.contains("/param_groups")
            && (path.contains("/params") || path.ends_with("/param_groups"))
    }) {
        return Err(conflict(format!("the ranks' optimizers have different parameters ({path})")));
    }
    if !plan.partial_models.is_empty() {
        let models = listed(&plan.partial_models);
        print_line(&format!(
            "note: {models} lacks its frozen parameters (trainable_only=True): load the base model first"
        ));
    }
    if format == Format::Torch {
        let tree = plain(tree, &args.include)?;
        export.write_file(|place| {
            torch::write(sources, Pickle::nested(&tree, &tensors(&plan))?, place)
        })?;
        return Ok(Outcome::Written("torch", plan, Vec::new()));
    }
    let kind = match args.format.unwrap_or_else(|| usual_format(&tree)) {
        StateFormat::Trainer => {
            return trainer::write(export, &plain(tree, &args.include)?, plan, card);
        }
        StateFormat::Dcp => "dcp",
        StateFormat::Orbax => "orbax",
        StateFormat::Native => return native(export),
    };
    if card.is_some() {
        return Err(Failure::own(
            USAGE,
            format!("--format {kind} stores no tokenizer"),
            "leave out --config",
        ));
    }
    if !plan.differences.is_empty() {
        print_line(&format!("note: {}", gather::in_words(sources.len(), &plan.differences)));
    }
    Ok(Outcome::ForPython(Task { kind, details: json!({ "is_default": args.format.is_none() }) }))
}

/// If ranks have different values at one path, the frameworks store one of them, so that is no error here.
fn native(export: &Export<'_>) -> Result<Outcome, Failure> {
    let args = export.args;
    let flags = [
        ("--include", !args.include.is_empty()),
        ("--rank", args.rank.is_some()),
        ("--config", args.config.is_some()),
    ];
    if let Some((flag, _)) = flags.iter().find(|(_, is_given)| *is_given) {
        return Err(Failure::own(
            USAGE,
            "--format native writes exactly what the framework would have saved",
            format!("leave out {flag}"),
        ));
    }
    Ok(Outcome::ForPython(Task { kind: "native", details: json!({}) }))
}

fn usual_format(tree: &Value) -> StateFormat {
    if at(tree, trainer::STEP).is_some() {
        StateFormat::Trainer
    } else if tree.tensors().is_ok_and(|all| all.iter().any(|(_, tensor)| tensor.lib == Lib::Jax)) {
        StateFormat::Orbax
    } else {
        StateFormat::Dcp
    }
}
