//! One connection that carries chunks, used by a thread of its own. It handles HTTP/1.1 bodies itself: in
//! plain text they go from a slot's pages to the socket, and from the socket into a slot's pages, without a
//! buffer of ours. No HTTP library does that, and such copies are most of a transfer's cost.
//!
//! # Invariants
//!
//! - Every call ends within its time limit, however slowly bytes arrive.
//! - A body has exactly as many bytes as its headers say, or the connection ends.

use std::{
    fs::File,
    io::{self, BufRead, Read, Write},
    net::TcpStream,
    os::fd::OwnedFd,
    sync::Arc,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::sendfile,
    net::{RecvFlags, recv},
};
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use tierkeep::{
    cluster::Flow,
    util::{
        buffer::AlignedBuf,
        clock::{Deadline, SystemClock},
    },
};

use crate::cluster::GONE_AFTER;

/// Size limit for the headers of a request or an answer.
const HEAD_BYTES_MAX: usize = 4096;

/// Size of the buffer for bodies that need one. A few of these fit into a core's second cache, and the kernel
/// copies from there two to three times as fast.
const BLOCK_BYTES: usize = 64 << 10;

/// Whether the agent at the other end counts as dead.
pub(super) type IsLost = Arc<dyn Fn() -> bool + Send + Sync>;

pub(super) fn not_a_member() -> io::Error {
    let why = "the node's agent is not a live member of the cluster";
    io::Error::new(io::ErrorKind::HostUnreachable, why)
}

