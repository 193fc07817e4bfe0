//! Commits checkpoints: a checkpoint exists in a tier once its seal does.
//!
//! ```text
//! put payload -> Receipt -> publish_shard --(every rank)--> gather -> Complete -> seal -> Sealed
//! ```
//!
//! The types enforce this order. Publishing a manifest takes the receipt of its payload. Only [`Complete`]
//! can write a seal, and only [`gather`] can create a [`Complete`], after it has read every manifest.
//!
//! # Invariants
//!
//! - For every shard named in a seal, the payload was safe in this tier before the manifest was written.
//! - Processes that seal the same step write the same bytes, so all of them succeed.
//! - A step that has a tombstone is not sealed. Neither is a step whose ranks disagree
//!   about replicated tensors.
//! - This module deletes nothing except a seal that it wrote while a collector deleted the checkpoint.
//!
//! ```compile_fail
//! # use tierkeep::commit::Complete;
//! # fn f(tier: &dyn tierkeep::tier::Tier) {
//! let complete = Complete { lines: vec![] }; // only `gather` can make one
//! complete.seal(tier);
//! # }
//! ```

use std::collections::{BTreeMap, HashSet};

use crate::{
    error::{Error, Result},
    format::{
        manifest::{
            Identity, Seal, SealedShard, ShardManifest,
            facts::ShardFacts,
            outline,
            replicated::{differences, digests_match},
        },
        packed::decode_any,
        paths::{
            COMPLETE_MARK, CheckpointKey, NON_FINITE, SEAL, TOMBSTONE, parse_manifest_name,
            parse_payload_name,
        },
        ranks::ranges,
    },
    ids::Rank,
    tier::{
        Receipt, Tier, create_same, find_record, label, parallel_requests, read_outline,
        read_record,
    },
    util::parallel::try_parallel_map,
};

/// The files of one checkpoint in one tier, known by their names only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TierListing {
    /// Ranks that have a manifest here, in ascending order.
    pub manifests: Vec<Rank>,
    /// Payload files by rank. A rank has several if a writer died and another process saved the shard again.
    pub payloads: BTreeMap<Rank, Vec<String>>,
    /// True if the seal is here, or the mark `_whole` that replaces it on disks that hold
    /// only their own node's shards.
    pub sealed: bool,
    /// True if the tombstone is here.
    pub deleted: bool,
    /// True if the weights contain NaN or infinity.
    pub non_finite: bool,
}

impl TierListing {
    /// Whether a deletion has left nothing but payloads.
    pub(crate) fn is_in_grace(&self) -> bool {
        self.deleted && !self.sealed && !self.non_finite && self.manifests.is_empty()
    }

    /// Lists the checkpoint's directory.
    ///
    /// # Errors
    /// The tier did not answer.
    pub fn of(tier: &dyn Tier, key: &CheckpointKey) -> Result<Self> {
        let mut found = Self::default();
        tier.list(&key.dir())?.iter().for_each(|entry| found.add(&entry.name));
        Ok(found)
    }

    /// Adds a file of the checkpoint's directory. Names must come in ascending order.
    pub(crate) fn add(&mut self, name: &str) {
        match name {
            SEAL | COMPLETE_MARK => self.sealed = true,
            TOMBSTONE => self.deleted = true,
            NON_FINITE => self.non_finite = true,
            _ => match parse_payload_name(name) {
                Some(rank) => self.payloads.entry(rank).or_default().push(name.into()),
                None => self.manifests.extend(parse_manifest_name(name)),
            },
        }
    }

    /// True if the rank has a manifest here.
    #[must_use]
    pub(crate) fn has(&self, rank: Rank) -> bool {
        self.manifests.binary_search(&rank).is_ok()
    }

    /// Ranks of `savers` without a manifest.
    #[must_use]
    pub(crate) fn missing(&self, savers: &[u32]) -> Vec<u32> {
        let there: HashSet<u32> = self.manifests.iter().map(|rank| rank.0).collect();
        savers.iter().copied().filter(|rank| !there.contains(rank)).collect()
    }

