//! Chooses the entries of the folder that a snapshot has.
//!
//! # Invariants
//!
//! - The limits apply to a directory as a unit, so that no start finds a part of a data set.
//! - They do not apply to the command's models, nor to anything that it wrote once it has succeeded.

use std::{collections::BTreeSet, fmt, fs, io, path::PathBuf, sync::Arc};

use tierkeep::util::glob;

use super::store::Snapshot;
use crate::{
    folder::{
        layout::{self, Folder},
        listing::{Entry, Listing, OWN, base_name, created_ns, is_below, modified_ns, parent},
    },
    text,
};

/// The limit for all other files together, unless two steps are larger.
const BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: usize = 10_000;

const MODELS: &str = "*.safetensors *.pt *.pth *.pth.tar *.ckpt *model*.bin *.distcp *.gguf *.onnx \
                      *.msgpack *.keras *.nemo";
const LOGS: &str = "log *.log *.out *.err *.txt *.csv *.tsv *.jsonl *.wandb *tfevents*";
const PRIVATE: &str = ".* *.env *.pem *.key id_rsa* id_ed25519* *credentials* secrets secrets.*";
const HIDDEN_RESULTS: &str = ".metadata .snapshot_metadata .zarray .zattrs .zgroup .hydra .done";
const TEMPORARY: &str = "tmp tmp[-_.]* *[-_.]tmp *.orbax-checkpoint-tmp* *.lock *.pid __pycache__";

fn matches(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| glob::matches(pattern, base_name(name)))
}

pub(in crate::folder) fn is_model(name: &str) -> bool {
    matches(MODELS, name)
}

/// Whether any beginning of this file is useful.
pub(super) fn is_log(name: &str) -> bool {
    matches(LOGS, name)
}

/// The state of the job for which a snapshot is taken.
#[derive(Clone)]
pub(in crate::folder) struct Scope {
    pub(in crate::folder) folder: Arc<Folder>,
    /// Directories of tierkeep, which may be inside the folder.
    pub(in crate::folder) tiers: [PathBuf; 2],
    pub(in crate::folder) attempt: u32,
    /// The number and the name of the newest step. 0 and empty if there is none.
    pub(in crate::folder) number: u64,
    pub(in crate::folder) step: String,
    pub(in crate::folder) step_bytes: u64,
    pub(in crate::folder) step_modified_ns: i64,
    /// The older steps that it refers to.
    pub(in crate::folder) best: BTreeSet<String>,
    pub(in crate::folder) has_ended: bool,
    pub(in crate::folder) has_succeeded: bool,
}

/// Why an entry is not in a snapshot.
#[derive(Clone, PartialEq)]
pub(super) enum LeftOut {
    Step,
    Private,
    Temporary,
    Truncated,
    Unreadable,
    NoTier,
    Limit(u64),
    /// A result of the command could not be saved.
    Failed(String),
}

impl LeftOut {
    pub(super) fn is_lasting(&self) -> bool {
        matches!(self, Self::Private | Self::Unreadable | Self::NoTier | Self::Limit(_))
    }
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Step => "other steps; `tierkeep ls` shows those that the run keeps",
            Self::Private => "hidden, or named like a secret",
            Self::Temporary => "temporary",
            Self::Truncated => "truncated",
            Self::Unreadable => "unreadable",
            Self::NoTier => "the agent stores only steps: keep the folder, and upgrade the agent",
            Self::Failed(why) => why,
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
    /// When tierkeep first started a command in this folder. Older files are its input.
    since_ns: i64,
    has_succeeded: bool,
    /// Each is a file or a directory tree, beside the step or beside one of its parents.
    pub(super) units: Vec<(String, Listing)>,
    pub(super) left: Vec<(String, LeftOut)>,
}

