//! `tierkeep export`: writes a checkpoint's tensors to files that other programs load.
//!
//! plan (which bytes of which rank make which tensor) -> layout of the file -> assemble (read, check, write
//! to their place) -> the file gets its name
//!
//! # Invariants
//!
//! - Memory is bounded by a few chunks, whatever the size of the tensors. Only a tensor that its library
//!   stores in another arrangement is held in memory, one at a time.
//! - A file appears complete or not at all, and a folder's index after all files that it names.
//! - If ranks have different values for a weight, the export fails. Other values are the lowest rank's, and
//!   the command reports them.

mod adapters;
mod assemble;
mod average;
mod cast;
mod choice;
mod encoded;
mod expression;
mod final_model;
mod folder;
mod generation;
mod hook_files;
mod mean;
mod model;
mod model_card;
mod names;
mod output;
mod pickle;
mod plain;
mod plan;
mod python;
mod rearrange;
mod record;
mod saved;
mod schedule_free;
mod sets;
mod state;
mod torch;
mod trainer;
mod weights;
mod windows;

use std::{collections::BTreeSet, fs::File, io, os::unix::ffi::OsStrExt as _, path::Path, rc::Rc};

use serde::Serialize;
use tierkeep::{
    error::Error,
    format::paths::CheckpointKey,
    ids::Rank,
    restore::{
        gather,
        reader::{Purpose, Reader, StepInfo},
        shard::ShardReader,
    },
    state::region::path_of,
    tier::object::address::parse_local,
    util::files::Staged,
    util::text::shell_word,
};

use self::{
    choice::Choice,
    folder::Folder,
    output::{Output, Step},
    pickle::Pickle,
    plan::{Plan, TensorSelection},
};
use crate::{
    cli,
    context::{self, Context, choose},
    exit::{FAILED, Failure, NOT_FOUND, OK, USAGE, print_line},
    text,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Safetensors,
    Torch,
    /// A file of Lightning, which the Python package writes.
    Lightning,
    /// A folder with files as `save_pretrained` of transformers writes them.
    Folder,
}

/// The prefix for a folder, unless the arguments give another: the model.
const MODEL: &str = "model";
/// The buffers of PyTorch's batch norms.
const STATISTICS: [&str; 3] = ["running_mean", "running_var", "num_batches_tracked"];

#[derive(Serialize)]
struct Data<'a> {
    step: u64,
    attempt: u32,
    /// The steps of which the export is the mean.
    averaged: Vec<u64>,
    to: String,
    format: &'static str,
    bytes: u64,
    ranks: Vec<u32>,
    tensors: Vec<TensorData<'a>>,
    /// Paths of the tensors that differ between ranks.
    differences: Vec<&'a str>,
    /// The files of a folder.
    files: &'a [String],
}

#[derive(Serialize)]
struct TensorData<'a> {
    name: &'a str,
    dtype: &'static str,
    shape: &'a [u64],
    bytes: u64,
}

/// One export of one checkpoint.
struct Export<'a> {
    args: &'a cli::Export,
    key: CheckpointKey,
    sources: Vec<ShardReader>,
    models: Vec<record::Model>,
    /// The steps of a mean, of which `key` is the last.
    averaged: Vec<Rc<Step>>,
    choice: Choice<'a>,
    /// The path of the module whose weights `choice` has.
    module: String,
}

