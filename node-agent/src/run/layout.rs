//! How trainers name their steps, and how they mark a step as finished.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fs,
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use serde::{Deserialize, Serialize};
use tierkeep::util::{glob, parse};

use super::{
    finished::RankFiles,
    formats::{dcp_files, is_complete, pickled_number},
    listing::{Listing, OWN, base_name, digest, is_contained, is_users, modified_ns, parent},
    messages::{At, Result, info},
};
use crate::{
    cli::Run,
    exit::{Failure, USAGE},
};

const STEP: &str = "{step}";
const WILDCARDS: [char; 3] = ['*', '?', '['];
pub(super) const ORBAX: &str = "_CHECKPOINT_METADATA";
const ACCELERATE: &str = "random_states_0.pkl";
const TRACKER: &str = "latest_checkpointed_iteration.txt";
/// The Trainer deletes this file last, when it saves after SIGTERM.
pub(super) const INCOMPLETE: &str = "checkpoint-is-incomplete.txt";
/// Lightning, timm and ms-swift create a directory for each start. These count only if the folder itself has
/// no step.
const NESTED: [&str; 8] = [
    "checkpoints/*.ckpt",
    "*/checkpoints/*.ckpt",
    "*logs/*/checkpoints/*.ckpt",
    "*logs/*/version_*/checkpoints/*.ckpt",
    "*/last.pth.tar",
    "train/*/last.pth.tar",
    "output/train/*/last.pth.tar",
    "v*-*/checkpoint-*",
];

#[derive(Clone, Debug, PartialEq)]
enum Marker {
    /// All these files exist: inside the step or, with `{step}` in the name, beside it.
    Files(Vec<String>),
    /// This file beside the steps names the step.
    Latest(String),
    /// The step is a single file, or a folder that was renamed into place.
    Itself,
}

#[derive(Clone, Debug)]
struct Layout {
    patterns: Vec<String>,
    /// Any one of them marks a step.
    markers: Vec<Marker>,
}

fn known_layouts() -> Vec<Layout> {
    let file = |name: &str| Marker::Files(vec![name.into()]);
    let latest = |name: &str| Marker::Latest(name.into());
    let layout = |patterns: &str, markers: &[Marker]| Layout {
        patterns: patterns.split(' ').map(Into::into).collect(),
        markers: markers.into(),
    };
    let mut layouts = vec![
        layout(
            "checkpoint-{step}",
            &[file("trainer_state.json"), file(".metadata"), file(ACCELERATE)],
        ),
        layout("global_step{step}", &[latest("latest")]), // DeepSpeed
        layout("iter_{step}", &[latest(TRACKER)]),        // Megatron
        layout("global_step_{step}", &[latest(TRACKER)]), // verl
        // Lightning writes a file, or a folder with FSDP and DeepSpeed. `loss_step=2.5` is a metric.
        layout(
            "step={step}*.ckpt *[!_]step={step}*.ckpt *global_step={step}*.ckpt *_step=*.ckpt \
             epoch=*.ckpt last.ckpt last-v*.ckpt",
            &[file("meta.pt"), file("latest"), Marker::Itself],
        ),
        layout("last.pth.tar", &[Marker::Itself]), // timm, which numbers only its best epochs
        layout("checkpoint.pth.tar", &[Marker::Itself]),
    ];
    // DCP, Orbax, Accelerate and DeepSpeed's tags leave the name to the script.
    let markers = [file(".metadata"), file(ORBAX), latest("latest"), file(ACCELERATE)];
    let of_torchtitan = [file("metadata.pkl"), file("model.safetensors.index.json")];
    layouts.push(layout("step[-_]{step}", &[&markers[..], &of_torchtitan].concat()));
    layouts.extend(["checkpoint_{step}", "ckpt[-_]{step}", STEP].map(|it| layout(it, &markers)));
    for stem in ["ckpt[-_]{step}", "checkpoint[-_]{step}", "step[-_]{step}", "ckpt", "checkpoint"] {
        layouts.push(layout(&format!("{stem}.pt {stem}.pth"), &[Marker::Itself]));
    }
    layouts
}

