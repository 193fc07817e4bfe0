//! HTTP/1.1 pages for probes, Prometheus and people.
//!
//! Only the [`Readers`] get the status page and the names of runs. The pages contain no training state and no
//! secrets, and no request changes anything.
//!
//! # Invariants
//!
//! - A connection carries one request and ends within `CONNECTION_WITHIN`, however slow the client is.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{DefaultBodyLimit, State},
    http::{
        StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY,
            X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{IntoResponse, Response},
    routing::get,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tierkeep::{
    Error, Result,
    agent::server::{AgentServer, health::Scope},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::{
    blocking::BlockingCalls,
    health::Recent,
    metrics::{self, MetricsSnapshot},
    page::{self, Page},
    run_ids::run_id,
    status::{StatusReader, UsageCounter},
};
use crate::cluster::Cluster;

/// Concurrent connections: a probe, Prometheus and a few people. More of them wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 32;

/// Time limit for the headers of a request, and for a whole connection.
const HEADERS_WITHIN: Duration = Duration::from_secs(5);
const CONNECTION_WITHIN: Duration = Duration::from_secs(30);

/// Size limit for the headers of a request. Useful requests have a line or two of them.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// No request needs a body.
const BODY_BYTES_MAX: usize = 1 << 10;

/// Time limit for a call to [`AgentServer`]. Kubernetes waits less long for a probe, and repeats it.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Concurrent calls to [`AgentServer`] for probes and metrics. The status page has as many of its own, so
/// that no probe waits for it.
const QUESTIONS_MAX: usize = 2;

/// Who may read the status page and the names of runs. All others get the probes, and metrics with an id in
/// place of each name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// Everybody who reaches the port.
    Everybody,
    /// Programs on this host or in this pod. `kubectl port-forward` is one.
    Local,
}

/// What the pages describe.
pub struct PageSources {
    /// The agent whose ranks they show.
    pub host: Arc<AgentServer>,
    /// The other agents, if this one gossips.
    pub cluster: Option<Arc<Cluster>>,
    /// The socket at which client processes connect.
    pub socket: PathBuf,
}

/// Binds `addr`. Requests are answered only after [`serve`] is called.
///
/// # Errors
/// `addr` cannot be bound.
pub async fn listen(addr: SocketAddr) -> Result<TcpListener> {
    let listener = TcpListener::bind(addr).await;
    listener.map_err(|source| Error::Io { what: format!("listen at {addr}"), source })
}

/// Answers requests at `listener` until `ending` completes.
pub async fn serve(
    readers: Readers,
    seen: PageSources,
    listener: TcpListener,
    ending: impl Future<Output = ()>,
) {
    let about = HttpState::new(seen);
    let [all, few] =
        [true, false].map(|shows_names| pages(HttpState { shows_names, ..about.clone() }));
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let accepting = async {
        loop {
            let place = room.clone().acquire_owned().await;
            match listener.accept().await {
                Ok((stream, from)) => {
                    let is_near = from.ip().to_canonical().is_loopback();
                    let pages = if is_near || readers == Readers::Everybody { &all } else { &few };
                    let answering = answer(stream, pages.clone());
                    tokio::spawn(async move {
                        // Close the connection if the client is too slow.
                        let _ = timeout(CONNECTION_WITHIN, answering).await;
                        drop(place);
                    });
                }
                Err(e) => {
                    // The process may have run out of file descriptors. Open connections go on.
                    tracing::error!("could not accept a request: {e}");
                    sleep(Duration::from_millis(500)).await;
                }
            }
        }
    };
    tokio::select! {
        () = accepting => {}
        () = about.page.watch(ANSWER_WITHIN) => {}
        () = ending => {}
    }
}

async fn answer(stream: TcpStream, pages: Router) {
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_WITHIN)
        .max_buf_size(HEADER_BYTES_MAX)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(pages));
    if let Err(e) = served.await {
        tracing::debug!("could not answer a request: {e}");
    }
}

