//! Requests and answers on the socket to an agent. The connection may be lost, and be replaced by a new
//! one.
//!
//! # Invariants
//!
//! - An answer goes to the request with its id. If nobody waits for it, it is dropped and its
//!   descriptors are closed.
//! - If the connection is lost, `ask` repeats the request on the next one, and `ask_now` fails.
//!   Repeating is safe, because a request has its effect only once.

use std::{
    collections::HashMap,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex, OnceLock,
        mpsc::{RecvTimeoutError, Sender, channel},
    },
    time::Duration,
};

use rustix::process::{PidfdFlags, getpid, pidfd_open};
use tierkeep_proto::trainer::{
    Hello, Interrupt, Open, Opened, Reply, Request, reply::Answer, request::Call,
};

use super::{NO_AGENT_ON_KUBERNETES, discover::is_mounted_in_pod};
use crate::{
    agent::protocol::{convert, send},
    error::{Error, Result},
    ids::Id,
    session::CancelCheck,
    util::{
        clock::{Deadline, SharedClock},
        lock::lease::NETWORK_LEASE,
        notify::locked,
    },
};

/// An answer, with its descriptors.
pub(super) type Response = (Answer, Vec<OwnedFd>);

/// How long the socket may take to transmit a message that has begun.
const MESSAGE_WAIT: Duration = Duration::from_secs(10);

/// How often a request that can be cancelled checks whether it was.
const ASK: Duration = Duration::from_millis(100);

/// When a request fails for lack of an answer.
#[derive(Clone, Copy)]
enum Timeout {
    Fixed(Deadline),
    /// After the deadline, once the agent has reported no progress for this long.
    Idle(Deadline, Duration),
}

#[derive(Default)]
struct State {
    socket: Option<Arc<UnixStream>>,
    last_id: u64,
    waiting: HashMap<u64, Sender<Option<Response>>>,
    closed: bool,
    /// Since when there is no agent.
    away: Option<Duration>,
    /// Why there will be no agent any more.
    over: Option<String>,
    /// When the agent last reported the progress of a transfer.
    last_progress: Option<Duration>,
}

/// The connection to the agent, whichever agent that is at the moment.
pub(super) struct AgentConnection {
    path: PathBuf,
    open: Open,
    /// The file with the token that identifies this process to an agent with tenants.
    token: Option<PathBuf>,
    clock: SharedClock,
    state: Mutex<State>,
    changed: Condvar,
    writing: Mutex<()>,
}

impl std::fmt::Debug for AgentConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentConnection").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The error for an answer that does not fit its request.
pub(super) fn unexpected_answer(question: &str) -> Error {
    Error::Bug(format!("the agent's reply to {question} has an unexpected type"))
}

impl AgentConnection {
    pub(super) fn new(
        path: PathBuf,
        open: Open,
        token: Option<PathBuf>,
        clock: SharedClock,
    ) -> Arc<Self> {
        Arc::new(Self {
            path,
            open,
            token,
            clock,
            state: Mutex::default(),
            changed: Condvar::new(),
            writing: Mutex::default(),
        })
    }

    pub(super) fn clock(&self) -> &SharedClock {
        &self.clock
    }

