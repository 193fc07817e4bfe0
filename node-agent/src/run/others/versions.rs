//! Keeps the files of a model at one version while the command replaces them.
//!
//! # Invariants
//!
//! - Snapshots and restores use the same rules, so neither puts old weights beside new ones.
//! - Logs never wait for a model.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::Path,
};

use super::{
    select::{METADATA, Scope, WITH_METADATA, is_log, is_model, matches},
    store::StoredFile,
};
use crate::run::{
    formats::{DCP_METADATA, dcp_lengths, is_complete, is_dcp},
    listing::{Entry, base_name, created_ns, is_below, is_empty_marker, parent},
};

/// A name that all files of one sharded model share: those of DCP, or `model-00001-of-00002.safetensors`.
pub(super) fn shard_set(name: &str) -> Option<String> {
    if is_dcp(name) {
        return Some(Path::new(parent(name)).join(DCP_METADATA).to_str()?.into());
    }
    let (numbered, count) = name.rsplit_once("-of-")?;
    let stem = numbered.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_shard = stem != numbered && !count.contains('/') && matches(WITH_METADATA, name);
    is_shard.then(|| format!("{stem}*-of-{count}"))
}

/// Whether `other` is `name`, another shard of it, or a file that is needed to load it.
pub(super) fn is_same_model(name: &str, other: &str) -> bool {
    if parent(name) != parent(other) {
        return false;
    }
    let is_metadata = matches(WITH_METADATA, name) && matches(METADATA, other);
    let is_shard = shard_set(name).is_some_and(|set| shard_set(other) == Some(set));
    name == other || is_metadata || is_shard
}

/// Whether `other` is no log, and is in the same directory tree beside `step` as `name`.
pub(super) fn is_same_tree(name: &str, other: &str, step: &str) -> bool {
    let mut dirs = name.match_indices('/').map(|(at, _)| &name[..at]);
    dirs.find(|dir| !is_below(step, dir)).is_some_and(|top| is_below(other, top)) && !is_log(other)
}

/// When the command has created `dir`, if that was after the newest step. `None` after a wipe, and without
/// steps, because nothing would then end a wait for the directory's other files.
pub(super) fn created_since_step(scope: &Scope, dir: &str) -> Option<i64> {
    let folder = &scope.folder.path;
    let created = created_ns(&folder.join(dir))?;
    let has_step = !scope.step.is_empty() && folder.join(&scope.step).exists();
    let is_recent = created >= scope.step_modified_ns && scope.periods.is_current(created);
    (has_step && is_recent).then_some(created)
}

/// Finds the files that a save has left unfinished.
pub(super) struct Inspector<'a> {
    folder: &'a Path,
    /// The lengths that each directory's `.metadata` lists. That file may be large, so it is read once.
    dcp: HashMap<String, HashMap<String, u64>>,
}

impl<'a> Inspector<'a> {
    pub(super) fn of(folder: &'a Path) -> Self {
        Self { folder, dcp: HashMap::new() }
    }

    /// How much of a `.distcp` file its metadata refers to. `None` if that is not in this folder.
    fn needed_bytes(&mut self, name: &str) -> Option<u64> {
        let dir = parent(name.strip_suffix(".distcp")?);
        let read = || dcp_lengths(&self.folder.join(dir).join(DCP_METADATA)).unwrap_or_default();
        let lengths = self.dcp.entry(dir.into()).or_insert_with(read);
        (!lengths.is_empty()).then(|| lengths.get(base_name(name)).copied().unwrap_or(0))
    }

    /// `stored` is the version that the run has.
    pub(super) fn is_truncated(
        &mut self,
        name: &str,
        found: &Entry,
        stored: Option<&Entry>,
    ) -> bool {
        let Entry::File { bytes, .. } = *found else { return false };
        let path = self.folder.join(name);
        if let Some(needed) = self.needed_bytes(name) {
            return bytes < needed;
        }
        if bytes > 0 {
            // Logs with one object in each line are named like JSON too.
            return !name.ends_with(".json") && matches!(is_complete(&path), Ok(Some(false)));
        }
        match stored {
            Some(stored) => stored.bytes() > 0 && (is_model(name) || is_dcp(name)),
            // A rank of DCP that has nothing to save writes an empty file.
            None => is_model(name) && !is_dcp(name) && !is_empty_marker(&path),
        }
    }

    /// The stored shards that the folder has no new version of, although it has one of others in their set.
    pub(super) fn unwritten_shards<'s>(
        &mut self,
        stored: &'s BTreeMap<String, StoredFile>,
        found: impl Fn(&str) -> Option<Entry>,
    ) -> Vec<&'s String> {
        let mut sets = BTreeMap::<_, Vec<_>>::new();
        for name in stored.keys() {
            // Without DCP's metadata, a shard may be left over from a job with more ranks.
            if let Some(set) = shard_set(name).filter(|it| !is_dcp(it) || stored.contains_key(it)) {
                sets.entry(set).or_default().push(name);
            }
        }
        let mut unwritten = Vec::new();
        for mut names in sets.into_values() {
            let time_in_run = |name: &str| stored[name].entry.modified_ns();
            let time_in_folder = |name: &str| found(name)?.modified_ns();
            let is_new = |name: &str| {
                time_in_folder(name).is_some_and(|time| Some(time) != time_in_run(name))
            };
            if !names.iter().any(|name| is_new(name)) {
                continue;
            }
            names.retain(|name| self.needed_bytes(name) != Some(0));
            // A snapshot that has missed one save cannot see that the next is unfinished. The rest of that
            // save brings the files' times closer together, and must be stored.
            if time_span(&names, time_in_folder) > time_span(&names, time_in_run) {
                unwritten.extend(names.into_iter().filter(|name| !is_new(name)));
            }
        }
        unwritten
    }
}

/// From the oldest of these files to the newest. It is unlimited if one is missing.
fn time_span(names: &[&String], time: impl Fn(&str) -> Option<i64>) -> u64 {
    let times = BTreeSet::from_iter(names.iter().map(|name| time(name)));
    match (times.first(), times.last()) {
        (Some(Some(oldest)), Some(Some(newest))) => newest.abs_diff(*oldest),
        _ => u64::MAX,
    }
}
