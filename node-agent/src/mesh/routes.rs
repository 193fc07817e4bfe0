//! The network interfaces that carry chunks between two agents.
//!
//! Agents publish their `peer_addresses` to the other members of the cluster. The first address
//! of one agent talks to the first of the other, the second to the second, and so on. The advertised address
//! is the main route: it carries all messages, and the chunks for which no other route works.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr, TcpStream},
    os::fd::AsFd,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use tierkeep::util::clock::{Deadline, SystemClock};

use super::connection::IsLost;

/// Time limit for a connection to another host.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);

/// A link is dead if the other host acknowledges nothing for this long.
const DEAD_AFTER_MS: u32 = 4000;

/// How long a route is not used after it has failed.
const AVOID_FOR: Duration = Duration::from_secs(60);

/// One way to another agent.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Route {
    /// `None` on the main route, where the kernel chooses.
    from: Option<IpAddr>,
    pub(super) to: SocketAddr,
}

impl Route {
    pub(super) fn connect(self) -> io::Result<TcpStream> {
        let Some(from) = self.from else {
            return TcpStream::connect_timeout(&self.to, CONNECT_WITHIN);
        };
        let family = if from.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        // If interfaces share a subnet, routing rules choose one by the source address.
        net::bind(&socket, &SocketAddr::new(from, 0))?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(CONNECT_WITHIN))?;
        match net::connect(&socket, &self.to) {
            Err(rustix::io::Errno::INPROGRESS) => return Err(io::ErrorKind::TimedOut.into()),
            other => other?,
        }
        detect_dead_link(&socket)?;
        Ok(socket.into())
    }
}

/// Makes the kernel close the connection within seconds if its link fails.
pub(super) fn detect_dead_link(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_keepidle(socket, Duration::from_secs(2))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(sockopt::set_tcp_user_timeout(socket, DEAD_AFTER_MS)?)
}

/// All ways to one agent.
pub(super) struct Routes {
    pub(super) main: Route,
    pub(super) others: Vec<Route>,
    pub(super) is_lost: IsLost,
}

impl Routes {
    pub(super) fn new(
        main: SocketAddr,
        ours: &[IpAddr],
        theirs: &[IpAddr],
        is_lost: IsLost,
    ) -> Self {
        let route = |(from, to): (&IpAddr, &IpAddr)| Route {
            from: Some(*from),
            to: SocketAddr::new(*to, main.port()),
        };
        Self {
            main: Route { from: None, to: main },
            others: ours.iter().zip(theirs).map(route).collect(),
            is_lost,
        }
    }
}

/// Spreads connections over the routes that work.
#[derive(Default)]
pub(super) struct Balancer {
    turn: AtomicUsize,
    failed: Mutex<HashMap<Route, Deadline>>,
}

impl Balancer {
    /// A different number for each transfer, so that those of one chunk use all routes too.
    pub(super) fn next_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn choose(&self, routes: &Routes, turn: usize) -> Route {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.retain(|_, until| until.left(&SystemClock).is_some());
        let working: Vec<_> =
            routes.others.iter().filter(|route| !failed.contains_key(route)).collect();
        turn.checked_rem(working.len()).map_or(routes.main, |index| *working[index])
    }

    pub(super) fn avoid(&self, node: &str, route: Route, why: &str) {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if failed.insert(route, Deadline::after(&SystemClock, AVOID_FOR)).is_none() {
            tracing::warn!(
                "could not reach {node} at {} ({why}), so transfers use its other addresses for {} s: \
                 check this link and peer_addresses",
                route.to,
                AVOID_FOR.as_secs()
            );
        }
    }
}
