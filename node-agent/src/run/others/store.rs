//! Snapshots in a tier. `_files/<node>/chunks/<SHA-256>` has a part of a file, and
//! `_files/<node>/<attempt>-<serial>-<step>-<SHA-256>.json` is a [`Snapshot`].
//!
//! # Invariants
//!
//! - A snapshot is written after its chunks, and deleted before them.
//! - All bytes are checked against their name when they are read.
//! - Each step that the tier has, or may still get, keeps its snapshot. Only the newest attempt deletes.
//! - A run that gets a bucket continues from the snapshot on its disk. That one never counts for a step
//!   that was saved with the bucket, nor for a later one.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tierkeep::{
    Checkpointer, Config,
    agent::client::open_files,
    config::job::AGENT_DIR_PREFIX,
    format::paths::{ATTEMPTS, CheckpointKey, FILES, RESET, parse_step_dir},
    restore::reader::Reader,
    tier::{Access, SlicePayload, Tier, TierKind, disk::DiskTier, label, read_record},
};

use super::traffic::Traffic;
use crate::run::{
    listing::{Entry, is_below, is_users},
    messages::{Result, failure, warn},
};

pub(super) const CHUNK_BYTES: u64 = 4 << 20;
/// As many as a step has. Each holds a chunk in memory.
const BUCKET_REQUESTS: usize = 32;
/// To a disk or an agent.
const LOCAL_REQUESTS: usize = 8;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredFile {
    pub(super) entry: Entry,
    pub(super) chunks: Vec<String>,
    /// Who may read it, also considering its directories. Its chunks have no more readers.
    #[serde(default)]
    pub(super) access: Access,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// The start whose folder had all these files.
    pub(super) start: Option<String>,
    /// Files from before this time were not written by the run's command.
    pub(super) since_ns: i64,
    /// The command has succeeded, in this start or an earlier one.
    pub(super) has_succeeded: bool,
    /// The step at which it last did. Earlier releases have not recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) succeeded_at: Option<u64>,
    pub(super) files: BTreeMap<String, StoredFile>,
    /// Newer versions of these models were being uploaded, and steps did not wait for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) uploading: Vec<String>,
    #[serde(default, skip_serializing_if = "Unmarked::is_empty")]
    pub(super) unmarked: Unmarked,
    /// The values of `--rollback-to` that the run has carried out under `--folder`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) rollbacks: BTreeSet<String>,
    /// The names that an attached script has created after its training had ended.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) after_training: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) groups: Vec<Group>,
}

impl Snapshot {
    /// Every version of a file that a restore may need.
    pub(super) fn versions(&self) -> impl Iterator<Item = (&String, &StoredFile)> {
        self.files.iter().chain(self.groups.iter().flat_map(|group| &group.complete))
    }
}

/// Models that the command has always written together.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Group {
    /// Those that its latest save has written.
    pub(super) written: BTreeSet<String>,
    /// The others. That save is not known to be finished.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) unwritten: BTreeSet<String>,
    /// While some are unwritten: the versions of the written ones from the last complete save.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) complete: BTreeMap<String, StoredFile>,
    /// One of them has been rewritten, so a new model has not always been written with them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_closed: bool,
}

/// The folders in a snapshot that are named like steps, and have no marker.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::run) struct Unmarked {
    pub(in crate::run) names: BTreeSet<String>,
    /// The number of files in the last one that looked complete, or 0.
    pub(in crate::run) files: usize,
    /// Those that look half-written and have left the folder. Only the user brings them back.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) set_aside: BTreeSet<String>,
}

impl Unmarked {
    fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub(super) fn has(&self, file: &str) -> bool {
        self.names.iter().any(|name| is_below(file, name))
    }
}

/// How often some snapshots refer to each chunk, so that a collection reads only those that come or go.
#[derive(Default)]
pub(super) struct References {
    snapshots: BTreeSet<String>,
    counts: HashMap<String, i64>,
}

/// The name of a snapshot. Later ones sort last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    attempt: u32,
    serial: u64,
    step: u64,
    file: String,
}

