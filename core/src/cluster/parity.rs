//! XOR parity over a group of nodes, in place of whole replicas.
//!
//! Each node deals the chunks of its shards to the other nodes of its group, like cards, beginning with the
//! next node. Row `k` of a node's parity is the XOR of the chunks that it got in round `k`. With three nodes:
//!
//! ```text
//!          parity on A   parity on B   parity on C
//! row 0    B1 ^ C0       A0 ^ C1       A1 ^ B0
//! row 1    B3 ^ C2       A2 ^ C3       A3 ^ B2
//! ```
//!
//! So in a group of 8, a node holds a seventh of a node's state. This module owns that layout and the names
//! of its files. `build` makes a node's parity, and `rebuild` reads a lost shard from it.
//!
//! # Invariants
//!
//! - A row has at most one chunk of each node, and none of the node that holds it. So any one node can be
//!   rebuilt from the others.
//! - A node fetches the chunks of a row itself, and writes the row once. No parity is ever half updated.
//! - The files' names have a hash of the layout, so parity of different groupings is never mixed.

pub(crate) mod build;
pub(crate) mod rebuild;

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};

use super::placement::{self, Node};
use crate::{
    config::redundancy::GROUP_SIZES,
    error::Result,
    format::{
        chunk::{CHUNK_BYTES, chunk_len},
        paths::{AttemptDir, CheckpointKey},
    },
    ids::Step,
    tier::{Source, Tier},
    util::parallel::try_parallel_map,
};

/// The directory of parity, in a run's ram tier.
pub(crate) const PARITY: &str = "_parity";

pub(crate) const NODES_MIN: usize = *GROUP_SIZES.start() as usize;

/// The shards of one checkpoint on the nodes of one group. A node's index is its position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Layout {
    format: u32,
    nodes: Vec<Vec<Member>>,
}

/// A shard in a layout.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Member {
    rank: u32,
    /// The payload's name in the checkpoint's directory, and its length.
    file: String,
    length: u64,
}

impl Member {
    fn chunks(&self) -> usize {
        usize::try_from(self.length.div_ceil(CHUNK_BYTES)).unwrap_or(usize::MAX)
    }

    fn chunk_len(&self, chunk: usize) -> usize {
        usize::try_from(chunk_len(self.length, CHUNK_BYTES, chunk)).unwrap_or(0)
    }
}

impl Layout {
    /// The chunks in a row of the parity of `holder`. Empty after the last row.
    fn row(&self, holder: usize, row: usize) -> Vec<(&Member, usize)> {
        let size = self.nodes.len();
        let dealt = |turn: usize| {
            let mut chunk = row * (size - 1) + turn;
            for shard in &self.nodes[(holder + size - 1 - turn) % size] {
                match chunk.checked_sub(shard.chunks()) {
                    Some(later) => chunk = later,
                    None => return Some((shard, chunk)),
                }
            }
            None
        };
        (0..size - 1).filter_map(dealt).collect()
    }

    /// The position of the node that has `rank`, the number of the shard's first chunk there, and the shard.
    fn find(&self, rank: u32) -> Option<(usize, usize, &Member)> {
        self.nodes.iter().enumerate().find_map(|(position, shards)| {
            let at = shards.iter().position(|shard| shard.rank == rank)?;
            Some((position, shards[..at].iter().map(Member::chunks).sum(), &shards[at]))
        })
    }

    /// The holder and the row of the chunk that has this number on the node at `position`.
    fn place(&self, position: usize, number: usize) -> (usize, usize) {
        let size = self.nodes.len();
        ((position + 1 + number % (size - 1)) % size, number / (size - 1))
    }
}

/// What the names of one layout's files begin with: `_parity/<step>.<attempt>.<hash>`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stem(String);

impl Stem {
    fn new(key: &CheckpointKey, hash: &str) -> Self {
        Self(format!("{PARITY}/{:020}.{}.{hash}", key.step.0, key.attempt))
    }

    pub(crate) fn layout(&self) -> String {
        format!("{}.json", self.0)
    }

    fn rows(&self, holder: usize) -> String {
        format!("{}.{holder}.xor", self.0)
    }

    /// The manifests of a node's shards lie on the next node.
    fn manifest(&self, rank: u32) -> String {
        format!("{}.{rank}.manifest", self.0)
    }

    /// The inverse of [`manifest`](Self::manifest).
    pub(crate) fn of_manifest(name: &str) -> Option<(Self, CheckpointKey, u32)> {
        let (stem, rank) = name.strip_suffix(".manifest")?.rsplit_once('.')?;
        let key = key_of(stem.strip_prefix(PARITY)?.strip_prefix('/')?)?;
        Some((Self(stem.into()), key, rank.parse().ok()?))
    }
}

fn key_of(file: &str) -> Option<CheckpointKey> {
    let mut parts = file.split('.');
    let step = Step(parts.next()?.parse().ok()?);
    Some(CheckpointKey { step, attempt: AttemptDir::parse(parts.next()?)? })
}

