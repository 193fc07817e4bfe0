//! The disk tier: a directory on a local disk or a shared file system, which survives a reboot.
//!
//! A few threads write each payload in blocks of one chunk. They write directly from the slot and bypass the
//! page cache (`O_DIRECT`), or use the page cache if the file system refuses that. Files of retired
//! checkpoints are kept and overwritten by later payloads, because overwriting allocated blocks is up to
//! twice as fast as growing a new file.
//!
//! # Invariants
//!
//! - A retired file is reused only after it was moved away from its name, if it has no other hard link
//!   and if the kernel grants a write lease on it. So no process has it open or mapped, and no
//!   hard-linked backup shares it. A lease says nothing about other hosts, so the disk must be local.
//! - A payload that is visible has its exact length, because the padding of its last block is cut off first.

pub(crate) mod extra;

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustix::{
    fs::{FallocateFlags, OFlags, fcntl_setfl},
    io::Errno,
};

use super::{
    Created, Entry, Payload, Receipt, Source, Tier, TierKind,
    directory::{PosixDir, usable_root},
    quota::Quota,
};
use crate::{
    error::{Context, Error, Result},
    format::{
        chunk::CHUNK_BYTES,
        paths::{ATTEMPTS, COMPLETE_MARK, SEAL, TOMBSTONE, parse_payload_name},
    },
    util::{
        buffer::{AlignedBuf, padded},
        clock::{Clock, SystemClock},
        failed_saves::is_full,
        files::{STAGING, create_staged, move_file, publish_in, remove, staging_path, sweep_dead},
        mount::is_local,
        mount_table::mount_point,
        notify::locked,
        sys, thread,
    },
};

/// Blocks of one payload that are written at the same time, by one thread each. Two reach the device's speed
/// on the disks that were measured (benches/README.md), and four leave room for faster disks.
const WRITERS: usize = 4;

/// Total size of the buffers for payloads that are not in mapped memory, with up to 32 such payloads at
/// a time. It is small because an agent should need little memory of its own, and one payload alone
/// still fills a disk's queue.
const BUFFERS_BYTES: u64 = 8 << 20;

/// The smallest buffer. Smaller ones would cost more system calls than the memory is worth.
const BLOCK_BYTES_MIN: u64 = 64 << 10;

/// Retired files that are kept for each rank: one that is overwritten next, and one that
/// was retired just now.
const FREE_FILES_MAX: usize = 2;

/// A tier in a directory on disk.
#[derive(Debug)]
pub struct DiskTier {
    dir: PosixDir,
    /// `Disk`, or `Object` for a directory that all nodes share.
    kind: TierKind,
    /// Bytes that must stay free on the file system.
    leaves: u64,
    quotas: Arc<[Quota]>,
    extra: Vec<extra::ExtraDisk>,
    /// See [`check_mounted`](Self::check_mounted).
    mounted_at: Option<PathBuf>,
    /// Other hosts are known to use the directory.
    has_other_hosts: AtomicBool,
    is_local: OnceLock<bool>,
    /// Then a payload's directory stays open for its manifest.
    open_dir: Mutex<Option<(PathBuf, File)>>,
}

impl DiskTier {
    /// Opens `root`, and creates it if it is missing.
    ///
    /// # Errors
    /// `root` is a file, or cannot be written.
    pub fn open(root: &Path) -> Result<Self> {
        usable_root(root, true)?;
        Ok(Self::reader(root))
    }

    /// Opens `root` for reading. Creates and tests nothing.
    #[must_use]
    pub fn reader(root: &Path) -> Self {
        let dir = PosixDir { root: root.into(), durable: true };
        let kind = TierKind::Disk;
        let leaves = 0;
        let (quotas, extra, mounted_at, has_other_hosts, is_local, open_dir) = Default::default();
        Self { dir, kind, leaves, quotas, extra, mounted_at, has_other_hosts, is_local, open_dir }
    }

