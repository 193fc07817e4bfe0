//! "Is this step finished?", as pure functions of listings: [`Observed::part`] on each node, then [`judge`].
//!
//! # Invariants
//!
//! - Nothing here reads a file, a clock or the network. So all nodes reach the same verdict, and a quiet
//!   folder is no evidence.
//! - A finished step has its marker, a part on each node that writes, and the files of all ranks.
//! - A marker counts once. If a file changes after it was read, the step needs a new marker, unless it is
//!   the last one of a command that has succeeded.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::listing::{Entry, Listing, count_files, digest};

/// A library's marker may come this long before other ranks have finished their files.
const LATE_RANKS_NS: i64 = 1_000_000_000;
/// If a job trains on for this long after Accelerate's marker, its other ranks do not save.
const SILENT_RANKS_NS: i64 = 30_000_000_000;

/// What is known about the trainer.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Phase {
    NotStarted,
    Running,
    Succeeded,
    /// It has failed, or was asked to stop, possibly in the middle of a save.
    Interrupted,
}

/// What all nodes know about a step besides its files.
pub(super) struct Facts<'a> {
    pub(super) phase: Phase,
    /// For each node, the lowest rank that shares its folder.
    pub(super) owners: &'a [usize],
    /// Each node's marker, now and when the step was last read.
    pub(super) markers: &'a [Option<u64>],
    pub(super) old_markers: Option<&'a [Option<u64>]>,
    /// The user has named what the trainer writes last.
    pub(super) has_given_marker: bool,
    pub(super) done: &'a [String],
    pub(super) needs_all_markers: bool,
    pub(super) has_one_writer: bool,
    pub(super) has_number: bool,
    /// The trainer has begun a later step. So it has left this one, but may be deleting it.
    pub(super) has_successor: bool,
    /// The command has succeeded, and this is its last step. Its name has a number, so none of its files is
    /// left from an earlier step.
    pub(super) is_final: bool,
    /// How many files the step before it had.
    pub(super) usual_files: usize,
    /// The number of the command's ranks, or 0. Only the nodes that run them know it.
    pub(super) world_size: u64,
    pub(super) is_stopping: bool,
}

/// One node's listing of a step, in which no file is open or truncated.
pub(super) struct Observed<'a> {
    pub(super) entries: &'a Listing,
    pub(super) marked_ns: Option<i64>,
    /// The same two when the step was last read.
    pub(super) old: Option<(&'a Listing, Option<i64>)>,
    /// The entries that are not copies of other nodes' files.
    pub(super) own: &'a Listing,
    pub(super) borrowed: &'a Listing,
    /// The files that were created before the marker, and modified after it.
    pub(super) straddling: BTreeSet<&'a String>,
}

/// Files that each process writes, possibly on another node or after another process has written the marker.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct RankFiles {
    pub(super) found: u64,
    /// In all nodes together; 0 if this node cannot know.
    pub(super) expected: u64,
}

/// The summary of a listing that a node sends to the others.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) problem: Option<String>,
    pub(super) files: usize,
    /// Of the names and sizes.
    pub(super) digest: u64,
    pub(super) rank_files: BTreeMap<String, RankFiles>,
    pub(super) is_unproven: bool,
    pub(super) is_atomic: bool,
    /// Since the step was last read: anything has changed; a file that was there has changed or is gone.
    pub(super) is_changed: bool,
    pub(super) is_rewritten: bool,
}

pub(super) enum Verdict {
    /// With this many files.
    Finished(usize),
    /// It has only this many. Scripts add files after a library's marker, and delete steps file by file.
    Short(usize),
    Unproven,
    Unfinished(String),
}

fn time(entry: &Entry) -> i64 {
    entry.modified_ns().unwrap_or(i64::MIN)
}