/// The checkpoints of which this node has parity.
pub(crate) fn held(ram: &dyn Tier) -> Result<Vec<CheckpointKey>> {
    let mut keys: Vec<_> = ram.list(PARITY)?.iter().filter_map(|file| key_of(&file.name)).collect();
    keys.dedup();
    Ok(keys)
}

/// Each parity that this node has in `ram`, whose directory is `dir`, in the order in which they were made.
pub(crate) fn stems(ram: &dyn Tier, dir: &Path) -> Result<Vec<(CheckpointKey, Stem)>> {
    let layout = |name: &str| {
        let stem = Stem(format!("{PARITY}/{}", name.strip_suffix(".json")?));
        let made = std::fs::symlink_metadata(dir.join(stem.layout())).ok()?.modified().ok()?;
        Some((made, key_of(name)?, stem))
    };
    let mut all: Vec<_> = ram.list(PARITY)?.iter().filter_map(|file| layout(&file.name)).collect();
    all.sort();
    Ok(all.into_iter().map(|(_, key, stem)| (key, stem)).collect())
}

/// Deletes the files of one parity, its layout last.
pub(crate) fn free_stem(ram: &dyn Tier, stem: &Stem) -> Result<()> {
    let names = ram.list(PARITY)?.into_iter().map(|file| format!("{PARITY}/{}", file.name));
    let rest = names.filter(|name| name.starts_with(&stem.0) && *name != stem.layout());
    rest.chain([stem.layout()]).try_for_each(|name| ram.delete(&name))
}

/// Deletes this node's parity of the checkpoints that `may_go` names.
pub(crate) fn free(ram: &dyn Tier, may_go: impl Fn(&CheckpointKey) -> bool) -> Result<()> {
    let files = ram.list(PARITY)?.into_iter();
    let mut old = files.filter(|file| key_of(&file.name).as_ref().is_some_and(&may_go));
    old.try_for_each(|file| ram.delete(&format!("{PARITY}/{}", file.name)))
}

/// The number of each node's group. The groups have `size` nodes or some more, and are spread over the
/// failure domains that `alive` names.
pub(crate) fn groups<'a>(
    alive: &[Node],
    names: impl Iterator<Item = &'a String>,
    size: usize,
) -> Vec<u32> {
    let alive: BTreeMap<&String, &Node> = alive.iter().map(|node| (&node.name, node)).collect();
    let node = |name: &String| match alive.get(name) {
        Some(node) => (*node).clone(),
        None => Node { name: name.clone(), domains: vec![name.clone()] },
    };
    let nodes: Vec<Node> = names.map(node).collect();
    let mut numbers = vec![0; nodes.len()];
    for (number, group) in (0..).zip(placement::groups(&nodes, size)) {
        group.into_iter().for_each(|node| numbers[node] = number);
    }
    numbers
}

/// XORs `bytes` into the beginning of `sum`.
fn xor(sum: &mut [u8], bytes: &[u8]) {
    let (sums, last_sums) = sum[..bytes.len()].as_chunks_mut();
    let (words, last_bytes) = bytes.as_chunks();
    for (sum, word) in sums.iter_mut().zip(words) {
        *sum = (u128::from_ne_bytes(*sum) ^ u128::from_ne_bytes(*word)).to_ne_bytes();
    }
    last_sums.iter_mut().zip(last_bytes).for_each(|(sum, byte)| *sum ^= byte);
}

/// Reads one chunk of each file at the same time, and leaves their XOR in `into`. Shorter chunks count as
/// filled up with zeros.
fn xor_chunks(chunks: &[(&dyn Source, usize)], into: &mut [u8]) -> Result<()> {
    let wanted = into.len() as u64;
    let read = try_parallel_map(chunks.len(), chunks, |(file, chunk)| {
        let at = *chunk as u64 * CHUNK_BYTES;
        let mut bytes =
            vec![0; usize::try_from(file.len().saturating_sub(at).min(wanted)).unwrap_or(0)];
        file.read_at(at, &mut bytes).map(|()| bytes)
    })?;
    into.fill(0);
    for bytes in read {
        xor(into, &bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn each_data_chunk_is_covered_by_exactly_one_parity_block_stored_on_another_node(
            sizes in vec(vec(1..9 * CHUNK_BYTES, 1..4), 3..10),
        ) {
            let mut ranks = 0..;
            let mut member = |length| Member { rank: ranks.next().unwrap(), file: String::new(), length };
            let nodes = sizes.into_iter().map(|node| node.into_iter().map(&mut member).collect());
            let layout = Layout { format: 1, nodes: nodes.collect() };
            let mut found = 0;
            for (holder, row) in (0..layout.nodes.len()).flat_map(|h| (0..30).map(move |row| (h, row))) {
                let mut nodes = std::collections::BTreeSet::from([holder]);
                for (shard, chunk) in layout.row(holder, row) {
                    let (position, first, _) = layout.find(shard.rank).unwrap();
                    prop_assert!(nodes.insert(position));
                    prop_assert_eq!(layout.place(position, first + chunk), (holder, row));
                    found += 1;
                }
            }
            prop_assert_eq!(found, layout.nodes.iter().flatten().map(Member::chunks).sum::<usize>());
        }
    }
}
