//! Renames a file to a name that must be free, on any file system.
//!
//! Local disks and tmpfs have a rename that refuses a taken name. NFS does not, but its hard links refuse
//! one too. Mounts of buckets and drives (rclone, gcsfuse, Google Drive) have neither. There the writer
//! locks the directory, checks that the name is free, and then renames.
//!
//! # Limits of such mounts
//!
//! - The lock works on one host only. If two hosts create one name at the same moment, both calls
//!   succeed, and the file of the later one remains. So only one host at a time may write a run there.
//! - A sync returns when the mount has the bytes. Only the mount knows when the bucket behind it has
//!   them.
//! - Deleting a file truncates it for processes that are reading it. A reader notices that and reads
//!   another copy.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Once,
};

use rustix::{
    fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with},
    io::Errno,
};

use super::mount_table::mount_of;

/// The type that `statfs` returns for a file system in user space.
const FUSE: i128 = 0x6573_5546;

/// Renames `from` to `to`. Fails with [`io::ErrorKind::AlreadyExists`] if that name is taken.
pub(crate) fn rename_to_free_name(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => link_then_unlink(from, to),
        other => other.map_err(io::Error::from),
    }
}

#[allow(clippy::disallowed_methods)] // Part of the rename in `util::files`, which syncs.
fn link_then_unlink(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(e) if has_no_links(&e, from) => check_then_rename(from, to),
        linked => linked.and_then(|()| fs::remove_file(from)),
    }
}

/// True if the error means that the file system has no hard links. rclone returns an I/O error instead.
fn has_no_links(error: &io::Error, path: &Path) -> bool {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::ENOSYS | libc::EOPNOTSUPP) => true,
        Some(libc::EIO) => is_by_program(path),
        _ => false,
    }
}

/// True if a program provides this file system, as rclone and gcsfuse do.
pub(crate) fn is_by_program(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| is_fuse(&stat))
}

pub(super) fn is_fuse(stat: &rustix::fs::StatFs) -> bool {
    i128::from(stat.f_type) == FUSE
}

#[allow(clippy::disallowed_methods)] // The name is free, and stays free while the lock is held.
fn check_then_rename(from: &Path, to: &Path) -> io::Result<()> {
    static WARNED: Once = Once::new();
    let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    let dir = File::open(parent.unwrap_or(Path::new(".")))?;
    flock(&dir, FlockOperation::LockExclusive)?;
    match fs::symlink_metadata(to) {
        Ok(_) => return Err(io::ErrorKind::AlreadyExists.into()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(e),
    }
    fs::rename(from, to)?;
    WARNED.call_once(|| {
        tracing::warn!(
            "{} is on {}, which cannot rename without replacing: let only one host at a time write \
             runs there, or give the URL of the bucket itself, as in s3://bucket/run",
            to.display(),
            mount_of(to)
        );
    });
    Ok(())
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Files of a test's own.
mod tests {
    use super::*;

    #[test]
    fn only_one_of_several_racing_renames_gets_the_name() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("name");
        let rename = |number: u32| {
            let from = dir.path().join(format!("from-{number}"));
            fs::write(&from, number.to_string()).unwrap();
            match check_then_rename(&from, &to) {
                Ok(()) => Some(number),
                Err(e) => {
                    assert_eq!(e.kind(), io::ErrorKind::AlreadyExists);
                    None
                }
            }
        };
        for _ in 0..50 {
            let first: Vec<u32> = std::thread::scope(|scope| {
                let writers: Vec<_> = (0..8).map(|n| scope.spawn(move || rename(n))).collect();
                writers.into_iter().filter_map(|writer| writer.join().unwrap()).collect()
            });
            assert_eq!(fs::read_to_string(&to).unwrap(), first[0].to_string());
            assert_eq!(first.len(), 1, "{first:?}");
            fs::remove_file(&to).unwrap();
        }
    }
}