    /// True if the tier has nothing of this checkpoint.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Publishes the manifest of a shard whose payload is already in the tier.
///
/// # Errors
/// The tier did not answer, or another writer's manifest is there.
pub fn publish_shard(
    tier: &dyn Tier,
    identity: &Identity,
    manifest: &[u8],
    receipt: Receipt,
) -> Result<()> {
    let key = identity.key();
    assert_eq!(receipt.tier, tier.kind(), "a receipt of another tier");
    let names = [identity.payload_name(), identity.packed_name()].map(|name| key.file(&name));
    assert!(names.contains(&receipt.name), "a receipt for another shard");
    let name = key.manifest(Rank(identity.rank));
    if create_same(tier, &name, manifest)? {
        return Ok(());
    }
    Err(Error::Fenced {
        why: format!(
            "another process wrote {} with different content: check that only one job uses this \
             run",
            label(tier, &name)
        ),
    })
}

/// Marks a checkpoint on a node-local disk as complete. Such a disk holds only the shards of its own node, so
/// no process could learn from the disk alone that all ranks have saved.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn mark_complete(tier: &dyn Tier, key: &CheckpointKey) -> Result<()> {
    let body = format!("{{\"format\":{}}}", crate::format::record::FORMAT);
    tier.create(&key.file(COMPLETE_MARK), &crate::format::record::seal(body.as_bytes())).map(drop)
}

/// Marks a checkpoint whose weights contain NaN or infinity. Retention then keeps the
/// newest checkpoint without them.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn mark_non_finite(
    tier: &dyn Tier,
    key: &CheckpointKey,
    tensors: &[String],
) -> Result<()> {
    let text = serde_json::json!({ "format": crate::format::record::FORMAT, "tensors": tensors });
    let bytes = crate::format::record::seal(text.to_string().as_bytes());
    tier.create(&key.file(NON_FINITE), &bytes).map(drop)
}

/// Reads the seal, if the checkpoint has one.
///
/// # Errors
/// The seal is damaged, or the tier did not answer.
pub(crate) fn read_seal(tier: &dyn Tier, key: &CheckpointKey) -> Result<Option<Seal>> {
    let name = key.file(SEAL);
    match find_record(tier, &name)? {
        Some(bytes) => Seal::decode(&bytes, &label(tier, &name), key).map(Some),
        None => Ok(None),
    }
}

/// The result of [`gather`].
#[derive(Debug)]
pub enum Gathered {
    /// Every rank has a manifest, so the checkpoint can be sealed.
    Complete(Complete),
    /// These ranks have no manifest yet.
    Missing(Vec<u32>),
    /// The ranks disagree about replicated tensors. One sentence for each difference.
    Differ(Vec<String>),
    /// A tombstone is there: the checkpoint is being deleted.
    Deleted,
}

/// Proof that every manifest of a checkpoint was read and checked.
#[derive(Debug)]
pub struct Complete {
    first: Identity,
    lines: Vec<SealedShard>,
    /// Tensors that contain NaN or infinity, as named by the first rank that names any.
    non_finite: Vec<String>,
}

/// A checkpoint that is sealed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    /// The checkpoint.
    pub(crate) key: CheckpointKey,
}

/// What [`gather`] needs of one manifest.
struct GatheredShard {
    file: String,
    line: SealedShard,
    identity: Identity,
    facts: ShardFacts,
    non_finite: Vec<String>,
}

