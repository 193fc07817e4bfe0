//! The common part of the RAM and disk tiers: a tier as a directory of the file system.
//!
//! This module owns names and paths, small files, listings and reads. It does not write payloads, because the
//! two tiers do that differently.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use rustix::io::Errno;

use super::{Created, Entry, Payload, Source, disk::extra};
use crate::{
    error::{Context, Error, Result},
    format::chunk::CHUNK_BYTES,
    util::{
        buffer::{ALIGN, AlignedBuf, padded},
        files::{create_staged, publish_in, remove, staging_path},
        mount,
    },
};

/// A directory that contains a tier's files. With `durable`, changes are synced.
#[derive(Debug)]
pub(crate) struct PosixDir {
    pub(crate) root: PathBuf,
    pub(crate) durable: bool,
}

impl PosixDir {
    /// The path of a name. The name may come from a file or a user, so no part of it may
    /// lead out of the root.
    pub(crate) fn path(&self, name: &str) -> Result<PathBuf> {
        let good =
            |part: &str| !part.is_empty() && part != "." && part != ".." && !part.contains('\0');
        if name.split('/').all(good) {
            Ok(self.root.join(name))
        } else {
            Err(Error::invalid(format!("{name:?} is not a valid file name inside a run's folder")))
        }
    }

    pub(crate) fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        let dest = self.path(name)?;
        // Check first, because it is cheap: most callers that find the name taken come long
        // after the file was created.
        if fs::symlink_metadata(&dest).is_ok() {
            self.confirm_parent(&dest)?;
            return Ok(Created::Exists);
        }
        self.create_new(name, bytes, None)
    }

    /// The same for a name that is most likely free. `dir` is its directory, if that is open.
    pub(crate) fn create_new(
        &self,
        name: &str,
        bytes: &[u8],
        mut dir: Option<File>,
    ) -> Result<Created> {
        let dest = self.path(name)?;
        let staged = staging_path(&self.root, "record");
        let file = create_staged(&staged)?;
        let written = file.write_all_at(bytes, 0).at("write", &staged);
        let published =
            written.and_then(|()| publish_in(&mut dir, Some(file), (&staged, &dest), self.durable));
        if published.is_err() {
            // Return the first error. A staged file that is left behind is deleted by a later sweep.
            let _ = remove(&staged);
        }
        published
    }

    pub(crate) fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let path = self.path(name)?;
        let open = |path: &Path| File::open(path);
        let file = match if self.durable { mount::uncached(&path, &open) } else { open(&path) } {
            Err(e) if e.kind() == io::ErrorKind::NotADirectory => {
                return Err(Error::NotFound { what: path.display().to_string() });
            }
            Err(e) if e.kind() != io::ErrorKind::NotFound && extra::is_lost_payload(&path) => {
                return Err(Error::NotFound {
                    what: format!("the target of {} ({e})", path.display()),
                });
            }
            other => other.at("open", &path)?,
        };
        source(file, path, self.durable)
    }

    pub(crate) fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let path = if dir.is_empty() { self.root.clone() } else { self.path(dir)? };
        let mut entries = Vec::new();
        let mut has_links = false;
        for entry in mount::entries(&path, self.durable).at("list", &path)? {
            // Names that are not UTF-8 are not ours.
            let Ok(name) = entry.file_name().into_string() else { continue };
            match entry.file_type() {
                Ok(kind) => {
                    has_links |= kind.is_symlink();
                    entries.push(Entry { name, is_dir: kind.is_dir() });
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e).at("list", &path),
            }
        }
        if has_links {
            extra::hide_lost_shards(&path, &mut entries);
        }
        entries.sort();
        Ok(entries)
    }

    /// See [`Tier::confirm`](super::Tier::confirm).
    pub(crate) fn confirm(&self, dir: &str) -> Result<()> {
        let path = self.path(dir)?;
        if self.durable { crate::util::files::sync_dir(&path) } else { Ok(()) }
    }

    pub(crate) fn confirm_parent(&self, path: &Path) -> Result<()> {
        let parent = path.parent().unwrap_or(&self.root);
        if self.durable { crate::util::files::sync_dir(parent) } else { Ok(()) }
    }

    /// Handles a `put` whose name is taken. Succeeds if the file has the payload's bytes, as after a `put`
    /// whose answer was lost or whose last sync failed.
    ///
    /// # Errors
    /// The file has other bytes.
    pub(crate) fn put_before(&self, name: &str, payload: &dyn Payload) -> Result<()> {
        let source = self.open(name)?;
        if source.len() != payload.len() || !same_bytes(&*source, payload)? {
            return Err(Error::invalid(format!(
                "{} already exists",
                self.root.join(name).display()
            )));
        }
        let path = self.path(name)?;
        payload.access().restrict(&path);
        self.confirm_parent(&path)
    }

    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        let path = self.path(name)?;
        remove(&path)?;
        if self.durable {
            crate::util::files::sync_dir(path.parent().unwrap_or(&self.root))?;
        }
        Ok(())
    }

    /// Syncs each directory once.
    pub(crate) fn delete_all(&self, names: &[String]) -> Result<()> {
        let mut paths = names.iter().map(|name| self.path(name)).collect::<Result<Vec<_>>>()?;
        paths.iter().try_for_each(|path| remove(path))?;
        paths.dedup_by(|a, b| a.parent() == b.parent());
        paths.iter().try_for_each(|path| self.confirm_parent(path))
    }

    pub(crate) fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let path = self.path(name)?;
        let file = fs::OpenOptions::new().write(true).open(&path).at("open", &path)?;
        file.write_all_at(bytes, offset).at("repair", &path)?;
        if self.durable {
            file.sync_data().at("sync", &path)?;
        }
        Ok(())
    }
}