/// If `name` matches: the digits at `{step}`, which are empty if the pattern has none.
fn digits<'a>(pattern: &str, name: &'a str) -> Option<&'a str> {
    let Some((before, after)) = pattern.split_once(STEP) else {
        return glob::matches(pattern, name).then_some("");
    };
    let mut at = 0;
    name.split_inclusive(|c: char| !c.is_ascii_digit()).find_map(|piece| {
        let start = at;
        let number = piece.trim_end_matches(|c: char| !c.is_ascii_digit());
        at += piece.len();
        let fits = number.parse::<u64>().is_ok()
            && glob::matches(before, &name[..start])
            && glob::matches(after, &name[start + number.len()..]);
        fits.then_some(number)
    })
}

/// The paths in `dir` that match `pattern`, without following links.
fn expand(dir: &Path, pattern: &str) -> Vec<String> {
    let (first, rest) = pattern.split_once('/').unwrap_or((pattern, ""));
    let mut names = vec![first.to_owned()];
    if first.contains(WILDCARDS) {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        names = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.retain(|name| !name.starts_with('.') && glob::matches(first, name));
    }
    let below = |name: String| match dir.join(&name).symlink_metadata() {
        Ok(_) if rest.is_empty() => vec![name],
        Ok(found) if found.is_dir() => {
            expand(&dir.join(&name), rest).iter().map(|path| format!("{name}/{path}")).collect()
        }
        _ => Vec::new(),
    };
    names.into_iter().flat_map(below).collect()
}

fn version_of(file: &fs::Metadata) -> u64 {
    digest((file.ino(), file.len(), modified_ns(file)))
}

/// An entry of the folder that has the name of a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) name: String,
    /// `None`: the versions of this entry are counted.
    pub(super) number: Option<u64>,
    /// Changes whenever the marker is written. `None` without a marker.
    pub(super) marker: Option<u64>,
    /// Of the file, or of the marker inside the folder.
    pub(super) modified_ns: i64,
    pub(super) is_file: bool,
    /// A link to something that is no step. It never counts as finished.
    pub(super) is_link: bool,
    /// When the marker was written.
    pub(super) marked_ns: Option<i64>,
}

impl Candidate {
    /// Versions without a number are ordered by their markers.
    pub(super) fn order(&self) -> (Option<u64>, Option<i64>) {
        (self.number, self.marked_ns.filter(|_| self.number.is_none()))
    }
}

/// Whether this is Lightning's `last.ckpt`, or a later version of it.
pub(super) fn is_last(name: &str) -> bool {
    base_name(name).starts_with("last") && name.ends_with(".ckpt")
}

/// Whether this is a best model of Lightning, which may have only weights.
pub(super) fn is_best(name: &str) -> bool {
    base_name(name).contains("best") && name.ends_with(".ckpt")
}

/// A small file beside the steps, by which the trainer finds the newest one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pointer {
    Text(String),
    Link(String),
}

pub(super) type Pointers = BTreeMap<String, Pointer>;

impl Pointer {
    pub(super) fn read(path: &Path) -> Option<Self> {
        let metadata = path.symlink_metadata().ok()?;
        if metadata.is_symlink() {
            return Some(Self::Link(path.read_link().ok()?.to_str()?.into()));
        }
        let is_small = metadata.is_file() && metadata.len() <= 64 << 10;
        is_small.then(|| fs::read_to_string(path).ok().map(Self::Text))?
    }