impl<'a> Selection<'a> {
    pub(super) fn of(scope: &'a Scope, last: &'a Snapshot, began_ns: i64) -> Self {
        let since_ns = created_ns(&scope.folder.path.join(OWN)).unwrap_or(i64::MAX).min(began_ns);
        let has_succeeded = scope.has_succeeded || last.has_succeeded;
        let mut all =
            Self { scope, last, since_ns, has_succeeded, units: Vec::new(), left: Vec::new() };
        let (mut names, mut found) = (all.children(""), Vec::new());
        let limit = BYTES_MAX.max(scope.step_bytes.saturating_mul(2));
        // A link such as `best` refers to a step too.
        let target = |name: &String| scope.folder.path.join(name).read_link().ok();
        let targets = names.iter().filter(|it| !scope.folder.is_pointer(it)).filter_map(target);
        let mut best = scope.best.clone();
        best.extend(targets.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())));
        while let Some(name) = names.pop() {
            if !is_below(&scope.step, &name) {
                found.push((all.walk(&name, best.contains(&name)), name));
            } else if name != scope.step {
                names.extend(all.children(&name));
            }
        }
        found.sort_by(|(a, first), (b, second)| (a.1, first).cmp(&(b.1, second)));
        let (mut bytes, mut files) = (0, 0);
        for ((listing, size), name) in found {
            if bytes + size.0 <= limit && files + size.1 <= FILES_MAX {
                (bytes, files) = (bytes + size.0, files + size.1);
                all.units.push((name, listing));
                continue;
            }
            // These are results, whatever else their directory has.
            let mut results = listing;
            results.retain(|name, entry| all.is_unlimited(name, entry) && *entry != Entry::Dir);
            all.units.push((name.clone(), results));
            all.left.push((name, LeftOut::Limit(limit)));
        }
        all.units.retain(|(_, unit)| !unit.is_empty());
        all
    }

    fn is_unlimited(&self, name: &str, entry: &Entry) -> bool {
        let is_new = entry.modified_ns().is_none_or(|time| time >= self.since_ns);
        (is_new || self.last.files.contains_key(name)) && (self.has_succeeded || is_model(name))
    }

    /// The entries at and below `top`, and the bytes and files of them that count towards the limits.
    fn walk(&mut self, top: &str, is_best: bool) -> (Listing, (u64, usize)) {
        let (mut listing, mut names) = (Listing::new(), vec![top.to_owned()]);
        let (mut bytes, mut files, folder) = (0, 0, &self.scope.folder);
        while let Some(name) = names.pop()
            && (files <= FILES_MAX || self.has_succeeded)
        {
            let path = folder.path.join(&name);
            if name.starts_with(OWN) || self.scope.tiers.contains(&path) || folder.is_pointer(&name)
            {
                continue;
            }
            let found = path.symlink_metadata();
            let found = found.and_then(|it| Ok((Entry::of(&path, &it)?, modified_ns(&it))));
            let Some((Some(entry), time)) = self.checked(&name, found) else { continue };
            let why = self.exclusion(&name, &entry, time);
            if let Some(why) = why.filter(|why| !(is_best && *why == LeftOut::Step)) {
                self.left.push((name, why));
                continue;
            }
            if entry == Entry::Dir {
                names.extend(self.children(&name));
            }
            if !(self.is_unlimited(&name, &entry) || is_best && folder.is_named_like_step(top)) {
                (bytes, files) = (bytes + entry.bytes(), files + 1);
            }
            listing.insert(name, entry);
        }
        (listing, (bytes, files))
    }

    /// Whether `name` is one of the run's steps, or may become one.
    fn is_step(&self, name: &str, entry: &Entry, modified_ns: i64) -> bool {
        let Scope { folder, step, number, step_modified_ns, .. } = self.scope;
        if !folder.is_named_like_step(name) || layout::is_best(name) {
            return false;
        }
        let Some(found) = folder.candidate(name) else {
            return *entry == Entry::Dir && !step.is_empty();
        };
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

    fn exclusion(&self, name: &str, entry: &Entry, modified_ns: i64) -> Option<LeftOut> {
        if self.is_step(name, entry, modified_ns) {
            Some(LeftOut::Step)
        } else if matches(TEMPORARY, name) && !self.scope.has_succeeded {
            Some(LeftOut::Temporary)
        } else {
            (matches(PRIVATE, name) && !matches(HIDDEN_RESULTS, name)).then_some(LeftOut::Private)
        }
    }

    fn children(&mut self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.scope.folder.path.join(dir));
        let entries = entries.and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut names = Vec::new();
        for entry in self.checked(dir, entries).unwrap_or_default() {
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
