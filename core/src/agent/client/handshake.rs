//! The first exchange on a socket to an agent, for trainers and readers.

use std::{
    io,
    os::{fd::BorrowedFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

use tierkeep_proto::{
    PROTOCOL,
    trainer::{Greeting, GreetingReply, Hello},
};

use super::{connection::unexpected_answer, discover::check_host_of, token};
use crate::{
    agent::protocol::{convert, mismatch, program, receive, send},
    cluster::convert::FRAME_BYTES_MAX,
    error::{Context, Error, Result},
};

/// Connects and sends `greeting`, with this program's protocol and token. The socket keeps `wait` as its
/// time limit.
///
/// # Errors
/// The agent is away, is not trusted, refuses this process, or has another protocol.
pub(super) fn connect(
    path: &Path,
    token_file: Option<&Path>,
    greeting: Greeting,
    fds: &[BorrowedFd<'_>],
    wait: Duration,
) -> Result<(UnixStream, GreetingReply)> {
    let socket = UnixStream::connect(path).at("reach the agent at", path)?;
    check_host_of(&socket, path, token_file.is_some())?;
    let token = token::read(token_file)?;
    let hello = Hello {
        protocol: PROTOCOL,
        program: program(),
        token,
        ..greeting.hello.unwrap_or_default()
    };
    let exchange = || -> io::Result<GreetingReply> {
        socket.set_write_timeout(Some(wait))?;
        socket.set_read_timeout(Some(wait))?;
        send(&socket, &Greeting { id: 1, hello: Some(hello), ..greeting }, fds)?;
        Ok(receive(&socket, FRAME_BYTES_MAX)?.ok_or(io::ErrorKind::UnexpectedEof)?.0)
    };
    match exchange().at("reach the agent at", path)? {
        GreetingReply { failure: Some(failure), .. } => Err(convert::error(failure)),
        GreetingReply { welcome: None, .. } => Err(unexpected_answer("Hello")),
        GreetingReply { welcome: Some(agent), .. } if agent.protocol != PROTOCOL => Err(
            Error::unsupported(mismatch((&program(), PROTOCOL), (&agent.program, agent.protocol))),
        ),
        reply => Ok((socket, reply)),
    }
}
