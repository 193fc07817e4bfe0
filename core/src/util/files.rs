//! Creating, replacing, moving and removing files so that a crash loses none. Only this module and
//! `free_name` rename files.
//!
//! # Invariants
//!
//! - A name appears only when the file has all its bytes. On a durable tier, the bytes are on the medium
//!   before the name is.
//! - A rename never replaces a file, except in [`write_note`].
//! - Two processes never write to the same staging file, even if both have the same pid.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::fd::IntoRawFd,
    path::{Path, PathBuf},
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{free_name::rename_to_free_name, mount::if_deleted};
use crate::error::{Context, Error, Result};

/// The directory in which files are written before they get their names. It lies in the root of a tier.
pub(crate) const STAGING: &str = "_staging";

/// A text for file names that no other caller gets, now or later: `<pid>-<8 hex>-<count>`.
///
/// The pid alone is not enough where containers share a directory: in each of them a process may have pid
/// 1, and have it again after a restart. So the text also has a random number.
pub(crate) fn writer_suffix() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let n = COUNT.fetch_add(1, Ordering::Relaxed);
    format!("{}-{n}", process_word())
}

fn process_word() -> String {
    static DRAWN: LazyLock<u32> = LazyLock::new(|| {
        let mut bytes = [0; 4];
        // Without randomness `Id::random` fails too, so no handle opens and nothing is written.
        let _ = getrandom::fill(&mut bytes);
        u32::from_ne_bytes(bytes)
    });
    format!("{}-{:08x}", std::process::id(), *DRAWN)
}

/// The path of a new file in the staging directory. No other caller gets the same path.
pub(crate) fn staging_path(root: &Path, label: &str) -> PathBuf {
    root.join(STAGING).join(format!("{label}.{}.part", writer_suffix()))
}

/// Creates a staging file, and its directory if that is missing.
///
/// If the tier's root is missing too, it is created durably. Later writes find it and sync only what is below
/// it, so a power cut would take them all.
pub(crate) fn create_staged(path: &Path) -> Result<File> {
    let open = || OpenOptions::new().read(true).write(true).create_new(true).open(path);
    match (open(), path.ancestors().nth(2).filter(|root| !root.as_os_str().is_empty())) {
        (Err(e), root) if e.kind() == io::ErrorKind::NotFound => {
            root.map_or(Ok(()), |root| make_dirs(root, true))?;
            in_its_directory(path, false, || true, open)?.at("create", path)
        }
        (opened, _) => opened.at("create", path),
    }
}

/// Gives the complete file `staged` the name `dest`, unless that name is taken. Then `staged` is removed.
///
/// Each step prevents one kind of loss, and they happen in this order:
///
/// - `sync_data`: after a power cut, the name could exist without the bytes.
/// - `close`, with its result: some network file systems report a failed write only here.
/// - A rename that does not replace: two writers may use the same name.
/// - A sync of the directory: after a power cut, the name could be missing although this call succeeded.
///
/// `file` is `None` for a slot that stays open and mapped. `durable` is false on tmpfs, where a sync has
/// no effect.
pub(crate) fn publish(
    file: Option<File>,
    staged: &Path,
    dest: &Path,
    durable: bool,
) -> Result<Created> {
    publish_in(&mut None, file, (staged, dest), durable)
}

/// The same for several files in a row. `dir` is their directory, once it is open.
pub(crate) fn publish_in(
    dir: &mut Option<File>,
    file: Option<File>,
    (staged, dest): (&Path, &Path),
    durable: bool,
) -> Result<Created> {
    if let Some(file) = file {
        if durable {
            file.sync_data().at("sync", staged)?;
        }
        close(file).at("close", staged)?;
    }
    let parent = dest.parent().unwrap_or(dest);
    let rename = || rename_to_free_name(staged, dest);
    let created = match in_its_directory(dest, durable, || staged.exists(), rename)? {
        Ok(()) => Created::New,
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Created::Exists,
        Err(e) => return Err(e).at("publish", dest),
    };
    if created == Created::Exists {
        remove(staged)?;
    }
    if durable {
        // Sync also if another process created the name a moment ago, because the caller relies on it
        // from now on.
        sync_open_dir(dir, parent)?;
    }
    Ok(created)
}

/// A new file outside any tier, written next to its destination. [`appear`](Self::appear) gives the
/// complete file its name. If that is not called, nothing remains.
#[derive(Debug)]
pub struct Staged {
    file: Option<File>,
    path: PathBuf,
    dest: PathBuf,
}

