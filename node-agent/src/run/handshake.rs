//! The files through which Orbax's `initialize_multi_tier_checkpointing` talks to its replicator service.
//!
//! Orbax waits for [`INIT_INFO`], starts JAX, and writes [`REQUEST`]. When that is gone, it raises the text
//! of [`FAILED`], or waits for a file named `*.restore`.
//!
//! # Invariants
//!
//! - The answer exists before the request disappears, and no file of an earlier start is left.
//! - The answer never names a step. That is in the folder already, where Orbax's manager finds it.

use std::{fs, io, num::NonZeroU64, path::Path, time::Duration};

use tierkeep::util::files::write_note;

use super::{
    launcher::{Position, variable},
    messages::{At, Result, error, warn},
};

const INIT_INFO: &str = "jax-init-info.txt";
const REQUEST: &str = "replicator.yaml";
const FAILED: &str = "replicator.failed";
/// An empty file for step 0 means that Orbax has nothing to rename.
const READY: &str = "tierkeep-s0-n0-w0.restore";
const FILES: [&str; 4] = [INIT_INFO, REQUEST, FAILED, READY];
/// JAX's own choice on TPUs.
const JAX_PORT: &str = "8482";

/// How often the job wants a step in the run's last tier.
#[derive(Clone, Copy)]
pub(super) enum Interval {
    EveryStep,
    Steps(NonZeroU64),
    Time(Duration),
}

/// Whether `name` is a file of the handshake, or is about to be renamed to one.
pub(super) fn is_handshake_file(name: &str) -> bool {
    FILES.iter().any(|file| name.trim_start_matches('.').starts_with(file))
}

/// Call this before each start of the command.
pub(super) fn begin(folder: &Path, position: &Position) -> Result<()> {
    for name in FILES {
        remove(&folder.join(name))?;
    }
    let host = position.coordinator.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
    let port = variable(&["JAX_COORDINATOR_PORT"]).unwrap_or_else(|| JAX_PORT.into());
    let address =
        variable(&["JAX_COORDINATOR_ADDRESS"]).unwrap_or_else(|| format!("{host}:{port}"));
    let text = format!("{}\n{address}\n", position.rank);
    Ok(write_note(&folder.join(INIT_INFO), text.as_bytes())?)
}

/// What the job has written.
pub(super) struct Request {
    pub(super) interval: Interval,
    /// The number of this node's slice, if the job has several.
    pub(super) slice: Option<usize>,
}

/// Answers the request, if there is one.
pub(super) fn answer(folder: &Path, position: &Position) -> Result<Option<Request>> {
    let path = folder.join(REQUEST);
    let bytes = match fs::read(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.at("read", &path)?,
    };
    let request = String::from_utf8_lossy(&bytes);
    if let Some(why) = mismatch(&request, position) {
        error(&why);
        write_note(&folder.join(FAILED), why.as_bytes())?;
    } else {
        write_note(&folder.join(READY), b"")?;
    }
    remove(&path)?;
    Ok(Some(Request { interval: interval(&request), slice: slice(&request, position.rank) }))
}

/// `peer-ranks` lists the node that has this node's place in each of the other slices.
fn slice(request: &str, rank: u32) -> Option<usize> {
    let list = field(request, "peer-ranks")?.trim_matches(['[', ']']);
    let peers: Vec<u32> =
        list.split(',').map(|it| it.trim().parse().ok()).collect::<Option<_>>()?;
    Some(peers.into_iter().filter(|peer| *peer < rank).count())
}

/// A process that has another rank than its node could get another process's arrays at the next start.
fn mismatch(request: &str, position: &Position) -> Option<String> {
    let Position { rank, nodes, .. } = *position;
    let process = number(request, "node-rank")?;
    let processes = number(request, "nodes")?;
    if process == u64::from(rank) && processes == u64::from(nodes) {
        return None;
    }
    Some(format!(
        "the command is JAX process {process} of {processes}, but tierkeep is node {rank} of \
         {nodes}: run tierkeep once for each process, and check --nodes and --node-rank"
    ))
}

fn interval(request: &str) -> Interval {
    if let Some(steps) = number(request, "backup-interval-steps").and_then(NonZeroU64::new) {
        return Interval::Steps(steps);
    }
    let minutes = field(request, "backup-interval-minutes").and_then(|it| it.parse::<f64>().ok());
    if let Some(time) = minutes.and_then(|it| Duration::try_from_secs_f64(it * 60.0).ok()) {
        return Interval::Time(time);
    }
    warn(format_args!(
        "{REQUEST} has no valid backup interval, so every step is backed up: set \
         backup_interval_minutes or backup_interval_steps in the job"
    ));
    Interval::EveryStep
}

/// Orbax writes one `key: value` on each line, and quotes nothing.
fn field<'a>(request: &'a str, key: &str) -> Option<&'a str> {
    request.lines().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix(':')).map(str::trim)
}

fn number(request: &str, key: &str) -> Option<u64> {
    field(request, key)?.parse().ok()
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.at("delete", path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_the_same_slice_exactly_if_orbax_has_them_in_one() {
        for (slices, hosts) in [(2, 4), (3, 1), (4, 16)] {
            for rank in 0..slices * hosts {
                let peers = (0..slices).map(|slice| slice * hosts + rank % hosts);
                let peers = Vec::from_iter(peers.filter(|peer| *peer != rank));
                let request = format!("node-rank: {rank}\npeer-ranks: {peers:?}\n");
                assert_eq!(slice(&request, rank), Some((rank / hosts) as usize));
            }
        }
        assert_eq!(slice("peer-ranks: []", 3), None);
    }
}
