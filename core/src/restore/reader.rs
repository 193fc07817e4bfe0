//! Reads a run from outside the job, whether the job is running or not. The `tierkeep` command
//! and `tierkeep.load` use it.
//!
//! A [`Reader`] creates no attempt, takes no lock and repairs nothing. It writes only
//! pins, and removes marks.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::Path,
    sync::Arc,
};

pub use super::purpose::Purpose;
use crate::{
    catalog::{
        attempt::{Attempts, Lineage},
        availability::{
            Availability, CheckpointReport, ShardLook, availability, look, look_across, summarize,
        },
        commit::TierListing,
        copies::{BadCopy, ShardCopy, copies_of},
        folder_owner::are_of_other_url,
        notes::Notes,
        resume::ReadRun,
        resume_point::{ResumeRequest, lineage_of},
        retention,
        survey::{CheckpointListing, Survey, bad_mark_name, bad_marks, survey},
    },
    config,
    error::{Context, Error, Result},
    format::paths::{CheckpointKey, SLOTS_ON_DISK},
    ids::{Rank, Step},
    restore::{
        removal::entries,
        shard::{OtherShards, ShardReader},
        view::{Change, Cluster, ClusterView},
    },
    tier::{
        Tier, TierKind,
        disk::DiskTier,
        memory::{MemoryTier, slots::SLOTS},
        object::{
            self,
            address::{Options, is_url},
        },
    },
    util::{
        events::EventLog,
        lock::{is_held, start_lock_path},
    },
};

/// Read access to the tiers of one run.
#[derive(Clone, Debug)]
pub struct Reader {
    pub(crate) tiers: Vec<Arc<dyn Tier>>,
    /// Those of `tiers` that this process reads itself.
    pub(crate) local: Vec<Arc<dyn Tier>>,
    pub(crate) cluster: Option<Arc<dyn Cluster>>,
    pub(crate) view: Option<Arc<ClusterView>>,
    /// `None` if the caller has chosen the tiers.
    pub(crate) run: Option<ReadRun>,
}

/// Everything that a user may want to know about one checkpoint.
#[derive(Clone, Debug)]
pub struct StepInfo {
    /// The checkpoint.
    pub key: CheckpointKey,
    /// Whether the checkpoint can be restored.
    pub reach: Availability,
    /// True if some tier has the seal.
    pub sealed: bool,
    /// True if a resume may choose this checkpoint.
    pub in_lineage: bool,
    /// True if the checkpoint is pinned, so that retention never deletes it.
    pub pinned: bool,
    /// True if the weights contain NaN or infinity.
    pub non_finite: bool,
    /// For each tier, the ranks that have a manifest there.
    pub ranks: Vec<(TierKind, Vec<Rank>)>,
    /// The shards of all ranks that have a manifest in some tier.
    pub shards: Vec<ShardLook>,
    /// When the last rank saved, in ms since 1970 by that rank's wall clock. 0 if unknown.
    pub saved_unix_ms: u64,
    /// Metrics by name, from the lowest rank that has a good copy.
    pub metrics: BTreeMap<String, f64>,
    /// Tags, from the same rank.
    pub tags: Vec<String>,
    /// Ranks that once found no good copy of their shard. A resume skips this checkpoint.
    pub marked_bad: Vec<Rank>,
}

impl StepInfo {
    /// Bytes of all shards. Each shard counts once, however many copies it has.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shards.iter().fold(0, |sum, s| sum.saturating_add(s.bytes))
    }
}

/// A summary of a run. Damage to one part of the run does not hide the other parts.
#[derive(Debug)]
pub struct Overview {
    /// Every checkpoint, oldest first.
    pub steps: Vec<StepInfo>,
    /// The checkpoint that a resume would choose.
    pub resume: Option<CheckpointKey>,
    /// Newer checkpoints that a resume would skip, one sentence each.
    pub skipped: Vec<String>,
    /// Errors that left the lineage, or the choice of a resume, unknown.
    pub trouble: Vec<Error>,
}

