//! The lock that makes one live process the owner of a rank of a run.
//!
//! It is a POSIX lock (`F_SETLK`) on a file that this process opens once. A fork's child does not inherit
//! it, and a process loses it when it dies. A rank's lock also has a `lease`.
//!
//! # Invariants
//!
//! - No two processes own the same rank of the same run on one host.
//! - Within a process, a second request for a lock is refused, or takes the lock over
//!   ([`Ownership::take_over`]). The first owner learns that from [`Ownership::is_current`].
//! - A lock that is held to clean up ([`Ownership::if_free`]) is never taken over: the request waits.
//! - Lock files are compared by device and inode, not by path. Two paths to one file are one lock.
//! - A renewal that waits for a file server blocks no other lock of this process.

pub(crate) mod lease;

use std::{
    collections::HashMap,
    fs::{File, OpenOptions},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use self::lease::{Lease, Liveness, NETWORK_LEASE, Watch};
use crate::{
    error::{Context, Error, Result},
    ids::{Id, Rank},
    util::{
        clock::{Clock, Deadline},
        files::{make_dirs, remove, writer_suffix},
        mount::is_on_file_server,
        mount_table::mount_of,
        notify::{Notifier, locked},
        sys,
    },
};

/// How the file of a lock begins after [`Ownership::sign_off`].
const SIGNED_OFF: &str = "closed\n";
const POLL: Duration = Duration::from_millis(20);
/// A shorter wait is most often for a process that is exiting.
pub(crate) const LOG_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Owned {
    path: PathBuf,
    id: FileId,
    /// The only descriptor, because closing any would drop the lock. Locked before the table.
    file: Mutex<Option<File>>,
    /// Locked before `file`. `None` after the release.
    lease: Mutex<Option<Lease>>,
    released: Notifier,
    /// The process that has taken over after the lease had expired.
    successor: OnceLock<Lease>,
    /// The process that has the lock. A fork's child inherits this table, but not the locks.
    pid: u32,
    /// Its holder deletes files that the next owner would open.
    is_cleaning: bool,
    /// The generation of the current owner. Every [`Ownership`] has a reference, and compares it at each
    /// save. It does not lock the table for that, because the table is locked while a directory may be
    /// slow to answer.
    generation: AtomicU64,
}

impl Owned {
    fn is_ours(&self) -> bool {
        self.pid == std::process::id() && self.successor.get().is_none()
    }

    /// Renews the lease, or finds out who has taken over.
    fn renew(&self) -> Result<()> {
        let mut lease = locked(&self.lease);
        let Some(lease) = lease.as_mut().filter(|_| self.is_ours()) else { return Ok(()) };
        let path = &self.path;
        let mut file = locked(&self.file);
        lease.renewals += 1;
        let _ = path.parent().map(std::fs::read_dir); // Makes an NFS client look the name up again.
        let Some(id) = file_id(path)? else { return Ok(()) };
        if let Some(open) = file.as_ref().filter(|_| id == self.id) {
            let is_lost =
                |e: &std::io::Error| matches!(e.raw_os_error(), Some(libc::EIO | libc::ESTALE));
            match lease.write(open) {
                // NFS 4 revokes the lock in a long outage. Take it again, unless another process has.
                Err(e) if lease.is_remote() && is_lost(&e) => *file = None,
                written => return written.at("write", path),
            }
        }
        let table = (id != self.id).then(|| locked(&TABLE));
        if table.as_ref().is_some_and(|table| table.owned.contains_key(&id)) {
            return Ok(()); // This process has created the run again.
        }
        let open =
            sys::open_regular(OpenOptions::new().read(true).write(true), path).at("open", path)?;
        if let Some(other) = Lease::read(&open).filter(|other| other.memory != lease.memory) {
            let _ = self.successor.set(other);
        } else if id == self.id && sys::lock(&open).at("lock", path)? == sys::Lock::Taken {
            lease.write(file.insert(open)).at("write", path)?;
        }
        Ok(())
    }

    fn keep_renewing(&self, interval: Duration) {
        while self.released.seen() == 0 && self.successor.get().is_none() {
            self.released.wait(0, interval);
            if let Err(e) = self.renew() {
                tracing::debug!("could not renew a lease: {}", e.chain());
            }
        }
    }
}

/// The process that has a lock which this one wants.
struct Rival {
    /// Not positive if it is on another host or in another container.
    pid: i32,
    lease: Option<Lease>,
    /// The time of the lock file.
    written_at: Option<SystemTime>,
}

impl Rival {
    fn name(&self) -> String {
        match (&self.lease, self.pid) {
            (Some(lease), _) => format!("live {lease}"),
            (None, pid @ 1..) => format!("live process {pid}"),
            (None, _) => "a process on another host or in another container".into(),
        }
    }

    fn log_wait(&self, what: &str, wait: Duration) {
        let seconds = wait.as_secs();
        tracing::warn!(
            "{what} is locked by {}: waiting up to {seconds} s for it to end",
            self.name()
        );
    }

    fn refusal(&self, what: &str, path: &Path) -> Error {
        let who = self.name();
        let is_unknown = self.lease.is_none() && self.pid <= 0;
        let otherwise = if is_unknown { ". If its host is down, delete that file" } else { "" };
        let why = format!(
            "{what} is owned by {who} ({}): stop that process, or give this one another rank or \
             destination{otherwise}",
            path.display()
        );
        Error::Fenced { why }
    }
}

/// Device and inode of a file.
pub(crate) type FileId = (u64, u64);

#[derive(Debug, Default)]
struct Table {
    /// The inode of an entry cannot be reused for another file, because the file is open.
    owned: HashMap<FileId, Arc<Owned>>,
    generations: u64,
}

static TABLE: LazyLock<Mutex<Table>> = LazyLock::new(Mutex::default);

/// What a request does if this process has the lock already, and what it writes into the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockMode<'a> {
    Refused,
    Cleans,
    TakesOver,
    TakesOverEmpty,
    Leases(&'a Lease),
}

/// The right to write as one rank of a run. Dropping it releases the lock, unless another handle has
/// taken it over.
#[derive(Debug)]
pub struct Ownership {
    lock: Arc<Owned>,
    generation: u64,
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

    /// Takes the lock at `path` to delete what a dead owner has left. `None` if its owner is alive.
    pub(crate) fn if_free(path: &Path) -> Result<Option<Self>> {
        make_dirs(path.parent().unwrap_or(path), false)?;
        Ok(Self::try_take(path, LockMode::Cleans)?.ok())
    }

    /// As [`take`](Self::take), but takes the lock over at once if this process has it. This happens when
    /// a cell of a notebook runs twice.
    ///
    /// # Errors
    /// [`Error::Fenced`] with the pid of the owner.
    pub(crate) fn take_over(
        path: &Path,
        what: &str,
        wait: Duration,
        clock: &dyn Clock,
    ) -> Result<Self> {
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

    /// As [`take_over`](Self::take_over), with the lease `own`. Waits beyond `wait` until it is known whether
    /// the holder is alive. Calls `on_expiry` before it displaces a holder.
    pub(crate) fn lease(
        (path, own): (&Path, &Lease),
        what: &str,
        wait: Duration,
        clock: &dyn Clock,
        on_expiry: &dyn Fn() -> Result<()>,
    ) -> Result<Self> {
        make_dirs(path.parent().unwrap_or(path), false)?;
        let begun = clock.monotonic();
        let mut watch = Watch::default();
        let mut is_logged = false;
        let mut is_first_look = true;
        loop {
            let rival = match Self::try_take(path, LockMode::Leases(own))? {
                Ok(owned) => return Ok(owned),
                Err(rival) => rival,
            };
            let waited = clock.monotonic().saturating_sub(begun);
            let mut log = |who: &dyn std::fmt::Display, lease: Duration| {
                if waited >= LOG_AFTER && !std::mem::replace(&mut is_logged, true) {
                    let seconds = lease.as_secs_f64().ceil();
                    tracing::warn!(
                        "{what} is locked by {who}: waiting up to {seconds} s for its lease to expire, \
                         or {} s for it to end",
                        wait.as_secs()
                    );
                }
            };
            let may_refuse = match &rival.lease {
                Some(lease) if lease.memory != own.memory => {
                    let liveness = watch.observe(lease, waited);
                    log(lease, watch.left());
                    if liveness == Liveness::Expired {
                        tracing::warn!("taking over {what} from {lease}, which is dead or frozen");
                        on_expiry().and_then(|()| remove(path))?;
                    } else {
                        let probed_at = check_writable(path, own)?;
                        let age = rival.written_at.and_then(|it| probed_at.duration_since(it).ok());
                        if let Some(age) = age.filter(|_| is_first_look) {
                            watch.note_age(age, clock.monotonic().saturating_sub(begun));
                        }
                        is_first_look = false;
                    }
                    liveness == Liveness::Renewed
                }
                // The stored lock has no lease. If its holder is dead, an NFS 4 server frees its lock.
                None if rival.pid <= 0 && is_on_file_server(path) => {
                    log(&"a process on another host", NETWORK_LEASE);
                    waited >= NETWORK_LEASE.saturating_add(wait)
                }
                _ => true,
            };
            if may_refuse && waited >= wait {
                return Err(rival.refusal(what, path));
            }
            if waited >= LOG_AFTER && !is_logged {
                is_logged = true;
                rival.log_wait(what, wait);
            }
            clock.pause((waited / 16).clamp(POLL, 25 * POLL));
        }
    }

    fn wait_for(
        path: &Path,
        what: &str,
        wait: Duration,
        clock: &dyn Clock,
        how: LockMode<'_>,
    ) -> Result<Self> {
        make_dirs(path.parent().unwrap_or(path), false)?;
        let deadline = Deadline::after(clock, wait);
        let quiet = Deadline::after(clock, LOG_AFTER);
        let mut is_logged = false;
        loop {
            let rival = match Self::try_take(path, how)? {
                Ok(owned) => return Ok(owned),
                Err(rival) => rival,
            };
            if deadline.left(clock).is_none() {
                return Err(rival.refusal(what, path));
            }
            if quiet.left(clock).is_none() && !is_logged {
                is_logged = true;
                rival.log_wait(what, wait);
            }
            clock.pause(POLL);
        }
    }

    fn try_take(path: &Path, how: LockMode<'_>) -> Result<Result<Self, Rival>> {
        let me = std::process::id();
        let mut table = locked(&TABLE);
        table.generations += 1;
        let generation = table.generations;
        // Check this before opening the file, because closing a second descriptor would drop the lock.
        if let Some(id) = file_id(path)?
            && let Some(owned) = table.owned.get(&id).filter(|o| o.is_ours())
        {
            if owned.is_cleaning || matches!(how, LockMode::Refused | LockMode::Cleans) {
                return Ok(Err(Rival { pid: me.cast_signed(), lease: None, written_at: None }));
            }
            owned.generation.store(generation, Ordering::Release);
            return Ok(Ok(Self { lock: owned.clone(), generation }));
        }
        let mut open = OpenOptions::new();
        open.read(true).write(true).create(true).truncate(false);
        let file = sys::open_regular(&mut open, path).at("open", path)?;
        if let sys::Lock::HeldBy(pid) = sys::lock(&file).map_err(|e| refused(e, path))? {
            let lease = Lease::read(&file);
            let written_at = file.metadata().and_then(|it| it.modified()).ok();
            return Ok(Err(Rival { pid, lease, written_at }));
        }
        let id = id_of(&file.metadata().at("stat", path)?);
        if file_id(path)? != Some(id) {
            // Removed between the two calls: nobody else would use this file.
            return Ok(Err(Rival { pid: 0, lease: None, written_at: None }));
        }
        // Some FUSE mounts cannot overwrite a file. A holder without a lease is never displaced.
        let lease = match how {
            LockMode::Leases(lease) if lease.write(&file).is_ok() => Some(lease),
            _ => None,
        };
        if lease.is_none() && how != LockMode::TakesOverEmpty {
            let text = format!("{me}\n");
            // An agent finds its own pid here. Truncating frees a block, which waits for a busy disk.
            let mut old = [0; 16];
            if !file.read_at(&mut old, 0).is_ok_and(|len| old[..len] == *text.as_bytes()) {
                file.set_len(0)
                    .and_then(|()| file.write_all_at(text.as_bytes(), 0))
                    .at("write", path)?;
            }
        }
        let lock = Arc::new(Owned {
            path: path.into(),
            id,
            file: Mutex::new(Some(file)),
            lease: Mutex::new(lease.cloned()),
            released: Notifier::default(),
            successor: OnceLock::new(),
            pid: me,
            is_cleaning: how == LockMode::Cleans,
            generation: generation.into(),
        });
        if let Some(interval) = lease.map(Lease::interval) {
            let lock = lock.clone();
            let thread = std::thread::Builder::new().name("tierkeep-lease".into());
            thread.spawn(move || lock.keep_renewing(interval)).at("start a thread for", path)?;
        }
        // A fork's child may find its parent's entry here. Closing that descriptor would drop the new lock.
        std::mem::forget(table.owned.insert(id, lock.clone()));
        Ok(Ok(Self { lock, generation }))
    }

    /// Device and inode of the lock file.
    pub(crate) fn id(&self) -> FileId {
        self.lock.id
    }

    /// True until another handle or process takes the lock over. Always false in a fork's child.
    #[must_use]
    pub(crate) fn is_current(&self) -> bool {
        self.lock.is_ours() && self.lock.generation.load(Ordering::Acquire) == self.generation
    }

    /// Fails if a renewal has found that another process has taken over. Reads no file.
    pub(crate) fn check(&self) -> Result<()> {
        let Some(successor) = self.lock.successor.get() else { return Ok(()) };
        let why = format!("a newer start of the job has taken over this run ({successor})");
        Err(Error::Fenced { why })
    }

    /// The same after a renewal, because this process may have been frozen since the last one.
    pub(crate) fn confirm(&self) -> Result<()> {
        let _ = self.lock.renew(); // The caller's own write reports a broken disk.
        self.check()
    }

    /// Marks the file of a lock that is about to be released, so that nobody takes its owner for dead.
    pub(crate) fn sign_off(&self) {
        if !self.is_current() {
            return;
        }
        let mut lease = locked(&self.lock.lease);
        *lease = None;
        if let Some(file) = &*locked(&self.lock.file) {
            // The spaces replace the lease. Without the mark, other ranks only obey a SIGTERM earlier.
            let _ = file.write_all_at(format!("{SIGNED_OFF:256}").as_bytes(), 0);
        }
    }

    /// Releases the lock now, although this value still exists. Another process can then take the rank.
    /// Does nothing if another handle of this process has taken the lock over.
    pub(crate) fn release(&self) {
        let lock = &self.lock;
        if lock.pid != std::process::id() {
            return;
        }
        let mut lease = locked(&lock.lease);
        let mut file = locked(&lock.file);
        let mut table = locked(&TABLE);
        if lock.generation.load(Ordering::Acquire) == self.generation {
            // Close the file while the table is locked. Otherwise a thread that opens it meanwhile would
            // lose its new lock.
            (*lease, *file) = (None, None);
            table.owned.retain(|_, other| !Arc::ptr_eq(other, lock));
            lock.released.notify();
        }
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        self.release();
    }
}

/// Writes beside the lock at `path`. This fails or waits if the holder's renewals do. Returns the time
/// that the file system has given to the write.
fn check_writable(path: &Path, lease: &Lease) -> Result<SystemTime> {
    let probe = path.with_file_name(format!("probe-{}", writer_suffix()));
    let written = File::create_new(&probe)
        .and_then(|file| lease.write(&file).and_then(|()| file.metadata()?.modified()));
    remove(&probe).and(written.at("write", &probe))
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

/// True if the last owner of the lock at `path` has ended without [`Ownership::sign_off`].
pub(crate) fn is_abandoned(path: &Path) -> Result<bool> {
    // Closing a descriptor would drop a lock that this process has, or takes meanwhile.
    let table = locked(&TABLE);
    let Some(id) = file_id(path)? else { return Ok(false) };
    if table.owned.contains_key(&id) {
        return Ok(false);
    }
    let file = sys::open_regular(OpenOptions::new().read(true), path).at("open", path)?;
    if sys::holder(&file).at("check the lock on", path)?.is_some() {
        return Ok(false);
    }
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    let mut first = [0; SIGNED_OFF.len()];
    let len = file.read_at(&mut first, 0).at("read", path)?;
    Ok(first[..len] != *SIGNED_OFF.as_bytes())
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
    if table.owned.get(&id).is_some_and(|o| o.is_ours()) {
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
        let path = dir.path().join("lock");
        let again = dir.path().join("link/lock");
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
    fn rank_does_not_take_over_while_this_process_deletes_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let open_rank = || Ownership::beside_slots(&path, "it", Duration::ZERO, &SystemClock);
        let cleaning = Ownership::if_free(&path).unwrap().unwrap();
        assert!(open_rank().is_err() && cleaning.is_current());
        drop(cleaning);
        let rank = open_rank().unwrap();
        assert!(Ownership::if_free(&path).unwrap().is_none() && rank.is_current());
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