impl Staged {
    /// Creates the staging file for `dest`.
    ///
    /// # Errors
    /// The name is taken, or its directory is missing or not writable.
    pub fn beside(dest: &Path) -> Result<Self> {
        let dest = crate::util::parse::absolute_path(dest)?;
        if fs::symlink_metadata(&dest).is_ok() {
            return Err(Error::invalid(format!("{} already exists", dest.display())));
        }
        let Some(name) = dest.file_name() else {
            return Err(Error::invalid(format!("{} is not the name of a file", dest.display())));
        };
        let name = format!(".{}.{}.part", name.to_string_lossy(), writer_suffix());
        let path = dest.with_file_name(name);
        let open = OpenOptions::new().read(true).write(true).create_new(true).open(&path);
        Ok(Self { file: Some(open.at("create", &path)?), path, dest })
    }

    /// The open file.
    ///
    /// # Errors
    /// None: a staged file is open until it appears.
    pub fn file(&self) -> Result<&File> {
        self.file
            .as_ref()
            .ok_or_else(|| Error::Bug("a temporary file was used after it was closed".into()))
    }

    /// The path of the staging file, for messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Syncs the file and gives it its name.
    ///
    /// # Errors
    /// Another file has taken the name meanwhile, or the file system failed.
    pub fn appear(mut self) -> Result<()> {
        match publish(self.file.take(), &self.path, &self.dest, true)? {
            Created::New => Ok(()),
            Created::Exists => {
                Err(Error::invalid(format!("{} already exists", self.dest.display())))
            }
        }
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // After `appear` there is no staging file. One that cannot be removed now is only a hidden file.
        let _ = remove(&self.path);
    }
}

/// Replaces a file outside any tier. A reader always sees either the old file or the complete new one.
/// Only one process may write this file. If the file already has these bytes, nothing is written.
///
/// # Errors
/// The file system failed, or refused the write.
#[allow(clippy::disallowed_methods)] // The replaced file is never part of a checkpoint.
pub fn write_note(dest: &Path, bytes: &[u8]) -> Result<()> {
    if fs::read(dest).is_ok_and(|there| there == bytes) {
        return Ok(());
    }
    let name = dest.file_name().unwrap_or_default().to_string_lossy();
    let staged = dest.with_file_name(format!(".{name}.{}.part", writer_suffix()));
    let written = || -> Result<()> {
        let mut file = create_staged(&staged)?;
        file.write_all(bytes).at("write", &staged)?;
        file.sync_data().at("sync", &staged)?;
        fs::rename(&staged, dest).at("write", dest)?;
        sync_dir(dest.parent().unwrap_or(dest))
    };
    written().inspect_err(|_| {
        let _ = remove(&staged); // If it cannot be removed, only a hidden file remains.
    })
}

/// Gives `dest` its content at once, for a file that need not survive a power cut.
#[allow(clippy::disallowed_methods, reason = "nothing depends on the file after a crash")]
pub(crate) fn publish_unsynced(dest: &Path, bytes: &[u8]) -> Result<()> {
    let staged = dest.with_file_name(format!(".{}.part", writer_suffix()));
    let written = fs::write(&staged, bytes).and_then(|()| fs::rename(&staged, dest));
    written.inspect_err(|_| drop(remove(&staged))).at("write", dest)
}

/// Gives each file at or below `from` a second name at or below `to`, unless that name is taken.
#[allow(clippy::disallowed_methods, reason = "the files are synced, and so is each new directory")]
pub(crate) fn link_tree(from: &Path, to: &Path) -> Result<()> {
    if !from.symlink_metadata().at("read", from)?.is_dir() {
        return match fs::hard_link(from, to) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked.at("link", from),
        };
    }
    make_dirs(to, true)?;
    for entry in fs::read_dir(from).at("list", from)? {
        let name = entry.at("list", from)?.file_name();
        link_tree(&from.join(&name), &to.join(&name))?;
    }
    sync_dir(to)
}

/// Moves a synced file over `to`, atomically and durably.
#[allow(clippy::disallowed_methods, reason = "the directory is synced")]
pub(crate) fn replace_file(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).at("replace", to)?;
    sync_dir(to.parent().unwrap_or(to))
}

/// Moves a file to a name that is free, and syncs both directories if `durable`.
pub(crate) fn move_file(from: &Path, to: &Path, durable: bool) -> Result<()> {
    let rename = || rename_to_free_name(from, to);
    let moved = in_its_directory(to, durable, || from.exists(), rename)?;
    moved.with_context(|| format!("move {} to {}", from.display(), to.display()))?;
    if durable {
        sync_dir(to.parent().unwrap_or(to))?;
        sync_dir(from.parent().unwrap_or(from))?;
    }
    Ok(())
}

