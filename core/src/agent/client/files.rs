//! A connection for the files beside a run's steps, in a process that has no rank.
//!
//! It outlives the trainer's connection, and continues with the next agent at the same socket.

use std::{os::unix::net::UnixStream, path::Path, sync::Arc, time::Duration};

use tierkeep_proto::trainer::Reply;

use super::{connection::AgentConnection, tier::AgentTier};
use crate::{
    agent::protocol::{convert, receive},
    cluster::convert::FRAME_BYTES_MAX,
    config::Config,
    error::{Error, ErrorKind, Result},
    ids::Id,
    tier::{Tier, TierKind},
    util::{clock::SystemClock, thread},
};

const PAUSE: Duration = Duration::from_millis(200);

/// Like `Checkpointer::agent_files`, but takes no rank and begins no attempt.
///
/// # Errors
/// The agent refuses this process or the run. If it is only away, requests wait for it.
pub fn open_files(config: &Config, socket: &Path) -> Result<Arc<dyn Tier>> {
    let open = convert::open(config, Id::random()?, Id::random()?);
    let connection =
        AgentConnection::new(socket.into(), open, config.token_file.clone(), Arc::new(SystemClock));
    let first = match connection.connect_for_files() {
        Err(e) if is_temporary(&e) => None,
        other => Some(other?),
    };
    let shared = connection.clone();
    thread::spawn("tierkeep-files", move || stay_connected(&shared, first))?;
    let (kind, address) = match &config.bucket {
        Some(bucket) => (TierKind::Object, bucket.url.clone()),
        None => (TierKind::Disk, config.destination.display().to_string()),
    };
    Ok(Arc::new(AgentTier::without_rank(connection, kind, address)))
}

/// Whether the agent is busy or away. Then its socket may not exist.
fn is_temporary(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NotFound)
}

fn stay_connected(connection: &AgentConnection, first: Option<UnixStream>) {
    if let Some(stream) = first {
        listen(connection, stream);
    }
    let mut has_warned = false;
    while !connection.is_closed() {
        connection.rest(PAUSE);
        let why = match connection.connect_for_files() {
            Ok(stream) => {
                listen(connection, stream);
                continue;
            }
            Err(e) if is_temporary(&e) => continue,
            Err(e) if e.kind() == ErrorKind::Unsupported => return connection.give_up(&e.chain()),
            Err(e) => e.chain(),
        };
        // Hours may remain until the job ends, so a renewed token or another agent gets its chance.
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("the agent does not take the files beside the steps: {why}");
        }
        connection.rest(PAUSE * 25);
    }
}

fn listen(connection: &AgentConnection, stream: UnixStream) {
    let stream = Arc::new(stream);
    connection.install(stream.clone());
    while !connection.is_closed()
        && let Ok(Some((reply, fds))) = receive::<Reply>(&stream, FRAME_BYTES_MAX)
    {
        connection.receive(reply, fds);
    }
    connection.lose();
}
