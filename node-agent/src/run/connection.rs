//! A connection between two nodes of a job, which carries lines of text.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

use rustix::net::sockopt;

const LINE_BYTES_MAX: u64 = 64 << 20;
pub(super) const CONNECT: Duration = Duration::from_secs(3);
/// A node whose kernel does not answer for this long is lost.
const SILENCE_MS: u32 = 120_000;

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, CONNECT)?;
        sockopt::set_tcp_keepintvl(&stream, CONNECT)?;
        sockopt::set_tcp_user_timeout(&stream, SILENCE_MS)?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(super) fn send(&mut self, line: &str) -> io::Result<()> {
        self.0.get_mut().write_all(format!("{line}\n").as_bytes())
    }

    pub(super) fn receive(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.0.by_ref().take(LINE_BYTES_MAX).read_line(&mut line)?;
        if line.pop() == Some('\n') { Ok(line) } else { Err(io::Error::other("it has ended")) }
    }

    /// From now on, `receive` fails after this time.
    pub(super) fn set_limit(&self, limit: Duration) -> io::Result<()> {
        self.0.get_ref().set_read_timeout(Some(limit))
    }

    pub(super) fn greeting(&mut self) -> io::Result<String> {
        self.receive_within(CONNECT)
    }

    pub(super) fn receive_within(&mut self, limit: Duration) -> io::Result<String> {
        self.set_limit(limit)?;
        let line = self.receive()?;
        self.0.get_ref().set_read_timeout(None).map(|()| line)
    }
}
