//! The training command. It stays in this process group, so it has the terminal and job control as without
//! tierkeep. Signals that processes send to tierkeep are passed on to it.

use std::{
    ffi::{OsString, c_int, c_void},
    fs, io,
    os::unix::process::ExitStatusExt,
    path::Path,
    process::Command,
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI32, Ordering::SeqCst},
    },
    time::Duration,
};

use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

use super::messages::Result;
use crate::exit::{FAILED, Failure};

/// The variable that the command and its descendants are recognised by.
const TAG: &str = "_TIERKEEP_START";

/// The command's pid, or one of the states below.
static TARGET: AtomicI32 = AtomicI32::new(EXPENDABLE);
/// A request to stop ends this process.
const EXPENDABLE: i32 = 0;
/// The command has ended, and its last step is being saved. That survives one request to stop, which may
/// be the one that has ended the command.
const FINISHING: i32 = -1;
/// The command is being started. A signal waits in [`DEFERRED`].
const STARTING: i32 = -2;
static DEFERRED: AtomicI32 = AtomicI32::new(0);
static IS_STOPPING: AtomicBool = AtomicBool::new(false);
static WAS_TERMINATED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_signal(number: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    let is_key = matches!(number, SIGINT | SIGQUIT);
    let stops = is_key || matches!(number, SIGTERM | SIGHUP);
    IS_STOPPING.fetch_or(stops, SeqCst);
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
            libc::sigaction(number, std::ptr::null(), &raw mut action);
            if action.sa_sigaction != libc::SIG_IGN {
                action.sa_sigaction = on_signal as *const () as usize;
                action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
                libc::sigaction(number, &raw const action, std::ptr::null_mut());
            }
        }
    }
}

/// Whether somebody has asked the job to stop.
pub(super) fn is_stopping() -> bool {
    IS_STOPPING.load(SeqCst)
}

/// Whether a SIGTERM for the job has reached the command before its end.
pub(super) fn was_terminated() -> bool {
    WAS_TERMINATED.load(SeqCst)
}

/// Sends a signal to the command, if it is running.
pub(super) fn signal(number: c_int) {
    if let pid @ 1.. = TARGET.load(SeqCst) {
        WAS_TERMINATED.fetch_or(number == SIGTERM && is_stopping(), SeqCst);
        // SAFETY: `kill` accesses no memory.
        unsafe { libc::kill(pid, number) };
    }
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
        // SAFETY: `kill` accesses no memory.
        unsafe { libc::kill(*pid, libc::SIGKILL) };
    }
    pids
}

/// The exit code of a started command, as a shell reports it.
#[derive(Clone, Default)]
pub(super) struct Child(Arc<(Mutex<Option<i32>>, Condvar)>);

impl Child {
    /// `tag` marks the command and all that it starts, for [`kill_remains`].
    pub(super) fn start(words: &[OsString], resume_from: &Path, tag: &str) -> Result<Self> {
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env("TIERKEEP_RESUME_FROM", resume_from).env(TAG, tag);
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
        std::thread::spawn(move || {
            let status = process.wait().ok();
            TARGET.store(FINISHING, SeqCst);
            let code = status.and_then(|it| it.code().or(it.signal().map(|number| 128 + number)));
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