    /// The same, but an absolute path of `step` in another folder becomes that in `folder`.
    pub(super) fn relocated(&self, folder: &Path, step: &str) -> Self {
        let (Self::Text(text) | Self::Link(text)) = self;
        let old = text.trim();
        let new = folder.canonicalize().ok();
        let is_path = old.starts_with('/') && !old.contains('\n') && self.target() == step;
        let has_moved = Path::new(old).parent().and_then(|dir| dir.canonicalize().ok()) != new;
        let new = new.filter(|_| is_path && has_moved).map(|folder| folder.join(step));
        match new.as_ref().and_then(|path| path.to_str()) {
            Some(new) => self.with_text(text.replacen(old, new, 1)),
            None => self.clone(),
        }
    }

    fn with_text(&self, text: String) -> Self {
        if let Self::Text(_) = self { Self::Text(text) } else { Self::Link(text) }
    }

    /// The name or the number of the step.
    fn target(&self) -> &str {
        let (Self::Text(text) | Self::Link(text)) = self;
        text.trim().trim_end_matches('/').rsplit('/').next().unwrap_or_default()
    }
}

/// The trainer's folder on this node.
#[derive(Default)]
pub(super) struct Folder {
    /// Without links.
    pub(super) path: PathBuf,
    layouts: Vec<Layout>,
    /// Where steps may be, besides directly in the folder.
    nested: Vec<String>,
    /// The directory in the pattern of `--steps`, or empty.
    given_dir: String,
    /// The patterns of `--include`.
    included: Vec<String>,
    /// The versions of nested steps that belong to other experiments, or to earlier starts.
    foreign: HashSet<u64>,
    /// The user has described the steps.
    is_described: bool,
    /// No flag names the marker, so a step without one may be complete.
    may_lack_markers: bool,
    /// It also has the files of Orbax's handshake.
    pub(super) has_handshake: bool,
    /// No node of the job has another folder.
    pub(super) is_only_one: bool,
    /// Whether each name of the last scan is that of a step, because matching is most of a scan's work.
    names: HashMap<String, bool>,
    events: Option<OwnedFd>,
    /// For each watch, what precedes the names in its directory.
    watched: HashMap<i32, String>,
    /// Entries that were renamed into place, and not written to since.
    renamed: HashSet<String>,
    /// The old names of renamed entries, which no scan may have seen.
    pub(super) former_names: Vec<String>,
    /// The versions of the entries at the command's start. None of them marks a step beside it.
    pub(super) outdated: HashSet<u64>,
}

