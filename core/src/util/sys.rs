//! Wrappers for system calls that have no safe wrapper elsewhere. Other modules of this crate call these.
//!
//! Among them are POSIX locks whose holder is known, write leases, the allocation of mapped pages, and
//! the user that a thread accesses files as.

use std::{
    fs::{File, OpenOptions},
    io,
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
        unix::fs::OpenOptionsExt,
    },
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

/// The home directory of the user with this name.
pub(crate) fn home_of(user: &[u8]) -> Option<std::path::PathBuf> {
    use std::{
        ffi::{CStr, CString, OsStr},
        os::unix::ffi::OsStrExt,
    };
    let user = CString::new(user).ok()?;
    let mut strings = vec![0; 1 << 16];
    let mut entry = std::mem::MaybeUninit::uninit();
    let mut found = std::ptr::null_mut();
    // SAFETY: all buffers outlive the call. Afterwards `found` is null or points to the filled `entry`, whose
    // strings are null or end with a NUL in `strings`.
    let home = unsafe {
        let buffer = strings.as_mut_ptr();
        let len = strings.len();
        libc::getpwnam_r(user.as_ptr(), entry.as_mut_ptr(), buffer, len, &raw mut found);
        CStr::from_ptr(found.as_ref().filter(|entry| !entry.pw_dir.is_null())?.pw_dir)
    };
    Some(OsStr::from_bytes(home.to_bytes()).into())
}

/// The result of a request for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lock {
    /// This process has the lock now.
    Taken,
    /// Another process has the lock. The number is its pid, or 0 if the kernel cannot say because it is
    /// in another pid namespace.
    HeldBy(i32),
}

fn entire_file(kind: libc::c_int) -> libc::flock {
    // SAFETY: `flock` is a plain C struct for which all zeros is a valid value.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind as libc::c_short;
    lock.l_whence = libc::SEEK_SET as libc::c_short;
    lock
}

/// Requests an exclusive POSIX lock (`F_SETLK`) on the whole file, without waiting.
///
/// POSIX locks belong to the process. A fork's child does not have them, and closing *any* descriptor of
/// the file drops them. So the caller must open a lock file only once in a process.
pub(crate) fn lock(file: &File) -> io::Result<Lock> {
    let mut request = entire_file(libc::F_WRLCK);
    // SAFETY: the descriptor is open for the whole call and `request` is a valid `flock`.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &mut request) } == 0 {
        return Ok(Lock::Taken);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EACCES | libc::EAGAIN) => Ok(match holder(file)? {
            Some(pid) => Lock::HeldBy(pid),
            // The holder released it between the two calls. The caller tries again.
            None => Lock::HeldBy(0),
        }),
        _ => Err(error),
    }
}

/// The pid of the process that has a lock on the file. `None` if no other process has one.
pub(crate) fn holder(file: &File) -> io::Result<Option<i32>> {
    let mut request = entire_file(libc::F_WRLCK);
    // SAFETY: the descriptor is open for the whole call and `request` is a valid `flock`.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &mut request) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((libc::c_int::from(request.l_type) != libc::F_UNLCK).then_some(request.l_pid))
}

/// Opens a regular file. Another process may have replaced it by a pipe or a device: then this fails, and
/// does not wait.
pub(crate) fn open_regular(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let other = || Err(io::Error::other("not a regular file"));
    match options.custom_flags(libc::O_NONBLOCK).open(path) {
        Ok(file) if !file.metadata()?.is_file() => other(),
        Err(e) if e.raw_os_error() == Some(libc::ENXIO) => other(), // A pipe without a reader.
        opened => opened,
    }
}