impl Name {
    fn parse(file: String) -> Option<Self> {
        let mut numbers = file.split('-').map(|part| part.parse::<u64>().ok());
        let attempt = numbers.next()??;
        let serial = numbers.next()??;
        let step = numbers.next()??;
        Some(Self { attempt: attempt.try_into().ok()?, serial, step, file })
    }
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// Snapshots and trainers' folders from before `attempt` no longer belong to the run.
pub(crate) fn record_reset(bucket: &dyn Tier, attempt: u32) -> tierkeep::Result<()> {
    bucket.create(&format!("{FILES}/{RESET}{attempt}"), b"{}").map(drop)
}

/// The snapshots of one node's folder.
pub(in crate::run) struct Store {
    run: Reader,
    /// The index of the run's tier that has them. `None`: the run is only in RAM.
    tier: Option<usize>,
    dir: String,
    /// Beside a job's bucket: the store that the run has used without one.
    on_disk: Option<Box<Store>>,
    /// The job's checkpoint and attempt, until the snapshots that are outdated for it have been dropped.
    resumed: Mutex<Option<(CheckpointKey, u32)>>,
    is_through_agent: bool,
    pub(super) traffic: Traffic,
}

impl Store {
    /// In the bucket, or else in the run's directory. An installed agent may reach those although this
    /// process cannot: with its own credentials, or outside this pod.
    pub(in crate::run) fn of_job(handle: &Checkpointer, node: usize) -> Result<Self> {
        let config = handle.config();
        let on_disk = (config.bucket.is_some() && !config.is_bucket_only()).then(|| {
            let disk = Reader::of(vec![Arc::new(DiskTier::reader(&config.home()))]);
            Box::new(Self::new(disk, Some(0), node))
        });
        Ok(Self { on_disk, ..Self::in_last_tier(handle, node)? })
    }

    fn in_last_tier(handle: &Checkpointer, node: usize) -> Result<Self> {
        if has_installed_agent(handle.config())
            && let Some(tier) = handle.agent_files()
        {
            return Ok(Self::through_agent(tier, node));
        }
        Self::without_agent(handle.config(), node)
    }

    /// For the launcher of an attached trainer, which is no rank.
    pub(in crate::run) fn of_launcher(config: &Config) -> Result<Self> {
        // The agent checks all settings. These are valid whether or not the trainer has chosen a disk.
        let mut neutral = config.clone();
        neutral.slots = 3;
        neutral.disk_every = 1;
        if let Some(socket) = config.agent.as_ref().filter(|_| has_installed_agent(config)) {
            return Ok(Self::through_agent(open_files(&neutral, socket)?, 0));
        }
        Self::without_agent(config, 0)
    }

    fn through_agent(tier: Arc<dyn Tier>, node: usize) -> Self {
        Self { is_through_agent: true, ..Self::new(Reader::of(vec![tier]), Some(0), node) }
    }

    /// In the run's last tier.
    fn without_agent(config: &Config, node: usize) -> Result<Self> {
        let run = Checkpointer::look_in_chosen_folder(config)?;
        let last = run.tiers().len() - 1;
        Ok(Self::new(run, Some(last), node))
    }

    /// The store of each node that has one, with the node's number.
    pub(super) fn all(run: &Reader) -> Result<Vec<(usize, Self)>> {
        let nodes = Self::of_run(run, 0).list(FILES)?.filter_map(|node| node.parse().ok());
        Ok(nodes.map(|node| (node, Self::of_run(run, node))).collect())
    }

    pub(super) fn of_run(run: &Reader, node: usize) -> Self {
        let home = run.tiers().iter().position(|tier| std::ptr::addr_eq(*tier, run.home()));
        let has_files = matches!(run.home().kind(), TierKind::Disk | TierKind::Object);
        Self::new(run.clone(), home.filter(|_| has_files), node)
    }

