//! `tierkeep agent device-plugin`: gives the agent's socket to pods that may not mount directories of the
//! host.
//!
//! Pods under the "restricted" standard may not use hostPath. The kubelet itself mounts what a device plugin
//! allocates: a container that asks for one `tierkeep.dev/agent` gets the socket's directory, read-only, and
//! the variable that names the socket. The devices are only numbers; the agent identifies a client process by
//! its token.
//!
//! # Invariants
//!
//! - After a restart the kubelet has forgotten every plugin and deleted their sockets, so the plugin
//!   registers again.
//! - During an upgrade of the agent the devices stay healthy: running containers go on, and new ones wait for
//!   the agent.
//! - During an upgrade of the plugin, the new one registers while the old one runs, at a socket of its own.
//!   The kubelet drops both when the old one exits, so the new one then registers again without a pause.
//! - In the host's directories, the plugin creates and removes only its own socket. It connects to the
//!   kubelet's socket and to the agent's.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use tierkeep::{
    Error, Result,
    ids::Id,
    util::clock::{Clock, SystemClock},
};
use tierkeep_proto::deviceplugin::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse, Device, DevicePluginOptions,
    Empty, ListAndWatchResponse, Mount, RegisterRequest,
    device_plugin_server::{DevicePlugin, DevicePluginServer},
    registration_client::RegistrationClient,
};
use tokio::{
    net::{UnixListener, UnixStream},
    signal::unix::{SignalKind, signal},
    sync::{Notify, mpsc, watch},
    time::{sleep, timeout},
};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, transport::Server};

use crate::{
    cli,
    exit::{Failure, OK, USAGE},
    service::control,
};

/// The version of the kubelet's interface.
const VERSION: &str = "v1beta1";

/// The kubelet's socket in its directory.
const KUBELET: &str = "kubelet.sock";

/// Where a container finds the socket's directory. Client processes look there first.
const IN_POD: &str = "/run/tierkeep";

/// Time between two checks of the kubelet and of the agent.
const LOOK: Duration = Duration::from_secs(1);

/// An agent that has not answered for this long is not being upgraded, but down.
const AWAY: Duration = Duration::from_secs(60);

const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Offers the agent's socket to pods until a signal arrives.
pub(crate) fn run(args: &cli::DevicePlugin) -> std::result::Result<i32, Failure> {
    let (Some(name), Some(_)) = (args.socket.file_name(), args.resource.split_once('/')) else {
        let why = "--socket must name a file, and --resource a domain and a name";
        return Err(Failure::own(USAGE, why, "as in tierkeep.dev/agent"));
    };
    crate::log::for_service();
    let failed = |e| Failure::from(failed("start", Path::new("an async runtime"), e));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;
    let offer = Offer {
        endpoint: format!("tierkeep-{:.8}.sock", Id::random()?.to_string()),
        in_pod: Path::new(IN_POD).join(name),
        host_dir: args.host_dir.clone(),
        places: args.places,
    };
    runtime.block_on(async {
        let mut terminated = signal(SignalKind::terminate()).map_err(failed)?;
        let mut interrupted = signal(SignalKind::interrupt()).map_err(failed)?;
        let own = args.kubelet_dir.join(&offer.endpoint);
        tokio::select! {
            _ = terminated.recv() => {}
            _ = interrupted.recv() => {}
            () = keep_offering(args, &offer) => {}
        }
        let _ = fs::remove_file(own); // If this fails, the kubelet removes it at its next start.
        Ok(OK)
    })
}

async fn keep_offering(args: &cli::DevicePlugin, offer: &Offer) {
    // A socket without a listener is that of an agent which may be upgraded together with this plugin.
    let (health, healthy) = watch::channel(args.socket.exists());
    let mut last_error = String::new();
    tokio::join!(watch_agent(&args.socket, &health), async {
        loop {
            let began = SystemClock.monotonic();
            match until_forgotten(args, offer, &healthy).await {
                Ok(()) => last_error.clear(),
                // Log an error once, even if the kubelet is away for an hour.
                Err(e) if e.chain() != last_error => {
                    last_error = e.chain();
                    tracing::warn!("{last_error}");
                }
                Err(_) => {}
            }
            sleep((began + LOOK).saturating_sub(SystemClock.monotonic())).await;
        }
    });
}

/// Keeps `health` up to date: whether the agent listens, or did so less than [`AWAY`] ago.
async fn watch_agent(socket: &Path, health: &watch::Sender<bool>) {
    let mut seen = health.borrow().then(|| SystemClock.monotonic());
    loop {
        let now = SystemClock.monotonic();
        if UnixStream::connect(socket).await.is_ok() {
            seen = Some(now);
        }
        let is_there = seen.is_some_and(|seen| now.saturating_sub(seen) < AWAY);
        health.send_if_modified(|known| {
            let news = *known != is_there;
            if news {
                let word = if is_there { "listens" } else { "does not listen" };
                tracing::info!("the agent {word} at {}", socket.display());
            }
            *known = is_there;
            news
        });
        sleep(LOOK).await;
    }
}

