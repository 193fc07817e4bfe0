//! The first exchange on a socket to an agent, for trainers and readers.

use std::{
    io,
    os::{fd::BorrowedFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

use tierkeep_proto::{
    PROTOCOL,
    trainer::{Hello, Reply, Request, Welcome, reply::Answer, request::Call},
};

use super::{connection::unexpected_answer, discover::check_host_of, token};
use crate::{
    agent::protocol::{convert, mismatch, program, receive, send},
    cluster::convert::FRAME_BYTES_MAX,
    error::{Context, Error, Result},
};

/// Connects and sends `hello`, with this program's protocol and token. The socket keeps `wait` as its
/// time limit.
///
/// # Errors
/// The agent is away, is not trusted, refuses this process, or has another protocol.
pub(super) fn connect(
    path: &Path,
    token_file: Option<&Path>,
    hello: Hello,
    fds: &[BorrowedFd<'_>],
    wait: Duration,
) -> Result<(UnixStream, Welcome)> {
    let socket = UnixStream::connect(path).at("reach the agent at", path)?;
    check_host_of(&socket, path, token_file.is_some())?;
    let token = token::read(token_file)?;
    let hello = Hello { protocol: PROTOCOL, program: program(), token, ..hello };
    let exchange = || -> io::Result<Reply> {
        socket.set_write_timeout(Some(wait))?;
        socket.set_read_timeout(Some(wait))?;
        send(&socket, &Request { id: 1, call: Some(Call::Hello(hello)) }, fds)?;
        Ok(receive(&socket, FRAME_BYTES_MAX)?.ok_or(io::ErrorKind::UnexpectedEof)?.0)
    };
    match exchange().at("reach the agent at", path)?.answer {
        Some(Answer::Welcome(agent)) if agent.protocol == PROTOCOL => Ok((socket, agent)),
        Some(Answer::Welcome(agent)) => Err(Error::unsupported(mismatch(
            (&program(), PROTOCOL),
            (&agent.program, agent.protocol),
        ))),
        Some(Answer::Failure(failure)) => Err(convert::error(failure)),
        _ => Err(unexpected_answer("Hello")),
    }
}