/// The RAM tier of a job that has `disk=` beside this bucket. Its name depends on that folder.
fn ram_beside_a_disk(root: &Path, url: &Path, bucket: &dyn Tier) -> Result<Option<Arc<dyn Tier>>> {
    let prefix = config::bucket::short_name(url);
    let mut of_name = Vec::new();
    for (_, dir) in entries(root).filter(|(name, _)| name.starts_with(&prefix)) {
        let ram = MemoryTier::reader(&dir);
        let attempts = Attempts::load(&[&ram]).unwrap_or_default();
        // A copy of a run in another bucket has the same id.
        if let Some(newest) = attempts.newest()
            && !are_of_other_url(&attempts, &url.to_string_lossy())
        {
            of_name.push((newest.clone(), ram));
        }
    }
    if of_name.is_empty() {
        return Ok(None);
    }
    let wanted = Attempts::load(&[bucket])?.newest().map(|record| record.run_id);
    of_name.retain(|(record, _)| Some(record.run_id) == wanted);
    let newest = of_name.into_iter().max_by_key(|(record, _)| record.attempt.number);
    Ok(newest.map(|(_, ram)| Arc::new(ram) as Arc<dyn Tier>))
}

impl Reader {
    /// Opens the run at `destination`: its disk directory, and its RAM tier below `ram_root` (default: that
    /// of this user). `destination` may also be a directory of the RAM tier itself.
    ///
    /// # Errors
    /// Neither tier has such a directory.
    pub fn open(destination: &Path, ram_root: Option<&Path>) -> Result<Self> {
        Self::open_with(destination, ram_root, &Options::new())
    }

    /// Same as [`Reader::open`], for a destination that may be in a bucket (`s3://bucket/root/run`).
    /// `options` add to the settings in the environment.
    ///
    /// # Errors
    /// Those of [`Reader::open`], or the bucket does not answer or rejects the credentials.
    pub fn open_with(
        destination: &Path,
        ram_root: Option<&Path>,
        options: &Options,
    ) -> Result<Self> {
        Self::open_in(destination, ram_root, options, None)
    }

    /// The same, with the run's `bucket` if that is open already.
    pub(super) fn open_in(
        destination: &Path,
        ram_root: Option<&Path>,
        options: &Options,
        bucket: Option<Arc<dyn Tier>>,
    ) -> Result<Self> {
        let destination = &*config::absolute(destination)?;
        let root = config::ram_root(ram_root);
        let mut tiers: Vec<Arc<dyn Tier>> = Vec::new();
        let mut run = Some(ReadRun::new(destination, &root, options));
        let ram = config::ram_dir(&root, destination);
        let in_files = config::ram_dir(&destination.join(SLOTS_ON_DISK), destination);
        if is_dir(&ram)? {
            tiers.push(Arc::new(MemoryTier::reader(&ram)));
        } else if in_files.is_dir() {
            tiers.push(Arc::new(MemoryTier::reader(&in_files)));
        }
        if let Some(url) = destination.to_str().filter(|text| is_url(text)) {
            let bucket = bucket.map_or_else(|| object::open(url, options), Ok)?;
            if tiers.is_empty() {
                tiers.extend(ram_beside_a_disk(&root, destination, &*bucket)?);
            }
            if bucket.list("")?.is_empty() && tiers.is_empty() {
                let what =
                    format!("run {url} (it is neither in the bucket nor in {})", root.display());
                return Err(Error::NotFound { what });
            }
            tiers.push(bucket);
            return Ok(Self { run, ..Self::of(tiers) });
        }
        if destination.is_file() {
            return Err(Error::invalid(format!(
                "{} is a file: a run is a directory, such as ckpt/gpt",
                destination.display()
            )));
        }
        if is_ram_dir(destination, &root) {
            tiers = vec![Arc::new(MemoryTier::reader(destination))];
            run = None;
        } else if is_dir(destination)? {
            tiers.push(Arc::new(DiskTier::reader(destination)));
        }
        if tiers.is_empty() {
            return Err(Error::NotFound {
                what: format!(
                    "run {} (no such directory on disk, nor in {})",
                    destination.display(),
                    root.display()
                ),
            });
        }
        Ok(Self { run, ..Self::of(tiers) })
    }