    /// Opens a directory on a file system that all nodes share, to be used in place of a bucket. The first
    /// write creates the directory.
    #[must_use]
    pub(crate) fn shared(root: &Path) -> Self {
        Self { kind: TierKind::Object, ..Self::reader(root) }
    }

    /// The same tier, which refuses payloads that would leave less than `bytes` free on the disk.
    pub(crate) fn leaving(self, bytes: u64) -> Self {
        Self { leaves: bytes, ..self }
    }

    /// The same tier, which refuses payloads that exceed a quota.
    pub(crate) fn within(self, quotas: Arc<[Quota]>) -> Self {
        Self { quotas, ..self }
    }

    /// The same tier, which takes no files while the volume that it is on now is unmounted.
    pub(crate) fn on_its_volume(self) -> Self {
        Self { mounted_at: mount_point(self.root()), ..self }
    }

    /// Refuses to begin a second run beneath an empty mount point. Another volume at the same place is a
    /// replacement, and is used. Costs one `stat` while the run has its records.
    ///
    /// # Errors
    /// The error of a read-only disk, which a job outlasts.
    pub(crate) fn check_mounted(&self) -> Result<()> {
        let Some(at) = &self.mounted_at else { return Ok(()) };
        let is_above = |now: PathBuf| now != *at && at.starts_with(now);
        if self.root().join(ATTEMPTS).exists() || !mount_point(self.root()).is_some_and(is_above) {
            return Ok(());
        }
        let why = format!("{} is no longer mounted: mount it again", at.display());
        let source = io::Error::new(io::ErrorKind::ReadOnlyFilesystem, why);
        Err(Error::Io { what: format!("write to {}", self.root().display()), source })
    }

