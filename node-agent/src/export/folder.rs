//! A folder as `save_pretrained` of transformers writes it: `model.safetensors`, or several files and
//! `model.safetensors.index.json`, which lists the file of each tensor.
//!
//! Tied tensors are written once, under one name, because programs that load such a folder tie them again.

use std::{
    collections::{BTreeMap, HashSet},
    fs, io,
    path::{Component, Path, PathBuf},
};

use serde::Serialize;
use tierkeep::{error::Error, restore::shard::ShardReader, util::files::Staged};

use super::{Place, output::Output, record, weights};
use crate::exit::{FAILED, Failure};

#[derive(Serialize)]
struct Index<'a> {
    metadata: Metadata,
    weight_map: BTreeMap<&'a str, String>,
}

#[derive(Serialize)]
struct Metadata {
    total_size: u64,
}

/// A folder that is being written. No file has its name before all are written, so a full disk leaves no
/// half of a model.
pub(super) struct Folder {
    pub(super) path: PathBuf,
    staged: Vec<(String, Staged)>,
    created: Vec<PathBuf>,
}

impl Folder {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let mut folder = Self { path: path.into(), staged: Vec::new(), created: Vec::new() };
        folder.create(path)?;
        refuse_weights(path)?;
        Ok(folder)
    }

    fn create(&mut self, path: &Path) -> Result<(), Failure> {
        if !path.is_dir() {
            fs::create_dir(path).map_err(|e| failed("create", path, e))?;
            self.created.push(path.into());
        }
        Ok(())
    }

    /// Adds a file. Its name may come from a checkpoint, and must not lead out of the folder.
    pub(super) fn add(
        &mut self,
        name: &str,
        write: impl FnOnce(&Place<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let is_plain = |part| match part {
            Component::Normal(part) => !part.as_encoded_bytes().starts_with(b"."),
            _ => false,
        };
        if !Path::new(name).components().all(is_plain) {
            return Err(record::invalid(&format!("it has the invalid file name {name:?}")));
        }
        let path = self.path.join(name);
        path.parent().map(|parent| self.create(parent)).transpose()?;
        let staged = Staged::beside(&path)?;
        write(&Place { file: staged.file()?, path: staged.path() })?;
        self.staged.push((name.into(), staged));
        Ok(())
    }

    /// Adds `<stem>.safetensors`, or an index and files with at most `max` bytes of tensors. A larger tensor
    /// has a file of its own.
    pub(super) fn add_weights(
        &mut self,
        sources: &[ShardReader],
        stem: &str,
        outputs: &[Output],
        max: u64,
    ) -> Result<(), Failure> {
        let shards = shards(outputs, max);
        let count = shards.len();
        let mut weight_map = BTreeMap::new();
        for (number, shard) in (1..).zip(&shards) {
            let name = match count {
                1 => format!("{stem}.safetensors"),
                _ => format!("{stem}-{number:05}-of-{count:05}.safetensors"),
            };
            self.add(&name, |place| weights::write(sources, shard, place))?;
            weight_map.extend(shard.iter().map(|output| (output.name.as_str(), name.clone())));
        }
        if count > 1 {
            let total_size = outputs.iter().map(|output| output.bytes).sum();
            let index = Index { metadata: Metadata { total_size }, weight_map };
            let json = serde_json::to_vec_pretty(&index).map_err(io::Error::from)?;
            self.add(&format!("{stem}.safetensors.index.json"), |place| place.write(&json, 0))?;
        }
        Ok(())
    }

    /// Gives the files their names, in the order in which they were added. Returns the names.
    pub(super) fn finish(mut self) -> Result<Vec<String>, Failure> {
        let appear = |(name, file): (String, Staged)| Ok(file.appear().map(|_| name)?);
        std::mem::take(&mut self.staged).into_iter().map(appear).collect()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        self.staged.clear();
        for path in self.created.iter().rev() {
            let _ = fs::remove_dir(path); // This removes only an empty folder.
        }
    }
}

/// Each tensor once. Tied tensors keep the tensor's own name if that is exported, and else the first name.
pub(super) fn once<'a>(outputs: &[&'a Output]) -> Vec<&'a Output> {
    let own = outputs.iter().filter(|output| !output.is_tied).map(|output| &output.stored);
    let mut met: HashSet<_> = own.collect();
    let is_first = |output: &&'a Output| {
        let output: &'a Output = output;
        !output.is_tied || met.insert(&output.stored)
    };
    outputs.iter().copied().filter(is_first).collect()
}

/// Divides the tensors as transformers does: in order, with a new file when the next tensor would be too
/// much.
fn shards(outputs: &[Output], max: u64) -> Vec<Vec<&Output>> {
    let mut shards: Vec<Vec<&Output>> = Vec::new();
    let mut size = 0_u64;
    for output in outputs {
        size = size.saturating_add(output.bytes);
        match shards.last_mut() {
            Some(shard) if size <= max => shard.push(output),
            _ => {
                shards.push(vec![output]);
                size = output.bytes;
            }
        }
    }
    shards
}

/// Refuses a folder that has weights, because the weights of two models would mix.
fn refuse_weights(folder: &Path) -> Result<(), Failure> {
    let entries = fs::read_dir(folder).map_err(|e| failed("list", folder, e))?;
    let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let is_weights =
        |name: &String| name.ends_with(".safetensors") || name.ends_with(".safetensors.index.json");
    match names.filter(|name| !name.starts_with('.')).find(is_weights) {
        None => Ok(()),
        Some(name) => Err(Failure::own(
            FAILED,
            format!("{} already has weights: {name}", folder.display()),
            "name another folder, or remove them",
        )),
    }
}

pub(super) fn failed(verb: &str, path: &Path, source: io::Error) -> Failure {
    Error::Io { what: format!("{verb} {}", path.display()), source }.into()
}