    /// Creates a reader for tiers that are open already, nearest first.
    #[must_use]
    pub fn of(tiers: Vec<Arc<dyn Tier>>) -> Self {
        Self { local: tiers.clone(), tiers, cluster: None, view: None, run: None }
    }

    /// The tiers, nearest first.
    #[must_use]
    pub fn tiers(&self) -> Vec<&dyn Tier> {
        self.tiers.iter().map(|t| &**t).collect()
    }

    /// The tier that has the run's records, pins and marks: the disk or bucket, or RAM if there is neither.
    #[must_use]
    pub fn home(&self) -> &dyn Tier {
        let keeps = |kind| matches!(kind, TierKind::Disk | TierKind::Object);
        let home = self.local.iter().chain(&self.tiers).find(|t| keeps(t.kind()));
        &**home.unwrap_or(&self.tiers[0])
    }

    fn durable_first(&self) -> Vec<&dyn Tier> {
        // As for a resume, this node's records come before those of other nodes.
        let mut tiers: Vec<_> = self.tiers.iter().rev().collect();
        tiers.sort_by_key(|tier| !self.local.iter().any(|own| Arc::ptr_eq(own, tier)));
        tiers.into_iter().map(|tier| &**tier).collect()
    }

    /// The records of all attempts.
    ///
    /// # Errors
    /// A tier did not answer, or a record has a newer format.
    pub fn attempts(&self) -> Result<Attempts> {
        let tiers = self.durable_first();
        let mut attempts = Attempts::load(&tiers)?;
        let mut disks = tiers.clone();
        disks.retain(|tier| tier.kind() == TierKind::Disk);
        attempts.rebuild_missing(&tiers, &survey(&disks)?)?;
        Ok(attempts)
    }

    /// Whether agents or a lock show that the run's newest start is alive. A bucket by itself shows neither.
    ///
    /// # Errors
    /// The lock cannot be read.
    pub fn is_running(&self, attempts: &Attempts) -> Result<bool> {
        let disk = self.records();
        match attempts.newest() {
            _ if self.spread().is_some() => Ok(self.is_live()),
            Some(record) if disk.kind() == TierKind::Disk => {
                is_held(&start_lock_path(Path::new(&disk.address()), &record.attempt.id))
            }
            _ => Ok(false),
        }
    }

    /// All checkpoints that the tiers list, the attempts, and the lineage.
    ///
    /// # Errors
    /// A tier did not answer, or the lineage is unknown because a record is damaged.
    pub fn survey(&self) -> Result<(Vec<CheckpointListing>, Attempts, Lineage)> {
        let found = survey(&self.tiers())?;
        let attempts = self.attempts()?;
        let lineage = lineage_of(&self.tiers(), &found, &attempts)?;
        Ok((found, attempts, lineage))
    }

    /// Every checkpoint, oldest first.
    ///
    /// # Errors
    /// A tier did not answer, or the lineage is unknown because a record is damaged.
    pub fn steps(&self) -> Result<Vec<StepInfo>> {
        let (found, attempts, lineage) = self.survey()?;
        self.infos(&found, attempts.newest().map(|r| &r.run_id), &lineage, |_| None)
    }

    /// Every checkpoint, and the one that a resume would choose. Errors about the lineage go into the result.
    ///
    /// # Errors
    /// A tier did not answer.
    pub fn overview(&self) -> Result<Overview> {
        self.overview_checking(|_| true)
    }