enum Outcome {
    /// The format, the tensors, and the files of a folder.
    Written(&'static str, Plan, Vec<String>),
    ForPython(python::Task),
}

pub(crate) fn run(context: &mut Context<'_>, args: &cli::Export) -> Result<i32, Failure> {
    let format = format_of(&args.to)?;
    let flags = [
        ("--config", args.config.is_some()),
        ("--merge", args.merge),
        ("--format", args.format.is_some()),
    ];
    if let Some((flag, _)) =
        flags.iter().find(|(_, is_given)| *is_given && format != Format::Folder)
    {
        return Err(Failure::own(
            USAGE,
            format!("{flag} works only when --to is a folder"),
            format!(
                "end the name of a folder in /, as in --to {}/",
                args.to.with_extension("").display()
            ),
        ));
    }
    if let Some(task) = python::download(args) {
        return task.hand_over(context, args, None);
    }
    let card =
        args.downloaded.as_deref().or(args.config.as_deref()).map(model_card::files).transpose()?;
    let mut reader = context.open()?;
    let step = args.average.iter().max().copied().map(cli::StepChoice::Number).or(args.which.step);
    let which = cli::CheckpointArgs { step, attempt: args.which.attempt };
    let (mut key, mut savers) = choose(&mut reader, &which, Purpose::Read)?;
    if args.average_last.is_some() && final_model::is_at(&reader, &key, &savers) {
        let trained = Some(cli::StepChoice::Number(key.step.0.saturating_sub(1)));
        let which = cli::CheckpointArgs { step: trained, attempt: None };
        (key, savers) = choose(&mut reader, &which, Purpose::Read)?;
    }
    let open = |info: StepInfo| -> Result<_, Failure> {
        let sources = sources(context, args, &reader, &info.key, &context::savers(&info))?;
        Ok(Rc::new(Step { key: info.key, sources }))
    };
    let averaged = average::choose(&reader, args, &key)?.into_iter().map(open);
    let averaged = averaged.collect::<Result<_, _>>()?;
    let sources = sources(context, args, &reader, &key, &savers)?;
    // Without one of these flags, the user expects a model, and would get the bytes of files.
    let wants_bytes = args.raw
        || args.state
        || args.keep_names
        || args.rank.is_some()
        || args.prefix.is_some()
        || !args.include.is_empty()
        || !args.rename.is_empty();
    if !wants_bytes && sources.iter().any(crate::run::has_files) {
        let run = shell_word(context.dest);
        let hint = format!(
            "`tierkeep restore {run} --to DIR` writes them, with the final model; --raw exports their bytes"
        );
        let why = format!("{key} has a trainer's own files, and no tensors to export");
        return Err(Failure::own(USAGE, why, hint));
    }
    let mut models = if args.raw { Vec::new() } else { record::models(&sources[0])? };
    models.iter_mut().try_for_each(|model| generation::inherit(model, card.as_ref()))?;
    let prefix = args.prefix.as_deref().unwrap_or(MODEL).trim_end_matches('/');
    let named = models.iter().find(|model| model.prefix() == prefix);
    let module = named.map_or(prefix, |model| &model.path).to_owned();
    let step = Rc::new(Step { key: key.clone(), sources: sources.clone() });
    let choice = Choice::new(args, step, &module)?;
    choice.check(format == Format::Folder)?;
    let export = Export { args, key, sources, models, averaged, choice, module };
    let outcome = match format {
        Format::Lightning => Outcome::ForPython(python::lightning(args)?),
        _ if args.state => state::write(&export, format, card)?,
        Format::Folder => export.folder(card)?,
        _ => export.file(format)?,
    };
    if !args.state {
        final_model::report(&export, &reader);
    }
    match outcome {
        Outcome::Written(format, plan, files) => export.report(context, format, &plan, &files),
        Outcome::ForPython(task) => task.hand_over(context, args, Some(&export.key)),
    }
}

impl Export<'_> {
    fn wanted(&self) -> TensorSelection<'_> {
        let cli::Export { include, prefix, rank, keep_names, rename, weights, .. } = self.args;
        TensorSelection {
            include,
            prefix: prefix.as_deref().or(weights.as_ref().map(|_| MODEL)),
            rank: *rank,
            keep_names: *keep_names,
            rename,
        }
    }

    /// Plans at least one tensor, and no weight in which ranks differ. `is_model`: all tensors are a model's.
    fn plan(&self, wanted: &TensorSelection<'_>, is_model: bool) -> Result<Plan, Failure> {
        let mut plan = self.choice.plan(wanted)?;
        if plan.outputs.is_empty() {
            let below = wanted.prefix.map(|prefix| format!(" below {prefix}")).unwrap_or_default();
            return Err(Failure::own(
                NOT_FOUND,
                format!("{} has no matching tensor{below}", self.key),
                format!(
                    "`tierkeep inspect {} --step {}` lists them",
                    shell_word(&self.args.dest),
                    self.key.step.0
                ),
            ));
        }
        average::add_terms(&mut plan, &self.averaged, |step| {
            Choice::new(self.args, step.clone(), &self.module)?.plan(wanted)
        })?;
        let differs =
            |o: &&Output| plan.differences.contains(&o.stored.1) && is_weight(o, is_model);
        let weights: Vec<&str> =
            plan.outputs.iter().filter(differs).map(|o| o.path.as_str()).collect();
        if !weights.is_empty() {
            return Err(Failure::own(
                FAILED,
                format!("the ranks have different values for {}", listed(&weights)),
                "if each rank has a complete model, choose one with --rank N; if each has a slice, save the \
                 tensor as a DTensor; if it is not a weight, select the others with --prefix or --include",
            ));
        }
        Ok(plan)
    }

    fn file(&self, format: Format) -> Result<Outcome, Failure> {
        let mut plan = self.plan(&self.wanted(), false)?;
        cast::plan(&mut plan.outputs, self.args, &self.models)?;
        let outputs: Vec<&Output> = plan.outputs.iter().collect();
        self.write_file(|place| match format {
            Format::Torch => torch::write(&self.sources, Pickle::flat(&outputs)?, place),
            _ => weights::write(&self.sources, &outputs, place),
        })?;
        if self.averaged.is_empty() {
            print_line("note: the export has only tensors; --state exports the other values too");
        }
        Ok(Outcome::Written(
            if format == Format::Torch { "torch" } else { "safetensors" },
            plan,
            Vec::new(),
        ))
    }

    fn write_file(
        &self,
        write: impl FnOnce(&Place<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let staged = Staged::beside(&self.args.to)?;
        write(&Place { file: staged.file()?, path: staged.path() })?;
        staged.appear()?;
        Ok(())
    }

    fn folder(&self, card: Option<model_card::Card>) -> Result<Outcome, Failure> {
        let (model, mut plan) = model::select(self)?;
        let mut folder = Folder::open(&self.args.to)?;
        if self.args.merge
            && let Some(task) = python::merge(self.args, model, &plan, card.as_ref())?
        {
            if plan.is_schedule_free {
                print_line(
                    "warning: --merge uses the stored weights, and not the averages of the schedule-free \
                     optimizer: export without --merge, and call PEFT's merge_and_unload()",
                );
            }
            return Ok(Outcome::ForPython(task));
        }
        model::write(self, model, &mut plan, card, &mut folder)?;
        if !self.averaged.is_empty() {
            average::write_card(&mut folder, &self.averaged)?;
        }
        Ok(Outcome::Written("safetensors", plan, folder.finish()?))
    }

    fn report(
        &self,
        context: &mut Context<'_>,
        format: &'static str,
        plan: &Plan,
        files: &[String],
    ) -> Result<i32, Failure> {
        let Self { key, sources, .. } = self;
        if !plan.differences.is_empty() {
            let differ = gather::in_words(sources.len(), &plan.differences);
            print_line(&format!("note: {differ} (--rank N exports another rank's)"));
        }
        self.choice.report(plan);
        if plan.is_schedule_free {
            print_line(
                "note: these are the averaged weights of the schedule-free optimizer, as after \
                 optimizer.eval() (--raw exports the stored ones)",
            );
        }
        if plan.is_renamed {
            print_line(
                "note: removed the prefixes of module wrappers from tensor names (--keep-names \
                 keeps them)",
            );
        }
        let to = self.args.to.display().to_string();
        let bytes = plan.outputs.iter().map(|o| o.bytes).sum();
        if context.json {
            let used: BTreeSet<usize> = plan
                .outputs
                .iter()
                .flat_map(|o| &o.pieces)
                .map(|piece| piece.source)
                .chain([0])
                .collect();
            let ranks =
                (0..).zip(sources).filter(|(at, _)| self.args.rank.is_none() || used.contains(at));
            let data = Data {
                step: key.step.0,
                attempt: key.attempt.number,
                averaged: self.averaged.iter().map(|step| step.key.step.0).collect(),
                to,
                format,
                bytes,
                ranks: ranks.map(|(_, shard)| shard.rank.0).collect(),
                tensors: plan.outputs.iter().map(tensor_data).collect(),
                differences: plan.differences.iter().map(String::as_str).collect(),
                files,
            };
            text::json(context.out, &data)?;
        } else {
            let count = text::count(plan.outputs.len(), "tensor");
            let to = text::safe(&to);
            let what = match &*self.averaged {
                [] => key.to_string(),
                steps => average::in_words(steps),
            };
            writeln!(context.out, "{what}: {count}, {} written to {to}", text::bytes(bytes))?;
            for file in files {
                writeln!(context.out, "  {}", text::safe(file))?;
            }
        }
        Ok(OK)
    }
}

