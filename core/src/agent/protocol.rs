//! Frames on the socket between a trainer and its agent: four bytes of length, then a message.
//! Descriptors travel with the first byte.
//!
//! This module limits the length of a message. `tierkeep-proto` defines the messages. `agent::client`
//! (in the trainer) and `agent::server` (in the agent) send them.
//!
//! # Invariants
//!
//! - A length is checked before memory is allocated for it. The memory grows with the bytes that have
//!   arrived, not with the announced length.
//! - A descriptor belongs to the frame with whose first byte it arrived.

pub(crate) mod convert;
pub(crate) mod query;

use std::{
    io,
    os::{
        fd::{BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
};

use prost::Message;

use crate::{
    cluster::convert::FRAME_BYTES_MAX,
    util::fds::{self, FDS_MAX},
};

/// The longest frame from a process that has not identified itself yet.
pub(crate) const GREETING_BYTES_MAX: usize = 1 << 20;

const HEAD: usize = 4;
const PIECE: usize = 1 << 20;

/// Name and version of this program, for messages.
pub(crate) fn program() -> String {
    format!("tierkeep {}", env!("CARGO_PKG_VERSION"))
}

/// The message for a client and an agent with different protocols. Each is a program and its protocol.
pub(crate) fn mismatch(client: (&str, u32), agent: (&str, u32)) -> String {
    let older = if client.1 < agent.1 { "this tierkeep package" } else { "the agent" };
    format!(
        "this process runs {} (protocol {}), but its node's agent runs {} (protocol {}), so {older} \
         needs an upgrade: stop the job, upgrade the agents and the package together, and start the \
         job again. The checkpoints in RAM are kept",
        client.0, client.1, agent.0, agent.1
    )
}

/// The socket at which an agent with tenants serves all their runs. It is as private as its control socket.
pub(crate) fn operator_socket(control: &Path) -> PathBuf {
    control.with_file_name("readers.sock")
}

/// Sends one message, with descriptors.
///
/// # Errors
/// The socket failed, or the message is too long.
pub(crate) fn send(
    socket: &UnixStream,
    message: &impl Message,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let len = message.encoded_len();
    if len > FRAME_BYTES_MAX {
        return Err(too_long(len));
    }
    let mut frame = Vec::with_capacity(HEAD + len);
    frame.extend_from_slice(&u32::try_from(len).map_err(|_| too_long(len))?.to_le_bytes());
    message.encode(&mut frame).map_err(io::Error::other)?;
    let mut sent = 0;
    while sent < frame.len() {
        let beside = if sent == 0 { fds } else { &[] };
        match fds::send(socket, &frame[sent..], beside) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            other => sent += other?,
        }
    }
    Ok(())
}

/// Receives one message of at most `bytes_max`. `None`: the other side closed the connection between
/// two messages.
///
/// # Errors
/// The socket failed. [`io::ErrorKind::InvalidData`]: the bytes are not a valid message.
pub(crate) fn receive<M: Message + Default>(
    socket: &UnixStream,
    bytes_max: usize,
) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
    let mut fds = Vec::new();
    let mut head = [0; HEAD];
    if !fill(socket, &mut head, &mut fds)? {
        return Ok(None);
    }
    let len = usize::try_from(u32::from_le_bytes(head)).unwrap_or(usize::MAX);
    if len > bytes_max {
        return Err(too_long(len));
    }
    let mut frame = Vec::new();
    while frame.len() < len {
        let have = frame.len();
        frame.resize(have + (len - have).min(PIECE), 0);
        if !fill(socket, &mut frame[have..], &mut fds)? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let message = M::decode(frame.as_slice());
    let message = message.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(Some((message, fds)))
}

/// Fills `into`. Returns false if the connection ended before the first byte.
fn fill(socket: &UnixStream, into: &mut [u8], fds: &mut Vec<OwnedFd>) -> io::Result<bool> {
    let mut have = 0;
    while have < into.len() {
        match fds::receive(socket, &mut into[have..]) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Ok((0, _)) if have == 0 => return Ok(false),
            Ok((0, _)) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok((n, came)) => {
                have += n;
                fds.extend(came);
                if fds.len() > FDS_MAX {
                    let why = "a message between the agent and a training process has too many \
                               file descriptors";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                }
            }
            Err(e) => return Err(e),
        }
    }
    Ok(true)
}

fn too_long(len: usize) -> io::Error {
    let why =
        format!("a message of {len} bytes exceeds the agent's limit of {FRAME_BYTES_MAX} bytes");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use std::{fs::File, io::Write, os::fd::AsFd};

    use tierkeep_proto::trainer::{Publish, Request, request::Call};

    use super::*;

    fn publish(bytes: usize) -> Request {
        let manifest = vec![7; bytes];
        Request { id: 3, call: Some(Call::Publish(Publish { manifest, ..Publish::default() })) }
    }

    #[test]
    fn message_of_any_length_arrives_intact_with_its_file_descriptors() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let file = tempfile::tempfile().unwrap();
        for bytes in [0, 1, 5_000, 3 << 20] {
            let sender = ours.try_clone().unwrap();
            let fd = file.try_clone().unwrap();
            let sending = std::thread::spawn(move || send(&sender, &publish(bytes), &[fd.as_fd()]));
            let (came, fds) = receive::<Request>(&theirs, FRAME_BYTES_MAX).unwrap().unwrap();
            sending.join().unwrap().unwrap();
            assert_eq!((came, fds.len()), (publish(bytes), 1));
        }
        drop(ours);
        assert!(receive::<Request>(&theirs, FRAME_BYTES_MAX).unwrap().is_none());
    }

    #[test]
    fn wrong_lengths_and_malformed_messages_are_rejected() {
        let refused = |bytes: &[u8]| {
            let (mut ours, theirs) = UnixStream::pair().unwrap();
            ours.write_all(bytes).unwrap();
            drop(ours);
            receive::<Request>(&theirs, FRAME_BYTES_MAX).unwrap_err().kind()
        };
        assert_eq!(refused(&u32::MAX.to_le_bytes()), io::ErrorKind::InvalidData);
        assert_eq!(refused(&[9, 0]), io::ErrorKind::UnexpectedEof);
        assert_eq!(refused(&[9, 0, 0, 0, 1]), io::ErrorKind::UnexpectedEof);
        assert_eq!(refused(&[3, 0, 0, 0, 255, 255, 255]), io::ErrorKind::InvalidData);
    }

    #[test]
    fn unexpected_file_descriptors_are_not_leaked() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let file = File::open("/dev/null").unwrap();
        for byte in [9_u8, 0, 0, 0, 1, 2] {
            fds::send(&ours, &[byte], &[file.as_fd(); 8]).unwrap();
        }
        let error = receive::<Request>(&theirs, FRAME_BYTES_MAX).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
