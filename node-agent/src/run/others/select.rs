//! Chooses the entries of the folder that a snapshot has.
//!
//! # Invariants
//!
//! - A file that no start of the command has written is stored only as a part of a model or of a step, or
//!   if `--include` names it. The folder may be a project with keys and data.
//! - The limits apply to a directory as a unit, so that no start finds a part of a data set.
//! - They do not apply to the command's models, to included files, nor to anything that the command wrote
//!   once it has succeeded.
//! - The limit on files does not apply to a large file that the command wrote, whatever its name.

use std::{
    collections::{BTreeSet, HashSet},
    fmt, fs, io,
    path::PathBuf,
    sync::Arc,
};

use tierkeep::util::glob;

use super::{
    output::Output,
    periods::Periods,
    store::{Snapshot, StoredFile},
    traffic::Traffic,
};
use crate::{
    run::{
        handshake::is_handshake_file,
        layout::{self, Folder},
        listing::{Entry, Listing, OWN, base_name, created_ns, is_below, modified_ns, parent},
    },
    text,
};

/// The limit for all other files together, unless two steps are larger.
const BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: usize = 10_000;
/// Files of this size may be models of an unknown format. Only the limit on bytes applies to them.
const LARGE_FILE_BYTES: u64 = 1 << 20;

const MODELS: &str = "*.safetensors *.pt *.pth *.pth.tar *.ckpt *model*.bin *.distcp *.gguf *.onnx \
                      *.msgpack *.keras *.nemo";
/// These weights cannot be loaded without the `METADATA` in their directory.
pub(super) const WITH_METADATA: &str = "*.safetensors *model*.bin *.distcp";
pub(super) const METADATA: &str = "config.json adapter_config.json generation_config.json \
    *processor_config.json *.index.json tokenizer.json tokenizer.model tokenizer_config.json vocab.json \
    vocab.txt merges.txt spiece.model special_tokens_map.json added_tokens.json chat_template.* .metadata";
const LOGS: &str = "log *.log *.out *.err *.txt *.csv *.tsv *.jsonl *.wandb *tfevents*";
const PRIVATE: &str = ".* *.env *.pem *.key id_rsa* id_ed25519* *credentials* secrets secrets.*";
const HIDDEN_RESULTS: &str = ".metadata .snapshot_metadata .zarray .zattrs .zgroup .hydra .done";
const TEMPORARY: &str = "tmp tmp[-_.]* *[-_.]tmp *.orbax-checkpoint-tmp* *.lock *.pid";
/// The command writes this, but it has the constants of the project's source files.
const BYTECODE: &str = "__pycache__";

pub(super) fn matches(patterns: &str, name: &str) -> bool {
    let name = base_name(name);
    // A walk tests every file, and the last character rules out most patterns.
    let may_match = |pattern: &&str| {
        pattern.ends_with(['*', '?', ']']) || pattern.as_bytes().last() == name.as_bytes().last()
    };
    patterns.split(' ').filter(may_match).any(|pattern| glob::matches(pattern, name))
}

fn may_have_model(entry: &fs::DirEntry) -> bool {
    let name = entry.file_name();
    let name = name.to_string_lossy();
    is_model(&name)
        || matches(METADATA, &name)
        || !entry.file_type().is_ok_and(|it| it.is_file())
        || entry.metadata().is_ok_and(|it| may_be_model(&name, it.len()))
}

pub(super) fn may_be_model(name: &str, bytes: u64) -> bool {
    is_model(name) || bytes >= LARGE_FILE_BYTES && !is_log(name)
}

pub(in crate::run) fn is_model(name: &str) -> bool {
    matches(MODELS, name)
}

fn is_private(name: &str) -> bool {
    matches(PRIVATE, name) && !matches(HIDDEN_RESULTS, name)
}

pub(super) fn is_excluded_by_name(name: &str) -> bool {
    is_private(name) || matches(BYTECODE, name) || matches(TEMPORARY, name)
}

