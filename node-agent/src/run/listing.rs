//! The files of one step at one moment, and the signs that somebody is still writing them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Metadata},
    hash::{DefaultHasher, Hash, Hasher},
    io,
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Component, Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use serde::{Deserialize, Serialize};
use tierkeep::{
    tier::Access,
    util::clock::{Clock, SystemClock},
};

use super::{
    formats,
    messages::{At, Result, failure},
};

/// How the names of tierkeep's own entries in the trainer's folder begin.
pub(super) const OWN: &str = ".tierkeep";
/// Two writes within one tick of the kernel's clock give a file the same time.
pub(super) const CLOCK_TICK_MS: u64 = 20;
/// The same on a file system with whole seconds, such as Lustre, with a margin for other hosts' clocks.
const COARSE_TICK_MS: u64 = 1100;
/// Inside a step's folder, the formats of files with these endings are checked.
const CHECKED: [&str; 6] = [".pt", ".pth", ".ckpt", ".npz", ".safetensors", "/trainer_state.json"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Entry {
    Dir,
    File { bytes: u64, mode: u32, modified_ns: i64 },
    Link(String),
}

impl Entry {
    /// `None` for sockets, pipes and devices.
    pub(super) fn of(path: &Path, metadata: &Metadata) -> io::Result<Option<Self>> {
        Ok(if metadata.is_symlink() {
            let target = path.read_link()?.into_os_string().into_string();
            Some(Self::Link(target.map_err(|_| io::Error::other("its target is not UTF-8"))?))
        } else if metadata.is_file() {
            let bytes = metadata.len();
            let mode = metadata.mode() & 0o777;
            Some(Self::File { bytes, mode, modified_ns: modified_ns(metadata) })
        } else {
            metadata.is_dir().then_some(Self::Dir)
        })
    }

    pub(super) fn at(path: &Path) -> Option<Self> {
        Self::of(path, &path.symlink_metadata().ok()?).ok()?
    }

    pub(super) fn bytes(&self) -> u64 {
        if let Self::File { bytes, .. } = self { *bytes } else { 0 }
    }

    pub(super) fn is_empty_file(&self) -> bool {
        matches!(self, Self::File { bytes: 0, .. })
    }

    pub(super) fn modified_ns(&self) -> Option<i64> {
        if let Self::File { modified_ns, .. } = self { Some(*modified_ns) } else { None }
    }
}

/// Entries by their paths in the trainer's folder. A directory sorts before its content.
pub(super) type Listing = BTreeMap<String, Entry>;

pub(super) fn modified_ns(metadata: &Metadata) -> i64 {
    metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec())
}

/// `None` on a file system that does not record it.
pub(super) fn created_ns(path: &Path) -> Option<i64> {
    birth_ns(&path.symlink_metadata().ok()?)
}

pub(super) fn birth_ns(metadata: &Metadata) -> Option<i64> {
    metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

pub(super) fn now_ns() -> i64 {
    SystemClock.unix_ms().cast_signed() * 1_000_000
}

/// Of this thread. Listings are paced by what they cost.
pub(super) fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

pub(super) fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Lists the step `name` without following links. Leaves out sockets, pipes and devices.
pub(super) fn list(folder: &Path, name: &str) -> Result<Listing> {
    let text = |path: PathBuf| {
        let text = path.into_os_string().into_string();
        text.map_err(|path| failure(format!("the name {path:?} is not UTF-8: rename it")))
    };
    let mut listing = Listing::new();
    let mut left = vec![name.to_owned()];
    while let Some(next) = left.pop() {
        let path = folder.join(&next);
        let metadata = match path.symlink_metadata() {
            Err(e) if e.kind() == io::ErrorKind::NotFound && next == name => break,
            other => other.at("read", &path)?,
        };
        if metadata.is_dir() {
            for child in fs::read_dir(&path).at("list", &path)? {
                left.push(text(Path::new(&next).join(child.at("list", &path)?.file_name()))?);
            }
        }
        listing.extend(Entry::of(&path, &metadata).at("read", &path)?.map(|entry| (next, entry)));
    }
    Ok(listing)
}

/// Who may read the entries of a folder, given the permissions of that folder and of all below it.
pub(super) struct Permissions<'a> {
    folder: &'a Path,
    directories: BTreeMap<String, Access>,
}

impl<'a> Permissions<'a> {
    pub(super) fn of(folder: &'a Path) -> Self {
        Self { folder, directories: BTreeMap::new() }
    }

    pub(super) fn access(&mut self, name: &str, entry: &Entry) -> Access {
        match entry {
            Entry::Dir => self.directory(name),
            Entry::File { mode, .. } => Access::of_file(*mode).min(self.directory(parent(name))),
            Entry::Link(_) => Access::All,
        }
    }

    /// Who may enter this directory.
    fn directory(&mut self, name: &str) -> Access {
        if let Some(known) = self.directories.get(name) {
            return *known;
        }
        let found = self.folder.join(name).metadata();
        let own = found.map_or(Access::All, |it| Access::of_directory(it.mode()));
        let access = if name.is_empty() { own } else { own.min(self.directory(parent(name))) };
        self.directories.insert(name.into(), access);
        access
    }
}

pub(super) fn count_files(listing: &Listing) -> usize {
    listing.values().filter(|entry| **entry != Entry::Dir).count()
}

pub(super) fn last_modified_ns(listing: &Listing) -> i64 {
    listing.values().filter_map(Entry::modified_ns).max().unwrap_or(0)
}

