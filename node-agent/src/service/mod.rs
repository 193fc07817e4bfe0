//! `tierkeep agent`: runs the core's [`AgentServer`] with settings, signals and a log.
//!
//! Beside the socket for client processes, the agent has a gRPC service for the `tierkeep` command
//! (`control`), HTTP pages for probes, Prometheus and people (`http`), and a port for other agents
//! ([`mesh`]). This module owns no checkpoint and decides nothing about one.

mod blocking;
pub mod control;
pub mod envelope;
mod given;
mod node_drain;
pub(crate) mod health;
mod history;
pub mod http;
mod identity;
pub mod job;
pub mod join_key;
mod last_steps;
mod leaving;
mod status;
mod metrics;
mod node;
pub(crate) mod notices;
mod open_files;
mod page;
mod peers;
mod run_ids;
mod selinux;
pub(crate) mod settings;
mod transport;

use std::{
    collections::BTreeMap,
    io,
    io::Write,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use tierkeep::{
    Error, agent::server::AgentServer, tier::object::limits::Limits, util::lock::Ownership,
};
use tokio::{
    net::TcpListener,
    runtime::Runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::{JoinHandle, JoinSet},
};

use self::{
    job::Job, leaving::Leaving, node_drain::Departure, notices::Notices, settings::Settings,
};
use crate::{
    cli::AgentArgs,
    cluster::{self, Cluster},
    exit::{Failure, OK},
    mesh::{self, Mesh},
};

/// Runs the agent. With `--check-config` it only checks and prints the settings.
pub(crate) fn run(
    args: &AgentArgs,
    ram_dir: Option<&Path>,
    json: bool,
    out: &mut dyn Write,
) -> Result<i32, Failure> {
    let settings = Settings::load(args, ram_dir)?;
    if args.check_config {
        settings.print(json, out)?;
        return Ok(OK);
    }
    crate::log::for_service();
    serve(&settings, None)
}

fn serve(settings: &Settings, job: Option<&Job>) -> Result<i32, Failure> {
    settings.relabel(); // Before the agent makes files there.
    let (host, listener) = match job {
        Some(job) => AgentServer::open_for_job(settings.host(), &job.destination)?,
        None => AgentServer::open(settings.host())?,
    };
    host.limit(settings.shares);
    if job.is_some_and(|job| job.is_optional) {
        host.make_replicas_optional();
    }
    let (used, limit) = host.memory()?;
    tracing::info!(
        "tierkeep {} serves client processes at {}; {used} of {limit} bytes of RAM are in use",
        env!("CARGO_PKG_VERSION"),
        settings.socket.display(),
    );
    let mut limits = Limits::of_agent(limit);
    limits.buffer_bytes = settings.object_buffer_bytes.unwrap_or(limits.buffer_bytes);
    limits.threads = settings.object_threads.unwrap_or(limits.threads);
    let Limits { buffer_bytes, threads, .. } = limits.install();
    tracing::info!("buckets get {threads} threads and up to {} MiB of buffers", buffer_bytes >> 20);
    let failed = |what: &str| {
        let what = what.to_owned();
        move |source: io::Error| Failure::from(Error::Io { what, source })
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(32) // More than all limits of concurrent calls together.
        .enable_all()
        .build()
        .map_err(failed("start an async runtime"))?;
    let others =
        settings.mesh.is_some().then(others).transpose().map_err(failed("start threads"))?;
    let (end, ending) = watch::channel(false);
    // Install the signal handlers before `arrive`, which may take seconds. In a container the agent is
    // process 1, and the kernel ignores SIGTERM for process 1 until it has a handler.
    let mut ends = {
        let _inside = runtime.enter();
        StopSignals::install()?
    };
    let around = runtime.block_on(async {
        tokio::select! {
            around = arrive(&host, settings, others.as_ref(), &ending) => around.map(Some),
            () = ends.come() => Ok(None),
        }
    })?;
    let Some(around) = around else {
        host.end();
        return Ok(OK);
    };
    if let Some((job, (cluster, _))) = job.zip(around.met.as_ref()) {
        job.expect_nodes(cluster);
    }
    // Accept client processes only after the agent has joined its peers. A trainer that connects earlier
    // would start as if there were no other nodes.
    let serving = host.clone();
    let trainers = std::thread::Builder::new()
        .name("tierkeep-accept".into())
        .spawn(move || serving.serve(&listener))
        .map_err(failed("start a thread"))?;
    let ended = runtime.block_on(attend(&host, (settings, job), around, &mut ends, (end, ending)));
    // Checkpoints in RAM stay for the next agent.
    host.end();
    let served = trainers.join();
    if let Some((job, lease)) = job.zip(ended?) {
        job.clear(&host, &lease);
    }
    served.unwrap_or_else(|_| {
        Err(Error::Bug("the thread that accepts training processes panicked".into()))
    })?;
    tracing::info!("stopped; checkpoints in RAM stay for the next agent");
    Ok(OK)
}

/// Starts the runtime that carries bytes between agents. It has threads of its own, so that transfers do not
/// delay answers to people and probes.
fn others() -> io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores.div_ceil(2).clamp(1, 4))
        .max_blocking_threads(8)
        .thread_name("tierkeep-mesh")
        .enable_all()
        .build()
}

