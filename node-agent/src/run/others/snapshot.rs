//! Takes snapshots of the folder's other files.
//!
//! # Invariants
//!
//! - A file whose size and time are unchanged is not read. A chunk of the last snapshot is not sent.
//! - A file that is being written, or is truncated, never replaces its stored version. A log does,
//!   unless it is empty. The files that were saved with it keep their stored versions too (`versions`).
//! - A directory that the command has deleted and created again keeps its stored version while it has
//!   only some of the stored models, until the next step.
//! - If a model changes during a snapshot, the command is saving. The other models of its directory then
//!   keep their stored versions until the next snapshot, unless a later step has finished.
//! - A deletion is recorded only while the newest step is in the folder, so a wipe is not one. That of a
//!   model waits for the next step or for success, because the command may be replacing it.
//! - Files that a wipe has taken stay in the snapshots until they are written again.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::Path,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use tierkeep::{
    tier::Access,
    util::clock::{Clock, SystemClock},
};

use super::{
    groups::next_groups,
    listed,
    select::{LeftOut, Scope, Selection, is_log, is_model, may_be_model},
    store::{CHUNK_BYTES, References, Snapshot, Store, StoredFile, hash},
    unmarked::Copies,
    versions::{Inspector, created_since_step, is_same_model, is_same_tree, shard_set},
    wipe::TopLevel,
};
use crate::run::{
    listing::{
        CLOCK_TICK_MS, Entry, Listing, Permissions, is_below, list, open_files, parent,
        wait_for_next_tick,
    },
    messages::{Result, info},
    shard::{in_threads, read_at},
};

/// Between two steps, old snapshots are deleted after this many new ones.
const UNCOLLECTED_MAX: usize = 8;
/// A step waits only for an upload that takes a few round trips.
const QUICK_BYTES_MAX: u64 = 16 << 20;
const QUICK_FILES_MAX: usize = 128;

type Files = BTreeMap<String, StoredFile>;
type Left = Vec<(String, LeftOut)>;
/// The files that must not get a new version, each with the unfinished file that is the reason.
type Held = BTreeMap<String, String>;

pub(super) struct Recorder {
    store: Arc<Store>,
    start: Option<String>,
    began_ns: i64,
    /// The last snapshot and its step, once the store has answered.
    last: Option<(Snapshot, u64)>,
    /// When that step was written, if this start has taken the snapshot.
    last_step_ns: i64,
    uncollected: usize,
    references: References,
    top_level: TopLevel,
    /// The stored files that a wipe has taken from the folder.
    lost: Files,
}

/// If `found` is a log that has begun again: the name under which the `stored` one is kept beside it.
pub(super) fn earlier_log(name: &str, found: &Entry, stored: &Entry) -> Option<String> {
    let seconds = stored.modified_ns()? / 1_000_000_000;
    (is_log(name) && found.bytes() < stored.bytes()).then(|| format!("{name}.{seconds}"))
}

fn hold(held: &mut Held, cause: &str, names: &[String], is_tied: impl Fn(&str) -> bool) {
    for name in names {
        if !held.contains_key(name) && is_tied(name) {
            held.insert(name.clone(), cause.into());
        }
    }
}

/// Holds the stored files of each directory that the command has deleted, and has only partly written again.
fn hold_new_directories(held: &mut Held, scope: &Scope, differing: &[String], stored: &Files) {
    let mut missing = BTreeMap::new();
    for name in differing {
        if is_model(name) && Entry::at(&scope.folder.path.join(name)).is_none() {
            missing.entry(parent(name)).or_insert(name);
        }
    }
    for (dir, cause) in missing {
        let Some(created) = created_since_step(scope, dir) else { continue };
        let is_old = |name: &str| {
            stored.get(name).is_some_and(|file| file.entry.modified_ns() < Some(created))
        };
        // A model with a new name may be the successor of the missing one.
        let mut names = differing.iter().chain(stored.keys());
        if !names.any(|name| is_below(name, dir) && is_model(name) && !is_old(name)) {
            hold(held, cause, differing, |name| {
                is_below(name, dir) && is_old(name) && !is_log(name)
            });
        }
    }
}