    /// Allocates the blocks of a file that will be `len` bytes long, and checks that the node and each quota
    /// have room for it. So several ranks that write at the same time see each other's files.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`]: there is no room. The caller deletes the file.
    fn take_room(&self, file: &File, len: u64) -> Result<()> {
        let has = file.metadata().at("stat a file in", self.root())?.len();
        if len <= has || (self.leaves == 0 && self.quotas.is_empty()) {
            return Ok(());
        }
        // Look first: nobody else shall find the disk full meanwhile.
        self.check_room(len, len - has)?;
        match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, len) {
            Err(Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) | Ok(()) => {}
            Err(e) => return Err(io::Error::from(e)).at("allocate a file in", self.root()),
        }
        self.check_room(len, 0)
    }

    /// Checks that the node and each quota have room for a file of `len` bytes, of which `more` have no
    /// blocks.
    fn check_room(&self, len: u64, more: u64) -> Result<()> {
        let free = free_bytes(self.root()).unwrap_or(u64::MAX).saturating_sub(more);
        let mut why = (free < self.leaves).then(|| {
            format!(
                "that would leave {free} bytes, and the node needs {}, or its kubelet kills pods: use \
                 another disk, or set TIERKEEP_DISK_FREE_MIN (for the agent, if this node has one)",
                self.leaves
            )
        });
        for quota in &*self.quotas {
            why = why.or(quota.excess(more).at("count the files of", self.root())?);
        }
        let Some(why) = why else { return Ok(()) };
        let source = io::Error::new(io::ErrorKind::StorageFull, why);
        Err(Error::Io { what: format!("write {len} bytes to {}", self.root().display()), source })
    }

    /// Another handle on the same directory, with the same limits.
    pub(crate) fn with_same_limits(&self) -> Self {
        let tier = Self::reader(self.root()).leaving(self.leaves).within(self.quotas.clone());
        Self { mounted_at: self.mounted_at.clone(), ..tier.spread_over(self.extra.clone()) }
    }

    /// The bytes of payloads that still fit. A limit that cannot be read does not count.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let free = |dir: &Path, leaves: u64| match rustix::fs::statvfs(dir) {
            Ok(stat) if stat.f_blocks > 0 => {
                stat.f_bavail.saturating_mul(stat.f_frsize).saturating_sub(leaves)
            }
            _ => u64::MAX,
        };
        // Each drive gets the same share.
        let others = if self.is_shared() { &[][..] } else { &self.extra };
        let least = others.iter().map(|(dir, leaves)| free(dir, *leaves));
        let least = least.fold(free(self.root(), self.leaves), u64::min);
        let mut spare = least.saturating_mul(1 + others.len() as u64);
        for quota in &*self.quotas {
            spare = spare.min(quota.bytes_max.saturating_sub(quota.used().unwrap_or(0)));
        }
        let retired = self.retired().unwrap_or_default();
        retired.iter().map(|(_, bytes)| *bytes).fold(spare, u64::saturating_add)
    }

    /// The bytes of payloads that would fit if the drives were empty. `None` if one does not report its size.
    pub(crate) fn capacity(&self) -> Option<u64> {
        let size = |dir: &Path, leaves: u64| {
            let stat = rustix::fs::statvfs(dir).ok()?;
            (stat.f_blocks > 0)
                .then(|| stat.f_blocks.saturating_mul(stat.f_frsize).saturating_sub(leaves))
        };
        let mut bytes = size(self.root(), self.leaves)?;
        for (dir, leaves) in &*self.extra {
            bytes = bytes.saturating_add(size(dir, *leaves)?);
        }
        Some(self.quotas.iter().map(|quota| quota.bytes_max).fold(bytes, u64::min))
    }

    /// The tier's directory.
    #[must_use]
    pub(crate) fn root(&self) -> &Path {
        &self.dir.root
    }

    /// Deletes what earlier processes of this rank left in the staging directory, and with `keep_free` keeps
    /// retired files for reuse. The caller holds the rank's lock, so nobody uses these files.
    /// Does not sync, because a resume waits for this. The next start deletes what a power cut brings back.
    ///
    /// # Errors
    /// The directory could not be read or changed.
    pub fn sweep(&self, rank: crate::ids::Rank, keep_free: bool) -> Result<()> {
        let mine = format!("rank-{:06}-", rank.0);
        for entry in self.dir.list(STAGING)? {
            let free = entry.name.strip_prefix("free-");
            let ours = free.unwrap_or(&entry.name).starts_with(&mine);
            if ours && !(keep_free && free.is_some()) {
                remove_in_background(&self.root().join(STAGING).join(&entry.name))?;
            }
        }
        sweep_dead(&self.dir.root, Duration::from_secs(600))
    }

    /// Whether there is room for a small file.
    ///
    /// # Errors
    /// The directory cannot be written, for another reason than a lack of room.
    pub(crate) fn has_room(&self) -> Result<bool> {
        self.check_mounted()?;
        let probe = staging_path(&self.dir.root, "probe");
        let write = || {
            let file = create_staged(&probe)?;
            file.write_all_at(&[0; 4096], 0).and_then(|()| file.sync_data()).at("write", &probe)
        };
        let written = write();
        remove(&probe)?;
        match written {
            Err(e) if is_full(&e) => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Deletes the retired files of all ranks, including live ones. Their next saves then create new files.
    ///
    /// # Errors
    /// The directory could not be read or changed.
    pub(crate) fn drop_retired(&self) -> Result<()> {
        self.retired()?.iter().try_for_each(|(path, _)| remove(path))
    }

    /// The same, without waiting until the file system has freed the blocks of large files.
    pub(crate) fn drop_retired_in_background(&self) -> Result<()> {
        self.retired()?.iter().try_for_each(|(path, _)| remove_in_background(path))
    }

    /// The retired files of all ranks, with their sizes.
    pub(crate) fn retired(&self) -> Result<Vec<(PathBuf, u64)>> {
        let kept = self.dir.list(STAGING)?.into_iter().filter(|e| e.name.starts_with("free-"));
        let paths = kept.map(|entry| self.root().join(STAGING).join(entry.name));
        Ok(paths.filter_map(|path| path.symlink_metadata().ok().map(|m| (path, m.len()))).collect())
    }

    /// Marks a checkpoint as deleted on a full disk, where no file can be created: renames the seal, or else
    /// another file of the checkpoint, to the tombstone. Only the tombstone's name counts, not its content.
    fn rename_to_tombstone(&self, name: &str) -> Result<Option<Created>> {
        let Some((dir, TOMBSTONE)) = name.rsplit_once('/') else { return Ok(None) };
        let mut files = self.dir.list(dir)?;
        files.retain(|entry| !entry.is_dir);
        if files.iter().any(|entry| entry.name == TOMBSTONE) {
            return Ok(Some(Created::Exists));
        }
        let is_record =
            |entry: &&Entry| entry.name == COMPLETE_MARK || entry.name.ends_with(".json");
        let seal = files.iter().find(|entry| entry.name == SEAL);
        let Some(file) = seal.or(files.iter().find(is_record)).or(files.first()) else {
            return Ok(None);
        };
        move_file(&self.dir.path(&format!("{dir}/{}", file.name))?, &self.dir.path(name)?, true)?;
        Ok(Some(Created::New))
    }

    fn stage(&self, file_name: &str) -> Result<(PathBuf, File, bool)> {
        let staged = staging_path(&self.dir.root, file_name);
        if let Some(file) = self.reuse(file_name, &staged)? {
            return Ok((staged, file, true));
        }
        let file = create_staged(&staged)?;
        Ok((staged, file, false))
    }

    /// Takes a retired file of the same rank for reuse, if no other process uses the file.
    fn reuse(&self, file_name: &str, staged: &Path) -> Result<Option<File>> {
        let Some(rank) = parse_payload_name(file_name).filter(|_| !self.is_shared()) else {
            return Ok(None);
        };
        let prefix = format!("free-rank-{:06}-", rank.0);
        for entry in self.dir.list(STAGING)?.iter().filter(|e| e.name.starts_with(&prefix)) {
            let free = self.dir.path(&format!("{STAGING}/{}", entry.name))?;
            // The rename claims the file. If two threads try, one finds that the file is gone.
            if move_file(&free, staged, false).is_err() {
                continue;
            }
            let file = OpenOptions::new().read(true).write(true).open(staged).at("open", staged)?;
            let alone = file.metadata().at("stat", staged)?.nlink() == 1;
            if alone && sys::nobody_else_has_it_open(&file) {
                return Ok(Some(file));
            }
            remove(staged)?; // Readers keep the bytes; this removes only the name.
        }
        Ok(None)
    }
}

impl Tier for DiskTier {
    fn kind(&self) -> TierKind {
        self.kind
    }

    fn address(&self) -> String {
        let root = self.dir.root.display();
        if self.kind == TierKind::Object { format!("file://{root}") } else { root.to_string() }
    }

    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        self.check_mounted()?;
        if let Some(receipt) = self.put_extra(name, payload)? {
            return Ok(receipt);
        }
        let dest = self.dir.path(name)?;
        let receipt = Receipt { tier: self.kind, name: name.into() };
        // The rename finds a taken name too. That is rare, so spare the file server the question.
        if !self.has_other_hosts.load(Ordering::Relaxed) && std::fs::symlink_metadata(&dest).is_ok()
        {
            return self.dir.put_before(name, payload).map(|()| receipt);
        }
        let file_name = name.rsplit('/').next().unwrap_or(name);
        let (mut staged, mut file, _) = self.stage(file_name)?;
        payload.access().restrict(&staged);
        let room = self.take_room(&file, payload.len());
        let mut written = room.and_then(|()| write_payload(&file, &staged, payload));
        if written.as_ref().is_err_and(is_out_of_order) {
            remove(&staged)?;
            staged = staging_path(&self.dir.root, file_name);
            file = create_staged(&staged)?;
            payload.access().restrict(&staged);
            written = write_in_order(&file, &staged, payload);
        }
        if matches!(written, Err(Error::Fenced { .. })) && payload.len() >= FREED_BEHIND_BYTES {
            let _ = remove(&staged);
            close_behind(file);
            return written.map(|()| receipt);
        }
        let mut dir = None;
        let published =
            written.and_then(|()| publish_in(&mut dir, Some(file), (&staged, &dest), true));
        if self.has_other_hosts.load(Ordering::Relaxed) {
            *locked(&self.open_dir) = dest.parent().map(Into::into).zip(dir);
        }
        match published {
            Ok(Created::New) => Ok(receipt),
            Ok(Created::Exists) => self.dir.put_before(name, payload).map(|()| receipt),
            Err(e) => {
                // Return the first error. `sweep` deletes a staged file that is left behind.
                let _ = remove(&staged);
                Err(e)
            }
        }
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.check_mounted()?;
        let dest = self.dir.path(name)?;
        let open = locked(&self.open_dir).take();
        let created = match open.filter(|(path, _)| dest.parent() == Some(path)) {
            Some((_, dir)) => self.dir.create_new(name, bytes, Some(dir)),
            None => self.dir.create(name, bytes),
        };
        match created {
            Err(e) if is_full(&e) => self.rename_to_tombstone(name)?.ok_or(e),
            other => other,
        }
    }

    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.check_mounted()?;
        PosixDir { root: self.root().into(), durable: false }.create(name, bytes)
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.dir.open(name)
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.dir.list(dir)
    }

    fn confirm(&self, dir: &str) -> Result<()> {
        self.dir.confirm(dir)
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.delete_extra(name)?;
        self.dir.delete(name)
    }

    fn delete_all(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.delete_extra(name).map(drop))?;
        self.dir.delete_all(names)
    }

    fn set_shared(&self) {
        self.has_other_hosts.store(true, Ordering::Relaxed);
    }

    fn is_shared(&self) -> bool {
        self.has_other_hosts.load(Ordering::Relaxed)
            || !*self.is_local.get_or_init(|| is_local(&self.dir.root))
    }

    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.dir.repair(name, offset, bytes)
    }

    fn retire(&self, name: &str) -> Result<()> {
        if self.delete_extra(name)? {
            return self.dir.delete(name);
        }
        let path = self.dir.path(name)?;
        let file_name = name.rsplit('/').next().unwrap_or(name);
        if let Some(rank) = parse_payload_name(file_name).filter(|_| !self.is_shared()) {
            let prefix = format!("free-rank-{:06}-", rank.0);
            let free = self.dir.list(STAGING)?;
            if free.iter().filter(|e| e.name.starts_with(&prefix)).count() < FREE_FILES_MAX {
                let kept = self.dir.root.join(STAGING).join(format!("free-{file_name}"));
                match move_file(&path, &kept, false) {
                    Err(e) if e.is_not_found() => return Ok(()),
                    // Nobody misses the new name after a power cut.
                    Ok(()) => return self.dir.confirm_parent(&path),
                    Err(_) => {} // The name exists there already, so delete the file.
                }
            }
        }
        self.delete(name)
    }
}

