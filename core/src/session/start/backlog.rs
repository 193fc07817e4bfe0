//! Finds the kept steps (`persist::kept`) that were still on their way to disk or to the bucket when the
//! last start, or the last agent, ended.
//!
//! # Invariants
//!
//! - The result follows from the recorded settings, the pins and the checkpoints themselves, so it needs
//!   nothing that the earlier process knew.
//! - Only steps of this start's lineage count, and only those that this start would not let a lane skip.
//! - All ranks learn of each step that their disks would otherwise delete.
//! - No failure here stops a start, and a bucket that does not answer delays it by seconds only.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts},
        availability::{Availability, availability},
        commit::TierListing,
        holds::{Hold, Holds, holds_if_stored, keeps_old_steps, users_tags},
        notes::Notes,
        retention::pins,
        seal_notes::SealNotes,
        survey::{CheckpointListing, InBucket, survey},
    },
    cluster::{
        decisions::Decisions,
        inventory::{Inventory, PeersTier},
    },
    config::retention::Rules,
    error::Result,
    format::{
        manifest::head::Head,
        paths::{CheckpointKey, SEAL},
    },
    ids::Rank,
    persist::{
        earlier::BacklogStep,
        kept::{Reason, head_in, pin_follows_schedule},
    },
    session::context::RankStorage,
    tier::Tier,
    util::{parallel::try_parallel_map, thread},
};

/// Of the steps that the disk keeps for ever, the newest so many get rounds, and the leader catches up on the
/// others. A bucket that is new or away seems to lack them all, and they would delay this start's steps.
const SHARED_MAX: usize = 16;

/// The bucket gets one request for each kept step that a node has, and so many at once.
const PARALLEL: usize = 32;

/// The trainer waits for the search, and requests to a bucket that is away are retried for a minute.
const BUCKET_WITHIN: Duration = Duration::from_secs(5);

/// For the leader of a new start: finds the backlog, and records it at once. In a shared directory the other
/// ranks go on as soon as the leader has claimed its rank, and an agent may evict for the leader's restore.
pub(super) fn take_over(
    storage: &RankStorage,
    record: &AttemptRecord,
    others: Option<Arc<Inventory>>,
) -> Vec<BacklogStep> {
    let backlog = record.parent.map(|_| find(storage, record, others.as_ref())).unwrap_or_default();
    let config = &storage.config;
    let decisions = match &storage.peers {
        // Also for a single rank, because the agents of other nodes ask.
        Some(peers) => Decisions::spread_from(peers.cluster.local_decisions(config, record)),
        None => Decisions::new(&config.decisions_root(), &record.attempt, config.is_lone()),
    };
    // The persister records it again, and reports an error.
    let is_recorded = BacklogStep::record_all(&backlog, &decisions).is_ok();
    if is_recorded && record.parent.is_some() && storage.peers.is_some() {
        let _ = decisions.backlog.end(); // Without it, the agent takes every earlier step for a kept one.
    }
    backlog
}

/// For the leader: the backlog of the start `record`. `others` is what the other nodes have.
pub(crate) fn find(
    storage: &RankStorage,
    record: &AttemptRecord,
    others: Option<&Arc<Inventory>>,
) -> Vec<BacklogStep> {
    let remotes = others.map(PeersTier::both);
    let mut tiers = vec![&*storage.ram, &*storage.disk];
    tiers.extend(remotes.iter().flatten().map(|tier| tier as &dyn Tier));
    Search { storage, record, tiers, is_bucket_away: false.into() }.run().unwrap_or_else(|e| {
        let text = format!(
            "could not check whether pinned, best or keep_every steps still have to be copied to \
             disk or to the bucket: {}",
            e.chain()
        );
        storage.event_log.warn("not_kept", None, text);
        Vec::new()
    })
}

struct Search<'a> {
    storage: &'a RankStorage,
    record: &'a AttemptRecord,
    /// This node's RAM and disk, then those of the other nodes.
    tiers: Vec<&'a dyn Tier>,
    is_bucket_away: AtomicBool,
}

/// A checkpoint of the lineage, and the ranks that saved it.
type Candidate = (CheckpointListing, Vec<u32>);