/// Runs `operation`, which creates `path`. While the directory is missing, makes it and runs `operation`
/// again, as long as `can_help` returns true.
///
/// Any process removes empty directories of steps that it finds, so the new directory may be gone again.
pub(crate) fn in_its_directory<T>(
    path: &Path,
    durable: bool,
    can_help: impl Fn() -> bool,
    operation: impl Fn() -> io::Result<T>,
) -> Result<io::Result<T>> {
    for _ in 0..REMOVALS_MAX {
        match operation() {
            Err(e) if e.kind() == io::ErrorKind::NotFound && can_help() => {
                make_dirs(path.parent().unwrap_or(path), durable)?;
            }
            other => return Ok(other),
        }
    }
    Ok(operation())
}

/// How often in a row another process may remove a directory that is being made. More have another cause.
const REMOVALS_MAX: usize = 100;

/// Creates a directory and its missing parents. On a durable tier, syncs the parent of each new
/// directory.
///
/// Any process removes empty directories of steps that it finds. So a directory may disappear right after
/// this call has found or made it, and the call starts again from the top.
pub(crate) fn make_dirs(path: &Path, durable: bool) -> Result<()> {
    let mut tries = 0;
    loop {
        match make_missing_dirs(path, durable) {
            Err(Error::Io { source, .. })
                if source.kind() == io::ErrorKind::NotFound && tries < REMOVALS_MAX =>
            {
                tries += 1;
            }
            other => return other,
        }
    }
}

fn make_missing_dirs(path: &Path, durable: bool) -> Result<()> {
    let mut missing = Vec::new();
    let mut at = path;
    while !at.is_dir() {
        missing.push(at);
        match at.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => at = parent,
            _ => break,
        }
    }
    for dir in missing.into_iter().rev() {
        match fs::create_dir(dir) {
            Ok(()) => {}
            // If another process has removed the directory again, continue: the next step fails with
            // `NotFound`, and the caller starts again.
            Err(e)
                if e.kind() == io::ErrorKind::AlreadyExists
                    && (dir.is_dir() || fs::symlink_metadata(dir).is_err()) => {}
            Err(e) => return Err(broken_link(dir, &e).unwrap_or(e)).at("make directory", dir),
        }
        if let (true, Some(parent)) = (durable, dir.parent()) {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            sync_dir(parent)?;
        }
    }
    Ok(())
}

/// The reason why no directory can be made at `path`, if it is a link to a place that does not exist.
fn broken_link(path: &Path, refused: &io::Error) -> Option<io::Error> {
    let target = fs::read_link(path).ok().filter(|_| !path.exists())?;
    let why = format!(
        "it is a link to {}, which does not exist: make that directory, or mount its disk",
        target.display()
    );
    Some(io::Error::new(refused.kind(), why))
}

/// Syncs the entries of a directory.
pub(crate) fn sync_dir(path: &Path) -> Result<()> {
    sync_open_dir(&mut None, path)
}

fn sync_open_dir(dir: &mut Option<File>, path: &Path) -> Result<()> {
    let opened = dir.take().map_or_else(|| File::open(path), Ok);
    match opened.and_then(|opened| dir.insert(opened).sync_all()).map_err(|e| if_deleted(e, path)) {
        // SMB and some FUSE mounts cannot sync a directory. Their servers store a name before they answer.
        Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => Ok(()),
        // Garbage collection has removed the directory, which was empty after our file left it. There is
        // nothing to sync.
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.at("sync directory", path),
    }
}

/// Removes a file, or a directory with all that it holds. Succeeds if it does not exist.
pub(crate) fn remove_tree(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => remove(path),
        other => other.at("delete", path),
    }
}

/// Removes a file or an empty directory. Succeeds, without removing anything, if it does not exist or is
/// not empty.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let answer = match fs::remove_file(path) {
        // For a directory, Linux returns EISDIR, and POSIX also allows EPERM.
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::IsADirectory | io::ErrorKind::PermissionDenied
            ) =>
        {
            match fs::symlink_metadata(path) {
                Ok(meta) if meta.is_dir() => fs::remove_dir(path),
                // Another process has removed it meanwhile.
                Err(gone) if gone.kind() == io::ErrorKind::NotFound => Ok(()),
                _ => Err(e),
            }
        }
        other => other,
    };
    match answer.map_err(|e| if_deleted(e, path)) {
        Err(e)
            if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) =>
        {
            Ok(())
        }
        // ENOTDIR: a parent in the path is a file, so `path` does not exist.
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => Ok(()),
        other => other.at("remove", path),
    }
}

