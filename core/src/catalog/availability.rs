//! Whether the checkpoints that tiers list can be restored.
//!
//! # Invariants
//!
//! - A checkpoint is complete if, for every saving rank, some tier has a good copy of the shard, and the
//!   ranks agree about replicated tensors.
//! - To decide this, one good copy of each shard is enough. Where a tier can check its shards itself
//!   ([`Tier::check_shards`]), no manifest is read here.
//! - A tier that does not answer is an error, never a missing shard.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    catalog::{
        commit::TierListing,
        copies::{BadCopy, CopyFinder},
        survey::{CheckpointListing, list_lost_payloads, recheck_by_name, unless_a_file},
    },
    error::Result,
    format::{
        manifest::{
            Meta, ShardManifest,
            facts::ShardFacts,
            manifest_label,
            replicated::{differences, differences_in_words, digests_match},
        },
        paths::CheckpointKey,
        ranks,
    },
    ids::{Id, Rank},
    tier::{CheckedShards, Tier, TierKind, label, read_outline},
    util::parallel::{parallel_map, try_parallel_map},
};

/// Whether a checkpoint can be restored.
#[derive(Clone, Debug)]
pub enum Availability {
    /// Every shard has a good copy. Contains the ranks that saved.
    Complete(Vec<u32>),
    /// The checkpoint cannot be restored. One sentence for each reason.
    Broken(Vec<String>),
    /// These ranks have not published their shards. Empty if no rank has.
    Unfinished(Vec<u32>),
    /// The checkpoint is being deleted.
    Deleted,
}

/// The copies of one rank's shard in all tiers.
#[derive(Clone, Debug)]
pub struct ShardLook {
    /// The rank.
    pub rank: Rank,
    /// Tiers that have a good manifest and a payload of the right length, nearest first.
    pub good: Vec<TierKind>,
    /// The other copies, each with what is wrong.
    pub bad: Vec<BadCopy>,
    /// Length of the payload in bytes, or 0 if no copy is good.
    pub bytes: u64,
}

/// Everything that the manifests of one checkpoint say.
#[derive(Clone, Debug)]
pub struct CheckpointReport {
    /// Whether it can be restored.
    pub reach: Availability,
    /// Every rank that has a manifest in some tier, in ascending order.
    pub shards: Vec<ShardLook>,
    /// When the last rank saved, in ms since 1970 by that rank's wall clock. 0 if unknown.
    pub(crate) saved_unix_ms: u64,
    /// Metrics and tags of the lowest rank that has a good copy.
    pub(crate) meta: Meta,
}

impl CheckpointReport {
    pub(crate) fn new(reach: Availability) -> Self {
        Self { reach, shards: Vec::new(), saved_unix_ms: 0, meta: Meta::default() }
    }
}

/// Checks whether one checkpoint can be restored. Does not read payloads.
///
/// # Errors
/// A tier did not answer, or holds a newer format.
pub(crate) fn reach(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
) -> Result<Availability> {
    availability(tiers, found, run_id).map(|(reach, _)| reach)
}

/// What is known about a checkpoint besides its [`Availability`].
#[derive(Default)]
pub(crate) struct Details {
    pub(crate) run: Option<Id>,
    /// It is broken only because no tier has some of its shards.
    pub(crate) only_lacks_shards: bool,
}

/// Whether a checkpoint can be restored. Checks one good copy of each shard, because further
/// copies would double the work and not change the result.
pub(crate) fn availability(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
) -> Result<(Availability, Details)> {
    let (reach, details) = inspect_settled(tiers, found, run_id, |found, finder| {
        let shards = check_all(tiers, found, run_id, &finder)?;
        decide(found, &shards, || {
            // The digests differ or are missing. Only the manifests show whether the tensors do.
            let with = |(rank, shard): (&Rank, &Checked)| {
                shard.as_ref().is_ok_and(|facts| !facts.replicated.is_empty()).then_some(*rank)
            };
            let ranks: Vec<Rank> = shards.iter().filter_map(with).collect();
            let read = finder.copies_of(&ranks)?.into_iter();
            let first: Vec<_> = read.filter_map(|(good, _)| good.into_iter().next()).collect();
            Ok(differences(first.iter().map(|copy| &*copy.manifest)))
        })
    })?;
    Ok((reach, details.unwrap_or_default()))
}

