//! A kubelet for tests, which is started, stopped and started again.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Tests: real sockets, real time.

use tierkeep_proto::deviceplugin::{
    ContainerAllocateRequest,
    device_plugin_client::DevicePluginClient,
    registration_server::{Registration, RegistrationServer},
};

use super::*;

const OWN: &str = "tierkeep.sock";
const PATIENCE: Duration = Duration::from_secs(20);

struct Kubelet {
    registrations: mpsc::Sender<RegisterRequest>,
}

#[tonic::async_trait]
impl Registration for Kubelet {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> std::result::Result<Response<Empty>, Status> {
        self.registrations.send(request.into_inner()).await.unwrap();
        Ok(Response::new(Empty {}))
    }
}

/// Starts as a kubelet does: it deletes all sockets in its directory.
fn start(dir: &Path) -> (tokio::task::JoinHandle<()>, mpsc::Receiver<RegisterRequest>) {
    for entry in fs::read_dir(dir).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    let listener = UnixListener::bind(dir.join(KUBELET)).unwrap();
    let (registrations, requests) = mpsc::channel(8);
    let (sender, incoming) = mpsc::channel(1);
    let serving = tokio::spawn(async move {
        let accepting = async {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                sender.send(Ok::<_, io::Error>(stream)).await.unwrap();
            }
        };
        let service = RegistrationServer::new(Kubelet { registrations });
        let server = Server::builder().serve_with_incoming(service, ReceiverStream::new(incoming));
        tokio::select! {
            () = accepting => {}
            served = server => served.unwrap(),
        }
    });
    (serving, requests)
}

async fn registered(requests: &mut mpsc::Receiver<RegisterRequest>) -> RegisterRequest {
    timeout(PATIENCE, requests.recv()).await.expect("nobody registers").unwrap()
}

async fn next(listings: &mut tonic::Streaming<ListAndWatchResponse>) -> ListAndWatchResponse {
    timeout(PATIENCE, listings.message()).await.expect("no listing").unwrap().unwrap()
}

fn args(dir: &Path) -> cli::DevicePlugin {
    cli::DevicePlugin {
        socket: dir.join("agent.sock"),
        host_dir: "/run/tierkeep".into(),
        kubelet_dir: dir.join("plugins"),
        resource: "tierkeep.dev/agent".into(),
        places: 3,
    }
}

fn offer(args: &cli::DevicePlugin) -> Offer {
    let in_pod = Path::new(IN_POD).join("agent.sock");
    Offer { endpoint: OWN.into(), in_pod, host_dir: args.host_dir.clone(), places: args.places }
}

#[tokio::test]
async fn device_plugin_mounts_the_socket_and_reregisters_after_a_kubelet_restart() {
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    fs::create_dir(&args.kubelet_dir).unwrap();
    let (kubelet, mut requests) = start(&args.kubelet_dir);
    let given = args.clone();
    let offer = offer(&args);
    let offering = tokio::spawn(async move { keep_offering(&given, &offer).await });
    let request = registered(&mut requests).await;
    assert_eq!((&*request.version, &*request.endpoint), (VERSION, OWN));
    assert_eq!(request.resource_name, "tierkeep.dev/agent");

    let channel = control::channel(&args.kubelet_dir.join(OWN)).await.unwrap();
    let mut plugin = DevicePluginClient::new(channel);
    let mut listings = plugin.list_and_watch(Empty {}).await.unwrap().into_inner();
    // No agent listens yet.
    let listing = next(&mut listings).await;
    assert_eq!(listing.devices.len(), 3);
    assert!(listing.devices.iter().all(|device| device.health == "Unhealthy"), "{listing:?}");
    let agent = UnixListener::bind(&args.socket).unwrap();
    let listing = next(&mut listings).await;
    assert!(listing.devices.iter().all(|device| device.health == "Healthy"), "{listing:?}");

    let two = AllocateRequest {
        container_requests: vec![
            ContainerAllocateRequest { devices_ids: vec!["place-0".into()] },
            ContainerAllocateRequest { devices_ids: vec!["place-2".into()] },
        ],
    };
    let answer = plugin.allocate(two).await.unwrap().into_inner();
    assert_eq!(answer.container_responses.len(), 2);
    let container = &answer.container_responses[1];
    assert_eq!(container.envs["TIERKEEP_AGENT"], "/run/tierkeep/agent.sock");
    let mount = &container.mounts[0];
    assert_eq!((&*mount.container_path, &*mount.host_path), ("/run/tierkeep", "/run/tierkeep"));
    assert!(mount.read_only);

    kubelet.abort();
    drop(kubelet.await);
    let (_kubelet, mut requests) = start(&args.kubelet_dir);
    registered(&mut requests).await;
    // The new kubelet connects to a new socket, and learns that the agent has been there all the time.
    let channel = control::channel(&args.kubelet_dir.join(OWN)).await.unwrap();
    let mut plugin = DevicePluginClient::new(channel);
    let mut listings = plugin.list_and_watch(Empty {}).await.unwrap().into_inner();
    assert_eq!(next(&mut listings).await.devices[0].health, "Healthy");
    drop(agent);
    offering.abort();
}

#[tokio::test]
async fn device_plugin_is_healthy_during_an_agent_upgrade_and_reregisters_if_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    fs::create_dir(&args.kubelet_dir).unwrap();
    drop(UnixListener::bind(&args.socket).unwrap());
    let (_kubelet, mut requests) = start(&args.kubelet_dir);
    let given = args.clone();
    let offer = offer(&args);
    let offering = tokio::spawn(async move { keep_offering(&given, &offer).await });
    registered(&mut requests).await;
    let channel = control::channel(&args.kubelet_dir.join(OWN)).await.unwrap();
    let mut plugin = DevicePluginClient::new(channel);
    let mut listings = plugin.list_and_watch(Empty {}).await.unwrap().into_inner();
    assert_eq!(next(&mut listings).await.devices[0].health, "Healthy");
    drop((listings, plugin));
    registered(&mut requests).await;
    offering.abort();
}

#[tokio::test]
async fn device_plugin_waits_for_a_kubelet_that_starts_late() {
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    fs::create_dir(&args.kubelet_dir).unwrap();
    let given = args.clone();
    let offer = offer(&args);
    let offering = tokio::spawn(async move { keep_offering(&given, &offer).await });
    sleep(Duration::from_millis(100)).await;
    let (_kubelet, mut requests) = start(&args.kubelet_dir);
    registered(&mut requests).await;
    offering.abort();
}