/// Holds the new versions in `files` that are beside a model which has changed since it was listed.
fn hold_during_save(
    held: &mut Held,
    scope: &Scope,
    differing: &[String],
    files: &Files,
    stored: &Files,
) {
    let mut replaced = HashMap::<_, Vec<_>>::new();
    let mut unchanged = Vec::new();
    for (name, file) in files {
        let Some(old) = stored.get(name) else { continue };
        if !may_be_model(name, file.entry.bytes()) {
            continue;
        }
        if old.entry == file.entry {
            unchanged.push((name, file.entry.modified_ns()));
        } else if file.entry.modified_ns() >= Some(scope.step_modified_ns) {
            replaced.entry(parent(name)).or_default().push(name);
        }
    }
    // A model that had changed before the listing is no cause, or a busy one could delay others for ever.
    for (cause, listed_ns) in unchanged {
        let Some(names) = replaced.get(parent(cause)) else { continue };
        let found = Entry::at(&scope.folder.path.join(cause));
        if found.is_some_and(|it| it.modified_ns() != listed_ns) {
            hold(held, cause, differing, |other| names.iter().any(|it| is_same_model(it, other)));
            replaced.remove(parent(cause));
        }
    }
}

impl Recorder {
    pub(super) fn new(store: Arc<Store>, start: Option<String>, scope: &Scope) -> Self {
        let began_ns = (SystemClock.unix_ms() - CLOCK_TICK_MS).cast_signed() * 1_000_000;
        let top_level = TopLevel::of(&scope.folder.path);
        let lost = Files::new();
        let references = References::default();
        Self {
            store,
            start,
            began_ns,
            last: None,
            last_step_ns: 0,
            uncollected: 0,
            references,
            top_level,
            lost,
        }
    }

    /// Returns what is left out.
    pub(super) fn take(&mut self, scope: &Scope) -> Result<Left> {
        let left = self.record(scope);
        self.store.traffic.set_bulk(false);
        left
    }

    fn record(&mut self, scope: &Scope) -> Result<Left> {
        let first = Snapshot { since_ns: self.began_ns, ..Snapshot::default() };
        let is_first = self.last.is_none();
        let (mut last, last_step) = match self.last.take() {
            Some(last) => last,
            None => match self.store.snapshot(scope.number) {
                Ok(stored) => (stored.unwrap_or(first), scope.number),
                Err(e) => {
                    let copies = Copies::choose(scope, &first);
                    let Selection { units, left, .. } = Selection::of(
                        scope,
                        &first,
                        &copies.names,
                        self.began_ns,
                        &self.store.traffic,
                    );
                    return if units.is_empty() { Ok(left) } else { Err(e) };
                }
            },
        };
        let mut next = Snapshot {
            start: self.start.clone(),
            since_ns: last.since_ns,
            has_succeeded: last.has_succeeded || scope.has_succeeded,
            rollbacks: last.rollbacks.clone(),
            succeeded_at: scope.has_succeeded.then_some(scope.number).or(last.succeeded_at),
            ..Snapshot::default()
        };
        let copies = Copies::choose(scope, &last);
        let Selection { units, mut left, older_models, .. } =
            Selection::of(scope, &last, &copies.names, self.began_ns, &self.store.traffic);
        next.files = self.store_units(scope, &units, &mut last, &mut left)?;
        if scope.has_ended && !scope.has_succeeded && scope.output.is_none() {
            next.files.extend(self.store_unproven(scope, &copies, &mut last)?);
        }
        self.note_losses(&scope.folder.path, &last.files, &next.files);
        self.lost.retain(|name, _| !last.unmarked.has(name));
        let ends_with_only_steps = scope.output.is_some()
            && scope.has_succeeded
            && left.iter().any(|(_, why)| *why == LeftOut::Step);
        let is_wiped = match &*scope.step {
            "" => next.files.is_empty() && !ends_with_only_steps,
            step => !scope.folder.path.join(step).exists(),
        };
        copies.record(scope, &last, &mut next);
        for (name, old) in last.files.iter().filter(|(name, _)| !last.unmarked.has(name)) {
            let is_held = |(top, why): &(String, LeftOut)| match why {
                LeftOut::Step | LeftOut::Private | LeftOut::Temporary => false,
                LeftOut::Limit(_) if !is_model(name) => name == top && old.entry != Entry::Dir,
                _ => top.is_empty() || is_below(name, top),
            };
            let is_missing = !next.files.contains_key(name) && !is_below(name, &scope.step);
            if is_missing && (is_wiped || self.start.is_none()) {
                next.start = None;
            }
            if is_missing
                && (next.start.is_none()
                    || (is_model(name) && scope.number == last_step && !scope.has_succeeded)
                    || scope.best.iter().any(|best| is_below(name, best))
                    || scope
                        .output
                        .as_ref()
                        .is_some_and(|it| it.after_training.withheld.contains(name))
                    || left.iter().any(is_held))
            {
                next.files.insert(name.clone(), old.clone());
            }
        }
        if !self.lost.is_empty() {
            next.start = None;
            next.files.extend(self.lost.clone());
        }
        if let Some(output) = &scope.output {
            next.after_training = output.after_training.names(&last, &next, |it| output.keeps(it));
        } else {
            next.groups = next_groups(scope, &last, &next, self.began_ns, self.last_step_ns);
        }
        // An unchanged snapshot serves later steps too, but not earlier ones.
        let is_new = next != last || scope.number < last_step;
        let is_empty = next.files.is_empty() && last.files.is_empty() && last.uploading.is_empty();
        // After a rollback, even an empty snapshot must replace the results of the abandoned steps.
        let has_gone_back = is_first
            && scope.output.is_some()
            && self.store.step_of_snapshot(u64::MAX)? > Some(scope.number);
        if is_new && !is_empty || has_gone_back {
            self.store.publish(scope.attempt, scope.number, &next)?;
            self.uncollected += 1;
            let added = older_models.iter().filter(|name| next.files.contains_key(*name));
            let added = Vec::from_iter(added.map(String::as_str));
            if !added.is_empty() {
                info(format_args!("also stored, as older models: {}", listed(added)));
            }
        }
        let is_due = scope.has_ended || scope.number != last_step;
        if self.uncollected > if is_due { 0 } else { UNCOLLECTED_MAX } {
            self.uncollected = 0;
            if let Err(e) = self.store.collect(scope.attempt, &mut self.references) {
                tracing::warn!("could not delete old versions of the folder's files: {}", e.why());
            }
        }
        self.last = Some((next, scope.number));
        self.last_step_ns = scope.step_modified_ns;
        Ok(left)
    }

