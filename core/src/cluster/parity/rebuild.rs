//! Reads a lost shard from the parity and the shards of the other nodes of its group, chunk by chunk.
//!
//! # Invariants
//!
//! - There is a plan only if some node has each file that the shard needs.
//! - Nothing is checked here. A rebuilt payload is one more copy, and its reader checks each chunk against
//!   the manifest.

use std::{collections::BTreeMap, sync::Arc};

use super::{Layout, Member, NODES_MIN, Stem, xor_chunks};
use crate::{
    cluster::{
        Peers,
        remote_tier::{known_file, open_file},
    },
    error::{Error, Result},
    format::{chunk::CHUNK_BYTES, paths::CheckpointKey, record},
    tier::{Source, TierKind},
};

/// No shard is longer. A forged layout makes no loop run for more chunks than that.
const LENGTH_MAX: u64 = 1 << 42;

/// A node, and one of its tiers.
pub(crate) type Place = (String, TierKind);

impl Layout {
    /// Reads a layout that another node has sent.
    pub(crate) fn open(bytes: &[u8], file: &str) -> Result<Self> {
        let layout: Self = record::open(bytes, file)?;
        let is_too_long = layout.nodes.iter().flatten().any(|shard| shard.length > LENGTH_MAX);
        if layout.nodes.len() < NODES_MIN || is_too_long {
            Err(Error::damaged(
                file,
                "it describes parity data with too few nodes, or with a shard that is too large",
            ))
        } else {
            Ok(layout)
        }
    }
}

/// Where everything is that one shard is rebuilt from.
#[derive(Debug)]
pub(crate) struct Plan {
    layout: Arc<Layout>,
    stem: Stem,
    lost: Member,
    /// For each chunk, the holder and the row that have it.
    rows: Vec<(usize, usize)>,
    manifest_on: String,
    /// The node of each holder.
    holders: BTreeMap<usize, String>,
    /// The other shards in these rows, by rank. Each has at least one place, nearest first.
    others: BTreeMap<u32, (Member, Vec<Place>)>,
}

impl Plan {
    /// `node_with` finds a file of parity, and `places_of` the copies of a rank's shard.
    pub(crate) fn new(
        (layout, stem): (Arc<Layout>, Stem),
        rank: u32,
        node_with: impl Fn(&str) -> Option<String>,
        places_of: impl Fn(u32) -> Vec<Place>,
    ) -> Option<Self> {
        use std::collections::btree_map::Entry::Vacant;
        let (position, first, lost) = layout.find(rank)?;
        let rows: Vec<_> =
            (0..lost.chunks()).map(|chunk| layout.place(position, first + chunk)).collect();
        let mut holders = BTreeMap::new();
        let mut others = BTreeMap::new();
        for &(holder, row) in &rows {
            if let Vacant(entry) = holders.entry(holder) {
                entry.insert(node_with(&stem.rows(holder))?);
            }
            for (shard, _) in
                layout.row(holder, row).into_iter().filter(|(shard, _)| shard.rank != rank)
            {
                if let Vacant(entry) = others.entry(shard.rank) {
                    let places = Some(places_of(shard.rank)).filter(|all| !all.is_empty())?;
                    entry.insert((shard.clone(), places));
                }
            }
        }
        let lost = lost.clone();
        let manifest_on = node_with(&stem.manifest(rank))?;
        Some(Self { layout, stem, lost, rows, manifest_on, holders, others })
    }

    /// The nodes that the plan reads from.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &String> {
        let others = self.others.values().map(|(_, places)| &places[0].0);
        self.holders.values().chain(others).chain([&self.manifest_on])
    }

    pub(crate) fn manifest(&self, peers: &Peers) -> Result<Box<dyn Source>> {
        open_file(peers, &self.manifest_on, TierKind::Ram, &self.stem.manifest(self.lost.rank))
    }

    pub(crate) fn payload(self, peers: &Peers, key: &CheckpointKey) -> Result<Box<dyn Source>> {
        let mut parity = BTreeMap::new();
        let mut shards = BTreeMap::new();
        for (holder, node) in &self.holders {
            parity
                .insert(*holder, open_file(peers, node, TierKind::Ram, &self.stem.rows(*holder))?);
        }
        for (rank, (shard, places)) in &self.others {
            let open = |(node, kind): &Place| {
                known_file(peers, (node, *kind), key.file(&shard.file), shard.length)
            };
            shards.insert(*rank, FirstReadable(places.iter().map(open).collect()));
        }
        Ok(Box::new(Rebuilt { plan: self, parity, shards }))
    }
}

/// One or more copies of a file. A read that fails is repeated on the next copy.
struct FirstReadable(Vec<Box<dyn Source>>);

impl Source for FirstReadable {
    fn len(&self) -> u64 {
        self.0[0].len()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        self.0[0].read_at(offset, into).or_else(|error| {
            let is_read = self.0[1..].iter().any(|copy| copy.read_at(offset, into).is_ok());
            if is_read { Ok(()) } else { Err(error) }
        })
    }
}

/// The payload of a lost shard.
struct Rebuilt {
    plan: Plan,
    parity: BTreeMap<usize, Box<dyn Source>>,
    shards: BTreeMap<u32, FirstReadable>,
}

impl Source for Rebuilt {
    fn len(&self) -> u64 {
        self.plan.lost.length
    }

    fn read_at(&self, mut offset: u64, mut into: &mut [u8]) -> Result<()> {
        let Plan { layout, lost, rows, .. } = &self.plan;
        while !into.is_empty() && offset < lost.length {
            let [chunk, skipped] = [offset / CHUNK_BYTES, offset % CHUNK_BYTES].map(|n| n as usize);
            let (holder, row) = rows[chunk];
            let others =
                layout.row(holder, row).into_iter().filter(|(shard, _)| shard.rank != lost.rank);
            let mut parts: Vec<_> =
                others.map(|(shard, at)| (&self.shards[&shard.rank] as &dyn Source, at)).collect();
            parts.push((&*self.parity[&holder], row));
            let mut bytes = vec![0; lost.chunk_len(chunk)];
            xor_chunks(&parts, &mut bytes)?;
            let (part, rest) = into.split_at_mut(into.len().min(bytes.len() - skipped));
            part.copy_from_slice(&bytes[skipped..skipped + part.len()]);
            (offset, into) = (offset + part.len() as u64, rest);
        }
        Ok(())
    }
}