    /// Makes the first connection. Waits for an agent up to `wait`, because it may be starting.
    pub(super) fn first(&self, wait: Duration) -> Result<(UnixStream, Opened)> {
        let deadline = Deadline::after(&*self.clock, wait);
        loop {
            match self.greet(&self.open) {
                Err(Error::Io { source, .. })
                    if is_away(&source) && deadline.left(&*self.clock).is_some() =>
                {
                    self.clock.pause(Duration::from_millis(50));
                }
                Err(Error::Io { source, .. }) if is_timeout(&source) => {
                    let agent = format!("the agent at {}", self.path.display());
                    return Err(deadline.passed(
                        format!("{agent} to give this process rank {}", self.open.rank),
                        "it may be busy with an earlier launch of the job: see its log",
                    ));
                }
                Err(Error::Io { what, source }) if is_away(&source) => {
                    let mounted = is_mounted_in_pod().then_some("a volume at /run/tierkeep");
                    let what = match self.token.as_ref().map(|_| "a token").or(mounted) {
                        Some(given) => format!(
                            "{what} within {} s, and a pod with {given} needs its agent \
                             ({NO_AGENT_ON_KUBERNETES}. Set TIERKEEP_AGENT=off to save to the pod's \
                             own volumes)",
                            wait.as_secs()
                        ),
                        None => format!(
                            "{what}, which agent= or TIERKEEP_AGENT names (start it with `tierkeep \
                             agent`, or give \"off\" to run without an agent)"
                        ),
                    };
                    // Whatever the system's error is, it means that there is no agent.
                    let source = io::Error::new(io::ErrorKind::NotConnected, source.to_string());
                    return Err(Error::Io { what, source });
                }
                other => return other,
            }
        }
    }

    /// Makes a new connection, for a trainer that was connected before.
    pub(super) fn reconnect(
        &self,
        back: tierkeep_proto::trainer::Back,
    ) -> Result<(UnixStream, Opened)> {
        self.greet(&Open { back: Some(back), ..self.open.clone() })
    }

    /// Makes a connection that opens the run's files in place of its rank.
    pub(super) fn connect_for_files(&self) -> Result<UnixStream> {
        let away = |source| self.unreachable(source);
        let socket = self.handshake()?;
        self.send(&socket, 2, Call::OpenFiles(self.open.clone())).map_err(away)?;
        answer((super::open::answer_to(&socket, 2).map_err(away)?, Vec::new()))?;
        socket.set_read_timeout(None).map_err(away)?;
        Ok(socket)
    }

    fn unreachable(&self, source: io::Error) -> Error {
        Error::Io { what: format!("reach the agent at {}", self.path.display()), source }
    }

