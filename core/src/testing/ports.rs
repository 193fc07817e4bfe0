//! Ports for servers that a test starts.
//!
//! A port that was free a moment ago may be taken when the server binds it. These ports are below those
//! that the kernel hands out, and a process locks each one against all other tests until it ends.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{self, UnixDatagram},
    },
};

/// SeaweedFS also listens this far above each of its ports.
const GRPC_OFFSET: u16 = 10_000;

/// A loopback address whose TCP and UDP ports no other test gets while this process runs.
///
/// # Panics
/// If no port is left.
#[must_use]
pub fn reserve() -> SocketAddr {
    let is_free = |port| {
        let address = (Ipv4Addr::LOCALHOST, port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    // Processes start at different ports: the server of a test that has ended may still be exiting.
    let ports =
        (10_000..10_000 + GRPC_OFFSET).cycle().skip(std::process::id() as usize * 8 % 10_000);
    for port in ports.take(GRPC_OFFSET.into()) {
        let name = net::SocketAddr::from_abstract_name(format!("tierkeep-test-port-{port}"));
        let Ok(lock) = name.and_then(|name| UnixDatagram::bind_addr(&name)) else { continue };
        if is_free(port) && is_free(port + GRPC_OFFSET) {
            std::mem::forget(lock);
            return (Ipv4Addr::LOCALHOST, port).into();
        }
    }
    panic!("no free port is left for tests")
}
