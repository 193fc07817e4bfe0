//! The functions of libc that this crate replaces. The linker prefers them to libc's own, also for the
//! standard library. On a thread outside the simulation each one calls libc.
//!
//! Safety, for all of them: the caller keeps the contract of the libc function of the same name, and a hook
//! uses its pointers only as that function would.

#![allow(unsafe_op_in_unsafe_fn, clippy::undocumented_unsafe_blocks)]

use std::{
    ffi::{CStr, c_char, c_int, c_long, c_uint, c_void},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use libc::{AT_FDCWD, msghdr, pollfd, pthread_attr_t, pthread_t, sockaddr, socklen_t, timespec};

use super::{
    CURRENT, Event, Pid, Tid, disk, end_thread, file_times, give_way, now, resume, sleep, sockets,
    take_turn, wait, with,
};

/// Simulated pids begin above those of the kernel, so that none is found in `/proc`.
const FIRST_PID: usize = 5_000_000;

/// What the clocks show at the boot of the simulation.
pub(super) const UPTIME: Duration = Duration::from_secs(1000);
pub(super) const UNIX_TIME: i64 = 1_800_000_000;

/// The simulation does not see how much of the real machine's memory is in use.
const HIDDEN: [&CStr; 2] = [c"/proc/meminfo", c"/proc/self/cgroup"];
const FILE_SYSTEM_BYTES: u64 = 1 << 36;

const SO_PEERPIDFD: c_int = 77;

/// Defines each hook, and `real::NAME` for libc's function.
macro_rules! hooks {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty $body:block)*) => {
        mod real {
            use super::*;
            $(pub(super) unsafe fn $name($($arg: $type),*) -> $result {
                use std::sync::atomic::AtomicPtr;
                type Function = unsafe extern "C" fn($($type),*) -> $result;
                static FOUND: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
                if FOUND.load(Ordering::Relaxed).is_null() {
                    let name = concat!(stringify!($name), "\0").as_ptr().cast();
                    FOUND.store(libc::dlsym(libc::RTLD_NEXT, name), Ordering::Relaxed);
                }
                std::mem::transmute::<*mut c_void, Function>(FOUND.load(Ordering::Relaxed))($($arg),*)
            })*
        }
        // AddressSanitizer replaces the same functions, so tests run on real time under it.
        $(#[cfg_attr(not(sanitizer), unsafe(no_mangle))]
        unsafe extern "C" fn $name($($arg: $type),*) -> $result {
            if CURRENT.get().is_none() {
                return real::$name($($arg),*);
            }
            $body
        })*
    };
}

type Attributes = *const pthread_attr_t;
type Routine = extern "C" fn(*mut c_void) -> *mut c_void;