    /// The same with fewer requests. Of a bucket's sealed steps that a resume would not try, it reads only
    /// one manifest each, unless `is_checked`.
    pub fn overview_checking(&self, is_checked: impl Fn(u64) -> bool) -> Result<Overview> {
        let Survey { tiers, found, sizes, .. } = Survey::of(&self.tiers())?;
        let mut view = Overview { steps: vec![], resume: None, skipped: vec![], trouble: vec![] };
        let mut run_id = None;
        let mut lineage = Lineage::default();
        match self.attempts() {
            Ok(attempts) => {
                run_id = attempts.newest().map(|r| r.run_id);
                match lineage_of(&self.tiers(), &found, &attempts) {
                    Ok(known) => lineage = known,
                    Err(e) => view.trouble.push(e),
                }
                match self.decide(&attempts, &ResumeRequest::default(), Purpose::Resume) {
                    Ok(decision) => {
                        view.resume = decision.parent.map(|p| p.key());
                        view.skipped = decision.skipped;
                    }
                    // What is left of a deleted run is not listed.
                    Err(e) if e.is_not_found() && self.is_deleted(attempts.clone()) => {
                        return Ok(Overview { trouble: vec![e], ..view });
                    }
                    // This error repeats the one about the lineage.
                    Err(_) if !view.trouble.is_empty() => {}
                    Err(e) => view.trouble.push(e),
                }
            }
            Err(e) => view.trouble.push(e),
        }
        view.steps = self.infos(&found, run_id.as_ref(), &lineage, |it| {
            view.resume
                .as_ref()
                .filter(|resume| it.key < **resume || !lineage.contains(&it.key))?;
            let summary = || summarize(&tiers, it, run_id.as_ref(), sizes.get(&it.key));
            if is_checked(it.key.step.0) { None } else { summary() }
        })?;
        Ok(view)
    }

    fn infos(
        &self,
        found: &[CheckpointListing],
        run_id: Option<&crate::ids::Id>,
        lineage: &Lineage,
        summary: impl Fn(&CheckpointListing) -> Option<CheckpointReport>,
    ) -> Result<Vec<StepInfo>> {
        let pins = self.pins()?;
        let marks = bad_marks(self.records())?;
        let tiers = self.tiers();
        let notes = Notes::of(&tiers)?;
        let info = |f: &CheckpointListing| {
            let looked = match (summary(f), &self.view) {
                (Some(report), _) => Ok(report),
                (None, Some(view)) => look_across(&tiers, f, run_id, view.sizes.get(&f.key)),
                (None, None) => look(&tiers, f, run_id),
            };
            let mut looked = match looked {
                // A checkpoint that a newer tierkeep wrote must not hide the others.
                Err(e @ Error::NewerFormat { .. }) => {
                    CheckpointReport::new(Availability::Broken(vec![e.chain()]))
                }
                other => other?,
            };
            if let Some(first) = looked.shards.first() {
                notes.add_to(&f.key, first.rank, &mut looked.meta)?;
            }
            if matches!(looked.reach, Availability::Broken(_))
                && self.elsewhere(&f.key).is_some()
                && availability(&tiers, f, run_id).is_ok_and(|(_, it)| it.only_lacks_shards)
            {
                let attempts = Attempts::load(&self.durable_first())?;
                let savers = attempts.find_or_rebuild(&f.key.attempt).map(|it| it.savers);
                let missing = f
                    .listings
                    .iter()
                    .fold(savers.unwrap_or_default(), |left, at| at.missing(&left));
                looked.reach = Availability::Unfinished(missing);
            }
            let mut ranks: BTreeMap<TierKind, BTreeSet<Rank>> = BTreeMap::new();
            for (tier, listing) in self.tiers.iter().zip(&f.listings) {
                ranks.entry(tier.kind()).or_default().extend(&listing.manifests);
            }
            let of_it = |(step, number, _): &&(Step, u32, Rank)| {
                *step == f.key.step && *number == f.key.attempt.number
            };
            Ok(StepInfo {
                key: f.key.clone(),
                reach: looked.reach,
                sealed: f.sealed(),
                in_lineage: lineage.contains(&f.key),
                pinned: pins.contains(&f.key),
                non_finite: f.non_finite(),
                ranks: ranks.into_iter().map(|(kind, all)| (kind, Vec::from_iter(all))).collect(),
                shards: looked.shards,
                saved_unix_ms: looked.saved_unix_ms,
                metrics: looked.meta.metrics,
                tags: looked.meta.tags,
                marked_bad: marks.iter().filter(of_it).map(|(.., rank)| *rank).collect(),
            })
        };
        found.iter().map(info).collect()
    }

