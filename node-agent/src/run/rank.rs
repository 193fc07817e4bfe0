//! This node as one rank of an ordinary run.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use tierkeep::{
    Checkpointer, Config, Fallback, Hint, Level, Rollback, Save, Target,
    config::bucket::Bucket,
    config::job::agent_dir,
    restore::{fill::ShardRestore, shard::ShardReader},
    tier::object::address::parse_local,
    util::files::write_note,
    util::{
        clock::{Clock, SystemClock},
        events::Severity,
        parse,
    },
};

use super::{
    admission,
    agents::{Planner, choose_folder},
    group::Group,
    launcher::Position,
    listing::{Entry, Listing, leaves_step, list, wait_for_next_tick},
    messages::{Result, error, failure, info, warn},
    metrics,
    others::Store,
    schedule,
    shard::{self, Index},
};
use crate::{
    cli::{Cli, FolderJob, Run, Schedule},
    exit::{FAILED, Failure, USAGE},
    progress::Bar,
    service::job::RACK,
    text,
};

/// How long closing waits for copies that make no progress.
pub(super) const CLOSE: Duration = Duration::from_secs(1800);
/// The same if nodes are lost, without which those copies may never end.
const CLOSE_ALONE: Duration = Duration::from_secs(10);
/// Settings of a `Checkpointer` in the training process, after `TIERKEEP_`.
const IGNORED: &str = "EVERY EVERY_MINUTES DISK_BYTES_PER_DAY_MAX OBJECT_BYTES_PER_DAY_MAX CAPTURE \
    BUSY MAX_FAILURES CHECK_STATE ALLOW_PICKLE REPLICATED";

pub(crate) fn configure(cli: &Cli, job: &FolderJob) -> Result<Config> {
    let config = unchecked_config(cli, job, &Schedule::default())?;
    config.check()?;
    Ok(config)
}

/// The same for `tierkeep run`, whose flags replace the variables.
pub(super) fn configure_run(cli: &Cli, args: &Run) -> Result<Config> {
    let config = unchecked_config(cli, &args.job, &args.schedule)?;
    schedule::check(args, &config)?;
    Ok(config)
}

fn unchecked_config(cli: &Cli, job: &FolderJob, schedule: &Schedule) -> Result<Config> {
    let mut config = Config::new(&job.dest)?;
    if config.bucket.is_none() && (job.disk.is_some() || !cli.options.is_empty()) {
        let why = format!("{} is a directory", job.dest.display());
        return Err(Failure::own(USAGE, why, "--disk and --option are only for a run in a bucket"));
    }
    if let Some((disk, bucket)) = job.disk.as_ref().zip(config.bucket.clone()) {
        let disk = parse_local("--disk", disk)?;
        config = Config::new(&disk.join(config.destination.file_name().unwrap_or_default()))?;
        config.bucket =
            Some(Bucket::new(&bucket.url, schedule.disk_every.unwrap_or(config.disk_every))?);
    }
    if let Some(bucket) = &mut config.bucket {
        bucket.options = cli.options.iter().cloned().collect();
    }
    if let Some(dir) = &cli.ram_dir {
        config.ram_root = parse::absolute_path(dir)?;
    }
    config.never_skips = true;
    schedule.apply(&mut config);
    Ok(config)
}

/// The run's directory, which may not exist yet, without links and `..`.
pub(super) fn real_home(config: &Config) -> PathBuf {
    let home = config.home();
    let real = |dir: &Path| Some(dir.canonicalize().ok()?.join(home.strip_prefix(dir).ok()?));
    home.ancestors().find_map(real).unwrap_or_else(|| home.clone())
}

/// Whether a step goes to the run's last tier.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Backup {
    /// Only if it turns out to be the last step.
    NotDue,
    Due,
    /// Even if that tier is slower than the saves.
    Requested,
}

pub(super) struct Rank {
    pub(super) group: Group,
    /// For each node, the lowest rank that shares its folder.
    pub(super) owners: Vec<usize>,
    /// For the folder's other files.
    pub(super) store: Arc<Store>,
    /// The values of `--rollback-to` that the run has carried out. Each checkpoint lists them.
    pub(super) rollbacks: BTreeSet<String>,
    handle: Checkpointer,
    planner: Option<Planner>,
    logger: JoinHandle<()>,
    fallback: Fallback,
    /// The newest step that this attempt has resumed from or may have published.
    newest: Option<u64>,
    save: Option<Save>,
    warned_of_metric: bool,
    /// How many steps were kept out of the last tier, and the latest of them.
    held_count: u64,
    held_step: Option<u64>,
}