/// The length from which on [`close_behind`] is worth a thread.
const FREED_BEHIND_BYTES: u64 = 64 << 20;

/// Removes the name at once. Another thread waits until the file system has freed a large file's blocks.
fn remove_in_background(path: &Path) -> Result<()> {
    let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits().cast_signed();
    let is_large = |file: &File| file.metadata().is_ok_and(|meta| meta.len() >= FREED_BEHIND_BYTES);
    let large = OpenOptions::new().read(true).custom_flags(flags).open(path).ok().filter(is_large);
    remove(path)?;
    large.into_iter().for_each(close_behind);
    Ok(())
}

/// Closes the deleted file of a stopped write on a thread of its own. The close frees the file's blocks,
/// which took 0.4 s for 1 GiB on ext4, and the restore that has stopped the write waits for the writer.
fn close_behind(file: File) {
    let close = move || {
        // Meanwhile each sync on this disk waits too, so the restore's records go first if there is room.
        let free = rustix::fs::fstatvfs(&file).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        if file.metadata().is_ok_and(|meta| free / 4 > meta.len()) {
            SystemClock.pause(std::time::Duration::from_secs(1));
        }
    };
    // If no thread starts, the file is closed here.
    let _ = thread::spawn("tierkeep-close", close);
}

/// Writes the payload to an open file of any length, and cuts the file to the payload's length.
fn write_payload(file: &File, staged: &Path, payload: &dyn Payload) -> Result<()> {
    let is_direct = fcntl_setfl(file, OFlags::DIRECT).is_ok();
    match write_blocks(file, staged, payload) {
        // Some file systems accept `O_DIRECT`, and refuse the first write.
        Err(Error::Io { source, .. })
            if is_direct && source.raw_os_error() == Some(libc::EINVAL) =>
        {
            fcntl_setfl(file, OFlags::empty()).at("set up", staged)?;
            write_blocks(file, staged, payload)?;
        }
        other => other?,
    }
    file.set_len(payload.len()).at("set the length of", staged)
}