    /// Removes the marks of ranks that once found no good copy of this checkpoint, for a checkpoint that has
    /// been verified since. Returns the ranks whose marks were removed.
    ///
    /// # Errors
    /// The tier did not answer, or is read-only.
    pub fn clear_marks(&self, key: &CheckpointKey) -> Result<Vec<Rank>> {
        let home = self.records();
        let marks = bad_marks(home)?.into_iter();
        let of_it = marks.filter(|(s, n, _)| *s == key.step && *n == key.attempt.number);
        if let Some(view) = self.spread().filter(|_| of_it.clone().next().is_some()) {
            view.nodes.change(Change::ClearMarks(key.clone()))?;
            return Ok(of_it.map(|(.., rank)| rank).collect());
        }
        of_it.map(|(.., rank)| home.delete(&bad_mark_name(key, rank)).map(|()| rank)).collect()
    }

    /// The checkpoint that a resume would choose, or the one that `request` asks for. Also returns the ranks
    /// that saved it, and the newer checkpoints that were skipped.
    ///
    /// # Errors
    /// There is no such checkpoint, or a tier did not answer.
    pub fn choose(
        &self,
        request: &ResumeRequest,
    ) -> Result<(CheckpointKey, Vec<u32>, Vec<String>)> {
        self.choose_for(request, Purpose::Resume)
    }

    pub(super) fn choose_for(
        &self,
        request: &ResumeRequest,
        purpose: Purpose,
    ) -> Result<(CheckpointKey, Vec<u32>, Vec<String>)> {
        let decision = self.decide(&self.attempts()?, request, purpose)?;
        let parent = decision.parent.ok_or_else(|| Error::NotFound {
            what: if decision.skipped.is_empty() {
                format!("a complete checkpoint in {}", self.home().address())
            } else {
                format!(
                    "a good checkpoint in {} ({})",
                    self.home().address(),
                    decision.skipped.join("; ")
                )
            },
        })?;
        Ok((parent.key(), decision.savers, decision.skipped))
    }

    /// Everything that one rank restores: its own shard, with the shards of other ranks
    /// that store tensors for it.
    ///
    /// # Errors
    /// No tier has a good copy of a manifest.
    pub fn state(&self, key: &CheckpointKey, rank: Rank) -> Result<ShardReader> {
        let mut own = self.shard(key, rank)?;
        let others: Vec<Rank> = own.savers_of_replicated().into_iter().collect();
        own.others = self.shards(key, &others)?;
        Ok(own)
    }

    /// A finder for the shards of other ranks of this checkpoint.
    pub(crate) fn rest(&self, key: &CheckpointKey) -> OtherShards {
        let reader = self.clone();
        let key = key.clone();
        OtherShards::new(move |ranks| reader.shards(&key, ranks))
    }

    /// One rank's own shard of a checkpoint, with all its copies.
    ///
    /// # Errors
    /// No tier has a good copy of its manifest.
    pub fn shard(&self, key: &CheckpointKey, rank: Rank) -> Result<ShardReader> {
        let found = self.shards(key, &[rank])?.pop();
        found.ok_or_else(|| Error::Bug("opening a rank's shard returned no result".into()))
    }

