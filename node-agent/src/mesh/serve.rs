//! Accepts connections of other agents. Passes gRPC messages to the core, and connections for chunks to
//! `server`.
//!
//! # Invariants
//!
//! - A connection that does not complete its greeting (TLS, or the first bytes) is closed within seconds. If
//!   the agent needs room for new connections, it closes the oldest of these at once.
//! - Each message is answered on a thread of its own, and their number is limited. A disk that hangs
//!   therefore delays no chunk. Agents that wait for new decisions hold no thread.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::Duration,
};

use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use tierkeep::agent::server::AgentServer;
use tierkeep_proto::{
    peer as wire,
    peer_service::peer_server::{Peer, PeerServer},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tonic::{Code, Status};
use tower::util::MapResponse;

use super::{
    Tls,
    control::{MESSAGE_BYTES_MAX, other_protocol},
    routes::detect_dead_link,
    server,
};

/// Default limit of concurrent connections. The leader's agent has at least one of each other node.
pub(crate) const CONNECTIONS_MAX: usize = 16_384;

/// Limit of connections that have not completed their greeting, so that strangers take no more room.
const SILENT_MAX: usize = 512;

/// Time limit for a connection's greeting: TLS, or the first bytes.
const GREETING_WITHIN: Duration = Duration::from_secs(10);

/// How often an idle gRPC connection is checked with a ping.
const IDLE: Duration = Duration::from_secs(30);

/// Messages that are answered at a time.
const QUESTIONS_MAX: usize = 1024;

/// The same window as on the client's side.
const STREAM_WINDOW: u32 = 4 << 20;

/// Answers other agents until `ending` completes.
pub async fn serve(
    host: Arc<AgentServer>,
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    ending: impl Future<Output = ()>,
) {
    serve_on_all(CONNECTIONS_MAX, host, vec![listener], Arc::default(), tls, ending).await;
}

/// Like [`serve`], for an agent with `peer_addresses`, and with at most `connections` at a time. To make
/// room, it closes the connection that has been in its greeting for longest.
pub(crate) async fn serve_on_all(
    connections: usize,
    host: Arc<AgentServer>,
    mut listeners: Vec<TcpListener>,
    peer_addresses: Arc<[IpAddr]>,
    tls: Option<Arc<Tls>>,
    ending: impl Future<Output = ()>,
) {
    let house = match ServerState::new(host, peer_addresses, tls) {
        Ok(house) => house,
        Err(e) => {
            tracing::error!("could not start to serve peers: {e}");
            return;
        }
    };
    let room = Arc::new(Semaphore::new(connections));
    let silent = PendingHandshakes::default();
    let accepting = async {
        loop {
            listeners.rotate_left(1); // A busy one must not starve the others.
            let accept = std::future::poll_fn(|context| {
                let mut polled = listeners.iter().map(|listener| listener.poll_accept(context));
                polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            match accept.await {
                Ok((stream, from)) => {
                    if room.available_permits() == 0 || silent.is_full() {
                        silent.end_the_oldest();
                    }
                    let Ok(place) = room.clone().acquire_owned().await else { return };
                    let house = house.clone();
                    silent.let_in(|handshake| house.let_in(stream, from, handshake, place));
                }
                Err(e) => {
                    // The process may have run out of file descriptors. Open connections go on.
                    tracing::error!("could not accept a peer: {e}");
                    sleep(Duration::from_millis(500)).await;
                }
            }
        }
    };
    tokio::select! {
        () = accepting => {}
        () = ending => {}
    }
}

/// Connections that have not completed their greeting, the oldest first.
#[derive(Clone, Default)]
struct PendingHandshakes(Arc<Mutex<(u64, BTreeMap<u64, AbortHandle>)>>);

impl PendingHandshakes {
    fn let_in<F>(&self, serve: impl FnOnce(HandshakeGuard) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let id = all.0;
        all.0 += 1;
        let serving = tokio::spawn(serve(HandshakeGuard { silent: self.clone(), id }));
        all.1.insert(id, serving.abort_handle());
    }

    fn is_full(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1.len() >= SILENT_MAX
    }

    fn end_the_oldest(&self) {
        let oldest = self.0.lock().unwrap_or_else(PoisonError::into_inner).1.pop_first();
        oldest.into_iter().for_each(|(_, serving)| serving.abort());
    }
}

/// Dropped after the connection has completed its greeting, or has ended. Removes it from
/// [`PendingHandshakes`].
struct HandshakeGuard {
    silent: PendingHandshakes,
    id: u64,
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        let mut all = self.silent.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.1.remove(&self.id);
    }
}

/// What all connections share.
#[derive(Clone)]
struct ServerState {
    host: Arc<AgentServer>,
    tls: Option<Arc<Tls>>,
    peer_addresses: Arc<[IpAddr]>,
    questions: PeerServer<ControlHandler>,
    /// The read end of a pipe. The write end, `_open`, is closed with the last `ServerState`, and that ends
    /// the threads that serve chunks.
    over: Arc<OwnedFd>,
    _open: Arc<OwnedFd>,
}

impl ServerState {
    fn new(
        host: Arc<AgentServer>,
        peer_addresses: Arc<[IpAddr]>,
        tls: Option<Arc<Tls>>,
    ) -> std::io::Result<Self> {
        let room = Arc::new(Semaphore::new(QUESTIONS_MAX));
        let questions = PeerServer::new(ControlHandler { host: host.clone(), questions: room })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let (over, open) = std::io::pipe()?;
        let over = Arc::new(over.into());
        let open = Arc::new(open.into());
        Ok(Self { host, tls, peer_addresses, questions, over, _open: open })
    }

    async fn let_in(
        self,
        stream: TcpStream,
        from: SocketAddr,
        handshake: HandshakeGuard,
        place: OwnedSemaphorePermit,
    ) {
        // tonic leaves this to the code that accepts. Without it, every answer waits for an acknowledgement.
        if let Err(e) = stream.set_nodelay(true) {
            tracing::debug!("{from}: {e}");
            return;
        }
        match self.tls.clone() {
            None => match timeout(GREETING_WITHIN, asks_questions(&stream)).await {
                Ok(Ok(true)) => {
                    drop(handshake);
                    self.answer(stream, from).await;
                }
                Ok(Ok(false)) => {
                    drop(handshake);
                    self.give_and_take(stream, None, from, place);
                }
                Ok(Err(e)) => tracing::debug!("{from}: {e}"),
                Err(_) => {}
            },
            Some(tls) => {
                let acceptor = TlsAcceptor::from(tls.server());
                match timeout(GREETING_WITHIN, acceptor.accept(stream)).await {
                    Ok(Ok(stream)) => {
                        drop(handshake);
                        if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                            self.answer(stream, from).await;
                        } else {
                            let (stream, tls) = stream.into_inner();
                            self.give_and_take(stream, Some(tls), from, place);
                        }
                    }
                    // Somebody has only checked that the port is open.
                    Ok(Err(e)) if e.kind() == std::io::ErrorKind::UnexpectedEof => {}
                    Ok(Err(e)) => {
                        tracing::warn!("refused {from}, which is not an agent of this cluster: {e}")
                    }
                    Err(_) => {}
                }
            }
        }
    }

    /// Answers gRPC messages, over HTTP/2.
    async fn answer(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        from: SocketAddr,
    ) {
        let mut server = auto::Builder::new(TokioExecutor::new()).http2_only();
        server
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(IDLE)
            .keep_alive_timeout(GREETING_WITHIN)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(2 * STREAM_WINDOW)
            .max_concurrent_streams(256);
        // The path of a request names its protocol. gRPC's own answer to an unknown one has no message.
        let explain = |response: tonic::codegen::http::Response<_>| match Status::from_header_map(
            response.headers(),
        ) {
            Some(status) if status.code() == Code::Unimplemented => {
                Status::unimplemented(other_protocol("the agent that asks", "that agent"))
                    .into_http()
            }
            _ => response,
        };
        let service = TowerToHyperService::new(MapResponse::new(self.questions, explain));
        if let Err(e) = server.serve_connection(TokioIo::new(stream), service).await {
            tracing::debug!("{from}: {e}");
        }
    }

    /// Serves chunks, over HTTP/1.1.
    fn give_and_take(
        self,
        stream: TcpStream,
        tls: Option<rustls::ServerConnection>,
        from: SocketAddr,
        place: OwnedSemaphorePermit,
    ) {
        if stream.local_addr().is_ok_and(|at| self.peer_addresses.contains(&at.ip().to_canonical()))
            && let Err(e) = detect_dead_link(&stream)
        {
            tracing::debug!("{from}: {e}");
        }
        match stream.into_std() {
            Ok(stream) => server::answer_on(self.host, stream, tls, from, self.over, place),
            Err(e) => tracing::debug!("{from}: {e}"),
        }
    }
}

/// The first bytes of every HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Whether the connection begins as HTTP/2 does. This waits for the whole preface, because the HTTP/2 server
/// would wait for the rest of it without a time limit.
async fn asks_questions(stream: &TcpStream) -> std::io::Result<bool> {
    let mut seen = [0; PREFACE.len()];
    loop {
        match stream.peek(&mut seen).await? {
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            n if !PREFACE.starts_with(&seen[..n]) => return Ok(false),
            n if n == seen.len() => return Ok(true),
            _ => sleep(Duration::from_millis(20)).await, // It may still be a `PUT`.
        }
    }
}

#[derive(Clone)]
struct ControlHandler {
    host: Arc<AgentServer>,
    questions: Arc<Semaphore>,
}

#[tonic::async_trait]
impl Peer for ControlHandler {
    async fn ask(
        &self,
        request: tonic::Request<wire::Request>,
    ) -> Result<tonic::Response<wire::Reply>, Status> {
        let place = self.questions.clone().acquire_owned().await;
        let place = place.map_err(|_| Status::unavailable("the agent is stopping"))?;
        let (answer, answered) = oneshot::channel();
        let host = self.host.clone();
        let request = request.into_inner();
        let work = move || {
            let _ = answer.send(host.answer_now(request)); // An error means that the peer has gone.
            drop(place);
        };
        let spawned = std::thread::Builder::new().name("tierkeep-answer".into()).spawn(work);
        spawned.map_err(|e| Status::resource_exhausted(e.to_string()))?;
        let answered = answered.await;
        let (reply, listener) =
            answered.map_err(|_| Status::internal("the handler of the request panicked"))?;
        // The agents of all nodes listen to the leader's most of the time.
        let news = match listener {
            Some(listener) => timeout(listener.within, listener.next()).await.ok().flatten(),
            None => None,
        };
        Ok(tonic::Response::new(news.unwrap_or(reply)))
    }
}
