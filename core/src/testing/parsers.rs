//! Lets the fuzzers (`fuzz/`) reach parsers that are private. Each function takes any bytes.

use std::{io::Write, os::unix::net::UnixStream, path::Path};

use prost::Message;
use tierkeep_proto::trainer::{Reply, Request, reply::Answer};

use crate::{
    agent::protocol::{GREETING_BYTES_MAX, convert, receive},
    cluster,
    config::Config,
    ids::Id,
    util::text::decode,
};

/// The bytes arrive on the socket between a trainer and its agent, at either end. They are also changes to
/// a valid request for a rank, and a roster from another node.
///
/// # Panics
/// There is no socket, or the bytes do not fit into its buffer.
pub fn frame(bytes: &[u8]) {
    let socket = || {
        let (mut sender, receiver) = UnixStream::pair().expect("a pair of sockets");
        sender.set_nonblocking(true).and_then(|()| sender.write_all(bytes)).expect("a short input");
        receiver
    };
    drop(receive::<Request>(&socket(), GREETING_BYTES_MAX));
    if let Ok(Some((reply, _))) = receive::<Reply>(&socket(), GREETING_BYTES_MAX) {
        match reply.answer {
            Some(Answer::Failure(failure)) => drop(convert::error(failure).chain()),
            Some(Answer::Update(update)) => {
                update.events.into_iter().map(convert::event_of).for_each(drop)
            }
            _ => {}
        }
    }
    drop(cluster::convert::nodes_of(bytes));
    let valid = Config::new(Path::new("/run")).expect("a valid destination");
    let mut open = convert::open(&valid, Id([1; 16]), Id([2; 16]));
    if open.merge(bytes).is_ok() {
        drop(convert::config(&open, "/ram".into()));
    }
}

/// The bytes are a file of AWS profiles, in any encoding.
pub fn profile(bytes: &[u8]) {
    drop(crate::tier::object::profile::parse(&decode(bytes)));
}
