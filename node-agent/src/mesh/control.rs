//! Sends messages to other agents by gRPC, and waits for the answers.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tierkeep::{Error, ErrorKind, Result};
use tierkeep_proto::{PROTOCOL, peer as wire, peer_service::peer_client::PeerClient};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};

use super::Tls;
use crate::cluster::Member;

/// Time limit for a connection to another host.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);

/// Size limit of a message. The largest one lists a tier and contains the manifests of its newest steps.
pub(super) const MESSAGE_BYTES_MAX: usize = 80 << 20;

/// Flow control window of a stream. With the default, a listing would take a round trip for each 64 KiB.
const STREAM_WINDOW: u32 = 4 << 20;

/// An agent's address, and [`Member::life`].
type Incarnation = (SocketAddr, u64);

pub(super) struct Control {
    tls: Option<Arc<Tls>>,
    runtime: tokio::runtime::Handle,
    channels: Mutex<HashMap<Incarnation, Channel>>,
}

impl Control {
    pub(super) fn new(tls: Option<Arc<Tls>>, runtime: tokio::runtime::Handle) -> Self {
        Self { tls, runtime, channels: Mutex::default() }
    }

    /// Sends `request` and blocks until the answer arrives or `within` is over. Returns `None` if `moved`
    /// completes first: the agent is then lost, or has restarted, perhaps at another address.
    pub(super) fn ask(
        &self,
        member: &Member,
        request: wire::Request,
        within: Duration,
        moved: impl Future<Output = ()>,
    ) -> Option<Result<wire::Reply>> {
        let mut client = PeerClient::new(self.channel(member))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let asked = self.runtime.block_on(async {
            tokio::select! {
                asked = timeout(within, client.ask(request)) => Some(asked),
                () = moved => None,
            }
        });
        let failed = |source: io::Error| Error::Io {
            what: format!("ask {} at {}", member.name, member.address),
            source,
        };
        Some(match asked? {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                let message = other_protocol(&format!("the agent on {}", member.name), "this one");
                Err(Error::Shared { kind: ErrorKind::Unsupported, message })
            }
            Ok(Err(status)) => Err(failed(io::Error::other(words(&status)))),
            Err(_) => Err(failed(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no answer within {:.1} s", within.as_secs_f64()),
            ))),
        })
    }

    fn channel(&self, member: &Member) -> Channel {
        let life = (member.address, member.life);
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&life) {
            return channel.clone();
        }
        // Drop the channel to the agent that had this address before.
        channels.retain(|(address, _), _| *address != member.address);
        let tls = self.tls.clone();
        let address = member.address;
        let connect = tower::service_fn(move |_: Uri| {
            let tls = tls.clone();
            async move { connected(address, tls).await }
        });
        // Only shown in messages, because `connect` knows the address.
        let endpoint = Endpoint::from_static("http://tierkeep")
            .connect_timeout(CONNECT_WITHIN)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(2 * STREAM_WINDOW)
            .http2_keep_alive_interval(Duration::from_secs(10))
            .keep_alive_timeout(Duration::from_secs(5))
            .keep_alive_while_idle(false);
        let _inside = self.runtime.enter();
        let channel = endpoint.connect_with_connector_lazy(connect);
        channels.insert(life, channel.clone());
        channel
    }
}

/// The message for two agents that cannot work together. `ours` runs this build.
pub(super) fn other_protocol(theirs: &str, ours: &str) -> String {
    format!(
        "{theirs} does not speak protocol {PROTOCOL}, as {ours} does: stop the jobs, and upgrade the \
         agents of all nodes to the same release. The checkpoints in their RAM are kept"
    )
}

/// A stream in plain text or under TLS.
pub(super) trait Stream:
    tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin
{
}

impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> Stream for T {}

async fn connected(
    address: SocketAddr,
    tls: Option<Arc<Tls>>,
) -> io::Result<TokioIo<Box<dyn Stream>>> {
    let stream = connect(address).await?;
    Ok(TokioIo::new(match tls {
        None => Box::new(stream) as Box<dyn Stream>,
        Some(tls) => {
            let mut config = (*tls.client()).clone();
            config.alpn_protocols = vec![b"h2".to_vec()];
            Box::new(TlsConnector::from(Arc::new(config)).connect(tls.name(), stream).await?)
        }
    }))
}

/// Connects to another agent's port.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_WITHIN, TcpStream::connect(address)).await;
    let stream = stream.map_err(|_| {
        let why = format!("no connection within {} s", CONNECT_WITHIN.as_secs());
        io::Error::new(io::ErrorKind::TimedOut, why)
    })??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// The status with all its causes, because `transport error` alone explains nothing.
fn words(status: &tonic::Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(e) = cause {
        let more = e.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = e.source();
    }
    text
}