    /// Same as [`shard`](Self::shard), for several ranks. The result has the order of `ranks`.
    ///
    /// # Errors
    /// For some rank, no tier has a good copy of the manifest.
    pub fn shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Vec<ShardReader>> {
        if ranks.is_empty() {
            return Ok(Vec::new());
        }
        let tiers = self.tiers();
        let list = || -> Result<CheckpointListing> {
            let listings = tiers.iter().map(|tier| TierListing::of(*tier, key));
            Ok(CheckpointListing { key: key.clone(), listings: listings.collect::<Result<_>>()? })
        };
        let found = list()?;
        let run_id = Attempts::load(&self.durable_first())?.newest().map(|r| r.run_id);
        let looked = copies_of(&tiers, &found, ranks, run_id.as_ref())?;
        let shard = |(rank, (good, bad)): (&Rank, (Vec<ShardCopy>, Vec<BadCopy>))| {
            if good.is_empty() {
                // A running job may have moved the shard from RAM to disk since the view was taken.
                if self.is_live() && self.cluster.is_some() {
                    return Self { cluster: None, ..self.refreshed()? }.shard(key, *rank);
                }
                let now = list()?;
                if now.deleted() || now.listings.iter().all(TierListing::is_empty) {
                    let what = format!("{key}, which its job has just deleted,");
                    return Err(Error::NotFound { what });
                }
                let why: Vec<String> = bad.into_iter().map(|b| b.why).collect();
                let why =
                    if why.is_empty() { "no tier has the shard".into() } else { why.join("; ") };
                return Err(Error::Lost { step: key.step, rank: *rank, why });
            }
            let tiers = self.tiers.clone();
            let copies = (good, bad);
            let found = ShardReader::of(key.clone(), *rank, tiers, copies, EventLog::default());
            let more_copies = self.other_holders(key, *rank);
            Ok(ShardReader { other_shards: Some(self.rest(key)), more_copies, ..found })
        };
        ranks.iter().zip(looked).map(shard).collect()
    }

    /// Pins the newest complete checkpoint of `step`, or removes the pins of `step`; with `attempt`, only of
    /// that start of the job.
    ///
    /// # Errors
    /// There is no such checkpoint, or a tier did not answer.
    pub(crate) fn pin(&self, step: Step, attempt: Option<u32>, pinned: bool) -> Result<()> {
        // Retention in each tier reads only the pins of that tier.
        let collects = |tier: &&dyn Tier| matches!(tier.kind(), TierKind::Disk | TierKind::Object);
        let mut homes: Vec<&dyn Tier> = self.tiers().into_iter().filter(collects).collect();
        if homes.is_empty() {
            homes.push(self.home());
        }
        if !pinned {
            for home in homes {
                let is_meant = |key: &CheckpointKey| {
                    key.step == step && attempt.is_none_or(|number| key.attempt.number == number)
                };
                for key in retention::pins(home)?.into_iter().filter(is_meant) {
                    retention::unpin(home, &key)?;
                }
            }
            return Ok(());
        }
        let request = ResumeRequest { step: Some(step), attempt, accept_older: false };
        let (key, ..) = self.choose(&request)?;
        homes.into_iter().try_for_each(|home| retention::pin(home, &key))
    }
}

/// Whether `path` is a directory. If the file system does not answer, that is an error, not "no".
fn is_dir(path: &Path) -> Result<bool> {
    match std::fs::metadata(path) {
        Ok(meta) => Ok(meta.is_dir()),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        Err(e) => Err(e).at("look for", path),
    }
}

/// Whether `path` is a run's directory in the RAM tier: it is directly in the RAM root, or has slots.
fn is_ram_dir(path: &Path, root: &Path) -> bool {
    let parent = path.canonicalize().ok().and_then(|p| p.parent().map(Path::to_path_buf));
    let in_root = parent.is_some() && parent == root.canonicalize().ok();
    path.is_dir() && (in_root || path.join(SLOTS).is_dir())
}
