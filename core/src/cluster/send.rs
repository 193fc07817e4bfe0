//! Sends a shard to another node.
//!
//! # Invariants
//!
//! - A receipt is returned only after the holder has reported that it has checked every chunk. The receipt
//!   names the memory that has them.
//! - If the holder refuses a chunk, this node checks its own bytes. If they have changed, the damage is
//!   here and not at the holder.

use std::time::Duration;

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{Chunks, Peers, batch::BatchWait, ticket, unexpected_answer, wire_key};
use crate::{
    catalog::attempt::{self, Attempts},
    error::{Error, Result},
    format::{manifest::PayloadInfo, paths::CheckpointKey},
    ids::Rank,
    tier::{Source, Tier},
    util::buffer::AlignedBuf,
};

/// How often the chunks that are missing at the holder are sent.
const TRIES: usize = 4;

/// How long a request waits for those of the node's other ranks, if all hear at the same time what to do.
pub(crate) const TOGETHER_WITHIN: Duration = Duration::from_millis(5);

/// The same after a transfer. The step has to wait for the slowest one anyway.
const FINISH_WITHIN: Duration = Duration::from_millis(50);

/// The manifests in one message have at most so many bytes.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// Which of a rank's other replicas a holder keeps while it receives a shard.
#[derive(Debug, Default)]
pub(crate) struct Keep {
    pub(crate) needed: Vec<CheckpointKey>,
    /// These stay only if the holder has memory to spare.
    pub(crate) spare: Vec<CheckpointKey>,
    /// The holder uses as few slots as `needed` allows.
    pub(crate) has_one_slot: bool,
}

/// A shard that another node should hold.
pub(crate) struct Outbound<'a> {
    pub(crate) key: &'a CheckpointKey,
    pub(crate) rank: Rank,
    pub(crate) manifest: &'a [u8],
    pub(crate) payload: &'a PayloadInfo,
    pub(crate) source: &'a dyn Source,
    /// The number of the start of the job that sends the shard.
    pub(crate) attempt: u32,
    /// How many replicas the shard should have on other nodes.
    pub(crate) replicas: usize,
    /// The rank's own node, if that is not this one.
    pub(crate) owner: Option<&'a str>,
    /// Called with the number of bytes whenever a chunk has arrived.
    pub(crate) arrived: &'a (dyn Fn(u64) + Sync),
    pub(crate) keep: &'a Keep,
    /// How many ranks of this node send their shards of this step.
    pub(crate) senders: usize,
}

/// Confirms that a node holds a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerReceipt {
    pub(crate) node: String,
    /// The random id of the memory that has it.
    pub(crate) store: Vec<u8>,
}

/// Sends a shard to `node`.
///
/// # Errors
/// The holder cannot be reached, has no room, or refuses the bytes; or this node's own bytes are damaged.
pub(crate) fn send(peers: &Peers, node: &str, shard: &Outbound<'_>) -> Result<PeerReceipt> {
    let offer = wire::Offer {
        key: Some(wire_key(shard.key)),
        rank: shard.rank.0,
        manifest: shard.manifest.to_vec(),
        keep: shard.keep.needed.iter().map(wire_key).collect(),
        spare: shard.keep.spare.iter().map(wire_key).collect(),
        has_one_slot: shard.keep.has_one_slot,
        attempt: shard.attempt,
        replicas: u32::try_from(shard.replicas).unwrap_or(u32::MAX),
        owner: shard.owner.unwrap_or_default().into(),
    };
    let together = |what: &str, within, ask| {
        let topic = format!("{what} {} in {}", shard.key, shard.attempt);
        peers.ask_batched(node, topic, BatchWait { count: shard.senders, within }, ask)
    };
    let offered = if shard.manifest.len() * shard.senders <= BATCH_BYTES_MAX {
        together("offer", TOGETHER_WITHIN, Ask::Offer(offer))
    } else {
        peers.ask(node, Ask::Offer(offer))
    };
    let Answer::Taken(taken) = offered? else {
        return Err(unexpected_answer(node));
    };
    let held = |store| PeerReceipt { node: node.into(), store };
    if taken.ticket.is_empty() {
        return Ok(held(taken.store));
    }
    let ticket = ticket(node, &taken.ticket)?;
    let count = shard.payload.chunks.len();
    let mut missing: Vec<usize> = (0..count).collect();
    let on_chunk = |chunk| (shard.arrived)(shard.payload.chunk_len(chunk));
    let mut trouble = None;
    for _ in 0..TRIES {
        let chunks = Chunks::new(missing.iter().copied(), shard.payload.chunk_bytes)
            .with_progress(&on_chunk);
        let pushed = peers.network.push(node, &ticket, shard.source, &chunks);
        for chunk in chunks.take_refused() {
            check_own(shard, chunk)?;
        }
        let finish = wire::Finish { ticket: taken.ticket.clone() };
        let Answer::Finished(finished) = together("finish", FINISH_WITHIN, Ask::Finish(finish))?
        else {
            return Err(unexpected_answer(node));
        };
        if finished.missing.is_empty() {
            return Ok(held(finished.store));
        }
        let known = |chunk: &u64| usize::try_from(*chunk).ok().filter(|chunk| *chunk < count);
        let before = missing.len();
        missing = finished.missing.iter().filter_map(known).collect();
        let broke = pushed.is_err();
        trouble = pushed.err().or(trouble);
        if broke && missing.len() >= before {
            break; // Nothing gets through, so try another node.
        }
    }
    Err(trouble.unwrap_or_else(|| {
        let why =
            format!("{node} did not accept {} of the replica's {count} chunks", missing.len());
        Error::unavailable(why)
    }))
}

/// Sends a holder the run's records, as they lie in `tiers`. Without them nobody could tell the lineage of
/// the replicas that it holds.
pub(crate) fn inform(peers: &Peers, node: &str, tiers: &[&dyn Tier]) -> Result<()> {
    let attempts = Attempts::load(tiers)?;
    let mut records = Vec::new();
    for record in attempts.records() {
        records.push(attempt::read(tiers, record.attempt.number)?.1);
    }
    let joined = attempts.joined().to_vec();
    peers.ask(node, Ask::Records(wire::Records { records, joined })).map(drop)
}

/// Checks this node's own bytes of a chunk that the holder refused.
fn check_own(shard: &Outbound<'_>, chunk: usize) -> Result<()> {
    let len = shard.payload.chunk_len(chunk);
    let at = chunk as u64 * shard.payload.chunk_bytes;
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let mut buffer = AlignedBuf::new(len);
    shard.source.read_at(at, &mut buffer[..len])?;
    if crc32fast::hash(&buffer[..len]) != shard.payload.chunks[chunk] {
        let file = format!("{} of {} in RAM", shard.key, shard.rank);
        return Err(Error::damaged(file, format!("chunk {chunk}")));
    }
    Ok(())
}

/// The error for a request about a transfer that has ended.
pub(crate) fn late(key: &CheckpointKey) -> Error {
    Error::Fenced {
        why: format!("data for a replica of {key} arrived after its transfer had ended"),
    }
}