/// Whether ranks must agree on a tensor. Random number states, counters and running sums are each rank's own.
/// So are the statistics of a batch norm, of which DistributedDataParallel uses those of rank 0.
fn is_weight(output: &Output, is_model: bool) -> bool {
    let Output { path, dtype, shape, .. } = output;
    let is_in_model = is_model || path.split('/').next() == Some(MODEL) || path.ends_with("weight");
    let has_floats = cast::is_float(*dtype) && shape.iter().any(|size| *size > 1);
    (is_in_model || has_floats) && !STATISTICS.iter().any(|name| path.ends_with(name))
}

/// The first names, and how many others there are.
fn listed(names: &[impl AsRef<str>]) -> String {
    let first: Vec<&str> = names.iter().take(6).map(AsRef::as_ref).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

fn tensor_data(output: &Output) -> TensorData<'_> {
    TensorData {
        name: &output.name,
        dtype: output.dtype.name(),
        shape: &output.shape,
        bytes: output.bytes,
    }
}

fn format_of(to: &Path) -> Result<Format, Failure> {
    if to.starts_with("hf:") {
        return Err(Failure::own(
            USAGE,
            format!(
                "{}: only the `tierkeep` command of the Python package can upload models to the \
                 Hub",
                to.display()
            ),
            "use that command after `pip install huggingface_hub`, or export to a folder, and \
             upload that",
        ));
    }
    parse_local("--to", to)?;
    if to.as_os_str().as_bytes().ends_with(b"/") || to.is_dir() {
        return Ok(Format::Folder);
    }
    match to.extension().and_then(|e| e.to_str()) {
        Some("safetensors") => Ok(Format::Safetensors),
        Some("pt" | "pth") => Ok(Format::Torch),
        Some("ckpt") => Ok(Format::Lightning),
        _ => Err(Failure::own(
            USAGE,
            format!("{}: unknown file extension", to.display()),
            "end the name in .safetensors, in .pt or .pth for torch.load, in .ckpt for Lightning, or in / \
             for a folder",
        )),
    }
}