impl Observed<'_> {
    pub(super) fn part(&self, facts: &Facts<'_>) -> Part {
        let marked_ns = self.marked_ns.filter(|_| !facts.is_final);
        let problem = marked_ns.and_then(|marked| self.mixed_versions(facts, marked));
        // If files were only deleted from the last step, its checkpoint has the rest, and stays complete.
        let differs = |old: &Listing| {
            if facts.is_final {
                self.entries.iter().any(|(name, now)| old.get(name) != Some(now))
            } else {
                old != self.entries
            }
        };
        Part {
            is_changed: problem.is_some() || self.old.is_none_or(|old| differs(old.0)),
            problem,
            files: count_files(self.own),
            digest: digest(Vec::from_iter(self.entries.iter().map(|it| (it.0, it.1.bytes())))),
            // A new file is visible, and empty, a moment before its descriptor is.
            is_rewritten: self.old.iter().flat_map(|old| old.0).any(|(name, old)| {
                self.entries.get(name).is_none_or(|now| now != old && old.bytes() > 0)
            }),
            ..Part::default()
        }
    }

    /// Accelerate records its number of ranks nowhere, and a first step has no other to be compared with.
    /// Many scripts save on rank 0 only, so the others are not awaited for ever.
    pub(super) fn random_states(&self, facts: &Facts<'_>, now_ns: i64) -> RankFiles {
        let is_state = |name: &&String| name.contains("/random_states_") && name.ends_with(".pkl");
        let found = self.own.keys().filter(is_state).count() as u64;
        let is_recent = self.marked_ns.is_some_and(|marked| now_ns - marked < SILENT_RANKS_NS);
        let may_follow = match facts.phase {
            Phase::Succeeded => false,
            Phase::Running => is_recent,
            Phase::NotStarted | Phase::Interrupted => found > 1 || !facts.is_stopping,
        };
        let is_first = facts.usual_files == 0 && !facts.has_successor;
        let waits = found > 0 && is_first && may_follow && !facts.has_given_marker;
        RankFiles { found, expected: if waits { facts.world_size } else { 0 } }
    }

    /// A folder that is overwritten keeps its old marker meanwhile. Names a file on the wrong side of it.
    fn mixed_versions(&self, facts: &Facts<'_>, marked: i64) -> Option<String> {
        let is_unwatched = facts.phase == Phase::NotStarted;
        let Some((old, old_marked)) = self.old else {
            let slack = if facts.has_given_marker { 0 } else { LATE_RANKS_NS };
            let (name, _) = self.entries.iter().find(|(name, entry)| {
                let is_late = self.straddling.contains(name) && time(entry) - slack > marked;
                is_late && (is_unwatched || facts.has_given_marker)
                    || is_unwatched && !facts.has_number && time(entry) > marked
            })?;
            return Some(format!("{name} has changed since the step was marked as finished"));
        };
        // Files that came before the old marker must come before the new one. The rest must be rewritten.
        let old_marked = Some(old_marked.unwrap_or(i64::MAX)).filter(|old| *old != marked)?;
        let step = old.keys().next()?;
        let (name, _) = old.iter().find(|(name, before)| {
            let file = name.strip_prefix(step).and_then(|rest| rest.strip_prefix('/'));
            let is_due =
                time(before) > old_marked || facts.done.iter().any(|it| Some(&**it) == file);
            self.entries.get(*name).filter(|_| !self.borrowed.contains_key(*name)).is_some_and(
                |now| is_due && now == *before || time(before) < old_marked && time(now) > marked,
            )
        })?;
        Some(format!("its files are of two versions, judging by the time of {name}"))
    }
}

/// The verdict on a step that some node has marked.
pub(super) fn judge(facts: &Facts<'_>, parts: &[Part]) -> Verdict {
    let Facts { phase, markers, needs_all_markers, has_successor, .. } = *facts;
    let is_new = |node: usize| {
        markers[node].is_some() && facts.old_markers.is_none_or(|old| old[node] != markers[node])
    };
    let is_rewritten = !facts.is_final && parts.iter().any(|part| part.is_rewritten);
    let mut writers = Vec::new();
    for (node, part) in parts.iter().enumerate() {
        let owner = facts.owners[node];
        let why = match &part.problem {
            Some(problem) if parts.len() == 1 => problem.clone(),
            Some(problem) => format!("on node {node}, {problem}"),
            None if part.digest != parts[owner].digest => {
                format!("nodes {owner} and {node} see different files in it")
            }
            None if node != owner => continue,
            None if node > 0 && facts.has_one_writer => {
                let is_copy = matches!(phase, Phase::NotStarted) || !part.is_changed;
                if part.files == 0 || is_copy {
                    continue;
                }
                format!(
                    "node {node} writes it too, but only node 0 was expected to (let only that \
                     node save, or put the step's number into the name)"
                )
            }
            None if part.files == 0 => {
                format!("node {node} has no part of it (see --one-writer)")
            }
            None if needs_all_markers && markers[node].is_none() => {
                format!("node {node} has not marked it as finished (see --one-marker)")
            }
            None if is_rewritten
                && !(is_new(node) || !needs_all_markers && (0..parts.len()).any(is_new)) =>
            {
                "its files have changed since it was marked as finished".into()
            }
            None if part.is_unproven && phase != Phase::Succeeded && !has_successor => {
                return Verdict::Unproven;
            }
            None => {
                writers.push(part);
                continue;
            }
        };
        return Verdict::Unfinished(why);
    }
    if let Some(why) = missing_rank_files(&Vec::from_iter(writers.iter().map(|it| &it.rank_files)))
    {
        return Verdict::Unfinished(why);
    }
    let files = writers.iter().map(|part| part.files).sum();
    let is_certain = phase == Phase::Succeeded
        || phase != Phase::NotStarted
            && (facts.has_given_marker || writers.iter().all(|part| part.is_atomic));
    if files >= facts.usual_files || is_certain && !has_successor {
        Verdict::Finished(files)
    } else {
        Verdict::Short(files)
    }
}

/// Describes a file of a process that the `parts` of a step together lack.
pub(super) fn missing_rank_files(parts: &[&BTreeMap<String, RankFiles>]) -> Option<String> {
    parts.iter().copied().flatten().find_map(|(pattern, RankFiles { expected, .. })| {
        let found: u64 = parts.iter().filter_map(|part| part.get(pattern)).map(|it| it.found).sum();
        let what = match pattern.rsplit_once('/') {
            _ if found >= *expected => return None,
            Some((dir, file)) if *expected == 1 => format!("{dir} has no {file}"),
            _ => format!("only {found} of {expected} files {pattern} exist"),
        };
        Some(format!("{what} (if other nodes have the rest, see --nodes)"))
    })
}
