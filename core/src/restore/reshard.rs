//! Finds which bytes of which ranks' shards make up a part of a tensor. Reads no tier.
//!
//! Ranks may have saved a tensor in parts, as boxes. A rank that restores may want any other box: because of
//! another mesh, another number of ranks, or because it wants the whole tensor.
//!
//! # Invariants
//!
//! - Each wanted element is read exactly once. If no rank saved some element, the result is an error that
//!   names the missing region.
//! - Nothing else is read, except bytes in the same chunks.
//! - A rank reads from its own shard if that covers everything it wants, next from the shards that store
//!   tensors for it. Otherwise all ranks prefer the lowest rank that has an element. So if several ranks have
//!   an element without declaring it as replicated, all get the same rank's value.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use crate::{
    error::{Error, Result},
    format::manifest::{ShardManifest, TensorEntry},
    ids::Rank,
    state::{
        path::join,
        region::{Region, path_of},
        value::Value,
    },
};

/// Splits `wanted` into parts, each with the index of the saved box that contains it. Boxes that come first
/// in `saved` are preferred. The error lists the regions that no box contains.
pub(crate) fn cover(
    wanted: &Region,
    saved: &[Region],
) -> Result<Vec<(usize, Region)>, Vec<Region>> {
    let mut parts = Vec::new();
    let mut left = if wanted.is_empty() { Vec::new() } else { vec![wanted.clone()] };
    for (index, saved) in saved.iter().enumerate() {
        if left.is_empty() {
            break;
        }
        let mut next = Vec::new();
        for region in left {
            match region.common(saved) {
                None => next.push(region),
                Some(common) => {
                    next.extend(region.without(&common));
                    parts.push((index, common));
                }
            }
        }
        left = next;
    }
    if left.is_empty() { Ok(parts) } else { Err(left) }
}

/// An index of the boxes in the manifests that are known.
#[derive(Default)]
pub(crate) struct Catalog {
    /// The rank that restores. Its own shard comes first.
    own: Rank,
    shards: BTreeMap<Rank, Shard>,
}

struct Shard {
    manifest: Arc<ShardManifest>,
    /// Indices of the boxes in the manifest, by the path of their tensor.
    boxes: HashMap<String, Vec<usize>>,
    /// For tied weights: the path in the tree, and the path under which the tensor was saved.
    ties: OnceLock<HashMap<String, String>>,
}

impl Shard {
    fn new(manifest: Arc<ShardManifest>) -> Self {
        let mut boxes: HashMap<String, Vec<usize>> = HashMap::new();
        for (index, entry) in manifest.tensors.iter().enumerate() {
            if let (path, true) = path_of(&entry.name) {
                boxes.entry(path.into()).or_default().push(index);
            }
        }
        Self { manifest, boxes, ties: OnceLock::new() }
    }

    fn boxes(&self, path: &str) -> impl Iterator<Item = &TensorEntry> {
        let found = self.boxes.get(path).or_else(|| self.boxes.get(self.ties().get(path)?));
        found.into_iter().flatten().map(|index| &self.manifest.tensors[*index])
    }

    /// Maps the paths of tied tensors to the names under which they were saved. A rank that has no element of
    /// a tensor does not see that it is tied to another, but the other ranks do.
    fn ties(&self) -> &HashMap<String, String> {
        self.ties.get_or_init(|| {
            // Whoever restores this tree gets the error.
            let Ok(tree) = Value::decode(&self.manifest.tree) else { return HashMap::new() };
            let places = tree.tensors().unwrap_or_default().into_iter();
            let cut = places.filter(|(_, tensor)| tensor.global.is_some());
            let named = cut.map(|(keys, tensor)| (join(&keys), path_of(&tensor.name).0.to_owned()));
            named.filter(|(place, path)| place != path).collect()
        })
    }
}

impl Catalog {
    /// Creates an index for the rank that saved this shard.
    #[must_use]
    pub(crate) fn new(own: &Arc<ShardManifest>) -> Self {
        let rank = Rank(own.identity.rank);
        let mut catalog = Self { own: rank, shards: BTreeMap::new() };
        catalog.add(own);
        catalog
    }

