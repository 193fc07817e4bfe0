//! Sends chunks of shards to other agents, and reads chunks from them. `server` is the other side.
//!
//! A transfer uses several connections, each on a thread of its own, because networks limit the rate of a
//! single one. Connections are kept for the next transfer.
//!
//! # Invariants
//!
//! - A chunk has a time limit, however slowly its bytes arrive.
//! - A chunk that did not get through goes back to [`Chunks`] before the transfer fails.

use std::{
    collections::HashMap,
    io::{self, Write},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rustls::{ClientConnection, StreamOwned};
use tierkeep::{
    Error, Result,
    cluster::{Broken, ChunkSink, Chunks, Ticket},
    tier::Source,
    util::clock::{Clock, Deadline, SystemClock},
};

use super::{
    Settings, Tls,
    connection::{Line, Socket},
    headers::{Answer, Method, request},
    rate_limit::Pace,
    routes::{Balancer, Route, Routes},
};

/// Time limit for one chunk. It stops a transfer to a peer that sends one byte a second.
const CHUNK_WITHIN: Duration = Duration::from_secs(30);

/// Idle connections that are kept for each route: those of eight ranks.
const IDLE_MAX: usize = 32;

pub(super) struct ChunkClient {
    tls: Option<Arc<Tls>>,
    connections: usize,
    pub(super) pace: Pace,
    balancer: Balancer,
    idle: Mutex<HashMap<Route, Vec<Line>>>,
}

impl ChunkClient {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            tls: settings.tls.clone(),
            connections: settings.connections.max(1),
            pace: Pace::new(settings.rate),
            balancer: Balancer::default(),
            idle: Mutex::default(),
        }
    }

    pub(super) fn push(
        &self,
        node: &str,
        routes: &Routes,
        ticket: &Ticket,
        from: &dyn Source,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        self.on_lines(node, routes, chunks, &|line, chunk| {
            let at = chunk as u64 * chunks.chunk_bytes();
            let len = from.len().saturating_sub(at).min(chunks.chunk_bytes());
            self.pace.wait(len);
            match put(line, ticket, chunk, from, (at, len))? {
                204 => {
                    chunks.carried(chunk);
                    Ok(())
                }
                422 => {
                    chunks.refuse(chunk);
                    Ok(())
                }
                other => Err(Failed::Answer(other)),
            }
        })
    }

    pub(super) fn pull(
        &self,
        node: &str,
        routes: &Routes,
        ticket: &Ticket,
        into: &dyn ChunkSink,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        self.on_lines(node, routes, chunks, &|line, chunk| get(line, ticket, chunk, into, chunks))
    }

    /// Calls `carry` for all chunks, over several connections at a time.
    fn on_lines(
        &self,
        node: &str,
        routes: &Routes,
        chunks: &Chunks<'_>,
        carry: &(dyn Fn(&mut Line, usize) -> std::result::Result<(), Failed> + Sync),
    ) -> Result<()> {
        let trouble: Mutex<Option<Failed>> = Mutex::default();
        let work = |turn: usize| {
            let mut route = self.balancer.choose(routes, turn);
            let mut line = None;
            while let Some(chunk) = chunks.next() {
                let result = match self.carry_one(routes, route, &mut line, chunk, carry) {
                    Err(e) if route != routes.main && !matches!(e, Failed::Own(_)) => {
                        // If the main route fails too, the cause is the agent and not the link.
                        self.fall_back(routes, chunk, carry).map(|()| {
                            self.balancer.avoid(node, route, &e.words());
                            route = self.balancer.choose(routes, turn);
                        })
                    }
                    other => other,
                };
                if let Err(e) = result {
                    chunks.again(chunk);
                    let mut trouble = trouble.lock().unwrap_or_else(PoisonError::into_inner);
                    trouble.get_or_insert(e);
                    return;
                }
            }
            line.into_iter().for_each(|line| self.keep(route, line));
        };
        let per_route = chunks.connections(self.connections);
        let connections = chunks.remaining().min(per_route * routes.others.len().max(1));
        let first = self.balancer.next_turn();
        std::thread::scope(|scope| {
            for index in 1..connections {
                scope.spawn(move || work(first + index));
            }
            work(first);
        });
        let trouble = trouble.into_inner().unwrap_or_else(PoisonError::into_inner);
        match trouble {
            None => Ok(()),
            Some(Failed::Own(e)) => Err(e),
            Some(other) => Err(Error::Io {
                what: format!("transfer chunks to or from {node} at {}", routes.main.to),
                source: io::Error::other(other.words()),
            }),
        }
    }

    /// Repeats a chunk on the main route.
    fn fall_back(
        &self,
        routes: &Routes,
        chunk: usize,
        carry: &(dyn Fn(&mut Line, usize) -> std::result::Result<(), Failed> + Sync),
    ) -> std::result::Result<(), Failed> {
        let deadline = Deadline::after(&SystemClock, CHUNK_WITHIN / 3);
        loop {
            match self.carry_one(routes, routes.main, &mut None, chunk, carry) {
                // The peer refuses the chunk until it has noticed the dead link too.
                Err(Failed::Answer(409)) if deadline.left(&SystemClock).is_some() => {
                    SystemClock.pause(Duration::from_millis(500))
                }
                other => return other,
            }
        }
    }

    /// Calls `carry` for one chunk. The peer may have closed a connection that was kept; then a new one is
    /// tried.
    fn carry_one(
        &self,
        routes: &Routes,
        route: Route,
        line: &mut Option<Line>,
        chunk: usize,
        carry: &(dyn Fn(&mut Line, usize) -> std::result::Result<(), Failed> + Sync),
    ) -> std::result::Result<(), Failed> {
        let kept = line.take().or_else(|| self.kept(route));
        if let Some(mut old) = kept {
            old.socket().is_lost = Some(routes.is_lost.clone());
            match carry(&mut old, chunk) {
                Ok(()) => {
                    *line = Some(old);
                    return Ok(());
                }
                Err(Failed::Connection(e)) if !(routes.is_lost)() => {
                    tracing::debug!("{}: {e}; retrying once", route.to);
                }
                Err(other) => return Err(other),
            }
        }
        let mut fresh = self.connect(routes, route).map_err(Failed::of)?;
        carry(&mut fresh, chunk)?;
        *line = Some(fresh);
        Ok(())
    }

    fn kept(&self, route: Route) -> Option<Line> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&route)?.pop()
    }

    fn keep(&self, route: Route, line: Line) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let lines = idle.entry(route).or_default();
        if lines.len() < IDLE_MAX {
            lines.push(line);
        }
    }

    fn connect(&self, routes: &Routes, route: Route) -> io::Result<Line> {
        let mut socket = Socket::new(route.connect()?, None)?;
        socket.is_lost = Some(routes.is_lost.clone());
        let Some(tls) = &self.tls else { return Ok(Line::Plain(socket)) };
        socket.within(CHUNK_WITHIN);
        let mut config = (*tls.client()).clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let client = ClientConnection::new(Arc::new(config), tls.name());
        let mut stream = StreamOwned::new(client.map_err(io::Error::other)?, socket);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(Line::Client(Box::new(stream)))
    }
}