/// Whether any beginning of this file is useful.
pub(super) fn is_log(name: &str) -> bool {
    matches(LOGS, name)
}

/// The state of the job for which a snapshot is taken.
#[derive(Clone)]
pub(in crate::run) struct Scope {
    pub(in crate::run) folder: Arc<Folder>,
    /// Directories of tierkeep, which may be inside the folder.
    pub(in crate::run) tiers: [PathBuf; 2],
    pub(in crate::run) periods: Periods,
    /// Only for an attached trainer.
    pub(in crate::run) output: Option<Output>,
    pub(in crate::run) attempt: u32,
    /// The number and the name of the newest step. 0 and empty if there is none.
    pub(in crate::run) number: u64,
    pub(in crate::run) step: String,
    pub(in crate::run) step_bytes: u64,
    pub(in crate::run) step_modified_ns: i64,
    /// The older steps that it refers to.
    pub(in crate::run) best: BTreeSet<String>,
    pub(in crate::run) has_ended: bool,
    /// Unlike `has_succeeded`, this is also true after a stop.
    pub(in crate::run) has_exited_with_0: bool,
    pub(in crate::run) has_succeeded: bool,
}

impl Scope {
    /// The step that `name` is, or is inside of.
    fn step_around<'n>(&self, mut name: &'n str) -> Option<&'n str> {
        while !name.is_empty() {
            if self.folder.is_named_like_step(name) {
                return Some(name);
            }
            name = parent(name);
        }
        None
    }

    pub(super) fn has_written(&self, name: &str) -> bool {
        let found = self.folder.path.join(name).symlink_metadata();
        found.is_ok_and(|it| self.periods.has_written(&it))
    }
}

/// Why an entry is not in a snapshot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LeftOut {
    Step,
    Input,
    Foreign,
    Private,
    Temporary,
    Truncated,
    /// It belongs to a version of which this other file is unfinished.
    Unfinished(String),
    Unreadable,
    Limit(u64),
    /// A result of the command could not be saved.
    Failed(String),
}

impl LeftOut {
    pub(super) fn is_lasting(&self) -> bool {
        matches!(self, Self::Input | Self::Private | Self::Unreadable | Self::Limit(_))
    }
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Step => "other steps; `tierkeep ls` shows those that the run keeps",
            Self::Input => "not written by the command",
            Self::Foreign => "outside the trainer's own folders",
            Self::Private => "hidden, or named like a secret",
            Self::Temporary => "temporary",
            Self::Truncated => "truncated",
            Self::Unreadable => "unreadable",
            Self::Failed(why) => why,
            Self::Unfinished(file) => {
                return write!(f, "saved together with {file}, which is unfinished");
            }
            Self::Limit(bytes) => {
                return write!(f, "over the limit of {} or {FILES_MAX} files", text::bytes(*bytes));
            }
        })
    }
}

/// The result of a walk through the folder.
pub(super) struct Selection<'a> {
    scope: &'a Scope,
    last: &'a Snapshot,
    traffic: &'a Traffic,
    /// The unmarked steps to copy.
    copies: &'a BTreeSet<String>,
    stored_versions: HashSet<(u64, i64)>,
    /// When tierkeep first started a command in this folder.
    since_ns: i64,
    has_succeeded: bool,
    /// Each is a file or a directory tree, beside the step or beside one of its parents.
    pub(super) units: Vec<(String, Listing)>,
    /// The files that count only because they look like models. The limits may still leave them out.
    pub(super) older_models: Vec<String>,
    pub(super) left: Vec<(String, LeftOut)>,
}

/// A file or a directory tree, before the limits are applied.
#[derive(Default)]
struct Unit {
    top: String,
    entries: Listing,
    /// The names of those that are stored even if the unit is over a limit.
    results: HashSet<String>,
    /// The command's other large files. They are stored even if the unit has too many files.
    large: Listing,
    /// The size of all but the results.
    bytes: u64,
    files: usize,
    /// It has too many files, so the rest of the walk looks only for results.
    is_crowded: bool,
}

