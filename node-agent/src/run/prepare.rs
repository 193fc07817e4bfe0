//! Makes the folder ready for a start of the command.
//!
//! # Invariants
//!
//! - Afterwards the run's newest checkpoint is the newest finished step in every node's folder.
//! - A finished step that is newer than the run's becomes a checkpoint, unless its parts on the nodes may
//!   come from different starts, or it has no number and was not written under tierkeep.
//! - A step of another run is adopted only by an empty run of the same name or command, with a warning.
//! - An older step is moved only if it is a truncated file. An unmarked result of a successful command stays.

use std::{
    fs,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use tierkeep::{
    ErrorKind, Target,
    ids::Rank,
    restore::shard::ShardReader,
    util::{
        clock::{Clock, Deadline, SystemClock},
        files::write_note,
        text::shell_word,
    },
};

use super::{
    finished::{Phase, missing_rank_files},
    layout::{Candidate, Folder, INCOMPLETE, Pointer, rank_files},
    listing::{Entry, Listing, OWN, check_formats, count_files, last_modified_ns, list},
    messages::{At, Result, error, failure, info, warn},
    others::{self, CurrentPeriod, Others, Unmarked},
    shard::FileShard,
    unmarked::Accepted,
    unpack::{Merged, move_aside},
    watch::{Newest, Sighting, Watcher},
};
use crate::exit::Failure;

/// This file in the folder names the start and the rank that have last used it.
const LAST_START: &str = "start";
/// This file has the id of the run that has last used the folder.
const LAST_RUN: &str = "run";
/// This file has the number of that run's attempt.
const LAST_ATTEMPT: &str = "attempt";
/// This file has checksums of that run's name and of its command.
const LAST_JOB: &str = "job";
/// This file has the number of ranks that were to write the run's first step.
const WORLD_SIZE: &str = "ranks";
const OTHER_STARTS: &str = "a node's folder is empty, or was last used by another start or rank";
/// This file exists from a start until the command has ended and its last step is stored.
const UNFINISHED: &str = "unfinished";
/// This file is written when the command succeeds. No older file was cut short by an interruption.
const SUCCEEDED: &str = "succeeded";

/// The command inherits this lock, so that it lasts while a trainer outlives a killed tierkeep.
pub(super) struct FolderLock(OwnedFd);

impl Drop for FolderLock {
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock); // Also for daemons that the command has left.
    }
}

pub(super) fn record_end(folder: &Path) {
    let _ = fs::remove_file(folder.join(OWN).join(UNFINISHED));
}

pub(super) fn record_success(folder: &Path) {
    let _ = write_note(&folder.join(OWN).join(SUCCEEDED), b"");
}