/// Whether the file system accepts only sequential writes. A mount of rclone without a cache does, and
/// also refuses to truncate files.
fn is_out_of_order(error: &Error) -> bool {
    let Error::Io { source, .. } = error else { return false };
    matches!(source.raw_os_error(), Some(libc::ESPIPE | libc::EPERM))
}

/// Writes the payload to a new file from front to back, without padding.
fn write_in_order(mut file: &File, staged: &Path, payload: &dyn Payload) -> Result<()> {
    let mut scratch = AlignedBuf::new(1);
    let step = usize::try_from(payload.block_bytes().clamp(4096, CHUNK_BYTES)).unwrap_or(4096);
    for at in (0..payload.len()).step_by(step) {
        let bytes = usize::try_from(payload.len() - at).unwrap_or(step).min(step);
        let block = payload.block(at, padded(bytes), &mut scratch)?;
        file.write_all(&block[..bytes]).at("write", staged)?;
    }
    Ok(())
}

/// Opens a file for writes that bypass the page cache. `None` if the file system does not support that.
pub(crate) fn open_direct(path: &Path) -> Result<Option<File>> {
    let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
    match OpenOptions::new().write(true).custom_flags(flags).open(path) {
        Ok(direct) => Ok(Some(direct)),
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => Ok(None),
        Err(e) => Err(e).at("open", path),
    }
}