    fn new(run: Reader, tier: Option<usize>, node: usize) -> Self {
        Self {
            run,
            tier,
            dir: format!("{FILES}/{node}"),
            on_disk: None,
            resumed: Mutex::default(),
            is_through_agent: false,
            traffic: Traffic::default(),
        }
    }

    /// How many chunks to transfer at a time.
    pub(super) fn parallel_requests(&self) -> usize {
        let is_bucket = self.tier().is_ok_and(|tier| tier.kind() == TierKind::Object);
        if !is_bucket || self.is_through_agent {
            return LOCAL_REQUESTS;
        }
        // Opening the bucket has reported an invalid value.
        let setting = std::env::var("TIERKEEP_OBJECT_REQUESTS_MAX").unwrap_or_default();
        setting.trim().parse().unwrap_or(BUCKET_REQUESTS)
    }

    fn tier(&self) -> Result<&dyn Tier> {
        let tier = self.tier.ok_or_else(|| failure("the run has no tier for other files"))?;
        Ok(self.run.tiers()[tier])
    }

    fn request<T>(&self, call: impl FnOnce(&dyn Tier) -> tierkeep::Result<T>) -> Result<T> {
        let tier = self.tier()?;
        Ok(self.traffic.track(0, || call(tier))?)
    }

    pub(in crate::run) fn is_down(&self) -> bool {
        self.traffic.is_down()
    }

    pub(super) fn silent_for(&self) -> Duration {
        self.traffic.silent_for()
    }

    fn list(&self, dir: &str) -> Result<impl Iterator<Item = String> + use<>> {
        let entries =
            if self.tier.is_some() { self.request(|tier| tier.list(dir))? } else { Vec::new() };
        Ok(entries.into_iter().map(|entry| entry.name))
    }

    fn names(&self) -> Result<BTreeSet<Name>> {
        Ok(self.list(&self.dir)?.filter_map(Name::parse).collect())
    }

    /// The attempt of the last `tierkeep reset`, or 0.
    pub(in crate::run) fn last_reset(&self) -> Result<u32> {
        let attempts = self.list(FILES)?.filter_map(|name| name.strip_prefix(RESET)?.parse().ok());
        Ok(attempts.max().unwrap_or(0))
    }

    /// The inner error: the file is damaged.
    fn read(&self, file: &str) -> Result<Result<Vec<u8>>> {
        let name = format!("{}/{file}", self.dir);
        self.request(|tier| {
            let bytes = read_record(tier, &name)?;
            let damaged = || failure(format!("{} does not match its checksum", label(tier, &name)));
            Ok(file.contains(&hash(&bytes)).then_some(bytes).ok_or_else(damaged))
        })
    }

    pub(super) fn chunk(&self, hash: &str) -> Result<Vec<u8>> {
        self.read(&format!("chunks/{hash}"))?
    }

    pub(super) fn put_chunk(&self, hash: &str, bytes: &[u8], access: Access) -> Result<()> {
        let name = format!("{}/chunks/{hash}", self.dir);
        let tier = self.tier()?;
        let put = || tier.put(&name, &access.payload(&SlicePayload(bytes))).map(drop);
        Ok(self.traffic.track(bytes.len() as u64, put)?)
    }

    /// The snapshot that goes with `step`.
    pub(super) fn snapshot(&self, step: u64) -> Result<Option<Snapshot>> {
        self.drop_outdated()?;
        if let Some(disk) = &self.on_disk {
            match disk.find(step) {
                Ok(Some((name, bytes))) => self.adopt(disk, &name, decode(&bytes)?, step)?,
                Ok(None) => {}
                // A broken disk must not keep files from the bucket.
                Err(e) => warn(format_args!(
                    "if this run has saved files without a bucket, they are NOT restored: {}",
                    e.why()
                )),
            }
        }
        self.find(step)?.map(|(_, bytes)| decode(&bytes)).transpose()
    }

    /// The values of `--rollback-to` that the newest snapshot lists.
    pub(in crate::run) fn rollbacks(&self) -> Result<BTreeSet<String>> {
        let Some((_, bytes)) = self.find(u64::MAX)? else { return Ok(BTreeSet::new()) };
        Ok(decode(&bytes)?.rollbacks)
    }

