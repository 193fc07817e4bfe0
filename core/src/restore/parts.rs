//! Reads parts of tensors. Finds them in this rank's shard, or in the shards of all ranks.

use std::collections::{BTreeMap, HashMap};

use super::{fill::ShardRestore, reshard::Catalog};
use crate::{
    error::{Error, Result},
    format::manifest::TensorEntry,
    ids::Rank,
    state::{
        copy::{Excerpt, Memory},
        dtype::Dtype,
        region::{Region, path_of},
        strided::{Address, Strided},
    },
};

/// A part of a tensor to read, and the memory for it.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The tensor's name. With a `#` after its path, several ranks saved boxes of the tensor.
    /// Otherwise one rank saved it whole.
    pub name: String,
    /// The rank that saved the tensor, if it is not this one.
    pub rank: Option<Rank>,
    /// The tensor's type.
    pub dtype: Dtype,
    /// The shape of the whole tensor.
    pub shape: Vec<u64>,
    /// The part to read.
    pub region: Region,
    /// The memory for the part's first element.
    pub start: Address,
    /// The distance in bytes to the next element in each dimension.
    pub strides: Vec<isize>,
}

impl Wanted {
    /// The memory for `part`, which is within this region.
    fn memory_of(&self, part: &Region) -> Result<Strided> {
        let within = part.from(&self.region);
        let size = |n: &u64| {
            usize::try_from(*n).map_err(|_| {
                Error::Bug("the tensor is too large for this machine's address space".into())
            })
        };
        let mut start = self.start;
        for (steps, stride) in within.offset.iter().zip(&self.strides) {
            let distance = isize::try_from(*steps).ok().and_then(|n| n.checked_mul(*stride));
            let distance = distance.ok_or_else(|| {
                Error::invalid(
                    "cannot restore into a tensor whose strides overflow the address space",
                )
            })?;
            start = Address::new(start.get().wrapping_offset(distance));
        }
        let shape: Vec<usize> = within.shape.iter().map(size).collect::<Result<_>>()?;
        let item = self.dtype.bits() as usize / 8;
        Strided::new(start, item, &shape, &self.strides)
    }
}

impl ShardRestore {
    /// Copies parts of tensors into the caller's memory, from whichever ranks' shards have them. Reads the
    /// manifests of all ranks only if the shards that are known do not have everything.
    ///
    /// # Errors
    /// [`Error::Mismatch`] if a tensor has another type or shape, or if no rank saved some part of it.
    /// Nothing has been written then. [`Error::Lost`] as for [`fill`](Self::fill).
    ///
    /// # Safety
    /// As for [`fill`](Self::fill): all elements of the parts are writable memory and do not overlap.
    pub unsafe fn fill_parts(&mut self, parts: &[Wanted], threads: Option<usize>) -> Result<()> {
        let mut by_rank: BTreeMap<Rank, HashMap<String, Memory>> = BTreeMap::new();
        for part in parts {
            for (rank, entry, region) in self.find(part)? {
                let to = part.memory_of(&region)?;
                let within = region.from(&entry.region());
                let excerpt = Excerpt::new(part.dtype, &entry.shape, &within, to)?;
                let memory = by_rank.entry(rank).or_default();
                let place = memory.entry(entry.name).or_insert(Memory::Excerpts(Vec::new()));
                let Memory::Excerpts(excerpts) = place else { continue };
                excerpts.push(excerpt);
            }
        }
        // SAFETY: the caller guarantees that parts do not overlap, and each element is
        // read from one shard only.
        unsafe { self.fill_by_rank(by_rank, None, threads) }
    }

    /// Finds the tensors, and their ranks, that contain a part.
    pub(super) fn find(&mut self, part: &Wanted) -> Result<Vec<(Rank, TensorEntry, Region)>> {
        let refuse = |dtype: &str, shape: &[u64]| {
            let name = &part.name;
            let requested = (part.dtype, &part.shape);
            let line = format!(
                "{name}: saved as {dtype} {shape:?}, wanted as {} {:?}",
                requested.0, requested.1
            );
            Err(Error::Mismatch(vec![line]))
        };
        let (path, is_cut) = path_of(&part.name);
        if !is_cut {
            let home = self.left.get(path).copied().unwrap_or(self.from.rank);
            let rank = part.rank.unwrap_or(home);
            if rank != self.from.rank && self.shard(rank).is_err() {
                self.learn_all()?;
            }
            let entry = self.shard(rank)?.entry(path).ok_or_else(|| {
                Error::Mismatch(vec![format!("{path}: {rank} has no such tensor")])
            })?;
            if entry.dtype != part.dtype.name() || entry.shape != part.shape {
                return refuse(&entry.dtype, &entry.shape);
            }
            return Ok(vec![(rank, entry.clone(), part.region.clone())]);
        }
        let mut known = self.catalog().find(path, &part.region);
        if !matches!(known, Ok(Some(_))) {
            self.learn_all()?;
            let form = (part.dtype.name(), part.shape.as_slice());
            known = match self.catalog().find_like(path, &part.region, form) {
                None => self.catalog().find(path, &part.region),
                found => Ok(found),
            };
        }
        let found = known?
            .ok_or_else(|| Error::Bug(format!("could not determine which ranks saved {path}")))?;
        if let Some((_, entry, _)) = found.first()
            && (entry.dtype != part.dtype.name() || entry.global() != part.shape)
        {
            return refuse(&entry.dtype, entry.global());
        }
        Ok(found)
    }

    /// Finds a tensor of this shard by name.
    fn entry(&mut self, name: &str) -> Option<&TensorEntry> {
        let tensors = &self.from.copies[0].manifest.tensors;
        let places = self.places.get_or_insert_with(|| {
            tensors.iter().enumerate().map(|(i, entry)| (entry.name.clone(), i)).collect()
        });
        places.get(name).map(|place| &tensors[*place])
    }

    fn catalog(&mut self) -> &mut Catalog {
        let own = &self.from.copies[0].manifest;
        let others = &self.others;
        self.catalog.get_or_insert_with(|| {
            let mut catalog = Catalog::new(own);
            others.iter().for_each(|other| catalog.add(&other.from.copies[0].manifest));
            catalog
        })
    }

    /// Reads the manifests of all ranks that are not known yet.
    fn learn_all(&mut self) -> Result<()> {
        let unknown = self.catalog().unknown();
        for found in self.from.find_rest(&unknown)? {
            self.catalog().add(&found.copies[0].manifest);
            self.others.push(Self::of_other(&self.from, found));
        }
        Ok(())
    }
}
