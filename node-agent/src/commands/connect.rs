//! Finds the agent of this node, and sends it requests.

use std::{
    ffi::{OsStr, OsString},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use tierkeep::{
    Error,
    agent::client::{Agent, find_agent},
    config::{job::AGENT_DIR_PREFIX, ram_root},
    util::parse,
};
use tierkeep_proto::control::{
    ClusterReply, ClusterRequest, DrainReply, DrainRequest, HealthRequest, PrefetchReply,
    PrefetchRequest, StatusReply, StatusRequest,
};
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};
use tonic::{Request, Response, Status};

use crate::{
    exit::{FAILED, Failure},
    service::{
        control::{self, Client, socket_beside},
        health::Checked,
    },
};

/// Time limit for an answer about the agent's state.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

const START_OR_NAME: &str = "start one with `tierkeep agent`; if one runs, give its socket with \
                             --agent (or TIERKEEP_AGENT), and its control socket with \
                             TIERKEEP_CONTROL if that is elsewhere. On Kubernetes, run this in an \
                             agent's pod";

/// A connection to an agent.
pub(super) struct ControlConnection {
    runtime: Runtime,
    client: Client,
    socket: PathBuf,
}

impl ControlConnection {
    /// Connects to the agent whose client processes connect at `named`. Without `named`, connects to the
    /// agent that `TIERKEEP_CONTROL` names, or else to the one that a job would find.
    pub(super) fn new(named: Option<&Path>) -> Result<Self, Failure> {
        let socket = control_socket(named)?;
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|source| {
            Failure::from(Error::Io { what: "start an async runtime".into(), source })
        })?;
        let client = runtime.block_on(control::connect(&socket));
        let client = client.map_err(|e| unreached(e, &socket))?;
        Ok(Self { runtime, client, socket })
    }

    /// The agent's control socket.
    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    /// The state of the agent and its ranks.
    pub(super) fn status(&mut self) -> Result<StatusReply, Failure> {
        let Self { runtime, client, socket } = self;
        let answer = runtime.block_on(client.status(within(StatusRequest {}, ANSWER_WITHIN)));
        answered(answer, socket)
    }

    /// The health of this node's runs, or of those of the whole `cluster`.
    pub(super) fn health(&self, cluster: bool) -> Checked {
        self.runtime.block_on(health(&self.socket, HealthRequest { cluster, recent: false }))
    }

    /// The live agents.
    pub(super) fn cluster(&mut self) -> Result<ClusterReply, Failure> {
        let Self { runtime, client, socket } = self;
        let request = within(ClusterRequest {}, ANSWER_WITHIN);
        answered(runtime.block_on(client.cluster(request)), socket)
    }

    /// Makes the agent write steps that are only in RAM to disk.
    pub(super) fn drain(&mut self, deadline: Duration) -> Result<DrainReply, Failure> {
        let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
        let patience = deadline.saturating_add(ANSWER_WITHIN);
        let Self { runtime, client, socket } = self;
        let answer = runtime.block_on(client.drain(within(DrainRequest { deadline_ms }, patience)));
        answered(answer, socket)
    }

    /// Makes the agent fetch shards before ranks need them.
    pub(super) fn prefetch(&mut self, request: PrefetchRequest) -> Result<PrefetchReply, Failure> {
        let patience = Duration::from_millis(request.deadline_ms).saturating_add(ANSWER_WITHIN);
        let Self { runtime, client, socket } = self;
        answered(runtime.block_on(client.prefetch(within(request, patience))), socket)
    }

    /// Catches Ctrl-C and SIGTERM. From now on they only end [`look`](Self::look).
    pub(super) fn stops(&self) -> Result<Stops, Failure> {
        let _inside = self.runtime.enter();
        let listen_for = |kind| {
            let listener = signal(kind);
            listener.map_err(|source| Error::Io { what: "install signal handlers".into(), source })
        };
        Ok(Stops {
            ctrl_c: listen_for(SignalKind::interrupt())?,
            term: listen_for(SignalKind::terminate())?,
        })
    }

    /// Waits for `after`, then asks for the agent's state. Returns `None` if a signal arrives first.
    pub(super) fn next_status(
        &mut self,
        after: Duration,
        stops: &mut Stops,
    ) -> Option<Result<(StatusReply, Checked), Failure>> {
        let Self { runtime, client, socket } = self;
        let asked = async {
            tokio::time::sleep(after).await;
            let health = health(socket, HealthRequest { cluster: false, recent: true }).await;
            let status = client.status(within(StatusRequest {}, ANSWER_WITHIN)).await;
            answered(status, socket).map(|status| (status, health))
        };
        runtime.block_on(async {
            tokio::select! {
                status = asked => Some(status),
                _ = stops.ctrl_c.recv() => None,
                _ = stops.term.recv() => None,
            }
        })
    }
}

