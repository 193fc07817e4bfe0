//! The files of one step at one moment, and the signs that somebody is still writing them.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    hash::{DefaultHasher, Hash, Hasher},
    io,
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Component, Path, PathBuf},
    time::UNIX_EPOCH,
};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use serde::{Deserialize, Serialize};

use super::{
    formats,
    messages::{At, Result, failure},
};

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
    pub(super) fn bytes(&self) -> u64 {
        if let Self::File { bytes, .. } = self { *bytes } else { 0 }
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
    let (mut listing, mut left) = (Listing::new(), vec![name.to_owned()]);
    while let Some(next) = left.pop() {
        let path = folder.join(&next);
        let metadata = match path.symlink_metadata() {
            Err(e) if e.kind() == io::ErrorKind::NotFound && next == name => break,
            other => other.at("read", &path)?,
        };
        let entry = if metadata.is_dir() {
            for child in fs::read_dir(&path).at("list", &path)? {
                left.push(text(Path::new(&next).join(child.at("list", &path)?.file_name()))?);
            }
            Entry::Dir
        } else if metadata.is_symlink() {
            Entry::Link(text(path.read_link().at("read", &path)?)?)
        } else if metadata.is_file() {
            let (bytes, mode) = (metadata.len(), metadata.mode() & 0o777);
            Entry::File { bytes, mode, modified_ns: modified_ns(&metadata) }
        } else {
            continue;
        };
        listing.insert(next, entry);
    }
    Ok(listing)
}

pub(super) fn count_files(listing: &Listing) -> usize {
    listing.values().filter(|entry| **entry != Entry::Dir).count()
}

pub(super) fn last_modified_ns(listing: &Listing) -> i64 {
    listing.values().filter_map(Entry::modified_ns).max().unwrap_or(0)
}

/// A file of `listing` that existed at `marked_ns`, and was modified more than `slack_ns` later. Finds none
/// on a file system that does not record when files were created.
pub(super) fn modified_after<'a>(
    folder: &Path,
    listing: &'a Listing,
    marked_ns: i64,
    slack_ns: i64,
) -> Option<&'a String> {
    let existed = |name: &str| {
        let created = folder.join(name).symlink_metadata().and_then(|file| file.created()).ok();
        let since = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        since.is_some_and(|it| it.as_nanos() <= u128::from(marked_ns.unsigned_abs()))
    };
    let is_late = |entry: &Entry| entry.modified_ns() > Some(marked_ns.saturating_add(slack_ns));
    listing.iter().find(|(name, entry)| is_late(entry) && existed(name)).map(|(name, _)| name)
}

/// Whether `name` is a relative path that cannot leave its folder.
pub(super) fn is_contained(name: &str) -> bool {
    name.split('/').all(|part| !matches!(part, "" | "." | ".."))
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

/// Fails if a visible process has a file at or below `step` open for writing. Unlike a lease, this also
/// works on network file systems.
pub(super) fn check_closed(step: &Path) -> Result<()> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    for process in entries("/proc".into()) {
        let Ok(pid) = process.file_name().to_string_lossy().parse::<u32>() else { continue };
        for descriptor in entries(process.path().join("fd")) {
            if let Ok(file) = descriptor.path().read_link()
                && file.starts_with(step)
                && descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0)
                && file.is_file()
            {
                return Err(failure(format!("process {pid} is still writing {}", file.display())));
            }
        }
    }
    Ok(())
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
fn is_empty_marker(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    ["done", "finished", "complete", "completed", "success"]
        .contains(&stem.trim_matches(['.', '_']))
        && path.metadata().is_ok_and(|file| file.len() == 0)
}

/// Fails if a file is truncated. Returns false for a single file whose format cannot show that.
pub(super) fn check_formats(folder: &Path, listing: &Listing) -> Result<bool> {
    for (name, _) in listing.iter().filter(|(_, entry)| matches!(entry, Entry::File { .. })) {
        let is_single = !name.contains('/');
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
