//! The UDP socket of an agent. Messages are signed with the cluster's key.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use tokio::{
    net::UdpSocket,
    sync::mpsc::{Receiver, Sender, channel},
};

use super::packet::{Key, PACKET_BYTES_MAX, Unpacking, pack};

/// The number of refused packets.
pub(super) type Refused = Arc<AtomicU64>;

/// How many messages may wait for SWIM. More are dropped, as the network may drop them.
const WAITING_MAX: usize = 4096;

/// Pause after an error of the socket itself.
const PAUSE: Duration = Duration::from_millis(100);

/// The socket, with the key.
pub(super) struct Endpoint {
    socket: UdpSocket,
    key: Key,
    /// Number of the next message. It starts at random, so that no two runs of an agent use the same numbers.
    next: AtomicU64,
    refused: Refused,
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
        let next = AtomicU64::new(rand::random());
        let endpoint = Arc::new(Self { socket, key, next, refused });
        let (swim, receiver) = channel(WAITING_MAX);
        tokio::spawn(endpoint.clone().receive(swim));
        Ok((endpoint, receiver))
    }

    pub(super) async fn send(&self, to: SocketAddr, message: &[u8]) {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let Some(datagrams) = pack(&self.key, number, message) else {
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
            match unpacking.take(from, &buffer[..len]) {
                Ok(None) => {}
                // If too many messages are waiting, this one is lost.
                Ok(Some(message)) => drop(swim.try_send((from, message))),
                Err(why) => self.refuse(from, why),
            }
        }
    }

    /// Counts a message that cannot be read.
    pub(super) fn refuse(&self, from: SocketAddr, why: &str) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        tracing::debug!("refused a gossip packet from {from}: {why}");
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