    fn handshake(&self) -> Result<UnixStream> {
        let umask = Some(crate::util::umask::current());
        let hello = Hello { process: own_name()?, umask, ..Default::default() };
        let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).ok(); // A filter of system calls may refuse it.
        let beside: Vec<_> = pidfd.iter().map(AsFd::as_fd).collect();
        let token = self.token.as_deref();
        Ok(super::handshake::connect(&self.path, token, hello, &beside, MESSAGE_WAIT)?.0)
    }

    fn greet(&self, open: &Open) -> Result<(UnixStream, Opened)> {
        let away = |source| self.unreachable(source);
        let socket = self.handshake()?;
        // The agent may wait for a dying trainer, for a process without an agent, and for a lease.
        let lease = if open.back.is_none() { NETWORK_LEASE } else { Duration::ZERO };
        let wait = Duration::from_millis(open.lock_wait_ms.saturating_mul(2)) + lease;
        match super::open::ask(&socket, open, wait + MESSAGE_WAIT).map_err(away)? {
            Answer::Opened(opened) => {
                socket.set_read_timeout(None).map_err(away)?;
                Ok((socket, opened))
            }
            Answer::Failure(failure) => Err(convert::error(failure)),
            _ => Err(unexpected_answer("Open")),
        }
    }

    /// From now on, requests go through `socket`.
    pub(super) fn install(&self, socket: Arc<UnixStream>) {
        let mut state = locked(&self.state);
        state.socket = Some(socket);
        state.away = None;
        state.last_id = state.last_id.max(2);
        drop(state);
        self.changed.notify_all();
    }

    /// Notes that the connection is lost. Returns true if this handle is closed and needs no other.
    pub(super) fn lose(&self) -> bool {
        let mut state = locked(&self.state);
        if state.socket.take().is_some() {
            state.away = Some(self.clock.monotonic());
        }
        for (_, waiting) in state.waiting.drain() {
            let _ = waiting.send(None); // The caller may have stopped waiting.
        }
        let closed = state.closed;
        drop(state);
        self.changed.notify_all();
        closed
    }

    /// Notes why there will be no agent any more. From now on, requests fail.
    pub(super) fn give_up(&self, why: &str) {
        locked(&self.state).over = Some(why.into());
        self.changed.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        locked(&self.state).closed
    }

    /// Allows no more requests, and ends the thread that receives messages.
    pub(super) fn close(&self) {
        let mut state = locked(&self.state);
        state.closed = true;
        hang_up(state.socket.as_ref());
        drop(state);
        self.changed.notify_all();
    }

    /// Closes the connection, so that a new one replaces it. Needed if the two sides disagree about
    /// their slots.
    pub(super) fn reset(&self) {
        hang_up(locked(&self.state).socket.as_ref());
    }

    /// Waits up to `pause`, or until this handle is closed.
    pub(super) fn rest(&self, pause: Duration) {
        let state = locked(&self.state);
        drop(self.changed.wait_timeout_while(state, pause, |state| !state.closed));
    }

    /// Passes an answer to the request that waits for it.
    pub(super) fn receive(&self, reply: Reply, fds: Vec<OwnedFd>) {
        let waiting = locked(&self.state).waiting.remove(&reply.id);
        if let (Some(waiting), Some(answer)) = (waiting, reply.answer) {
            let _ = waiting.send(Some((answer, fds)));
        }
    }

    /// For how long there has been no agent.
    pub(super) fn away(&self) -> Option<Duration> {
        let since = locked(&self.state).away?;
        Some(self.clock.monotonic().saturating_sub(since))
    }

    /// Sends a request and waits for the answer. If the connection is lost, repeats the request on the
    /// next one. All of this may take as long as `within`.
    ///
    /// # Errors
    /// The agent answered with an error, or there was no answer in time.
    pub(super) fn ask(&self, call: Call, within: Duration) -> Result<Response> {
        self.ask_repeatedly(&call, Timeout::Fixed(Deadline::after(&*self.clock, within)), within)
    }

    /// Notes that the agent has reported the progress of a transfer.
    pub(super) fn note_progress(&self) {
        locked(&self.state).last_progress = Some(self.clock.monotonic());
    }

    fn time_left(&self, timeout: Timeout) -> Option<Duration> {
        match timeout {
            Timeout::Fixed(deadline) => deadline.left(&*self.clock),
            Timeout::Idle(deadline, length) => deadline.left(&*self.clock).or_else(|| {
                let last = locked(&self.state).last_progress?;
                last.saturating_add(length)
                    .checked_sub(self.clock.monotonic())
                    .filter(|left| !left.is_zero())
            }),
        }
    }

    /// Like [`ask`](Self::ask), for a request that moves a shard: `within` counts from the last progress.
    /// If there is no agent, waits for one only up to `away`.
    pub(super) fn ask_long(
        &self,
        call: Call,
        within: Duration,
        away: Duration,
    ) -> Result<Response> {
        let deadline = Deadline::after(&*self.clock, within);
        self.ask_repeatedly(&call, Timeout::Idle(deadline, within), away)
    }

    fn ask_repeatedly(&self, call: &Call, timeout: Timeout, away: Duration) -> Result<Response> {
        loop {
            match self.try_once(call, timeout, None)? {
                Some(came) => return answer(came),
                None => {
                    let left = self.time_left(timeout).unwrap_or_default();
                    self.wait_for_agent(&Deadline::after(&*self.clock, left.min(away)))?;
                }
            }
        }
    }

    /// Sends a request once. Fails at once if there is no agent.
    ///
    /// # Errors
    /// The agent answered with an error, went away, or did not answer in time.
    pub(super) fn ask_now(&self, call: Call, within: Duration) -> Result<Response> {
        let deadline = Deadline::after(&*self.clock, within);
        match self.try_once(&call, Timeout::Fixed(deadline), None)? {
            Some(came) => answer(came),
            None => Err(self.is_away()),
        }
    }

    /// Like [`ask_now`](Self::ask_now), but the caller may cancel the wait. `None`: there is no agent.
    ///
    /// # Errors
    /// The agent answered with an error, or did not answer in time.
    pub(super) fn ask_until(
        &self,
        call: &Call,
        within: Duration,
        interrupted: CancelCheck<'_>,
    ) -> Result<Option<Response>> {
        let deadline = Deadline::after(&*self.clock, within);
        self.try_once(call, Timeout::Fixed(deadline), interrupted)?.map(answer).transpose()
    }

    /// Like [`ask_until`](Self::ask_until), but without an answer in time, closes the connection, so that a
    /// new one replaces it. With `extends`, `within` counts from the last progress.
    ///
    /// # Errors
    /// The agent answered with an error, or did not answer in time.
    pub(super) fn ask_or_reset(
        &self,
        call: &Call,
        (within, extends): (Duration, bool),
        interrupted: CancelCheck<'_>,
    ) -> Result<Option<Response>> {
        let end = Deadline::after(&*self.clock, within);
        let timeout = if extends { Timeout::Idle(end, within) } else { Timeout::Fixed(end) };
        let came = self.try_once(call, timeout, interrupted);
        if matches!(came, Err(Error::Deadline { .. })) {
            self.reset();
        }
        came?.map(answer).transpose()
    }

    /// Sends a request once. `None`: there is no agent, or the connection was lost.
    fn try_once(
        &self,
        call: &Call,
        timeout: Timeout,
        interrupted: CancelCheck<'_>,
    ) -> Result<Option<Response>> {
        let (sender, receiver) = channel();
        let (id, socket) = {
            let mut state = locked(&self.state);
            if let Some(why) = &state.over {
                return Err(Error::Fenced { why: why.clone() });
            }
            let Some(socket) = state.socket.clone() else { return Ok(None) };
            state.last_id += 1;
            let id = state.last_id;
            state.waiting.insert(id, sender);
            (id, socket)
        };
        if let Err(e) = self.send(&socket, id, call.clone()) {
            locked(&self.state).waiting.remove(&id);
            if e.kind() == io::ErrorKind::InvalidData {
                return Err(Error::invalid(format!(
                    "the request to the agent is too large ({e}): put large values of the state \
                     into tensors"
                )));
            }
            hang_up(Some(&socket)); // Perhaps half a message was sent.
            // A caller that asks again must wait for a new socket, also before the loss has been noted.
            let mut state = locked(&self.state);
            if state.socket.take_if(|current| Arc::ptr_eq(current, &socket)).is_some() {
                state.away = Some(self.clock.monotonic());
            }
            return Ok(None);
        }
        let mut has_warned = false;
        loop {
            let Some(left) = self.time_left(timeout) else {
                let (Timeout::Fixed(deadline) | Timeout::Idle(deadline, _)) = timeout;
                locked(&self.state).waiting.remove(&id);
                let what = format!("an answer from the agent at {}", self.path.display());
                return Err(deadline.passed(what, ""));
            };
            match receiver.recv_timeout(left.min(ASK)) {
                Ok(came) => return Ok(came),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if !has_warned && interrupted.is_some_and(|interrupted| interrupted()) {
                has_warned = true;
                let interrupt = Call::Interrupt(Interrupt { request: id });
                if self.send(&socket, 0, interrupt).is_err() {
                    hang_up(Some(&socket));
                }
            }
        }
    }

    fn send(&self, socket: &UnixStream, id: u64, call: Call) -> io::Result<()> {
        let _one_at_a_time = locked(&self.writing);
        send(socket, &Request { id, call: Some(call) }, &[])
    }

    fn wait_for_agent(&self, deadline: &Deadline) -> Result<()> {
        let mut state = locked(&self.state);
        loop {
            if let Some(why) = &state.over {
                return Err(Error::Fenced { why: why.clone() });
            }
            if state.closed {
                return Err(Error::invalid("this Checkpointer is closed"));
            }
            if state.socket.is_some() {
                return Ok(());
            }
            let Some(left) = deadline.left(&*self.clock) else {
                drop(state);
                return Err(self.is_away());
            };
            state = match self.changed.wait_timeout(state, left.min(ASK)) {
                Ok((state, _)) => state,
                Err(e) => e.into_inner().0,
            };
        }
    }

    /// The error for a missing agent.
    pub(super) fn is_away(&self) -> Error {
        Error::Io {
            what: format!("reach the agent at {}", self.path.display()),
            source: io::Error::new(
                io::ErrorKind::NotConnected,
                "the agent went away and has not come back: check that it is running",
            ),
        }
    }
}