impl Watcher<'_> {
    /// Two trainers in one folder would write mixed steps. Does nothing on a file system without locks.
    pub(super) fn lock_folder(&self, patience: Duration) -> Result<Option<FolderLock>> {
        let path = &self.folder.path;
        let deadline = Deadline::after(&SystemClock, patience);
        let lock = || {
            let dir = rustix::fs::open(path, OFlags::DIRECTORY, Mode::empty()).at("open", path)?;
            while flock(&dir, FlockOperation::NonBlockingLockExclusive)
                == Err(rustix::io::Errno::WOULDBLOCK)
            {
                if deadline.left(&SystemClock).is_none() {
                    return Err(failure(format!(
                        "{} is in use by another `tierkeep run`, or by a command that has \
                         outlived one: end that (`fuser {}` lists it), or give another --folder",
                        path.display(),
                        shell_word(path)
                    )));
                }
                SystemClock.pause(Duration::from_millis(20));
            }
            Ok(FolderLock(dir))
        };
        self.rank.group.all_succeed(self.rank.owns_folder().then(lock).transpose())
    }

    /// Returns the path of the step to resume from, which is empty if there is none.
    pub(super) fn prepare(&mut self, id: &str, is_restart: bool) -> Result<PathBuf> {
        self.folder.outdated.clear();
        self.others = None;
        let mut damaged = None;
        let mut has_all_files = true;
        let mut accepted = Accepted::default();
        let mut found = self.resume_or_go_back()?;
        loop {
            let key = found.as_ref().map(|shard| shard.key.clone());
            let done = self.prepare_from(found, is_restart, &mut has_all_files, &mut accepted);
            let is_damaged = match &done {
                Err(Failure::Core { error, .. }) => error.kind() == ErrorKind::Corrupt,
                _ => false,
            };
            let any_damaged =
                self.rank.group.gather(is_damaged).is_ok_and(|all| all.contains(&true));
            match done {
                Ok(true) => break,
                Ok(false) => {}
                // The core has marked the checkpoint, so the next attempt skips it.
                Err(e) if any_damaged && key != damaged => {
                    warn(e.why());
                    damaged = key;
                }
                Err(e) => return Err(e),
            }
            found = self.rank.resume(Target::Newest)?;
        }
        let begin = || CurrentPeriod::begin(&self.folder.path);
        self.period =
            self.rank.group.all_succeed(self.rank.owns_folder().then(begin).transpose())?;
        let newest = self.newest.as_ref().map(|it| (it.number, &*it.name));
        let entries = newest.and_then(|(_, name)| list(&self.folder.path, name).ok());
        let (number, name) = newest.unwrap_or_default();
        self.folder.ignore_nested(i64::MAX, |it| it == name);
        let scope = self.scope(number, name, &entries.unwrap_or_default())?;
        // Lightning also names files in the directories of earlier starts.
        let is_lost = |best: &&String| {
            !best.ends_with(".ckpt")
                && list(&self.folder.path, best).map_or(true, |it| count_files(&it) == 0)
        };
        if let Some(best) = scope.best.iter().find(is_lost).filter(|_| self.rank.group.rank == 0) {
            if !has_all_files {
                return Err(failure(format!(
                    "the best step, {best}, could not be restored, so the job would end with another model: \
                     start it again when the run's storage answers, or put a model into that folder"
                )));
            }
            warn(format_args!(
                "the best step, {best}, is not in the folder, so load_best_model_at_end may give \
                 the last model: if `tierkeep ls` shows it, fetch it with `tierkeep restore --step`"
            ));
        }
        if let Some(replicator) = &mut self.replicator {
            let resumed = self.newest.as_ref().map(|it| it.number);
            self.rank.group.all_succeed(replicator.begin(&self.folder.path, resumed))?;
        }
        self.reset()?;
        if self.rank.owns_folder() {
            let start = has_all_files.then(|| self.start_text(id, self.rank.group.rank));
            self.others =
                Some((Others::start(self.rank.store.clone(), start, scope.clone()), scope));
        }
        if let Some(Newest { name, number, .. }) = &self.newest
            && self.rank.group.rank == 0
            && *number > 0
            && self.folder.names().get(name) == Some(&false)
        {
            warn(format_args!(
                "{name} is not named like a step, so the trainer may not find it, and no step \
                 below {number} is saved: check --steps, and the PATH of `tierkeep put`"
            ));
        }
        let name = self.newest.as_ref().map(|it| &it.name).or(accepted.resume_from.as_ref());
        Ok(name.map(|name| self.folder.path.join(name)).unwrap_or_default())
    }

    /// Returns false if the run has got a newer checkpoint, whose parts the nodes must now exchange.
    fn prepare_from(
        &mut self,
        found: Option<ShardReader>,
        is_restart: bool,
        has_all_files: &mut bool,
        accepted: &mut Accepted,
    ) -> Result<bool> {
        let group = self.rank.group.clone();
        let number = found.as_ref().map(|shard| shard.step().0);
        let key = found.as_ref().map(|shard| shard.key.clone());
        let savers = found.as_ref().map_or(0, |shard| shard.manifest().identity.savers.len());
        let shards =
            group.all_succeed(found.map_or(Ok(Vec::new()), |own| self.open_shards(own)))?;
        let merged = group.all_succeed(number.map(|_| Merged::of(&shards)).transpose())?;
        let entries = merged.as_ref().map(|merged| &merged.index.entries);
        let facts = entries.map(|entries| (count_files(entries), last_modified_ns(entries)));
        let (files, saved_ns) = group.gather(facts)?[0].unwrap_or((0, i64::MIN));
        self.newest = None;
        if let Some((number, name)) = number.zip(merged.as_ref().map(|it| it.index.name.clone())) {
            self.check_name(&name, number)?;
            self.folder.keep_layout_of(&name);
            self.newest = Some(Newest { number, name, files });
        }
        // Only a start of this run that was cut short can have left nested steps to adopt.
        let unfinished = Entry::at(&self.folder.path.join(OWN).join(UNFINISHED));
        let is_same_run = self.is_same_run();
        self.world_size =
            self.note(WORLD_SIZE).filter(|_| is_same_run).and_then(|it| it.parse().ok());
        let since_ns = unfinished.as_ref().filter(|_| is_same_run).and_then(Entry::modified_ns);
        let mut copies = Unmarked::default();
        let mut restored = Ok(());
        if self.newest.is_none() && self.rank.owns_folder() {
            self.rank.store.resume_from(None, self.rank.attempt());
            restored =
                others::restore_unmarked(&self.rank.store, &self.folder.path).map(|it| copies = it);
        }
        let newest = self.newest.as_ref().map(|it| &*it.name);
        let is_own = |name: &str| Some(name) == newest || copies.names.contains(name);
        self.folder.ignore_nested(since_ns.unwrap_or(i64::MAX), is_own);
        let mut newer = self.survey(0)?;
        let has_numbers = newer.iter().any(|it| it.step.number.is_some());
        newer.retain(|it| match it.step.number {
            None => !has_numbers && it.step.modified_ns > saved_ns,
            found => found > number,
        });
        // A folder that is overwritten may still have old copies of other nodes' files.
        let overwritten = self.newest.as_ref().filter(|_| !self.rank.has_one_folder());
        newer
            .retain(|it| it.step.is_file || overwritten.is_none_or(|old| old.name != it.step.name));
        newer.reverse();
        // Without a number, a recent time may be that of a copy of an old version.
        let is_trusted =
            group.gather(unfinished.is_some())?.contains(&true) || self.newest.is_none();
        let is_foreign = newer.iter().any(|it| it.step.number.is_none()) && !is_trusted;
        if is_foreign {
            newer.clear();
        }
        group.all_succeed(self.check_same_run(&newer))?;
        self.borrowed.clear();
        let starts = self.last_starts()?;
        let is_adopted =
            self.are_one_start(&starts) && self.save_first(&newer, Phase::NotStarted)?;
        if is_adopted && !self.rank.has_one_folder() {
            return Ok(false);
        }
        if self.newest.is_none() {
            let has_copies = group.gather(!copies.names.is_empty())?.contains(&true);
            let is_ours = is_restart || has_copies || starts.iter().any(Option::is_some);
            let may_lack_files = group.gather(restored.is_err())?.contains(&true);
            *accepted = self.accept_unmarked(&newer, &copies, is_ours || may_lack_files)?;
            if accepted.names.is_empty() {
                self.check_understood(&newer, is_ours)?;
            }
        }
        let mut steps = self.survey(0)?;
        steps.retain(|it| !accepted.names.contains(&it.step.name));
        let is_done_known = merged.as_ref().is_none_or(|Merged { index, .. }| {
            let has = |file: &String| index.entries.contains_key(&format!("{}/{file}", index.name));
            self.args.done.iter().all(|file| has(file) || file.contains('{'))
        });
        let merged = merged.filter(|_| !is_adopted);
        let write = || {
            self.clear(&steps, is_done_known)?;
            let step = self.newest.as_ref().map(|it| (it.number, &*it.name));
            let start = starts[group.rank].as_deref();
            let store = &self.rank.store;
            store.resume_from(key.as_ref(), self.rank.attempt());
            // One damaged file costs no other, but a tier that is away is not asked twice.
            if !store.is_down() || restored.is_ok() {
                restored = others::restore(store, &self.folder, step, start).and(restored);
            }
            if let Err(e) = restored {
                *has_all_files = false;
                error(format_args!(
                    "files beside the steps are NOT restored: {}. The next start tries again",
                    e.why()
                ));
            }
            merged.iter().try_for_each(|merged| self.restore(merged, &shards, savers, is_foreign))
        };
        group.all_succeed(if self.rank.owns_folder() { write() } else { Ok(()) })?;
        if let Some(merged) = merged.as_ref().filter(|_| !self.rank.has_one_folder()) {
            self.borrowed = self.borrowed_from(merged)?;
        }
        let tiers: Vec<_> = shards.into_iter().map(FileShard::finish).collect();
        match (&self.newest, tiers.first().filter(|_| !is_adopted)) {
            (Some(it), Some(tier)) => {
                info(format_args!("restored {} from the {tier} tier", it.name))
            }
            (Some(it), None) => info(format_args!("resuming from {} in the folder", it.name)),
            (None, _) => info("the run has no checkpoint yet"),
        }
        Ok(true)
    }

    fn note(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.folder.path.join(OWN).join(name)).ok()
    }

    /// Whether this run was the last to use the folder.
    pub(super) fn is_same_run(&self) -> bool {
        self.note(LAST_RUN) == Some(self.rank.run_id())
    }

    /// Whether the run has had no other start since its last one in this folder.
    pub(super) fn is_up_to_date(&self) -> bool {
        let previous = self.rank.attempt().saturating_sub(1);
        previous == 0 || self.is_same_run() && self.note(LAST_ATTEMPT) == Some(previous.to_string())
    }

    /// The start that has last used each node's folder.
    pub(super) fn last_starts(&self) -> Result<Vec<Option<String>>> {
        self.rank.group.gather(self.note(LAST_START))
    }

    pub(super) fn record_world_size(&mut self, size: u64) {
        self.world_size = Some(size);
        let own = self.folder.path.join(OWN);
        if self.rank.owns_folder() && fs::create_dir_all(&own).is_ok() {
            let _ = write_note(&own.join(WORLD_SIZE), size.to_string().as_bytes());
        }
    }

    fn job_checksums(&self) -> [String; 2] {
        let command = self.args.command.join(" ".as_ref());
        let words = [self.args.job.dest.as_os_str(), &command];
        words.map(|text| format!("{:08x}", crc32fast::hash(text.as_encoded_bytes())))
    }

    /// The next job of a sweep must not continue the last one. A job whose run was moved or lost may.
    fn check_same_run(&self, newer: &[Sighting]) -> Result<()> {
        let Some((found, run)) = newer.first().zip(self.note(LAST_RUN)) else { return Ok(()) };
        let path = self.folder.path.join(&found.step.name);
        if run == self.rank.run_id() {
            let attempt = self.note(LAST_ATTEMPT).and_then(|it| it.parse().ok()).unwrap_or(0);
            if self.rank.store.last_reset().is_ok_and(|reset| reset > attempt) {
                return Err(failure(format!(
                    "{} is from before `tierkeep reset` or `rm`, and the command would resume from it: \
                     delete the folder, or move it away",
                    path.display()
                )));
            }
            return Ok(());
        }
        let is_same_job = |last: String| self.job_checksums().iter().any(|it| last.contains(it));
        if self.newest.is_some() || !self.note(LAST_JOB).is_none_or(is_same_job) {
            return Err(failure(format!(
                "{} was written under another RUN, and the command would resume from it: give \
                 each run its own --folder, or save it with `tierkeep put` to continue from it",
                path.display()
            )));
        }
        warn(format_args!(
            "{} was written under another RUN, or a deleted one, and this run continues from it. \
             To start from step 0, give a new RUN and an empty --folder",
            path.display()
        ));
        Ok(())
    }

    /// The restored files that belong to a node with another folder.
    fn borrowed_from(&self, merged: &Merged<'_>) -> Result<Listing> {
        let group = &self.rank.group;
        let owners = &self.rank.owners;
        let own = owners[group.rank];
        let mut files = group.all_succeed(list(&self.folder.path, &merged.index.name))?;
        files.retain(|name, entry| {
            let source = merged.sources.get(name.as_str());
            *entry != Entry::Dir
                && source.and_then(|rank| owners.get(*rank as usize)).is_some_and(|it| *it != own)
        });
        // Only a folder's first node has read all shards.
        let is_shared = owners.iter().enumerate().any(|(rank, owner)| rank != *owner);
        Ok(if is_shared { group.gather(files)?.swap_remove(own) } else { files })
    }

    /// This node's shard comes first.
    fn open_shards(&self, own: ShardReader) -> Result<Vec<FileShard>> {
        let savers = &own.manifest().identity.savers;
        let owners = &self.rank.owners;
        if self.args.replicator && savers.len() == owners.len() {
            return Ok(vec![FileShard::open(own)?]); // Each process has written all that it reads.
        }
        let wants_all = !self.args.own_files || savers.len() != owners.len();
        let is_wanted = |rank: &u32| {
            let is_near = |owner: &usize| [0, self.rank.group.rank].contains(owner);
            let is_near = owners.get(*rank as usize).is_some_and(is_near);
            self.rank.owns_folder() && *rank != own.rank.0 && (wants_all || is_near)
        };
        let others: Vec<_> = savers.iter().copied().filter(is_wanted).map(Rank).collect();
        let others = if others.is_empty() { Vec::new() } else { own.find_rest(&others)? };
        [own].into_iter().chain(others).map(FileShard::open).collect()
    }

    /// `tierkeep put` takes any name and number, but the trainer's next steps must follow this one.
    fn check_name(&self, name: &str, number: u64) -> Result<()> {
        match self.folder.number_in(name) {
            Some(named) if named < number => Err(failure(format!(
                "the run has {name} as step {number}, so the trainer's next steps could not be \
                 saved: put it into another RUN as step {named}"
            ))),
            _ => Ok(()),
        }
    }

    fn restore(
        &self,
        merged: &Merged<'_>,
        shards: &[FileShard],
        savers: usize,
        is_foreign: bool,
    ) -> Result<()> {
        let folder = &self.folder.path;
        let name = &merged.index.name;
        let group = &self.rank.group;
        while !merged.write(folder)? {
            if let Some(newest) = self.newest.as_ref().filter(|_| is_foreign) {
                return Err(failure(format!(
                    "{} was written outside `tierkeep run` and has no step number, so it may be \
                     older than the run's checkpoint. To resume from it, save it with `tierkeep \
                     put` as step {}; to resume from the run, move it away",
                    folder.join(name).display(),
                    newest.number + 1
                )));
            }
            move_aside(folder, name, "it differs from the run's checkpoint, or is not readable")?;
        }
        for shard in shards {
            let has_own_folder = savers == group.nodes
                && self.rank.owners.get(shard.rank as usize) != Some(&group.rank);
            if !has_own_folder && let Some(file) = merged.conflict(shard, folder)? {
                return Err(failure(format!(
                    "{savers} nodes have saved different files as {file}, and files are not \
                     resharded: resume on {savers} nodes, each with a folder of its own"
                )));
            }
        }
        merged.write_pointers(folder)
    }

    /// Refuses to start a run from nothing beside steps that may well be complete. Only a first step that
    /// `is_ours`, because it was begun under tierkeep, is known to be the remains of a crash.
    fn check_understood(&self, steps: &[Sighting], is_ours: bool) -> Result<()> {
        let Some(name) = steps.first().map(|it| &it.step.name) else { return Ok(()) };
        let pending = self.unsaved.pending.get(name);
        let why = pending.map_or(OTHER_STARTS, |pending| &pending.why);
        if is_ours && steps.len() == 1 && !pending.is_some_and(|it| it.is_unproven) {
            return Ok(());
        }
        Err(failure(format!(
            "{} has steps, but none is known to be finished. The newest is {name}: {why}. If it is \
             complete, correct the flags or save it with `tierkeep put` (on all nodes, with \
             --nodes); if not, move the steps away",
            self.folder.path.display()
        )))
    }

    /// Pins the newest checkpoint if `step` may be earlier in training. Without a number of its own it gets a
    /// higher one all the same, and retention would delete the most advanced version.
    pub(super) fn keep_newest(&mut self, step: &Candidate, phase: Phase) -> Result<()> {
        let is_doubtful = step.number.is_none() && (self.is_unread || phase == Phase::NotStarted);
        let Some(Newest { number, name, .. }) = self.newest.as_ref().filter(|_| is_doubtful) else {
            return Ok(());
        };
        self.rank.pin(*number)?;
        self.is_unread = false;
        let why = match phase {
            Phase::NotStarted => {
                "the folder has a later version, which tierkeep did not see being written"
            }
            _ => {
                "the command has overwritten it without reading it, so it has probably NOT resumed"
            }
        };
        warn(format_args!(
            "pinned step {number}, the last checkpoint of {name}, because {why}. `tierkeep restore \
             --step {number}` gives it back, and `tierkeep pin --remove` releases it"
        ));
        Ok(())
    }

    /// Moves aside what the trainer must not resume from. Unless `is_done_known`, the run's checkpoint lacks
    /// the files of `--done` too, so their absence shows nothing.
    fn clear(&self, steps: &[Sighting], is_done_known: bool) -> Result<()> {
        let folder = &self.folder.path;
        let newest = self.newest.as_ref();
        for sighting in steps.iter().filter(|it| newest.is_none_or(|new| new.name != it.step.name))
        {
            let name = &sighting.step.name;
            let number = sighting.step.number;
            let by_library = || Folder::new(folder.clone()).candidate(name)?.marker;
            let may_be_finished = if sighting.is_marked() {
                sighting.twin.is_some()
            } else {
                sighting.step.is_link
                    || self.is_result(name)
                    || !is_done_known && by_library().is_some()
            };
            let pending = self.unsaved.pending.get(name).filter(|_| !may_be_finished);
            let why = if let Some(pending) = pending {
                pending.why.clone()
            } else if !may_be_finished && number > newest.map(|newest| newest.number) {
                OTHER_STARTS.into()
            } else if sighting.step.is_file {
                let Err(e) = check_formats(folder, &list(folder, name)?) else { continue };
                e.why()
            } else {
                continue;
            };
            for (file, pointer) in self.folder.pointers(name) {
                if Pointer::read(&folder.join(&file)) == Some(pointer) && sighting.is_marked() {
                    move_aside(folder, &file, &format!("it belongs to {name}"))?;
                }
            }
            move_aside(folder, name, &why)?;
        }
        if self.args.replicator {
            return Ok(()); // That manager deletes its uncommitted steps when it starts.
        }
        let mut names =
            self.folder.names().keys().filter(|it| it.contains(".orbax-checkpoint-tmp"));
        names.try_for_each(|name| move_aside(folder, name, "Orbax has not committed it"))
    }

    /// Whether the unmarked step `name` is as a successful command has left it, such as a final model.
    fn is_result(&self, name: &str) -> bool {
        let folder = &self.folder.path;
        let ended_ns = Entry::at(&folder.join(OWN).join(SUCCEEDED)).and_then(|it| it.modified_ns());
        !self.has_given_marker()
            && !folder.join(name).join(INCOMPLETE).exists()
            && list(folder, name).is_ok_and(|files| {
                count_files(&files) > 0
                    && Some(last_modified_ns(&files)) <= ended_ns
                    && check_formats(folder, &files).is_ok()
                    && missing_rank_files(&[&rank_files(folder, &files, true)]).is_none()
            })
    }

    pub(super) fn are_one_start(&self, texts: &[Option<String>]) -> bool {
        let id = texts[0].as_ref().and_then(|text| text.split(' ').next());
        let expected =
            self.rank.owners.iter().map(|owner| id.map(|id| self.start_text(id, *owner)));
        self.rank.has_one_folder() || texts.iter().cloned().eq(expected)
    }

    fn start_text(&self, id: &str, owner: usize) -> String {
        format!("{id} {owner}/{}", self.rank.group.nodes)
    }

    /// Returns false while the folder is empty, because some trainers refuse a folder with other files.
    pub(super) fn record_start(&self, id: &str) -> Result<bool> {
        let own = self.folder.path.join(OWN);
        if self.rank.owns_folder() {
            if self.folder.names().is_empty() {
                return Ok(false);
            }
            fs::create_dir_all(&own).at("create", &own)?;
            if let Some(period) = &self.period {
                period.record()?;
            }
            self.record_rollbacks()?;
            write_note(&own.join(UNFINISHED), b"")?;
            write_note(&own.join(LAST_ATTEMPT), self.rank.attempt().to_string().as_bytes())?;
            write_note(&own.join(LAST_RUN), self.rank.run_id().as_bytes())?;
            write_note(&own.join(LAST_JOB), self.job_checksums().join(" ").as_bytes())?;
            write_note(
                &own.join(LAST_START),
                self.start_text(id, self.rank.group.rank).as_bytes(),
            )?;
        }
        Ok(true)
    }
}
