//! Warns of models with unrelated names that may be from different saves.
//!
//! A crash between `encoder.pt` and `decoder.pt` leaves the same traces as one after `last.pt` was
//! written without `best.pt`. So both are stored as they are, and only their history suggests which it was.
//!
//! # Invariants
//!
//! - A group is a guess. It never decides what is stored or restored.
//! - The models of a group are in one directory, and no finished save has rewritten only some of them.
//! - A save is finished once the command has succeeded, or the same start has finished a later step or has
//!   rewritten one of the save's files again.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    path::Path,
};

use super::{
    listed,
    select::{Scope, is_model},
    store::{Group, Snapshot},
    versions::shard_set,
};
use crate::run::{
    formats::is_dcp,
    listing::{Entry, base_name, last_modified_ns, list, parent},
    messages::warn,
};

/// A word that begins with one of these shows which version of a model a file is.
const VERSION_WORDS: &str = "best last latest final epoch step iter fold ckpt checkpoint";

/// Only models with the same directory and the same words for a version can be parts of one save.
fn family(name: &str) -> (&str, BTreeSet<&str>) {
    let mut words = BTreeSet::new();
    if shard_set(name).is_none() {
        let stem = base_name(name).rsplit_once('.').map_or("", |(stem, _)| stem);
        for word in stem.split(['-', '_', '.', '=']) {
            let lowercase = word.to_lowercase();
            let is_named = VERSION_WORDS.split(' ').any(|it| lowercase.starts_with(it));
            if is_named || word.parse::<u64>().is_ok() {
                words.insert(word);
            }
        }
    }
    (parent(name), words)
}

fn time_in(snapshot: &Snapshot, name: &str) -> Option<i64> {
    snapshot.files.get(name)?.entry.modified_ns()
}

fn time_in_folder(folder: &Path, name: &str) -> Option<i64> {
    Entry::at(&folder.join(name))?.modified_ns()
}

/// What `group` of `last` has become, now that its files have these times.
fn updated(group: &Group, last: &Snapshot, time: impl Fn(&str) -> Option<i64>) -> Group {
    let is_rewritten = |name: &str| time(name).is_some_and(|it| Some(it) != time_in(last, name));
    let is_new_save = group.unwritten.is_empty() && group.written.iter().any(|it| is_rewritten(it));
    let mut next = Group::default();
    for name in group.written.union(&group.unwritten) {
        if time(name).is_none() {
            continue;
        }
        if !is_rewritten(name) && (is_new_save || group.unwritten.contains(name)) {
            next.unwritten.insert(name.clone());
        } else {
            next.written.insert(name.clone());
        }
    }
    next
}

/// The groups of `next`. `began_ns` is the time of this start, and `last_step_ns` that of `last`'s step.
pub(super) fn next_groups(
    scope: &Scope,
    last: &Snapshot,
    next: &Snapshot,
    began_ns: i64,
    last_step_ns: i64,
) -> Vec<Group> {
    let mut groups = Vec::new();
    for old in &last.groups {
        let mut group = updated(old, last, |name| time_in(next, name));
        let is_before_step = |name: &String| {
            time_in(next, name).is_some_and(|it| (began_ns..scope.step_modified_ns).contains(&it))
        };
        let is_repeated = |name: &String| {
            time_in(last, name) >= Some(began_ns) && time_in(last, name) != time_in(next, name)
        };
        let is_finished = scope.has_succeeded
            || group.written.iter().all(is_before_step)
            || !old.unwritten.is_empty() && old.written.iter().any(is_repeated);
        // The snapshot lacks the new version of a file that is open or truncated.
        let is_untouched =
            |name: &String| time_in_folder(&scope.folder.path, name) == time_in(next, name);
        if is_finished && group.unwritten.iter().all(is_untouched) {
            let written = std::mem::take(&mut group.unwritten);
            groups.push(Group { written, ..Group::default() });
        }
        groups.push(group);
    }
    groups.retain(|group| *group != Group::default());

    // A new model joins those of its family that were written since the same step.
    let mut known = HashSet::new();
    let mut recent = HashMap::new();
    let earlier = groups.clone();
    for (at, group) in earlier.iter().enumerate() {
        known.extend(group.written.union(&group.unwritten));
        for name in &group.written {
            if time_in(next, name) >= Some(began_ns.max(last_step_ns)) {
                recent.insert(family(name), at);
            }
        }
    }
    for name in next.files.keys() {
        let is_new = !known.contains(name) && time_in(next, name) != time_in(last, name);
        let is_single = is_new && is_model(name) && !is_dcp(name) && !next.unmarked.has(name);
        if is_single && scope.has_written(name) {
            let at = *recent.entry(family(name)).or_insert(groups.len());
            if at == groups.len() {
                groups.push(Group::default());
            }
            groups[at].written.insert(name.clone());
        }
    }
    groups
}

/// Call this after `snapshot` was restored into `folder`, whose newest step is `step`.
pub(super) fn warn_of_mixed_saves(snapshot: &Snapshot, folder: &Path, step: Option<&str>) {
    for group in &snapshot.groups {
        let Group { written, unwritten } =
            updated(group, snapshot, |name| time_in_folder(folder, name));
        if written.is_empty() || unwritten.is_empty() {
            continue;
        }
        // The last start may have been killed after a step that no snapshot has seen.
        let step_ns = step.and_then(|it| list(folder, it).ok()).map(|it| last_modified_ns(&it));
        let is_before_step = |name: &String| {
            let time = time_in_folder(folder, name);
            time != time_in(snapshot, name) && time < step_ns
        };
        if !written.iter().all(is_before_step) {
            warn(format_args!(
                "these models may be from different saves: the command had rewritten {}, but not {}, \
                 and it had always written them together. If they must match, save them again, or \
                 get an earlier version with `tierkeep restore --step`",
                listed(Vec::from_iter(written.iter().map(String::as_str))),
                listed(Vec::from_iter(unwritten.iter().map(String::as_str))),
            ));
        }
    }
}