impl Folder {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            layouts: known_layouts(),
            nested: NESTED.map(String::from).into(),
            ..Self::default()
        }
    }

    pub(super) fn with_same_layouts(&self) -> Self {
        Self {
            path: self.path.clone(),
            layouts: self.layouts.clone(),
            nested: self.nested.clone(),
            given_dir: self.given_dir.clone(),
            included: self.included.clone(),
            is_described: self.is_described,
            may_lack_markers: self.may_lack_markers,
            has_handshake: self.has_handshake,
            is_only_one: self.is_only_one,
            ..Self::default()
        }
    }

    /// Checks the flags, and creates the folder.
    pub(super) fn described_by(args: &Run, given: &Path) -> Result<Self> {
        check_names(args)?;
        if given.to_string_lossy().contains("://") {
            let hint = "let the trainer write to a directory, and give the bucket as RUN";
            return Err(Failure::own(USAGE, "--folder cannot be a URL", hint));
        }
        let path = &parse::path(given)?;
        if *path != given {
            // A trainer may not expand `~`, and would then find no step.
            info(format_args!("--folder is {}: the trainer must use that folder", path.display()));
        }
        fs::create_dir_all(path).at("create", path)?;
        rustix::fs::access(path, rustix::fs::Access::WRITE_OK).at("write", path)?;
        let mut folder = Self::new(path.canonicalize().at("open", path)?);
        folder.included.clone_from(&args.include);
        folder.has_handshake = args.replicator;
        folder.may_lack_markers = args.done.is_empty() && args.latest.is_none() && !args.replicator;
        if let Some(steps) = &args.steps {
            let pattern = base_name(steps);
            let known = folder.find(&pattern.replace(STEP, "1")).map(|(it, _)| it.markers.clone());
            let usual = ["trainer_state.json", ".metadata", ORBAX];
            let usual = usual.map(|name| Marker::Files(vec![name.into()]));
            let mut markers = known.unwrap_or(usual.into());
            markers.push(Marker::Itself);
            folder.layouts = vec![Layout { patterns: vec![pattern.into()], markers }];
            folder.is_described = true;
            folder.nested.clear();
        }
        let done = (!args.done.is_empty()).then(|| Marker::Files(args.done.clone()));
        if let Some(marker) = done.or(args.latest.clone().map(Marker::Latest)) {
            folder.layouts.iter_mut().for_each(|layout| layout.markers = vec![marker.clone()]);
            folder.nested.clear();
        }
        if let Some(steps) = args.steps.as_ref().filter(|steps| steps.contains('/')) {
            folder.given_dir = parent(steps).into();
            folder.nested = vec![steps.replace(STEP, "*")];
        }
        folder.events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        Ok(folder)
    }

    fn find<'a>(&self, name: &'a str) -> Option<(&Layout, &'a str)> {
        let depth = |path: &str| path.matches('/').count();
        let fits = |pattern: &String| depth(pattern) == depth(name) && glob::matches(pattern, name);
        let is_direct = depth(name) == 0 && self.given_dir.is_empty();
        let name = (is_direct || self.nested.iter().any(fits)).then(|| base_name(name))?;
        self.layouts.iter().find_map(|layout| {
            Some((layout, layout.patterns.iter().find_map(|pattern| digits(pattern, name))?))
        })
    }

    /// Whether `--include` names this entry, or a directory that it is in.
    pub(super) fn includes(&self, name: &str) -> bool {
        self.included.iter().any(|pattern| {
            let dirs = name.match_indices('/').map(|(at, _)| &name[..at]);
            dirs.chain([name]).any(|path| glob::matches(pattern, path))
        })
    }

    pub(super) fn is_named_like_step(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    fn nested_steps(&self) -> impl Iterator<Item = (String, fs::Metadata)> {
        let names = self.nested.iter().flat_map(|pattern| expand(&self.path, pattern));
        let names = names.filter(|name| self.is_named_like_step(name));
        names.filter_map(|name| self.path.join(&name).symlink_metadata().ok().map(|it| (name, it)))
    }

    /// Nested steps from before `since_ns`, except the run's own, no longer count until they are rewritten.
    pub(super) fn ignore_nested(&mut self, since_ns: i64, is_own: impl Fn(&str) -> bool) {
        if !self.given_dir.is_empty() && !self.given_dir.contains(WILDCARDS) {
            return; // The user has named the one directory of this run.
        }
        let old = self.nested_steps();
        let old = old.filter(|(name, it)| !is_own(name) && modified_ns(it) < since_ns);
        self.foreign = old.map(|(_, it)| version_of(&it)).collect();
    }

    pub(super) fn number_in(&self, name: &str) -> Option<u64> {
        self.find(name)?.1.parse().ok()
    }

    /// From now on only entries that are named like `name` are steps.
    pub(super) fn keep_layout_of(&mut self, name: &str) {
        if let Some((layout, _)) = self.find(name) {
            self.layouts = vec![layout.clone()];
            if !name.contains('/') {
                self.nested.clear();
            }
            self.names.clear();
        }
    }

    /// The steps in the folder, from number `first` on.
    pub(super) fn scan(&mut self, first: u64) -> Result<Vec<Candidate>> {
        self.read_events();
        let mut before = std::mem::take(&mut self.names);
        let entries = match fs::read_dir(&self.path) {
            // Some trainers delete their folder, and create it again.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other.at("list", &self.path)?,
        };
        for name in entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
            let is_step = || !name.starts_with(OWN) && self.find(&name).is_some();
            let is_step = before.remove(&name).unwrap_or_else(is_step);
            self.names.insert(name, is_step);
        }
        let is_step =
            |(name, is_step): (&String, &bool)| *is_step && self.candidate(name).is_some();
        if !self.nested.is_empty() && (self.layouts.len() == 1 || !self.names.iter().any(is_step)) {
            let own = self.nested_steps().filter(|(_, it)| !self.foreign.contains(&version_of(it)));
            self.names.extend(Vec::from_iter(own.map(|(name, _)| (name, true))));
        }
        let names = self.names.iter().filter(|(_, is_step)| **is_step).map(|(name, _)| name);
        let names = names.filter(|name| self.number_in(name).is_none_or(|number| number >= first));
        Ok(names.filter_map(|name| self.candidate(name)).collect())
    }

    /// The names that the last scan has found, and whether each is named like a step.
    pub(super) fn names(&self) -> &HashMap<String, bool> {
        &self.names
    }

    pub(super) fn outdate_markers(&mut self) {
        let found =
            self.names.keys().filter_map(|name| self.path.join(name).symlink_metadata().ok());
        self.outdated = found.map(|file| version_of(&file)).collect();
    }

    /// Lets the saved step `name` count as marked although an earlier start has marked it. `was_renamed`:
    /// a rename was its only marker.
    pub(super) fn renew_marker(&mut self, name: &str, was_renamed: bool) {
        for (file, pointer) in self.pointers(name) {
            let path = self.path.join(file);
            if let Ok(found) = path.symlink_metadata()
                && Pointer::read(&path) == Some(pointer)
            {
                self.outdated.remove(&version_of(&found));
            }
        }
        self.renamed.extend(was_renamed.then(|| name.to_owned()));
    }

    fn read_events(&mut self) {
        let Some(events) = &self.events else { return };
        // Repeated, because the folder may be a new one. Without a watch, no rename counts as a marker.
        let flags = WatchFlags::MOVE | WatchFlags::MODIFY | WatchFlags::CREATE | WatchFlags::DELETE;
        let prefixes = match &*self.given_dir {
            "" => vec![String::new()],
            dirs => expand(&self.path, dirs).into_iter().map(|dir| dir + "/").collect(),
        };
        for prefix in prefixes {
            if let Ok(watch) = inotify::add_watch(events, self.path.join(&prefix), flags) {
                self.watched.insert(watch, prefix);
            }
        }
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut reader = inotify::Reader::new(events, &mut buffer);
        while let Ok(event) = reader.next() {
            let prefix = self.watched.get(&event.wd()).map_or("", String::as_str);
            match event.file_name().map(|name| format!("{prefix}{}", name.to_string_lossy())) {
                Some(name) if event.events().contains(ReadFlags::MOVED_TO) => {
                    self.renamed.insert(name);
                }
                Some(name) => {
                    self.renamed.remove(&name);
                    if event.events().contains(ReadFlags::MOVED_FROM) {
                        self.former_names.push(name);
                    }
                }
                None => self.renamed.clear(), // Events were lost.
            }
        }
    }

    /// The first pattern of the known layout that `name` belongs to, whichever layout the run has, and its
    /// number there.
    pub(super) fn known_pattern(&self, name: &str) -> Option<(String, Option<u64>)> {
        let all = Self::new(self.path.clone());
        let (layout, _) = all.find(name).filter(|_| !self.is_described)?;
        all.candidate(name).map(|step| (layout.patterns[0].clone(), step.number))
    }

    /// Whether the folder `name` has got all its files at once.
    pub(super) fn is_atomic(&self, name: &str) -> bool {
        self.renamed.contains(name) || self.path.join(name).join(ORBAX).exists()
    }

    /// Whether more than its existence shows that the single file `name` is finished.
    pub(super) fn is_vouched_for(&mut self, name: &str) -> bool {
        self.read_events();
        self.renamed.contains(name)
            || self.find(name).is_some_and(|(layout, _)| !layout.markers.contains(&Marker::Itself))
    }

    pub(super) fn candidate(&self, name: &str) -> Option<Candidate> {
        let path = self.path.join(name);
        let (layout, digits) = self.find(name)?;
        let metadata = path.symlink_metadata().ok()?;
        let is_file = metadata.is_file();
        let is_link = metadata.is_symlink();
        let may_be_file = self.is_described || name.contains('.');
        let is_alias = |link: Pointer| link.target() != name && self.find(link.target()).is_some();
        let is_foreign_link = is_link && !Pointer::read(&path).is_some_and(is_alias);
        if !(metadata.is_dir() || is_file && may_be_file || is_foreign_link) {
            return None;
        }
        let modified = std::cell::Cell::new(0);
        let marked = std::cell::Cell::new(None);
        let version = |file: &Path| {
            let found = file.symlink_metadata().ok()?;
            let is_pending = file.ends_with(ORBAX)
                && fs::read_to_string(file).ok()?.contains("\"commit_timestamp_nsecs\": null");
            if file.starts_with(&path) {
                modified.set(modified_ns(&found));
            } else if self.outdated.contains(&version_of(&found)) {
                return None;
            }
            marked.set(marked.get().max(Some(modified_ns(&found))));
            (!is_pending).then(|| version_of(&found))
        };
        let mut number = digits.parse().ok();
        let marker = layout.markers.iter().find_map(|marker| match marker {
            _ if is_link || path.join(INCOMPLETE).exists() => None,
            Marker::Files(files) => files.iter().try_fold(0, |sum, file| {
                let dir = if file.contains(STEP) { &self.path } else { &path };
                Some(sum ^ version(&dir.join(file.replace(STEP, digits)))?)
            }),
            Marker::Latest(file) => {
                let file = self.path.join(file);
                let version = version(&file)?;
                let pointer = Pointer::read(&file)?;
                let has_number = number.is_some() && pointer.target().parse().ok() == number;
                (has_number || pointer.target() == name).then_some(version)
            }
            Marker::Itself if is_file => version(&path),
            Marker::Itself => self.renamed.contains(name).then(|| metadata.ino()),
        });
        // A folder named `2026` is no step unless its content shows that.
        let has_content = || [ORBAX, "__0_0.distcp"].iter().any(|file| path.join(file).exists());
        if digits == name && !self.is_described && marker.is_none() && !has_content() {
            return None;
        }
        if number.is_none() && name.ends_with(".ckpt") {
            let inside = ["meta.pt", "checkpoint/mp_rank_00_model_states.pt"];
            let mut files = [path.clone()].into_iter().chain(inside.map(|file| path.join(file)));
            number = files.find_map(|file| pickled_number(&file, "global_step"));
        }
        let modified_ns = if is_file { modified_ns(&metadata) } else { modified.get() };
        let marked_ns = marker.and(marked.get());
        let name = name.into();
        Some(Candidate { name, number, marker, modified_ns, is_file, is_link, marked_ns })
    }

    /// Whether `name` is a folder that is named like a step, and nothing shows that it will get a marker.
    pub(super) fn is_unmarked(&self, name: &str) -> bool {
        let Some((layout, _)) = self.find(name).filter(|_| self.may_lack_markers) else {
            return false;
        };
        let is_in_use = |marker: &Marker| match marker {
            Marker::Latest(file) => Pointer::read(&self.path.join(file)).is_some(),
            Marker::Files(_) | Marker::Itself => false,
        };
        let awaits_marker = layout.markers.iter().any(is_in_use)
            || [INCOMPLETE, ORBAX].iter().any(|file| self.path.join(name).join(file).exists());
        !awaits_marker
            && self
                .candidate(name)
                .is_some_and(|it| it.marker.is_none() && !it.is_file && !it.is_link)
    }

    /// All such folders, oldest first.
    pub(super) fn unmarked(&self) -> Vec<String> {
        self.entries_if(|name| self.is_unmarked(name))
    }

    /// The single-file steps from after `since_ns` whose format cannot show that they are complete.
    pub(super) fn unproven(&self, since_ns: i64) -> Vec<String> {
        self.entries_if(|name| {
            self.may_lack_markers
                && !is_best(name)
                && self.candidate(name).is_some_and(|it| it.is_file && it.modified_ns > since_ns)
                && matches!(is_complete(&self.path.join(name)), Ok(None))
        })
    }

    fn entries_if(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let mut names = expand(&self.path, "*");
        names.extend(self.nested_steps().map(|(name, _)| name));
        names.retain(|name| is_wanted(name));
        names.sort_by_cached_key(|name| (self.number_in(name), name.clone()));
        names
    }

    /// Why the step `name` does not count as marked.
    pub(super) fn missing_marker(&self, name: &str) -> String {
        let markers = self.find(name).map_or(&[][..], |(layout, _)| &layout.markers);
        match markers.first() {
            _ if self.path.join(name).join(INCOMPLETE).exists() => format!("it has {INCOMPLETE}"),
            _ if self.is_described && markers.contains(&Marker::Itself) => {
                "it has no known marker, and was not renamed into place under tierkeep".into()
            }
            Some(Marker::Files(files)) => format!("it has no {}", files.join(" or no ")),
            Some(Marker::Latest(file)) => format!("{file} does not name it"),
            _ => "it was not renamed into place".into(),
        }
    }

    /// Whether `name` marks or names a step, so that it is saved with that step.
    pub(super) fn is_pointer(&self, name: &str) -> bool {
        let mut markers = self.layouts.iter().flat_map(|layout| &layout.markers);
        let marks = |file: &String| file.contains(STEP) && digits(file, name).is_some();
        let is_marker = markers.any(|marker| match marker {
            Marker::Files(files) => files.iter().any(marks),
            Marker::Latest(file) => file == name,
            Marker::Itself => false,
        });
        (is_marker || is_usual_pointer(name))
            && Pointer::read(&self.path.join(name)).is_some_and(|it| {
                is_marker || it.target().parse::<u64>().is_ok() || self.find(it.target()).is_some()
            })
    }

    /// The trainer's "latest" files as they must read for the step `name`, and its markers beside it.
    pub(super) fn pointers(&self, name: &str) -> Pointers {
        let Some((layout, digits)) = self.find(name) else { return Pointers::new() };
        let is_marker = |file: &str| {
            layout.markers.iter().any(|marker| match marker {
                Marker::Files(files) => {
                    files.iter().any(|it| it.contains(STEP) && it.replace(STEP, digits) == file)
                }
                Marker::Latest(latest) => latest == file,
                Marker::Itself => false,
            })
        };
        let pointer = |file: &String| {
            let is_marker = is_marker(file);
            let is_pointer =
                file != name && !file.contains('/') && (is_marker || is_usual_pointer(file));
            let found = is_pointer.then(|| Pointer::read(&self.path.join(file)))??;
            let old = found.target();
            let new = match (self.find(old), old.parse::<u64>(), digits.parse::<u64>()) {
                (_, Ok(_), Ok(number)) if digits != name => number.to_string(),
                (Some(_), ..) => name.into(),
                _ => return is_marker.then_some(found),
            };
            let (Pointer::Text(text) | Pointer::Link(text)) = &found;
            let (before, after) = text.rsplit_once(old)?;
            Some(found.with_text([before, &new, after].concat()))
        };
        self.names.keys().filter_map(|file| Some((file.clone(), pointer(file)?))).collect()
    }
}

