//! Makes this node's parity of one checkpoint, from the RAM of the other nodes of its group.
//!
//! # Invariants
//!
//! - Each row is checked against the manifests of its chunks before it is stored. CRC-32 is linear, so the
//!   checksum of the row follows from theirs, and one pass over the row checks them all.
//! - The file with the rows appears last, so whoever finds it finds the layout and the manifests too.

use std::collections::BTreeMap;

use crc32fast::Hasher;

use super::{Layout, Member, Stem, xor};
use crate::{
    cluster::{
        Peers,
        remote_tier::{known_file, read_all},
    },
    error::{Error, Result},
    format::{
        chunk::CHUNK_BYTES,
        manifest::{decode, sha256},
        paths::{CheckpointKey, ranks},
        record,
    },
    ids::Rank,
    tier::{Payload, Source, Tier, TierKind},
    util::{buffer::AlignedBuf, parallel::try_parallel_map},
};

/// How often the chunks of a row are fetched if their XOR is wrong. A bit may have flipped on the way.
const TRIES: usize = 3;

/// The nodes of a group, sorted by name, each with the ranks whose shards it has.
pub(crate) type Group = Vec<(String, Vec<u32>)>;

/// Makes this node's parity of `key` in `ram`. `progress` gets the bytes that were fetched for each row, and
/// may end the work.
///
/// Returns the hash of the layout.
///
/// # Errors
/// A node of the group does not answer, does not have its shards yet, or has damaged ones; or RAM is full.
pub(crate) fn build(
    peers: &Peers,
    ram: &dyn Tier,
    (key, group): (&CheckpointKey, &Group),
    progress: &(dyn Fn(u64) -> Result<()> + Sync),
) -> Result<String> {
    let me = peers.network.me();
    let holder = group.iter().position(|(node, _)| *node == me);
    let holder = holder.ok_or_else(|| {
        Error::Bug(
            "this node was asked to compute parity for a group of nodes that it is not in".into(),
        )
    })?;
    let manifests = try_parallel_map(group.len(), group, |(node, ranks)| {
        let names: Vec<String> = ranks.iter().map(|rank| key.manifest(Rank(*rank))).collect();
        read_manifests(peers, node, &names)
    })?;
    let mut layout = Layout { format: record::FORMAT, nodes: Vec::new() };
    let mut shards = BTreeMap::new();
    for ((node, ranks), manifests) in group.iter().zip(&manifests) {
        let mut members = Vec::new();
        for (&rank, (kind, bytes)) in ranks.iter().zip(manifests) {
            let payload = decode(bytes, &format!("a manifest on {node}"), key, Rank(rank))?.payload;
            let file = known_file(peers, (node, *kind), key.file(&payload.file), payload.length);
            shards.insert(rank, (file, payload.chunks));
            if payload.chunk_bytes != CHUNK_BYTES {
                return Err(Error::invalid(format!(
                    "cannot compute parity data, because {node} uses a different chunk size: run \
                     the same version of tierkeep on all nodes"
                )));
            }
            members.push(Member { rank, file: payload.file, length: payload.length });
        }
        layout.nodes.push(members);
    }
    let body = serde_json::to_vec(&layout).map_err(|e| {
        Error::Bug(format!("could not encode the description of the parity data: {e}"))
    })?;
    let hash = &sha256(&body)[..16];
    let stem = Stem::new(key, hash);
    ram.create(&stem.layout(), &record::seal(&body))?;
    let before = (holder + group.len() - 1) % group.len();
    for (rank, (_, bytes)) in group[before].1.iter().zip(&manifests[before]) {
        ram.create(&stem.manifest(*rank), bytes)?;
    }
    if ram.open(&stem.rows(holder)).is_err() {
        let longest =
            |row| layout.row(holder, row).iter().map(|(shard, at)| shard.chunk_len(*at)).max();
        let end = |row| Some(row as u64 * CHUNK_BYTES + longest(row)? as u64);
        let len = (0..).map_while(end).last().unwrap_or(0);
        drop(ram.put(&stem.rows(holder), &Rows { key, layout, holder, len, shards, progress })?);
    }
    Ok(hash.into())
}