    /// A file that may be half-written must not replace a checkpoint or a copy, so it gets another name.
    fn store_unproven(&self, scope: &Scope, copies: &Copies, last: &mut Snapshot) -> Result<Files> {
        let mut files = Files::new();
        for name in scope.folder.unproven(scope.step_modified_ns.max(self.began_ns)) {
            let other_name = format!("{name}.unverified");
            if copies.names.contains(&name) || scope.folder.is_named_like_step(&other_name) {
                continue;
            }
            let unit = (name.clone(), list(&scope.folder.path, &name)?);
            if let Some(file) =
                self.store_units(scope, &[unit], last, &mut Left::new())?.remove(&name)
            {
                info(format_args!("{name} may be incomplete, so it is copied as {other_name}"));
                files.insert(other_name, file);
            }
        }
        Ok(files)
    }

    fn note_losses(&mut self, folder: &Path, stored: &Files, present: &Files) {
        let earlier = std::mem::replace(&mut self.top_level, TopLevel::of(folder));
        if self.top_level.has_nothing_of(&earlier) {
            self.lost = stored.clone();
            self.lost.retain(|name, _| !self.top_level.has_successor_of(name));
        }
        for (name, new) in present {
            // `present` may have been listed before the wipe.
            if self.lost.contains_key(name)
                && Entry::at(&folder.join(name)).is_some()
                && let Some(old) = self.lost.remove(name)
                && let Some(other_name) = earlier_log(name, &new.entry, &old.entry)
            {
                self.lost.insert(other_name, old);
            }
        }
    }