fn answer((answer, fds): Response) -> Result<Response> {
    match answer {
        Answer::Failure(failure) => Err(convert::error(failure)),
        answer => Ok((answer, fds)),
    }
}

/// A name of this process that no other one has, not even a forked child.
fn own_name() -> Result<String> {
    static RANDOM: OnceLock<Id> = OnceLock::new();
    let fresh = Id::random()?;
    let random = RANDOM.get_or_init(|| fresh);
    Ok(format!("{random}-{}", std::process::id()))
}

fn hang_up(socket: Option<&Arc<UnixStream>>) {
    if let Some(socket) = socket {
        // The other side may have closed it already.
        let _ = socket.shutdown(std::net::Shutdown::Both);
    }
}

/// True if the agent has the request, and does not answer.
fn is_timeout(source: &io::Error) -> bool {
    matches!(source.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// True if nobody listens at the socket, or if the agent went away during a message. Another try may
/// find the next agent.
pub(super) fn is_away(source: &io::Error) -> bool {
    use io::ErrorKind as Kind;
    matches!(
        source.kind(),
        Kind::NotFound
            | Kind::ConnectionRefused
            | Kind::ConnectionReset
            | Kind::ConnectionAborted
            | Kind::BrokenPipe
            | Kind::UnexpectedEof
            | Kind::WouldBlock
            | Kind::TimedOut
            | Kind::NotConnected
    )
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::util::clock::Clock;

    /// Every look at it takes a second.
    #[derive(Debug, Default)]
    struct Fast(AtomicU64);

    impl Clock for Fast {
        fn monotonic(&self) -> Duration {
            Duration::from_secs(self.0.fetch_add(1, Ordering::Relaxed))
        }
        fn unix_ms(&self) -> u64 {
            0
        }
        fn pause(&self, _: Duration) {}
    }

    #[test]
    fn agent_progress_extends_the_timeout_only_for_long_running_requests() {
        let clock = Arc::new(Fast::default());
        let connection =
            AgentConnection::new("none.sock".into(), Default::default(), None, clock.clone());
        let (socket, _silent_agent) = UnixStream::pair().unwrap();
        connection.install(Arc::new(socket));
        let within = Duration::from_secs(2);
        let last_progress = Duration::from_secs(12);
        locked(&connection.state).last_progress = Some(last_progress);
        let call = Call::Restored(tierkeep_proto::trainer::Restored {});
        assert!(matches!(connection.ask(call.clone(), within), Err(Error::Deadline { .. })));
        assert!(clock.monotonic() < last_progress);
        assert!(matches!(connection.ask_long(call, within, within), Err(Error::Deadline { .. })));
        assert!(clock.monotonic() > last_progress + within);
    }

    #[test]
    fn long_request_times_out_sooner_if_the_agent_is_gone() {
        let clock = Arc::new(Fast::default());
        let connection =
            AgentConnection::new("none.sock".into(), Default::default(), None, clock.clone());
        let hour = Duration::from_secs(3600);
        let call = Call::Restored(tierkeep_proto::trainer::Restored {});
        let failed = connection.ask_long(call, hour, Duration::from_secs(20)).unwrap_err();
        assert!(failed.chain().contains("has not come back"), "{}", failed.chain());
        assert!(clock.monotonic() < Duration::from_secs(60), "{:?}", clock.monotonic());
    }
}