/// The signals that end `tierkeep top`.
pub(super) struct Stops {
    ctrl_c: Signal,
    term: Signal,
}

async fn health(socket: &Path, request: HealthRequest) -> Checked {
    let mut client = control::connect_health(socket).await.map_err(|e| e.chain())?;
    let reply = client.check(within(request, 2 * ANSWER_WITHIN)).await;
    let reply = reply.map_err(|status| status.message().to_owned())?;
    serde_json::from_str(&reply.get_ref().json).map(std::sync::Arc::new).map_err(|e| e.to_string())
}

fn within<T>(question: T, time: Duration) -> Request<T> {
    let mut request = Request::new(question);
    request.set_timeout(time);
    request
}

fn answered<T>(answer: Result<Response<T>, Status>, socket: &Path) -> Result<T, Failure> {
    let answer = answer.map_err(|status| {
        let mut why = format!("the agent at {}: {}", socket.display(), status.message());
        let mut cause = std::error::Error::source(&status);
        while let Some(next) = cause {
            why = format!("{why}: {next}");
            cause = next.source();
        }
        Failure::own(FAILED, why, "read the agent's log")
    })?;
    Ok(answer.into_inner())
}

/// Finds the agent's control socket.
fn control_socket(named: Option<&Path>) -> Result<PathBuf, Failure> {
    let variable = std::env::var_os("TIERKEEP_CONTROL").filter(|value| !value.is_empty());
    if let (None, Some(control)) = (named, variable) {
        return Ok(parse::path(control)?);
    }
    let named = named.map(absolute).transpose()?;
    match find_agent(named.as_deref())? {
        Agent::At { socket, .. } => Ok(socket_beside(&socket)),
        Agent::None { looked, .. } => {
            match &job_agents()[..] {
                [] => {}
                [socket] => return Ok(socket_beside(socket)),
                all => {
                    let all: Vec<_> =
                        all.iter().map(|at| format!("--agent {}", at.display())).collect();
                    let why = "several jobs have started an agent on this node";
                    return Err(Failure::own(
                        FAILED,
                        why,
                        format!("choose one: {}", all.join(" or ")),
                    ));
                }
            }
            let looked: Vec<String> = looked.iter().map(|p| p.display().to_string()).collect();
            let hint = format!("looked at {}; {START_OR_NAME}", looked.join(", "));
            Err(Failure::own(FAILED, "no agent runs on this node", hint))
        }
        Agent::Off => Err(Failure::own(
            FAILED,
            "TIERKEEP_AGENT (or --agent) switches the agent off",
            START_OR_NAME,
        )),
    }
}

/// The sockets of the agents that this user's jobs have started.
fn job_agents() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(ram_root(None)).into_iter().flatten().flatten();
    let dirs = entries.filter(|dir| starts_with(&dir.file_name(), AGENT_DIR_PREFIX));
    let sockets = dirs.map(|dir| dir.path().join("agent.sock"));
    sockets.filter(|socket| std::os::unix::net::UnixStream::connect(socket).is_ok()).collect()
}

/// Makes a path from the command line absolute, because `find_agent` takes no relative one.
fn absolute(named: &Path) -> Result<OsString, Failure> {
    let text = named.as_os_str();
    if named.is_absolute() || parse::is_off(text) || starts_with(text, "unix:") {
        return Ok(text.to_owned());
    }
    Ok(parse::absolute_path(named)?.into())
}

fn starts_with(text: &OsStr, start: &str) -> bool {
    text.as_encoded_bytes().starts_with(start.as_bytes())
}

fn unreached(error: Error, socket: &Path) -> Failure {
    use io::ErrorKind::{ConnectionRefused, NotFound, PermissionDenied};
    let kind = match &error {
        Error::Io { source, .. } => Some(source.kind()),
        _ => None,
    };
    match kind {
        Some(NotFound | ConnectionRefused) => {
            let why = format!("no agent answers at {}", socket.display());
            Failure::own(FAILED, why, START_OR_NAME)
        }
        Some(PermissionDenied) => {
            let hint = "run this command as the user who runs the agent, or as root";
            Failure::own(FAILED, error.chain(), hint)
        }
        _ => error.into(),
    }
}
