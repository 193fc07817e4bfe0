//! Fetches a shard from other nodes to the node that needs it. All nodes that hold it send at the same
//! time, each one different chunks.
//!
//! # Invariants
//!
//! - Every chunk is checked against the manifest. If it is damaged at one holder, another one sends it.
//! - Each chunk is sent once, unless it was damaged or cut off.
//! - A fetch always ends: a holder is asked for a chunk at most twice, and for nothing more
//!   after two failures.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use super::{
    Broken, ChunkSink, Chunks, Flow, IncomingChunk, IncomingShard, Peers, remote_tier::PeerTier,
};
use crate::{
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    util::notify::locked,
};

/// After this many failures a holder is not asked again. One failure may be a broken connection
/// or a restarted agent.
const FAILURES_MAX: usize = 2;

/// Called with the length of each good chunk.
type OnChunk<'a> = &'a (dyn Fn(u64) + Sync);

/// A node that holds the shard.
struct Holder<'a> {
    remote: &'a PeerTier,
    failures: usize,
    /// Chunks that arrived damaged from this node.
    bad: Mutex<BTreeSet<usize>>,
}

/// Problems that a fetch met, even if it succeeded.
#[derive(Debug, Default)]
pub(crate) struct Fetched {
    /// One sentence for each holder whose bytes were damaged or could not be read.
    pub(crate) trouble: Vec<String>,
}

/// Fills `into` from `holders`, which all have the same manifest.
///
/// # Errors
/// [`Error::Lost`] if a chunk is damaged at every holder. Another error if holders stop answering.
pub(crate) fn fetch(
    peers: &Peers,
    key: &CheckpointKey,
    holders: &[Arc<PeerTier>],
    into: &IncomingShard,
    arrived: OnChunk<'_>,
) -> Result<Fetched> {
    let name = key.file(&into.manifest.payload.file);
    let chunk_bytes = into.manifest.payload.chunk_bytes;
    let mut holders: Vec<Holder<'_>> = holders.iter().map(|remote| Holder::new(remote)).collect();
    let mut fetched = Fetched::default();
    let all = holders.len();
    // Chunks that came damaged from every holder. That may have happened on the way, so each is
    // requested once more.
    let mut again = BTreeSet::new();
    // In the first round all holders take chunks from one list, so a fast one sends more. After that, each
    // missing chunk is assigned to one holder.
    let mut shared = true;
    loop {
        let missing = into.missing();
        if missing.is_empty() {
            return Ok(fetched);
        }
        let parts: Vec<Arc<Chunks<'_>>> = if shared {
            let all = Arc::new(Chunks::new(missing.iter().copied(), chunk_bytes));
            holders.iter().map(|_| all.clone()).collect()
        } else {
            let parts = give_out(&holders, &missing, &mut again);
            let parts = parts.ok_or_else(|| {
                let why = format!(
                    "could not fetch {} chunks: {}",
                    missing.len(),
                    fetched.trouble.join("; ")
                );
                // A holder that stopped answering may have good bytes.
                if holders.len() == all && holders.iter().all(|holder| holder.failures == 0) {
                    Error::Lost { step: key.step, rank: Rank(into.manifest.identity.rank), why }
                } else {
                    Error::Shared {
                        kind: ErrorKind::Unavailable,
                        message: format!("{key} on other nodes: {why}"),
                    }
                }
            })?;
            parts.into_iter().map(|part| Arc::new(Chunks::new(part, chunk_bytes))).collect()
        };
        shared = false;
        let pulled = pull(peers, &name, &holders, &parts, into, arrived);
        for (holder, pulled) in holders.iter_mut().zip(pulled) {
            let node = &holder.remote.node;
            if let Err(e) = pulled {
                holder.failures += 1;
                fetched.trouble.push(format!("{node}: {}", e.chain()));
            } else if !locked(&holder.bad).is_empty() {
                fetched.trouble.push(format!("{node}: a chunk was damaged"));
            }
        }
        fetched.trouble.dedup();
        holders.retain(|holder| holder.failures < FAILURES_MAX);
    }
}

impl<'a> Holder<'a> {
    fn new(remote: &'a PeerTier) -> Self {
        Self { remote, failures: 0, bad: Mutex::default() }
    }
}

/// Assigns each missing chunk to a holder. `None`: there is a chunk that no holder can send.
fn give_out(
    holders: &[Holder<'_>],
    missing: &[usize],
    again: &mut BTreeSet<usize>,
) -> Option<Vec<Vec<usize>>> {
    let mut parts: Vec<Vec<usize>> = vec![Vec::new(); holders.len()];
    for chunk in missing {
        let good = |index: &usize| !locked(&holders[*index].bad).contains(chunk);
        let least = |parts: &[Vec<usize>], all: &mut dyn Iterator<Item = usize>| {
            all.min_by_key(|index| parts[*index].len())
        };
        let chosen = match least(&parts, &mut (0..holders.len()).filter(good)) {
            None if again.insert(*chunk) => least(&parts, &mut (0..holders.len())),
            other => other,
        };
        parts[chosen?].push(*chunk);
    }
    Some(parts)
}

/// Fetches from all holders at the same time, and returns how that went with each.
fn pull(
    peers: &Peers,
    name: &str,
    holders: &[Holder<'_>],
    parts: &[Arc<Chunks<'_>>],
    into: &IncomingShard,
    arrived: OnChunk<'_>,
) -> Vec<Result<()>> {
    let payload = &into.manifest.payload;
    let one = |holder: &Holder<'_>, chunks: &Chunks<'_>| {
        let (ticket, length) = holder.remote.ticket(name, payload.chunk_bytes)?;
        if length != payload.length {
            return Err(Error::damaged(
                name,
                format!("it has an unexpected size of {length} bytes"),
            ));
        }
        let landing = DamageTracker { inner: into, bad: &holder.bad, arrived };
        peers.network.pull(&holder.remote.node, &ticket, &landing, chunks)
    };
    std::thread::scope(|scope| {
        let one = &one;
        let pulling: Vec<_> = holders
            .iter()
            .zip(parts)
            .map(|(holder, chunks)| scope.spawn(move || one(holder, chunks)))
            .collect();
        let ended = pulling.into_iter().map(|pulling| {
            pulling.join().unwrap_or_else(|_| {
                Err(Error::Bug(
                    "a thread that fetches a checkpoint from other nodes panicked".into(),
                ))
            })
        });
        ended.collect()
    })
}

/// Notes which chunks from a holder were damaged.
struct DamageTracker<'a> {
    inner: &'a IncomingShard,
    bad: &'a Mutex<BTreeSet<usize>>,
    arrived: OnChunk<'a>,
}

impl ChunkSink for DamageTracker<'_> {
    fn chunk(&self, index: usize) -> Result<Box<dyn IncomingChunk + '_>> {
        Ok(Box::new(TrackedChunk {
            inner: self.inner.chunk(index)?,
            index,
            bad: self.bad,
            arrived: self.arrived,
        }))
    }
}

struct TrackedChunk<'a> {
    inner: Box<dyn IncomingChunk + 'a>,
    index: usize,
    bad: &'a Mutex<BTreeSet<usize>>,
    arrived: OnChunk<'a>,
}

impl IncomingChunk for TrackedChunk<'_> {
    fn len(&self) -> u64 {
        self.inner.len()
    }

    fn take(self: Box<Self>, from: &mut dyn Flow) -> Result<bool, Broken> {
        let len = self.inner.len();
        let good = self.inner.take(from)?;
        if good {
            (self.arrived)(len);
        } else {
            locked(self.bad).insert(self.index);
        }
        Ok(good)
    }
}