/// Checks `--steps`, `--done` and `--latest`.
fn check_names(args: &Run) -> Result<()> {
    let invalid = |name: &str, hint: &str| {
        Err(Failure::own(USAGE, format!("{name:?} is not a valid name"), hint))
    };
    if let Some(steps) = &args.steps {
        let rest = [parent(steps), &base_name(steps).replacen(STEP, "", 1)].concat();
        if !is_users(steps) || rest.contains(['{', '}']) {
            return invalid(
                steps,
                "--steps is a relative path below --folder, with at most one {step}, in its last part",
            );
        }
    }
    if let Some(name) = args.include.iter().find(|name| !is_users(name)) {
        return invalid(
            name,
            "--include is a path relative to --folder and inside it; '*' includes all files",
        );
    }
    if let Some(name) = args.done.iter().find(|name| !is_contained(name) || name.contains('*')) {
        return invalid(name, "--done is a path inside a step, without wildcards");
    }
    for beside in args.done.iter().filter(|name| name.contains(STEP)).chain(&args.latest) {
        let mut names = args.steps.iter().chain([beside]);
        if let Some(name) = names.find(|name| name.contains('/') || !is_contained(name)) {
            let hint = "with --latest, or {step} in --done, that file and the steps must be directly \
                        in --folder: give their directory as --folder";
            return invalid(name, hint);
        }
    }
    Ok(())
}