fn close(file: File) -> io::Result<()> {
    let fd = file.into_raw_fd();
    // SAFETY: `file` owned `fd` and gave it up. Nothing uses `fd` after this.
    let closed = unsafe { libc::close(fd) };
    if closed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Removes the staging files of dead processes, if nobody has written to them for at least `age`. Where
/// hosts or containers share the directory, a process that seems dead here may be alive there.
pub(crate) fn sweep_dead(root: &Path, age: Duration) -> Result<()> {
    let entries = match fs::read_dir(root.join(STAGING)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other.at("list", root)?,
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let written = entry.metadata().and_then(|meta| meta.modified()).ok();
        let passed = || time_in(&root.join(STAGING))?.duration_since(written?).ok();
        if name.to_str().and_then(writer_of).is_some_and(is_dead) && passed() >= Some(age) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// The time by the clock that stamps the files in `dir`. That of a file server may differ from this host's.
fn time_in(dir: &Path) -> Option<std::time::SystemTime> {
    use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    let _ = utimensat(CWD, dir, &times, AtFlags::empty()); // Without it, files seem younger.
    fs::metadata(dir).ok()?.modified().ok()
}

/// The writer's part of a staging file's name: `12-0a1b2c3d` of `record.12-0a1b2c3d-7.part`.
fn writer_of(name: &str) -> Option<&str> {
    let word = name.strip_suffix(".part")?.rsplit('.').next()?;
    word.rsplit_once('-').map(|(writer, _count)| writer)
}

/// True if no process with this pid exists here, or if this process has the same pid but is not the
/// writer.
fn is_dead(writer: &str) -> bool {
    let Some((pid, _drawn)) = writer.split_once('-') else { return false };
    let ours = process_word();
    let same_number = ours.split_once('-').is_some_and(|(own, _)| own == pid);
    if same_number { writer != ours } else { !Path::new("/proc").join(pid).exists() }
}

/// Whether a call has created the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Created {
    /// The call has created the file.
    New,
    /// The name was taken, and the call has changed nothing. The existing file is as durable as a new
    /// one.
    Exists,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_process_id_differs_when_a_pid_is_reused() {
        let words = [writer_suffix(), writer_suffix()];
        assert_ne!(words[0], words[1]);
        let name = |word: &str| format!("rank-000001-01020304.safetensors.{word}.part");
        let writers = words.each_ref().map(|word| writer_of(&name(word)).unwrap().to_owned());
        assert_eq!(writers[0], writers[1]);
        assert!(!is_dead(&writers[0]));
        let pid = std::process::id();
        assert!(is_dead(&format!("{pid}-00000000")), "an earlier process of this number");
        assert!(!is_dead("1-00000000"), "init lives");
        assert!(is_dead("4194305-00000000"), "above the kernel's largest number");
    }

    #[test]
    fn creating_directories_tolerates_concurrent_removal_of_empty_ones() {
        let dir = tempfile::tempdir().unwrap();
        let step = dir.path().join("1");
        let attempt = dir.path().join("1/2");
        let done = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    remove(&attempt).unwrap();
                    remove(&step).unwrap();
                }
            });
            let made: Result<()> = (0..3000).try_for_each(|_| make_dirs(&attempt, false));
            let from = dir.path().join("slot");
            let to = attempt.join("payload");
            File::create(&from).unwrap();
            let moved: Result<()> = (0..3000).try_for_each(|_| {
                move_file(&from, &to, false)?;
                move_file(&to, &from, false)
            });
            done.store(true, Ordering::Relaxed);
            made.and(moved).unwrap();
        });
    }

    #[test]
    fn concurrent_removals_of_one_directory_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let step = dir.path().join("1");
        let done = std::sync::atomic::AtomicBool::new(false);
        let removes = || -> Result<()> {
            while !done.load(Ordering::Relaxed) {
                remove(&step)?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let removed: [_; 2] = std::array::from_fn(|_| scope.spawn(removes));
            for _ in 0..10_000 {
                let _ = fs::create_dir(&step); // It may still exist.
            }
            done.store(true, Ordering::Relaxed);
            removed.into_iter().for_each(|thread| thread.join().unwrap().unwrap());
        });
    }

    #[test]
    fn cleanup_removes_only_old_temporary_files_of_dead_processes() {
        let dir = tempfile::tempdir().unwrap();
        let staged = |word: &str| {
            let path = dir.path().join(STAGING).join(format!("record.{word}.part"));
            create_staged(&path).unwrap();
            path
        };
        let dead = staged("4194305-00000000-0");
        let ours = staged(&writer_suffix());
        sweep_dead(dir.path(), Duration::from_secs(60)).unwrap();
        assert!(dead.exists() && ours.exists());
        sweep_dead(dir.path(), Duration::ZERO).unwrap();
        assert!(!dead.exists() && ours.exists());
    }
}
