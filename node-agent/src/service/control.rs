//! The gRPC service for the `tierkeep` command, and its client. It has a unix socket of its own, beside the
//! one for client processes.
//!
//! # Invariants
//!
//! - Only root and the agent's own user are served: the socket's mode and `accept` refuse all others.
//! - A socket at which another process listens is never removed.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::{FileTypeExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tierkeep::{
    Error, ErrorKind, Result,
    agent::server::{AgentServer, Drained, Prefetched, RankPrefetched},
};
use tierkeep_proto::control::{
    self as wire,
    agent_client::AgentClient,
    agent_server::{Agent, AgentServer as ControlServer},
    health_client::HealthClient,
    health_server::{self, HealthServer},
};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Response, Status,
    transport::{Channel, Endpoint, Server},
};
use tower::Service as _;

use super::{blocking::BlockingCalls, health, status::StatusReader};
use crate::cluster::Cluster;

/// Room for a few numbers, a path and the ranks of one node.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Room for thousands of ranks. Each takes some hundred bytes and a path of at most 4 KiB.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// Concurrent requests on one connection.
const REQUESTS_MAX: usize = 8;

/// Concurrent calls to [`AgentServer`], over all connections. Drains and prefetches take long, so each kind
/// has a limit of its own.
const STATUSES_MAX: usize = 4;
const DRAINS_MAX: usize = 4;
const PREFETCHES_MAX: usize = 4;

/// Time limit of a request that has no deadline. A drain or a prefetch gets this much on top of its deadline.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The longest deadline of a drain. A longer one is taken for a typing error.
const DRAIN_MAX: Duration = Duration::from_secs(24 * 3600);

/// Time limit for open requests after the agent has begun to stop.
const ENDING_WITHIN: Duration = Duration::from_secs(2);

/// The path of an agent's control socket. Its client processes connect at `socket`.
#[must_use]
pub fn socket_beside(socket: &Path) -> PathBuf {
    socket.with_file_name("control.sock")
}

/// Serves requests at `socket` until `ending` completes, then removes the socket.
///
/// # Errors
/// Another agent listens there, or the socket cannot be created.
pub async fn serve(
    host: Arc<AgentServer>,
    cluster: Option<Arc<Cluster>>,
    socket: &Path,
    ending: impl Future<Output = ()>,
) -> Result<()> {
    let listener = listen(socket).await?;
    let (sender, incoming) = mpsc::channel(1);
    let accepting = tokio::spawn(accept(listener, sender));
    let health = HealthServer::new(health::Service::new(&host, cluster.clone()))
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    let service = ControlServer::new(Service {
        looking: StatusReader::new(host.clone(), STATUSES_MAX, cluster),
        drains: BlockingCalls::new(host.clone(), DRAINS_MAX),
        prefetches: BlockingCalls::new(host, PREFETCHES_MAX),
    });
    let service = service
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(REPLY_BYTES_MAX);
    // Generated services are always ready, so they need no `poll_ready`.
    let service =
        tower::service_fn(move |request: hyper::Request<tonic::body::Body>| {
            match request.uri().path().split('/').nth(1) {
                Some(health_server::SERVICE_NAME) => health.clone().call(request),
                _ => service.clone().call(request),
            }
        });
    let server = Server::builder()
        .concurrency_limit_per_connection(REQUESTS_MAX)
        .max_concurrent_streams(u32::try_from(REQUESTS_MAX).ok())
        .http2_keepalive_interval(Some(Duration::from_secs(30)));
    let (ended, end) = tokio::sync::oneshot::channel::<()>();
    let serving = server.serve_with_incoming_shutdown(
        service,
        ReceiverStream::new(incoming),
        // Completes when `ended` is dropped below.
        async move { drop(end.await) },
    );
    let last = async move {
        ending.await;
        drop(ended);
        sleep(ENDING_WITHIN).await;
    };
    let served = tokio::select! {
        served = serving => served,
        () = last => Ok(()),
    };
    accepting.abort();
    let _ = fs::remove_file(socket); // If this fails, the next agent removes the file.
    served.map_err(|e| failed("serve at", socket, io::Error::other(e)))
}

fn failed(verb: &str, path: &Path, source: io::Error) -> Error {
    Error::Io { what: format!("{verb} {}", path.display()), source }
}

/// Creates the socket, open to its user alone. Removes a socket that a dead agent left there.
async fn listen(socket: &Path) -> Result<UnixListener> {
    match fs::symlink_metadata(socket) {
        Ok(there) if !there.file_type().is_socket() => {
            let why = format!(
                "{} exists and is not a socket: remove it, or give the socket another path",
                socket.display()
            );
            return Err(Error::Invalid { why });
        }
        Ok(_) if UnixStream::connect(socket).await.is_ok() => {
            let why = format!("another agent listens at {}", socket.display());
            return Err(Error::Fenced { why });
        }
        Ok(_) => fs::remove_file(socket).map_err(|e| failed("remove", socket, e))?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(failed("inspect", socket, e)),
    }
    let listener = UnixListener::bind(socket).map_err(|e| failed("listen at", socket, e))?;
    // Another user may have connected before this call; `accept` closes such a connection.
    let mode = fs::Permissions::from_mode(0o600);
    fs::set_permissions(socket, mode).map_err(|e| failed("set the permissions of", socket, e))?;
    Ok(listener)
}

/// Accepts connections of root and of the agent's own user, and closes all others.
async fn accept(listener: UnixListener, sender: mpsc::Sender<io::Result<UnixStream>>) {
    let ours = rustix::process::geteuid().as_raw();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if stream.peer_cred().is_ok_and(|peer| [0, ours].contains(&peer.uid()))
                    && sender.send(Ok(stream)).await.is_err()
                {
                    return;
                }
            }
            Err(e) => {
                // The process may have run out of file descriptors. Open connections go on.
                tracing::error!("could not accept a request: {e}");
                sleep(Duration::from_millis(500)).await;
            }
        }
    }
}