fn sources(
    context: &Context<'_>,
    args: &cli::Export,
    reader: &Reader,
    key: &CheckpointKey,
    savers: &[u32],
) -> Result<Vec<ShardReader>, Failure> {
    let ranks = match args.rank {
        Some(rank) if !savers.contains(&rank) => {
            return Err(Failure::own(
                NOT_FOUND,
                format!("{key} has no rank {rank}"),
                format!(
                    "its ranks are {}: `tierkeep ls {} --step {}`",
                    text::ranges(savers),
                    shell_word(context.dest),
                    key.step.0
                ),
            ));
        }
        Some(rank) => {
            let mut own = reader.state(key, Rank(rank))?;
            let mut others = std::mem::take(&mut own.others);
            if own.manifest().tensors.iter().any(|entry| path_of(&entry.name).1) {
                // If the slices of the other ranks cannot be read, the plan fails only if it needs them.
                let is_new =
                    |one: &Rank| *one != own.rank && others.iter().all(|other| other.rank != *one);
                let rest: Vec<Rank> = savers.iter().copied().map(Rank).filter(is_new).collect();
                others.extend(reader.shards(key, &rest).unwrap_or_default());
            }
            return Ok(std::iter::once(own).chain(others).collect());
        }
        None => savers,
    };
    let ranks: Vec<Rank> = ranks.iter().copied().map(Rank).collect();
    Ok(reader.shards(key, &ranks)?)
}

/// The file that is being written, and its name for messages.
struct Place<'a> {
    file: &'a File,
    path: &'a Path,
}

impl Place<'_> {
    fn write(&self, bytes: &[u8], at: u64) -> Result<(), Failure> {
        use std::os::unix::fs::FileExt;
        self.file.write_all_at(bytes, at).map_err(|e| self.error("write", e))
    }

    fn read(&self, into: &mut [u8], at: u64) -> Result<(), Failure> {
        use std::os::unix::fs::FileExt;
        self.file.read_exact_at(into, at).map_err(|e| self.error("read back", e))
    }

    fn set_len(&self, len: u64) -> Result<(), Failure> {
        self.file.set_len(len).map_err(|e| self.error("set the length of", e))
    }

    fn error(&self, verb: &str, source: io::Error) -> Failure {
        Error::Io { what: format!("{verb} {}", self.path.display()), source }.into()
    }
}

/// The error for ranks, or for places in the tree, that contradict each other.
fn conflict(why: String) -> Failure {
    Failure::own(
        FAILED,
        why,
        "export one rank with --rank N, or select other tensors with --prefix model or --include \
         'model/*'",
    )
}
