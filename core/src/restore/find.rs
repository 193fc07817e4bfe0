//! Finds the copies of one shard in some tiers, and copies it to another tier.
//!
//! # Invariants
//!
//! - A tier that does not answer, or has begun to delete the checkpoint, hides no copy in another one.
//! - Every chunk is checked while it is copied, and the manifest is written last.

use std::sync::Arc;

use super::shard::ShardReader;
use crate::{
    catalog::{
        commit::{TierListing, publish_shard},
        copies::{BadCopy, ShardCopy, copies},
        survey::{CheckpointListing, listing_for},
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{Id, Rank},
    tier::{Tier, TierKind, payload::ObservedPayload},
    util::events::EventLog,
};

/// What some tiers have of a shard.
pub(crate) struct Found {
    key: CheckpointKey,
    rank: Rank,
    pub(crate) tiers: Vec<Arc<dyn Tier>>,
    pub(crate) good: Vec<ShardCopy>,
    pub(crate) bad: Vec<BadCopy>,
    /// Whether any tier has a file of the checkpoint, and is not deleting it.
    pub(crate) has_checkpoint: bool,
    pub(crate) deleted_in: Vec<TierKind>,
    /// The error of a tier that could not be listed.
    pub(crate) silent: Option<Error>,
}

/// A shard of a run, if that is known.
#[derive(Clone, Copy)]
pub(crate) struct Wanted<'a>(
    pub(crate) &'a CheckpointKey,
    pub(crate) Rank,
    pub(crate) Option<&'a Id>,
);

impl Wanted<'_> {
    /// Searches `tiers`, nearest first.
    pub(crate) fn find(self, tiers: impl IntoIterator<Item = Arc<dyn Tier>>) -> Result<Found> {
        let tiers = Vec::from_iter(tiers);
        let mut deleted_in = Vec::new();
        let mut silent = None;
        let mut listings = vec![TierListing::default(); tiers.len()];
        for (tier, known) in tiers.iter().zip(&mut listings) {
            match listing_for(&**tier, self.0, self.1) {
                Ok(listing) if listing.deleted => deleted_in.push(tier.kind()),
                Ok(listing) => *known = listing,
                Err(e) => silent = Some(e),
            }
        }
        Ok(Found { deleted_in, silent, ..self.check(tiers, listings)? })
    }

    /// The same for tiers of one type. The copies have their indices.
    pub(crate) fn find_on<T: Tier + 'static>(self, tiers: &[Arc<T>]) -> Result<Found> {
        self.find(tiers.iter().map(|tier| tier.clone() as _))
    }

    /// Asks one tier by name, without a listing.
    pub(crate) fn open(self, tier: Arc<dyn Tier>) -> Result<Found> {
        self.check(vec![tier], vec![TierListing { manifests: vec![self.1], ..Default::default() }])
    }

    fn check(self, tiers: Vec<Arc<dyn Tier>>, listings: Vec<TierListing>) -> Result<Found> {
        let Self(key, rank, run_id) = self;
        let has_checkpoint = !listings.iter().all(TierListing::is_empty);
        let listed = CheckpointListing { key: key.clone(), listings };
        let (good, bad) =
            copies(&Vec::from_iter(tiers.iter().map(|it| &**it)), &listed, rank, run_id)?;
        let key = listed.key;
        let deleted_in = Vec::new();
        Ok(Found { key, rank, tiers, good, bad, has_checkpoint, deleted_in, silent: None })
    }
}

impl Found {
    /// A reader of the good copies. Without one, a tier that has not answered is an error.
    pub(crate) fn reader(self, log: &EventLog) -> Result<Option<ShardReader>> {
        if self.good.is_empty() {
            return self.silent.map_or(Ok(None), Err);
        }
        Ok(Some(ShardReader::of(
            self.key,
            self.rank,
            self.tiers,
            (self.good, self.bad),
            log.clone(),
        )))
    }

    /// The same, if the shard is lost without one.
    pub(crate) fn require(self, log: &EventLog) -> Result<ShardReader> {
        let why = Vec::from_iter(self.bad.iter().map(|bad| &*bad.why)).join("; ");
        let why = if why.is_empty() { "no tier has the shard".into() } else { why };
        let lost = Error::Lost { step: self.key.step, rank: self.rank, why };
        self.reader(log)?.ok_or(lost)
    }
}

impl ShardReader {
    pub(crate) fn wanted(&self) -> Wanted<'_> {
        Wanted(&self.key, self.rank, Some(&self.manifest().identity.run_id))
    }

    /// This reader with further copies, which are read last. Fails if there are none in that `place`.
    pub(crate) fn with(&self, more: impl IntoIterator<Item = Found>, place: &str) -> Result<Self> {
        let mut all = self.clone();
        let mut silent = None;
        for found in more {
            all.add_copies((found.tiers, found.good));
            silent = silent.or(found.silent);
        }
        let what = format!("{}'s shard of {} {place}", self.rank, self.key);
        (all.copies.len() > self.copies.len())
            .then_some(all)
            .ok_or(silent.unwrap_or(Error::NotFound { what }))
    }

    /// Copies the shard. `on_block` gets the offset and the bytes of each block, and may stop the copy.
    pub(crate) fn copy_to(
        &self,
        tier: &dyn Tier,
        on_block: impl Fn(u64, &[u8]) -> Result<()> + Sync,
    ) -> Result<()> {
        let identity = &self.manifest().identity;
        let payload = self.payload();
        let name = self.key.file(&self.manifest().payload.file);
        let receipt = tier.put(&name, &ObservedPayload::new(&payload, on_block))?;
        publish_shard(tier, identity, self.manifest_bytes(), receipt)
    }
}