    fn store_units(
        &self,
        scope: &Scope,
        units: &[(String, Listing)],
        last: &mut Snapshot,
        left: &mut Left,
    ) -> Result<Files> {
        let folder = &scope.folder.path;
        let mut files = Files::new();
        let mut changed = Vec::new();
        let open = OnceLock::new();
        let mut busy = HashSet::new();
        let is_open = |name: &str| {
            let all = open.get_or_init(|| Vec::from_iter(open_files(folder)));
            all.iter().any(|(_, file)| *file == folder.join(name))
        };
        // After the command's end, only a program such as `tee` still writes.
        let may_grow = |name: &str| is_log(name) || scope.has_succeeded && !is_model(name);
        let mut permissions = Permissions::of(folder);
        let mut inspector = Inspector::of(folder);
        let mut truncated = Vec::new();
        for (name, entry) in units.iter().flat_map(|(_, unit)| unit) {
            let access = permissions.access(name, entry);
            match last.files.get(name) {
                Some(old) if old.entry == *entry && old.access == access => {
                    files.insert(name.clone(), old.clone());
                }
                _ if !may_grow(name) && is_open(name) => _ = busy.insert(name),
                Some(old) if is_log(name) && entry.is_empty_file() && old.entry.bytes() > 0 => {
                    left.push((name.clone(), LeftOut::Truncated));
                }
                old if (old.is_some() || !scope.has_succeeded)
                    && inspector.is_truncated(name, entry, old.map(|it| &it.entry)) =>
                {
                    truncated.push((name, entry))
                }
                _ => changed.push((name, entry, access)),
            }
        }
        // The files that are new, changed or gone.
        let mut differing = Vec::from_iter(changed.iter().map(|it| (it.0, it.1)));
        differing.extend(last.files.iter().map(|(name, old)| (name, &old.entry)));
        differing.retain(|(name, entry)| **entry != Entry::Dir && !files.contains_key(*name));
        let differing = Vec::from_iter(differing.into_iter().map(|(name, _)| name.clone()));
        let mut held = self.held_by_truncated(scope, &truncated, &differing, &last.files);
        if !scope.has_succeeded {
            let listed = |name: &str| units.iter().find_map(|(_, unit)| unit.get(name).cloned());
            for name in inspector.unwritten_shards(&last.files, listed) {
                if changed.iter().any(|it| is_same_model(name, it.0)) {
                    hold(&mut held, name, &differing, |other| is_same_model(name, other));
                }
            }
        }
        // An attached trainer's files are restored while it runs, so their directories are new too.
        if !scope.has_succeeded && scope.output.is_none() {
            hold_new_directories(&mut held, scope, &differing, &last.files);
        }
        changed.retain(|(name, ..)| !held.contains_key(*name));
        self.announce(scope, &changed, last)?;
        for ((name, entry, access), chunks) in
            changed.iter().zip(self.upload(folder, &changed, &last.files)?)
        {
            let now = Entry::at(&folder.join(name));
            let has_grown = now.as_ref().is_some_and(|now| now.bytes() > entry.bytes());
            match chunks {
                Some(chunks) if now.as_ref() == Some(entry) || has_grown && may_grow(name) => {
                    let stored = StoredFile { entry: (*entry).clone(), chunks, access: *access };
                    files.insert((*name).clone(), stored);
                }
                None if now.as_ref() == Some(entry)
                    && entry.modified_ns() < Some(self.began_ns) =>
                {
                    left.push(((*name).clone(), LeftOut::Unreadable));
                }
                _ => _ = busy.insert(name),
            }
        }
        for name in &busy {
            let is_tied = |other: &str| other != *name && is_same_model(name, other);
            hold(&mut held, name, &differing, is_tied);
        }
        if !scope.has_ended {
            hold_during_save(&mut held, scope, &differing, &files, &last.files);
        }
        for (name, cause) in held {
            files.remove(&name);
            files.extend(last.files.get(&name).map(|old| (name.clone(), old.clone())));
            let why = if name == cause { LeftOut::Truncated } else { LeftOut::Unfinished(cause) };
            if scope.has_succeeded && scope.has_written(&name) {
                left.push((name, LeftOut::Failed(why.to_string())));
            } else if Entry::at(&folder.join(&name)).is_some() {
                left.push((name, why));
            }
        }
        for (top, unit) in units {
            let mut names = Vec::from_iter(unit.keys().filter(|name| busy.contains(name)));
            // The shards of a model must be of one version.
            if names.iter().any(|name| is_model(name)) {
                unit.keys().for_each(|name| _ = files.remove(name));
                names = vec![top];
            }
            let why = LeftOut::Failed("still being written, or unreadable".into());
            left.extend(names.into_iter().map(|name| (name.clone(), why.clone())));
        }
        Ok(files)
    }

