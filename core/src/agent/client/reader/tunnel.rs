//! The [`Network`] of a reader: each request goes through the socket of this node's agent.
//!
//! # Invariants
//!
//! - A connection carries one request at a time, and belongs to the process that opened it.
//! - Every request may be repeated, so a connection that breaks is replaced once.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use prost::Message;
use tierkeep_proto::{
    peer::{self as wire, reply::Answer},
    trainer::Hello,
};

use crate::{
    agent::{
        client::handshake,
        protocol::{receive, send},
    },
    cluster::{
        ANSWER_WITHIN, Broken, ChunkSink, Chunks, Flow, Network, Ticket, answer_of,
        convert::FRAME_BYTES_MAX, placement::Node, unexpected_answer,
    },
    error::{Context, Error, Result},
    tier::Source,
    util::{
        clock::{Clock, Deadline, SystemClock},
        notify::locked,
    },
};

/// The agent may have to wait for relays that hang, and then for the nodes behind them.
const REPLY_WITHIN: Duration = Duration::from_secs(120);

/// How long to wait for an agent that has just started to find the others.
const SETTLED_WITHIN: Duration = Duration::from_secs(15);

const IDLE_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Tunnel {
    socket: PathBuf,
    token_file: Option<PathBuf>,
    /// Each with the id of its process.
    idle: Mutex<Vec<(u32, UnixStream)>>,
    pub(super) members: wire::Membership,
}

impl Tunnel {
    pub(super) fn open(socket: &Path, token_file: Option<PathBuf>) -> Result<Self> {
        let (idle, members) = Default::default();
        let mut tunnel = Self { socket: socket.into(), token_file, idle, members };
        let deadline = Deadline::after(&SystemClock, SETTLED_WITHIN);
        loop {
            tunnel.members =
                tunnel.call(|stream| exchange(stream, &wire::ReaderRequest::default()))?;
            if tunnel.members.is_settled || deadline.left(&SystemClock).is_none() {
                return Ok(tunnel);
            }
            SystemClock.pause(Duration::from_millis(100));
        }
    }

    /// The live nodes, this one first.
    pub(super) fn names(&self) -> Vec<String> {
        [&self.members.me].into_iter().chain(&self.members.others).cloned().collect()
    }

    fn connect(&self) -> Result<UnixStream> {
        let hello = Hello { reads: true, ..Default::default() };
        let token = self.token_file.as_deref();
        let (stream, _) = handshake::connect(&self.socket, token, hello, &[], ANSWER_WITHIN)?;
        stream.set_read_timeout(Some(REPLY_WITHIN)).at("reach the agent at", &self.socket)?;
        Ok(stream)
    }

    fn call<T>(&self, work: impl Fn(&UnixStream) -> io::Result<T>) -> Result<T> {
        let pid = std::process::id();
        let kept = locked(&self.idle).pop().filter(|(owner, _)| *owner == pid);
        let (result, stream) =
            match kept.and_then(|(_, stream)| Some((work(&stream).ok()?, stream))) {
                Some(done) => done,
                None => {
                    let stream = self.connect()?;
                    (work(&stream).at("read through the agent at", &self.socket)?, stream)
                }
            };
        let mut idle = locked(&self.idle);
        if idle.len() < IDLE_MAX {
            idle.push((pid, stream));
        }
        Ok(result)
    }

    fn replies(&self, nodes: &[String], request: wire::Request) -> Result<Vec<wire::Reply>> {
        let request =
            wire::ReaderRequest { nodes: nodes.to_vec(), request: Some(request), chunk: None };
        match answer_of("the agent", self.call(|stream| exchange(stream, &request))?)? {
            Answer::Relayed(all) if all.replies.len() == nodes.len() => Ok(all.replies),
            _ => Err(unexpected_answer("the agent")),
        }
    }
}

fn exchange<R: Message + Default>(stream: &UnixStream, request: &impl Message) -> io::Result<R> {
    send(stream, request, &[])?;
    Ok(receive(stream, FRAME_BYTES_MAX)?.ok_or(io::ErrorKind::UnexpectedEof)?.0)
}

impl Network for Tunnel {
    fn me(&self) -> String {
        self.members.me.clone()
    }

    fn nodes(&self) -> Vec<Node> {
        let sorted = BTreeSet::from_iter(self.names());
        sorted.into_iter().map(|name| Node { name, domains: Vec::new() }).collect()
    }

    fn is_settled(&self) -> bool {
        self.members.is_settled
    }

    fn lost(&self) -> Vec<String> {
        self.members.lost.clone()
    }

    fn leaving(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    fn ask(&self, node: &str, request: wire::Request, _within: Duration) -> Result<wire::Reply> {
        Ok(self.replies(&[node.into()], request)?.remove(0))
    }

    fn ask_all(
        &self,
        nodes: &[String],
        request: &wire::Request,
    ) -> Option<Result<Vec<wire::Reply>>> {
        (!nodes.is_empty()).then(|| self.replies(nodes, request.clone()))
    }

    fn push(&self, _: &str, _: &Ticket, _: &dyn Source, _: &Chunks<'_>) -> Result<()> {
        Err(Error::Bug("tried to send checkpoint data over a read-only connection".into()))
    }

    fn pull(
        &self,
        node: &str,
        ticket: &Ticket,
        into: &dyn ChunkSink,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        while let Some(index) = chunks.next() {
            let is_good = self.call(|stream| {
                let arriving = into.chunk(index).map_err(io::Error::other)?;
                let node = node.into();
                let ticket = ticket.to_vec();
                let chunk = Some(wire::ReaderChunk {
                    node,
                    ticket,
                    index: index as u64,
                    length: arriving.len(),
                });
                let reply = exchange(stream, &wire::ReaderRequest { chunk, ..Default::default() })?;
                if let Err(e) = answer_of("the agent", reply) {
                    return Ok(Err(e));
                }
                arriving.take(&mut Bytes(stream)).map(Ok).map_err(|broken| match broken {
                    Broken::Flow(e) => e,
                    Broken::Place(e) => io::Error::other(e),
                })
            })??;
            if is_good { chunks.carried(index) } else { chunks.refuse(index) }
        }
        Ok(())
    }
}

struct Bytes<'a>(&'a UnixStream);

impl Flow for Bytes<'_> {
    fn ready(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn receive(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => e,
        })
    }

    fn is_direct(&self) -> bool {
        false
    }
}
