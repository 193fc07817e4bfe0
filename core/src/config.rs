//! The settings of one rank's [`Checkpointer`](crate::Checkpointer), with their defaults,
//! units and environment variables.

pub mod best;
pub mod retention;
pub mod bucket;
pub mod job;
pub(crate) mod node_disk;
pub mod real_path;
pub mod redundancy;
pub mod variables;

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    time::Duration,
};

use bytesize::ByteSize;

pub(crate) use self::real_path::{Resolved, real};
use crate::{
    config::{
        best::{KeepBest, Mode},
        bucket::Bucket,
        job::JobNames,
        redundancy::Redundancy,
    },
    error::{Error, Result},
    format::paths::{AttemptDir, check_run_name, parse_step_dir},
    ids::Id,
    state::replicated::Rule,
    tier::object::address::{self, is_url},
    util::{
        env::{self, number, variable, word},
        parse::{self, absolute_path},
    },
};

/// The directory of a run's records inside its RAM directory, for runs without a disk.
const HOME: &str = "_home";

/// The minimum number of slots for a rank that has no disk.
pub(crate) const SLOTS_TO_BUCKET: usize = 3;

/// The default of [`Config::slot_wait`].
pub(crate) const SLOT_WAIT: Duration = Duration::from_secs(600);
/// A scheduler may start a replacement while the old job uses its grace period, which is 30 s on Kubernetes.
const LOCK_WAIT: Duration = Duration::from_secs(60);

/// The settings of one rank's handle on a run.
#[derive(Clone, Debug)]
pub struct Config {
    /// `<root>/<run>`: the run's directory on disk. If nothing goes to disk, its URL in a bucket
    /// (`s3://bucket/root/run`); see [`home`](Self::home). If the directory belongs to another URL than
    /// that of `bucket`, the handle uses one beside it, and its `config` shows which.
    pub destination: PathBuf,
    /// Where `destination` led when the rank was opened.
    pub resolved: Resolved,
    /// True if the ranks have agreed on `destination` already (`checkpointer::folder`).
    pub is_folder_chosen: bool,
    /// The names of the job. Only those of the leader count.
    pub job: JobNames,
    /// The socket of the agent that owns the RAM tier and this rank. `None` if this process owns them.
    pub agent: Option<PathBuf>,
    /// The file with the token that identifies this process to an agent that serves several tenants.
    /// `TIERKEEP_TOKEN_FILE`; default: `/var/run/secrets/tierkeep/token`, if it exists.
    pub token_file: Option<PathBuf>,
    /// The directory for the RAM tier of all runs of this user. `TIERKEEP_RAM_DIR`;
    /// default: `/dev/shm/tierkeep-<uid>`.
    pub ram_root: PathBuf,
    /// Limit for all files below `ram_root` together, in bytes. `TIERKEEP_RAM_BYTES_MAX`; default: a share of
    /// what tmpfs and the control group leave.
    pub ram_bytes_max: Option<u64>,
    /// The rank of this process.
    pub rank: u32,
    /// The number of processes in the job, including those that do not save.
    pub world: u32,
    /// True if all ranks are known to share this one's directory in RAM. Must be the same on all ranks.
    pub is_one_node: bool,
    /// The ranks that save, in ascending order. The other ranks restore what these saved.
    pub savers: Vec<u32>,
    /// Rules for replicated tensors, which are stored only once; the ranks that have them share the work. The
    /// first matching rule counts. If that rule does not name this rank, the rank stores the tensor as its
    /// own. Must be the same on all ranks.
    pub replicated: Vec<Rule>,
    /// The id of this start of the job, if a launcher gives all ranks the same one. `None`: rank 0 draws an
    /// id, and the other ranks find it in the attempt record whose lock rank 0 holds.
    pub attempt_id: Option<Id>,
    /// The id of this rank's process start, if it was drawn before the rank is opened. No
    /// other rank has the same one.
    pub start: Option<Id>,
    /// Slots for this rank: one more than the checkpoints that are copied to other tiers at the
    /// same time. With 1, a save waits until the last step is on disk. `TIERKEEP_SLOTS`.
    pub slots: usize,
    /// True if a slow tier may get more slots than that.
    pub allows_extra_slots: bool,
    /// The NUMA node for the slots. `TIERKEEP_NUMA_NODE`.
    pub numa_node: Option<u32>,
    /// Steps divisible by this number go to disk. `TIERKEEP_DISK_EVERY`.
    pub disk_every: u64,
    /// How many of the newest checkpoints stay on disk and in the bucket. For this and the other retention
    /// settings, `None` means the value that the run has recorded. `TIERKEEP_KEEP_LAST`.
    pub keep_last: Option<usize>,
    /// How many the training framework would keep. This applies if the run has no `keep_last`.
    pub default_keep_last: Option<usize>,
    /// Steps divisible by this number stay for ever, unless it is 0. `TIERKEEP_KEEP_EVERY`.
    pub keep_every: Option<u64>,
    /// How many of the best checkpoints by `metric` stay on disk and in the bucket, in addition to the
    /// others. At most 100. `TIERKEEP_KEEP_BEST`.
    pub keep_best: Option<usize>,
    /// True if `keep_best` is the training framework's choice, which applies if the run has no other one.
    pub is_best_default: bool,
    /// The metric's name in `save(metrics=)`. `TIERKEEP_METRIC`.
    pub metric: Option<String>,
    /// Whether small or large values of `metric` are good. `TIERKEEP_MODE`: `min` or `max`.
    pub mode: Option<Mode>,
    /// Threads for one copy. `None`: as many as are useful and available. `TIERKEEP_THREADS`.
    pub threads: Option<usize>,
    /// How long to wait for another job to release the rank or the run.
    pub lock_wait: Duration,
    /// How long ranks wait for rank 0's attempt record.
    pub attempt_wait: Duration,
    /// How long a save waits for a slot. The default counts from the last progress of a copy, and any other
    /// value from the start of the save.
    pub slot_wait: Duration,
    /// How long a step may take to be sealed on disk before it counts as failed.
    pub disk_wait: Duration,
    /// Replicas of each shard on other nodes, if the agent knows other nodes. `None`: 1. `TIERKEEP_REPLICAS`.
    pub replicas: Option<u32>,
    /// Whether other nodes hold whole replicas or parity. `TIERKEEP_REDUNDANCY`.
    pub redundancy: Redundancy,
    /// Whether another node's disk gets a copy of each shard that goes to disk. `None`: if the run has
    /// replicas, and that disk has room. `TIERKEEP_DISK_REPLICAS`.
    pub disk_replicas: Option<bool>,
    /// The bucket that checkpoints also go to, if there is one.
    pub bucket: Option<Bucket>,
    /// True if every save waits for a free slot. If this holds for rank 0, no rank asks it before a save
    /// whether all skip the step. A save with `skip_if_busy` is then skipped only during an outage.
    pub never_skips: bool,
    /// How long the replicas of a step may take before they count as failed.
    pub peer_wait: Duration,
    /// How long a rank waits for the other ranks' shards of an older step before it reuses that step's slot.
    pub stragglers_wait: Duration,
}