/// A socket whose calls have a time limit.
pub(super) struct Socket {
    stream: TcpStream,
    until: Deadline,
    given: Duration,
    /// The read end of a pipe. The write end is closed when the agent stops, and that ends every wait.
    over: Option<Arc<OwnedFd>>,
    /// Only the side that has connected knows the other one's name.
    pub(super) is_lost: Option<IsLost>,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, over: Option<Arc<OwnedFd>>) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let given = Duration::ZERO;
        Ok(Self { stream, until: Deadline::after(&SystemClock, given), given, over, is_lost: None })
    }

    /// All later calls together must end within `time` from now.
    pub(super) fn within(&mut self, time: Duration) {
        self.until = Deadline::after(&SystemClock, time);
        self.given = time;
    }

    fn wait(&self, what: PollFlags) -> io::Result<()> {
        let late = || {
            let why = format!("the transfer did not finish within {} s", self.given.as_secs());
            io::Error::new(io::ErrorKind::TimedOut, why)
        };
        let mut all = vec![PollFd::new(&self.stream, what)];
        all.extend(self.over.iter().map(|over| PollFd::new(over, PollFlags::empty())));
        loop {
            let left = self.until.left(&SystemClock).ok_or_else(late)?;
            let slice = if self.is_lost.is_some() { left.min(GONE_AFTER) } else { left };
            match poll(&mut all, Some(&Timespec::try_from(slice).map_err(io::Error::other)?)) {
                Ok(0) if self.is_lost.as_ref().is_some_and(|is_lost| is_lost()) => {
                    return Err(not_a_member());
                }
                Ok(0) => {}
                Err(rustix::io::Errno::INTR) | Ok(_) => break,
                Err(e) => return Err(e.into()),
            }
        }
        if all.get(1).is_some_and(|over| !over.revents().is_empty()) {
            Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the agent is stopping"))
        } else {
            Ok(())
        }
    }

    /// Repeats `operation` until it does not have to wait for the socket.
    fn patiently<T>(
        &self,
        what: PollFlags,
        mut operation: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match operation() {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.wait(what)?,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    /// Sends a part of `file` without copying its pages.
    fn send_file(&self, file: &File, at: u64, len: u64) -> io::Result<()> {
        let mut from = at;
        let end = at + len;
        while from < end {
            let left = usize::try_from(end - from).unwrap_or(usize::MAX);
            let sent = self.patiently(PollFlags::OUT, || {
                Ok(sendfile(&self.stream, file, Some(&mut from), left)?)
            })?;
            if sent == 0 {
                let why = "the file was truncated by the process that writes it";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, why));
            }
        }
        Ok(())
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.patiently(PollFlags::IN, || (&self.stream).read(into))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.patiently(PollFlags::OUT, || (&self.stream).write(bytes))
    }

    /// TLS sends several records with one call.
    fn write_vectored(&mut self, records: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.patiently(PollFlags::OUT, || (&self.stream).write_vectored(records))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A connection in plain text or under TLS.
pub(super) enum Line {
    Plain(Socket),
    Client(Box<StreamOwned<ClientConnection, Socket>>),
    Server(Box<StreamOwned<ServerConnection, Socket>>),
}

impl Line {
    pub(super) fn socket(&mut self) -> &mut Socket {
        match self {
            Self::Plain(socket) => socket,
            Self::Client(stream) => &mut stream.sock,
            Self::Server(stream) => &mut stream.sock,
        }
    }

    /// All later calls together must end within `time` from now.
    pub(super) fn within(&mut self, time: Duration) {
        self.socket().within(time);
    }

    /// Returns after bytes have arrived, or after the peer has closed the connection.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.wait(PollFlags::IN),
            Self::Client(stream) => stream.fill_buf().map(drop),
            Self::Server(stream) => stream.fill_buf().map(drop),
        }
    }

    /// Reads the next headers, up to their empty line. Returns `None` if the peer has closed the connection.
    pub(super) fn head(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut head = Vec::new();
        loop {
            let known = head.len();
            let mut peeked = [0; HEAD_BYTES_MAX];
            let seen = self.peek(&mut peeked)?;
            if seen.is_empty() {
                let cut = || Err(io::ErrorKind::UnexpectedEof.into());
                return if head.is_empty() { Ok(None) } else { cut() };
            }
            head.extend_from_slice(seen);
            let begin = known.saturating_sub(3);
            let end = head[begin..].windows(4).position(|four| four == b"\r\n\r\n");
            head.truncate(end.map_or(head.len(), |end| begin + end + 4));
            self.consume(head.len() - known)?;
            if end.is_some() {
                return Ok(Some(head));
            }
            if head.len() >= HEAD_BYTES_MAX {
                return Err(io::Error::other("the peer sent too long a header"));
            }
        }
    }

    /// Returns bytes that have arrived, and leaves them to be read. Empty if the peer has closed the
    /// connection.
    fn peek<'a>(&'a mut self, into: &'a mut [u8]) -> io::Result<&'a [u8]> {
        match self {
            Self::Plain(socket) => {
                let peek = || Ok(recv(&socket.stream, &mut *into, RecvFlags::PEEK)?.1);
                let n = socket.patiently(PollFlags::IN, peek)?;
                Ok(&into[..n])
            }
            Self::Client(stream) => stream.fill_buf(),
            Self::Server(stream) => stream.fill_buf(),
        }
    }

    /// Consumes `len` of the bytes that `peek` returned.
    fn consume(&mut self, len: usize) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.read_exact(&mut vec![0; len]),
            Self::Client(stream) => {
                stream.consume(len);
                Ok(())
            }
            Self::Server(stream) => {
                stream.consume(len);
                Ok(())
            }
        }
    }

    /// Sends a body: in plain text from `file` if there is one, otherwise from what `read` returns.
    pub(super) fn send(
        &mut self,
        file: Option<&File>,
        (at, len): (u64, u64),
        read: &mut dyn FnMut(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        if let (Self::Plain(socket), Some(file)) = (&*self, file) {
            return socket.send_file(file, at, len);
        }
        let mut block = AlignedBuf::new(BLOCK_BYTES);
        let mut done = 0;
        while done < len {
            let piece = usize::try_from(len - done).unwrap_or(usize::MAX).min(BLOCK_BYTES);
            read(at + done, &mut block[..piece])?;
            self.write_all(&block[..piece])?;
            done += piece as u64;
        }
        self.flush()
    }

    /// Reads a body to its end and discards it.
    pub(super) fn drain(&mut self, len: u64) -> io::Result<()> {
        let took = io::copy(&mut Read::take(&mut *self, len), &mut io::sink())?;
        if took < len { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}

impl Read for Line {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(into),
            Self::Client(stream) => stream.read(into),
            Self::Server(stream) => stream.read(into),
        }
    }
}

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            Self::Client(stream) => stream.write(bytes),
            Self::Server(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.flush(),
            Self::Client(stream) => stream.flush(),
            Self::Server(stream) => stream.flush(),
        }
    }
}

impl Flow for Line {
    fn ready(&mut self) -> io::Result<()> {
        self.wait()
    }

    fn receive(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => Ok(recv(&socket.stream, into, RecvFlags::empty())?.1),
            // Only the bytes that `ready` has decrypted.
            Self::Client(stream) => stream.conn.reader().read(into),
            Self::Server(stream) => stream.conn.reader().read(into),
        }
    }

    fn is_direct(&self) -> bool {
        true
    }
}
