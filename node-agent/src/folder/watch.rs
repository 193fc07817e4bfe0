//! Decides, with all nodes, which step is finished, and saves it.
//!
//! # Invariants
//!
//! - Every node lists a step's files after the marker was seen, and before any node reads them.
//! - A marker counts once. If a file changes after it was read, the step needs a new marker.
//! - Waiting can delay a marked step. It never takes the place of a marker.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::Path,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tierkeep::util::clock::{Clock, Deadline, SystemClock};

use super::{
    child::{Child, is_stopping},
    layout::{Candidate, Folder, RankFiles, rank_files},
    listing::{check_closed, check_formats, count_files, digest, is_contained, list},
    messages::{Result, error, failure, warn},
    rank::Rank,
    shard::Index,
};
use crate::cli::Run;

/// How long a marked step with fewer files than the last one waits for the rest.
const LATE_FILES: Duration = Duration::from_secs(10);
/// How long the command must outlive a file of unknown format that it has written in place.
const SURVIVAL: Duration = Duration::from_secs(2);
/// How long a step waits after its save has failed.
const RETRY: Duration = Duration::from_secs(60);
/// If more steps than this are waiting, the newest is saved and the others are skipped.
const BACKLOG_MAX: usize = 8;
pub(super) const UNPROVEN: &str = "its format does not show whether it was written to the end";

/// What is known about the trainer.
#[derive(Clone, Copy)]
pub(super) enum Phase<'a> {
    NotStarted,
    Running(&'a Child),
    Succeeded,
    Failed,
}

/// A step that some node has, with each node's marker.
pub(super) struct Sighting {
    pub(super) step: Candidate,
    markers: Vec<Option<u64>>,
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
    rank_files: RankFiles,
    is_unproven: bool,
    /// Since the step was last read: anything has changed; a file that was there has changed or is gone.
    is_changed: bool,
    is_rewritten: bool,
    has_waited: bool,
}

/// The newest checkpoint.
pub(super) struct Newest {
    pub(super) number: u64,
    pub(super) name: String,
    pub(super) files: usize,
}

/// A step that is not saved yet.
pub(super) struct Pending {
    pub(super) why: String,
    since: Duration,
    marked_since: Option<Duration>,
    failed_at: Option<Duration>,
    is_reported: bool,
}

/// A step as it was when it was last read or restored.
struct Baseline {
    index: Index,
    markers: Vec<Option<u64>>,
    is_saved: bool,
}