hooks! {
    // Time and chance.
    fn clock_gettime(clock: c_int, time: *mut timespec) -> c_int {
        let now = UPTIME + now();
        let pid = pid();
        *time = timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() };
        if clock == libc::CLOCK_REALTIME {
            (*time).tv_sec += UNIX_TIME + with(|os| os.processes[pid].skew);
        }
        0
    }
    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        sleep(duration(&*time));
        0
    }
    fn clock_nanosleep(clock: c_int, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int {
        assert_eq!(flags, 0, "sleeping until a time is not simulated");
        nanosleep(time, left)
    }
    fn getrandom(into: *mut u8, len: usize, flags: c_uint) -> isize {
        with(|os| (0..len).for_each(|at| *into.add(at) = os.dice.below(256) as u8));
        len as isize
    }

    // Threads and processes. A `pthread_t` is a `Tid`.
    fn pthread_create(id: *mut pthread_t, how: Attributes, run: Routine, arg: *mut c_void) -> c_int {
        let parent = pid();
        let start = with(|os| {
            let pid = os.forks.take().unwrap_or(parent);
            let tid = os.add_thread(pid);
            os.ready.push(tid);
            let turn = os.threads[tid].turn;
            Box::new(Start { tid, pid, is_first: pid != parent, turn, run, arg })
        });
        *id = start.tid as pthread_t;
        let mut thread = 0;
        let error = real::pthread_create(&mut thread, how, begin_thread, Box::into_raw(start).cast());
        assert_eq!(error, 0, "too many threads: raise kernel.pid_max and vm.max_map_count");
        real::pthread_detach(thread)
    }
    fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int {
        while !with(|os| os.threads[id as Tid].has_ended) {
            wait(&[Event::Exit(id as Tid)], None);
        }
        0
    }
    fn pthread_detach(id: pthread_t) -> c_int {
        0
    }
    fn sched_yield() -> c_int {
        give_way();
        0
    }
    fn getpid() -> c_int {
        (FIRST_PID + pid()) as c_int
    }
    fn uname(names: *mut libc::utsname) -> c_int {
        let result = real::uname(names);
        if let Some(machine) = super::machine() {
            let name = super::host_name(machine) + "\0";
            (*names).nodename.as_mut_ptr().copy_from(name.as_ptr().cast(), name.len());
        }
        result
    }
    // On x86-64 and AArch64 Linux, variadic integers lie where fixed ones do.
    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
        match number {
            libc::SYS_futex => futex(a, b as c_int, c as u32, d as *const timespec),
            libc::SYS_pidfd_open => pidfd(a as c_int as usize - FIRST_PID).into(),
            _ => real::syscall(number, a, b, c, d, e, f),
        }
    }
    // All processes share one heap, so none may tune it.
    fn mallopt(what: c_int, value: c_int) -> c_int {
        1
    }
    fn malloc_trim(pad: usize) -> c_int {
        0
    }

    // Unix sockets.
    fn bind(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        sockets::listens(fd, path_of(address));
        real::bind(fd, address, len)
    }
    fn connect(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        let result = real::connect(fd, address, len);
        if result == 0 {
            sockets::connected(fd, path_of(address));
        }
        result
    }
    fn accept4(listener: c_int, address: *mut sockaddr, len: *mut socklen_t, flags: c_int) -> c_int {
        let fd = real::accept4(listener, address, len, flags);
        if fd >= 0 {
            sockets::accepted(listener, fd);
        }
        fd
    }
    fn getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_int, len: *mut socklen_t) -> c_int {
        if name == SO_PEERPIDFD {
            *value = pidfd(sockets::peer(fd));
            return 0;
        }
        let result = real::getsockopt(fd, level, name, value, len);
        if name == libc::SO_PEERCRED {
            *value = (FIRST_PID + sockets::peer(fd)) as c_int; // The first field of `ucred`.
        }
        result
    }
    fn sendmsg(fd: c_int, message: *const msghdr, flags: c_int) -> isize {
        transfer(fd, libc::SO_SNDTIMEO, || real::sendmsg(fd, message, flags | libc::MSG_DONTWAIT))
    }
    fn recvmsg(fd: c_int, message: *mut msghdr, flags: c_int) -> isize {
        transfer(fd, libc::SO_RCVTIMEO, || real::recvmsg(fd, message, flags | libc::MSG_DONTWAIT))
    }
    fn shutdown(fd: c_int, how: c_int) -> c_int {
        sockets::hung_up(fd);
        real::shutdown(fd, how)
    }
    fn close(fd: c_int) -> c_int {
        sockets::closed(fd);
        real::close(fd)
    }
    fn ppoll(fds: *mut pollfd, count: usize, timeout: *const timespec, mask: *const c_void) -> c_int {
        let deadline = timeout.as_ref().map(|timeout| now() + duration(timeout));
        loop {
            real::ppoll(fds, count, &timespec { tv_sec: 0, tv_nsec: 0 }, mask);
            let fds = std::slice::from_raw_parts_mut(fds, count);
            let events: Vec<Event> = fds.iter().map(|fd| sockets::readable(fd.fd)).collect();
            for (fd, event) in fds.iter_mut().zip(&events) {
                if matches!(event, Event::Death(pid) if with(|os| os.is_dead(*pid))) {
                    fd.revents = libc::POLLIN;
                }
            }
            let ready = fds.iter().filter(|fd| fd.revents != 0).count();
            if ready > 0 || deadline == Some(now()) || !wait(&events, deadline) {
                return ready as c_int;
            }
        }
    }

    // Files.
    fn fsync(fd: c_int) -> c_int {
        disk::sync(fd);
        0
    }
    fn fdatasync(fd: c_int) -> c_int {
        fsync(fd)
    }
    fn write(fd: c_int, bytes: *const c_void, len: usize) -> isize {
        file_times::note_change(fd, c"");
        disk::write_error(fd).map_or_else(|| real::write(fd, bytes, len), |errno| fail(errno))
    }
    fn pwrite64(fd: c_int, bytes: *const c_void, len: usize, at: i64) -> isize {
        file_times::note_change(fd, c"");
        disk::write_error(fd).map_or_else(|| real::pwrite64(fd, bytes, len, at), |errno| fail(errno))
    }
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        disk::wait_for_file_server(CStr::from_ptr(path));
        if disk::has_failed(CStr::from_ptr(path)) {
            return fail(libc::EIO) as c_int;
        }
        if HIDDEN.contains(&CStr::from_ptr(path)) {
            return fail(libc::ENOENT) as c_int;
        }
        let open = || real::open64(path, flags, mode);
        if flags & libc::O_ACCMODE == libc::O_RDONLY { open() } else { change(AT_FDCWD, path, open) }
    }
    fn mkdir(path: *const c_char, mode: c_uint) -> c_int {
        let make = || real::mkdir(path, mode);
        if libc::access(path, libc::F_OK) == 0 { make() } else { change(AT_FDCWD, path, make) }
    }
    fn rmdir(path: *const c_char) -> c_int {
        change(AT_FDCWD, path, || real::rmdir(path))
    }
    fn linkat(dir: c_int, from: *const c_char, to_dir: c_int, to: *const c_char, flags: c_int) -> c_int {
        change(to_dir, to, || real::linkat(dir, from, to_dir, to, flags))
    }
    fn rename(from: *const c_char, to: *const c_char) -> c_int {
        change(AT_FDCWD, to, || real::rename(from, to))
    }
    fn unlinkat(dir: c_int, path: *const c_char, flags: c_int) -> c_int {
        change(dir, path, || real::unlinkat(dir, path, flags))
    }
    fn renameat2(dir: c_int, from: *const c_char, to_dir: c_int, to: *const c_char, flags: c_uint) -> c_int {
        disk::stall();
        change(to_dir, to, || real::renameat2(dir, from, to_dir, to, flags))
    }
    fn unlink(path: *const c_char) -> c_int {
        disk::stall();
        change(AT_FDCWD, path, || real::unlink(path))
    }
    fn symlink(text: *const c_char, path: *const c_char) -> c_int {
        disk::stall();
        change(AT_FDCWD, path, || real::symlink(text, path))
    }
    fn statfs64(path: *const c_char, about: *mut libc::statfs64) -> c_int {
        disk::wait_for_file_server(CStr::from_ptr(path));
        let result = real::statfs64(path, about);
        if result == 0 && disk::is_on_file_server(CStr::from_ptr(path).to_bytes()) {
            (*about).f_type = libc::NFS_SUPER_MAGIC;
        } else if result == 0 && disk::is_on_disk(CStr::from_ptr(path).to_bytes()) {
            (*about).f_type = libc::EXT4_SUPER_MAGIC; // The simulation keeps its disks on tmpfs.
        }
        result
    }
    fn statvfs64(path: *const c_char, about: *mut libc::statvfs64) -> c_int {
        with_fixed_room(real::statvfs64(path, about), about)
    }
    fn fstatvfs64(fd: c_int, about: *mut libc::statvfs64) -> c_int {
        with_fixed_room(real::fstatvfs64(fd, about), about)
    }
    fn statx(dir: c_int, path: *const c_char, flags: c_int, mask: c_uint, about: *mut libc::statx) -> c_int {
        let result = real::statx(dir, path, flags, mask, about);
        if result == 0 {
            file_times::replace(&mut *about);
        }
        result
    }
    fn futimens(fd: c_int, times: *const timespec) -> c_int {
        file_times::note_change(fd, c"");
        real::futimens(fd, times)
    }
    fn realpath(path: *const c_char, into: *mut c_char) -> *mut c_char {
        disk::wait_for_file_server(CStr::from_ptr(path));
        real::realpath(path, into)
    }
    fn readlink(path: *const c_char, into: *mut c_char, len: usize) -> isize {
        disk::wait_for_file_server(CStr::from_ptr(path));
        real::readlink(path, into, len)
    }
    fn opendir(path: *const c_char) -> *mut c_void {
        disk::wait_for_file_server(CStr::from_ptr(path));
        if super::below(8) == 0 {
            give_way();
        }
        real::opendir(path)
    }
}

