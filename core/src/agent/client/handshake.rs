//! The first exchange on a socket to an agent, for trainers and readers.

use std::{
    io,
    os::{
        fd::BorrowedFd,
        unix::{fs::MetadataExt, net::UnixStream},
    },
    path::Path,
    time::Duration,
};

use tierkeep_proto::{
    PROTOCOL,
    trainer::{Hello, Reply, Request, Welcome, reply::Answer, request::Call},
};

use super::token;
use crate::{
    agent::protocol::{convert, mismatch, program, receive, send},
    cluster::{convert::FRAME_BYTES_MAX, unexpected_answer},
    error::{Context, Error, Result},
    util::sys,
};

/// What the kernel says for a user that a user namespace does not have.
const UNKNOWN_USER: u32 = 65534;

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
        _ => Err(unexpected_answer("the agent")),
    }
}

/// Checks that root or this user runs the agent, because the agent sees the state and gives it back. A
/// process with a token runs in a pod, whose author has mounted the agent's directory. Then another
/// user may run the agent, if nobody but that user could have put the socket there.
pub(super) fn check_host_of(socket: &UnixStream, path: &Path, has_token: bool) -> Result<()> {
    let uid = sys::peer_creds(socket).at("identify the process that listens at", path)?.uid;
    if uid == 0 || uid == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let dir = path.parent().unwrap_or(path);
    // In a pod with a user namespace (`hostUsers: false`), the kernel cannot say who the agent's user is. A
    // directory that only its owner may write to says as much.
    let is_unknown = uid == UNKNOWN_USER && has_own_users();
    let is_its_own = || {
        let meta = std::fs::metadata(dir).ok();
        meta.is_some_and(|meta| (is_unknown || meta.uid() == uid) && meta.mode() & 0o022 == 0)
    };
    if has_token && is_its_own() {
        return Ok(());
    }
    let hint = if has_token {
        format!("; other users may write to {}", dir.display())
    } else {
        ". In a Kubernetes pod, mount the volume with the service account's token too".into()
    };
    Err(Error::invalid(format!(
        "user {uid} runs the agent at {}, and is neither root nor this user, so tierkeep does not \
         trust the agent{hint}",
        path.display()
    )))
}

/// Whether this process is in a user namespace that does not have all users of the host.
fn has_own_users() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    !map.split_whitespace().eq(["0", "0", "4294967295"])
}
