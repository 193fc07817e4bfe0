//! Makes room for connections in this process's limit of open files. Client processes, slots and files on
//! their way to disk need some of them too.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Files that stay free for everything else, or half of the limit if that is less.
const OTHERS: u64 = 4096;

/// Raises the soft limit so that `connections` fit. Returns how many fit.
pub(super) fn make_room(connections: usize) -> usize {
    let wanted = connections as u64;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let limit = maximum.unwrap_or(u64::MAX).min(wanted + OTHERS);
    let mut open = current.unwrap_or(u64::MAX);
    if open < limit {
        match setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum }) {
            Ok(()) => open = limit,
            Err(e) => tracing::debug!("could not raise the limit of open files from {open}: {e}"),
        }
    }
    let room = open - OTHERS.min(open / 2);
    if room >= wanted {
        return connections;
    }
    tracing::warn!(
        "only {room} connections from other agents are possible, but connections_max is \
         {connections}: this process may open {open} files; raise its hard limit (LimitNOFILE= of \
         its unit, or `ulimit -Hn`) to {}",
        wanted + OTHERS
    );
    usize::try_from(room).unwrap_or(connections)
}