fn put(
    line: &mut Line,
    ticket: &Ticket,
    chunk: usize,
    from: &dyn Source,
    (at, len): (u64, u64),
) -> std::result::Result<u16, Failed> {
    line.within(CHUNK_WITHIN);
    let mut own = None;
    let head = request(Method::Put, ticket, chunk, len);
    let sent = line.write_all(head.as_bytes()).and_then(|()| {
        line.send(from.file(), (at, len), &mut |at, into| {
            from.read_at(at, into).map_err(|e| {
                own = Some(e);
                io::ErrorKind::Other.into()
            })
        })
    });
    if let Some(e) = own {
        return Err(Failed::Own(e));
    }
    sent.map_err(Failed::of)?;
    let answer = answer(line)?;
    line.drain(answer.length).map_err(Failed::of)?;
    Ok(answer.status)
}

fn get(
    line: &mut Line,
    ticket: &Ticket,
    chunk: usize,
    into: &dyn ChunkSink,
    chunks: &Chunks<'_>,
) -> std::result::Result<(), Failed> {
    line.within(CHUNK_WITHIN);
    let head = request(Method::Get, ticket, chunk, 0);
    line.write_all(head.as_bytes()).map_err(Failed::of)?;
    let answer = answer(line)?;
    if answer.status != 200 {
        line.drain(answer.length).map_err(Failed::of)?;
        return Err(Failed::Answer(answer.status));
    }
    let arriving = into.chunk(chunk).map_err(Failed::Own)?;
    if answer.length != arriving.len() {
        chunks.refuse(chunk);
        let why = format!(
            "chunk {chunk} has an unexpected size of {} bytes on the other node",
            answer.length
        );
        return Err(Failed::Connection(io::Error::other(why)));
    }
    match arriving.take(line) {
        Ok(true) => {
            chunks.carried(chunk);
            Ok(())
        }
        Ok(false) => {
            chunks.refuse(chunk);
            Ok(())
        }
        Err(Broken::Flow(e)) => Err(Failed::of(e)),
        Err(Broken::Place(e)) => Err(Failed::Own(e)),
    }
}

fn answer(line: &mut Line) -> std::result::Result<Answer, Failed> {
    let head = line.head().map_err(Failed::of)?;
    let head =
        head.ok_or_else(|| Failed::Connection(io::Error::other("the peer closed the connection")))?;
    Answer::parse(&head).map_err(|why| Failed::Connection(io::Error::other(why)))
}

/// Why a chunk did not get through.
enum Failed {
    /// This node could not read the chunk, or has no place for it.
    Own(Error),
    Connection(io::Error),
    /// The time limit is over. A new connection would not be faster, so none is tried.
    Slow(io::Error),
    Answer(u16),
}

impl Failed {
    fn of(e: io::Error) -> Self {
        if e.kind() == io::ErrorKind::TimedOut { Self::Slow(e) } else { Self::Connection(e) }
    }

    fn words(&self) -> String {
        match self {
            Self::Own(e) => e.chain(),
            Self::Connection(e) | Self::Slow(e) => e.to_string(),
            Self::Answer(404) => "the peer does not know this transfer".into(),
            Self::Answer(status) => format!("the peer answered {status}"),
        }
    }
}