    /// Adds another rank's shard.
    pub(crate) fn add(&mut self, manifest: &Arc<ShardManifest>) {
        let rank = Rank(manifest.identity.rank);
        self.shards.entry(rank).or_insert_with(|| Shard::new(manifest.clone()));
    }

    /// The saving ranks whose shards are not in the index yet.
    #[must_use]
    pub(crate) fn unknown(&self) -> Vec<Rank> {
        let savers = self.shards.get(&self.own).map(|own| &own.manifest.identity.savers);
        let all = savers.into_iter().flatten().map(|rank| Rank(*rank));
        all.filter(|rank| !self.shards.contains_key(rank)).collect()
    }

    /// All known boxes of the tensor at `path`. Sorted by rank if all shards are known; otherwise this
    /// rank's own boxes come first.
    #[must_use]
    pub(crate) fn boxes(&self, path: &str) -> Vec<(Rank, &TensorEntry)> {
        let is_complete = self.is_complete();
        let of = |rank: &Rank| (*rank != self.own && !is_complete, *rank);
        let mut ranks: Vec<&Rank> = self.shards.keys().collect();
        ranks.sort_by_key(|rank| of(rank));
        let boxes = |rank: &&Rank| {
            let rank = **rank;
            self.shards[&rank].boxes(path).map(move |entry| (rank, entry)).collect::<Vec<_>>()
        };
        ranks.iter().flat_map(boxes).collect()
    }

    fn is_complete(&self) -> bool {
        self.unknown().is_empty()
    }

    /// This rank's own boxes, if they cover all of `wanted`.
    fn own(&self, path: &str, wanted: &Region) -> Option<Vec<(Rank, TensorEntry, Region)>> {
        let boxes: Vec<&TensorEntry> = self.shards.get(&self.own)?.boxes(path).collect();
        let regions: Vec<Region> = boxes.iter().map(|entry| entry.region()).collect();
        let parts = cover(wanted, &regions).ok()?.into_iter();
        Some(parts.map(|(i, region)| (self.own, boxes[i].clone(), region)).collect())
    }

    /// Finds the entries that together contain `wanted`, a region of the tensor at `path`. Returns `None` if
    /// the known shards do not have all of it.
    ///
    /// # Errors
    /// Ranks saved the tensor with different types or shapes, or all shards are known
    /// and some part was not saved.
    pub(crate) fn find(
        &self,
        path: &str,
        wanted: &Region,
    ) -> Result<Option<Vec<(Rank, TensorEntry, Region)>>> {
        if let Some(own) = self.own(path, wanted).filter(|_| !wanted.is_empty()) {
            return Ok(Some(own));
        }
        let boxes = self.boxes(path);
        if let Some((first, rest)) = boxes.split_first() {
            let form = |entry: &TensorEntry| (entry.dtype.clone(), entry.global().to_vec());
            let (ours, shape) = form(first.1);
            if let Some((rank, other)) = rest.iter().find(|(_, e)| form(e) != form(first.1)) {
                return Err(Error::Mismatch(vec![format!(
                    "{path} is {ours} {shape:?} on {} and {} {:?} on {rank}",
                    first.0,
                    other.dtype,
                    other.global()
                )]));
            }
        }
        let regions: Vec<Region> = boxes.iter().map(|(_, entry)| entry.region()).collect();
        match cover(wanted, &regions) {
            Ok(parts) => {
                let part = |(index, region): (usize, Region)| {
                    let (rank, entry) = boxes[index];
                    (rank, entry.clone(), region)
                };
                Ok(Some(parts.into_iter().map(part).collect()))
            }
            Err(_) if !self.unknown().is_empty() => Ok(None),
            Err(left) => {
                let shown: Vec<String> = left.iter().take(4).map(ToString::to_string).collect();
                let more = if left.len() > 4 { ", ..." } else { "" };
                Err(Error::Mismatch(vec![format!(
                    "{path}: no rank saved {}{more} of it",
                    shown.join(", ")
                )]))
            }
        }
    }

