//! Decides, with all nodes, which step is finished, and saves it.
//!
//! # Invariants
//!
//! - Every node lists a step's files after the marker was seen, and before any node reads them.
//! - A marker counts once. If a file changes after it was read, the step needs a new marker.
//! - No decision that a step is finished depends on how much time has passed.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    layout::{Candidate, Folder, RankFiles, check_rank_files, is_last, rank_files},
    listing::{
        Entry, FirstUse, Listing, check_closed, check_formats, count_files, digest, is_contained,
        list, modified_after,
    },
    messages::{Result, error, failure, warn},
    rank::Rank,
    shard::Index,
    unsaved::{RETRY, Unsaved},
};
use crate::cli::Run;

/// If more steps than this are waiting, the newest is saved and the others are skipped.
const BACKLOG_MAX: usize = 8;
pub(super) const UNPROVEN: &str = "it is written in place, and its format does not show whether it \
                                   is complete (rename it into place, or see --done and --latest)";

/// What is known about the trainer.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Phase {
    NotStarted,
    Running,
    Succeeded,
    /// It has failed, or was asked to stop, possibly in the middle of a save.
    Interrupted,
}

/// A step that some node has, with each node's marker.
pub(super) struct Sighting {
    pub(super) step: Candidate,
    markers: Vec<Option<u64>>,
    /// The trainer has begun a later step. So it has left this one, but may be deleting it.
    has_successor: bool,
    /// Another entry with the same number, unless that is a version of this one.
    twin: Option<String>,
}

impl Sighting {
    pub(super) fn is_marked(&self) -> bool {
        self.markers.iter().any(Option::is_some)
    }
}

/// What one node has of a step.
#[derive(Default, Serialize, Deserialize)]
struct Part {
    problem: Option<String>,
    files: usize,
    /// Of the names and sizes.
    digest: u64,
    rank_files: BTreeMap<String, RankFiles>,
    is_unproven: bool,
    is_atomic: bool,
    /// Since the step was last read: anything has changed; a file that was there has changed or is gone.
    is_changed: bool,
    is_rewritten: bool,
}

/// The latest marked step that had fewer files than expected. The next one shows whether it was unfinished
/// or the trainer now writes fewer files.
#[derive(Clone, Copy)]
struct Short {
    order: (Option<u64>, Option<i64>),
    files: usize,
    expected: usize,
}

/// The newest checkpoint.
pub(super) struct Newest {
    pub(super) number: u64,
    pub(super) name: String,
    pub(super) files: usize,
}

/// A step as it was when it was last read or restored.
struct Baseline {
    index: Index,
    markers: Vec<Option<u64>>,
    marked_ns: Option<i64>,
    is_saved: bool,
}

pub(super) struct Watcher<'a> {
    pub(super) args: &'a Run,
    pub(super) folder: Folder,
    pub(super) rank: Rank,
    pub(super) newest: Option<Newest>,
    pub(super) unsaved: Unsaved,
    baselines: HashMap<String, Baseline>,
    /// The other nodes' files that the last restore has put here. Until they are rewritten they are not this
    /// node's to save, or a folder that is overwritten would keep old versions of them.
    pub(super) borrowed: Listing,
    short: Option<Short>,
    first_use: Option<FirstUse>,
    /// The command may not have resumed from the newest checkpoint, which has no number of its own.
    pub(super) is_unread: bool,
    /// When to look again for changes in the newest step.
    recheck_at: Duration,
    /// The last read was too slow for the trainer.
    is_behind: bool,
    /// The CPU time of the last survey, without that for listing a step.
    pub(super) survey_cost: Duration,
}

