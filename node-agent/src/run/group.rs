//! Lets the nodes of a job exchange what they see in their folders: JSON lines over TCP, through node 0.
//! It takes the place of a trainer's process group. It carries no files, and commits nothing.
//!
//! # Invariants
//!
//! - If the run has storage that all nodes share, only a node with access to it joins ([`admission`]).
//! - All nodes call [`Group::gather`] in the same order, and branch only on what it has returned.
//! - After a connection has failed, every call fails on every node.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tierkeep::{
    ids::Id,
    util::clock::{Clock, Deadline, SystemClock},
};

use super::{
    admission,
    connection::{CONNECT, Connection},
    launcher::Meeting,
    listing::OWN,
    messages::{At, Result, failure},
};
use crate::{service::join_key::JoinKey, text};

/// All nodes must have the same.
const PROTOCOL: &str = env!("CARGO_PKG_VERSION");
/// In a greeting, in place of the rank: node 0 is to choose one.
const NO_RANK: &str = "?";
const RETRY: Duration = Duration::from_millis(20);

/// Clones are the same group.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) rank: usize,
    pub(super) nodes: usize,
    /// By the rank at the other end; or why the group has ended.
    connections: Arc<Mutex<std::result::Result<BTreeMap<u32, Connection>, String>>>,
}

impl Group {
    /// The group of a single node.
    pub(super) fn alone() -> Self {
        Self::of(0, 1, BTreeMap::new())
    }

    fn of(rank: u32, nodes: u32, connections: BTreeMap<u32, Connection>) -> Self {
        let connections = Arc::new(Mutex::new(Ok(connections)));
        Self { rank: rank as usize, nodes: nodes as usize, connections }
    }

    /// Waits for all nodes. They must have the same `settings`. A single node has no `key`.
    pub(super) fn join(
        meeting: &Meeting,
        settings: &str,
        key: Option<&mut JoinKey>,
        wait: Duration,
    ) -> Result<Self> {
        let Some(key) = key else { return Ok(Self::alone()) };
        let Meeting { rank, nodes, coordinator } = meeting;
        let port = coordinator.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let port = port.ok_or_else(|| failure("--coordinator must be HOST:PORT"))?;
        let job = format!("tierkeep {PROTOCOL}, {nodes} nodes, {settings}");
        let deadline = Deadline::after(&SystemClock, wait);
        let listener = match rank {
            Some(0) => Some(listen(coordinator, port)),
            // Without ranks, node 0 is the first process on the coordinator's host that gets the port.
            None if is_this_host(coordinator) => listen(coordinator, port).ok().map(Ok),
            _ => None,
        };
        let joined = match listener {
            Some(listener) => listener
                .and_then(|listener| accept(&listener, *nodes, &job, key, deadline))
                .map(|others| Self::of(0, *nodes, others)),
            None => connect(meeting, &job, key, deadline)
                .map(|(rank, leader)| Self::of(rank, *nodes, [(0, leader)].into())),
        };
        key.withdraw();
        let group = joined.map_err(|e| {
            failure(format!(
                "the nodes could not meet at {coordinator}: {e}. Run the same command on every \
                 node, and check --coordinator and --join-timeout"
            ))
        })?;
        group.gather(()).map(|_| group)
    }

    /// Makes the group fail if a node is silent for `limit`.
    pub(super) fn with_limit(self, limit: Duration) -> Result<Self> {
        let state = self.connections.lock().map_err(|_| failure("a thread panicked"))?;
        let set = state.iter().flat_map(BTreeMap::values).try_for_each(|it| it.set_limit(limit));
        drop(state);
        set.map(|()| self).map_err(|e| failure(format!("could not set a socket's timeout: {e}")))
    }

    /// The values of all nodes, by rank.
    pub(super) fn gather<T: Serialize + DeserializeOwned>(&self, own: T) -> Result<Vec<T>> {
        if self.nodes == 1 {
            return Ok(vec![own]);
        }
        let mut state = self.connections.lock().map_err(|_| failure("a thread panicked"))?;
        let connections = state.as_mut().map_err(|why| failure(&*why))?;
        let mut other = 0;
        let mut exchange = || -> io::Result<Vec<T>> {
            let mut line = serde_json::to_string(&own)?;
            if let Some(leader) = connections.get_mut(&0) {
                leader.send(&line)?;
                line = leader.receive()?;
            } else {
                for (rank, connection) in connections.iter_mut() {
                    other = *rank;
                    line.extend([",", &connection.receive()?]);
                }
                for (rank, connection) in connections.iter_mut() {
                    other = *rank;
                    connection.send(&line)?;
                }
            }
            Ok(serde_json::from_str(&format!("[{line}]"))?)
        };
        exchange().map_err(|e| {
            let why = format!("lost the connection to tierkeep on node {other} ({e})");
            *state = Err(why.clone());
            failure(why)
        })
    }