pub(super) fn pid() -> Pid {
    CURRENT.get().expect("a simulated thread").1
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

unsafe fn fail(errno: c_int) -> isize {
    *libc::__errno_location() = errno;
    -1
}

/// Makes a call that changes `path`, unless its disk is read-only.
unsafe fn change(dir: c_int, path: *const c_char, call: impl FnOnce() -> c_int) -> c_int {
    disk::wait_for_file_server(CStr::from_ptr(path));
    if disk::is_read_only(dir, CStr::from_ptr(path)) {
        return fail(libc::EROFS) as c_int;
    }
    let result = call();
    if result >= 0 {
        file_times::note_creation(dir, CStr::from_ptr(path));
    }
    result
}

/// A full disk is a fault of `disk`, so every file system has room.
unsafe fn with_fixed_room(result: c_int, about: *mut libc::statvfs64) -> c_int {
    if result == 0 {
        let blocks = FILE_SYSTEM_BYTES / (*about).f_frsize;
        ((*about).f_blocks, (*about).f_bfree, (*about).f_bavail) = (blocks, blocks, blocks);
    }
    result
}

unsafe fn path_of<'a>(address: *const sockaddr) -> &'a CStr {
    CStr::from_ptr((*address.cast::<libc::sockaddr_un>()).sun_path.as_ptr())
}

/// A descriptor that becomes readable when the process is dead.
unsafe fn pidfd(pid: Pid) -> c_int {
    let fd = libc::eventfd(0, libc::EFD_CLOEXEC);
    sockets::watches(fd, pid);
    fd
}

/// Every lock, condition variable and channel of the standard library waits here.
unsafe fn futex(address: usize, operation: c_int, value: u32, until: *const timespec) -> c_long {
    let event = Event::Address(address);
    match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => with(|os| os.wake(event, value as usize)) as c_long,
        libc::FUTEX_WAIT_BITSET if *(address as *const u32) != value => {
            fail(libc::EAGAIN) as c_long
        }
        libc::FUTEX_WAIT_BITSET => {
            // A timer fires after its time, never at it: some loops wait until they see that.
            let deadline =
                until.as_ref().map(|until| duration(until) - UPTIME + Duration::from_nanos(1));
            if wait(&[event], deadline) { 0 } else { fail(libc::ETIMEDOUT) as c_long }
        }
        other => panic!("futex operation {other} is not simulated"),
    }
}

