//! Lists the steps of all nodes, and saves those that are finished.
//!
//! # Invariants
//!
//! - Every node lists a step's files after the marker was seen, and before any node reads them.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    child,
    finished::{Facts, Observed, Part, Phase, Verdict, judge},
    layout::{Candidate, Folder, is_best, is_last, rank_files},
    listing::{
        CLOCK_TICK_MS, FirstUse, Listing, check_closed, check_formats, cpu_time, has_file_from,
        is_users, last_modified_ns, list, parent, straddling, wait_for_next_tick,
    },
    messages::{Result, error, failure, info, warn},
    metrics::best_steps,
    others::{CurrentPeriod, Others, STALL, Scope, UnmarkedStep},
    rank::{Backup, Rank},
    replicator::Replicator,
    shard::Index,
    unsaved::{RETRY, Unsaved},
};
use crate::cli::Run;

/// If more steps than this are waiting, the newest is saved and the others are skipped.
const BACKLOG_MAX: usize = 8;

/// A step that some node has, with each node's marker.
pub(super) struct Sighting {
    pub(super) step: Candidate,
    markers: Vec<Option<u64>>,
    has_successor: bool,
    /// Another entry with the same number, unless that is a version of this one.
    pub(super) twin: Option<String>,
}

impl Sighting {
    pub(super) fn is_marked(&self) -> bool {
        self.markers.iter().any(Option::is_some)
    }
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
    pub(super) replicator: Option<Replicator>,
    /// While the command runs, on the first node of each folder.
    pub(super) others: Option<(Others, Scope)>,
    pub(super) period: Option<CurrentPeriod>,
    /// Marks the processes of the command's current start.
    pub(super) tag: String,
    /// The number of the command's ranks, once it has begun the run's first step.
    pub(super) world_size: Option<u64>,
    baselines: HashMap<String, Baseline>,
    /// The other nodes' files that the last restore has put here. Until they are rewritten they are not this
    /// node's to save, or a folder that is overwritten would keep old versions of them.
    pub(super) borrowed: Listing,
    short: Option<Short>,
    first_use: Option<FirstUse>,
    /// The command may not have resumed from the newest checkpoint, which has no number of its own.
    pub(super) is_unread: bool,
    /// When the command was started.
    started_ns: i64,
    /// When to look again for changes in the newest step.
    recheck_at: Duration,
    /// The last read was too slow for the trainer.
    is_behind: bool,
    /// The CPU time of the last survey, without that for listing a step.
    pub(super) survey_cost: Duration,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(args: &'a Run, folder: Folder, rank: Rank) -> Self {
        Self {
            args,
            folder,
            rank,
            newest: None,
            unsaved: Unsaved::default(),
            replicator: None,
            others: None,
            period: None,
            tag: String::new(),
            world_size: None,
            baselines: HashMap::new(),
            borrowed: Listing::new(),
            short: None,
            first_use: None,
            is_unread: false,
            started_ns: 0,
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
    pub(super) fn has_given_marker(&self) -> bool {
        !self.args.done.is_empty() || self.args.latest.is_some()
    }

    /// All that is named like a step on any node, from number `first` on.
    pub(super) fn sightings(&mut self, first: u64) -> Result<Vec<Sighting>> {
        let own = if self.rank.owns_folder() { self.folder.scan(first) } else { Ok(Vec::new()) };
        let own = own.unwrap_or_else(|e| {
            if self.unsaved.known_names.insert(e.why()) {
                error(format_args!("{}; no step is saved until that works again", e.why()));
            }
            Vec::new()
        });
        let mut steps = BTreeMap::new();
        let nodes = self.rank.group.nodes;
        for (node, found) in self.rank.group.gather(own)?.into_iter().enumerate() {
            for step in found.into_iter().filter(|it| is_users(&it.name)) {
                let marker = step.marker.filter(|_| node == 0 || !self.has_one_writer(&step));
                let entry = steps.entry(step.name.clone());
                let markers = vec![None; nodes];
                let new = Sighting { step, markers, has_successor: false, twin: None };
                entry.or_insert(new).markers[node] = marker;
            }
        }
        Ok(steps.into_values().collect())
    }

    /// The steps of all nodes from number `first` on, oldest first.
    pub(super) fn survey(&mut self, first: u64) -> Result<Vec<Sighting>> {
        let begun = cpu_time();
        let mut steps = self.sightings(first)?;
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
        let names = steps.iter().map(|it| &it.step.name);
        if !names.chain(newest.map(|it| &it.name)).all(|name| is_best(name)) {
            steps.retain(|it| !is_best(&it.step.name));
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
        (self.unsaved, self.baselines, self.short, self.world_size) = Default::default();
        let steps = self.survey(0)?;
        (self.first_use, self.is_unread) = (None, false);
        self.started_ns = (SystemClock.unix_ms() - CLOCK_TICK_MS).cast_signed() * 1_000_000;
        self.folder.outdate_markers();
        self.folder.former_names.clear();
        self.unsaved.known_names = self.folder.names().keys().cloned().collect();
        for Sighting { step, markers, .. } in steps {
            if step.number.is_none() || step.number == self.newest.as_ref().map(|it| it.number) {
                let index = self.index(&step.name)?;
                let marked_ns = self.marked_ns(&step.name);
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
        if let Some(Newest { name, .. }) = &self.newest
            && let Some(old) = self.baselines.get(name).filter(|_| self.is_final(name, phase))
        {
            self.folder.renew_marker(name, old.markers.iter().all(Option::is_none));
        }
        let mut steps = self.survey(first)?;
        if let Some(replicator) = &mut self.replicator {
            let saved = self.newest.as_ref().map(|newest| newest.number);
            replicator.poll(&self.folder, &self.rank, saved)?;
        }
        if self.newest.is_none() && self.world_size.is_none() && !steps.is_empty() {
            self.record_world_size(child::world_size(&self.tag));
        }
        let saved = self.newest.as_ref().map(|newest| (newest.number, &*newest.name));
        self.unsaved.note_new_names(&mut self.folder, saved, steps.last().map(|it| &it.step));
        if let Some(newest) = &self.newest
            && !steps.iter().any(|it| it.step.name == newest.name)
        {
            self.unsaved.pending.remove(&newest.name); // Its changes were a deletion.
        }
        if phase == Phase::Succeeded && self.newest.is_some() {
            let is_listed = |name: &str| steps.iter().any(|it| it.step.name == name);
            self.unsaved
                .forget_deleted(|name| is_listed(name) || self.folder.path.join(name).exists());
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
            // Steps of which the job has requested a backup come first, in their order.
            steps.sort_by_key(|it| {
                it.step.number.filter(|_| self.is_requested(&it.step)).unwrap_or(u64::MAX)
            });
        }
        let is_saved = self.save_first(&steps, phase)?;
        self.suggest_marker(&steps);
        self.unsaved.report(self.args.warn_after);
        Ok(is_saved)
    }

    /// Warns once, as soon as the trainer has left a step without marking it.
    fn suggest_marker(&mut self, steps: &[Sighting]) {
        if self.newest.is_some() || self.unsaved.has_checked_marker || self.rank.group.rank > 0 {
            return;
        }
        let Some(Sighting { step, .. }) = steps.iter().find(|it| it.has_successor) else { return };
        self.unsaved.has_checked_marker = true;
        if self.folder.is_unmarked(&step.name)
            && let Ok(files) = UnmarkedStep::list(&self.folder.path, &step.name)
            && !files.may_await_marker()
            && let Some(last) = files.last_written().and_then(|it| it.get(step.name.len() + 1..))
        {
            self.unsaved.note(&step.name).is_reported = true;
            warn(format_args!(
                "{} has no known marker, so such steps are only copied. To get checkpoints, name the \
                 file that the trainer writes last, probably with `--done {last}`",
                step.name
            ));
        }
    }

    fn is_requested(&self, step: &Candidate) -> bool {
        self.replicator.as_ref().is_some_and(|it| it.is_requested(step.number))
    }

    fn is_final(&self, name: &str, phase: Phase) -> bool {
        phase == Phase::Succeeded && self.folder.number_in(name).is_some()
    }

    /// Refuses a lower step that the command has written after the newest checkpoint, even under an old name.
    /// All nodes call this together, after the last save. `has_saved`: this start has saved a step.
    pub(super) fn check_last_step(&mut self, has_saved: bool) -> Result<()> {
        let Some(Newest { number, name, .. }) = &self.newest else { return Ok(()) };
        let folder = &self.folder;
        let number = *number;
        let saved_ns = self.baselines.get(name).map_or(0, |it| last_modified_ns(&it.index.entries));
        let since_ns = saved_ns.max(self.started_ns);
        // Some scripts shrink their older files after a save.
        let may_shrink =
            has_saved && folder.candidate(name).is_some_and(|it| it.number == Some(number));
        let is_later = |step: &Candidate| {
            let is_marked_later = step.marked_ns > Some(since_ns);
            (is_marked_later || !has_file_from(&folder.path.join(&step.name), since_ns))
                && list(&folder.path, &step.name).is_ok_and(|it| last_modified_ns(&it) > since_ns)
        };
        // Steps in other directories, and best models, are stored as other files.
        let names = folder.names().keys().filter(|_| self.rank.group.rank == 0);
        let last = names
            .filter(|it| parent(it) == parent(name) && !is_best(it))
            .filter_map(|it| folder.candidate(it))
            .filter(|it| it.number.is_some_and(|it| it < number) && !(it.is_file && may_shrink))
            .filter(is_later)
            .max_by_key(|it| it.number);
        let last = self.rank.group.gather(last)?.swap_remove(0);
        if let Some(step) = last.filter(|_| !self.unsaved.has_last_step()) {
            self.unsaved.refuse(&step.name, number);
        }
        Ok(())
    }

    /// Listing a saved step again gets a thousandth of the time.
    fn has_newest_changed(&mut self, steps: &[Sighting], phase: Phase) -> bool {
        let now = SystemClock.monotonic();
        let begun = cpu_time();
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
                self.note_missing_marker(name);
            }
        }
        Ok(false)
    }

    fn note_missing_marker(&mut self, name: &str) {
        let is_copied = self.newest.is_none() && self.folder.is_unmarked(name);
        let outcome = if is_copied { ", so at most its files are copied" } else { "" };
        let why = format!("{} (see --done){outcome}", self.folder.missing_marker(name));
        let is_repeated = is_copied && self.unsaved.pending.values().any(|it| it.why == why);
        let pending = self.unsaved.note(name);
        pending.why = why;
        pending.is_reported = is_repeated;
    }

    fn examine(&mut self, sighting: &Sighting, phase: Phase) -> Result<(Index, Part)> {
        let name = &sighting.step.name;
        let now = SystemClock.monotonic();
        let pending = self.unsaved.note(name);
        if phase == Phase::Running && pending.failed_at.is_some_and(|at| now < at + RETRY) {
            return Err(failure(&pending.why));
        }
        let index = self.index(name)?;
        let folder = self.folder.path.clone();
        let marker = sighting.markers[self.rank.group.rank];
        wait_for_next_tick(index.entries.values());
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
        // The marker of a single file tells a new file from the old one, even with the same size and time.
        let is_own_marker = sighting.step.is_file && !self.has_given_marker();
        let old = self.baselines.get(name);
        let is_replaced = is_own_marker && old.is_some_and(|old| old.markers != sighting.markers);
        let mut own = index.entries.clone();
        let marked_ns = self.marked_ns(name);
        own.retain(|name, entry| self.borrowed.get(name) != Some(entry));
        let observed = Observed {
            entries: &index.entries,
            marked_ns,
            old: old.map(|old| (&old.index.entries, old.marked_ns)),
            own: &own,
            borrowed: &self.borrowed,
            straddling: straddling(&folder, &index.entries, marked_ns.unwrap_or(i64::MAX)),
        };
        let facts = self.facts(sighting, phase);
        let mut part = observed.part(&facts);
        part.rank_files = rank_files(&folder, &own, !self.has_given_marker());
        let now_ns = SystemClock.unix_ms().cast_signed() * 1_000_000;
        part.rank_files
            .insert("random_states_*.pkl".into(), observed.random_states(&facts, now_ns));
        (part.is_unproven, part.is_atomic) = (is_unproven, self.folder.is_atomic(name));
        part.is_changed |= is_replaced && marker.is_some()
            || old.is_some_and(|old| old.index.pointers != index.pointers);
        Ok((index, part))
    }

    fn facts<'s>(&'s self, sighting: &'s Sighting, phase: Phase) -> Facts<'s> {
        let Sighting { step, markers, .. } = sighting;
        let args = self.args;
        let is_described = args.steps.is_some() || self.has_given_marker();
        // Orbax's number of files varies. It matters only for an older step, which Orbax may be deleting.
        let may_be_short = args.replicator && (!sighting.has_successor || self.is_requested(step));
        let last = self.newest.as_ref().filter(|_| !may_be_short);
        Facts {
            phase,
            owners: &self.rank.owners,
            markers,
            old_markers: self.baselines.get(&step.name).map(|old| &*old.markers),
            has_given_marker: self.has_given_marker(),
            done: &args.done,
            needs_all_markers: (is_described || step.is_file || args.replicator)
                && !args.one_marker,
            has_one_writer: self.has_one_writer(step),
            has_number: step.number.is_some(),
            has_successor: sighting.has_successor,
            is_final: self.is_final(&step.name, phase) && !sighting.has_successor,
            world_size: self.world_size.unwrap_or(0),
            is_stopping: child::is_stopping(),
            usual_files: last.map_or(0, |last| match self.short {
                Some(short) if short.order < step.order() => short.files,
                Some(short) if short.order == step.order() => short.expected,
                _ => last.files,
            }),
        }
    }

    /// The number of files of a finished step, or why the step is not finished.
    fn judge(&mut self, sighting: &Sighting, parts: &[Part], phase: Phase) -> Result<usize> {
        self.unsaved.note(&sighting.step.name).is_unproven = false;
        let facts = self.facts(sighting, phase);
        let order = sighting.step.order();
        let (files, expected) = match judge(&facts, parts) {
            Verdict::Finished(files) => return Ok(files),
            Verdict::Unfinished(why) => return Err(failure(why)),
            Verdict::Unproven => {
                self.unsaved.note(&sighting.step.name).is_unproven = true;
                return Err(failure(
                    "it is written in place, and its format does not show whether it is complete \
                     (rename it into place, or see --done and --latest)",
                ));
            }
            Verdict::Short(files) => (files, facts.usual_files),
        };
        if self.short.is_none_or(|short| (short.order, short.files) < (order, files)) {
            self.short = Some(Short { order, files, expected });
        }
        let (last, usual) = self.newest.as_ref().map_or(("", 0), |it| (&*it.name, it.files));
        Err(failure(format!(
            "it has {files} files, and {last} had {usual} (if that is right, name its last file \
             with --done)"
        )))
    }

    /// The scope of snapshots while `name` is the newest step. All nodes call this together.
    pub(super) fn scope(&self, number: u64, name: &str, entries: &Listing) -> Result<Scope> {
        let best = self.rank.group.gather(best_steps(&self.folder.path, name))?;
        let mut folder = self.folder.with_same_layouts();
        folder.keep_layout_of(name);
        Ok(Scope {
            folder: Arc::new(folder),
            tiers: self.rank.directories(),
            periods: self.period.as_ref().map(|it| it.periods.clone()).unwrap_or_default(),
            output: None,
            attempt: self.rank.attempt(),
            number,
            step: name.into(),
            step_bytes: entries.values().map(|entry| entry.bytes()).sum(),
            step_modified_ns: last_modified_ns(entries),
            best: best.into_iter().flatten().collect(),
            has_ended: false,
            has_exited_with_0: false,
            has_succeeded: false,
        })
    }

    /// Whether the step of `scope` names a best step that no earlier snapshot has. A job that resumed without
    /// that would end with another model.
    fn has_new_best(&self, scope: &Scope) -> bool {
        let Some((_, last)) = &self.others else { return false };
        let is_rewritten = |best: &str| {
            list(&self.folder.path, best)
                .is_ok_and(|it| last_modified_ns(&it) >= last.step_modified_ns)
        };
        let mut older = scope.best.iter().filter(|best| **best != scope.step);
        older.any(|best| !last.best.contains(best) || is_rewritten(best))
    }

    fn save(&mut self, sighting: &Sighting, phase: Phase) -> Result<bool> {
        let Sighting { step, markers, .. } = sighting;
        let name = &sighting.step.name;
        if self.is_unread {
            let was_read = self.first_use.take().is_some_and(FirstUse::was_read);
            self.is_unread = !self.rank.group.gather(was_read)?.contains(&true);
        }
        let marked_ns = self.marked_ns(name);
        let (index, part) = self.examine(sighting, phase).unwrap_or_else(|e| {
            (Index::default(), Part { problem: Some(e.why()), is_changed: true, ..Part::default() })
        });
        let own = self.rank.group.rank;
        let parts = self.rank.group.gather(part)?;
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
        let scope = self.scope(number, name, &index.entries)?;
        let others = self.others.as_ref().map(|(others, _)| (others.clone(), scope.clone()));
        let needs_others = self.has_new_best(&scope);
        let save_others = move |attempt| {
            let Some((others, scope)) = others else { return };
            let scope = Scope { attempt, ..scope };
            if needs_others {
                // The thread logs a failure, and the step is worth saving without the other files.
                let _ = others.save(scope, STALL);
            } else {
                others.save_without_delay(scope);
            }
        };
        let backup = match &self.replicator {
            Some(replicator) => replicator.choose(number, &self.rank.group)?,
            None => Backup::Due,
        };
        let saved = self.keep_newest(step, phase).and_then(|()| {
            if backup == Backup::NotDue {
                self.rank.hold_back(number);
            }
            self.rank.save(number, &self.folder.path, files_to_save, &self.borrowed, save_others)
        });
        let is_saved = matches!(saved, Ok(true));
        self.is_behind = !is_saved;
        if is_saved && let Some(replicator) = &mut self.replicator {
            let has_become_due = backup == Backup::Due && self.rank.is_held_back(number);
            if backup == Backup::Requested || has_become_due {
                self.rank.promote(number);
            }
            replicator.was_saved(&self.folder, number, backup);
        }
        if let Some((_, current)) = self.others.as_mut().filter(|_| is_saved) {
            *current = scope;
        }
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
                let pending = self.unsaved.note(name);
                let why = "it changed while it was being read";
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
                info(format_args!("skipped {name}: {}", skipped.why));
            }
        }
        self.baselines.retain(|name, _| is_newer(name));
        (self.unsaved.stranger, self.unsaved.has_refused) = (None, false);
        (self.newest, self.short) = (Some(newest), None);
    }
}