/// Wraps a file that is open for reading. `path` is for messages.
pub(crate) fn source(file: File, path: PathBuf, may_direct: bool) -> Result<Box<dyn Source>> {
    let meta = file.metadata().map_err(|e| mount::if_deleted(e, &path)).at("stat", &path)?;
    if !meta.is_file() {
        return Err(Error::damaged(path.display().to_string(), "it is not a file"));
    }
    let direct = OnceLock::new();
    Ok(Box::new(PosixSource { file, len: meta.len(), path, direct, may_direct }))
}

pub(super) fn same_bytes(there: &dyn Source, payload: &dyn Payload) -> Result<bool> {
    let mut ours = AlignedBuf::new(1);
    let mut theirs = AlignedBuf::new(1);
    let mut offset = 0;
    while offset < payload.len() {
        let len = usize::try_from((payload.len() - offset).min(CHUNK_BYTES)).unwrap_or(0);
        theirs.ensure(padded(len));
        there.read_at(offset, &mut theirs[..padded(len)])?;
        if payload.block(offset, padded(len), &mut ours)?[..len] != theirs[..len] {
            return Ok(false);
        }
        offset += len as u64;
    }
    Ok(true)
}

struct PosixSource {
    file: File,
    len: u64,
    path: PathBuf,
    /// A second descriptor with `O_DIRECT`, opened at the first read that misses the page cache.
    direct: OnceLock<Option<File>>,
    may_direct: bool,
}

impl PosixSource {
    fn direct(&self) -> Option<&File> {
        let open = || {
            let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
            fs::OpenOptions::new().read(true).custom_flags(flags).open(self.opened()).ok()
        };
        self.direct.get_or_init(open).as_ref()
    }

    /// A path to the open file that stays valid when the file is renamed.
    fn opened(&self) -> PathBuf {
        use std::os::fd::AsRawFd;
        PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }
}

impl Source for PosixSource {
    fn len(&self) -> u64 {
        self.len
    }

    /// Whether all pages of a range are in memory. Such reads copy from the page cache. Other reads bypass
    /// the cache, which is faster with NVMe and leaves the cache to the data loader.
    fn is_cached(&self, offset: u64, len: usize) -> bool {
        let pages = || crate::util::sys::cached_pages(&self.file, offset, len as u64);
        offset.checked_add(len as u64).is_some_and(|end| end <= self.len)
            && (!self.may_direct
                || pages()
                    .is_some_and(|n| n >= (len as u64).div_ceil(crate::util::sys::page_bytes())))
    }

    fn file(&self) -> Option<&File> {
        Some(&self.file)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let there = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let want = into.len().min(there);
        let aligned = offset.is_multiple_of(ALIGN as u64)
            && into.len().is_multiple_of(ALIGN)
            && into.as_ptr().addr().is_multiple_of(ALIGN);
        if self.may_direct
            && aligned
            && !self.is_cached(offset, want)
            && let Some(direct) = self.direct()
        {
            match read_direct(direct, offset, into, want) {
                Ok(()) => return Ok(()),
                Err(Errno::INVAL) => {} // Needs more alignment, or the file shrank. Use a plain read.
                Err(e) => {
                    return Err(mount::if_deleted(e.into(), &self.path)).at("read", &self.path);
                }
            }
        }
        match self.file.read_exact_at(&mut into[..want], offset) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Err(Error::damaged(
                self.path.display().to_string(),
                "it was truncated after it was opened",
            )),
            other => other.map_err(|e| mount::if_deleted(e, &self.path)).at("read", &self.path),
        }
    }
}

/// Reads aligned blocks until `want` bytes are there. The last read may return less, at the end of the file.
fn read_direct(file: &File, offset: u64, into: &mut [u8], want: usize) -> Result<(), Errno> {
    let mut done = 0;
    while done < want {
        let n = rustix::io::pread(file, &mut into[done..], offset + done as u64)?;
        if n == 0 || (done + n < want && n % ALIGN != 0) {
            return Err(Errno::INVAL); // The file was truncated meanwhile. The plain read explains that.
        }
        done += n;
    }
    Ok(())
}

/// Checks that the root of a tier can be written, and creates it if it is missing. Then a file in its place,
/// or a missing permission, is reported at once and not at the first save.
pub(crate) fn usable_root(root: &Path, durable: bool) -> Result<()> {
    if let Ok(meta) = fs::metadata(root)
        && !meta.is_dir()
    {
        return Err(Error::invalid(format!(
            "{} is a file: the destination must be a directory (tierkeep creates a missing one)",
            root.display()
        )));
    }
    crate::util::files::make_dirs(root, durable)?;
    let probe = staging_path(root, "probe");
    let file = create_staged(&probe)?;
    drop(file);
    remove(&probe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_truncated_during_a_read_is_reported_as_corrupt() {
        let dir = crate::testing::folders::ram();
        let path = dir.path().join("slot");
        let file = create_staged(&path).expect("create");
        file.set_len(8 << 12).expect("set the length");
        for may_direct in [false, true] {
            let read = source(File::open(&path).expect("open"), path.clone(), may_direct);
            let read = read.expect("a source");
            assert!(may_direct || read.is_cached(0, 8 << 12));
            let mut into = AlignedBuf::new(4 << 12);
            read.read_at(4 << 12, &mut into).expect("it is whole");
            file.set_len(5 << 12).expect("set the length");
            let cut = read.read_at(4 << 12, &mut into);
            assert!(matches!(cut, Err(Error::Damaged { .. })), "{cut:?}");
            file.set_len(8 << 12).expect("set the length");
        }
    }
}