    /// Fails on all nodes if `own` is an error on any.
    pub(super) fn all_succeed<T>(&self, own: Result<T>) -> Result<T> {
        let errors = self.gather(own.as_ref().err().map(|failure| failure.why()));
        let own = own?;
        match errors?.into_iter().enumerate().find_map(|(rank, why)| Some((rank, why?))) {
            Some((rank, why)) => Err(failure(format!("on node {rank}: {why}"))),
            None => Ok(own),
        }
    }

    /// Makes the other nodes' calls fail, so that they do not wait for this one.
    pub(super) fn leave(&self) {
        if let Ok(mut state) = self.connections.lock() {
            *state = Err("this node has left the job".into());
        }
    }

    /// A new random id, the same on all nodes.
    pub(super) fn new_id(&self) -> Result<Id> {
        Ok(self.gather(Id::random()?)?[0])
    }

    /// For each node, the lowest rank that sees the same directory at its `dir`.
    pub(super) fn owners(&self, dir: &Path) -> Result<Vec<usize>> {
        if self.nodes == 1 {
            return Ok(vec![0]);
        }
        let id = self.new_id()?;
        let probe = |rank| dir.join(format!("{OWN}-{id}-{rank}"));
        let created = fs::create_dir_all(dir).and_then(|()| File::create(probe(self.rank)));
        let owners = self.all_succeed(created.map(drop).at("write to", dir)).and_then(|()| {
            self.gather((0..self.rank).find(|rank| probe(*rank).exists()).unwrap_or(self.rank))
        });
        let _ = fs::remove_file(probe(self.rank));
        owners
    }
}

fn is_this_host(coordinator: &str) -> bool {
    let mut addresses = coordinator.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpListener::bind((address.ip(), 0)).is_ok())
}

fn listen(coordinator: &str, port: u16) -> io::Result<TcpListener> {
    match coordinator.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => TcpListener::bind(address),
        // A host's own name may resolve to an address that other nodes do not use.
        _ => TcpListener::bind(("::", port)).or_else(|_| TcpListener::bind(("0.0.0.0", port))),
    }
}

fn accept(
    listener: &TcpListener,
    nodes: u32,
    job: &str,
    key: &mut JoinKey,
    deadline: Deadline,
) -> io::Result<BTreeMap<u32, Connection>> {
    listener.set_nonblocking(true)?;
    let mut joined = BTreeMap::new();
    while joined.len() + 1 < nodes as usize {
        if deadline.left(&SystemClock).is_none() {
            let missing: Vec<_> = (1..nodes).filter(|n| !joined.contains_key(n)).collect();
            return Err(io::Error::other(format!("node {} did not come", text::ranges(&missing))));
        }
        let Ok(mut other) = listener.accept().and_then(|(stream, _)| Connection::new(stream))
        else {
            SystemClock.pause(RETRY);
            continue;
        };
        let greeting = other.greeting().unwrap_or_default();
        let free = || (1..nodes).find(|rank| !joined.contains_key(rank));
        if let Some((given, other_job)) = greeting.split_once(' ')
            && let Some(rank @ 1..) = if given == NO_RANK { free() } else { given.parse().ok() }
            && other.send(job).is_ok()
            && other_job == job
            && rank < nodes
            && (given != NO_RANK || other.send(&rank.to_string()).is_ok())
            && let Ok(is_admitted) = admission::admit(&mut other, rank, key)
            && is_admitted.map_err(io::Error::other)?
        {
            joined.insert(rank, other); // A restarted node replaces its earlier self.
        }
    }
    Ok(joined)
}

/// Returns this node's rank too.
fn connect(
    meeting: &Meeting,
    job: &str,
    key: &mut JoinKey,
    deadline: Deadline,
) -> io::Result<(u32, Connection)> {
    let given = meeting.rank.map_or(NO_RANK.into(), |rank| rank.to_string());
    let greet = |address| -> io::Result<_> {
        let mut leader = Connection::new(TcpStream::connect_timeout(&address, CONNECT)?)?;
        leader.send(&format!("{given} {job}"))?;
        Ok((leader.greeting()?, leader))
    };
    let mut pause = RETRY;
    loop {
        let mut answer = Err(io::Error::other("the host name is unknown"));
        for address in meeting.coordinator.to_socket_addrs().into_iter().flatten() {
            answer = answer.or_else(|_| greet(address));
        }
        let entered = answer.and_then(|(other, mut leader)| {
            if other != job {
                return Ok(Err(format!("node 0 has [{other}], this node [{job}]")));
            }
            let rank = match meeting.rank {
                Some(rank) => rank,
                None => leader.greeting()?.parse().map_err(io::Error::other)?,
            };
            Ok(admission::enter(&mut leader, rank, key)?.map(|()| (rank, leader)))
        });
        match entered {
            Ok(outcome) => return outcome.map_err(io::Error::other),
            Err(e) if deadline.left(&SystemClock).is_none() => return Err(e),
            Err(_) => SystemClock.pause(pause),
        }
        pause = (pause + RETRY).min(CONNECT);
    }
}
