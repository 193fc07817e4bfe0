//! File descriptors over a unix socket (`SCM_RIGHTS`). An agent sends a slot's descriptor to the trainer
//! this way, which then copies its state into the slot.
//!
//! # Invariants
//!
//! - Descriptors arrive together with the first byte that they were sent with, and are closed on exec.
//! - If a message has more than [`FDS_MAX`] descriptors, receiving it fails, and all of them are closed.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The maximum number of descriptors in one message.
pub(crate) const FDS_MAX: usize = 8;

const SPACE: usize = rustix::cmsg_space!(ScmRights(FDS_MAX));

/// Sends at least one of `bytes`, and `fds` with the first one. Returns the number of bytes sent.
///
/// # Errors
/// The socket failed, or there are more than [`FDS_MAX`] descriptors.
pub fn send(socket: &UnixStream, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
    if fds.len() > FDS_MAX {
        return Err(too_many());
    }
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut beside = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !beside.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(too_many());
    }
    Ok(sendmsg(socket, &[IoSlice::new(bytes)], &mut beside, SendFlags::NOSIGNAL)?)
}

/// Receives bytes into `buffer`, and the descriptors that came with them. 0 bytes mean that the other
/// side has closed the socket.
///
/// # Errors
/// The socket failed, or more than [`FDS_MAX`] descriptors came.
pub fn receive(socket: &UnixStream, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut beside = RecvAncillaryBuffer::new(&mut space);
    let got =
        recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut beside, RecvFlags::CMSG_CLOEXEC)?;
    let mut fds = Vec::new();
    for message in beside.drain() {
        if let RecvAncillaryMessage::ScmRights(came) = message {
            fds.extend(came);
        }
    }
    // The kernel rounds the space up, so a few more descriptors may fit. It closes those that do not.
    if fds.len() > FDS_MAX {
        return Err(too_many());
    }
    if got.flags.contains(ReturnFlags::CTRUNC) {
        let why = format!(
            "a file descriptor did not arrive over the agent's socket: this process may open no \
             more files (`ulimit -n`), or SELinux refused it (on the node, `chcon -R -t \
             container_file_t` on the agent's directories), or it came with more than {} others",
            FDS_MAX - 1
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok((got.bytes, fds))
}

fn too_many() -> io::Error {
    let why = format!("more than {FDS_MAX} file descriptors in one message on the agent's socket");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use std::{
        fs::File,
        os::{
            fd::{AsFd, AsRawFd},
            unix::fs::FileExt,
        },
    };

    use super::*;

    #[test]
    fn writes_through_a_passed_file_descriptor_reach_the_file() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        assert_eq!(send(&ours, b"here", &[file.as_fd()]).unwrap(), 4);
        let mut buffer = [0; 16];
        let (n, fds) = receive(&theirs, &mut buffer).unwrap();
        assert_eq!((&buffer[..n], fds.len()), (&b"here"[..], 1));
        let flags = rustix::io::fcntl_getfd(&fds[0]).unwrap();
        assert!(flags.contains(rustix::io::FdFlags::CLOEXEC));
        File::from(fds.into_iter().next().unwrap()).write_all_at(b"slot", 0).unwrap();
        let mut back = [0; 4];
        file.read_exact_at(&mut back, 0).unwrap();
        assert_eq!(&back, b"slot");
        drop(ours);
        assert_eq!(receive(&theirs, &mut buffer).unwrap().0, 0);
    }

    #[test]
    fn too_many_descriptors_are_refused_on_both_sides() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let file = tempfile::tempfile().unwrap();
        // Without nextest, other tests open files in this process meanwhile.
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
        let open = || {
            let all = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            all.filter(|fd| fd.path().read_link().is_ok_and(|target| target == path)).count()
        };
        let before = open();
        for many in [FDS_MAX + 1, 40] {
            let fds = vec![file.as_fd(); many];
            assert_eq!(send(&ours, b"x", &fds).unwrap_err().kind(), io::ErrorKind::InvalidData);
            // Send the descriptors without `send`, which would refuse them.
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(64))];
            let mut beside = SendAncillaryBuffer::new(&mut space);
            assert!(beside.push(SendAncillaryMessage::ScmRights(&fds)));
            sendmsg(&ours, &[IoSlice::new(b"x")], &mut beside, SendFlags::empty()).unwrap();
            let error = receive(&theirs, &mut [0; 4]).unwrap_err();
            assert!(error.to_string().contains("more than"), "{error}");
        }
        assert_eq!(open(), before, "descriptors stay open");
    }
}