pub(super) fn is_usual_pointer(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    ["latest", "last", "latest_checkpoint", "last_checkpoint"].contains(&stem) || name == TRACKER
}

/// By a pattern for their names: the files of DCP and verl. With `has_late_ranks`, also the Trainer's random
/// states, or else the optimizer states of ZeRO.
pub(super) fn rank_files(
    folder: &Path,
    listing: &Listing,
    has_late_ranks: bool,
) -> BTreeMap<String, RankFiles> {
    let mut kinds = BTreeMap::<_, RankFiles>::new();
    let mut add = |pattern: String, found: usize, expected: Option<u64>| {
        let kind = kinds.entry(pattern).or_default();
        kind.found += found as u64;
        kind.expected = expected.unwrap_or(kind.expected);
    };
    for (dir, file) in listing.keys().filter_map(|name| name.rsplit_once('/')) {
        if file.ends_with(".metadata") || file == "metadata.pkl" {
            add(format!("{dir}/.metadata"), 1, None);
        }
        if file == ".metadata" {
            add(format!("{dir}/*.distcp"), 0, dcp_files(&folder.join(dir).join(file)));
        } else if file.ends_with(".distcp") {
            add(format!("{dir}/*.distcp"), 1, None);
            add(format!("{dir}/.metadata"), 0, Some(1));
        } else if let Some((kind, rest)) = file.split_once("_world_size_")
            && let Some((size, _)) = rest.split_once("_rank_")
        {
            add(format!("{dir}/{kind}_world_size_{size}_rank_*"), 1, size.parse().ok());
        }
    }
    let named = |part: &'static str, end: &'static str| {
        listing.keys().filter(move |name| name.ends_with(end) && name.contains(part))
    };
    let number = |end, key| pickled_number(&folder.join(named("", end).next()?), key);
    let is_trainer =
        listing.keys().next().is_some_and(|step| base_name(step).starts_with("checkpoint-"));
    match (named("/rng_state_", ".pth").count(), named("zero_pp_rank_", "_optim_states.pt").count())
    {
        _ if !has_late_ranks => {}
        (found @ 1.., _) => {
            add("rng_state_*.pth".into(), found, number("/training_args.bin", "num_processes"));
        }
        (0, found @ 1..) if !is_trainer => {
            let size = |key| number("_model_states.pt", key);
            let sizes = size("dp_world_size").zip(size("mp_world_size"));
            let expected = sizes.map(|(data, model)| data.saturating_mul(model));
            add("*_optim_states.pt".into(), found, expected);
        }
        _ => {}
    }
    kinds
}