struct Service {
    looking: StatusReader,
    drains: BlockingCalls,
    prefetches: BlockingCalls,
}

#[tonic::async_trait]
impl Agent for Service {
    async fn status(
        &self,
        _: Request<wire::StatusRequest>,
    ) -> std::result::Result<Response<wire::StatusReply>, Status> {
        let status = self.looking.status(ANSWER_WITHIN).await;
        Ok(Response::new(status.map_err(|e| refused(&e))?))
    }

    async fn drain(
        &self,
        request: Request<wire::DrainRequest>,
    ) -> std::result::Result<Response<wire::DrainReply>, Status> {
        let within = Duration::from_millis(request.into_inner().deadline_ms);
        if within > DRAIN_MAX {
            let most = DRAIN_MAX.as_secs() / 3600;
            let why = format!("the deadline of a drain must be {most} hours at most");
            return Err(Status::invalid_argument(why));
        }
        tracing::info!("writing all steps that are only in RAM to disk, within {within:?}");
        let asked = self
            .drains
            .ask(within.saturating_add(ANSWER_WITHIN), move |host| host.drain_beside_jobs(within));
        let ranks = asked.await.map_err(|e| refused(&e))?.into_iter().map(drained).collect();
        Ok(Response::new(wire::DrainReply { ranks }))
    }

    async fn prefetch(
        &self,
        request: Request<wire::PrefetchRequest>,
    ) -> std::result::Result<Response<wire::PrefetchReply>, Status> {
        let wire::PrefetchRequest { destination, ranks, user, deadline_ms } = request.into_inner();
        let within = Duration::from_millis(deadline_ms).min(DRAIN_MAX);
        let destination = PathBuf::from(OsString::from_vec(destination));
        let user = user.map(|user| (user.uid, user.gid));
        let asked = self.prefetches.ask(within.saturating_add(ANSWER_WITHIN), move |host| {
            host.prefetch(&destination, user, &ranks, within)
        });
        let Prefetched { step, ranks, silent } =
            asked.await.and_then(|answer| answer).map_err(|e| refused(&e))?;
        let rank =
            |RankPrefetched { rank, bytes, trouble }| wire::Prefetched { rank, bytes, trouble };
        let ranks = ranks.into_iter().map(rank).collect();
        Ok(Response::new(wire::PrefetchReply { step, ranks, silent }))
    }

    async fn cluster(
        &self,
        _: Request<wire::ClusterRequest>,
    ) -> std::result::Result<Response<wire::ClusterReply>, Status> {
        Ok(Response::new(self.looking.cluster()))
    }
}

/// Converts an error to a gRPC status.
fn refused(error: &Error) -> Status {
    let code = match error.kind() {
        ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Corrupt => Code::DataLoss,
        ErrorKind::Fenced => Code::FailedPrecondition,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Invalid => Code::InvalidArgument,
        ErrorKind::Unsupported => Code::Unimplemented,
        ErrorKind::Bug => Code::Internal,
    };
    Status::new(code, error.chain())
}

fn drained(rank: Drained) -> wire::Drained {
    wire::Drained {
        destination: bytes(&rank.destination),
        rank: rank.rank,
        ram_step: rank.in_ram,
        disk_step: rank.on_disk,
        durable: rank.durable,
        trouble: rank.trouble,
    }
}

/// A path as a message carries it. It need not be UTF-8.
pub(super) fn bytes(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().to_vec()
}

/// A path from a message, for display.
pub(crate) fn path(bytes: &[u8]) -> String {
    Path::new(OsStr::from_bytes(bytes)).display().to_string()
}

/// A gRPC client of an agent.
pub(crate) type Client = AgentClient<Channel>;

/// Time limit for a connection to an agent.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// Connects to the agent that serves at `socket`. After that agent has stopped, the next request goes to the
/// agent that serves there then.
///
/// # Errors
/// No agent answers there.
pub async fn connect(socket: &Path) -> Result<Client> {
    Ok(AgentClient::new(channel(socket).await?)
        .max_decoding_message_size(REPLY_BYTES_MAX)
        .max_encoding_message_size(REQUEST_BYTES_MAX))
}

/// The same for the agent's health service.
pub(crate) async fn connect_health(socket: &Path) -> Result<HealthClient<Channel>> {
    Ok(HealthClient::new(channel(socket).await?).max_decoding_message_size(4 * REPLY_BYTES_MAX))
}

/// Opens a gRPC channel to the server at `socket`.
pub(crate) async fn channel(socket: &Path) -> Result<Channel> {
    let fault = |source| failed("connect to", socket, source);
    let late = || io::Error::from(io::ErrorKind::TimedOut);
    // Connect without tonic first, because tonic's errors do not contain those of the operating system.
    let there = timeout(CONNECT_WITHIN, UnixStream::connect(socket)).await;
    there.unwrap_or_else(|_| Err(late())).map_err(fault)?;
    let Some(address) = socket.to_str() else {
        let why = format!("{}: the path of a socket must be UTF-8", socket.display());
        return Err(Error::Invalid { why });
    };
    let endpoint = Endpoint::from_shared(format!("unix:{address}"));
    let endpoint = endpoint.map_err(|e| fault(io::Error::other(e)))?;
    let channel = timeout(CONNECT_WITHIN, endpoint.connect()).await.map_err(|_| fault(late()))?;
    channel.map_err(|e| fault(io::Error::other(e)))
}
