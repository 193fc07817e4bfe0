//! The lock that makes one live process the owner of a rank of a run.
//!
//! It is a POSIX lock (`F_SETLK`) on a file that this process opens once. A fork's child does not inherit
//! it, and a process loses it when it dies. The pid in the file is for people only.
//!
//! # Invariants
//!
//! - No two processes own the same rank of the same run on one host.
//! - Within a process, a second request for a lock is refused, or takes the lock over
//!   ([`Ownership::take_over`]). The first owner learns that from [`Ownership::is_current`].
//! - Lock files are compared by device and inode, not by path. Two paths to one file are one lock.

use std::{
    collections::HashMap,
    fs::{File, OpenOptions},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    error::{Context, Error, Result},
    ids::{Id, Rank},
    util::{
        clock::{Clock, Deadline},
        files::make_dirs,
        free_name::mount_of,
        notify::locked,
        sys,
    },
};

#[derive(Debug)]
struct Owned {
    /// Kept open but never read, because closing any descriptor of the file would drop the lock.
    _file: File,
    /// The process that has the lock. A fork's child inherits this table, but not the locks.
    pid: u32,
    /// The generation of the current owner. Every [`Ownership`] has a reference, and compares it at each
    /// save. It does not lock the table for that, because the table is locked while a directory may be
    /// slow to answer.
    generation: Arc<AtomicU64>,
}

/// Device and inode of a file.
pub(crate) type FileId = (u64, u64);

#[derive(Debug, Default)]
struct Table {
    /// The inode of an entry cannot be reused for another file, because the file is open.
    owned: HashMap<FileId, Owned>,
    generations: u64,
}

static TABLE: LazyLock<Mutex<Table>> = LazyLock::new(Mutex::default);

/// What a request does if this process has the lock already, and whether it writes the pid into the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockMode {
    Refused,
    TakesOver,
    TakesOverEmpty,
}

/// The right to write as one rank of a run. Dropping it releases the lock, unless another handle has
/// taken it over.
#[derive(Debug)]
pub struct Ownership {
    id: FileId,
    generation: u64,
    in_force: Arc<AtomicU64>,
    pid: u32,
    /// True after the lock was released. Another process may have it now.
    released: AtomicBool,
}

impl Ownership {
    /// Takes the lock at `path`. If another process has it, waits up to `wait`, because a job that was
    /// killed a moment ago may still be exiting. `what` names the rank in the error.
    ///
    /// # Errors
    /// [`Error::Fenced`] with the pid of the owner, which may be this process.
    pub fn take(path: &Path, what: &str, wait: Duration, clock: &dyn Clock) -> Result<Self> {
        Self::wait_for(path, what, wait, clock, LockMode::Refused)
    }

    /// As [`take`](Self::take), but takes the lock over at once if this process has it. This happens when
    /// a cell of a notebook runs twice.
    ///
    /// # Errors
    /// [`Error::Fenced`] with the pid of the owner.
    pub fn take_over(path: &Path, what: &str, wait: Duration, clock: &dyn Clock) -> Result<Self> {
        Self::wait_for(path, what, wait, clock, LockMode::TakesOver)
    }

    /// As [`take_over`](Self::take_over), for a file on tmpfs. The file stays empty, because a text would
    /// take a page of memory.
    pub(crate) fn beside_slots(
        path: &Path,
        what: &str,
        wait: Duration,
        clock: &dyn Clock,
    ) -> Result<Self> {
        Self::wait_for(path, what, wait, clock, LockMode::TakesOverEmpty)
    }

    fn wait_for(
        path: &Path,
        what: &str,
        wait: Duration,
        clock: &dyn Clock,
        how: LockMode,
    ) -> Result<Self> {
        make_dirs(path.parent().unwrap_or(path), false)?;
        let deadline = Deadline::after(clock, wait);
        loop {
            match Self::try_take(path, how)? {
                Ok(owned) => return Ok(owned),
                Err(pid) if deadline.left(clock).is_none() => {
                    return Err(Error::Fenced {
                        why: format!(
                            "{what} is owned by live process {pid} ({}): stop that process, or give \
                             this one another rank or destination",
                            path.display()
                        ),
                    });
                }
                Err(_) => clock.pause(Duration::from_millis(20)),
            }
        }
    }

    /// Tries once. The inner `Err` has the pid of the process that has the lock.
    fn try_take(path: &Path, how: LockMode) -> Result<Result<Self, i32>> {
        let me = std::process::id();
        let mut table = locked(&TABLE);
        table.generations += 1;
        let generation = table.generations;
        // Check this before opening the file, because closing a second descriptor would drop the lock.
        if let Some(id) = file_id(path)?
            && let Some(owned) = table.owned.get_mut(&id).filter(|o| o.pid == me)
        {
            if how == LockMode::Refused {
                return Ok(Err(me.cast_signed()));
            }
            owned.generation.store(generation, Ordering::Release);
            let in_force = owned.generation.clone();
            return Ok(Ok(Self::new(id, generation, in_force)));
        }
        let mut open = OpenOptions::new();
        open.read(true).write(true).create(true).truncate(false);
        let file = sys::open_regular(&mut open, path).at("open", path)?;
        if let sys::Lock::HeldBy(pid) = sys::lock(&file).map_err(|e| refused(e, path))? {
            return Ok(Err(pid));
        }
        let id = id_of(&file.metadata().at("stat", path)?);
        if file_id(path)? != Some(id) {
            return Ok(Err(0)); // Removed between the two calls: nobody else would use this file.
        }
        if how != LockMode::TakesOverEmpty {
            let text = format!("{me}\n");
            // An agent finds its own pid here. Truncating frees a block, which waits for a busy disk.
            let mut old = [0; 16];
            if !file.read_at(&mut old, 0).is_ok_and(|len| old[..len] == *text.as_bytes()) {
                file.set_len(0)
                    .and_then(|()| file.write_all_at(text.as_bytes(), 0))
                    .at("write", path)?;
            }
        }
        let in_force = Arc::new(AtomicU64::new(generation));
        let owned = Owned { _file: file, pid: me, generation: in_force.clone() };
        // A fork's child may find its parent's entry here. Closing that descriptor would drop the new lock.
        std::mem::forget(table.owned.insert(id, owned));
        Ok(Ok(Self::new(id, generation, in_force)))
    }

