//! Asks the agent for a rank. It answers only when the rank is free, so the wait is logged here.

use std::{io, os::unix::net::UnixStream, time::Duration};

use rustix::{
    io::Errno,
    net::{RecvAncillaryBuffer, RecvFlags, recvmsg},
};
use tierkeep_proto::trainer::{Open, Reply, Request, reply::Answer, request::Call};

use crate::{
    agent::protocol::{receive, send},
    cluster::convert::FRAME_BYTES_MAX,
};

pub(super) fn ask(socket: &UnixStream, open: &Open, wait: Duration) -> io::Result<Answer> {
    send(socket, &Request { id: 2, call: Some(Call::Open(open.clone())) }, &[])?;
    if open.back.is_none() && stays_silent(socket)? {
        tracing::warn!(
            "waiting for this node's agent to hand over rank {}: if another job has it, that job gets \
             {} s to end",
            open.rank,
            open.lock_wait_ms / 1000
        );
    }
    socket.set_read_timeout(Some(wait))?;
    answer_to(socket, 2)
}

/// Whether nothing arrives for longer than an agent needs to open a rank that is free.
fn stays_silent(socket: &UnixStream) -> io::Result<bool> {
    socket.set_read_timeout(Some(Duration::from_secs(3)))?;
    let mut byte = [0];
    let mut buffers = [io::IoSliceMut::new(&mut byte)];
    let peeked =
        recvmsg(socket, &mut buffers, &mut RecvAncillaryBuffer::default(), RecvFlags::PEEK);
    Ok(peeked.is_err_and(|e| e == Errno::AGAIN))
}

/// Waits for the answer to one request, on a socket that nobody else uses yet.
pub(super) fn answer_to(socket: &UnixStream, id: u64) -> io::Result<Answer> {
    loop {
        let Some((reply, _)) = receive::<Reply>(socket, FRAME_BYTES_MAX)? else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        match reply.answer {
            Some(answer) if reply.id == id => return Ok(answer),
            // A message that the agent sent before the answer. Its content will come again, or the
            // agent counts it.
            _ => {}
        }
    }
}
