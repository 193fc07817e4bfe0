//! Hands the work that needs a Python library to the Python package (`tierkeep/_cli/export/_tasks.py`), after
//! the arguments are parsed and the checkpoint is chosen and checked.

use std::{fs::File, io::Write as _};

use serde_json::{Value, json};
use tierkeep::format::paths::CheckpointKey;

use super::{
    folder::failed,
    model::refused,
    model_card::{Card, PATTERNS},
    plan::Plan,
    record::Model,
};
use crate::{
    cli,
    context::Context,
    exit::{Failure, NOT_FOUND, OK, USAGE},
};

pub(super) struct Task {
    pub(super) kind: &'static str,
    pub(super) details: Value,
}

impl Task {
    pub(super) fn hand_over(
        self,
        context: &Context<'_>,
        args: &cli::Export,
        key: Option<&CheckpointKey>,
    ) -> Result<i32, Failure> {
        let Some(path) = &args.python_task else {
            let (code, what) = match self.kind {
                "download" => {
                    (NOT_FOUND, "--config names no folder, and a download from the Hub".into())
                }
                "merge" => (USAGE, "--merge".into()),
                "lightning" => (USAGE, "a .ckpt file".into()),
                format => (USAGE, format!("--format {format}")),
            };
            return Err(Failure::own(
                code,
                format!("{what} needs the `tierkeep` command of the Python package"),
                "run it in the job's Python environment; `tierkeep restore --to` copies a checkpoint there",
            ));
        };
        let task = json!({
            "kind": self.kind,
            "details": self.details,
            "run": args.dest.to_string_lossy(),
            "to": args.to.to_string_lossy(),
            "step": key.map(|key| key.step.0),
            "attempt": key.map(|key| key.attempt.number),
            "rank": args.rank,
            "include": args.include,
            "keep_names": args.keep_names,
            "ram_dir": context.ram_dir.map(|path| path.to_string_lossy()),
            "options": context.options,
            "json": context.json,
        });
        let written = File::options()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(task.to_string().as_bytes()));
        written.map(|()| OK).map_err(|e| failed("write", path, e))
    }
}

/// The download for `--config`, if that has the form of a Hub name and is no folder.
pub(super) fn download(args: &cli::Export) -> Option<Task> {
    let given = args
        .config
        .as_deref()
        .filter(|path| args.downloaded.is_none() && !path.exists())?
        .to_str()?;
    let is_name = given.split('/').count() <= 2
        && given.split('/').all(|word| word.starts_with(char::is_alphanumeric));
    let name = given.strip_prefix("hf://").or(is_name.then_some(given))?;
    let patterns: Vec<&str> = PATTERNS.split(' ').chain(["*.py"]).collect();
    Some(Task { kind: "download", details: json!({ "name": name, "patterns": patterns }) })
}

/// The task for a `.ckpt` file.
pub(super) fn lightning(args: &cli::Export) -> Result<Task, Failure> {
    let selects = !args.include.is_empty() || args.prefix.is_some() || !args.rename.is_empty();
    let averages = !args.average.is_empty() || args.average_last.is_some();
    if selects || averages || args.weights.is_some() || args.dtype.is_some() {
        let why = "a .ckpt file has the whole model as it was saved";
        return Err(Failure::own(
            USAGE,
            why,
            "to select, average or cast tensors, end the name in .pt",
        ));
    }
    Ok(Task { kind: "lightning", details: json!({ "has_state": args.state }) })
}

/// The task for `--merge`. `None` if there is nothing to merge.
pub(super) fn merge(
    args: &cli::Export,
    model: Option<&Model>,
    plan: &Plan,
    card: Option<&Card>,
) -> Result<Option<Task>, Failure> {
    let Some(model) =
        model.filter(|m| !m.adapters.is_empty() || plan.partial_models.contains(&m.path))
    else {
        return Ok(None);
    };
    if model.base.is_null() {
        return Err(refused(
            "--merge needs a base model of transformers",
            super::adapters::RESTORE,
        ));
    }
    let copied = card.into_iter().flatten().map(|(name, path)| (name, path.to_string_lossy()));
    let details = json!({
        "path": model.path,
        "inner": model.inner,
        "files": model.files,
        "adapters": model.adapters,
        "active": model.active,
        "base": model.base,
        "is_partial": plan.partial_models.contains(&model.path),
        "given_base": args.base.as_deref().map(std::path::Path::to_string_lossy),
        "copied": copied.collect::<Vec<_>>(),
        "dtype": args.dtype.map(|dtype| dtype.dtype().name()),
        "keep_dtype": args.keep_dtype,
        "shard_bytes_max": args.max_shard_size.as_u64(),
    });
    Ok(Some(Task { kind: "merge", details }))
}
