//! The weights in the `.safetensors` files that Accelerate's save hooks have written. A checkpoint stores
//! each file as one tensor of bytes, so a weight is a range of that tensor.

use std::collections::BTreeMap;

use serde::Deserialize;
use tierkeep::{
    restore::shard::ShardReader,
    state::{
        dtype::Dtype,
        region::{Region, Runs},
        value::Value,
    },
    util::text::decode,
};

use super::{
    output::{Output, Piece},
    plan::{TensorSelection, plan},
    record::Files,
    windows::{Window, read_all},
};
use crate::{
    exit::{Failure, print_line},
    preview::{HOOK_FILES, hook_files},
};

/// The library safetensors refuses a longer header.
const HEADER_BYTES_MAX: u64 = 100_000_000;

/// The weights of a model's folder, or of one file.
#[derive(Default)]
pub(super) struct Written {
    pub(super) tensors: Vec<Output>,
    /// The name of the file, without its extension and the number of a shard.
    pub(super) stem: String,
    /// The configs in that folder, by name.
    configs: Vec<(String, Output)>,
}

#[derive(Deserialize)]
struct Entry {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: [u64; 2],
}

/// What the hooks of the first rank have written, by the name of the folder or the file.
pub(super) fn read(
    sources: &[ShardReader],
    tree: &Value,
) -> Result<BTreeMap<String, Written>, Failure> {
    let names = hook_files(tree);
    let mut found: BTreeMap<String, Written> = BTreeMap::new();
    if names.is_empty() {
        return Ok(found);
    }
    let all = plan(sources, &TensorSelection::below(HOOK_FILES, Some(sources[0].rank.0)))?.outputs;
    let file_of = |stored: &str| all.iter().find(|output| output.stored.1 == stored);
    let weights = || names.iter().filter(|(name, _)| name.ends_with(".safetensors"));
    for (name, stored) in weights() {
        let Some(file) = file_of(stored) else { continue };
        let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
        let inside = |name: &'_ str| {
            let rest = name.strip_prefix(folder)?.strip_prefix('/')?;
            (!rest.contains('/')).then(|| rest.to_owned())
        };
        let has_index = names.iter().any(|(name, _)| {
            inside(name).is_some_and(|name| name.ends_with(".safetensors.index.json"))
        });
        let is_only = weights().filter(|(name, _)| inside(name).is_some()).count() == 1;
        let set = if has_index || is_only { folder } else { name };
        let Some(tensors) = tensors(sources, file, name)? else {
            print_line(&format!("warning: a save hook's file {name} is not valid, and is skipped"));
            continue;
        };
        let written = found.entry(set.into()).or_default();
        written.tensors.extend(tensors);
        let stem = name.rsplit('/').next().unwrap_or(name).trim_end_matches(".safetensors");
        written.stem =
            stem.rsplitn(if has_index { 4 } else { 1 }, '-').last().unwrap_or(stem).into();
        let configs = names.iter().filter(|(name, _)| name.ends_with("config.json"));
        written.configs =
            configs.filter_map(|(name, it)| Some((inside(name)?, file_of(it)?.clone()))).collect();
    }
    Ok(found)
}

impl Written {
    pub(super) fn configs(&self, sources: &[ShardReader]) -> Result<Files, Failure> {
        let read = |(name, file): &(String, Output)| {
            Ok((name.clone(), decode(&bytes(sources, file, 0..file.bytes)?).to_string()))
        };
        self.configs.iter().map(read).collect()
    }
}

fn bytes(
    sources: &[ShardReader],
    output: &Output,
    bytes: std::ops::Range<u64>,
) -> Result<Vec<u8>, Failure> {
    Ok(read_all(sources, &[Window { output, bytes }])?.remove(0))
}

/// `None` if the file is not valid.
fn tensors(
    sources: &[ShardReader],
    file: &Output,
    file_name: &str,
) -> Result<Option<Vec<Output>>, Failure> {
    let ([piece], 8..) = (&*file.pieces, file.bytes) else { return Ok(None) };
    let len = bytes(sources, file, 0..8)?.try_into().map_or(u64::MAX, u64::from_le_bytes);
    if len > HEADER_BYTES_MAX.min(file.bytes - 8) {
        return Ok(None);
    }
    let header = serde_json::from_slice(&bytes(sources, file, 8..8 + len)?);
    let Ok::<BTreeMap<String, serde_json::Value>, _>(mut header) = header else { return Ok(None) };
    header.remove("__metadata__");
    let tensor = |(name, entry): (String, serde_json::Value)| {
        let Entry { dtype, shape, data_offsets: [begin, end] } =
            serde_json::from_value(entry).ok()?;
        let dtype = Dtype::parse(&dtype)?;
        let bytes = dtype.bytes_of(&shape)?;
        if end.checked_sub(begin)? != bytes || end > file.bytes - 8 - len {
            return None;
        }
        let at = [begin, end].map(|at| piece.at[0] + 8 + len + at);
        let mut pieces = Vec::new();
        if bytes > 0 {
            let runs = Runs::new(dtype.bits(), &shape, &Region::full(&shape))?;
            pieces.push(Piece { source: piece.source, at, runs });
        }
        let path = format!("{HOOK_FILES}/{file_name}/{name}");
        let stored = (None, path.clone());
        Some(Output {
            name,
            path,
            dtype,
            shape,
            bytes,
            pieces,
            stored,
            is_tied: false,
            ..file.clone()
        })
    };
    Ok(header.into_iter().map(tensor).collect())
}
