//! Stores payloads of the RAM tier in the run's folder if memory has no room for them. A run that has only a
//! bucket uses a temporary folder.
//!
//! The kernel can evict the pages of such a file, unlike those of tmpfs. The RAM tier has a symbolic link to
//! the file, which is renamed as a slot is. So each rank can switch at any time, and readers notice nothing.
//!
//! # Invariants
//!
//! - Saves do not sync the files. They are found only through links on tmpfs, which a power cut deletes.
//! - A link is created before its file and deleted after it. Only the loss of tmpfs leaves files behind.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::{MetadataExt, OpenOptionsExt, symlink},
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::{
    error::{Context, Error, Result},
    format::paths::{OVERFLOW, is_overflow_file},
    ids::Rank,
    util::{
        events::EventLog,
        files::{self, in_its_directory, writer_suffix},
        mount::is_memory,
        size::human,
        sys,
        user_dir::{make_root, user_dir},
    },
};

/// The folder for one rank's files, or for an agent's replicas.
#[derive(Debug)]
pub(crate) struct Overflow {
    dir: PathBuf,
    pub(super) ram_dir: PathBuf,
    rank: Option<(Rank, EventLog)>,
    is_active: AtomicBool,
    /// A lock on `ram_dir`, if this is the rank that has warned for its node.
    warned: OnceLock<Option<File>>,
}

impl Overflow {
    /// `None` if files would save no memory.
    pub(crate) fn new(home: &Path, ram_dir: &Path, rank: Option<(Rank, EventLog)>) -> Option<Self> {
        let has_folder = !home.starts_with(ram_dir);
        let folder = if has_folder { home.into() } else { temporary()?.join(ram_dir.file_name()?) };
        let dir = std::path::absolute(folder).ok()?.join(OVERFLOW);
        (is_memory(ram_dir) && !is_memory(&dir)).then(|| Self {
            dir,
            ram_dir: ram_dir.into(),
            rank,
            is_active: false.into(),
            warned: OnceLock::new(),
        })
    }

    /// Whether new payloads are stored here.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Runs `request` with files. If it succeeds, all later requests use files too.
    pub(crate) fn activate<T>(&self, why: &str, request: impl Fn() -> Result<T>) -> Result<T> {
        let was_active = self.is_active.swap(true, Ordering::AcqRel);
        request().inspect(|_| self.warn(why)).map_err(|e| {
            self.is_active.store(was_active, Ordering::Release);
            let cause = match e {
                Error::Fenced { .. } => return e,
                Error::Budget { sum } => sum,
                other => other.chain(),
            };
            Error::Budget { sum: format!("{why}. Files cannot be used instead: {cause}") }
        })
    }

    fn warn(&self, why: &str) {
        self.warned.get_or_init(|| {
            let lock = File::open(&self.ram_dir).ok();
            if let Some(Err(fs::TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
                return None;
            }
            let text = format!(
                "memory is short: {why}. tierkeep saves to files in {} instead: these also survive \
                 the process, but a slow disk delays the saves",
                self.dir.display()
            );
            let Some((_, event_log)) = &self.rank else {
                tracing::warn!("{text}");
                return None; // The job does not see an agent's log.
            };
            event_log.warn("memory_short", None, text);
            lock
        });
    }

    pub(crate) fn exists(&self) -> bool {
        self.dir.exists()
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.dir.ancestors().find_map(|dir| crate::tier::disk::free_bytes(dir).ok()).unwrap_or(0)
    }

    pub(super) fn check(&self, more: u64, what: &str) -> Result<()> {
        let free = self.free_bytes();
        if more <= free {
            return Ok(());
        }
        let sum = format!("{what}, but {} has {} free", self.dir.display(), human(free));
        Err(Error::Budget { sum })
    }

    /// Creates an empty file, and the `link` to it.
    pub(super) fn create(&self, link: &Path) -> Result<File> {
        let owner = self.rank.as_ref().map_or_else(node_name, |(rank, _)| rank.0.to_string());
        let path = self.dir.join(format!("{owner}_{}.slot", writer_suffix()));
        in_its_directory(link, false, || true, || symlink(&path, link))?.at("create", link)?;
        create(&path).inspect_err(|_| drop(files::remove(link)))
    }

    /// Records that the job has come close to this memory limit, for its next start.
    pub(crate) fn note_shortage(&self, limit: u64) -> Result<()> {
        create(&self.dir.join(format!("{LIMIT}_{limit}"))).map(drop)
    }

    pub(crate) fn had_shortage(&self, limit: u64) -> bool {
        self.dir.join(format!("{LIMIT}_{limit}")).exists()
    }

    pub(crate) fn forget_shortages(&self) {
        self.sweep(|owner| owner == LIMIT);
    }

    /// Deletes the files of these ranks that this node has no link to. Another node may have one.
    pub(crate) fn sweep_ranks(&self, is_chosen: impl Fn(u32) -> bool) {
        self.sweep(|owner| owner.parse().is_ok_and(&is_chosen));
    }

    /// Deletes this node's replicas that have no link. Its agent must not be serving.
    pub(crate) fn sweep_replicas(&self) {
        self.sweep(|owner| owner == node_name());
    }

    fn sweep(&self, is_chosen: impl Fn(&str) -> bool) {
        let Ok(entries) = fs::read_dir(&self.dir) else { return };
        let entries: Vec<_> = entries.flatten().collect();
        let mut linked = BTreeSet::new();
        collect_links(&self.ram_dir, &mut linked);
        for entry in entries.iter().filter(|entry| !linked.contains(&entry.file_name())) {
            if entry
                .file_name()
                .to_string_lossy()
                .rsplit_once('_')
                .is_some_and(|it| is_chosen(it.0))
                && let Err(e) = files::remove(&entry.path())
            {
                tracing::warn!("{}", e.chain());
            }
        }
        let _ = fs::remove_dir(&self.dir); // Unless it is still in use.
    }
}

/// In place of an owner, in the name of a note about a memory limit.
const LIMIT: &str = "limit";

/// This user's private directory for temporary files on a disk.
fn temporary() -> Option<PathBuf> {
    let on_disk = [std::env::temp_dir(), "/var/tmp".into()].into_iter().filter(|it| !is_memory(it));
    on_disk
        .map(|root| user_dir(&root, sys::files_uid()))
        .find(|dir| make_root(dir).is_ok() && !dir.is_symlink())
}

fn node_name() -> String {
    format!("node-{}", sys::host())
}

fn create(path: &Path) -> Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600);
    in_its_directory(path, true, || true, || options.open(path))?.at("create", path)
}

/// Adds the file names of the targets of all links below `dir`.
fn collect_links(dir: &Path, names: &mut BTreeSet<std::ffi::OsString>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_links(&entry.path(), names)
        } else {
            names.extend(target(&entry.path()).and_then(|it| Some(it.file_name()?.into())))
        }
    }
}

/// The file behind `path`, if that is a link of this module.
pub(crate) fn target(path: &Path) -> Option<PathBuf> {
    fs::read_link(path).ok().filter(|it| is_overflow_file(it))
}

/// Whether `path` is a link whose file was deleted, as with the run's folder.
pub(super) fn is_lost(path: &Path) -> bool {
    target(path).is_some_and(|file| file.try_exists().is_ok_and(|exists| !exists))
}

/// Deletes a name of the RAM tier, and the file behind it. Another user's link is not followed.
pub(crate) fn remove(path: &Path) -> Result<()> {
    if let Some(file) = target(path)
        && fs::symlink_metadata(path).is_ok_and(|link| link.uid() == sys::files_uid())
    {
        files::remove(&file)?;
    }
    files::remove(path)
}
