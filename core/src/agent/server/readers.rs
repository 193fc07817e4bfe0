//! Passes the requests of readers on to the agents of all nodes, and streams chunks back.
//!
//! # Invariants
//!
//! - The agent sets the user or tenant of each request. Only an operator may name another one: root, or on
//!   an agent with tenants whoever can open the socket beside its control socket.
//! - Only queries and requests for the files of a run are passed on.
//! - The agent keeps nothing for a reader but one buffer of [`PIECE_BYTES`] for each connection.
//! - Readers have their own limit of connections, so they keep no trainer out.

use std::{
    io::{self, Write},
    os::unix::{
        fs::PermissionsExt,
        net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tierkeep_proto::{
    peer::{self as wire, reply::Answer, request::Ask},
    trainer,
};

use super::{AgentServer, NodeState, ROUND, connection::Connection, process, users::on_own_thread};
use crate::{
    agent::protocol::{
        query::{Query, READER, Scope},
        receive, send,
    },
    catalog::{nodes::ROSTER, notes::NOTES, timeline::TIMELINE},
    cluster::{
        ANSWER_WITHIN, Broken, ChunkSink, Chunks, Flow, IncomingChunk, RunLocation,
        convert::FRAME_BYTES_MAX, json, parity::PARITY, reply_of, some_of, ticket,
    },
    config::real,
    error::{Context, Error, Result},
    format::{
        chunk::CHUNK_BYTES,
        paths::{ATTEMPTS, BAD, parse_step_dir},
    },
    util::{
        buffer::{AlignedBuf, padded},
        clock::Clock,
        sys::host,
        thread,
    },
};

const PIECE_BYTES: usize = 256 << 10;

/// Their buffers take 128 MiB at most.
const CONNECTIONS_MAX: usize = 512;

impl AgentServer {
    /// If the agent has tenants: lets its own user read all their runs, at a socket beside `control`.
    ///
    /// # Errors
    /// The socket could not be created.
    pub fn serve_operators(self: &Arc<Self>, control: &Path) -> Result<()> {
        // Every tenant can reach the directory of the trainers' socket.
        let is_public = control.parent().map(real) == self.node.settings.socket.parent().map(real);
        if self.node.settings.tenancy.is_none() || is_public {
            return Ok(());
        }
        let socket = &crate::agent::protocol::operator_socket(control);
        crate::util::files::remove(socket)?;
        socket
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .at("create the directory of", socket)?;
        let listener = UnixListener::bind(socket).at("listen at", socket)?;
        std::fs::set_permissions(socket, PermissionsExt::from_mode(0o600))
            .at("set the permissions of", socket)?;
        let host = self.clone();
        let serve = move || {
            while !host.is_ending() {
                match process::readable(&listener, ROUND)
                    .and_then(|is| is.then(|| listener.accept()).transpose())
                {
                    Ok(accepted) => {
                        accepted.into_iter().for_each(|(stream, _)| host.welcome(stream, true))
                    }
                    Err(_) => host.clock.pause(ROUND),
                }
            }
        };
        thread::spawn("tierkeep-operator", serve).map(drop)
    }
}

impl NodeState {
    fn name(&self) -> String {
        self.network.get().map_or_else(host, |network| network.me())
    }
}

impl Connection {
    /// Serves a reader until it disconnects or is idle. It connects again when it needs to.
    pub(super) fn serve_reader(&self) {
        let host = &self.host;
        host.connected.fetch_sub(1, Ordering::AcqRel);
        if host.readers.fetch_add(1, Ordering::AcqRel) < CONNECTIONS_MAX
            && let Err(e) = self.answer_reader()
        {
            tracing::debug!("reader {}: {e}", self.peer.pid);
        }
        host.readers.fetch_sub(1, Ordering::AcqRel);
        host.connected.fetch_add(1, Ordering::AcqRel);
    }

    fn answer_reader(&self) -> io::Result<()> {
        while let Some((asked, _)) = receive::<wire::ReaderRequest>(&self.socket, FRAME_BYTES_MAX)?
        {
            let replies = match (asked.request, asked.chunk) {
                (Some(request), _) => self.pass_on(&asked.nodes, request),
                (None, Some(chunk)) => {
                    let sink =
                        Stream { socket: &self.socket, len: chunk.length, has_begun: false.into() };
                    match self.stream(&chunk, &sink) {
                        Ok(()) => continue,
                        Err(e) if sink.has_begun.into_inner() => return Err(io::Error::other(e)),
                        Err(e) => Err(e),
                    }
                }
                (None, None) => {
                    send(&self.socket, &self.membership(), &[])?;
                    continue;
                }
            };
            let answer = replies.map(|replies| Answer::Relayed(wire::Replies { replies }));
            send(&self.socket, &reply_of(answer), &[])?;
        }
        Ok(())
    }

    fn is_operator(&self) -> bool {
        let node = &self.host.node;
        match node.settings.tenancy {
            Some(_) => self.is_private,
            None => node.users.are_many() && self.peer.who.uid == 0,
        }
    }

    fn membership(&self) -> wire::Membership {
        let node = &self.host.node;
        let network = self.host.node.network.get();
        let me = node.name();
        let live = network.iter().flat_map(|network| network.nodes()).map(|node| node.name);
        wire::Membership {
            others: live.filter(|name| *name != me).collect(),
            me,
            lost: network.map(|network| network.lost()).unwrap_or_default(),
            is_settled: network.is_none_or(|network| network.is_settled()),
            gossips: network.is_some(),
            has_tenants: node.settings.tenancy.is_some(),
            is_operator: self.is_operator(),
        }
    }

    /// The run that this reader gets for the one that it names, and the runs that it may list.
    fn authorize(&self, mut location: wire::Location) -> Result<(RunLocation, Scope)> {
        if self.is_operator() {
            return Ok((RunLocation::of(location)?, Scope::All));
        }
        let settings = self.host.settings();
        let who = self.peer.who.clone();
        let mut scope = Scope::User(who.uid);
        if let Some((tenancy, tenant)) = settings.tenancy.as_ref().zip(self.tenant.get()) {
            let open = trainer::Open { destination: location.destination, ..Default::default() };
            location.destination = tenancy.own(tenant, &settings.buckets, &open)?.destination;
            scope = Scope::Below(tenancy.disk_dir.join(tenant.to_string()));
        }
        Ok((
            RunLocation::of(wire::Location {
                uid: who.uid,
                gid: who.gid,
                groups: who.groups,
                ..location
            })?,
            scope,
        ))
    }

    fn pass_on(&self, nodes: &[String], request: wire::Request) -> Result<Vec<wire::Reply>> {
        let (location, scope) = self.authorize(request.location.unwrap_or_default())?;
        let refused = || {
            Error::invalid(
                "this connection to the agent is read-only: it may ask only for the files of a \
             run",
            )
        };
        let ask = request.ask.ok_or_else(refused)?;
        let ask = match &ask {
            Ask::Query(query) => match json::decode(query)? {
                Query::Runs { named, .. } => Query::Runs { scope, named }.as_request()?,
                other => other.as_request()?,
            },
            Ask::TakeInventory(_) | Ask::CheckShards(_) => ask,
            Ask::Look(look) if nodes.len() == 1 && look.files.iter().all(|it| is_of_run(it)) => ask,
            Ask::Open(open) if nodes.len() == 1 && is_of_run(&open.name) => ask,
            _ => return Err(refused()),
        };
        if nodes == [self.host.node.name()] {
            let request = wire::Request {
                from: READER.into(),
                location: Some(location.wire()),
                ask: Some(ask),
            };
            return on_own_thread(|| Ok(vec![self.host.answer(request)]));
        }
        let answers =
            self.host.node.run(&location).peers()?.ask_each_for(READER, nodes, &ask, ANSWER_WITHIN);
        Ok(answers.into_iter().map(reply_of).collect())
    }

    /// The ticket is the permission: only the reader that has opened the file knows it.
    fn stream(&self, chunk: &wire::ReaderChunk, sink: &Stream<'_>) -> Result<()> {
        let node = &self.host.node;
        let ticket = ticket("the reader", &chunk.ticket)?;
        if let Some(network) = node.network.get().filter(|network| network.me() != chunk.node) {
            let chunks = Chunks::new([chunk.index as usize], CHUNK_BYTES);
            return network.pull(&chunk.node, &ticket, sink, &chunks);
        }
        let file = self.host.outgoing(&ticket)?;
        let (start, _) = file.chunk(chunk.index)?;
        let sent = sink.send(|done, piece, len| {
            Ok(file.read_at(start + done, &mut piece[..padded(len)]).map(|()| len)?)
        });
        sent.or_else(|broken| match broken {
            Broken::Flow(e) => Err(e).with_context(|| "read a chunk".into()),
            Broken::Place(e) => Err(e),
        })
    }
}

/// Whether tierkeep writes files of this name. Other files on other nodes are not served to readers.
pub(super) fn is_of_run(name: &str) -> bool {
    let dir = name.split('/').next().unwrap_or(name);
    [ATTEMPTS, BAD, ROSTER, PARITY, NOTES, TIMELINE].contains(&dir) || parse_step_dir(dir).is_some()
}

/// Writes one chunk to a reader as it arrives.
struct Stream<'a> {
    socket: &'a UnixStream,
    len: u64,
    has_begun: AtomicBool,
}

impl Stream<'_> {
    /// `read` gets the offset, a buffer and the most bytes to read, and returns how many it has read.
    fn send(
        &self,
        mut read: impl FnMut(u64, &mut [u8], usize) -> Result<usize, Broken>,
    ) -> Result<(), Broken> {
        if self.len > CHUNK_BYTES || self.has_begun.swap(true, Ordering::AcqRel) {
            return Err(Error::invalid(
                "a chunk of checkpoint data from another node is too long, or its transfer was \
                 interrupted",
            )
            .into());
        }
        let what = || "send a chunk to a reader".into();
        send(self.socket, &reply_of(Ok(Answer::Done(wire::Done {}))), &[]).with_context(what)?;
        let mut socket = self.socket;
        let mut piece = AlignedBuf::new(PIECE_BYTES);
        let mut done = 0;
        while done < self.len {
            let len = read(done, &mut piece, PIECE_BYTES.min((self.len - done) as usize))?;
            socket.write_all(&piece[..len]).with_context(what)?;
            done += len as u64;
        }
        Ok(())
    }
}

impl ChunkSink for Stream<'_> {
    fn chunk(&self, _index: usize) -> Result<Box<dyn IncomingChunk + '_>> {
        Ok(Box::new(self))
    }
}

impl IncomingChunk for &Stream<'_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn take(self: Box<Self>, from: &mut dyn Flow) -> Result<bool, Broken> {
        // TLS gives 16 KiB at a time, which is too little for one write.
        let fill = |_, piece: &mut [u8], len| {
            let mut have = 0;
            while have < len {
                have += some_of(from, &mut piece[have..len])?;
            }
            Ok(len)
        };
        self.send(fill).map(|()| true)
    }
}