/// Reads the manifests of all `savers` and checks that they belong together.
///
/// # Errors
/// A manifest is damaged, or two of them differ in run or saving ranks.
pub fn gather(tier: &dyn Tier, key: &CheckpointKey, savers: &[u32]) -> Result<Gathered> {
    let listing = TierListing::of(tier, key)?;
    if listing.deleted {
        return Ok(Gathered::Deleted);
    }
    let missing = listing.missing(savers);
    if !missing.is_empty() {
        return Ok(Gathered::Missing(missing));
    }
    // Each manifest is dropped after it was read. With thousands of ranks, all of them together would take
    // too much memory.
    let read = |rank: &u32| -> Result<GatheredShard> {
        let name = key.manifest(Rank(*rank));
        let bytes = read_record(tier, &name)?;
        let file = label(tier, &name);
        // The seal covers the manifest as it is stored, which may be the form for a compressed payload.
        let line = SealedShard::of(*rank, &bytes);
        let (manifest, _) = decode_any(outline::decode, bytes, &file, key, Rank(*rank))?;
        let facts = ShardFacts::of(&manifest);
        let identity = Identity { savers: Vec::new(), ..manifest.identity };
        Ok(GatheredShard { file, line, identity, facts, non_finite: manifest.non_finite })
    };
    let shards = try_parallel_map(parallel_requests(tier), savers, read)?;
    let Some(first) = shards.first() else {
        return Err(Error::Bug("tried to commit a checkpoint that has no ranks".into()));
    };
    let expected = ShardFacts { savers: ranges(savers).into(), ..first.facts.clone() };
    for shard in &shards {
        shard.facts.fits(&expected).map_err(|why| Error::damaged(&shard.file, why))?;
    }
    if !digests_match(shards.iter().map(|shard| &*shard.facts.replicated)) {
        let differences = differences_in(tier, key, savers)?;
        if !differences.is_empty() {
            return Ok(Gathered::Differ(differences));
        }
    }
    let first = first.identity.clone();
    let named = shards.iter().find(|shard| !shard.non_finite.is_empty());
    let non_finite = named.map_or_else(Vec::new, |shard| shard.non_finite.clone());
    let lines = shards.into_iter().map(|shard| shard.line).collect();
    Ok(Gathered::Complete(Complete { first, lines, non_finite }))
}

/// Compares the replicated tensors of all ranks by their manifests.
fn differences_in(tier: &dyn Tier, key: &CheckpointKey, savers: &[u32]) -> Result<Vec<String>> {
    let read = |rank: &u32| -> Result<ShardManifest> {
        let (mut manifest, _) = read_outline(tier, key, Rank(*rank))?;
        manifest.tensors = Vec::new();
        Ok(manifest)
    };
    Ok(differences(&try_parallel_map(parallel_requests(tier), savers, read)?))
}

impl Complete {
    /// Writes the seal, one small file that is created only if absent and has the same
    /// bytes whoever writes it.
    ///
    /// # Errors
    /// The tier did not answer (the seal may exist or not, so call again), a tombstone appeared meanwhile,
    /// or a different seal exists.
    pub fn seal(self, tier: &dyn Tier) -> Result<Sealed> {
        let seal = Seal::over(&self.first, self.lines);
        let key = CheckpointKey::new(crate::ids::Step(seal.step), &seal.attempt);
        let name = key.file(SEAL);
        // Write this mark before the seal, because retention reads both and must not
        // count this checkpoint as finite.
        if !self.non_finite.is_empty() {
            mark_non_finite(tier, &key, &self.non_finite)?;
        }
        if !create_same(tier, &name, &seal.encode()?)? {
            return Err(Error::damaged(
                label(tier, &name),
                "it does not match the shards of the checkpoint",
            ));
        }
        // A collector may have written its tombstone after `gather` listed the directory. That collector
        // found no seal to delete, so delete ours here. If it has finished, the tombstone is gone too, and so
        // are the manifests. A listing may lag, so a manifest that it lacks is looked for by name.
        let listing = TierListing::of(tier, &key)?;
        let is_gone = match seal.ranks().find(|rank| !listing.has(*rank)) {
            Some(rank) => find_record(tier, &key.manifest(rank))?.is_none(),
            None => false,
        };
        if listing.deleted || is_gone {
            tier.delete(&name)?;
            return Err(Error::Fenced { why: format!("{key} is being deleted") });
        }
        Ok(Sealed { key })
    }
}