    /// The step for which the snapshot that goes with `step` was taken.
    pub(super) fn step_of_snapshot(&self, step: u64) -> Result<Option<u64>> {
        Ok(self.names()?.iter().rfind(|name| name.step <= step).map(|name| name.step))
    }

    /// Adds the files that a later start has stored on `disk`, because it had no bucket.
    fn adopt(&self, disk: &Self, name: &Name, mut snapshot: Snapshot, step: u64) -> Result<()> {
        if name.attempt < self.last_reset()? || self.was_used_since(name.attempt)? {
            return Ok(());
        }
        if let Err(e) = self.copy_chunks(disk, &snapshot)? {
            warn(format_args!("a file on the run's disk is NOT copied to its bucket: {}", e.why()));
        }
        if let Some((_, earlier)) = self.find(step)? {
            snapshot.files = decode(&earlier)?.files.into_iter().chain(snapshot.files).collect();
            snapshot.start = None;
        }
        self.publish(name.attempt, name.step, &snapshot)
    }

    fn find(&self, step: u64) -> Result<Option<(Name, Vec<u8>)>> {
        let reset = self.last_reset()?;
        let names = self.names()?.into_iter();
        for name in names.rev().filter(|it| it.step <= step && it.attempt >= reset) {
            match self.read(&name.file)? {
                Ok(bytes) => return Ok(Some((name, bytes))),
                Err(e) => warn(format_args!("skipped a list of the folder's files: {}", e.why())),
            }
        }
        Ok(None)
    }

    /// Copies the snapshot for `step`.
    pub(super) fn copy_from(&self, source: &Self, step: u64) -> Result<()> {
        let Some((name, bytes)) = source.find(step)? else { return Ok(()) };
        let outcome = self.copy_chunks(source, &decode(&bytes)?)?;
        self.request(|tier| tier.create(&format!("{}/{}", self.dir, name.file), &bytes))?;
        outcome
    }

    /// The inner error: a chunk cannot be read, and all others were copied.
    fn copy_chunks(&self, source: &Self, snapshot: &Snapshot) -> Result<Result<()>> {
        let mut present: HashSet<_> = self.list(&format!("{}/chunks", self.dir))?.collect();
        let mut outcome = Ok(());
        for (_, file) in snapshot.versions() {
            for hash in file.chunks.iter().filter(|hash| present.insert((*hash).clone())) {
                match source.chunk(hash) {
                    Ok(chunk) => self.put_chunk(hash, &chunk, file.access)?,
                    Err(e) => outcome = Err(e),
                }
            }
        }
        Ok(outcome)
    }

    fn was_used_since(&self, attempt: u32) -> Result<bool> {
        Ok(self.names()?.last().is_some_and(|name| name.attempt >= attempt))
    }

    /// Whether the files of `key` are in a bucket that `run` does not see, so that its own are outdated.
    pub(super) fn are_elsewhere(run: &Reader, key: &CheckpointKey) -> Result<bool> {
        let Some(attempt) = run.attempt_with_unseen_bucket(key)? else { return Ok(false) };
        if (attempt + 1..=key.attempt.number).contains(&Self::of_run(run, 0).last_reset()?) {
            return Ok(false); // They have been dropped.
        }
        for (_, store) in Self::all(run)? {
            if store.was_used_since(attempt)? {
                return Ok(false); // This folder is a copy of the bucket.
            }
        }
        warn(
            "a best model or other files beside the steps would be in the run's bucket: give its URL as RUN",
        );
        Ok(true)
    }

    /// Called before `attempt` resumes from `key`, which may have been saved with a bucket that it lacks.
    pub(in crate::run) fn resume_from(&self, key: Option<&CheckpointKey>, attempt: u32) {
        *self.resumed.lock().unwrap_or_else(PoisonError::into_inner) =
            key.map(|key| (key.clone(), attempt));
    }