/// Registers at the kubelet and answers it, until the kubelet has restarted or dropped the plugin.
async fn until_forgotten(
    args: &cli::DevicePlugin,
    offer: &Offer,
    healthy: &watch::Receiver<bool>,
) -> Result<()> {
    let kubelet = args.kubelet_dir.join(KUBELET);
    let own = args.kubelet_dir.join(&offer.endpoint);
    let there = inode(&kubelet)?;
    match fs::remove_file(&own) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed("remove", &own, e)),
        _ => {}
    }
    let listener = UnixListener::bind(&own).map_err(|e| failed("listen at", &own, e))?;
    let ours = inode(&own)?;
    let (sender, incoming) = mpsc::channel(1);
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(sender.send(Ok::<_, io::Error>(stream)).await),
                Err(e) => {
                    tracing::error!("could not accept a connection from the kubelet: {e}");
                    sleep(LOOK).await;
                }
            }
        }
    };
    let dropped = Arc::new(Notify::new());
    let plugin =
        Plugin { offer: offer.clone(), healthy: healthy.clone(), dropped: dropped.clone() };
    let service = DevicePluginServer::new(plugin);
    let incoming = ReceiverStream::new(incoming);
    let serving = Server::builder().serve_with_incoming(service, incoming);
    let watching = async {
        register(&kubelet, &offer.endpoint, &args.resource).await?;
        tracing::info!("the kubelet offers {} of {} to pods", args.places, args.resource);
        while inode(&kubelet).is_ok_and(|now| now == there)
            && inode(&own).is_ok_and(|now| now == ours)
        {
            sleep(LOOK).await;
        }
        tracing::info!("the kubelet has restarted: registering again");
        Ok(())
    };
    tokio::select! {
        () = accepting => Ok(()),
        () = dropped.notified() => Ok(()),
        served = serving => served.map_err(|e| failed("serve at", &own, io::Error::other(e))),
        watched = watching => watched,
    }
}

async fn register(kubelet: &Path, endpoint: &str, resource: &str) -> Result<()> {
    let away = |e: String| failed("register at", kubelet, io::Error::other(e));
    let channel = control::channel(kubelet).await?;
    let request = RegisterRequest {
        version: VERSION.into(),
        endpoint: endpoint.into(),
        resource_name: resource.into(),
        options: Some(DevicePluginOptions::default()),
    };
    let mut client = RegistrationClient::new(channel);
    let registered = timeout(ANSWER_WITHIN, client.register(request)).await;
    let registered = registered.map_err(|_| away("it did not answer".into()))?;
    registered.map(drop).map_err(|status| away(status.message().into()))
}

fn inode(path: &Path) -> Result<(u64, u64)> {
    let meta = fs::symlink_metadata(path).map_err(|e| failed("find", path, e))?;
    Ok((meta.dev(), meta.ino()))
}

fn failed(verb: &str, path: &Path, source: io::Error) -> Error {
    Error::Io { what: format!("{verb} {}", path.display()), source }
}

/// What a container gets, and how many containers may get it.
#[derive(Clone, Debug)]
struct Offer {
    /// The name of the plugin's socket in the kubelet's directory.
    endpoint: String,
    in_pod: PathBuf,
    host_dir: PathBuf,
    places: u16,
}

struct Plugin {
    offer: Offer,
    healthy: watch::Receiver<bool>,
    /// Notified when the kubelet stops watching the devices.
    dropped: Arc<Notify>,
}

type Listing = std::result::Result<ListAndWatchResponse, Status>;

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> std::result::Result<Response<DevicePluginOptions>, Status> {
        Ok(Response::new(DevicePluginOptions::default()))
    }

    type ListAndWatchStream = Pin<Box<dyn Stream<Item = Listing> + Send>>;

    async fn list_and_watch(
        &self,
        _: Request<Empty>,
    ) -> std::result::Result<Response<Self::ListAndWatchStream>, Status> {
        let (sender, listings) = mpsc::channel(1);
        let mut healthy = self.healthy.clone();
        let places = self.offer.places;
        let dropped = self.dropped.clone();
        tokio::spawn(async move {
            loop {
                let health = if *healthy.borrow_and_update() { "Healthy" } else { "Unhealthy" };
                let device = |place| Device { id: format!("place-{place}"), health: health.into() };
                let devices = (0..places).map(device).collect();
                // An error means that the channel is closed, which is handled below.
                let _ = sender.send(Ok(ListAndWatchResponse { devices })).await;
                tokio::select! {
                    () = sender.closed() => return dropped.notify_one(),
                    Ok(()) = healthy.changed() => {}
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(listings))))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> std::result::Result<Response<AllocateResponse>, Status> {
        let container = || ContainerAllocateResponse {
            envs: [("TIERKEEP_AGENT".to_owned(), self.offer.in_pod.display().to_string())].into(),
            mounts: vec![Mount {
                container_path: IN_POD.into(),
                host_path: self.offer.host_dir.display().to_string(),
                read_only: true,
            }],
        };
        let containers = request.into_inner().container_requests;
        let container_responses = containers.iter().map(|_| container()).collect();
        Ok(Response::new(AllocateResponse { container_responses }))
    }
}

#[cfg(test)]
mod tests;