/// Checks the manifest and the payload length of every copy of one checkpoint's shards.
/// Does not read payloads.
///
/// # Errors
/// A tier did not answer, or holds a newer format.
pub fn look(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
) -> Result<CheckpointReport> {
    let (reach, report) =
        inspect_settled(tiers, found, run_id, |found, finder| look_once(tiers, found, &finder))?;
    Ok(CheckpointReport { reach, ..report.unwrap_or(CheckpointReport::new(Availability::Deleted)) })
}

/// How often a checkpoint is listed again if it changes while it is being checked.
const LISTED_AGAIN: usize = 3;

/// Inspects a checkpoint, and lists it again if it does not seem complete. When a job ends, each rank removes
/// its shard from RAM once the shard is on disk. If the disk was listed before that and RAM is read after it,
/// the shard seems to be in neither. Only this node's RAM and disk are listed again.
///
/// Returns no details for a checkpoint that is being deleted.
fn inspect_settled<T>(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
    inspect: impl Fn(&CheckpointListing, CopyFinder<'_>) -> Result<(Availability, T)>,
) -> Result<(Availability, Option<T>)> {
    let mut found = found.clone();
    for turn in 0.. {
        super::survey::drop_deleted_copy(tiers, &mut found.listings);
        if found.deleted() {
            return Ok((Availability::Deleted, None));
        }
        let mut rechecked = found.clone();
        let mut seals = Vec::new();
        for (index, (tier, listing)) in tiers.iter().zip(&mut rechecked.listings).enumerate() {
            seals.extend(recheck_by_name(*tier, &found.key, listing)?.map(|seal| (index, seal)));
            list_lost_payloads(*tier, &found.key, listing);
        }
        let finder = CopyFinder::new(tiers, &rechecked, run_id).with_seals(seals);
        let (reach, details) = inspect(&rechecked, finder)?;
        let before = found.listings.clone();
        if turn < LISTED_AGAIN && !matches!(reach, Availability::Complete(_)) {
            for (tier, listing) in tiers.iter().zip(&mut found.listings) {
                if matches!(tier.kind(), TierKind::Ram | TierKind::Disk) {
                    *listing = unless_a_file(TierListing::of(*tier, &found.key))?;
                }
            }
        }
        if found.listings == before {
            return Ok((reach, Some(details)));
        }
    }
    unreachable!("the last turn lists nothing again")
}

/// Every rank that has a manifest in some tier, in ascending order.
fn ranks_of(found: &CheckpointListing) -> Vec<Rank> {
    let mut ranks: Vec<Rank> =
        found.listings.iter().flat_map(|listing| &listing.manifests).copied().collect();
    ranks.sort_unstable();
    ranks.dedup();
    ranks
}

/// What the first good copy of a shard says, or why no copy is good.
type Checked = Result<Arc<ShardFacts>, Vec<String>>;

/// Checks one good copy of each shard, tier by tier: each tier gets only the shards that have no good copy in
/// the tiers before it.
fn check_all(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
    finder: &CopyFinder<'_>,
) -> Result<BTreeMap<Rank, Checked>> {
    let mut shards: BTreeMap<Rank, Checked> = BTreeMap::new();
    let mut left = ranks_of(found);
    for (index, tier) in tiers.iter().enumerate() {
        let here: Vec<Rank> =
            left.iter().copied().filter(|rank| found.listings[index].has(*rank)).collect();
        if here.is_empty() {
            continue;
        }
        let mut checked = tier.check_shards(&found.key, &here)?.unwrap_or_default();
        let unchecked: Vec<Rank> =
            here.iter().copied().filter(|rank| !checked.contains_key(rank)).collect();
        checked.extend(read_all(finder, index, &unchecked)?);
        for (rank, shard) in checked {
            let why = match shard {
                Ok(facts) if run_id.is_none_or(|id| *id == facts.run_id) => {
                    shards.insert(rank, Ok(facts));
                    continue;
                }
                Ok(facts) => {
                    let file = label(*tier, &manifest_label(&found.key, rank));
                    format!("{file} is damaged: it belongs to another run, {}", facts.run_id)
                }
                Err(why) => why,
            };
            if let Err(all) = shards.entry(rank).or_insert_with(|| Err(Vec::new())) {
                all.push(format!("{rank}, {}: {why}", tier.kind()));
            }
        }
        left.retain(|rank| !matches!(shards.get(rank), Some(Ok(_))));
    }
    Ok(shards)
}

/// Reads the manifests of these ranks in one tier.
fn read_all(finder: &CopyFinder<'_>, index: usize, ranks: &[Rank]) -> Result<CheckedShards> {
    let read = |rank: &Rank| {
        let read = finder.read(index, *rank, false)?;
        Ok((*rank, read.map(|(manifest, _)| Arc::new(ShardFacts::of(&manifest)))))
    };
    try_parallel_map(finder.threads(ranks.len()), ranks, read)
        .map(|checked| checked.into_iter().collect())
}

/// Checks the shards of these ranks in one tier, for another node that asks. A shard that this version of
/// tierkeep cannot read is not in the result: the other node may be newer, and reads it itself.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn check_in(
    tier: &dyn Tier,
    key: &CheckpointKey,
    ranks: &[Rank],
) -> Result<CheckedShards> {
    let listing = TierListing::of(tier, key)?;
    let here: Vec<Rank> = ranks.iter().copied().filter(|rank| listing.has(*rank)).collect();
    let tiers = [tier];
    let found = CheckpointListing { key: key.clone(), listings: vec![listing] };
    let finder = CopyFinder::new(&tiers, &found, None);
    let one = |rank: &Rank| read_all(&finder, 0, &[*rank]).unwrap_or_default();
    Ok(parallel_map(finder.threads(here.len()), &here, one).into_iter().flatten().collect())
}