/// Repeats a send or receive that would block, until the socket's `timeout`.
unsafe fn transfer(fd: c_int, timeout: c_int, call: impl Fn() -> isize) -> isize {
    let sends = timeout == libc::SO_SNDTIMEO;
    loop {
        let bytes = call();
        if bytes >= 0 || *libc::__errno_location() != libc::EAGAIN {
            sockets::transferred(fd, sends);
            return bytes;
        }
        let mut time = libc::timeval { tv_sec: 0, tv_usec: 0 };
        let mut len = size_of_val(&time) as socklen_t;
        real::getsockopt(fd, libc::SOL_SOCKET, timeout, (&raw mut time).cast(), &mut len);
        let time = Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
        let event = if sends { sockets::writable(fd) } else { sockets::readable(fd) };
        if !wait(&[event], (!time.is_zero()).then(|| now() + time)) {
            return fail(libc::EAGAIN);
        }
    }
}

struct Start {
    tid: Tid,
    pid: Pid,
    /// The first thread of its process.
    is_first: bool,
    turn: &'static AtomicU32,
    run: Routine,
    arg: *mut c_void,
}

extern "C" fn begin_thread(start: *mut c_void) -> *mut c_void {
    let Start { tid, pid, is_first, turn, run, arg } = *unsafe { Box::from_raw(start.cast()) };
    take_turn(turn);
    if is_first {
        close_files(libc::CLOSE_RANGE_UNSHARE);
    }
    CURRENT.set(Some((tid, pid)));
    resume(tid, pid);
    let result = run(arg);
    end_thread(tid, pid);
    result
}

fn close_files(flags: c_uint) {
    let last = c_uint::MAX as usize;
    let result = unsafe { real::syscall(libc::SYS_close_range, 3, last, flags as usize, 0, 0, 0) };
    assert_eq!(result, 0, "the simulation needs close_range, of Linux 5.9");
}

/// Closes the files of the calling thread's process, but for the standard streams.
pub(super) fn close_all_files() {
    close_files(0);
}

/// Ends the calling thread without unwinding it.
pub(super) fn exit_thread() {
    unsafe { real::syscall(libc::SYS_exit, 0, 0, 0, 0, 0, 0) };
}

pub(super) fn real_futex(word: &AtomicU32, operation: c_int, value: usize) {
    let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
    unsafe { real::syscall(libc::SYS_futex, word.as_ptr() as usize, operation, value, 0, 0, 0) };
}

/// The real CPU time of the calling thread.
pub(super) fn thread_cpu() -> Duration {
    let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
    unsafe { real::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    duration(&time)
}