/// The signals that stop the agent: SIGTERM and SIGINT (Ctrl-C).
struct StopSignals {
    terminated: Signal,
    interrupted: Signal,
}

impl StopSignals {
    fn install() -> Result<Self, Failure> {
        let listen_for = |kind| -> Result<Signal, Failure> {
            Ok(signal(kind)
                .map_err(|source| Error::Io { what: "install signal handlers".into(), source })?)
        };
        let terminated = listen_for(SignalKind::terminate())?;
        let interrupted = listen_for(SignalKind::interrupt())?;
        Ok(Self { terminated, interrupted })
    }

    async fn come(&mut self) {
        tokio::select! {
            _ = self.terminated.recv() => {}
            _ = self.interrupted.recv() => {}
        }
    }
}

/// What the agent knows of its surroundings. `departure` watches this node's Kubernetes Node, if the settings
/// ask for it. `met` is the cluster of agents and the task that answers them, if the agent gossips.
struct NodeContext {
    departure: Option<Departure>,
    met: Option<(Arc<Cluster>, JoinHandle<()>)>,
}

/// Starts to watch this node's Kubernetes Node, and joins the other agents.
async fn arrive(
    host: &Arc<AgentServer>,
    settings: &Settings,
    others: Option<&Runtime>,
    ending: &watch::Receiver<bool>,
) -> Result<NodeContext, Failure> {
    let (departure, places) = match &settings.watching {
        Some(watching) => {
            let (departure, places) = Departure::begin(watching, &settings.ram_dir).await;
            (Some(departure), places)
        }
        None => (None, BTreeMap::new()),
    };
    let met = meet(host, settings, others, places, over(ending.clone())).await?;
    Ok(NodeContext { departure, met })
}

/// Runs all servers until a signal arrives or one of them fails. A job's own agent also ends with its job,
/// and then returns the job's lease.
async fn attend(
    host: &Arc<AgentServer>,
    (settings, job): (&Settings, Option<&Job>),
    NodeContext { departure, met }: NodeContext,
    ends: &mut StopSignals,
    (end, ending): (watch::Sender<bool>, watch::Receiver<bool>),
) -> Result<Option<Ownership>, Failure> {
    let mut servers = JoinSet::new();
    let control = settings.control.clone();
    host.serve_operators(&control)?;
    let cluster = met.as_ref().map(|(cluster, _)| cluster.clone());
    let leaving = Arc::new(Leaving::new(host.clone(), cluster.clone()));
    let mut notices = Notices::new(&settings.notices).map_err(|e| Error::Io {
        what: "create an HTTP client for node_notices".into(),
        source: io::Error::other(e),
    })?;
    if let Some(departure) = departure {
        let serving = departure.serve(host.clone(), leaving.clone(), over(ending.clone()));
        servers.spawn(async move {
            serving.await;
            Ok(())
        });
    }
    let its_host = host.clone();
    let its_end = over(ending.clone());
    let its_cluster = cluster.clone();
    servers.spawn(async move { control::serve(its_host, its_cluster, &control, its_end).await });
    if let Some(address) = settings.http {
        let listener: TcpListener = http::listen(address).await?;
        let socket = settings.socket.clone();
        let seen = http::PageSources { host: host.clone(), cluster: cluster.clone(), socket };
        let its_end = over(ending);
        let readers = settings.readers;
        servers.spawn(async move {
            http::serve(readers, seen, listener, its_end).await;
            Ok(())
        });
    }
    let mut lease = None;
    let stop = async {
        let Some((job, cluster)) = job.zip(cluster.as_deref()) else { return ends.come().await };
        tokio::select! {
            _ = ends.interrupted.recv() => {}
            taken = job.until_over((host, cluster), settings.idle, &mut ends.terminated) => {
                lease = Some(taken);
            }
        }
    };
    tokio::select! {
        () = stop => {}
        () = notices.watch(&leaving) => {}
        served = servers.join_next() => {
            let ended = || Error::Bug("a server of the agent stopped unexpectedly".into());
            served.and_then(Result::ok).unwrap_or_else(|| Err(ended()))?;
            return Err(ended().into());
        }
    }
    notices.look(&leaving).await; // The signal may have come with a notice.
    if !settings.drain_on_sigterm.is_zero() {
        drain(host, settings.drain_on_sigterm).await;
    }
    if settings.watching.is_some() || !settings.notices.is_empty() {
        let has_peers = || cluster.as_ref().is_some_and(|cluster| cluster.members().len() > 1);
        tokio::select! {
            () = last_steps::bring_to_safety(host, &leaving, has_peers) => {}
            () = notices.watch(&leaving) => {}
            () = ends.come() => {} // A second signal.
        }
    }
    let _ = end.send(true); // An error means that all servers have ended.
    while servers.join_next().await.is_some() {}
    if let Some((cluster, serving)) = met {
        cluster.leave();
        let _ = serving.await; // An error means that the task panicked; it has ended too.
    }
    Ok(lease)
}