/// Decides from what is known about each shard. `differences` compares replicated tensors by their manifests.
fn decide(
    found: &CheckpointListing,
    shards: &BTreeMap<Rank, Checked>,
    differences: impl FnOnce() -> Result<Vec<String>>,
) -> Result<(Availability, Details)> {
    let mut first: Option<&ShardFacts> = None;
    let mut trouble = Vec::new();
    let mut reached = Vec::new();
    for (rank, shard) in shards {
        match shard {
            Ok(facts) => match facts.fits(first.get_or_insert(facts)) {
                Ok(()) => reached.push(rank.0),
                Err(why) => trouble.push(format!("{rank}: {why}")),
            },
            Err(why) => trouble.extend(why.iter().cloned()),
        }
    }
    if !trouble.is_empty() {
        return Ok((Availability::Broken(trouble), Details::default()));
    }
    let Some(first) = first else {
        let reach = if found.sealed() {
            Availability::Broken(vec!["no rank's shard is left in any tier".into()])
        } else {
            Availability::Unfinished(Vec::new())
        };
        return Ok((reach, Details { run: None, only_lacks_shards: found.sealed() }));
    };
    let savers = ranks::parse(&first.savers).unwrap_or_default();
    let missing: Vec<u32> =
        savers.iter().copied().filter(|r| reached.binary_search(r).is_err()).collect();
    let only_lacks_shards = !missing.is_empty() && found.sealed();
    let reach = match (missing.is_empty(), found.sealed()) {
        (true, _) => {
            let words = shards.values().flatten().map(|facts| &*facts.replicated);
            match if digests_match(words) { Vec::new() } else { differences()? } {
                list if list.is_empty() => Availability::Complete(savers),
                list => Availability::Broken(vec![differences_in_words(&list)]),
            }
        }
        // A seal exists, so the checkpoint was complete once. Its shards were removed later.
        (false, true) => {
            let why = |rank| format!("rank {rank}: its shard is missing in every tier");
            Availability::Broken(missing.iter().map(why).collect())
        }
        (false, false) => Availability::Unfinished(missing),
    };
    Ok((reach, Details { run: Some(first.run_id), only_lacks_shards }))
}

/// The same as [`look`], for tiers that check their shards on other nodes. Reads only the first manifest, and
/// those of shards that are not in `sizes`.
pub(crate) fn look_across(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
    sizes: Option<&BTreeMap<u32, u64>>,
) -> Result<CheckpointReport> {
    let finder = CopyFinder::new(tiers, found, run_id);
    let mut shards: BTreeMap<Rank, ShardLook> = BTreeMap::new();
    for (index, tier) in tiers.iter().enumerate().filter(|_| !found.deleted()) {
        let kind = tier.kind();
        let mut ranks = found.listings[index].manifests.clone();
        ranks.retain(|rank| shards.get(rank).is_none_or(|shard| !shard.good.contains(&kind)));
        let mut checked = tier.check_shards(&found.key, &ranks)?.unwrap_or_default();
        ranks.retain(|rank| !checked.contains_key(rank));
        checked.extend(read_all(&finder, index, &ranks)?);
        for (rank, checked) in checked {
            let shard = shards.entry(rank).or_insert(ShardLook {
                rank,
                good: vec![],
                bad: vec![],
                bytes: 0,
            });
            match checked {
                Ok(_) => shard.good.push(kind),
                Err(_) if finder.is_gone(kind, rank) => {}
                Err(why) => shard.bad.push(BadCopy { tier: kind, why }),
            }
        }
    }
    let mut report = CheckpointReport::new(reach(tiers, found, run_id)?);
    let mut meta = None;
    for shard in shards.values_mut().filter(|shard| !shard.good.is_empty()) {
        shard.good.sort_unstable();
        if let Some(bytes) = sizes.and_then(|all| all.get(&shard.rank.0)).filter(|_| meta.is_some())
        {
            shard.bytes = *bytes;
        } else if let Some(copy) = finder.copies(shard.rank)?.0.first() {
            shard.bytes = copy.manifest.payload.length;
            meta.get_or_insert_with(|| copy.manifest.meta.clone());
        }
    }
    report.meta = meta.unwrap_or_default();
    Ok(CheckpointReport {
        saved_unix_ms: report.meta.saved_unix_ms,
        shards: shards.into_values().collect(),
        ..report
    })
}

