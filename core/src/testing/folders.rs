//! Makes and deletes the folders of tests.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Each try that fails has met a new file, and a run that is idle writes only a few.
const TRIES: usize = 1000;

/// Tests that run at the same time need this much together. A container has 64 MB by default.
const SHARED_BYTES_MIN: u64 = 1 << 30;

/// Where tests put their RAM tiers: in `/dev/shm`, or among the temporary files if that is too small.
/// Mapped files behave as shared memory does, except that they get no huge pages and are not pinned.
#[must_use]
pub fn ram_parent() -> PathBuf {
    let shared = Path::new("/dev/shm");
    let bytes = rustix::fs::statvfs(shared).map_or(0, |system| system.f_blocks * system.f_frsize);
    if bytes >= SHARED_BYTES_MIN { shared.into() } else { std::env::temp_dir() }
}

/// A new folder for a RAM tier.
///
/// # Panics
/// If it cannot be made.
#[must_use]
pub fn ram() -> tempfile::TempDir {
    let folder = tempfile::Builder::new().prefix("tierkeep-test-").tempdir_in(ram_parent());
    folder.expect("a folder for the RAM tier")
}

/// Lets a test use 32 MiB of `/dev/shm` itself, while it keeps the result. If that is small, such tests
/// take turns, also with those in Python.
///
/// # Errors
/// There is no `/dev/shm`.
pub fn reserve_shared_memory() -> io::Result<fs::File> {
    let folder = fs::File::open("/dev/shm")?;
    if ram_parent() != Path::new("/dev/shm") {
        folder.lock()?;
    }
    Ok(folder)
}

/// As [`fs::remove_dir_all`], which fails if a background thread adds a file meanwhile.
///
/// # Errors
/// The folder does not exist, or cannot be deleted.
pub fn remove(folder: impl AsRef<Path>) -> io::Result<()> {
    for _ in 1..TRIES {
        match fs::remove_dir_all(&folder) {
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            result => return result,
        }
    }
    fs::remove_dir_all(folder)
}