/// The rank whose shard `rank` restores, given the ranks that saved in ascending order: `rank` itself, else
/// the nearest lower rank, else the lowest one. This is for values that are not shared. Parts of a tensor
/// come from whichever ranks saved them.
#[must_use]
pub fn nearest_saver(savers: &[u32], rank: u32) -> u32 {
    let below = savers.iter().rev().find(|saver| **saver <= rank);
    below.or(savers.first()).copied().unwrap_or(rank)
}

impl Config {
    /// The defaults, overridden by `TIERKEEP_*` variables.
    ///
    /// # Errors
    /// The run's name or a variable is invalid.
    pub fn new(destination: &Path) -> Result<Self> {
        let destination = absolute(destination)?;
        let run = destination.file_name().and_then(|n| n.to_str()).unwrap_or("");
        check_run_name(run)?;
        let seconds = Duration::from_secs;
        let wait = |name| number::<u32>(name).map(|it| it.map(|count| seconds(count.into())));
        let url = destination.to_str().filter(|text| is_url(text));
        let bucket = url.map(|url| Bucket::new(url, 1)).transpose()?;
        // Without a disk, a checkpoint keeps its slot while it is uploaded to the bucket.
        let slots = if bucket.is_some() { SLOTS_TO_BUCKET } else { 2 };
        let mut config = Self {
            destination,
            resolved: Resolved::default(),
            is_folder_chosen: false,
            job: JobNames { given: word("TIERKEEP_JOB"), derived: None },
            agent: None,
            token_file: crate::config::token_file(),
            ram_root: absolute_path(default_ram_root())?,
            ram_bytes_max: ram_bytes_max()?,
            rank: 0,
            world: 1,
            is_one_node: false,
            savers: vec![0],
            replicated: Vec::new(),
            attempt_id: None,
            start: None,
            slots: number("TIERKEEP_SLOTS")?.unwrap_or(slots),
            allows_extra_slots: false,
            numa_node: number("TIERKEEP_NUMA_NODE")?,
            disk_every: number("TIERKEEP_DISK_EVERY")?.unwrap_or(1),
            keep_last: number("TIERKEEP_KEEP_LAST")?,
            default_keep_last: None,
            is_best_default: false,
            keep_every: number("TIERKEEP_KEEP_EVERY")?,
            keep_best: number("TIERKEEP_KEEP_BEST")?,
            metric: word("TIERKEEP_METRIC"),
            mode: word("TIERKEEP_MODE").map(|text| text.parse()).transpose()?,
            threads: number("TIERKEEP_THREADS")?,
            lock_wait: LOCK_WAIT,
            attempt_wait: wait("TIERKEEP_ATTEMPT_WAIT_S")?.unwrap_or(seconds(120)),
            slot_wait: SLOT_WAIT,
            disk_wait: seconds(1800),
            replicas: number("TIERKEEP_REPLICAS")?,
            redundancy: word("TIERKEEP_REDUNDANCY")
                .as_deref()
                .map(str::parse)
                .transpose()?
                .unwrap_or_default(),
            disk_replicas: disk_replicas()?,
            bucket,
            never_skips: false,
            peer_wait: seconds(120),
            stragglers_wait: seconds(10),
        };
        if let Some(limit) = wait("TIERKEEP_LOCK_WAIT_S")? {
            config.limit_lock_wait(limit);
        }
        Ok(config)
    }