/// The same as [`look`] from one manifest, for a checkpoint that is sealed in a bucket and is nowhere else.
/// `sizes` are the listed lengths of its payloads. `None` if anything is unusual, or the lengths are unknown.
pub(crate) fn summarize(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    run_id: Option<&Id>,
    sizes: Option<&BTreeMap<u32, u64>>,
) -> Option<CheckpointReport> {
    let bucket = *tiers.last()?;
    let (listing, nearer) = found.listings.split_last()?;
    let is_only_in_bucket =
        bucket.kind() == TierKind::Object && nearer.iter().all(TierListing::is_empty);
    if !is_only_in_bucket || !listing.sealed || listing.deleted {
        return None;
    }
    let first = *listing.manifests.first()?;
    let (ShardManifest { identity, payload, meta, .. }, _) =
        read_outline(bucket, &found.key, first).ok()?;
    let shard = |&rank: &Rank| {
        listing.payloads.get(&rank).filter(|files| files.len() == 1)?;
        let bytes = if rank == first && payload.stored.is_some() {
            payload.length
        } else {
            *sizes?.get(&rank.0)?
        };
        Some(ShardLook { rank, good: vec![TierKind::Object], bad: Vec::new(), bytes })
    };
    let shards: Vec<_> = listing.manifests.iter().map(shard).collect::<Option<_>>()?;
    let is_sound = shards[0].bytes == payload.length
        && listing.missing(&identity.savers).is_empty()
        && run_id.is_none_or(|id| *id == identity.run_id);
    let reach = Availability::Complete(identity.savers);
    let saved_unix_ms = meta.saved_unix_ms;
    is_sound.then_some(CheckpointReport { reach, shards, saved_unix_ms, meta })
}

/// How many ranks are inspected in one batch. The manifests of a batch are in memory together.
const TOGETHER: usize = 64;

fn look_once(
    tiers: &[&dyn Tier],
    found: &CheckpointListing,
    finder: &CopyFinder<'_>,
) -> Result<(Availability, CheckpointReport)> {
    let mut look = CheckpointReport::new(Availability::Deleted);
    let mut shards = BTreeMap::new();
    let (mut first, mut replicated): (Option<Meta>, Vec<Arc<ShardManifest>>) = (None, Vec::new());
    for some in ranks_of(found).chunks(TOGETHER) {
        for (rank, (good, bad)) in some.iter().zip(finder.copies_of(some)?) {
            let copy = good.first();
            let checked = copy.map(|copy| Arc::new(ShardFacts::of(&copy.manifest)));
            let reason = |bad: &BadCopy| format!("{rank}, {}: {}", bad.tier, bad.why);
            shards.insert(*rank, checked.ok_or_else(|| bad.iter().map(reason).collect()));
            if let Some(ShardManifest { meta, .. }) = copy.map(|copy| &*copy.manifest) {
                look.saved_unix_ms = look.saved_unix_ms.max(meta.saved_unix_ms);
                first.get_or_insert_with(|| meta.clone());
            }
            replicated.extend(
                copy.filter(|copy| copy.manifest.replicated.is_some())
                    .map(|copy| copy.manifest.clone()),
            );
            look.shards.push(ShardLook {
                rank: *rank,
                good: good.iter().map(|copy| tiers[copy.tier].kind()).collect(),
                bytes: copy.map_or(0, |copy| copy.manifest.payload.length),
                bad: bad.into_iter().filter(|bad| !finder.is_gone(bad.tier, *rank)).collect(),
            });
        }
    }
    look.meta = first.unwrap_or_default();
    let compare = || Ok(differences(replicated.iter().map(|shard| &**shard)));
    let (reach, _) = decide(found, &shards, compare)?;
    Ok((reach, look))
}
