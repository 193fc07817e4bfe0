//! Identifies the process at the other end of a socket, and finds out whether it is alive.

use std::{
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    sync::OnceLock,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, pidfd_open, test_kill_process},
};

use crate::{
    cluster::RunLocation,
    config::Config,
    util::{sys, umask::Umask},
};

/// The user, groups and umask of a process, with which the agent accesses its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UserIds {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) umask: Umask,
}

/// A client process.
#[derive(Debug)]
pub(super) struct Peer {
    /// 0 if the process is in another pid namespace, which the agent cannot look into.
    pub(super) pid: u32,
    pub(super) who: UserIds,
    /// When the process started, in ticks since the boot. 0: unknown.
    pub(super) started: u64,
    /// Becomes readable when the process is dead. The pid alone could belong to another process by
    /// then.
    pidfd: OnceLock<OwnedFd>,
    /// What the process calls itself. It counts only where the agent cannot see the process.
    name: OnceLock<String>,
}

impl UserIds {
    /// The user that this process runs as.
    pub(super) fn own() -> Self {
        let uid = rustix::process::geteuid();
        let gid = rustix::process::getegid();
        Self { uid: uid.as_raw(), gid: gid.as_raw(), groups: Vec::new(), umask: Umask::default() }
    }

    /// The run of this user's rank.
    pub(super) fn run_of(&self, config: &Config) -> RunLocation {
        let Self { uid, gid, groups, umask } = self.clone();
        let Config { destination, resolved, .. } = config;
        RunLocation {
            destination: destination.clone(),
            resolved: resolved.clone(),
            uid,
            gid,
            groups,
            umask,
        }
    }
}

impl Peer {
    pub(super) fn of(socket: &UnixStream) -> io::Result<Self> {
        let creds = sys::peer_creds(socket)?;
        let by_number =
            || Pid::from_raw(creds.pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let pidfd = sys::peer_pidfd(socket).or_else(by_number);
        let pid = creds.pid.unsigned_abs();
        let started = started(pid).unwrap_or(0);
        let groups = sys::peer_groups(socket)?;
        let who = UserIds { uid: creds.uid, gid: creds.gid, groups, umask: Umask::default() };
        let pidfd = pidfd.map_or_else(OnceLock::new, OnceLock::from);
        Ok(Self { pid, who, started, pidfd, name: OnceLock::new() })
    }

    /// Notes what the process says about itself: its name, and a pidfd of it. The agent needs that pidfd
    /// for a process in another pid namespace, on a kernel before 6.5. A process that sends the pidfd of
    /// another one harms only its own rank.
    pub(super) fn learn(&self, name: &str, fds: Vec<OwnedFd>) {
        if !name.is_empty() {
            self.name.get_or_init(|| name.into());
        }
        if self.pidfd().is_none()
            && let Some(pidfd) = fds.into_iter().find(is_pidfd)
        {
            self.pidfd.get_or_init(|| pidfd);
        }
    }

    /// The process that an earlier agent knew, if it is still alive.
    pub(super) fn still_there(pid: u32, since: u64, who: UserIds) -> Option<Self> {
        let number = Pid::from_raw(i32::try_from(pid).ok()?)?;
        let pidfd = pidfd_open(number, PidfdFlags::empty()).map_or(OnceLock::new(), OnceLock::from);
        // Check this after the pidfd is open, because the pid may belong to another process by now.
        if since == 0 || started(pid) != Some(since) {
            return None;
        }
        let peer = Self { pid, who, started: since, pidfd, name: OnceLock::new() };
        (peer.is_dead() == Some(false)).then_some(peer)
    }

    /// True if both are known to be the same process.
    pub(super) fn is(&self, other: &Self) -> bool {
        let process = |peer: &Self| peer.pidfd().and_then(sys::process_of);
        match (process(self), process(other)) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ if self.pid == 0 && other.pid == 0 => {
                self.name.get().is_some_and(|name| Some(name) == other.name.get())
            }
            _ => self.pid == other.pid && self.started == other.started,
        }
    }