#[derive(Clone)]
struct HttpState {
    asking: BlockingCalls,
    counting: UsageCounter,
    health: Recent,
    page: Arc<Page>,
    cluster: Option<Arc<Cluster>>,
    /// Whether the client is one of the [`Readers`].
    shows_names: bool,
}

impl HttpState {
    fn new(PageSources { host, cluster, socket }: PageSources) -> Self {
        let looking = StatusReader::new(host.clone(), QUESTIONS_MAX, cluster.clone());
        let page = Arc::new(Page::new(looking, Recent::new(&host, Scope::Cluster), socket));
        let health = Recent::new(&host, Scope::Monitored);
        let counting = UsageCounter::new(&host);
        Self {
            asking: BlockingCalls::new(host, QUESTIONS_MAX),
            counting,
            health,
            page,
            cluster,
            shows_names: false,
        }
    }
}

fn pages(about: HttpState) -> Router {
    let people = if about.shows_names {
        Router::new().route("/", get(status_page)).route("/status.json", get(status))
    } else {
        Router::new().route("/", get(closed)).route("/status.json", get(closed))
    };
    people
        .route("/healthz", get(health))
        .route("/readyz", get(ready))
        .route("/metrics", get(numbers))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(about)
}

/// Answers programs of other hosts, if the status page is local.
async fn closed() -> Response {
    let why = "the status page answers only programs on its own host: run `kubectl port-forward POD 9177` \
               and open http://127.0.0.1:9177/, or open the page to everybody (agent.statusPage=open for the \
               chart, status_page = \"open\" for an agent without it)\n";
    (StatusCode::FORBIDDEN, why).into_response()
}

/// The status page.
async fn status_page() -> Response {
    let head = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, page::POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ];
    (head, page::HTML).into_response()
}

/// The data of the status page, as JSON.
async fn status(State(about): State<HttpState>) -> Response {
    match about.page.data(ANSWER_WITHIN).await {
        Ok(data) => {
            let head = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
            (head, data.to_string()).into_response()
        }
        Err(e) => unavailable(&e),
    }
}

fn unavailable(error: &Error) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", error.chain())).into_response()
}

/// Liveness: an answer means that the process needs no restart.
async fn health() -> &'static str {
    "ok\n"
}

/// Readiness: the agent can serve client processes, because its ram tier answers.
async fn ready(State(about): State<HttpState>) -> Response {
    let memory = about.asking.ask(ANSWER_WITHIN, AgentServer::memory).await.flatten();
    match memory {
        Ok(_) => "ok\n".into_response(),
        Err(e) => {
            let why = format!("the ram tier does not answer: {}\n", e.chain());
            (StatusCode::SERVICE_UNAVAILABLE, why).into_response()
        }
    }
}

async fn numbers(State(about): State<HttpState>) -> Response {
    let look = |host: &AgentServer| {
        (host.memory(), host.ranks(), host.peers(), host.leaving(), host.goodput())
    };
    let seen = about.asking.ask(ANSWER_WITHIN, look).await;
    let (shares, health) = tokio::join!(about.counting.shares(), about.health.get());
    let page = seen.and_then(|(memory, ranks, peers, leaving, goodput)| {
        // Report the ranks even if the file system does not answer.
        let memory =
            memory.inspect_err(|e| tracing::warn!("could not count the RAM in use: {}", e.chain()));
        let memory = memory.ok();
        let leaving = leaving.is_some();
        let health = health.ok();
        let mut snapshot =
            MetricsSnapshot { memory, ranks, peers, leaving, shares, health, goodput };
        if !about.shows_names {
            snapshot.rename_runs(|run| run_id(about.cluster.as_deref(), run));
        }
        snapshot.page()
    });
    match page {
        Ok(page) => ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], page).into_response(),
        Err(e) => unavailable(&e),
    }
}
