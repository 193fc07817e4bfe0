//! Supervises the training command, with and without `--folder`. It stays in this process group, so it has
//! the terminal and job control as without tierkeep.
//!
//! # Invariants
//!
//! - Signals that processes send to tierkeep are passed on to the command.
//! - In the cases that [`Orphans`] names, the command has ended only when all its processes have. The job's
//!   agent is not among them.
//! - No command starts after a request to stop.

use std::{
    collections::HashSet,
    ffi::{OsString, c_int, c_void},
    fs, io,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::Command,
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use tierkeep::util::clock::{Clock, Deadline, SystemClock};

use super::messages::{Result, failure, info};
use crate::{
    exit::{FAILED, Failure, OK},
    service::notices::at_first_notice,
};

/// The variable that the command and its descendants are recognised by.
const TAG: &str = "_TIERKEEP_START";
/// How long processes may outlive the command: after a failure, and to save after SIGTERM.
const GRACE: Duration = Duration::from_secs(30);
const GRACE_TO_SAVE: Duration = Duration::from_secs(1800);
const PAUSE: Duration = Duration::from_millis(100);

/// The command's pid, or one of the states below.
static TARGET: AtomicI32 = AtomicI32::new(EXPENDABLE);
/// A request to stop ends this process.
const EXPENDABLE: i32 = 0;
/// The command has ended, and its last step is being saved. That survives one request to stop, which may
/// be the one that has ended the command.
const FINISHING: i32 = -1;
/// The command is being started. A signal waits in [`DEFERRED`].
const STARTING: i32 = -2;
/// The command has exited, and its workers may still be saving. A request to stop is only noted.
const ORPHANED: i32 = -3;
static DEFERRED: AtomicI32 = AtomicI32::new(0);
static STOP_SIGNAL: AtomicI32 = AtomicI32::new(0);
static WAS_TERMINATED: AtomicBool = AtomicBool::new(false);
/// A bit for each signal that has arrived.
static RECEIVED: AtomicU32 = AtomicU32::new(0);
/// The signal with which the scheduler announces the job's end, or 0.
static WARNING: AtomicI32 = AtomicI32::new(0);

extern "C" fn on_signal(number: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    let is_key = matches!(number, SIGINT | SIGQUIT);
    let stops = is_key || matches!(number, SIGTERM | SIGHUP);
    RECEIVED.fetch_or(1 << number, SeqCst);
    if stops {
        STOP_SIGNAL.store(number, SeqCst);
    }
    // SAFETY: the kernel passes a valid `info`, and `_exit` may be called in a handler.
    unsafe {
        match TARGET.load(SeqCst) {
            // The terminal has sent it to the command too.
            STARTING | 1.. if is_key && (*info).si_code == libc::SI_KERNEL => {}
            1.. => signal(number),
            STARTING => {
                DEFERRED.store(number, SeqCst);
                if TARGET.load(SeqCst) != STARTING {
                    signal(DEFERRED.swap(0, SeqCst));
                }
            }
            ORPHANED => {}
            _ if !stops => {}
            FINISHING => TARGET.store(EXPENDABLE, SeqCst),
            _ => libc::_exit(128 + number),
        }
    }
}

/// Signals that are ignored, as under `nohup`, stay so for the command too.
pub(super) fn handle_signals() {
    for number in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM] {
        // SAFETY: zeros are a valid `sigaction`, and the handler uses only atomics, `kill` and `_exit`.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_signal as *const () as usize;
            action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
            if !is_ignored(number) {
                libc::sigaction(number, &raw const action, std::ptr::null_mut());
            }
        }
    }
}

/// Turns the first notice from these sources into a request to stop, unless there has been one.
pub(super) fn stop_at_notice(sources: Option<&str>) -> Result<()> {
    let stop = |why: &str| {
        // A second request could end the command before it has saved.
        if !is_stopping() {
            info(format_args!("stopping the command, because this machine is about to end: {why}"));
            // SAFETY: the call has no arguments that refer to memory.
            unsafe { libc::raise(SIGTERM) };
        }
    };
    sources.map_or(Ok(()), |sources| at_first_notice(sources, stop))
}

