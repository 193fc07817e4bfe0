//! Takes chunks from other agents, and sends them chunks that they read here. Each connection has a thread of
//! its own. `body` is the other side.
//!
//! # Invariants
//!
//! - An idle connection ends after [`IDLE`], and one that stops amid its headers after [`HEAD_WITHIN`]. A
//!   chunk has [`CHUNK_WITHIN`].
//! - A peer that sends an unwanted chunk gets an answer that says so. The body is read to its end first,
//!   unless it is longer than any chunk.

use std::{
    io::{self, Write},
    net::{SocketAddr, TcpStream},
    os::fd::OwnedFd,
    sync::Arc,
    time::Duration,
};

use rustls::{ServerConnection, StreamOwned};
use tierkeep::{
    Error,
    agent::server::AgentServer,
    cluster::{Broken, ChunkSink, Ticket},
    format::chunk::CHUNK_BYTES_MAX,
};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    connection::{Line, Socket},
    headers::{Method, Request, answer},
};

/// How long an idle connection is kept for the next transfer.
const IDLE: Duration = Duration::from_secs(90);

/// Time limit for the headers of a request.
const HEAD_WITHIN: Duration = Duration::from_secs(10);

/// Time limit for one chunk.
const CHUNK_WITHIN: Duration = Duration::from_secs(30);

/// Stack size of a thread. There may be hundreds of threads, and their calls are not deep.
const STACK_BYTES: usize = 256 << 10;

/// Answers on this connection, in a new thread, until the connection ends or the agent closes the pipe
/// `over`.
pub(super) fn answer_on(
    host: Arc<AgentServer>,
    stream: TcpStream,
    tls: Option<ServerConnection>,
    from: SocketAddr,
    over: Arc<OwnedFd>,
    place: OwnedSemaphorePermit,
) {
    let serve = move || {
        let _place = place;
        let served = Socket::new(stream, Some(over)).and_then(|socket| {
            let line = match tls {
                None => Line::Plain(socket),
                Some(tls) => Line::Server(Box::new(StreamOwned::new(tls, socket))),
            };
            ChunkHandler { host, line }.serve()
        });
        if let Err(e) = served {
            tracing::debug!("{from}: {e}");
        }
    };
    let spawned = std::thread::Builder::new()
        .name("tierkeep-chunks".into())
        .stack_size(STACK_BYTES)
        .spawn(serve);
    if let Err(e) = spawned {
        tracing::error!("could not serve {from}: {e}");
    }
}

struct ChunkHandler {
    host: Arc<AgentServer>,
    line: Line,
}

impl ChunkHandler {
    fn serve(&mut self) -> io::Result<()> {
        loop {
            self.line.within(IDLE);
            self.line.wait()?;
            self.line.within(HEAD_WITHIN);
            let Some(head) = self.line.head()? else { return Ok(()) };
            let request = match Request::parse(&head) {
                Ok(request) => request,
                Err(why) => {
                    self.refuse(400, &why)?; // Nobody knows where the next request begins.
                    return Ok(());
                }
            };
            if request.length > CHUNK_BYTES_MAX {
                self.refuse(413, "the request body exceeds the maximum chunk size")?;
                return Ok(());
            }
            self.line.within(CHUNK_WITHIN);
            match (request.method, request.chunk) {
                (Method::Put, Some((ticket, chunk))) => {
                    self.take(&ticket, chunk, request.length)?;
                }
                (Method::Get, Some((ticket, chunk))) => {
                    self.line.drain(request.length)?;
                    self.give(&ticket, chunk)?;
                }
                (_, None) => {
                    self.line.drain(request.length)?;
                    self.refuse(404, "unknown URL path")?;
                }
            }
            if request.last {
                return Ok(());
            }
        }
    }

    /// Receives a chunk of a shard that the peer has offered.
    fn take(&mut self, ticket: &Ticket, chunk: usize, length: u64) -> io::Result<()> {
        let incoming = match self.host.incoming(ticket) {
            Ok(incoming) => incoming,
            Err(e) => return self.drain_and_refuse(length, &e),
        };
        let arriving = match incoming.chunk(chunk) {
            Ok(arriving) => arriving,
            Err(e) => return self.drain_and_refuse(length, &e),
        };
        if arriving.len() != length {
            drop(arriving);
            self.line.drain(length)?;
            return self.answer_text(422, "");
        }
        match arriving.take(&mut self.line) {
            Ok(true) => self.answer_text(204, ""),
            Ok(false) => self.answer_text(422, ""),
            Err(Broken::Flow(e)) => Err(e),
            Err(Broken::Place(e)) => {
                // Nobody knows how much of the body is left, so the connection must end.
                self.refuse_as(&e)?;
                Err(io::Error::other(e.chain()))
            }
        }
    }

    /// Sends a chunk of a file that the peer has opened.
    fn give(&mut self, ticket: &Ticket, chunk: usize) -> io::Result<()> {
        let found = self.host.outgoing(ticket);
        let found = found.and_then(|out| Ok((out.chunk(chunk as u64)?, out)));
        let ((at, length), outgoing) = match found {
            Ok(found) => found,
            Err(e) => return self.refuse_as(&e),
        };
        self.line.write_all(answer(200, length).as_bytes())?;
        self.line.send(outgoing.in_memory(), (at, length), &mut |at, into| {
            outgoing.read_at(at, into).map_err(|e| io::Error::other(e.chain()))
        })
    }

    fn drain_and_refuse(&mut self, length: u64, e: &Error) -> io::Result<()> {
        self.line.drain(length)?;
        self.refuse_as(e)
    }

    fn refuse_as(&mut self, e: &Error) -> io::Result<()> {
        self.refuse(if e.is_not_found() { 404 } else { 409 }, &e.chain())
    }

    fn refuse(&mut self, status: u16, why: &str) -> io::Result<()> {
        self.answer_text(status, &format!("{why}\n"))
    }

    fn answer_text(&mut self, status: u16, words: &str) -> io::Result<()> {
        let head = answer(status, words.len() as u64);
        self.line.write_all(format!("{head}{words}").as_bytes())?;
        self.line.flush()
    }
}