impl Rank {
    /// Tells the job's own agent, if there is one, which nodes fail together with this one.
    pub(super) fn set_slice(&self, slice: usize) {
        let dir = agent_dir(&self.handle.config().ram_dir());
        if dir.is_dir()
            && let Err(e) = write_note(&dir.join(RACK), format!("slice-{slice}").as_bytes())
        {
            warn(format_args!("replicas may stay within this node's slice: {}", e.chain()));
        }
    }

    /// Waits for the other nodes, which must have the same `settings`.
    pub(super) fn open(
        (job, mut config): (&FolderJob, Config),
        position: &Position,
        folder: &Path,
        settings: &str,
    ) -> Result<Self> {
        for name in IGNORED.split(' ').map(|name| format!("TIERKEEP_{name}")) {
            if std::env::var_os(&name).is_some_and(|value| !value.is_empty()) {
                warn(format_args!("{name} has no effect on steps that the trainer writes itself"));
            }
        }
        let settings = format!("{:?}, {settings}", job.dest);
        let mut key = (position.nodes > 1).then(|| admission::key_of(&config));
        if let Position { rank, nodes: nodes @ 2.., coordinator } = position {
            info(format_args!("node {rank} of {nodes} is waiting for the others at {coordinator}"));
        }
        let group = Group::join(&position.meeting(), &settings, key.as_mut(), job.join_timeout)?;
        let owners = group.owners(folder)?;
        (config.rank, config.world) = (position.rank, position.nodes);
        config.savers = (0..position.nodes).collect();
        config.attempt_id = (group.nodes > 1).then(|| group.new_id()).transpose()?;
        let fallback = if job.accept_older { Fallback::AnyStep } else { Fallback::of(None)? };
        choose_folder(&group, &mut config, fallback)?;
        let mut planner =
            Planner::start(job.python.as_deref(), (&group, &position.coordinator), &mut config)?;
        config.is_folder_chosen = true;
        config.job.derived.clone_from(&job.derived_job);
        let agent = config.agent.take().map(|agent| agent.into_os_string());
        let handle = Checkpointer::find(config, agent.as_deref());
        let handle = group.all_succeed(handle.map_err(Into::into))?;
        planner.iter_mut().for_each(|planner| planner.send("opened"));
        key.inspect(|key| key.keep(handle.config()));
        let store = Arc::new(group.all_succeed(Store::of_job(&handle, group.rank))?);
        let events = handle.event_log().clone();
        let logger = std::thread::spawn(move || {
            while let Ok(event) = events.next(CLOSE) {
                match event {
                    Some(event) if event.kind == "save_failed" => {} // `save` returns it.
                    Some(event) if ["deleted", "not_freed"].contains(&&*event.kind) => {
                        info(event.text)
                    }
                    Some(event) if event.severity == Severity::Error => error(event.text),
                    Some(event) if event.severity == Severity::Warning => warn(event.message(None)),
                    _ => {}
                }
            }
        });
        Ok(Self {
            group,
            owners,
            store,
            rollbacks: BTreeSet::new(),
            handle,
            planner,
            logger,
            fallback,
            newest: None,
            save: None,
            warned_of_metric: false,
            held_count: 0,
            held_step: None,
        })
    }

    /// Whether this node is the first of those that share its folder.
    pub(super) fn owns_folder(&self) -> bool {
        self.owners[self.group.rank] == self.group.rank
    }

    pub(super) fn has_one_folder(&self) -> bool {
        self.owners.iter().all(|owner| *owner == 0)
    }

    /// Empty before the first attempt.
    pub(super) fn run_id(&self) -> String {
        self.handle.attempt().map(|record| record.run_id.to_string()).unwrap_or_default()
    }

    pub(super) fn attempt(&self) -> u32 {
        self.handle.attempt().map_or(0, |record| record.attempt.number)
    }

    /// Those of the disk and RAM tiers.
    pub(super) fn directories(&self) -> [PathBuf; 2] {
        let config = self.handle.config();
        [real_home(config), config.ram_root.canonicalize().unwrap_or_default()]
    }

    pub(super) fn note_failure(&self) {
        self.handle.note_failure();
    }

    /// Begins an attempt. Returns this node's shard of the checkpoint that it resumes from.
    pub(super) fn resume(&mut self, target: Target) -> Result<Option<ShardReader>> {
        let found = self.begin(target, self.fallback)?;
        self.rollbacks.extend(self.handle.rollbacks());
        Ok(found)
    }