    fn new(id: FileId, generation: u64, in_force: Arc<AtomicU64>) -> Self {
        let released = AtomicBool::new(false);
        Self { id, generation, in_force, pid: std::process::id(), released }
    }

    /// Device and inode of the lock file.
    pub(crate) fn id(&self) -> FileId {
        self.id
    }

    /// True until another handle in this process takes the lock over. Always false in a fork's child.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.pid == std::process::id() && self.in_force.load(Ordering::Acquire) == self.generation
    }
}

impl Ownership {
    /// Releases the lock now, although this value still exists. Another process can then take the rank.
    /// Does nothing if another handle of this process has taken the lock over.
    pub(crate) fn release(&self) {
        if self.pid != std::process::id() {
            return;
        }
        let mut table = locked(&TABLE);
        let is_released = self.released.swap(true, Ordering::AcqRel);
        if !is_released && self.in_force.load(Ordering::Acquire) == self.generation {
            // Close the file while the table is locked. Otherwise a thread that opens it meanwhile would
            // lose its new lock.
            table.owned.remove(&self.id);
        }
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        self.release();
    }
}

fn refused(source: std::io::Error, path: &Path) -> Error {
    match source.raw_os_error() {
        Some(libc::ENOSYS | libc::ENOLCK | libc::EOPNOTSUPP) => Error::invalid(format!(
            "could not lock {}, because {} has no file locks ({source}): mount Lustre with `flock` or \
             `localflock`, and NFS with `vers=4` or `local_lock=posix`. Or give the run as a file:// URL, \
             which needs no locks there",
            path.display(),
            mount_of(path),
        )),
        _ => Error::Io { what: format!("lock {}", path.display()), source },
    }
}

/// True if a live process, this one included, has the lock at `path`.
///
/// # Errors
/// The file system failed.
pub fn is_held(path: &Path) -> Result<bool> {
    Ok(holder(path)?.is_some())
}

/// Which process has a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Holder {
    ThisProcess,
    OtherProcess,
}

/// `None` if the lock at `path` is free.
pub(crate) fn holder(path: &Path) -> Result<Option<Holder>> {
    let table = locked(&TABLE);
    let Some(id) = file_id(path)? else { return Ok(None) };
    if table.owned.get(&id).is_some_and(|o| o.pid == std::process::id()) {
        return Ok(Some(Holder::ThisProcess));
    }
    match sys::open_regular(OpenOptions::new().read(true), path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).at("open", path),
        Ok(file) => {
            Ok(sys::holder(&file).at("check the lock on", path)?.map(|_| Holder::OtherProcess))
        }
    }
}

/// The lock file of a rank, for the run in this directory.
pub(crate) fn rank_lock(destination: &Path, rank: Rank) -> PathBuf {
    destination.join(format!("_locks/rank-{:06}", rank.0))
}

/// Directory in a run's ram tier with a lock for each live rank that has no agent.
pub(crate) const LIVE: &str = "_live";

/// The lock beside a rank's slots.
pub(crate) fn live_lock(ram_dir: &Path, rank: Rank) -> PathBuf {
    ram_dir.join(format!("{LIVE}/{:06}", rank.0))
}

fn id_of(meta: &std::fs::Metadata) -> FileId {
    (meta.dev(), meta.ino())
}

fn file_id(path: &Path) -> Result<Option<FileId>> {
    match std::fs::metadata(path) {
        Ok(meta) => Ok(Some(id_of(&meta))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).at("stat", path),
    }
}

pub(crate) fn start_lock_path(destination: &Path, start: &Id) -> PathBuf {
    destination.join(format!("_locks/start-{start}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock::SystemClock;

    #[test]
    fn two_spellings_of_one_path_are_one_lock() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(dir.path(), dir.path().join("link")).unwrap();
        let (path, again) = (dir.path().join("lock"), dir.path().join("link/lock"));
        let first = Ownership::take(&path, "it", Duration::ZERO, &SystemClock).unwrap();
        let refused = Ownership::take(&again, "it", Duration::ZERO, &SystemClock).unwrap_err();
        assert!(refused.to_string().contains(&std::process::id().to_string()), "{refused}");
        assert!(first.is_current() && is_held(&again).unwrap());
        let second = Ownership::take_over(&again, "it", Duration::ZERO, &SystemClock).unwrap();
        assert!(second.is_current() && !first.is_current());
        drop(first);
        assert!(second.is_current() && is_held(&path).unwrap());
        drop(second);
        assert!(!is_held(&path).unwrap());
    }

    #[test]
    fn dropping_a_released_lock_does_not_affect_the_next_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let first = Ownership::take(&path, "it", Duration::ZERO, &SystemClock).unwrap();
        first.release();
        assert!(!is_held(&path).unwrap());
        let second = Ownership::take(&path, "it", Duration::ZERO, &SystemClock).unwrap();
        first.release();
        drop(first);
        assert!(second.is_current() && is_held(&path).unwrap());
    }
}
