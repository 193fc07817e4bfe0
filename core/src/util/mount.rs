//! What differs on file systems that several hosts have mounted.
//!
//! An NFS client remembers for up to a minute that a name was missing, or which file it led to. Opening the
//! name's directory makes the client ask the server again (close-to-open consistency, nfs(5)).
//!
//! # Invariants
//!
//! - Unless its file system is local, a name counts as missing only after its directory was opened.
//! - A stale handle counts as a missing file only if the name is gone. A stale mount is an error.

use std::{fs, io, path::Path, time::Duration};

use super::{
    clock::{Clock, Deadline, SystemClock},
    free_name::{is_by_program, is_fuse},
};

/// The `statfs` types of tmpfs, ramfs, ext4, XFS, Btrfs, ZFS, F2FS, overlayfs and bcachefs.
const LOCAL: [u64; 9] = [
    0x0102_1994,
    0x8584_58F6,
    0xEF53,
    0x5846_5342,
    0x9123_683E,
    0x2FC1_2FC1,
    0xF2F5_2010,
    0x794C_7630,
    0xCA45_1A4E,
];

/// Whether `path`, or the nearest directory above it, is on a file system that is known to be local. On any
/// other one, locks and leases may say nothing about other hosts.
#[must_use]
pub fn is_local(path: &Path) -> bool {
    let stat = path.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok());
    stat.as_ref().is_some_and(has_one_host)
}

fn has_one_host(stat: &rustix::fs::StatFs) -> bool {
    LOCAL.contains(&(stat.f_type as u64 & 0xFFFF_FFFF))
}

/// Whether `path`, or the nearest directory above it, is on tmpfs or ramfs.
pub(crate) fn is_memory(path: &Path) -> bool {
    path.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok()).is_some_and(has_no_device)
}

/// The same for an open file.
pub(crate) fn is_in_memory(file: &fs::File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(has_no_device)
}

fn has_no_device(stat: rustix::fs::StatFs) -> bool {
    LOCAL[..2].contains(&(stat.f_type as u64 & 0xFFFF_FFFF))
}

/// The `statfs` types of NFS, Lustre, GPFS, CephFS, CIFS, SMB2, BeeGFS and WekaFS.
const REMOTE: [u64; 8] = [
    0x6969,
    0x0BD0_0BD0,
    0x4750_4653,
    0x00C3_6400,
    0xFF53_4D42,
    0xFE53_4D42,
    0x1983_0326,
    0x1803_1977,
];

/// Whether `path` is on a file system that is known to store its data on other hosts.
pub(crate) fn is_on_file_server(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| REMOTE.contains(&(stat.f_type as u64 & 0xFFFF_FFFF)))
}

/// Runs `access`, and runs it again if it has failed for what this host may only remember about `path`.
pub(crate) fn uncached<T>(path: &Path, access: &dyn Fn(&Path) -> io::Result<T>) -> io::Result<T> {
    use io::ErrorKind::{NotFound, StaleNetworkFileHandle};
    match (access(path), path.parent().filter(|parent| !parent.as_os_str().is_empty())) {
        (Err(e), Some(parent)) if matches!(e.kind(), NotFound | StaleNetworkFileHandle) => {
            let stat = rustix::fs::statfs(parent);
            if e.kind() == NotFound && stat.as_ref().is_ok_and(has_one_host) {
                return Err(e);
            }
            let is_on_fuse = || stat.map_or_else(|_| is_by_program(parent), |it| is_fuse(&it));
            match uncached(parent, &|dir| fs::read_dir(dir)) {
                Err(e) if e.kind() == NotFound => Err(e),
                Ok(_) if is_on_fuse() => wait_if_listed(parent, path).and_then(|()| access(path)),
                _ => access(path),
            }
        }
        (result, _) => result,
    }
}

/// FUSE remembers a missing name even if it lists it.
fn wait_if_listed(parent: &Path, path: &Path) -> io::Result<()> {
    let deadline = Deadline::after(&SystemClock, Duration::from_secs(10));
    let is_it = |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.path() == path);
    while fs::symlink_metadata(path).is_err() && fs::read_dir(parent)?.any(is_it) {
        if deadline.left(&SystemClock).is_none() {
            let why = "the file system lists the file, but cannot open it: mount it with \
                       `negative_timeout=0`";
            return Err(io::Error::other(why));
        }
        SystemClock.pause(Duration::from_millis(50));
    }
    Ok(())
}

/// The entries of a directory. A missing directory has none.
pub(crate) fn entries(dir: &Path, may_be_shared: bool) -> io::Result<Vec<fs::DirEntry>> {
    let list = |dir: &Path| fs::read_dir(dir)?.collect();
    match if may_be_shared { uncached(dir, &list) } else { list(dir) } {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        other => other,
    }
}

/// `error`, or "not found" if its cause is that another host has deleted the open file at `path`.
pub(crate) fn if_deleted(error: io::Error, path: &Path) -> io::Error {
    let is_stale = error.kind() == io::ErrorKind::StaleNetworkFileHandle;
    match is_stale.then(|| uncached(path, &|path| fs::File::open(path))) {
        Some(Err(gone)) if gone.kind() == io::ErrorKind::NotFound => gone,
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn stale() -> io::Error {
        io::Error::from_raw_os_error(libc::ESTALE)
    }

    #[test]
    fn stale_nfs_handle_counts_as_a_missing_file_only_if_the_path_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(if_deleted(stale(), &dir.path().join("gone")).kind(), io::ErrorKind::NotFound);
        assert_eq!(if_deleted(stale(), dir.path()).kind(), stale().kind());
        let is_cached = Cell::new(true);
        uncached(dir.path(), &|_| if is_cached.take() { Err(stale()) } else { Ok(()) }).unwrap();
        assert_eq!(
            uncached::<()>(dir.path(), &|_| Err(stale())).unwrap_err().kind(),
            stale().kind()
        );
    }

    #[test]
    fn an_unknown_file_system_is_not_local() {
        assert!(is_local(Path::new("/dev/shm/no/such/run")));
        assert!(!is_local(Path::new("/proc")));
    }
}
