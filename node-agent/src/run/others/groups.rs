//! Treats the model files that the command has always written together as one model, whatever their names.
//!
//! A snapshot stores the newest version of each file. While a save has rewritten only some files of a group,
//! the snapshot also keeps their versions from the last complete save, and a restore returns to those.
//!
//! # Invariants
//!
//! - The models of a group are in one directory, and no finished save has rewritten only some of them.
//! - A save is finished once the command has exited with 0, or the same start has finished a later step or
//!   has rewritten one of the save's files again.
//! - A file that the user has replaced is not part of a save.
//! - The files of an unfinished save are moved aside, and never deleted.

use std::{
    collections::{HashMap, HashSet},
    fs::Metadata,
    path::Path,
};

use super::{
    select::{Scope, is_model},
    store::{Group, Snapshot, StoredFile},
};
use crate::run::{
    formats::is_dcp,
    listing::{Entry, last_modified_ns, list, parent},
};

fn time_in(snapshot: &Snapshot, name: &str) -> Option<i64> {
    snapshot.files.get(name)?.entry.modified_ns()
}

fn time_in_folder(folder: &Path, name: &str) -> Option<i64> {
    Entry::at(&folder.join(name))?.modified_ns()
}

/// What `group` of `last` has become, now that its files have these times.
fn updated(group: &Group, last: &Snapshot, time: impl Fn(&str) -> Option<i64>) -> Group {
    let mut next = Group::default();
    for name in group.written.union(&group.unwritten) {
        let complete = group.complete.get(name).or_else(|| last.files.get(name));
        let Some((complete, time)) = complete.zip(time(name)) else { continue };
        if complete.entry.modified_ns() == Some(time) {
            next.unwritten.insert(name.clone());
        } else {
            next.written.insert(name.clone());
            next.complete.insert(name.clone(), complete.clone());
        }
    }
    next.is_closed = group.is_closed || !next.written.is_empty();
    if next.written.is_empty() || next.unwritten.is_empty() {
        next.written.append(&mut next.unwritten);
        next.complete.clear();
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
    let is_changed = |name: &str| time_in(last, name) != time_in(next, name);
    let mut groups = Vec::new();
    for old in &last.groups {
        // A deleted model stays in the snapshots for a while, even if a new name has replaced it.
        let has_successor = |name: &str| {
            let is_successor = |other: &String| {
                let is_member = old.written.contains(other) || old.unwritten.contains(other);
                let is_later = time_in(next, other) > time_in(next, name);
                parent(other) == parent(name) && is_model(other) && !is_member && is_later
            };
            time_in_folder(&scope.folder.path, name).is_none()
                && next.files.keys().any(is_successor)
        };
        let mut group = updated(old, last, |it| time_in(next, it).filter(|_| !has_successor(it)));
        let is_before_step = |name: &String| {
            time_in(next, name).is_some_and(|it| (began_ns..scope.step_modified_ns).contains(&it))
        };
        let is_repeated = |name: &String| time_in(last, name) >= Some(began_ns) && is_changed(name);
        let is_from_user = |name: &String| is_changed(name) && !scope.has_written(name);
        let is_finished = scope.has_exited_with_0
            || group.written.iter().all(is_before_step)
            || group.written.iter().all(is_from_user)
            || old.complete.keys().any(is_repeated);
        // The snapshot lacks the new version of a file that is open or truncated.
        let is_untouched =
            |name: &String| time_in_folder(&scope.folder.path, name) == time_in(next, name);
        if is_finished && group.unwritten.iter().all(is_untouched) {
            let written = std::mem::take(&mut group.unwritten);
            groups.push(Group { written, is_closed: true, ..Group::default() });
            group.complete.clear();
        }
        groups.push(group);
    }
    groups.retain(|group| !group.written.is_empty());

    // A new model joins the other new ones that were written into its directory since the same step.
    let mut known = HashSet::new();
    let mut recent = HashMap::new();
    let earlier = groups.clone();
    for (at, group) in earlier.iter().enumerate() {
        known.extend(group.written.union(&group.unwritten));
        for name in group.written.iter().filter(|_| !group.is_closed) {
            if time_in(next, name) >= Some(began_ns.max(last_step_ns)) {
                recent.insert(parent(name), at);
            }
        }
    }
    for name in next.files.keys() {
        let is_new = !known.contains(name) && is_changed(name);
        let is_single = is_new && is_model(name) && !is_dcp(name) && !next.unmarked.has(name);
        if is_single && scope.has_written(name) {
            let at = *recent.entry(parent(name)).or_insert(groups.len());
            if at == groups.len() {
                groups.push(Group::default());
            }
            groups[at].written.insert(name.clone());
        }
    }
    groups
}

/// The versions that undo the unfinished saves in `folder`, each with the reason to move the present file
/// aside. Call this after `snapshot` was restored into the folder, whose newest step is `step`.
pub(super) fn complete_versions<'a>(
    snapshot: &'a Snapshot,
    folder: &Path,
    step: Option<&str>,
    is_from_user: impl Fn(&Metadata) -> bool,
) -> Vec<(String, &'a StoredFile, Option<&'static str>)> {
    const WHY: &str = "the command ended before it had rewritten the other files of this model";
    let mut wanted = Vec::new();
    for group in &snapshot.groups {
        let rewritten = updated(group, snapshot, |name| time_in_folder(folder, name)).complete;
        if rewritten.is_empty() {
            continue;
        }
        // No snapshot has seen the last moments of a start that was killed.
        let is_unseen = |name: &str| time_in_folder(folder, name) != time_in(snapshot, name);
        let step_ns = step.and_then(|it| list(folder, it).ok()).map(|it| last_modified_ns(&it));
        let is_finished = |name: &String| {
            let found = folder.join(name).symlink_metadata();
            let is_from_user = found.is_ok_and(|it| is_from_user(&it));
            is_unseen(name) && (is_from_user || time_in_folder(folder, name) < step_ns)
        };
        if !rewritten.keys().all(is_finished) {
            wanted.extend(rewritten.into_keys().map(|name| {
                let complete = group.complete.get(&name).unwrap_or_else(|| &snapshot.files[&name]);
                (name, complete, Some(WHY))
            }));
        }
    }
    wanted
}