    /// Checks that the fields are valid together.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the field.
    pub fn check(&self) -> Result<()> {
        self.job.check()?;
        self.best()?;
        self.redundancy.check(self.replicas)?;
        let savers = &self.savers;
        let wrong = if !savers.is_sorted_by(|a, b| a < b) || savers.is_empty() {
            format!("savers = {savers:?}: must be at least one rank, in ascending order")
        } else if let Some(far) = savers.iter().rev().find(|r| **r >= self.world) {
            format!("savers = {savers:?}: there is no rank {far}, the job has {} ranks", self.world)
        } else if self.rank >= self.world {
            format!("rank = {}: the job has {} ranks, counted from 0", self.rank, self.world)
        } else if self.slots == 0 {
            "slots = 0: must be at least 1".into()
        } else if self.slots == 1 && self.disk_every > 1 {
            format!(
                "slots = 1: every saved step must go to disk before the next one overwrites it, but \
                 disk_every = {}: remove disk_every, or use 2 slots",
                self.disk_every
            )
        } else if self.is_bucket_only() && self.slots < SLOTS_TO_BUCKET {
            format!(
                "slots = {}: must be at least {SLOTS_TO_BUCKET} without a disk: for the newest \
                 checkpoint, the one on its way to the bucket, and the next",
                self.slots
            )
        } else if self.is_bucket_only() && !self.is_in_its_bucket() {
            format!(
                "{}: without a disk, the destination must be the URL of the bucket",
                self.destination.display()
            )
        } else if self.disk_every == 0 {
            "disk_every = 0: must be at least 1".into()
        } else if [self.keep_last, self.default_keep_last].contains(&Some(0)) {
            "keep_last = 0: must be at least 1, because tierkeep never deletes the last good \
             checkpoint"
                .into()
        } else if self.threads == Some(0) {
            "threads = 0: must be at least 1".into()
        } else if let Some(rule) = self.replicated.iter().find(|rule| !self.is_known(rule)) {
            format!(
                "replicated: {:?} over ranks {:?}: the ranks must be in ascending order, and among \
                 those that save ({savers:?})",
                rule.pattern, rule.ranks
            )
        } else {
            let through = if self.is_bucket_only() { 1 } else { self.disk_every };
            return self.bucket.as_ref().map_or(Ok(()), |bucket| bucket.check(through));
        };
        Err(Error::invalid(wrong))
    }

    /// The settings for keeping the best checkpoints, if any.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the setting that is missing or wrong.
    pub(crate) fn best(&self) -> Result<Option<KeepBest>> {
        KeepBest::of(self.keep_best, self.metric.as_deref(), self.mode)
    }

    /// The slots that each holder of replicas needs for this rank.
    pub(crate) fn replica_slots(&self) -> usize {
        self.slots.min(2)
    }

    /// Lets a slow tier get extra slots, unless `TIERKEEP_SLOTS` sets their number.
    pub fn allow_extra_slots(&mut self) {
        self.allows_extra_slots = word("TIERKEEP_SLOTS").is_none();
    }