    pub(super) fn pidfd(&self) -> Option<BorrowedFd<'_>> {
        self.pidfd.get().map(AsFd::as_fd)
    }

    /// Whether the process is dead. `None`: there is no way to find out.
    pub(super) fn is_dead(&self) -> Option<bool> {
        match self.pidfd() {
            Some(fd) => readable(fd, Duration::ZERO).ok(),
            None => self.is_dead_by_pid(),
        }
    }

    /// For kernels before 5.3, and sandboxes that refuse pidfds.
    fn is_dead_by_pid(&self) -> Option<bool> {
        let pid = Pid::from_raw(i32::try_from(self.pid).ok()?).filter(|_| self.started != 0)?;
        match Stat::of(self.pid) {
            Some(stat) => Some(stat.has_exited || stat.started != self.started),
            // `/proc` may hide a live process.
            None => (test_kill_process(pid) == Err(rustix::io::Errno::SRCH)).then_some(true),
        }
    }

    /// Waits up to `time` for the process to die, if it has a pidfd. Returns whether it is dead.
    pub(super) fn dies_within(&self, time: Duration) -> bool {
        match self.pidfd() {
            Some(fd) => readable(fd, time).unwrap_or(false),
            None => self.is_dead_by_pid() == Some(true),
        }
    }
}

/// Whether a descriptor that another process sent is a pidfd.
fn is_pidfd(fd: &OwnedFd) -> bool {
    let about = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()));
    about.is_ok_and(|about| about.lines().any(|line| line.starts_with("Pid:")))
}

/// From `/proc/PID/stat`.
struct Stat {
    started: u64,
    /// All threads have ended, and only the exit code is left.
    has_exited: bool,
}

impl Stat {
    fn of(pid: u32) -> Option<Self> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // Field 2 may contain spaces, so this counts from its closing bracket.
        let field = |number: usize| text.rsplit_once(')')?.1.split_whitespace().nth(number - 3);
        let has_exited = field(3)? == "Z" && field(20)? == "1";
        Some(Self { started: field(22)?.parse().ok()?, has_exited })
    }
}

fn started(pid: u32) -> Option<u64> {
    Stat::of(pid).map(|stat| stat.started)
}

fn timespec(time: Duration) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(time.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(time.subsec_nanos()),
    }
}

/// Waits up to `timeout` until there is something to read.
pub(super) fn readable(fd: impl AsFd, timeout: Duration) -> io::Result<bool> {
    let mut fds = [PollFd::new(&fd, PollFlags::IN)];
    match poll(&mut fds, Some(&timespec(timeout))) {
        Err(rustix::io::Errno::INTR) => Ok(false),
        other => Ok(other? > 0),
    }
}

/// What a thread that serves a client process has waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientEvent {
    /// Bytes, or the end of the connection.
    Bytes,
    /// Nothing within the timeout.
    Nothing,
    /// The process is dead. Another process, such as the fork of a data loader, may still have the
    /// socket open.
    Death,
}

/// Waits for bytes or for the death of the process, up to `timeout`.
pub(super) fn wait(socket: &UnixStream, peer: &Peer, timeout: Duration) -> io::Result<ClientEvent> {
    loop {
        let pidfd = peer.pidfd();
        let mut fds = vec![PollFd::new(socket, PollFlags::IN)];
        fds.extend(pidfd.as_ref().map(|fd| PollFd::new(fd, PollFlags::IN)));
        match poll(&mut fds, Some(&timespec(timeout))) {
            Err(rustix::io::Errno::INTR) => continue,
            Ok(0) if pidfd.is_none() && peer.is_dead() == Some(true) => {
                return Ok(ClientEvent::Death);
            }
            Ok(0) => return Ok(ClientEvent::Nothing),
            other => other?,
        };
        // First read what the process sent before it died.
        if !fds[0].revents().is_empty() {
            return Ok(ClientEvent::Bytes);
        }
        if fds.len() > 1 && !fds[1].revents().is_empty() {
            return Ok(ClientEvent::Death);
        }
    }
}