pub(super) fn is_ignored(number: c_int) -> bool {
    // SAFETY: zeros are a valid `sigaction`, and the call only fills it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(number, std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

/// Whether this process has got the signal.
pub(super) fn was_sent(number: c_int) -> bool {
    RECEIVED.load(SeqCst) >> number & 1 == 1
}

/// From now on, this signal means that the job is about to end.
pub(super) fn expect_warning(number: c_int) {
    WARNING.store(number, SeqCst);
}

pub(super) fn was_warned() -> bool {
    was_sent(WARNING.load(SeqCst))
}

/// Nothing is left to save, so the next request to stop ends this process.
pub(super) fn end_at_next_stop() {
    TARGET.store(EXPENDABLE, SeqCst);
}

/// Whether somebody has asked the job to stop.
pub(super) fn is_stopping() -> bool {
    stop_signal().is_some()
}

/// The last signal that has asked the job to stop.
pub(super) fn stop_signal() -> Option<c_int> {
    Some(STOP_SIGNAL.load(SeqCst)).filter(|number| *number != 0)
}

/// Whether a SIGTERM for the job has reached the command before its end.
pub(super) fn was_terminated() -> bool {
    WAS_TERMINATED.load(SeqCst)
}

/// Sends a signal to the command, if it is running.
pub(super) fn signal(number: c_int) {
    if let pid @ 1.. = TARGET.load(SeqCst) {
        WAS_TERMINATED.fetch_or(number == SIGTERM && is_stopping(), SeqCst);
        send(pid, number);
    }
}

pub(super) fn send(pid: i32, number: c_int) {
    // SAFETY: `kill` accesses no memory.
    unsafe { libc::kill(pid, number) };
}

/// The pids and the environments of the command with `tag`, and of its descendants.
fn processes(tag: &str) -> impl Iterator<Item = (i32, String)> {
    let wanted = format!("{TAG}={tag}");
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let variables = fs::read(process.path().join("environ")).ok()?;
        let variables = String::from_utf8_lossy(&variables).into_owned();
        variables.split('\0').any(|it| it == wanted).then_some((pid, variables))
    })
}

/// The number of ranks that a launcher has given to the processes of the command with `tag`.
pub(super) fn world_size(tag: &str) -> u64 {
    let size = |variable: &str| match variable.split_once('=')? {
        ("WORLD_SIZE" | "OMPI_COMM_WORLD_SIZE" | "PMI_SIZE", size) => size.parse().ok(),
        _ => None,
    };
    processes(tag).filter_map(|(_, all)| all.split('\0').filter_map(size).max()).max().unwrap_or(1)
}

/// Kills the processes that the command with `tag` has left behind, such as the workers of a killed
/// launcher. Returns their pids.
pub(super) fn kill_remains(tag: &str) -> Vec<i32> {
    let pids = Vec::from_iter(processes(tag).map(|(pid, _)| pid));
    for pid in &pids {
        send(*pid, libc::SIGKILL);
    }
    pids
}

/// Workers that have outlived their launcher would write into the steps of the next start.
pub(super) fn end_remains(tag: &str) -> Result<()> {
    let deadline = Deadline::after(&SystemClock, GRACE);
    let mut pids = kill_remains(tag);
    if !pids.is_empty() {
        info(format_args!("killed the processes {pids:?}, which the command has left behind"));
    }
    while !pids.is_empty() {
        if deadline.left(&SystemClock).is_none() {
            return Err(failure(format!("no restart, because the processes {pids:?} do not end")));
        }
        SystemClock.pause(PAUSE);
        pids = kill_remains(tag);
    }
    Ok(())
}

