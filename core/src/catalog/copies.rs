//! Finds the good copies of shards, and the bad ones with the reasons.
//!
//! # Invariants
//!
//! - A copy is good if its manifest is undamaged and belongs to the run, and its payload has the right
//!   length. Payloads are not read here.
//! - All good copies of a shard have the same manifest.

use std::sync::{Arc, OnceLock};

use super::survey::{CheckpointListing, listing_for, read_good_seal};
use crate::{
    error::{Error, Result},
    format::{
        manifest::{Seal, ShardManifest, decode, manifest_label, outline},
        paths::CheckpointKey,
    },
    ids::{Id, Rank},
    tier::{Tier, TierKind, label, packed::reader, parallel_requests, read_manifest_with},
    util::parallel::try_parallel_map,
};

/// A good copy of one shard: its tier, and its manifest, which was read and checked.
#[derive(Clone, Debug)]
pub(crate) struct ShardCopy {
    /// Index into the list of tiers.
    pub(crate) tier: usize,
    /// The manifest.
    pub(crate) manifest: Arc<ShardManifest>,
    /// The manifest's bytes, in the form without compression.
    pub(crate) bytes: Arc<Vec<u8>>,
}

/// A copy of a shard that cannot be used.
#[derive(Clone, Debug)]
pub struct BadCopy {
    /// The tier of the copy.
    pub tier: TierKind,
    /// What is wrong, in one sentence.
    pub why: String,
}

/// The good copies of one shard, nearest tier first, and the bad ones with the reasons.
///
/// # Errors
/// A tier did not answer, or holds a newer format. A newer format is no damage: tierkeep must be upgraded.
pub(crate) fn copies(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    rank: Rank,
    run_id: Option<&Id>,
) -> Result<Copies> {
    CopyFinder::new(tiers, found, run_id).copies(rank)
}

/// Whether `tier` has a good copy of one shard of a checkpoint that is not being deleted.
pub(crate) fn has_good_copy(tier: &dyn Tier, key: &CheckpointKey, rank: Rank) -> Result<bool> {
    let listings = vec![listing_for(tier, key, rank)?];
    let found = CheckpointListing { key: key.clone(), listings };
    let finder = CopyFinder::new(std::slice::from_ref(&tier), &found, None);
    Ok(found.listings[0].has(rank) && !found.deleted() && finder.read(0, rank, false)?.is_ok())
}

/// Same as [`copies`], for several ranks. The result has the order of `ranks`.
pub(crate) fn copies_of(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    ranks: &[Rank],
    run_id: Option<&Id>,
) -> Result<Vec<Copies>> {
    CopyFinder::new(tiers, found, run_id).copies_of(ranks)
}

/// With fewer shards than this, and no bucket, one thread checks them all.
const FEW: usize = 8;

/// The maximum number of threads that check manifests of local tiers, because each check takes a core.
const CHECKING_MAX: usize = 8;

pub(super) type Copies = (Vec<ShardCopy>, Vec<BadCopy>);

/// Reads the shards of one checkpoint. The seal of each tier is read only once.
pub(super) struct CopyFinder<'a> {
    tiers: &'a [&'a dyn Tier],
    found: &'a CheckpointListing,
    run_id: Option<&'a Id>,
    seals: Vec<OnceLock<Option<Seal>>>,
}