/// True if no other process has the file open or mapped. This is so if the kernel grants a write lease,
/// which is returned at once.
///
/// Also false on file systems without leases (NFS, FUSE). The caller then treats the file as in use, and
/// only loses the chance to reuse it.
pub(crate) fn nobody_else_has_it_open(file: &File) -> bool {
    /// A command of `fcntl` on Linux.
    const F_SETSIG: libc::c_int = 10;
    // A process that opens the file between the two calls below breaks the lease. The kernel reports that
    // with a signal. The default, SIGIO, ends the process; SIGURG is ignored.
    // SAFETY: the descriptor is open for the whole call; `F_SETSIG` takes an int.
    if unsafe { libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) } != 0 {
        return false;
    }
    // SAFETY: the descriptor is open for the whole call; `F_SETLEASE` takes an int.
    let granted =
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK as libc::c_int) };
    if granted == 0 {
        // SAFETY: as above. Returning a lease that this process has cannot fail.
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK as libc::c_int) };
    }
    granted == 0
}

/// Allocates the pages of a range that is about to be overwritten, if its last whole page has no memory
/// yet. One call takes about half the time of a page fault for each page. It changes no byte, and where
/// the kernel refuses it, the page faults do the work.
pub(crate) fn populate_if_new(start: *mut u8, len: usize) {
    static PAGE: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
        // SAFETY: `sysconf` reads no memory of ours.
        usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
    });
    let page = *PAGE;
    let skipped = start.align_offset(*PAGE);
    let first = start.wrapping_add(skipped);
    let len = len.saturating_sub(skipped) / page * page;
    let mut resident = 1_u8;
    // SAFETY: the kernel checks both ranges. `mincore` writes one byte for one page, and
    // `MADV_POPULATE_WRITE` leaves the content of the pages as it is.
    unsafe {
        if len > 0
            && libc::mincore(first.wrapping_add(len - page).cast(), page, &raw mut resident) == 0
            && resident & 1 == 0
        {
            libc::madvise(first.cast(), len, libc::MADV_POPULATE_WRITE);
        }
    }
}

/// The number of pages of a range that are in the page cache. `None` if the kernel (before 6.5) or the
/// file system cannot say.
pub(crate) fn cached_pages(file: &File, offset: u64, len: u64) -> Option<u64> {
    const SYS_CACHESTAT: libc::c_long = 451;
    let range = [offset, len];
    let mut answer = [0_u64; 5]; // nr_cache, nr_dirty, nr_writeback, nr_evicted, nr_recently_evicted
    // SAFETY: the descriptor is open; `range` and `answer` have the layouts of `struct
    // cachestat_range` and `struct cachestat`, and the kernel writes only the second.
    let rc = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), answer.as_mut_ptr(), 0)
    };
    (rc == 0).then_some(answer[0])
}

/// The name of this machine, for messages.
pub(crate) fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Makes this thread access files as another user, with that user's groups, so that the kernel checks
/// that user's permissions. Threads that this thread starts later do the same. Only a privileged process
/// can do this.
///
/// The raw system calls change this thread only. The functions of libc would change all threads.
pub(crate) fn files_as(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    // SAFETY: the list has `groups.len()` numbers of the kernel's type `gid_t`, and the kernel only reads
    // it.
    let rc = unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) };
    if rc != 0 {
        return Err(io::Error::last_os_error());
    }
    set_files_gid(gid);
    set_files_uid(uid);
    // These calls return the previous value and no error. So set an invalid value, which changes nothing,
    // to read the current one.
    if set_files_gid(u32::MAX) != gid || files_uid() != uid {
        return Err(io::Error::from(io::ErrorKind::PermissionDenied));
    }
    Ok(())
}