impl Search<'_> {
    fn run(&self) -> Result<Vec<BacklogStep>> {
        let storage = self.storage;
        let config = &storage.config.in_force(self.record.retention.as_ref());
        let mut pinned = pins(&*storage.disk)?;
        pinned.extend(self.ask_bucket(pins).into_iter().flatten());
        let has_nan = self.parent_has_nan();
        let of_disk = config.disk_rules();
        let of_bucket = config.bucket_rules();
        let reads_heads = has_nan || self.has_tags()?;
        if !of_bucket.iter().chain([&of_disk]).any(keeps_old_steps)
            && pinned.is_empty()
            && !reads_heads
        {
            return Ok(Vec::new());
        }
        let attempts = Attempts::load(&self.tiers[..2])?;
        let candidates = self.candidates(&attempts)?;
        let held = self.holds(&of_disk, &candidates, &attempts, reads_heads)?;
        let mut backlog = Vec::new();
        for candidate @ (found, savers) in &candidates {
            let key = &found.key;
            let step = found.key.step.0;
            let keeps = config.bucket.as_ref().is_some_and(|it| it.keeps(step));
            let has = |hold| held.get(key).is_some_and(|all| all.contains(&hold));
            let is_due = step.is_multiple_of(config.disk_every) || config.singles_out(step);
            let is_promoted = held
                .get(key)
                .into_iter()
                .flatten()
                .any(|hold| Reason::for_hold(*hold) == Some(Reason::Promoted));
            let (reason, for_bucket) = match () {
                () if has(Hold::Best) => (Reason::Best, storage.bucket.is_some()),
                () if is_promoted => (Reason::Promoted, storage.bucket.is_some()),
                () if pinned.contains(key) => {
                    let is_scheduled =
                        config.bucket.as_ref().map(|it| keeps || step.is_multiple_of(it.every));
                    let is_due = |it| it || !pin_follows_schedule(&self.tiers, key, savers[0]);
                    (Reason::Pinned, is_scheduled.is_some_and(is_due))
                }
                () if keeps || (is_due && has(Hold::Multiple)) => (Reason::Multiple, keeps),
                () if has(Hold::LastFinite) => (Reason::LastFinite, false),
                () => continue,
            };
            let for_disk =
                !found.sealed() && !config.is_bucket_only() && !self.is_parent_in_bucket(key);
            if for_disk || for_bucket {
                let step =
                    BacklogStep { key: key.clone(), reason, for_disk, for_bucket, is_shared: true };
                backlog.push((candidate, step));
            }
        }
        let mut backlog = try_parallel_map(PARALLEL, &backlog, |(candidate, step)| {
            let for_bucket = step.for_bucket && !self.is_uploaded(step.key.clone());
            Ok((*candidate, BacklogStep { for_bucket, ..step.clone() }))
        })?;
        backlog.retain(|(_, step)| step.for_disk || step.for_bucket);
        let mut permanent = 0;
        for ((found, _), step) in &mut backlog {
            let is_multiple = held.get(&step.key).is_some_and(|all| all.contains(&Hold::Multiple));
            if found.sealed() && (is_multiple || pinned.contains(&step.key)) {
                permanent += 1;
                step.is_shared = permanent <= SHARED_MAX;
            }
        }
        let checked =
            try_parallel_map(PARALLEL, &backlog, |(found, step)| self.check(found, step))?;
        Ok(checked.into_iter().flatten().collect())
    }

    /// Asks for the seal by name first, because the listing of a large job has many pages.
    fn is_uploaded(&self, key: CheckpointKey) -> bool {
        let has = move |bucket: &dyn Tier| match bucket.open(&key.file(SEAL)) {
            Ok(_) => Ok(true),
            Err(_) => TierListing::of(bucket, &key).map(|there| there.sealed || there.deleted),
        };
        self.ask_bucket(has) == Some(true)
    }

    /// `None` if there is no bucket, or it does not answer in time. The bucket's lane reports the reason.
    fn ask_bucket<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&dyn Tier) -> Result<T> + Send + 'static,
    ) -> Option<T> {
        let is_away = self.is_bucket_away.load(Ordering::Relaxed);
        let bucket = self.storage.bucket.clone().filter(|_| !is_away)?;
        let (sender, answer) = mpsc::channel();
        thread::spawn("tierkeep-ask", move || drop(sender.send(ask(&*bucket)))).ok()?;
        let answer = answer.recv_timeout(BUCKET_WITHIN);
        self.is_bucket_away.fetch_or(answer.is_err(), Ordering::Relaxed);
        answer.ok()?.ok()
    }

    /// The checkpoints of the lineage that have shards on some node, newest first.
    fn candidates(&self, attempts: &Attempts) -> Result<Vec<Candidate>> {
        let lineage = attempts.lineage_of(&self.record.attempt);
        let notes = SealNotes::new(&self.storage.config, self.record.attempt);
        let counts = |found: &CheckpointListing| {
            let has_shards = found.listings.iter().any(|listing| !listing.manifests.is_empty());
            let is_deleted = found.deleted() || (!found.sealed() && notes.is_deleted(&found.key));
            has_shards && lineage.contains(&found.key) && !is_deleted
        };
        let with_savers = |found: CheckpointListing| {
            let savers = attempts.find_or_rebuild(&found.key.attempt)?.savers;
            (!savers.is_empty()).then_some((found, savers))
        };
        Ok(survey(&self.tiers)?.into_iter().rev().filter(counts).filter_map(with_savers).collect())
    }

    /// Returns `step`, or warns if it has lost shards. The collector checks the steps that are not shared.
    fn check(
        &self,
        (found, savers): &Candidate,
        step: &BacklogStep,
    ) -> Result<Option<BacklogStep>> {
        // Nodes that only share a folder do not see each other's RAM. Their seal checks the shards.
        let may_be_elsewhere = self.storage.peers.is_none() && *savers == self.record.savers;
        let is_complete = !step.is_shared
            || (may_be_elsewhere && savers.len() > 1)
            || matches!(
                availability(&self.tiers, found, Some(&self.record.run_id))?.0,
                Availability::Complete(_)
            );
        // A node may have kept a stale shard of a step that only the bucket had to keep.
        if !is_complete && !self.is_uploaded(step.key.clone()) {
            let number = step.key.step.0;
            let why = step.reason.in_words();
            let tier = if step.for_disk { "disk" } else { "bucket" };
            let text = format!(
                "step {number} {why}, but it cannot be copied to the {tier}: some shards are lost"
            );
            self.storage.event_log.warn("not_kept", Some(number), text);
        }
        Ok(is_complete.then(|| step.clone()))
    }

    /// Why the disk would keep each of `candidates`, if it had them all.
    fn holds(
        &self,
        rules: &Rules,
        candidates: &[Candidate],
        attempts: &Attempts,
        reads_heads: bool,
    ) -> Result<Holds> {
        let notes = Notes::of(&[&*self.storage.disk])?;
        let mut steps = BTreeMap::new();
        for (found, savers) in candidates {
            let mut head = Head::default();
            if reads_heads || rules.best.is_some() {
                head = head_in(&self.tiers, &found.key, savers[0]);
                notes.add_to(&found.key, Rank(savers[0]), &mut head.meta)?;
            }
            head.has_non_finite |= found.non_finite();
            steps.insert(found.key.clone(), head);
        }
        Ok(holds_if_stored(rules, attempts, &self.record.attempt, &steps))
    }

    /// Whether a step that may not have reached all tiers has a tag, judged by this node's newest ones.
    fn has_tags(&self) -> Result<bool> {
        let here = &self.tiers[..if self.storage.bucket.is_some() { 2 } else { 1 }];
        let rank = self.storage.config.rank;
        let notes = Notes::of(&[&*self.storage.disk])?;
        for found in survey(here)?.iter().rev().take(SHARED_MAX) {
            let mut meta = head_in(here, &found.key, rank).meta;
            notes.add_to(&found.key, Rank(rank), &mut meta)?;
            if users_tags(&meta).next().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Judged by the leader's shard, if this node has it.
    fn parent_has_nan(&self) -> bool {
        let here = &self.tiers[..2];
        let rank = self.storage.config.rank;
        self.record.parent.is_some_and(|parent| head_in(here, &parent.key(), rank).has_non_finite)
    }

    fn is_parent_in_bucket(&self, key: &CheckpointKey) -> bool {
        self.record.parent.is_some_and(|parent| parent.key() == *key)
            && matches!(self.record.parent_in_bucket, Some(InBucket::Sealed | InBucket::Complete))
    }
}