/// Reads manifests on a node, each with its tier. A rank that has restored from disk has no shard in RAM.
fn read_manifests(peers: &Peers, node: &str, names: &[String]) -> Result<Vec<(TierKind, Vec<u8>)>> {
    let read = |kind, names: &[String]| -> Result<Vec<_>> {
        Ok(read_all(peers, node, kind, names)?.into_iter().map(|bytes| (kind, bytes)).collect())
    };
    if names.is_empty() {
        return Ok(Vec::new());
    }
    match read(TierKind::Ram, names) {
        Err(e) if e.is_not_found() => {
            let one = |name| read(TierKind::Ram, name).or_else(|_| read(TierKind::Disk, name));
            Ok(names.chunks(1).map(one).collect::<Result<Vec<_>>>()?.concat())
        }
        other => other,
    }
}

/// The rows of one node's parity. Each is made when it is read.
struct Rows<'a> {
    key: &'a CheckpointKey,
    layout: Layout,
    holder: usize,
    len: u64,
    /// By rank: the payload, and the checksums of its chunks.
    shards: BTreeMap<u32, (Box<dyn Source>, Vec<u32>)>,
    progress: &'a (dyn Fn(u64) -> Result<()> + Sync),
}

impl Payload for Rows<'_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        let row = self.layout.row(self.holder, usize::try_from(offset / CHUNK_BYTES).unwrap_or(0));
        let mut chunks = Vec::new();
        let mut checksums = Vec::new();
        for (shard, chunk) in &row {
            let (file, crcs) = &self.shards[&shard.rank];
            chunks.push((&**file, *chunk));
            checksums.push((crcs[*chunk], shard.chunk_len(*chunk)));
        }
        scratch.ensure(2 * len);
        let expected = crc_of_xor(&checksums, len);
        for _ in 0..TRIES {
            // Several rows are made at a time, so each needs only one request and one more buffer.
            let (sum, buffer) = scratch[..2 * len].split_at_mut(len);
            sum.fill(0);
            for ((file, chunk), (_, own)) in chunks.iter().zip(&checksums) {
                file.read_at(*chunk as u64 * CHUNK_BYTES, &mut buffer[..*own])?;
                xor(sum, &buffer[..*own]);
            }
            if crc32fast::hash(&scratch[..len]) == expected {
                (self.progress)(checksums.iter().map(|(_, len)| *len as u64).sum())?;
                return Ok(&scratch[..len]);
            }
        }
        let members: Vec<u32> = row.iter().map(|(shard, _)| shard.rank).collect();
        let why = format!("a chunk of {} does not match its checksum", ranks(&members));
        Err(Error::damaged(format!("{} in RAM", self.key), why))
    }
}

/// The CRC-32 of the XOR of chunks that are filled up with zeros to `len` bytes, from their checksums and
/// lengths. For equal lengths, `crc(a ^ b) = crc(a) ^ crc(b) ^ crc(zeros)`.
fn crc_of_xor(chunks: &[(u32, usize)], len: usize) -> u32 {
    // `combine` shifts the register by so many bytes. A checksum is the inverted register.
    let with_zeros = |crc: u32, zeros: usize| {
        let mut register = Hasher::new_with_initial(!crc);
        register.combine(&Hasher::new_with_initial_len(0, zeros as u64));
        !register.finalize()
    };
    let zeros = with_zeros(0, len);
    chunks.iter().fold(zeros, |sum, (crc, own)| sum ^ with_zeros(*crc, len - own) ^ zeros)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn checksum_of_xor_parity_can_be_computed_from_the_checksums_of_its_inputs(
            chunks in vec(vec(any::<u8>(), 0..=40), 0..8),
        ) {
            let mut row = [0; 40];
            chunks.iter().flat_map(|chunk| chunk.iter().enumerate()).for_each(|(at, byte)| row[at] ^= byte);
            let known: Vec<_> = chunks.iter().map(|chunk| (crc32fast::hash(chunk), chunk.len())).collect();
            prop_assert_eq!(super::crc_of_xor(&known, row.len()), crc32fast::hash(&row));
        }
    }
}