/// Joins the other agents by gossip and starts to answer them. Returns `None` if the agent does not gossip.
async fn meet(
    host: &Arc<AgentServer>,
    settings: &Settings,
    others: Option<&Runtime>,
    places: BTreeMap<String, String>,
    ending: impl Future<Output = ()> + Send + 'static,
) -> Result<Option<(Arc<Cluster>, JoinHandle<()>)>, Failure> {
    let (Some(cluster), Some(mesh), Some(runtime)) = (&settings.cluster, &settings.mesh, others)
    else {
        host.list_runs_in(settings.run_list(""))?;
        return Ok(None);
    };
    // Listen before gossip starts, because a peer may connect as soon as gossip has named this agent.
    let listener = http::listen(cluster.listen).await?;
    let run_list = settings.run_list(&cluster.name);
    let mut listeners = {
        let _inside = runtime.enter();
        listen_at_others(cluster.listen, &settings.peer_addresses)
    };
    let cluster = join(cluster, places).await?;
    if !settings.peer_addresses.is_empty() {
        cluster.set_peer_addresses(&settings.peer_addresses);
    }
    host.meet(Arc::new(Mesh::new(cluster.clone(), mesh, runtime.handle().clone())));
    host.list_runs_in(run_list)?;
    let plain = if mesh.tls.is_none() { ", in plain text (insecure)" } else { "" };
    tracing::info!("other agents reach this one at {}/tcp{plain}", listener_at(&listener));
    let host = host.clone();
    let tls = mesh.tls.clone();
    let listener = listener.into_std().and_then(|listener| {
        let _inside = runtime.enter();
        TcpListener::from_std(listener)
    });
    let listener = listener.map_err(|source| Error::Io {
        what: "register a socket with the async runtime".into(),
        source,
    })?;
    let connections = open_files::make_room(settings.connections_max);
    listeners.push(listener);
    let addresses = settings.peer_addresses.clone().into();
    let serving = mesh::serve_on_all(connections, host, listeners, addresses, tls, ending);
    let serving = runtime.spawn(serving);
    Ok(Some((cluster, serving)))
}

/// Listens at those of `addresses` that `main` does not cover. A missing interface does not stop the agent.
fn listen_at_others(main: SocketAddr, addresses: &[IpAddr]) -> Vec<TcpListener> {
    let listen = |ip: &IpAddr| {
        let listener = std::net::TcpListener::bind((*ip, main.port())).and_then(|listener| {
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        });
        let may_be_covered = main.ip() == *ip || main.ip().is_unspecified();
        if let Err(e) = &listener
            && !(may_be_covered && e.kind() == io::ErrorKind::AddrInUse)
        {
            tracing::warn!(
                "peer_addresses: could not listen at {ip} ({e}): fix the interface or the setting, \
                 and restart the agent"
            );
        }
        listener.ok()
    };
    addresses.iter().filter_map(listen).collect()
}

fn listener_at(listener: &TcpListener) -> String {
    listener.local_addr().map_or_else(|e| e.to_string(), |at| at.to_string())
}

async fn join(
    settings: &cluster::Settings,
    places: BTreeMap<String, String>,
) -> Result<Arc<Cluster>, Failure> {
    let listen = settings.listen;
    let name = settings.name.clone();
    let joined = Cluster::join(settings.clone(), places).await.map_err(|e| Error::Io {
        what: format!("find other agents by gossip at {listen}/udp"),
        source: io::Error::other(format!("{e:#}")),
    })?;
    tracing::info!("joined the cluster {} as {name}, with gossip at {listen}", settings.cluster);
    Ok(Arc::new(joined))
}

/// Completes after the agent has begun to stop.
async fn over(mut ending: watch::Receiver<bool>) {
    // An error means that the sender was dropped, so the agent is stopping too.
    let _ = ending.wait_for(|over| *over).await;
}

/// Writes steps that are only in RAM to disk, and logs the result for each rank.
async fn drain(host: &Arc<AgentServer>, within: Duration) {
    tracing::info!(
        "received a signal to stop: writing steps that are only in RAM to disk, for at most \
         {within:?}"
    );
    let host = host.clone();
    let drained = tokio::task::spawn_blocking(move || host.drain(within)).await;
    for rank in drained.unwrap_or_default() {
        let name = format!("rank {} of {}", rank.rank, rank.destination.display());
        match (rank.durable, rank.in_ram) {
            (true, _) => tracing::info!("{name}: no checkpoint is left to write to disk"),
            (false, Some(step)) => tracing::error!("{name}: step {step} is in RAM only"),
            (false, None) => {
                tracing::error!("{name}: the checkpoints in RAM were not written to disk")
            }
        }
    }
}