    /// Whether progress extends [`slot_wait`](Self::slot_wait).
    pub(crate) fn extends_slot_wait(&self) -> bool {
        self.slot_wait == SLOT_WAIT
    }

    /// Sets a `slot_wait` that progress does not extend, even if `limit` equals the default.
    pub fn limit_slot_wait(&mut self, limit: Duration) {
        self.slot_wait = limit + Duration::from_millis((limit == SLOT_WAIT).into());
    }

    /// Sets `lock_wait` to a value of the user's, which also applies to [`agent_wait`](Self::agent_wait).
    pub fn limit_lock_wait(&mut self, limit: Duration) {
        self.lock_wait = limit + Duration::from_millis((limit == LOCK_WAIT).into());
    }

    /// How long to wait for an agent to start, or to finish a prefetch. Neither has a grace period.
    pub(crate) fn agent_wait(&self) -> Duration {
        if self.lock_wait == LOCK_WAIT { Duration::from_secs(10) } else { self.lock_wait }
    }

    fn is_in_its_bucket(&self) -> bool {
        let url = self.bucket.as_ref().map(|bucket| bucket.url.as_str());
        url.is_some() && self.destination.to_str() == url
    }

    fn is_known(&self, rule: &Rule) -> bool {
        let known = rule.ranks.iter().all(|rank| self.savers.binary_search(rank).is_ok());
        known && rule.ranks.is_sorted_by(|a, b| a < b)
    }

    /// The rank that creates attempt records and coordinates the disk tier.
    #[must_use]
    pub(crate) fn leader(&self) -> u32 {
        self.savers.first().copied().unwrap_or(self.rank)
    }

    /// True if this rank is the leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.rank == self.leader()
    }

    /// True if this rank saves.
    #[must_use]
    pub fn saves(&self) -> bool {
        // Most often all ranks save, and a job may have 100,000.
        self.savers.get(self.rank as usize) == Some(&self.rank) || self.savers.contains(&self.rank)
    }

    /// True if the job has only one process.
    #[must_use]
    pub(crate) fn is_lone(&self) -> bool {
        self.world == 1
    }

    /// True if nothing goes to disk, so that checkpoints go from RAM directly to the bucket.
    #[must_use]
    pub fn is_bucket_only(&self) -> bool {
        self.destination.to_str().is_some_and(is_url)
    }

    /// The bucket, if the run's folder is one that another URL may lead to as well.
    pub(crate) fn bucket_beside_usual_folder(&self) -> Option<&Bucket> {
        let bucket = self.bucket.as_ref().filter(|_| !self.is_bucket_only())?;
        let is_separate = self.destination.to_string_lossy().ends_with(&bucket.folder_suffix());
        let is_in_bucket =
            address::folder_of(&bucket.url).is_some_and(|dir| self.destination.starts_with(dir));
        (!is_separate && !is_in_bucket).then_some(bucket)
    }

    /// The directory on this node that has the run's records, claims, decisions and locks: the
    /// run's directory on disk. Without a disk, it is inside the run's RAM directory. A reboot
    /// then deletes these files together with the checkpoints in RAM that they describe; the
    /// bucket has the attempt records, too.
    #[must_use]
    pub fn home(&self) -> PathBuf {
        home(&self.ram_root, self.resolved.get(&self.destination).unwrap_or(&self.destination))
    }

    /// The run's path without links. Asks the disk unless the rank has been opened.
    pub(crate) fn real(&self) -> PathBuf {
        self.resolved.get(&self.destination).map_or_else(|| real(&self.destination), Into::into)
    }

    /// The directory below which ranks without connected agents record their decisions.
    pub(crate) fn decisions_root(&self) -> PathBuf {
        if self.is_one_node { self.ram_dir() } else { self.home() }
    }

    /// The run's directory in the RAM tier. It depends on the whole destination, so that two runs with the
    /// same name in different places do not share it.
    #[must_use]
    pub fn ram_dir(&self) -> PathBuf {
        ram_dir_of_real(&self.ram_root, &self.real())
    }
}

fn disk_replicas() -> Result<Option<bool>> {
    let name = "TIERKEEP_DISK_REPLICAS";
    let wrong = |text| Error::invalid(format!("{name} = {text:?}: it must be on, off or auto"));
    let text = word(name).filter(|text| !text.trim().eq_ignore_ascii_case("auto"));
    text.map(|text| parse::boolean(&text).ok_or_else(|| wrong(text))).transpose()
}