/// Gives this thread a umask of its own, which only the threads that it starts later share.
pub(crate) fn detach_umask() -> io::Result<()> {
    // SAFETY: with this flag, the thread gets a copy of the umask, the root and the working directory. It
    // keeps its memory and its descriptors.
    let rc = unsafe { libc::unshare(libc::CLONE_FS) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The group that a user has after a login. `None` if the machine does not know the user.
pub(crate) fn login_group(uid: u32) -> Option<u32> {
    let mut entry = std::mem::MaybeUninit::<libc::passwd>::uninit();
    let mut strings = vec![0; 16 << 10];
    let mut found = std::ptr::null_mut();
    let buffer = strings.as_mut_ptr();
    let len = strings.len();
    // SAFETY: the call writes only to `entry`, to `found` and to `len` bytes at `buffer`. Afterwards `found`
    // is null, or points to the initialised `entry`.
    unsafe {
        libc::getpwuid_r(uid, entry.as_mut_ptr(), buffer, len, &raw mut found);
        found.as_ref().map(|entry| entry.pw_gid)
    }
}

/// Makes this thread access files as the user `uid`. Returns the previous user. An invalid `uid` changes
/// nothing.
pub(crate) fn set_files_uid(uid: u32) -> u32 {
    // SAFETY: the call takes and returns a number, and changes this thread only.
    unsafe { libc::setfsuid(uid) }.cast_unsigned()
}

/// The user that this thread accesses files as.
pub(crate) fn files_uid() -> u32 {
    // Not a valid user, so nothing changes.
    match set_files_uid(u32::MAX) {
        u32::MAX => rustix::process::geteuid().as_raw(), // A sandbox refuses the call.
        uid => uid,
    }
}

/// While this value exists, its thread accesses files as the user of the process. Dropping it restores
/// the previous user.
pub(crate) struct ProcessUserGuard {
    before: u32,
    /// Keeps the value on its thread.
    _stays: std::marker::PhantomData<*const ()>,
}

impl ProcessUserGuard {
    pub(crate) fn begin() -> Self {
        let before = set_files_uid(rustix::process::geteuid().as_raw());
        Self { before, _stays: std::marker::PhantomData }
    }
}

impl Drop for ProcessUserGuard {
    fn drop(&mut self) {
        set_files_uid(self.before);
    }
}

fn set_files_gid(gid: u32) -> u32 {
    // SAFETY: as above.
    unsafe { libc::setfsgid(gid) }.cast_unsigned()
}

/// Pid, user and group of the process at the other end of a unix socket, from the moment it connected.
/// The pid is 0 if the process is in another pid namespace.
pub(crate) fn peer_creds(socket: &std::os::unix::net::UnixStream) -> io::Result<libc::ucred> {
    let mut creds = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
    let mut bytes = libc::socklen_t::try_from(size_of::<libc::ucred>()).unwrap_or_default();
    // SAFETY: the descriptor is open for the whole call, and `creds` has `bytes` bytes.
    let rc = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut creds).cast(),
            &raw mut bytes,
        )
    };
    if rc == 0 { Ok(creds) } else { Err(io::Error::last_os_error()) }
}

/// A pidfd of the process at the other end of a unix socket. The caller can wait for its exit, even if
/// the process is in another pid namespace or its pid is reused. `None` if the kernel is older than 6.5.
pub(crate) fn peer_pidfd(socket: &std::os::unix::net::UnixStream) -> Option<OwnedFd> {
    const SO_PEERPIDFD: libc::c_int = 77;
    let mut fd: libc::c_int = -1;
    let mut bytes = libc::socklen_t::try_from(size_of::<libc::c_int>()).unwrap_or_default();
    // SAFETY: the descriptor is open for the whole call, and `fd` has `bytes` bytes.
    let rc = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_PEERPIDFD,
            (&raw mut fd).cast(),
            &raw mut bytes,
        )
    };
    // SAFETY: the kernel has just created this descriptor for the caller, and nothing else uses it.
    (rc == 0 && fd >= 0).then(|| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// A number that no other process since the boot has. `None` on kernels before 6.9.
pub(crate) fn process_of(pidfd: impl AsFd) -> Option<u64> {
    const PID_FS_MAGIC: u64 = 0x5049_4446;
    let kind = rustix::fs::fstatfs(&pidfd).ok()?.f_type;
    // On older kernels all pidfds share one anonymous inode.
    (u64::try_from(kind).ok()? == PID_FS_MAGIC).then_some(())?;
    rustix::fs::fstat(&pidfd).ok().map(|stat| stat.st_ino)
}

/// The groups of the process at the other end of a unix socket, from the moment it connected.
pub(crate) fn peer_groups(socket: &std::os::unix::net::UnixStream) -> io::Result<Vec<u32>> {
    const SO_PEERGROUPS: libc::c_int = 59;
    let mut groups = vec![0_u32; 1024];
    for _ in 0..4 {
        let mut bytes = libc::socklen_t::try_from(groups.len() * 4).unwrap_or(libc::socklen_t::MAX);
        // SAFETY: the kernel writes at most `bytes` bytes into the list, and sets `bytes` to the length.
        let rc = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &mut bytes,
            )
        };
        let count = usize::try_from(bytes).unwrap_or(0) / 4;
        if rc == 0 {
            groups.truncate(count);
            return Ok(groups);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::ERANGE) => {}
            Some(libc::ENOPROTOOPT) => return Ok(Vec::new()), // Before Linux 4.13.
            _ => return Err(error),
        }
        groups.resize(count.max(groups.len()) + 1, 0);
    }
    Err(io::Error::from(io::ErrorKind::InvalidData))
}

