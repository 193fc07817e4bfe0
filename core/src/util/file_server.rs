//! Puts a deadline on calls to a network file system, which the kernel would block for a whole outage.
//!
//! A thread that training waits for opens a [`Scope`]. Its [`call`]s then run on a worker thread. A
//! [`WatchedDisk`] does the same for the few writes to a local disk that must not hang with it.
//!
//! # Invariants
//!
//! - Without a scope, or on a local file system, a call runs on the caller's thread. So a slow server fails
//!   no background copy.
//! - One call runs at a time, and the deadline counts from its start. So an outage costs one wait and one
//!   blocked thread, however many calls follow.
//! - A call that has timed out may still take effect, but not after a later call.
//! - A server that takes a copy's bytes is only slow, and extends the deadline.

use std::{
    cell::RefCell,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, mpsc},
    time::Duration,
};

use super::{
    clock::{SharedClock, SystemClock},
    events::EventLog,
    mount::is_local,
    notify::{Notifier, locked},
};
use crate::error::{Context, Error, Result};

/// How long training waits for a call that it can do without.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

type Task = Box<dyn FnOnce() + Send>;

thread_local! {
    static SCOPE: RefCell<Option<(Arc<FileServer>, Duration)>> = const { RefCell::new(None) };
}

/// The file system of a run's directory.
pub(crate) struct FileServer {
    root: PathBuf,
    /// `None` on a local file system.
    worker: Option<mpsc::Sender<Task>>,
    running: Mutex<Option<RunningCall>>,
    finished: Notifier,
    clock: SharedClock,
    event_log: EventLog,
}

struct RunningCall {
    since: Duration,
    is_logged: bool,
}

/// Has the enclosing scope, which applies again when this one is dropped.
#[must_use]
pub(crate) struct Scope(Option<(Arc<FileServer>, Duration)>);

impl Drop for Scope {
    fn drop(&mut self) {
        SCOPE.set(self.0.take());
    }
}

/// Runs `access` on `path`, within the deadline of this thread's scope.
pub(crate) fn call<T: Send + 'static>(
    path: &Path,
    access: impl FnOnce(&Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let scope = SCOPE.with_borrow(Clone::clone).filter(|it| path.starts_with(&it.0.root));
    let Some((server, limit)) = scope else { return access(path) };
    let Some(worker) = &server.worker else { return access(path) };
    server.wait(limit, || {
        let call = RunningCall { since: server.clock.monotonic(), is_logged: false };
        let mut running = locked(&server.running);
        running.is_none().then(|| *running = Some(call))
    })?;
    let (sender, answer) = mpsc::sync_channel(1);
    let path = path.to_owned();
    let shared = server.clone();
    let task = move || {
        let result = access(&path);
        *locked(&shared.running) = None;
        let _ = sender.send(result);
        shared.finished.notify();
    };
    worker
        .send(Box::new(task))
        .map_err(|_| Error::Bug("a call to a file server panicked".into()))?;
    server.wait(limit, || answer.try_recv().ok())?
}

/// A local disk for writes that have another place to go if it hangs.
#[derive(Default)]
pub(crate) struct WatchedDisk(OnceLock<Arc<FileServer>>);

impl std::fmt::Debug for WatchedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchedDisk").finish_non_exhaustive()
    }
}

impl WatchedDisk {
    /// Runs `write` on `path`. `None`: the disk has not answered this call, or an earlier one, in time.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        path: &Path,
        write: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let server = match self.0.get() {
            Some(server) => server,
            None => {
                let clock = Arc::new(SystemClock);
                let started = FileServer::start(PathBuf::new(), true, clock, EventLog::default())?;
                self.0.get_or_init(|| started)
            }
        };
        let _scope = server.within(PATIENCE);
        // The outer error is the timeout.
        call(path, |path| Ok(write(path))).ok().transpose()
    }
}

impl FileServer {
    pub(crate) fn new(root: PathBuf, clock: SharedClock, event_log: EventLog) -> Result<Arc<Self>> {
        let is_remote = !is_local(&root);
        Self::start(root, is_remote, clock, event_log)
    }

    fn start(
        root: PathBuf,
        has_worker: bool,
        clock: SharedClock,
        event_log: EventLog,
    ) -> Result<Arc<Self>> {
        let (worker, tasks) = mpsc::channel::<Task>();
        let worker = has_worker.then_some(worker);
        if worker.is_some() {
            let thread = std::thread::Builder::new().name("tierkeep-folder".into());
            thread
                .spawn(move || tasks.iter().for_each(|task| task()))
                .at("start a thread for", &root)?;
        }
        let (running, finished) = Default::default();
        Ok(Arc::new(Self { root, worker, running, finished, clock, event_log }))
    }

    /// Until the result is dropped, this thread's calls fail if the server is silent for `limit`.
    pub(crate) fn within(self: &Arc<Self>, limit: Duration) -> Scope {
        Scope(SCOPE.replace(Some((self.clone(), limit))))
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.worker.is_some()
    }

    /// The reason to skip a save, while a call is overdue.
    pub(crate) fn outage(&self) -> Option<String> {
        (self.silence() >= PATIENCE).then(|| self.no_answer())
    }

    fn no_answer(&self) -> String {
        format!("the file server of {} does not answer", self.root.display())
    }

    fn silence(&self) -> Duration {
        let since = locked(&self.running).as_ref().map(|call| call.since);
        let waited = since.map_or(Duration::ZERO, |it| self.clock.monotonic().saturating_sub(it));
        waited.min(self.event_log.idle_for(&*self.clock))
    }

    fn wait<T>(&self, limit: Duration, ready: impl Fn() -> Option<T>) -> Result<T> {
        loop {
            let seen = self.finished.seen();
            if let Some(value) = ready() {
                return Ok(value);
            }
            let silence = self.silence();
            if silence >= limit {
                return Err(Error::unavailable(self.no_answer()));
            }
            let is_new = |call: &mut RunningCall| !std::mem::replace(&mut call.is_logged, true);
            if silence >= PATIENCE && locked(&self.running).as_mut().is_some_and(is_new) {
                let text =
                    format!("{}: training waits up to {} s", self.no_answer(), limit.as_secs());
                self.event_log.warn("waiting", None, text);
            }
            self.finished.wait(seen, PATIENCE.min(limit - silence));
        }
    }
}