fn parent_of(pid: i32) -> Option<i32> {
    let status = fs::read(format!("/proc/{pid}/stat")).ok()?;
    String::from_utf8_lossy(&status).rsplit(')').next()?.split_whitespace().nth(1)?.parse().ok()
}

/// Shell scripts and many tools die of SIGTERM without passing it on to their workers.
fn end_orphans(tag: &str) {
    let began = SystemClock.monotonic();
    let mut asked = HashSet::new();
    loop {
        let pids: HashSet<_> = processes(tag).map(|(pid, _)| pid).collect();
        let is_saving = stop_signal() == Some(SIGTERM) || was_warned();
        let grace = if is_saving { GRACE_TO_SAVE } else { GRACE };
        if pids.is_empty() || SystemClock.monotonic() >= began + grace {
            break;
        }
        for &pid in &pids {
            let is_orphan = parent_of(pid).is_some_and(|parent| !pids.contains(&parent));
            if is_orphan && asked.insert(pid) {
                send(pid, SIGTERM);
                send(pid, libc::SIGCONT);
            }
        }
        SystemClock.pause(PAUSE);
    }
    kill_remains(tag);
    if !asked.is_empty() && !is_stopping() {
        let pids = Vec::from_iter(asked);
        info(format_args!("ended the processes {pids:?}, which the command has left behind"));
    }
}

/// When the processes that outlive the command are ended.
#[derive(Clone, Copy)]
pub(super) enum Orphans {
    AfterFailureOrStop,
    /// A command that exits by itself may leave an upload or its own successor on purpose.
    AfterFatalSignal,
}

/// The exit code of a started command, as a shell reports it.
#[derive(Clone, Default)]
pub(super) struct Child(Arc<(Mutex<Option<i32>>, Condvar)>);

impl Child {
    /// `tag` marks the command and all that it starts, for [`kill_remains`]. They ignore `ignored`.
    pub(super) fn start(
        words: &[OsString],
        variables: &[(String, OsString)],
        tag: &str,
        orphans: Orphans,
        ignored: Option<c_int>,
    ) -> Result<Self> {
        if is_stopping() {
            return Err(failure("a signal has stopped the job before its restart"));
        }
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(variables.iter().cloned()).env(TAG, tag);
        if let Some(number) = ignored {
            // SAFETY: `signal` may be called between `fork` and `exec`.
            unsafe {
                command.pre_exec(move || {
                    libc::signal(number, libc::SIG_IGN);
                    Ok(())
                })
            };
        }
        TARGET.store(STARTING, SeqCst);
        let process = command.spawn();
        TARGET.store(process.as_ref().map_or(EXPENDABLE, |it| it.id().cast_signed()), SeqCst);
        let mut process = process.map_err(|e| {
            let code = if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
            let why = format!("could not start {}: {e}", words[0].display());
            Failure::own(code, why, "give the training command after `--`")
        })?;
        signal(DEFERRED.swap(0, SeqCst));
        let child = Self::default();
        let shared = child.0.clone();
        let tag = tag.to_owned();
        std::thread::spawn(move || {
            let status = process.wait().ok();
            let code = status.and_then(|it| it.code().or(it.signal().map(|number| 128 + number)));
            let ends_orphans = match orphans {
                Orphans::AfterFailureOrStop => code != Some(OK) || is_stopping(),
                Orphans::AfterFatalSignal => status.is_some_and(|it| it.signal().is_some()),
            };
            if ends_orphans {
                TARGET.store(ORPHANED, SeqCst);
                end_orphans(&tag);
            }
            TARGET.store(FINISHING, SeqCst);
            *shared.0.lock().unwrap_or_else(PoisonError::into_inner) = code.or(Some(FAILED));
            shared.1.notify_all();
        });
        Ok(child)
    }

    /// `None` if the command is still running after `timeout`.
    pub(super) fn wait(&self, timeout: Duration) -> Option<i32> {
        let code = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.0.1.wait_timeout_while(code, timeout, |code| code.is_none());
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}