    fn drop_outdated(&self) -> Result<()> {
        let mut resumed = self.resumed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((key, attempt)) = &*resumed
            && self.tier.is_some_and(|tier| self.run.tiers()[tier].kind() == TierKind::Disk)
            && Self::are_elsewhere(&self.run, key)?
        {
            self.request(|tier| record_reset(tier, *attempt))?;
        }
        *resumed = None;
        Ok(())
    }

    pub(super) fn publish(&self, attempt: u32, step: u64, snapshot: &Snapshot) -> Result<()> {
        let serial = self.names()?.last().map_or(0, |last| last.serial + 1);
        let bytes = serde_json::to_vec(snapshot).expect("a snapshot has only strings as keys");
        let name = format!("{}/{attempt}-{serial}-{step}-{}.json", self.dir, hash(&bytes));
        self.request(|tier| tier.create(&name, &bytes).map(drop))
    }

    /// The references of `snapshots`, given those of an `earlier` set.
    fn references(&self, snapshots: BTreeSet<String>, earlier: References) -> Result<References> {
        let mut counts = earlier.counts;
        for name in snapshots.symmetric_difference(&earlier.snapshots) {
            let change = if snapshots.contains(name) { 1 } else { -1 };
            for hash in decode(&self.read(name)??)?.versions().flat_map(|(_, it)| &it.chunks) {
                *counts.entry(hash.clone()).or_default() += change;
            }
        }
        counts.retain(|_, count| *count > 0);
        Ok(References { snapshots, counts })
    }

    /// Deletes the snapshots that no step needs, and the chunks that no snapshot needs.
    pub(super) fn collect(&self, attempt: u32, references: &mut References) -> Result<()> {
        let names = self.names()?;
        let chunks = format!("{}/chunks", self.dir);
        let mut unused: HashSet<_> = self.list(&chunks)?.collect();
        let mut steps = BTreeSet::from_iter(self.list("")?.filter_map(|it| parse_step_dir(&it)));
        // The newest directory may be that of an unfinished copy. Those above the job's step are abandoned.
        let newest = tierkeep::ids::Step(names.last().map_or(0, |name| name.step));
        let certain = steps.range(..=newest).nth_back(1).map_or(0, |step| step.0);
        let later = names.iter().filter(|name| name.step >= certain).chain(names.last());
        steps.extend(later.map(|name| tierkeep::ids::Step(name.step)));
        let kept: BTreeSet<_> =
            steps.iter().filter_map(|step| names.iter().rfind(|it| it.step <= step.0)).collect();
        let kept_files = kept.iter().map(|name| name.file.clone()).collect();
        *references = self.references(kept_files, std::mem::take(references))?;
        unused.retain(|hash| !references.counts.contains_key(hash));
        let number = |name: String| name.get(..8)?.parse::<u32>().ok();
        if self.list(ATTEMPTS)?.filter_map(number).any(|other| other > attempt) {
            return Ok(());
        }
        let old = names.iter().filter(|name| !kept.contains(name));
        let old = Vec::from_iter(old.map(|name| format!("{}/{}", self.dir, name.file)));
        let unused = Vec::from_iter(unused.iter().map(|hash| format!("{chunks}/{hash}")));
        self.request(|tier| tier.delete_all(&old).and_then(|()| tier.delete_all(&unused)))
    }
}

fn has_installed_agent(config: &Config) -> bool {
    config.agent.as_ref().is_some_and(|socket| !socket.to_string_lossy().contains(AGENT_DIR_PREFIX))
}

fn decode(bytes: &[u8]) -> Result<Snapshot> {
    let snapshot: Snapshot = serde_json::from_slice(bytes).map_err(|e| {
        failure(format!("unknown list of files ({e}): written by a newer tierkeep?"))
    })?;
    let names = snapshot.versions().map(|(name, _)| name).chain(&snapshot.unmarked.names);
    let outside = names.into_iter().find(|name| !is_users(name)).cloned();
    match outside {
        Some(name) => Err(failure(format!("the stored file {name:?} leaves its folder"))),
        None => Ok(snapshot),
    }
}