/// Waits until another write would give each of these files another time. Call this between listing and
/// reading them, so that an unchanged size and time mean unchanged content from then on.
pub(super) fn wait_for_next_tick<'a>(entries: impl IntoIterator<Item = &'a Entry>) {
    let now_ms = SystemClock.unix_ms();
    let mut wait_ms = 0;
    for time_ns in entries.into_iter().filter_map(Entry::modified_ns) {
        let tick_ms = if time_ns % 1_000_000_000 == 0 { COARSE_TICK_MS } else { CLOCK_TICK_MS };
        let age_ms = now_ms.saturating_sub(time_ns.unsigned_abs() / 1_000_000);
        wait_ms = wait_ms.max(tick_ms.saturating_sub(age_ms));
    }
    SystemClock.pause(Duration::from_millis(wait_ms));
}

/// Whether a file at or below `path` was last modified at `time_ns` or earlier. Stops at the first one.
pub(super) fn has_file_from(path: &Path, time_ns: i64) -> bool {
    let mut children = [path].into_iter().flat_map(fs::read_dir).flatten().flatten();
    match Entry::at(path) {
        Some(Entry::Dir) => children.any(|child| has_file_from(&child.path(), time_ns)),
        other => other.and_then(|it| it.modified_ns()).is_some_and(|time| time <= time_ns),
    }
}

/// The files of `listing` that existed at `marked_ns`, and were modified later.
pub(super) fn straddling<'a>(
    folder: &Path,
    listing: &'a Listing,
    marked_ns: i64,
) -> BTreeSet<&'a String> {
    let existed = |name: &str| created_ns(&folder.join(name)).is_some_and(|it| it <= marked_ns);
    let late = listing.iter().filter(|(_, entry)| entry.modified_ns() > Some(marked_ns));
    late.map(|(name, _)| name).filter(|name| existed(name)).collect()
}

/// Whether `name` is a relative path that cannot leave its folder.
pub(super) fn is_contained(name: &str) -> bool {
    name.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// The same, and it is not in tierkeep's own directory.
pub(super) fn is_users(name: &str) -> bool {
    is_contained(name) && !is_below(name, OWN)
}

/// Whether `name` is `top`, or inside it.
pub(super) fn is_below(name: &str, top: &str) -> bool {
    name.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(super) fn parent(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(parent, _)| parent)
}

pub(super) fn base_name(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(_, base)| base)
}

/// Whether the link `name` leads out of its step.
pub(super) fn leaves_step(name: &str, target: &str) -> bool {
    let follow = |depth: usize, part| match part {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir if depth > 1 => Some(depth - 1),
        _ => None,
    };
    Path::new(target).components().try_fold(name.matches('/').count(), follow).is_none()
}

/// The files at or below `top` that a visible process has open for writing, with its pid. Unlike a lease,
/// this also works on network file systems.
pub(super) fn open_files(top: &Path) -> impl Iterator<Item = (u32, PathBuf)> {
    let entries = |dir: String| fs::read_dir(dir).into_iter().flatten().flatten();
    let pids = entries("/proc".into()).filter_map(|it| it.file_name().to_str()?.parse().ok());
    pids.flat_map(move |pid: u32| {
        entries(format!("/proc/{pid}/fd")).filter_map(move |descriptor| {
            let file = descriptor.path().read_link().ok().filter(|file| file.starts_with(top))?;
            let is_written = descriptor.metadata().ok()?.mode() & 0o200 != 0;
            (is_written && file.is_file()).then_some((pid, file))
        })
    })
}

pub(super) fn check_closed(step: &Path) -> Result<()> {
    open_files(step).next().map_or(Ok(()), |(pid, file)| {
        Err(failure(format!("process {pid} is still writing {}", file.display())))
    })
}

/// Notes what first happens to the largest file of a step. Sees only the processes of this node.
pub(super) struct FirstUse(OwnedFd);

impl FirstUse {
    pub(super) fn watch(folder: &Path, listing: &Listing) -> Option<Self> {
        let (name, _) = listing.iter().max_by_key(|(_, entry)| entry.bytes())?;
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
        let flags = WatchFlags::ACCESS | WatchFlags::CLOSE | WatchFlags::MODIFY;
        inotify::add_watch(&events, folder.join(name), flags | WatchFlags::ONESHOT).ok()?;
        Some(Self(events))
    }

    pub(super) fn was_read(self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut reader = inotify::Reader::new(&self.0, &mut buffer);
        let reads = ReadFlags::ACCESS | ReadFlags::CLOSE_NOWRITE;
        reader.next().is_ok_and(|event| event.events().intersects(reads))
    }
}

/// Only the name can show this: `--done` may also name the weights, which are empty after a crash.
pub(super) fn is_empty_marker(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    ["done", "finished", "complete", "completed", "success"]
        .contains(&stem.trim_matches(['.', '_']))
        && path.metadata().is_ok_and(|file| file.len() == 0)
}

/// Fails if a file is truncated. Returns false for a single file whose format cannot show that.
pub(super) fn check_formats(folder: &Path, listing: &Listing) -> Result<bool> {
    for (name, _) in listing.iter().filter(|(_, entry)| matches!(entry, Entry::File { .. })) {
        let is_single = listing.len() == 1;
        if is_single || CHECKED.iter().any(|end| name.ends_with(end)) {
            let path = folder.join(name);
            match formats::is_complete(&path).at("read", &path)? {
                Some(false) if !is_single && is_empty_marker(&path) => {}
                Some(false) => return Err(failure(format!("{name} is truncated"))),
                None if is_single => return Ok(false),
                _ => {}
            }
        }
    }
    Ok(true)
}