/// The directory of a run's records on this node ([`Config::home`]).
pub(crate) fn home(ram_root: &Path, destination: &Path) -> PathBuf {
    if destination.to_str().is_some_and(is_url) {
        let run = destination.file_name().unwrap_or_default();
        ram_dir(ram_root, destination).join(HOME).join(run)
    } else {
        destination.into()
    }
}

/// The run's directory in the RAM tier: `<ram_root>/<run>-<8 hex digits of the destination's hash>`.
#[must_use]
pub fn ram_dir(ram_root: &Path, destination: &Path) -> PathBuf {
    ram_dir_of_real(ram_root, &real(destination))
}

pub(crate) fn ram_dir_of_real(ram_root: &Path, real: &Path) -> PathBuf {
    use std::os::unix::ffi::OsStrExt;
    let hash = crate::format::manifest::sha256(real.as_os_str().as_bytes());
    let run = real.file_name().unwrap_or_default().to_string_lossy();
    ram_root.join(format!("{run}-{}", &hash[..8]))
}

/// `TIERKEEP_RAM_DIR`, or `/dev/shm/tierkeep-<uid>` if that is not set.
#[must_use]
pub fn default_ram_root() -> PathBuf {
    std::env::var_os("TIERKEEP_RAM_DIR").filter(|v| !v.is_empty()).map_or_else(
        || crate::util::user_dir::user_dir("/dev/shm".as_ref(), rustix::process::getuid().as_raw()),
        PathBuf::from,
    )
}

/// The value of `TIERKEEP_RAM_BYTES_MAX`, if it is set.
///
/// # Errors
/// The value is not a size.
pub fn ram_bytes_max() -> Result<Option<u64>> {
    size("TIERKEEP_RAM_BYTES_MAX")
}

/// The RAM tier that a reader looks at: `given`, or else the default.
#[must_use]
pub fn ram_root(given: Option<&Path>) -> PathBuf {
    let root = given.map_or_else(default_ram_root, Into::into);
    absolute_path(&root).unwrap_or(root)
}

/// The URL or the full path of the run that a user has named.
///
/// # Errors
/// The path is empty or a mistyped URL, or there is no home directory.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    if path.as_os_str().is_empty() {
        return Err(Error::invalid(
            "the destination is empty: give the run's folder, such as ckpt/gpt",
        ));
    }
    if path.as_os_str().as_encoded_bytes().contains(&0) {
        return Err(Error::invalid(format!("the destination {path:?} contains a NUL character")));
    }
    let path = address::parse(path)?;
    if path.to_str().is_some_and(is_url) {
        return Ok(path);
    }
    run_of(absolute_path(path)?)
}

/// If `path` is the directory of a step and the only step of its run, returns the run's directory. So a user
/// can name a step that was copied alone.
///
/// # Errors
/// The run has several steps.
fn run_of(path: PathBuf) -> Result<PathBuf> {
    let step = |path: &Path| path.file_name().and_then(|name| parse_step_dir(name.to_str()?));
    let names = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let is_attempt = |name: &OsStr| name.to_str().is_some_and(|n| AttemptDir::parse(n).is_some());
    let Some((number, run)) = step(&path).zip(path.parent()) else { return Ok(path) };
    if !names(&path).any(|entry| is_attempt(&entry.file_name())) {
        return Ok(path);
    }
    match names(run).filter(|entry| step(&entry.path()).is_some()).count() {
        1 => Ok(run.into()),
        _ => Err(Error::invalid(format!(
            "{} is {number} of a run: give {}, and name the step by its number",
            path.display(),
            run.display()
        ))),
    }
}

/// Parses a size as people write it: `2GiB`, `500 MB`, `1.5TiB`, or a whole number of bytes.
///
/// # Errors
/// The text is not a size. `name` is the setting to name in the message.
pub fn bytes(name: &str, text: &str) -> Result<u64> {
    text.trim().parse::<ByteSize>().map(|size| size.as_u64()).map_err(|_| {
        Error::invalid(format!(
            "{name} = {text:?}: it must be a size, as in 2GiB, 500MB or 2000000"
        ))
    })
}

/// The size in an environment variable, if it is set.
pub(crate) fn size(name: &str) -> Result<Option<u64>> {
    variable(name)?.map(|text| bytes(name, &text)).transpose()
}

/// The default token file in a pod.
const FILE: &str = "/var/run/secrets/tierkeep/token";

/// `TIERKEEP_TOKEN_FILE`, or the default token file if that exists.
#[must_use]
pub fn token_file() -> Option<PathBuf> {
    env::path("TIERKEEP_TOKEN_FILE")
        .or_else(|| Some(FILE.into()).filter(|path: &PathBuf| path.exists()))
}
