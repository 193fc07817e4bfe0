//! Exports the last step's model into the output folder of a Trainer whose command has written none.
//!
//! This happens after the command has ended, so the script sees neither the files nor a call of its methods.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
};

use clap::Parser;
use tierkeep::{Config, util::glob};

use super::{
    listing::Entry,
    messages::{At, Result, failure, info},
    others::EXPORTED,
};
use crate::{
    cli::{self, Cli, Command},
    context::Context,
};

/// `tierkeep export`, whose module imports this one's parent.
pub(crate) type Export = fn(&mut Context<'_>, &cli::Export) -> Result<i32>;

const WEIGHTS: [&str; 3] = ["model*.safetensors", "pytorch_model*.bin", "adapter_model.*"];

/// The model of a step for which the Trainer has written no checkpoint.
pub(super) struct LastModel {
    export: Export,
    folder: PathBuf,
    step: u64,
    /// A directory with the files that a step lacks, such as the tokenizer's.
    extras: PathBuf,
    earlier_weights: BTreeMap<PathBuf, Entry>,
}

impl LastModel {
    /// Call this at the end of training.
    pub(super) fn expect(export: Export, folder: &Path, step: u64, extras: PathBuf) -> Self {
        Self { export, folder: folder.into(), step, extras, earlier_weights: weights_in(folder, 1) }
    }

    pub(super) fn name(&self) -> String {
        format!("{EXPORTED}{}", self.step)
    }

    /// Does nothing if the command has written a model since the end of training.
    pub(super) fn export_if_missing(&self, config: &Config) -> Result<()> {
        let to = self.folder.join(self.name());
        let _ = fs::remove_dir_all(&to); // It may be from before a rollback.
        let weights = weights_in(&self.folder, 1);
        if weights.iter().any(|(path, entry)| self.earlier_weights.get(path) != Some(entry)) {
            return Ok(());
        }
        info(format_args!("exporting the last model to {}", to.display()));
        let mut exported = self.export_from(config, &config.destination, &to);
        if let Some(bucket) = config.bucket.as_ref().filter(|_| exported.is_err()) {
            exported = self.export_from(config, Path::new(&bucket.url), &to);
        }
        exported?;
        add_files(&self.extras, &to).at("add the tokenizer to", &to)
    }

    fn export_from(&self, config: &Config, run: &Path, to: &Path) -> Result<()> {
        // These are the weights that the Trainer's `save_model` would write, also if a hook has changed them.
        let words = ["tierkeep", "export", "--weights=model", "--to"];
        let mut words = Vec::from(words.map(OsString::from));
        words.extend([to.join("").into(), run.into()]);
        let Ok(Cli { command: Command::Export(args), .. }) = Cli::try_parse_from(words) else {
            return Err(failure(format!("{} is not a valid path for an export", to.display())));
        };
        let options = config.bucket.as_ref().map(|it| it.options.clone()).unwrap_or_default();
        let mut context = Context {
            dest: run,
            ram_dir: Some(&config.ram_root),
            options: &options,
            json: false,
            out: &mut io::sink(), // Standard output belongs to the command.
        };
        (self.export)(&mut context, &args).map(drop)
    }
}

/// The weights in `dir`, and up to `depth` levels below it. Links do not count.
fn weights_in(dir: &Path, depth: usize) -> BTreeMap<PathBuf, Entry> {
    let mut found = BTreeMap::new();
    for child in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = child.file_name();
        if depth > 0 && child.file_type().is_ok_and(|it| it.is_dir()) {
            found.extend(weights_in(&child.path(), depth - 1));
        } else if WEIGHTS.iter().any(|pattern| glob::matches(pattern, &name.to_string_lossy()))
            && let Some(entry @ Entry::File { .. }) = Entry::at(&child.path())
        {
            found.insert(child.path(), entry);
        }
    }
    found
}

/// Copies the files that `to` lacks.
fn add_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for child in fs::read_dir(from)? {
        let child = child?;
        let target = to.join(child.file_name());
        if child.file_type()?.is_dir() {
            add_files(&child.path(), &target)?;
        } else if !target.exists() {
            fs::copy(child.path(), target)?;
        }
    }
    Ok(())
}
