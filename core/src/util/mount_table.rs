//! Finds the mount that a path is on.

use std::{
    ffi::OsString,
    fs,
    os::unix::{ffi::OsStringExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

struct Mount {
    at: PathBuf,
    /// The directory of the file system that is mounted there, as the table spells it.
    root: String,
    kind: String,
}

impl Mount {
    /// The mount of a path without symbolic links.
    fn of(path: &Path) -> Option<Self> {
        let table = fs::read("/proc/self/mountinfo").ok()?;
        let text = |word| String::from_utf8_lossy(word).into_owned();
        let mounts = table.split(|byte| *byte == b'\n').filter_map(|line| {
            let mut words = line.split(|byte| *byte == b' ').skip(3);
            let root = words.next()?;
            let at = PathBuf::from(OsString::from_vec(unescaped(words.next()?)));
            let kind = words.skip_while(|word| *word != b"-").nth(1)?;
            path.starts_with(&at).then(|| Self { at, root: text(root), kind: text(kind) })
        });
        // If two mounts are at the same place, the later one hides the earlier one. `max_by_key` returns the
        // last.
        mounts.max_by_key(|mount| mount.at.as_os_str().len())
    }
}

/// `path` or the nearest directory above it that exists, without symbolic links.
fn nearest(path: &Path) -> Option<PathBuf> {
    path.ancestors().find_map(|dir| dir.canonicalize().ok())
}

/// The mount that has this path, for messages: `/mnt/drive (fuse.rclone)`.
pub(crate) fn mount_of(path: &Path) -> String {
    let mount = Mount::of(&nearest(path).unwrap_or_default());
    mount.map_or("a file system".into(), |it| format!("{} ({})", it.at.display(), it.kind))
}

/// Where the file system is mounted on which `dir` is, or would be.
pub(crate) fn mount_point(dir: &Path) -> Option<PathBuf> {
    Some(Mount::of(&nearest(dir)?)?.at)
}

/// Identifies the storage on which `dir` is, or would be, in one word. A new file system on the same device
/// is another storage, and so is another volume of the same file system.
pub(crate) fn storage_of(dir: &Path) -> Option<String> {
    let dir = nearest(dir)?;
    let device = fs::metadata(&dir).ok()?.dev();
    let id = rustix::fs::statvfs(&dir).ok()?.f_fsid;
    let root = Mount::of(&dir).map(|mount| mount.root).filter(|root| root != "/");
    Some(format!("{device}:{id}{}", root.unwrap_or_default()))
}

/// Decodes a path in the mount table, which has white space and backslashes as a backslash with three
/// octal digits.
fn unescaped(word: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = word;
    while let [first, after @ ..] = rest {
        let octal = after.get(..3).filter(|_| *first == b'\\');
        let octal = octal.and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = octal.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &after[3..] } else { after };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_is_described_by_its_path_and_file_system_type() {
        assert!(mount_of(Path::new("/proc/self/no such file")).starts_with("/proc (proc"));
        assert_eq!(unescaped(br"/my\040drive\134x"), b"/my drive\\x");
    }
}
