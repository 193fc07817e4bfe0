//! The UDP socket of an agent, which gossip (chitchat) and SWIM share. Messages are signed with the cluster's
//! key.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use async_trait::async_trait;
use chitchat::{
    ChitchatMessage, Deserializable, Serializable,
    transport::{Socket, Transport},
};
use tierkeep::util::clock::{Clock as _, SystemClock};
use tokio::{
    net::UdpSocket,
    sync::mpsc::{Receiver, Sender, channel},
};

use super::packet::{Key, PACKET_BYTES_MAX, Protocol, Unpacking, pack};

/// The number of refused packets.
pub(super) type Refused = Arc<AtomicU64>;

/// How many messages may wait for their protocol. More are dropped, as the network may drop them.
const WAITING_MAX: usize = 4096;

/// How many addresses are remembered that send gossip while none runs here.
const UNANSWERED_MAX: usize = 1024;

/// Pause after an error of the socket itself.
const PAUSE: Duration = Duration::from_millis(100);

type Gossip = (SocketAddr, ChitchatMessage);

/// The socket, with the key.
pub(super) struct Endpoint {
    socket: UdpSocket,
    key: Key,
    /// Number of the next message. It starts at random, so that no two runs of an agent use the same numbers.
    next: AtomicU64,
    refused: Refused,
    /// Where messages of gossip go while it runs.
    gossip: Mutex<Option<Sender<Gossip>>>,
    /// Who sends gossip while none runs here: when the first and the last message came.
    unanswered: Mutex<HashMap<SocketAddr, (Duration, Duration)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Endpoint {
    /// Opens the socket, and returns what comes for SWIM.
    pub(super) async fn open(
        at: SocketAddr,
        key: Key,
        refused: Refused,
    ) -> anyhow::Result<(Arc<Self>, Receiver<(SocketAddr, Vec<u8>)>)> {
        let socket = UdpSocket::bind(at).await;
        let socket = socket.with_context(|| format!("listen at {at}/udp for gossip"))?;
        let mut next = [0; 8];
        getrandom::fill(&mut next).map_err(io::Error::other)?;
        let next = AtomicU64::new(u64::from_le_bytes(next));
        let (gossip, unanswered) = Default::default();
        let endpoint = Arc::new(Self { socket, key, next, refused, gossip, unanswered });
        let (swim, receiver) = channel(WAITING_MAX);
        tokio::spawn(endpoint.clone().receive(swim));
        Ok((endpoint, receiver))
    }

    pub(super) async fn send(&self, protocol: Protocol, to: SocketAddr, message: &[u8]) {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let Some(datagrams) = pack(&self.key, protocol, number, message) else {
            tracing::error!(
                "a cluster membership message of {} bytes is too large, and was not sent to {to}",
                message.len()
            );
            return;
        };
        for datagram in datagrams {
            // If one peer cannot be reached, the socket still works for the others.
            if let Err(e) = self.socket.send_to(&datagram, to).await {
                tracing::debug!("could not send gossip to {to}: {e}");
                break;
            }
        }
    }

    /// Receives until nobody takes the messages of SWIM any more.
    async fn receive(self: Arc<Self>, swim: Sender<(SocketAddr, Vec<u8>)>) {
        let mut unpacking = Unpacking::new(self.key.clone());
        // One byte more than the longest packet, so that a longer one is noticed.
        let mut buffer = Box::new([0; PACKET_BYTES_MAX + 1]);
        loop {
            let received = tokio::select! {
                received = self.socket.recv_from(&mut buffer[..]) => received,
                () = swim.closed() => return,
            };
            let (len, from) = match received {
                Ok(received) => received,
                // The error is about a packet that was sent earlier and reached nobody.
                Err(e) if may_pass(&e) => continue,
                Err(e) => {
                    tracing::error!("could not receive cluster membership messages (gossip): {e}");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let taken = match unpacking.take(from, &buffer[..len]) {
                Ok(None) => Ok(()),
                Ok(Some((Protocol::Gossip, message))) => self.take_gossip(from, &message),
                Ok(Some((Protocol::Swim, message))) => {
                    let _ = swim.try_send((from, message)); // Too many messages: this one is lost.
                    Ok(())
                }
                Err(why) => Err(why),
            };
            if let Err(why) = taken {
                self.refuse(from, why);
            }
        }
    }

    /// Counts a message that cannot be read.
    pub(super) fn refuse(&self, from: SocketAddr, why: &str) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        tracing::debug!("refused a gossip packet from {from}: {why}");
    }

    fn take_gossip(&self, from: SocketAddr, message: &[u8]) -> Result<(), &'static str> {
        let message = ChitchatMessage::deserialize(&mut &*message);
        let message = message.map_err(|_| "it is not a valid gossip message")?;
        let gossip = locked(&self.gossip).clone().filter(|gossip| !gossip.is_closed());
        if let Some(gossip) = gossip {
            let _ = gossip.try_send((from, message)); // As above.
            return Ok(());
        }
        let mut unanswered = locked(&self.unanswered);
        let now = SystemClock.monotonic();
        if unanswered.len() < UNANSWERED_MAX || unanswered.contains_key(&from) {
            unanswered.entry(from).or_insert((now, now)).1 = now;
        }
        Ok(())
    }

    /// Who has sent gossip for longer than `long` without an answer, and still does.
    pub(super) fn unanswered(&self, long: Duration) -> Vec<SocketAddr> {
        let now = SystemClock.monotonic();
        let mut unanswered = locked(&self.unanswered);
        unanswered.retain(|_, (_, last)| now.saturating_sub(*last) < long);
        let since = unanswered.iter().filter(|(_, (first, _))| now.saturating_sub(*first) > long);
        since.map(|(from, _)| *from).collect()
    }
}

/// The transport for chitchat.
pub(super) struct ForGossip(pub(super) Arc<Endpoint>);

struct GossipSocket {
    endpoint: Arc<Endpoint>,
    receiver: Receiver<Gossip>,
}

#[async_trait]
impl Transport for ForGossip {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, receiver) = channel(WAITING_MAX);
        *locked(&self.0.gossip) = Some(sender);
        locked(&self.0.unanswered).clear();
        Ok(Box::new(GossipSocket { endpoint: self.0.clone(), receiver }))
    }
}

#[async_trait]
impl Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.endpoint.send(Protocol::Gossip, to, &message.serialize_to_vec()).await;
        Ok(())
    }

    /// Cancel safe: if this future is dropped while it waits, no message is lost.
    async fn recv(&mut self) -> anyhow::Result<Gossip> {
        self.receiver.recv().await.context("the discovery of other agents (gossip) was restarted")
    }
}

fn may_pass(error: &io::Error) -> bool {
    use io::ErrorKind as Kind;
    matches!(
        error.kind(),
        Kind::OutOfMemory
            | Kind::ConnectionReset
            | Kind::ConnectionRefused
            | Kind::HostUnreachable
            | Kind::NetworkUnreachable
            | Kind::Interrupted
    )
}