/// Counts a payload that is being written through buffers. An agent may write many at a time.
struct Buffered;

static BUFFERED: AtomicUsize = AtomicUsize::new(0);

impl Buffered {
    fn begin() -> Self {
        BUFFERED.fetch_add(1, Ordering::Relaxed);
        Self
    }
}

impl Drop for Buffered {
    fn drop(&mut self) {
        BUFFERED.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Buffer size for each writer thread. With many payloads, small blocks keep the disk as busy.
fn buffer_bytes(payloads: usize) -> u64 {
    let each = BUFFERS_BYTES / (WRITERS * payloads.max(1)) as u64;
    (each / BLOCK_BYTES_MIN * BLOCK_BYTES_MIN).max(BLOCK_BYTES_MIN)
}

fn write_blocks(file: &File, staged: &Path, payload: &dyn Payload) -> Result<()> {
    let len = payload.len();
    let most = payload.block_bytes().clamp(4096, CHUNK_BYTES);
    let writers = crate::util::share::scaled(WRITERS, len).min(len.div_ceil(CHUNK_BYTES) as usize);
    // A payload with more writers counts as several, so that the total size of the buffers stays.
    let shares = (0..writers.div_ceil(WRITERS)).map(|_| Buffered::begin());
    let buffered = (most < CHUNK_BYTES).then(|| shares.collect::<Vec<_>>());
    let next = AtomicU64::new(0);
    let failed = AtomicBool::new(false);
    let error = Mutex::new(None);
    let work = || {
        let mut scratch = AlignedBuf::new(1);
        while !failed.load(Ordering::Relaxed) {
            let offset = next.fetch_add(CHUNK_BYTES, Ordering::Relaxed);
            if offset >= len {
                break;
            }
            let end = (offset + CHUNK_BYTES).min(len);
            let now = || buffer_bytes(BUFFERED.load(Ordering::Relaxed)).min(most);
            let piece = buffered.as_ref().map_or(most, |_| now());
            let piece = usize::try_from(piece).unwrap_or(4096);
            if buffered.is_some() && scratch.len() > piece {
                scratch = AlignedBuf::new(piece); // There are more payloads now, so use a smaller buffer.
            }
            let mut pieces = (offset..end).step_by(piece);
            let written = pieces.try_for_each(|at| {
                let bytes = usize::try_from((end - at).min(piece as u64)).unwrap_or(0);
                let block = payload.block(at, padded(bytes), &mut scratch)?;
                file.write_all_at(block, at).at("write", staged)
            });
            if let Err(e) = written {
                failed.store(true, Ordering::Relaxed);
                locked(&error).get_or_insert(e);
            }
        }
    };
    if writers <= 1 {
        work();
    } else {
        std::thread::scope(|scope| {
            for _ in 0..writers {
                scope.spawn(work);
            }
        });
    }
    let error = locked(&error).take();
    error.map_or(Ok(()), Err)
}

/// Free bytes for this user on the file system that has `path`.
pub(crate) fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_write_leaves_the_reserved_disk_space_free() {
        let dir = tempfile::tempdir().unwrap();
        let free = free_bytes(dir.path()).unwrap();
        let leaving = |bytes| DiskTier::reader(dir.path()).leaving(bytes);
        let file = tempfile::tempfile_in(dir.path()).unwrap();
        leaving(free / 2).take_room(&file, 1 << 20).unwrap();
        let full = leaving(free * 2).take_room(&file, 1 << 20).unwrap_err();
        assert!(is_full(&full) && full.chain().contains("TIERKEEP_DISK_FREE_MIN"), "{full:?}");
        // A file that is written over needs no more room.
        file.set_len(1 << 20).unwrap();
        leaving(free * 2).take_room(&file, 1 << 20).unwrap();
    }

    #[test]
    fn write_buffer_memory_does_not_grow_with_the_number_of_files() {
        for payloads in 1..=32 {
            let each = buffer_bytes(payloads);
            assert!(each.is_multiple_of(4096), "{payloads}: {each}");
            assert!(each * (WRITERS * payloads) as u64 <= BUFFERS_BYTES, "{payloads}: {each}");
        }
        assert_eq!(buffer_bytes(1000), BLOCK_BYTES_MIN);
    }

    #[test]
    fn a_large_write_that_is_stopped_fails_and_leaves_no_file() {
        use crate::{testing::contract::Bytes, tier::payload::ObservedPayload};

        let dir = tempfile::tempdir().unwrap();
        let tier = DiskTier::open(dir.path()).unwrap();
        let bytes = Bytes(vec![1; usize::try_from(FREED_BEHIND_BYTES).unwrap()]);
        let stop = |offset, _: &[u8]| match offset {
            0 => Ok(()),
            _ => Err(Error::Fenced { why: "stopped".into() }),
        };
        let put = tier.put("shard", &ObservedPayload::new(&bytes, stop));
        assert!(matches!(put, Err(Error::Fenced { .. })), "{put:?}");
        assert!(!dir.path().join("shard").exists());
        let staged = staging_path(dir.path(), "shard");
        assert_eq!(std::fs::read_dir(staged.parent().unwrap()).unwrap().count(), 0);
    }
}