pub(super) fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl<'a> Watcher<'a> {
    pub(super) fn new(args: &'a Run, folder: Folder, rank: Rank) -> Self {
        Self {
            args,
            folder,
            rank,
            newest: None,
            unsaved: Unsaved::default(),
            baselines: HashMap::new(),
            borrowed: Listing::new(),
            short: None,
            first_use: None,
            is_unread: false,
            recheck_at: Duration::ZERO,
            is_behind: false,
            survey_cost: Duration::ZERO,
        }
    }

    fn has_one_writer(&self, step: &Candidate) -> bool {
        self.args.one_writer
            || step.is_file && (step.number.is_none() || step.name.ends_with(".ckpt"))
    }

    /// Whether the user has named what the trainer writes last.
    fn has_given_marker(&self) -> bool {
        !self.args.done.is_empty() || self.args.latest.is_some()
    }

    /// The steps of all nodes from number `first` on, oldest first.
    pub(super) fn survey(&mut self, first: u64) -> Result<Vec<Sighting>> {
        let begun = cpu_time();
        let own = if self.rank.owns_folder() { self.folder.scan(first) } else { Ok(Vec::new()) };
        let own = own.unwrap_or_else(|e| {
            if self.unsaved.known_names.insert(e.why()) {
                error(format_args!("{}; no step is saved until that works again", e.why()));
            }
            Vec::new()
        });
        let (mut steps, nodes) = (BTreeMap::new(), self.rank.group.nodes);
        for (node, found) in self.rank.group.gather(own)?.into_iter().enumerate() {
            for step in
                found.into_iter().filter(|it| is_contained(&it.name) && !it.name.contains('/'))
            {
                let marker = step.marker.filter(|_| node == 0 || !self.has_one_writer(&step));
                let entry = steps.entry(step.name.clone());
                let markers = vec![None; nodes];
                let new = Sighting { step, markers, has_successor: false, twin: None };
                entry.or_insert(new).markers[node] = marker;
            }
        }
        let mut steps: Vec<_> = steps.into_values().collect();
        // Lightning writes `last.ckpt` in addition to the others, and resumes from it.
        let newest = self.newest.as_ref();
        let is_current = |step: &Candidate| {
            step.number.zip(newest).is_none_or(|(number, newest)| number >= newest.number)
        };
        if newest.is_some_and(|it| is_last(&it.name))
            || steps.iter().any(|it| is_last(&it.step.name) && is_current(&it.step))
        {
            steps.retain(|it| is_last(&it.step.name));
        }
        steps.sort_by_key(|it| (it.step.number, it.step.modified_ns));
        let highest = steps.last().and_then(|it| it.step.number);
        for it in steps.iter_mut().filter(|it| it.step.number.is_some()) {
            it.has_successor = it.step.number < highest;
        }
        for same in
            steps.chunk_by_mut(|a, b| a.step.number.is_some() && a.step.number == b.step.number)
        {
            // Each of Lightning's callbacks writes a whole checkpoint.
            if same.len() > 1 && !same[0].step.name.ends_with(".ckpt") {
                for at in 0..same.len() {
                    same[at].twin = Some(same[(at + 1) % same.len()].step.name.clone());
                }
            }
        }
        self.survey_cost = cpu_time().saturating_sub(begun);
        Ok(steps)
    }

    /// Takes the folder as it is now for the state from which the command starts.
    pub(super) fn reset(&mut self) -> Result<()> {
        (self.unsaved, self.baselines, self.short) = Default::default();
        let steps = self.survey(0)?;
        (self.first_use, self.is_unread) = (None, false);
        self.folder.outdate_markers();
        self.folder.former_names.clear();
        self.unsaved.known_names = self.folder.names().keys().cloned().collect();
        for Sighting { step, markers, .. } in steps {
            if step.number.is_none() || step.number == self.newest.as_ref().map(|it| it.number) {
                let (index, marked_ns) = (self.index(&step.name)?, self.marked_ns(&step.name));
                if step.number.is_none()
                    && self.newest.as_ref().is_some_and(|it| it.name == step.name)
                {
                    self.first_use = FirstUse::watch(&self.folder.path, &index.entries);
                    self.is_unread = true;
                }
                let baseline = Baseline { index, markers, marked_ns, is_saved: true };
                self.baselines.insert(step.name, baseline);
            }
        }
        Ok(())
    }

    fn marked_ns(&self, name: &str) -> Option<i64> {
        self.folder.candidate(name)?.marked_ns
    }

    fn index(&self, name: &str) -> Result<Index> {
        let entries = list(&self.folder.path, name)?;
        Ok(Index { name: name.into(), entries, pointers: self.folder.pointers(name) })
    }

    /// Saves one finished step. Returns false if there was none.
    pub(super) fn save_next(&mut self, phase: Phase, hurries: bool) -> Result<bool> {
        let first = self.newest.as_ref().map_or(0, |newest| newest.number);
        let mut steps = self.survey(first)?;
        let saved = self.newest.as_ref().map(|newest| (newest.number, &*newest.name));
        self.unsaved.note_new_names(&mut self.folder, saved, steps.last().map(|it| &it.step));
        if let Some(newest) = &self.newest
            && !steps.iter().any(|it| it.step.name == newest.name)
        {
            self.unsaved.pending.remove(&newest.name); // Its changes were a deletion.
        }
        match steps.last().and_then(|it| it.step.number) {
            Some(_) => {
                // Versions of the saved step that are older than it would replace it, and it them.
                let is_saved = |it: &Sighting| {
                    let is_newest = |newest: &Newest| newest.name == it.step.name;
                    it.step.number == Some(first) && self.newest.as_ref().is_some_and(is_newest)
                };
                steps.drain(..steps.iter().position(is_saved).unwrap_or(0));
                steps.retain(|it| it.step.number >= Some(first));
            }
            None => drop(steps.drain(..steps.len().saturating_sub(1))),
        }
        let is_changed = self.has_newest_changed(&steps, phase);
        let is_changed = self.rank.group.gather(is_changed)?.contains(&true);
        steps.retain(|it| {
            let is_current =
                |old: &Baseline| old.is_saved && (old.markers == it.markers || !it.is_marked());
            is_changed
                || it.step.is_link
                || !self.baselines.get(&it.step.name).is_some_and(is_current)
        });
        if hurries || self.is_behind || steps.len() > BACKLOG_MAX {
            steps.reverse();
        }
        let is_saved = self.save_first(&steps, phase)?;
        self.unsaved.report(self.args.warn_after);
        Ok(is_saved)
    }

    /// Listing a saved step again gets a thousandth of the time.
    fn has_newest_changed(&mut self, steps: &[Sighting], phase: Phase) -> bool {
        let (now, begun) = (SystemClock.monotonic(), cpu_time());
        if phase == Phase::Running && now < self.recheck_at {
            return false;
        }
        let mut saved = steps.iter().filter_map(|it| self.baselines.get(&it.step.name));
        let is_changed =
            saved.any(|old| self.index(&old.index.name).is_ok_and(|it| it != old.index));
        self.recheck_at = now + cpu_time().saturating_sub(begun) * 1000;
        is_changed
    }

    /// Saves the first of `steps` that is finished. Notes why those before it are not.
    pub(super) fn save_first(&mut self, steps: &[Sighting], phase: Phase) -> Result<bool> {
        for sighting in steps {
            let name = &sighting.step.name;
            if let Some(twin) = &sighting.twin {
                self.unsaved.note(name).why = format!(
                    "{twin} has the same number, but a step is one file or folder (see --steps)"
                );
            } else if sighting.step.is_link {
                self.unsaved.note(name).why =
                    "it is a link, and links are not followed (give its target's folder as --folder)".into();
            } else if sighting.is_marked() {
                if self.save(sighting, phase)? {
                    return Ok(true);
                }
            } else if !self.unsaved.pending.contains_key(name) && !self.baselines.contains_key(name)
            {
                self.unsaved.note(name).why = self.folder.missing_marker(name) + " (see --done)";
            }
        }
        Ok(false)
    }

    fn examine(&mut self, sighting: &Sighting, phase: Phase) -> Result<(Index, Part)> {
        let (name, now) = (&sighting.step.name, SystemClock.monotonic());
        let pending = self.unsaved.note(name);
        if phase == Phase::Running && pending.failed_at.is_some_and(|at| now < at + RETRY) {
            return Err(failure(&pending.why));
        }
        let (index, folder) = (self.index(name)?, self.folder.path.clone());
        let marker = sighting.markers[self.rank.group.rank];
        check_closed(&folder.join(name))?;
        // A file that was closed after the listing would later look rewritten.
        if list(&folder, name)? != index.entries
            || marker.is_some() && self.folder.candidate(name).and_then(|it| it.marker) != marker
        {
            return Err(failure("the trainer is changing it"));
        }
        if !self.is_one_version(&sighting.step, &index, phase) {
            return Err(failure("its files are of two versions, judging by their times"));
        }
        if let Some(file) = self.rewritten_file(name, &index, phase) {
            return Err(failure(format!(
                "{file} has changed since the step was marked as finished"
            )));
        }
        let is_unproven = self.rank.owns_folder()
            && !check_formats(&folder, &index.entries)?
            && !self.folder.is_vouched_for(name);
        // The marker of a single file tells a new file from the old one, even with the same size and time.
        let is_own_marker = sighting.step.is_file && !self.has_given_marker();
        let old = self.baselines.get(name);
        let is_replaced = is_own_marker && old.is_some_and(|old| old.markers != sighting.markers);
        let old = old.map(|old| &old.index);
        let mut old_entries = old.iter().flat_map(|old| &old.entries);
        let mut own = index.entries.clone();
        own.retain(|name, entry| self.borrowed.get(name) != Some(entry));
        let part = Part {
            problem: None,
            files: count_files(&own),
            digest: digest(Vec::from_iter(
                index.entries.iter().map(|(name, it)| (name, it.bytes())),
            )),
            rank_files: rank_files(&folder, &own, !self.has_given_marker()),
            is_unproven,
            is_atomic: self.folder.is_atomic(name),
            is_changed: old != Some(&index) || is_replaced && marker.is_some(),
            // A new file is visible, and empty, a moment before its descriptor is.
            is_rewritten: old_entries.any(|(name, old)| {
                index.entries.get(name).is_none_or(|now| now != old && old.bytes() > 0)
            }),
        };
        Ok((index, part))
    }

    /// For a step that was never read: a file that shows that the trainer has begun to rewrite it. A
    /// library's marker may come a moment before other ranks have finished their files.
    fn rewritten_file<'i>(&self, name: &str, index: &'i Index, phase: Phase) -> Option<&'i String> {
        let slack_ns = match phase {
            _ if self.baselines.contains_key(name) => return None,
            _ if self.has_given_marker() => 0,
            Phase::NotStarted => 1_000_000_000,
            _ => return None,
        };
        modified_after(&self.folder.path, &index.entries, self.marked_ns(name)?, slack_ns)
    }

    /// A folder that is overwritten keeps its old marker meanwhile. So after a new marker, the files that
    /// came before the old one must not be newer than it, and those that came after must have been rewritten.
    fn is_one_version(&self, step: &Candidate, index: &Index, phase: Phase) -> bool {
        let Some(marked) = self.marked_ns(&step.name) else { return true };
        let time = |entry: &Entry| entry.modified_ns().unwrap_or(i64::MIN);
        let Some(old) = self.baselines.get(&step.name) else {
            let may_be_overwritten = step.number.is_none() && phase == Phase::NotStarted;
            return !may_be_overwritten || index.entries.values().all(|it| time(it) <= marked);
        };
        let is_marker = |name: &str| {
            name.split_once('/').is_some_and(|(_, file)| self.args.done.iter().any(|it| it == file))
        };
        old.marked_ns == Some(marked)
            || old.index.entries.iter().all(|(name, before)| {
                let now = index.entries.get(name).filter(|_| !self.borrowed.contains_key(name));
                let Some(now) = now else { return true };
                let old_marked = old.marked_ns.unwrap_or(i64::MAX);
                let is_due = time(before) > old_marked || is_marker(name);
                !(is_due && now == before || time(before) < old_marked && time(now) > marked)
            })
    }

    /// The number of files of a finished step, or why the step is not finished. The same on all nodes.
    fn judge(&mut self, sighting: &Sighting, parts: &[Part], phase: Phase) -> Result<usize> {
        let (Sighting { step, markers, has_successor, .. }, args) = (sighting, self.args);
        let old = self.baselines.get(&step.name);
        let is_new = |node: usize| {
            markers[node].is_some() && old.is_none_or(|old| old.markers[node] != markers[node])
        };
        let is_rewritten = parts.iter().any(|part| part.is_rewritten);
        let is_described = args.steps.is_some() || self.has_given_marker();
        let needs_all_markers = (is_described || step.is_file) && !args.one_marker;
        let mut writers = Vec::new();
        for (node, part) in parts.iter().enumerate() {
            let owner = self.rank.owners[node];
            let why = match &part.problem {
                Some(problem) if parts.len() == 1 => problem.clone(),
                Some(problem) => format!("on node {node}, {problem}"),
                None if part.digest != parts[owner].digest => {
                    format!("nodes {owner} and {node} see different files in it")
                }
                None if node != owner => continue,
                None if node > 0 && self.has_one_writer(step) => {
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
                    UNPROVEN.into()
                }
                None => {
                    writers.push(part);
                    continue;
                }
            };
            return Err(failure(why));
        }
        check_rank_files(&Vec::from_iter(writers.iter().map(|part| &part.rank_files)))?;
        let files = writers.iter().map(|part| part.files).sum();
        let is_certain = phase == Phase::Succeeded
            || phase != Phase::NotStarted
                && (self.has_given_marker() || writers.iter().all(|part| part.is_atomic));
        if !is_certain || *has_successor {
            self.check_count(step, files)?;
        }
        Ok(files)
    }

    /// Scripts add files after a library has written its marker, and delete steps file by file.
    fn check_count(&mut self, step: &Candidate, files: usize) -> Result<()> {
        let Some(last) = &self.newest else { return Ok(()) };
        let order = (step.number, step.marked_ns.filter(|_| step.number.is_none()));
        let (expected, most) = match self.short {
            Some(short) if short.order < order => (short.files, files),
            Some(short) if short.order == order => (short.expected, files.max(short.files)),
            _ => (last.files, files),
        };
        if files >= expected {
            return Ok(());
        }
        if self.short.is_none_or(|short| short.order <= order) {
            self.short = Some(Short { order, files: most, expected });
        }
        Err(failure(format!(
            "it has {files} files, and {} had {} (if that is right, name its last file with --done)",
            last.name, last.files
        )))
    }

    fn save(&mut self, sighting: &Sighting, phase: Phase) -> Result<bool> {
        let (Sighting { step, markers, .. }, name) = (sighting, &sighting.step.name);
        if self.is_unread {
            let was_read = self.first_use.take().is_some_and(FirstUse::was_read);
            self.is_unread = !self.rank.group.gather(was_read)?.contains(&true);
        }
        let marked_ns = self.marked_ns(name);
        let (index, part) = self.examine(sighting, phase).unwrap_or_else(|e| {
            (Index::default(), Part { problem: Some(e.why()), is_changed: true, ..Part::default() })
        });
        let (own, parts) = (self.rank.group.rank, self.rank.group.gather(part)?);
        if let Some(old) = self.baselines.get_mut(name).filter(|old| old.is_saved)
            && !parts.iter().any(|part| part.is_changed)
        {
            (old.markers, old.marked_ns) = (markers.clone(), marked_ns);
            self.unsaved.pending.remove(name);
            return Ok(false);
        }
        let files = match self.judge(sighting, &parts, phase) {
            Ok(files) => files,
            Err(why) => {
                let pending = self.unsaved.note(name);
                if pending.failed_at.is_none() && pending.why != why.why() {
                    (pending.why, pending.is_reported) = (why.why(), false);
                }
                return Ok(false);
            }
        };
        let nothing = Index { name: name.clone(), ..Index::default() };
        let writes = self.rank.owners[own] == 0 || !self.has_one_writer(step);
        let number = step.number.unwrap_or(self.newest.as_ref().map_or(1, |it| it.number + 1));
        let files_to_save = if writes { &index } else { &nothing };
        let saved = self.keep_newest(step, phase).and_then(|()| {
            self.rank.save(number, &self.folder.path, files_to_save, &self.borrowed)
        });
        let is_saved = matches!(saved, Ok(true));
        self.is_behind = !is_saved;
        if let Some(last) = self.newest.as_ref().filter(|last| is_saved && files < last.files)
            && self.has_given_marker()
            && own == 0
        {
            warn(format_args!(
                "{name} was saved with {files} files, and {} had {}: if more follow its marker, name \
                 the last one with --done",
                last.name, last.files
            ));
        }
        match saved {
            Ok(true) => self.advance(Newest { number, name: name.clone(), files }),
            Ok(false) => {
                let (pending, why) =
                    (self.unsaved.note(name), "it changed while it was being read");
                pending.is_reported &= pending.why == why;
                pending.why = why.into();
            }
            Err(e) if matches!(phase, Phase::NotStarted) => return Err(e),
            Err(e) => {
                error(format_args!("{name} is NOT saved: {}", e.why()));
                let pending = self.unsaved.note(name);
                (pending.why, pending.is_reported) = (e.why(), true);
                pending.failed_at = Some(SystemClock.monotonic());
            }
        }
        let baseline = Baseline { index, markers: markers.clone(), marked_ns, is_saved };
        self.baselines.insert(name.clone(), baseline);
        Ok(is_saved)
    }

    fn advance(&mut self, newest: Newest) {
        self.unsaved.pending.remove(&newest.name);
        self.folder.keep_layout_of(&newest.name);
        let is_newer = |name: &String| self.folder.number_in(name) > Some(newest.number);
        for (name, skipped) in self.unsaved.pending.extract_if(.., |name, _| !is_newer(name)) {
            if !skipped.is_reported && self.rank.group.rank == 0 {
                warn(format_args!("skipped {name}: {}", skipped.why));
            }
        }
        self.baselines.retain(|name, _| is_newer(name));
        (self.unsaved.stranger, self.unsaved.has_refused) = (None, false);
        (self.newest, self.short) = (Some(newest), None);
    }
}
