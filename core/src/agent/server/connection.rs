//! The agent's end of one socket. It reads requests, has them answered, and ends with the process at
//! the other end.

use std::{
    collections::HashMap,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep_proto::PROTOCOL;
use tierkeep_proto::trainer::{Reply, Request, Welcome, reply::Answer, request::Call};

use super::{
    AgentServer,
    news::LastSent,
    process::{ClientEvent, Peer, UserIds, wait},
    rank::HostedRank,
    tenants::Tenant,
    workers::{OPEN_MAX, WorkerPool},
};
use crate::{
    agent::protocol::{GREETING_BYTES_MAX, convert, mismatch, program, receive, send},
    cluster::{convert::FRAME_BYTES_MAX, shared_fetch::SharedFetch},
    config::Config,
    error::{Context, Error, Result},
    tier::Tier,
    util::{
        clock::{Clock, Deadline},
        notify::locked,
    },
};

/// How long a client process may take to greet, then to ask for a rank, and to transmit a message that
/// has begun.
const GREETING: Duration = Duration::from_secs(10);

/// How often a thread that reads nothing checks whether the agent is stopping.
const LISTEN: Duration = Duration::from_secs(5);

/// A killed process closes its files first, and counts as dead at most this much later.
const DYING: Duration = Duration::from_millis(200);

/// The connection to one client process.
pub(super) struct Connection {
    pub(super) host: Arc<AgentServer>,
    pub(super) id: u64,
    pub(super) peer: Arc<Peer>,
    /// The tenant that the process belongs to, if the agent serves tenants.
    pub(super) tenant: OnceLock<Tenant>,
    pub(super) socket: UnixStream,
    /// The process has connected at the socket that only the agent's operators can open.
    pub(super) is_private: bool,
    writing: Mutex<()>,
    pub(super) last_sent: Mutex<LastSent>,
    hosted: Mutex<Option<Arc<HostedRank>>>,
    /// Set if the process has opened the files of a run in place of a rank.
    pub(super) files: OnceLock<(Config, Arc<dyn Tier>)>,
    pub(super) over: AtomicBool,
    /// Requests that are being answered. True: the client process has cancelled its wait.
    pub(super) open: Mutex<HashMap<u64, bool>>,
    /// Another rank's shard that the running restore has opened last. The node's other ranks may need it too.
    pub(super) last_fetch: Mutex<Option<Arc<SharedFetch>>>,
    hands: WorkerPool,
}

impl Connection {
    pub(super) fn new(
        host: Arc<AgentServer>,
        id: u64,
        socket: UnixStream,
        is_private: bool,
    ) -> Result<Arc<Self>> {
        let set_up = || -> io::Result<Peer> {
            socket.set_nonblocking(false)?;
            socket.set_read_timeout(Some(GREETING))?;
            socket.set_write_timeout(Some(GREETING))?;
            Peer::of(&socket)
        };
        let mut peer = set_up().with_context(|| "set up the socket of a client process".into())?;
        let is_private = is_private && [0, UserIds::own().uid].contains(&peer.who.uid);
        if host.node.settings.tenancy.is_some() {
            peer.who = UserIds::own(); // The agent's user owns all files.
        }
        Ok(Arc::new(Self {
            host,
            id,
            peer: Arc::new(peer),
            tenant: OnceLock::new(),
            is_private,
            socket,
            writing: Mutex::default(),
            last_sent: Mutex::default(),
            hosted: Mutex::default(),
            files: OnceLock::new(),
            over: AtomicBool::new(false),
            open: Mutex::default(),
            last_fetch: Mutex::default(),
            hands: WorkerPool::default(),
        }))
    }

    /// Answers the greeting with `error`, and nothing after it.
    pub(super) fn refuse(self: Arc<Self>, error: &Error) {
        if let Ok(Some((request, _))) = receive::<Request>(&self.socket, GREETING_BYTES_MAX) {
            self.answer(request.id, Answer::Failure(convert::failure(error)), &[]);
        }
    }

    /// Serves the client process until it disconnects or dies.
    pub(super) fn run(self: Arc<Self>) {
        let ended =
            self.greet().and_then(|greeted| if greeted { self.listen() } else { Ok(false) });
        self.over.store(true, Ordering::Release);
        self.hands.end();
        let dead = match &ended {
            Ok(dead) => *dead,
            Err(e) => {
                tracing::warn!("process {}: {e}", self.peer.pid);
                false
            }
        };
        // The other end may still be reading, because this side may have ended the connection.
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
        let hosted = locked(&self.hosted).take();
        if let Some(hosted) = hosted {
            // A killed process closes its files a moment before it counts as dead. Until its death is
            // known, its attempt continues, and ranks of the next start of the job would join that
            // attempt.
            let dead = dead || (!self.host.is_ending() && self.peer.dies_within(DYING));
            hosted.session.storage.notifier.notify();
            hosted.hung_up(self.id, dead, &self.host.clock);
            self.host.node.changed.notify();
        }
    }

    /// Returns false if the process disconnected, was refused, speaks another protocol, or was a reader.
    fn greet(&self) -> io::Result<bool> {
        let Some((request, fds)) = receive::<Request>(&self.socket, GREETING_BYTES_MAX)? else {
            return Ok(false);
        };
        let refused = |error: &Error| {
            self.answer(request.id, Answer::Failure(convert::failure(error)), &[]);
            Ok(false)
        };
        let Some(Call::Hello(hello)) = request.call else {
            return refused(&Error::invalid(
                "protocol error: the client sent a request before the handshake",
            ));
        };
        if hello.protocol != PROTOCOL {
            let why = mismatch((&hello.program, hello.protocol), (&program(), PROTOCOL));
            tracing::warn!("refused process {}: {why}", self.peer.pid);
            // After any other kind of error, a trainer that reconnects would keep trying.
            return refused(&Error::Fenced { why });
        }
        self.peer.learn(&hello.process, fds);
        if let Some(bits) = hello.umask {
            self.peer.who.umask.set(bits, self.host.clock.unix_ms());
        }
        let known = if !hello.reads {
            self.know(&hello.token)
        } else if self.is_private {
            Ok(())
        } else {
            // Each request of a reader gets a thread that acts as its user.
            super::users::on_own_thread(|| self.know(&hello.token))
        };
        if let Err(e) = known {
            return refused(&e);
        }
        let network = self.host.node.network.get();
        let live = network.filter(|_| hello.all_nodes).into_iter().flat_map(|it| it.nodes());
        let me = network.map(|network| network.me());
        let nodes = me.into_iter().chain(live.map(|node| node.name)).collect();
        let welcome = Welcome { protocol: PROTOCOL, program: program(), nodes };
        let is_greeted = self.answer(request.id, Answer::Welcome(welcome), &[]);
        if is_greeted && hello.reads {
            self.serve_reader();
        }
        Ok(is_greeted && !hello.reads)
    }

    /// Finds out which user or tenant the process belongs to.
    ///
    /// # Errors
    /// The agent does not serve this user or tenant.
    fn know(&self, token: &str) -> Result<()> {
        let Some(tenancy) = &self.host.node.settings.tenancy else {
            // From now on, this thread and all threads that it starts access files as the trainer's
            // user.
            return self.host.node.users.act_for(&self.peer);
        };
        let tenant = tenancy.tenant(token).inspect_err(|e| {
            tracing::warn!("refused process {}: {}", self.peer.pid, e.chain());
        })?;
        self.tenant.get_or_init(|| tenant);
        Ok(())
    }

    /// Reads requests until the connection ends. Returns true if the process is dead.
    fn listen(self: &Arc<Self>) -> io::Result<bool> {
        let to_open = Deadline::after(&self.host.clock, GREETING);
        loop {
            if self.host.is_ending() || self.is_over() {
                return Ok(false);
            }
            // A process that has no rank, and asks for none, takes the place of a trainer.
            let has_run = self.hosted().is_some() || self.files.get().is_some();
            let asks = has_run || !locked(&self.open).is_empty();
            if !asks && to_open.left(&self.host.clock).is_none() {
                return Ok(false);
            }
            match wait(&self.socket, &self.peer, LISTEN)? {
                ClientEvent::Death => return Ok(true),
                ClientEvent::Nothing => continue,
                ClientEvent::Bytes => {}
            }
            let Some((request, _)) = receive::<Request>(&self.socket, FRAME_BYTES_MAX)? else {
                return Ok(self.peer.is_dead().unwrap_or(false));
            };
            let id = request.id;
            let call = request.call;
            if let Some(Call::Interrupt(interrupt)) = &call {
                if let Some(interrupted) = locked(&self.open).get_mut(&interrupt.request) {
                    *interrupted = true;
                }
                if let Some(hosted) = self.hosted() {
                    hosted.session.storage.notifier.notify();
                }
                continue;
            }
            locked(&self.open).insert(id, false);
            let connection = self.clone();
            let taken = self.hands.take(Box::new(move || connection.serve(id, call)))?;
            if !taken {
                locked(&self.open).remove(&id);
                let why =
                    format!("the client sent the agent more than {OPEN_MAX} requests at once");
                self.answer(id, Answer::Failure(convert::failure(&Error::invalid(why))), &[]);
            }
        }
    }

    /// Sends an answer. Returns false if the other side is gone or does not read.
    pub(super) fn answer(&self, id: u64, answer: Answer, fds: &[OwnedFd]) -> bool {
        let reply = Reply { id, answer: Some(answer) };
        let beside: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        let _one_at_a_time = locked(&self.writing);
        let sent = send(&self.socket, &reply, &beside);
        if let Err(e) = &sent {
            if e.kind() == io::ErrorKind::InvalidData {
                let why = Error::invalid(format!("the agent's reply is too large to send: {e}"));
                let failure = Answer::Failure(convert::failure(&why));
                return send(&self.socket, &Reply { id, answer: Some(failure) }, &[]).is_ok();
            }
            // Perhaps half a message was sent. The other side could not understand anything after it.
            self.over.store(true, Ordering::Release);
            let _ = self.socket.shutdown(std::net::Shutdown::Both);
        }
        sent.is_ok()
    }

    /// Ends the connection.
    pub(super) fn hang_up(&self) {
        let _ = self.socket.shutdown(std::net::Shutdown::Both); // It may have ended already.
    }

    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    pub(super) fn is_interrupted(&self, id: u64) -> bool {
        self.is_over() || self.host.is_ending() || self.is_unwanted(id)
    }

    fn is_unwanted(&self, id: u64) -> bool {
        locked(&self.open).get(&id).is_some_and(|interrupted| *interrupted)
    }

    pub(super) fn hosted(&self) -> Option<Arc<HostedRank>> {
        locked(&self.hosted).clone()
    }

    pub(super) fn sit_down(&self, hosted: Arc<HostedRank>) {
        *locked(&self.hosted) = Some(hosted);
    }
}

pub(super) type AnswerResult = Result<(Answer, Vec<OwnedFd>)>;