impl Unit {
    fn add_limited(&mut self, name: String, entry: Entry) {
        self.bytes += entry.bytes();
        self.files += 1;
        self.entries.insert(name, entry);
    }
}

/// The size and the modification time of a file.
fn version(entry: &Entry) -> Option<(u64, i64)> {
    Some((entry.bytes(), entry.modified_ns()?))
}

impl<'a> Selection<'a> {
    pub(super) fn of(
        scope: &'a Scope,
        last: &'a Snapshot,
        copies: &'a BTreeSet<String>,
        began_ns: i64,
        traffic: &'a Traffic,
    ) -> Self {
        let mut all = Self {
            scope,
            last,
            traffic,
            copies,
            stored_versions: last.files.values().filter_map(|it| version(&it.entry)).collect(),
            since_ns: created_ns(&scope.folder.path.join(OWN)).unwrap_or(i64::MAX).min(began_ns),
            has_succeeded: scope.has_succeeded || last.has_succeeded,
            units: Vec::new(),
            older_models: Vec::new(),
            left: Vec::new(),
        };
        let mut names = all.children("");
        // A link such as `best` refers to a step too.
        let target = |name: &String| scope.folder.path.join(name).read_link().ok();
        let targets = names.iter().filter(|it| !scope.folder.is_pointer(it)).filter_map(target);
        let mut best = scope.best.clone();
        best.extend(targets.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())));
        let mut found = Vec::new();
        while let Some(name) = names.pop() {
            if !is_below(&scope.step, &name) {
                found.push(all.walk(&name, best.contains(&name)));
            } else if name != scope.step {
                names.extend(all.children(&name));
            }
        }
        all.add_within_limits(found);
        all
    }

    fn add_within_limits(&mut self, mut found: Vec<Unit>) {
        found.sort_by(|a, b| (a.bytes, a.files, &a.top).cmp(&(b.bytes, b.files, &b.top)));
        let limit = BYTES_MAX.max(self.scope.step_bytes.saturating_mul(2));
        let mut bytes = 0;
        let mut files = 0;
        for mut unit in found {
            let has_large_files = unit.bytes >= unit.files as u64 * LARGE_FILE_BYTES;
            let counted = if has_large_files { 0 } else { unit.files };
            if !unit.is_crowded && bytes + unit.bytes <= limit && files + counted <= FILES_MAX {
                bytes += unit.bytes;
                files += counted;
            } else {
                unit.entries
                    .retain(|name, entry| unit.results.contains(name) && *entry != Entry::Dir);
                let large_bytes: u64 = unit.large.values().map(Entry::bytes).sum();
                if bytes + large_bytes <= limit {
                    bytes += large_bytes;
                    unit.entries.extend(unit.large);
                }
                self.left.push((unit.top.clone(), LeftOut::Limit(limit)));
            }
            if !unit.entries.is_empty() {
                self.units.push((unit.top, unit.entries));
            }
        }
    }

    /// Whether the run has this version of the entry, also if the command has renamed it since.
    fn is_stored(&self, name: &str, entry: &Entry) -> bool {
        let renamed = version(entry).filter(|(_, time)| *time >= self.last.since_ns);
        // A copy of the folder gives a model another time, and must not bring it under the limits.
        let is_same =
            |stored: &StoredFile| is_model(name) || version(&stored.entry) == version(entry);
        self.last.files.get(name).is_some_and(is_same)
            || renamed.is_some_and(|it| self.stored_versions.contains(&it))
    }

    /// The entries at and below `top`.
    fn walk(&mut self, top: &str, is_best: bool) -> Unit {
        let Scope { folder, tiers, periods, .. } = self.scope;
        let mut unit = Unit { top: top.into(), ..Unit::default() };
        let mut inputs = Listing::new();
        let mut names = vec![top.to_owned()];
        while let Some(name) = names.pop() {
            unit.is_crowded |= unit.files + inputs.len() > FILES_MAX && !self.has_succeeded;
            if unit.is_crowded {
                self.traffic.set_bulk(true); // A data set may have millions of files.
            }
            let path = folder.path.join(&name);
            let is_mark = base_name(&name).starts_with(".tierkeep-");
            let is_own = is_mark
                || name.starts_with(OWN)
                || folder.has_handshake && is_handshake_file(&name);
            let goes_with_step = self.copies.is_empty() && folder.is_pointer(&name);
            if is_own || tiers.contains(&path) || goes_with_step {
                continue;
            }
            let found = path.symlink_metadata().and_then(|it| Ok((Entry::of(&path, &it)?, it)));
            let Some((Some(entry), metadata)) = self.checked(&name, found) else { continue };
            let why = self.exclusion(&name, &entry, modified_ns(&metadata));
            if let Some(why) = why.filter(|why| !(is_best && *why == LeftOut::Step)) {
                self.left.push((name, why));
                continue;
            }
            if entry == Entry::Dir {
                let wants_all = self.has_succeeded
                    || self.scope.step_around(&name).is_some()
                    || name.split('/').any(is_model);
                let mut seen = if unit.is_crowded { FILES_MAX } else { 0 };
                let traffic = self.traffic;
                names.extend(self.children_if(&name, |child| {
                    seen += 1;
                    if seen == FILES_MAX + 1 && !wants_all {
                        traffic.set_bulk(true);
                    }
                    let is_wanted = wants_all
                        || seen <= FILES_MAX
                        || may_have_model(child)
                        || folder.includes(&format!("{name}/{}", child.file_name().display()));
                    unit.is_crowded |= !is_wanted;
                    is_wanted
                }));
            }
            let is_output = periods.has_written(&metadata) || self.is_stored(&name, &entry);
            // A start restores its step before the command runs, and that step may stay the best.
            let step = self.scope.step_around(&name);
            let is_best_step =
                step.is_some_and(|step| is_best && step == top || self.scope.best.contains(step));
            let is_copy = step.is_some_and(|step| self.copies.contains(step));
            let is_kept = self.scope.output.as_ref().is_some_and(|output| output.keeps(&name));
            if is_best_step
                || is_copy
                || is_kept
                || folder.includes(&name)
                || is_output && (self.has_succeeded || self.is_part_of_model(&name))
            {
                unit.results.insert(name.clone());
                unit.entries.insert(name, entry);
            } else if is_output && may_be_model(&name, entry.bytes()) {
                unit.large.insert(name.clone(), entry.clone());
                unit.add_limited(name, entry);
            } else if unit.is_crowded {
                continue;
            } else if is_output || step.is_some() {
                unit.add_limited(name, entry);
            } else if self.scope.output.is_none() && self.is_part_of_model(&name) {
                self.older_models.push(name.clone());
                unit.add_limited(name, entry);
            } else {
                inputs.insert(name, entry);
            }
        }
        if !unit.is_crowded {
            self.leave_out(inputs, &mut unit);
        }
        unit
    }

    /// Whether `name` has weights, or is needed to load the weights beside it.
    fn is_part_of_model(&self, name: &str) -> bool {
        let has_weights = |dir: &str| {
            let entries = fs::read_dir(self.scope.folder.path.join(dir)).into_iter().flatten();
            entries.flatten().any(|it| matches(WITH_METADATA, &it.file_name().to_string_lossy()))
        };
        name.split('/').any(is_model) || matches(METADATA, name) && has_weights(parent(name))
    }

    /// Lists the topmost inputs. The directories of stored entries are stored, and so are inputs that
    /// are only links and empty directories.
    fn leave_out(&mut self, mut inputs: Listing, unit: &mut Unit) {
        let has_content = inputs.values().any(|entry| matches!(entry, Entry::File { .. }));
        let needed = Vec::from_iter(unit.entries.keys().map(|name| parent(name).to_owned()));
        for mut dir in needed.iter().map(String::as_str) {
            while let Some((name, entry)) = inputs.remove_entry(dir) {
                unit.add_limited(name, entry);
                dir = parent(dir);
            }
        }
        for (name, entry) in &inputs {
            if !has_content {
                unit.add_limited(name.clone(), entry.clone());
            } else if !inputs.contains_key(parent(name)) {
                self.left.push((name.clone(), LeftOut::Input));
            }
        }
    }

    /// Whether `name` is one of the run's steps, or may become one.
    fn is_step(&self, name: &str, entry: &Entry, modified_ns: i64) -> bool {
        let Scope { folder, step, number, step_modified_ns, .. } = self.scope;
        if !folder.is_named_like_step(name) || layout::is_best(name) || self.copies.contains(name) {
            return false;
        }
        let Some(found) = folder.candidate(name) else {
            return *entry == Entry::Dir && !step.is_empty();
        };
        if self.last.unmarked.names.contains(name) {
            return true;
        }
        if parent(name) == parent(step) {
            // Lightning scripts write their final model with the number of the last step.
            return !(self.has_succeeded
                && name.ends_with(".ckpt")
                && found.number == Some(*number));
        }
        // Other directories have the results of earlier starts, or of other experiments.
        modified_ns > self.since_ns.max(*step_modified_ns)
            && found.number.is_none_or(|found| found >= *number)
    }

    /// Whether `name` is a model that was written after training, or is in a directory with one. Only the
    /// top of the folder counts, because other jobs have their directories further down.
    fn is_of_final_model(&self, output: &Output, name: &str) -> bool {
        let top = name.split('/').next().unwrap_or(name);
        let path = &self.scope.folder.path;
        let has_model = || {
            let mut entries = fs::read_dir(path.join(top)).into_iter().flatten().flatten();
            entries.any(|it| matches(WITH_METADATA, &it.file_name().to_string_lossy()))
        };
        (output.after_training.has_written(path, top) || self.last.files.contains_key(top))
            && (is_model(top) || has_model())
    }

    fn exclusion(&self, name: &str, entry: &Entry, modified_ns: i64) -> Option<LeftOut> {
        let output = self.scope.output.as_ref();
        if output.is_some_and(|it| it.is_foreign(name) && !self.is_of_final_model(it, name)) {
            Some(LeftOut::Foreign)
        } else if output.is_some_and(|output| output.is_checkpoint(name))
            || self.is_step(name, entry, modified_ns)
        {
            Some(LeftOut::Step)
        } else if matches(BYTECODE, name) || matches(TEMPORARY, name) && !self.scope.has_succeeded {
            Some(LeftOut::Temporary)
        } else {
            is_private(name).then_some(LeftOut::Private)
        }
    }

    fn children(&mut self, dir: &str) -> Vec<String> {
        self.children_if(dir, |_| true)
    }

    fn children_if(
        &mut self,
        dir: &str,
        is_wanted: impl FnMut(&fs::DirEntry) -> bool,
    ) -> Vec<String> {
        let entries = fs::read_dir(self.scope.folder.path.join(dir));
        let entries = entries.and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut names = Vec::new();
        for entry in self.checked(dir, entries).into_iter().flatten().filter(is_wanted) {
            match PathBuf::from(dir).join(entry.file_name()).into_os_string().into_string() {
                Ok(name) => names.push(name),
                Err(name) => self.left.push((format!("{name:?}"), LeftOut::Unreadable)),
            }
        }
        names
    }

    fn checked<T>(&mut self, name: &str, found: io::Result<T>) -> Option<T> {
        let why = match found {
            Ok(found) => return Some(found),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return None,
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => LeftOut::Unreadable,
            Err(e) => LeftOut::Failed(e.to_string()),
        };
        self.left.push((name.into(), why));
        None
    }
}