    /// Same as [`find`](Self::find), but considers only boxes of a tensor with this type and shape. Different
    /// tensors can have the same name on different ranks: pipeline stages, for example, number their
    /// optimizer states independently. Returns `None` if no ranks saved all of it.
    #[must_use]
    pub(crate) fn find_like(
        &self,
        path: &str,
        wanted: &Region,
        (dtype, shape): (&str, &[u64]),
    ) -> Option<Vec<(Rank, TensorEntry, Region)>> {
        let is_like = |(_, e): &(Rank, &TensorEntry)| e.dtype == dtype && e.global() == shape;
        let boxes: Vec<_> = self.boxes(path).into_iter().filter(is_like).collect();
        let regions: Vec<Region> = boxes.iter().map(|(_, entry)| entry.region()).collect();
        let parts = cover(wanted, &regions).ok()?.into_iter();
        Some(parts.map(|(i, region)| (boxes[i].0, boxes[i].1.clone(), region)).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn region(rows: &[(u64, u64)]) -> Region {
        let (offset, shape) = rows.iter().copied().unzip();
        Region { offset, shape }
    }

    /// Cuts a tensor of this shape at these positions in every dimension.
    fn mesh(shape: &[u64], cuts: &[Vec<u64>]) -> Vec<Region> {
        let mut all = vec![region(&[])];
        for (size, cuts) in shape.iter().zip(cuts) {
            let mut ends: Vec<u64> = cuts.iter().map(|cut| cut % (size + 1)).collect();
            ends.extend([0, *size]);
            ends.sort_unstable();
            let cut = |outer: &Region| {
                let outer = outer.clone();
                let slabs = ends.windows(2).map(|w| (w[0], w[1] - w[0])).collect::<Vec<_>>();
                slabs.into_iter().map(move |(offset, size)| {
                    let mut inner = outer.clone();
                    inner.offset.push(offset);
                    inner.shape.push(size);
                    inner
                })
            };
            all = all.iter().flat_map(cut).collect();
        }
        all
    }

    fn count(region: &Region) -> u64 {
        region.shape.iter().product()
    }

    fn tensors() -> impl Strategy<Value = (Vec<u64>, Vec<Vec<u64>>, Vec<Vec<u64>>)> {
        let cuts = || prop::collection::vec(prop::collection::vec(0_u64..8, 0..4), 3);
        (prop::collection::vec(1_u64..7, 0..4), cuts(), cuts())
    }

    proptest! {
        /// Any mesh restores onto any other, with empty boxes and with boxes that several ranks have.
        #[test]
        fn resharding_reads_every_requested_element_once(
            (shape, from, to) in tensors(), twice in any::<bool>(), turn in 0_usize..9,
        ) {
            let mut saved = mesh(&shape, &from);
            if twice {
                saved.extend(saved.clone());
            }
            let turn = turn % saved.len();
            saved.rotate_left(turn);
            for wanted in mesh(&shape, &to) {
                let parts = cover(&wanted, &saved).unwrap();
                prop_assert_eq!(parts.iter().map(|(_, r)| count(r)).sum::<u64>(), count(&wanted));
                for (i, (index, part)) in parts.iter().enumerate() {
                    prop_assert_eq!(&wanted.common(part).unwrap(), part);
                    prop_assert_eq!(&saved[*index].common(part).unwrap(), part);
                    prop_assert!(parts[i + 1..].iter().all(|(_, p)| p.common(part).is_none()));
                }
            }
        }

        #[test]
        fn resharding_reports_regions_that_no_rank_saved((shape, from, _) in tensors(), gone in 0_usize..64) {
            let mut saved = mesh(&shape, &from);
            let gone = saved.remove(gone % saved.len());
            let full = Region::full(&shape);
            match cover(&full, &saved) {
                Ok(_) => prop_assert!(gone.is_empty()),
                Err(left) => prop_assert_eq!(left, vec![gone]),
            }
        }
    }

    #[test]
    fn resharding_reads_from_the_first_shard_that_has_the_region() {
        let full = region(&[(0, 8)]);
        let saved = [region(&[(4, 4)]), region(&[(0, 8)]), region(&[(0, 4)])];
        let parts = cover(&full, &saved).unwrap();
        assert_eq!(parts, [(0, region(&[(4, 4)])), (1, region(&[(0, 4)]))]);
        // A tensor without dimensions has one element, which every box contains.
        assert_eq!(cover(&region(&[]), &[region(&[])]), Ok(vec![(0, region(&[]))]));
        assert_eq!(cover(&region(&[(0, 0)]), &[]), Ok(vec![]));
    }
}