pub(super) struct Watcher<'a> {
    pub(super) args: &'a Run,
    pub(super) folder: Folder,
    pub(super) rank: Rank,
    pub(super) newest: Option<Newest>,
    pub(super) pending: BTreeMap<String, Pending>,
    baselines: HashMap<String, Baseline>,
    known_names: HashSet<String>,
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
            pending: BTreeMap::new(),
            baselines: HashMap::new(),
            known_names: HashSet::new(),
            recheck_at: Duration::ZERO,
            is_behind: false,
            survey_cost: Duration::ZERO,
        }
    }

    fn has_one_writer(&self, step: &Candidate) -> bool {
        self.args.one_writer
            || step.is_file && (step.number.is_none() || step.name.ends_with(".ckpt"))
    }

    /// The steps of all nodes from number `first` on, oldest first.
    pub(super) fn survey(&mut self, first: u64) -> Result<Vec<Sighting>> {
        let begun = cpu_time();
        let own = if self.rank.owns_folder() { self.folder.scan(first) } else { Ok(Vec::new()) };
        let own = own.unwrap_or_else(|e| {
            if self.known_names.insert(e.why()) {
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
                entry.or_insert(Sighting { step, markers: vec![None; nodes] }).markers[node] =
                    marker;
            }
        }
        let mut steps: Vec<_> = steps.into_values().collect();
        steps.sort_by_key(|it| (it.step.number, it.step.modified_ns));
        self.survey_cost = cpu_time().saturating_sub(begun);
        Ok(steps)
    }

    /// Takes the folder as it is now for the state from which the command starts.
    pub(super) fn reset(&mut self) -> Result<()> {
        (self.pending, self.baselines) = Default::default();
        let steps = self.survey(0)?;
        self.folder.outdate_markers();
        self.known_names = self.folder.names().keys().cloned().collect();
        for Sighting { step, markers } in steps {
            if step.number.is_none() || step.number == self.newest.as_ref().map(|it| it.number) {
                let index = self.index(&step.name)?;
                self.baselines.insert(step.name, Baseline { index, markers, is_saved: true });
            }
        }
        Ok(())
    }

    fn index(&self, name: &str) -> Result<Index> {
        let entries = list(&self.folder.path, name)?;
        Ok(Index { name: name.into(), entries, pointers: self.folder.pointers(name) })
    }

    /// Saves one finished step. Returns false if there was none.
    pub(super) fn save_next(&mut self, phase: Phase<'_>, hurries: bool) -> Result<bool> {
        let first = self.newest.as_ref().map_or(0, |newest| newest.number);
        let mut steps = self.survey(first)?;
        self.warn_of_older_steps(first);
        // Lightning writes `last.ckpt` in addition to the others, and resumes from it.
        let is_last =
            |it: &Sighting| it.step.name.starts_with("last") && it.step.name.ends_with(".ckpt");
        if steps.iter().any(is_last) {
            steps.retain(is_last);
        }
        match steps.last().and_then(|it| it.step.number) {
            Some(_) => steps.retain(|it| it.step.number >= Some(first)),
            None => drop(steps.drain(..steps.len().saturating_sub(1))),
        }
        let is_changed = self.has_newest_changed(&steps, phase);
        let is_changed = self.rank.group.gather(is_changed)?.contains(&true);
        steps.retain(|it| {
            let is_current =
                |old: &Baseline| old.is_saved && (old.markers == it.markers || !it.is_marked());
            is_changed || !self.baselines.get(&it.step.name).is_some_and(is_current)
        });
        if hurries || self.is_behind || steps.len() > BACKLOG_MAX {
            steps.reverse();
        }
        let is_saved = self.save_first(&steps, phase)?;
        self.report_pending(self.args.warn_after);
        Ok(is_saved)
    }

    /// Listing a saved step again gets a thousandth of the time.
    fn has_newest_changed(&mut self, steps: &[Sighting], phase: Phase<'_>) -> bool {
        let (now, begun) = (SystemClock.monotonic(), cpu_time());
        if matches!(phase, Phase::Running(_)) && now < self.recheck_at {
            return false;
        }
        let mut saved = steps.iter().filter_map(|it| self.baselines.get(&it.step.name));
        let is_changed =
            saved.any(|old| self.index(&old.index.name).is_ok_and(|it| it != old.index));
        self.recheck_at = now + cpu_time().saturating_sub(begun) * 1000;
        is_changed
    }

    /// Saves the first of `steps` that is finished. Notes why those before it are not.
    pub(super) fn save_first(&mut self, steps: &[Sighting], phase: Phase<'_>) -> Result<bool> {
        for sighting in steps {
            let Candidate { name, number, .. } = &sighting.step;
            let twin = steps.iter().map(|it| &it.step).find(|other| {
                let has_wildcard = self.args.steps.is_some() && !name.ends_with(".ckpt");
                has_wildcard && number.is_some() && other.number == *number && other.name != *name
            });
            if let Some(twin) = twin {
                let why =
                    format!("--steps also matches {}, but a step is one file or folder", twin.name);
                self.note(name).why = why;
            } else if sighting.is_marked() {
                if self.save(sighting, phase)? {
                    return Ok(true);
                }
            } else if !self.pending.contains_key(name) && !self.baselines.contains_key(name) {
                self.note(name).why = self.folder.missing_marker(name) + " (see --done)";
            }
        }
        Ok(false)
    }

    fn note(&mut self, name: &str) -> &mut Pending {
        let (why, since) = (String::new(), SystemClock.monotonic());
        let new = Pending { why, since, marked_since: None, failed_at: None, is_reported: false };
        self.pending.entry(name.into()).or_insert(new)
    }

    fn examine(&mut self, sighting: &Sighting, phase: Phase<'_>) -> Result<(Index, Part)> {
        let (name, now) = (&sighting.step.name, SystemClock.monotonic());
        let pending = self.note(name);
        let has_waited = now >= *pending.marked_since.get_or_insert(now) + LATE_FILES;
        if matches!(phase, Phase::Running(_))
            && pending.failed_at.is_some_and(|at| now < at + RETRY)
        {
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
        let is_unproven = self.rank.owns_folder()
            && !check_formats(&folder, &index.entries)?
            && !self.folder.is_vouched_for(name);
        let old = self.baselines.get(name).map(|old| &old.index);
        let mut old_entries = old.iter().flat_map(|old| &old.entries);
        let part = Part {
            problem: None,
            files: count_files(&index.entries),
            digest: digest(Vec::from_iter(
                index.entries.iter().map(|(name, it)| (name, it.bytes())),
            )),
            rank_files: rank_files(&folder, &index.entries),
            is_unproven,
            is_changed: old != Some(&index),
            // A new file is visible, and empty, a moment before its descriptor is.
            is_rewritten: old_entries.any(|(name, old)| {
                index.entries.get(name).is_none_or(|now| now != old && old.bytes() > 0)
            }),
            has_waited,
        };
        Ok((index, part))
    }

    /// The number of files of a finished step, or why the step is not finished. The same on all nodes.
    fn judge(&self, sighting: &Sighting, parts: &[Part], phase: Phase<'_>) -> Result<usize> {
        let (Sighting { step, markers }, args) = (sighting, self.args);
        let old = self.baselines.get(&step.name);
        let is_new = |node: usize| {
            markers[node].is_some() && old.is_none_or(|old| old.markers[node] != markers[node])
        };
        let is_rewritten = parts.iter().any(|part| part.is_rewritten);
        let is_described = args.steps.is_some() || !args.done.is_empty() || args.latest.is_some();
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
                    format!("node {node} writes it too, but only node 0 was expected to")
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
                None if part.is_unproven && matches!(phase, Phase::NotStarted | Phase::Failed) => {
                    UNPROVEN.into()
                }
                None => {
                    writers.push(part);
                    continue;
                }
            };
            return Err(failure(why));
        }
        let found: u64 = writers.iter().map(|part| part.rank_files.found).sum();
        let expected = writers.iter().map(|part| part.rank_files.expected).max().unwrap_or(0);
        if found < expected && args.done.is_empty() && args.latest.is_none() {
            return Err(failure(format!(
                "only {found} of {expected} ranks have written their files"
            )));
        }
        let files = writers.iter().map(|part| part.files).sum();
        let may_shrink = match phase {
            Phase::Running(_) => parts[0].has_waited,
            other => matches!(other, Phase::Succeeded),
        };
        match &self.newest {
            Some(last) if files < last.files && !may_shrink => {
                Err(failure(format!("it has {files} files, and {} had {}", last.name, last.files)))
            }
            _ => Ok(files),
        }
    }

    fn save(&mut self, sighting: &Sighting, phase: Phase<'_>) -> Result<bool> {
        let (Sighting { step, markers }, name) = (sighting, &sighting.step.name);
        let (index, part) = self.examine(sighting, phase).unwrap_or_else(|e| {
            (Index::default(), Part { problem: Some(e.why()), is_changed: true, ..Part::default() })
        });
        let (own, parts) = (self.rank.group.rank, self.rank.group.gather(part)?);
        if let Some(old) = self.baselines.get_mut(name).filter(|old| old.is_saved)
            && !parts.iter().any(|part| part.is_changed)
        {
            old.markers.clone_from(markers);
            self.pending.remove(name);
            return Ok(false);
        }
        let files = match self.judge(sighting, &parts, phase) {
            Ok(files) => files,
            Err(why) => {
                let pending = self.note(name);
                if pending.failed_at.is_none() && pending.why != why.why() {
                    (pending.why, pending.is_reported) = (why.why(), false);
                }
                return Ok(false);
            }
        };
        let nothing = Index { name: name.clone(), ..Index::default() };
        let writes = self.rank.owners[own] == 0 || !self.has_one_writer(step);
        let (path, bytes) = (self.folder.path.join(name), index.bytes());
        let writer = match phase {
            Phase::Running(child) if writes && parts[own].is_unproven => Some(child.clone()),
            _ => None,
        };
        let confirm = move || writer.is_none_or(|child| outlives(&child, &path, bytes));
        let number = step.number.unwrap_or(self.newest.as_ref().map_or(1, |it| it.number + 1));
        let saved = self.rank.save(
            number,
            &self.folder.path,
            if writes { &index } else { &nothing },
            confirm,
        );
        let is_saved = matches!(saved, Ok(true));
        self.is_behind = !is_saved;
        match saved {
            Ok(true) => self.advance(Newest { number, name: name.clone(), files }),
            Ok(false) => {
                let (pending, why) = (self.note(name), "it changed while it was being read");
                pending.is_reported &= pending.why == why;
                pending.why = why.into();
            }
            Err(e) if matches!(phase, Phase::NotStarted) => return Err(e),
            Err(e) => {
                error(format_args!("{name} is NOT saved: {}", e.why()));
                let pending = self.note(name);
                (pending.why, pending.is_reported) = (e.why(), true);
                pending.failed_at = Some(SystemClock.monotonic());
            }
        }
        self.baselines.insert(name.clone(), Baseline { index, markers: markers.clone(), is_saved });
        Ok(is_saved)
    }

    fn advance(&mut self, newest: Newest) {
        self.pending.remove(&newest.name);
        self.folder.keep_layout_of(&newest.name);
        let is_newer = |name: &String| self.folder.number_in(name) > Some(newest.number);
        for (name, skipped) in self.pending.extract_if(.., |name, _| !is_newer(name)) {
            if !skipped.is_reported && self.rank.group.rank == 0 {
                warn(format_args!("skipped {name}: {}", skipped.why));
            }
        }
        self.baselines.retain(|name, _| is_newer(name));
        self.newest = Some(newest);
    }

    /// Whether a step has appeared recently, and is not saved yet.
    pub(super) fn expects_step(&self) -> bool {
        self.pending.values().any(|step| SystemClock.monotonic() < step.since + RETRY)
    }

    fn report_pending(&mut self, after: Duration) {
        for (name, step) in self.pending.iter_mut().filter(|(_, step)| !step.is_reported) {
            if SystemClock.monotonic().saturating_sub(step.since) >= after {
                step.is_reported = true;
                warn(format_args!("{name} is not saved yet: {}", step.why));
            }
        }
    }

    fn warn_of_older_steps(&mut self, newest: u64) {
        for (name, is_step) in self.folder.names() {
            if *is_step
                && self.known_names.insert(name.clone())
                && self.folder.number_in(name).is_some_and(|number| number < newest)
            {
                error(format_args!(
                    "{name} is NOT saved, because the run is already at step {newest}: make the \
                     command resume from $TIERKEEP_RESUME_FROM, or give another RUN"
                ));
            }
        }
    }
}

/// A killed writer closes its file too. So this checks that the command lives on, or begins the file's next
/// version, and does not append to the `bytes` that were read.
fn outlives(child: &Child, path: &Path, bytes: u64) -> bool {
    let deadline = Deadline::after(&SystemClock, SURVIVAL);
    loop {
        let code = child.wait(Duration::from_millis(5));
        match path.metadata().map(|now| now.len()) {
            Ok(now) if now != bytes => return now < bytes,
            _ if code.is_some() => return code == Some(0),
            _ if deadline.left(&SystemClock).is_none() => return !is_stopping(),
            _ => {}
        }
    }
}