    /// The truncated files, and those of `differing` that may be from the same save.
    fn held_by_truncated(
        &self,
        scope: &Scope,
        truncated: &[(&String, &Entry)],
        differing: &[String],
        stored: &Files,
    ) -> Held {
        let mut held = Held::new();
        for &(name, entry) in truncated {
            held.insert(name.clone(), name.clone());
            let was_model = stored.get(name).is_some_and(|it| may_be_model(name, it.entry.bytes()));
            let replaces_model = was_model && scope.has_written(name);
            // What an earlier crash has left must not keep later models from the run.
            let is_recent = replaces_model || entry.modified_ns() >= Some(self.began_ns);
            if is_recent || shard_set(name).is_some() {
                hold(&mut held, name, differing, |other| is_same_model(name, other));
            }
            if replaces_model {
                hold(&mut held, name, differing, |other| {
                    let is_side_file = parent(other) == parent(name) && !is_model(other);
                    is_same_tree(name, other, &scope.step)
                        && (stored.contains_key(other) || is_side_file)
                });
            }
        }
        held
    }

    /// Lets steps pass a large upload. First records its models, so that a start can report their loss.
    fn announce(
        &self,
        scope: &Scope,
        files: &[(&String, &Entry, Access)],
        last: &mut Snapshot,
    ) -> Result<()> {
        let mut bytes = 0;
        for (name, entry, _) in files {
            let stored_log = last.files.get(*name).filter(|_| is_log(name));
            bytes += entry.bytes().saturating_sub(stored_log.map_or(0, |it| it.entry.bytes()));
        }
        if scope.has_ended || bytes <= QUICK_BYTES_MAX && files.len() <= QUICK_FILES_MAX {
            return Ok(());
        }
        let models = files.iter().filter(|(name, entry, _)| may_be_model(name, entry.bytes()));
        let models = Vec::from_iter(models.map(|it| it.0.clone()));
        if !models.is_empty() && models != last.uploading {
            last.uploading = models;
            self.store.publish(scope.attempt, scope.number, last)?;
        }
        self.store.traffic.set_bulk(true);
        Ok(())
    }

    /// The chunks of each file, or `None` if it could not be read.
    fn upload(
        &self,
        folder: &Path,
        files: &[(&String, &Entry, Access)],
        old: &Files,
    ) -> Result<Vec<Option<Vec<String>>>> {
        let offsets = |entry: &Entry| (0..entry.bytes()).step_by(CHUNK_BYTES as usize);
        let parts = files.iter().flat_map(|file| offsets(file.1).map(move |at| (file, at)));
        let parts = Vec::from_iter(parts.map(|(file, at)| (file, at, OnceLock::new())));
        if !parts.is_empty() {
            SystemClock.pause(Duration::from_millis(CLOCK_TICK_MS)); // Whatever the server's clock shows.
            wait_for_next_tick(files.iter().map(|file| file.1));
        }
        // After a failed restore, stored chunks may be damaged. The tier then compares them.
        let trusted = old.values().filter(|_| self.start.is_some());
        // A chunk is sent again for a file with other readers, so that the tier can restrict it.
        let sent = trusted.flat_map(|it| it.chunks.iter().map(|hash| (hash.clone(), it.access)));
        let sent = Mutex::new(sent.collect::<HashSet<_>>());
        in_threads(self.store.parallel_requests(), parts.len(), |number, buffer| {
            let ((name, entry, access), at, result) = &parts[number];
            *buffer = vec![0; (entry.bytes() - at).min(CHUNK_BYTES) as usize];
            if read_at(&folder.join(name), *at, buffer).is_err() {
                return Ok(());
            }
            let hash = result.get_or_init(|| hash(buffer));
            let is_sent = sent.lock().is_ok_and(|mut sent| !sent.insert((hash.clone(), *access)));
            if is_sent { Ok(()) } else { self.store.put_chunk(hash, buffer, *access) }
        })?;
        let mut hashes = parts.into_iter().map(|(.., hash)| hash.into_inner());
        let mut next = |count| Vec::from_iter(hashes.by_ref().take(count)).into_iter().collect();
        Ok(files.iter().map(|(_, entry, _)| next(offsets(entry).count())).collect())
    }
}