    fn begin(&mut self, target: Target, fallback: Fallback) -> Result<Option<ShardReader>> {
        if let Some(save) = &self.save {
            // A new attempt stops the copies of the last one.
            let _ = save.poll(self.last_level(), false, CLOSE_ALONE);
        }
        self.group.gather(())?;
        let found = self.handle.begin(&target.with(fallback)).map_err(|e| match e.hint() {
            Some(Hint::AcceptOlder) => {
                let hint = "--accept-older resumes from the newest step in reach, if there is one";
                Failure::own(FAILED, e.chain(), hint)
            }
            _ => e.into(),
        });
        let found = self.group.all_succeed(found)?;
        (self.newest, self.save) = (found.as_ref().map(|shard| shard.step().0), None);
        found.iter().try_for_each(shard::check_has_files)?;
        Ok(found)
    }

    /// Nodes that share a folder divide its files, the largest first.
    fn share_of(&self, all: &Index) -> Index {
        let own = self.group.rank;
        let sharing = (0..self.group.nodes).filter(|rank| self.owners[*rank] == self.owners[own]);
        let mut loads: Vec<_> = sharing.map(|rank| (0, rank)).collect();
        let mut files: Vec<_> = all.entries.iter().filter(|(_, it)| it.bytes() > 0).collect();
        files.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.bytes()));
        let mut share = all.clone();
        for (name, entry) in files {
            let Some((load, rank)) = loads.iter_mut().min() else { break };
            *load += entry.bytes();
            if *rank != own {
                share.entries.remove(name);
            }
        }
        share
    }

    /// Saves the files of `index` that are not `borrowed`, on all nodes. Returns false, and publishes
    /// nothing, if on any node they have changed since they were listed. `before_publishing` gets the
    /// attempt's number.
    pub(super) fn save(
        &mut self,
        step: u64,
        folder: &Path,
        index: &Index,
        borrowed: &Listing,
        before_publishing: impl FnOnce(u32) + Send + 'static,
    ) -> Result<bool> {
        if self.newest >= Some(step) {
            drop(self.begin(Target::Replace(step), Fallback::AnyStep)?.map(ShardRestore::of));
        }
        self.planner.iter_mut().for_each(|planner| planner.send("saving"));
        wait_for_next_tick(index.entries.values());
        let vote = |group: &Group, own: Result<bool>| -> Result<bool> {
            Ok(!group.gather(group.all_succeed(own)?)?.contains(&false))
        };
        let (voted, votes) = mpsc::channel();
        let attempt = self.attempt();
        let group = self.group.clone();
        let dir = folder.to_owned();
        let listed = index.clone();
        let after_read = Box::new(move |read: Result<()>| {
            let is_same = listed.entries.is_empty()
                || list(&dir, &listed.name).is_ok_and(|now| now == listed.entries);
            let mut all = vote(&group, if is_same { read.map(|()| true) } else { Ok(false) });
            if matches!(all, Ok(true)) {
                before_publishing(attempt);
                all = group.gather(()).map(|_| true);
            }
            let publishes = matches!(all, Ok(true));
            voted.send(all).is_ok() && publishes
        });
        let mut share = self.share_of(index);
        share.entries.retain(|name, entry| borrowed.get(name) != Some(entry));
        let mut request = shard::request(step, folder, share, after_read);
        request.meta.metrics.extend(self.metric(&folder.join(&index.name)));
        request.meta.tags.extend(self.rollbacks.iter().map(|it| format!("{}{it}", Rollback::TAG)));
        // SAFETY: the request owns the memory that it points to.
        let save = unsafe { self.handle.save(request) };
        let save = save.and_then(|it| it.poll(Level::Staged, true, Duration::ZERO).map(|_| it));
        let Ok(all) = votes.try_recv() else {
            return vote(&self.group, save.map(|_| false).map_err(Into::into)); // There was no slot.
        };
        if !all? {
            return Ok(false);
        }
        self.newest = Some(step);
        let save = self.group.all_succeed(save.map_err(Into::into))?;
        self.group.all_succeed(reached(&save, Level::Ram, self.handle.config().peer_wait))?;
        let size = text::bytes(save.progress().bytes);
        info(format_args!("saved {} as step {step} ({size})", index.name));
        self.save = Some(save);
        let leaves = |name, entry: &_| matches!(entry, Entry::Link(to) if leaves_step(name, to));
        if let Some((name, _)) = index.entries.iter().find(|(name, entry)| leaves(name, entry)) {
            warn(format_args!(
                "{name} links out of its step: the link is saved, its target is not"
            ));
        }
        Ok(true)
    }

    /// Keeps `step` out of the last tier, unless the settings have a schedule for that. All nodes call this
    /// before they save the step.
    pub(super) fn hold_back(&mut self, step: u64) {
        let config = self.handle.config();
        let has_schedule = config.disk_every > 1
            || config.bucket.as_ref().is_some_and(|it| it.every > 1 || it.every_minutes.is_some());
        if has_schedule {
            return;
        }
        if let Err(e) = self.handle.skip_last_tier(self.held_count, step) {
            warn(format_args!(
                "step {step} may be backed up although it is not due: {}",
                e.chain()
            ));
        }
        self.held_count += 1;
        self.held_step = Some(step);
    }

    /// Whether `step` may have been kept out of the last tier.
    pub(super) fn is_held_back(&self, step: u64) -> bool {
        self.held_step >= Some(step)
    }

    /// Sends `step`, the newest one, to all tiers.
    pub(super) fn promote(&self, step: u64) {
        if let Err(e) = self.handle.promote(step) {
            let tier = self.last_level().name();
            warn(format_args!("step {step} may not reach the {tier} tier: {}", e.chain()));
        }
    }

    /// The name and the value of the metric of `keep_best`.
    fn metric(&mut self, step: &Path) -> Option<(String, f64)> {
        let name = self.handle.config_in_force().metric?;
        let value = metrics::of_step(step, &name).unwrap_or_else(|why| {
            if self.group.rank == 0 && !std::mem::replace(&mut self.warned_of_metric, true) {
                warn(format_args!("keep_best cannot rank {}: {why}", step.display()));
            }
            None
        });
        Some((name, value?))
    }

    pub(super) fn pin(&self, step: u64) -> Result<()> {
        self.group.all_succeed(self.handle.pin(step, true).map_err(Into::into))
    }

    fn last_level(&self) -> Level {
        if self.handle.config().bucket.is_some() { Level::Object } else { Level::Disk }
    }

    /// Waits until the newest step is in all tiers. Unless the job `is_over`, agents keep it in RAM too.
    pub(super) fn close(mut self, is_over: bool) -> Result<()> {
        let handle = &self.handle;
        let level = self.last_level();
        let patience = if self.group.gather(()).is_ok() { CLOSE } else { CLOSE_ALONE };
        if let Some(save) = self.save.as_ref().filter(|save| self.is_held_back(save.step())) {
            self.promote(save.step());
        }
        self.newest.into_iter().for_each(|step| handle.end_with(step));
        let progress = || self.save.as_ref().map(Save::progress).unwrap_or_default();
        let bar = Bar::new("tierkeep: finishing the newest step", progress().bytes);
        let begun = SystemClock.monotonic();
        let mut shown = 0;
        let mut is_warned = false;
        let round = Duration::from_millis(100);
        while !if is_over { handle.close(round, false) } else { handle.close_failed(round) }? {
            let now = progress();
            let bytes = if level == Level::Object { now.object_bytes } else { now.disk_bytes };
            bar.add(bytes.saturating_sub(shown));
            shown = shown.max(bytes);
            let waited = SystemClock.monotonic().saturating_sub(begun);
            let idle = handle.event_log().idle_for(&SystemClock).min(waited);
            if idle > patience {
                handle.close(CLOSE_ALONE, true)?;
                break;
            }
            if idle > CLOSE_ALONE && !std::mem::replace(&mut is_warned, true) {
                warn(format_args!(
                    "the command has ended, but the copy to the {} tier makes no progress. \
                     tierkeep keeps trying for {} minutes. To give up, press Ctrl-C twice and \
                     keep the folder",
                    level.name(),
                    patience.as_secs() / 60
                ));
            }
        }
        drop(bar);
        handle.event_log().close();
        let _ = self.logger.join();
        let stored = self.save.iter().try_for_each(|save| reached(save, level, Duration::ZERO));
        let stored = stored.and_then(|()| Ok(handle.check_stored()?));
        if let Some(planner) = self.planner.as_mut().filter(|_| is_over && stored.is_ok()) {
            planner.send("over");
        }
        stored
    }
}

fn reached(save: &Save, level: Level, wait: Duration) -> Result<()> {
    let why = || format!("step {} did not reach the {} tier in time", save.step(), level.name());
    if save.poll(level, false, wait)? { Ok(()) } else { Err(failure(why())) }
}