/// Makes the allocator return freed memory to the system at once, and limits it to two heaps. A process
/// with many threads that are busy now and then would otherwise keep the most that each of them has ever
/// used.
#[cfg(target_env = "gnu")]
pub(crate) fn keep_little_memory() {
    for (what, value) in [
        (libc::M_ARENA_MAX, 2),
        (libc::M_MMAP_THRESHOLD, 256 << 10),
        (libc::M_TRIM_THRESHOLD, 1 << 20),
    ] {
        // SAFETY: the call sets a number of the allocator, which refuses parameters that it does not
        // know.
        unsafe { libc::mallopt(what, value) };
    }
}

/// The minimum time between two passes over the whole heap. Shorter than a round of the agent's
/// maintenance.
#[cfg(target_env = "gnu")]
const TRIM_PAUSE_MS: u64 = 400;

/// Returns free pages in the middle of the heap to the system. Returns false if that was done a moment
/// ago: all agents in one process share the heap, so together they do it no more often than one. `now` is
/// from a clock that all callers share.
#[cfg(target_env = "gnu")]
pub(crate) fn give_free_memory_back(now: std::time::Duration) -> bool {
    static LAST_MS: AtomicU64 = AtomicU64::new(0);
    let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let last = LAST_MS.load(Ordering::Relaxed);
    let due = last == 0 || now.saturating_sub(last) >= TRIM_PAUSE_MS;
    if !due || LAST_MS.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_err() {
        return false;
    }
    // SAFETY: the call inspects free memory under the allocator's own locks.
    unsafe { libc::malloc_trim(0) };
    true
}

/// Other allocators return free memory on their own.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn keep_little_memory() {}

/// Other allocators return free memory on their own.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn give_free_memory_back(_now: std::time::Duration) -> bool {
    true
}

/// The size of a page of memory: 4, 16 or 64 KiB on aarch64.
pub(crate) fn page_bytes() -> u64 {
    // SAFETY: `sysconf` has no preconditions.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn populating_new_memory_allocates_its_pages_and_changes_no_byte() {
        const LEN: usize = 1 << 20;
        let mut map = memmap2::MmapMut::map_anon(LEN).unwrap();
        map[..10_000].fill(7);
        populate_if_new(map[100..].as_mut_ptr(), LEN - 100);
        let mut resident = [1_u8; LEN / 4096];
        // SAFETY: `resident` has a byte for each page of the map.
        let code = unsafe { libc::mincore(map.as_mut_ptr().cast(), LEN, resident.as_mut_ptr()) };
        assert!(code == 0 && resident.iter().all(|page| page & 1 == 1));
        assert!(map[..10_000] == [7; 10_000] && map[10_000..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn checking_whether_a_file_is_in_use_survives_a_concurrent_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = File::options().create_new(true).read(true).write(true).open(&path).unwrap();
        let over = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !over.load(std::sync::atomic::Ordering::Relaxed) {
                    // Breaks a lease if there is one. `O_NONBLOCK`: does not wait for its holder.
                    let _ = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path);
                }
            });
            for _ in 0..20_000 {
                nobody_else_has_it_open(&file); // With the default signal, this would end the process.
            }
            over.store(true, std::sync::atomic::Ordering::Relaxed);
        });
        assert!(nobody_else_has_it_open(&file));
    }
}