impl<'a> CopyFinder<'a> {
    pub(super) fn new(
        tiers: &'a [&'a dyn Tier],
        found: &'a CheckpointListing,
        run_id: Option<&'a Id>,
    ) -> Self {
        let seals = tiers.iter().map(|_| OnceLock::new()).collect();
        Self { tiers, found, run_id, seals }
    }

    /// With seals that were read already, each after the index of its tier.
    pub(super) fn with_seals(mut self, seals: Vec<(usize, Seal)>) -> Self {
        seals.into_iter().for_each(|(index, seal)| self.seals[index] = Some(seal).into());
        self
    }

    /// The good copies of one shard, and the bad ones.
    pub(super) fn copies(&self, rank: Rank) -> Result<Copies> {
        let mut good = Vec::new();
        let mut bad = Vec::new();
        for (index, tier) in self.tiers.iter().enumerate() {
            if !self.found.listings[index].has(rank) {
                continue;
            }
            // Uncompressed copies share one manifest.
            let first = good.first().map(|copy: &ShardCopy| copy.manifest.clone());
            let shared = first.filter(|first| first.payload.stored.is_none());
            let needs_tree = shared.is_none();
            let why = match self.read(index, rank, needs_tree)? {
                // All tiers hold copies of one manifest. A different manifest is no copy,
                // even if its checksum is right.
                Ok((_, bytes)) if good.first().is_some_and(|g: &ShardCopy| *g.bytes != bytes) => {
                    let file = label(*tier, &manifest_label(&self.found.key, rank));
                    format!("{file} is damaged: it differs from the copy in a faster tier")
                }
                Ok((manifest, bytes)) => {
                    let manifest = match shared {
                        Some(shared) if manifest.payload.stored.is_none() => shared,
                        Some(shared) => {
                            Arc::new(ShardManifest { tree: shared.tree.clone(), ..manifest })
                        }
                        None => Arc::new(manifest),
                    };
                    let bytes = Arc::new(bytes);
                    good.push(ShardCopy { tier: index, manifest, bytes });
                    continue;
                }
                Err(why) => why,
            };
            bad.push(BadCopy { tier: tier.kind(), why });
        }
        Ok((good, bad))
    }

    /// Same as [`copies`](Self::copies), for several ranks in parallel.
    pub(super) fn copies_of(&self, ranks: &[Rank]) -> Result<Vec<Copies>> {
        try_parallel_map(self.threads(ranks.len()), ranks, |rank| self.copies(*rank))
    }

    /// How many shards to read in parallel.
    pub(super) fn threads(&self, shards: usize) -> usize {
        let asked = self.tiers.iter().map(|tier| parallel_requests(*tier)).max().unwrap_or(1);
        if asked == 1 && shards < FEW {
            return 1;
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        asked.max(cores.min(CHECKING_MAX))
    }

    /// Reads the manifest of the copy in the tier with this index. The inner error says why the copy cannot
    /// be used.
    pub(super) fn read(
        &self,
        index: usize,
        rank: Rank,
        needs_tree: bool,
    ) -> Result<Result<(ShardManifest, Vec<u8>), String>> {
        match self.read_checked(index, rank, needs_tree) {
            Ok(read) => Ok(Ok(read)),
            Err(Error::Damaged { file, why }) => Ok(Err(format!("{file} is damaged: {why}"))),
            // Somebody deleted the shard between the listing and this read.
            Err(e) if e.is_not_found() => Ok(Err(e.chain())),
            Err(e) => Err(e),
        }
    }

    /// Whether the shard was deleted in the tiers of this kind since they were listed, as a running job does
    /// all the time. A bucket's listing also has the manifests that its seal names, so those may be lost.
    pub(super) fn is_gone(&self, kind: TierKind, rank: Rank) -> bool {
        let mut of_kind = self.tiers.iter().filter(|tier| tier.kind() == kind);
        let lacks = |tier: &&dyn Tier| {
            tier.open(&self.found.key.manifest(rank)).is_err_and(|e| e.is_not_found())
        };
        kind != TierKind::Object && of_kind.all(lacks)
    }

    fn read_checked(
        &self,
        index: usize,
        rank: Rank,
        needs_tree: bool,
    ) -> Result<(ShardManifest, Vec<u8>)> {
        let tier = self.tiers[index];
        let key = &self.found.key;
        let decode = if needs_tree { decode } else { outline::decode };
        let (manifest, bytes) = read_manifest_with(decode, tier, key, rank, self.seal(index)?)?;
        let file = label(tier, &manifest_label(key, rank));
        if self.run_id.is_some_and(|id| *id != manifest.identity.run_id) {
            return Err(Error::damaged(
                file,
                format!("it belongs to another run, {}", manifest.identity.run_id),
            ));
        }
        let payload = key.file(manifest.payload.stored_file());
        let there = match reader::open(tier, key, &manifest.payload) {
            Ok(source) => source.len(),
            Err(e) if e.is_not_found() => {
                return Err(Error::damaged(label(tier, &payload), "it is missing"));
            }
            Err(e) => return Err(e),
        };
        if there != manifest.payload.length {
            return Err(Error::damaged(
                label(tier, &payload),
                format!("it has {there} bytes, but its manifest says {}", manifest.payload.length),
            ));
        }
        Ok((manifest, bytes))
    }

    fn seal(&self, index: usize) -> Result<Option<&Seal>> {
        if !self.found.listings[index].sealed {
            return Ok(None);
        }
        let seal = &self.seals[index];
        if let Some(seal) = seal.get() {
            return Ok(seal.as_ref());
        }
        let read = read_good_seal(self.tiers[index], &self.found.key)?;
        Ok(seal.get_or_init(|| read).as_ref())
    }
}
