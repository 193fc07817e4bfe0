//! Copies the run's timeline (`catalog::timeline`) to disk and to the bucket.
//!
//! The trainer overwrites a small file in RAM after each step, so its last step is known even after SIGKILL.
//! One thread for each tier merges that file with the earlier starts from time to time.
//!
//! # Invariants
//!
//! - No error from here reaches the training, and nothing waits for a tier longer than [`FLUSH_WAIT`].
//! - A file is deleted only after a newer one has its content. No new file is written while an old one cannot
//!   be deleted, so their number is bounded.
//! - A tier without attempt records gets no file, so a deleted run stays deleted.

use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use super::{Persister, context::PersistContext};
use crate::{
    catalog::{
        attempt::Parent,
        timeline::{
            STARTS_MAX, Start, TIMELINE, Timeline,
            experience::{Experience, LostWork},
            files,
        },
    },
    error::{Context, Result},
    format::paths::ATTEMPTS,
    tier::{Tier, TierKind, disk::DiskTier, memory::MemoryTier},
    util::{
        clock::{Deadline, SharedClock},
        files::make_dirs,
        notify::{Notifier, locked},
        sys::open_regular,
        thread,
    },
};

/// How long the end of a job waits for the last write.
const FLUSH_WAIT: Duration = Duration::from_secs(2);

const DISK: usize = 0;
const BUCKET: usize = 1;

/// The pause between two writes is a hundredth of the time since the start, within these seconds.
const PAUSES: [(u64, u64); 2] = [(1, 30), (2, 300)];

#[derive(Debug)]
struct State {
    known: Timeline,
    /// The tiers that this start has restored from.
    sources: BTreeSet<String>,
    /// By tier: a write is requested, and one is under way.
    is_wanted: [bool; 2],
    is_writing: [bool; 2],
    is_stopped: bool,
}

/// What one thread has written.
#[derive(Default)]
struct LastWrite {
    name: String,
    bytes: Vec<u8>,
    /// Files that it has replaced and could not delete yet.
    replaced: Vec<String>,
}

/// Records one start of the job.
pub(crate) struct Recorder {
    context: Weak<PersistContext>,
    clock: SharedClock,
    attempt: u32,
    rank: u32,
    ram_dir: PathBuf,
    tiers: Vec<Arc<dyn Tier>>,
    state: Mutex<State>,
    changed: Notifier,
}

impl Recorder {
    /// `None` on most ranks. The leader records, and with node-local disks one more rank, so that the loss of
    /// one node does not lose the timeline.
    pub(crate) fn start(persister: &Persister, bucket: Option<Arc<dyn Tier>>) -> Option<Arc<Self>> {
        let context = &persister.context;
        let config = &persister.context.config;
        let is_second = context.decisions.is_spread() && config.savers.last() == Some(&config.rank);
        if !config.leads() && !is_second {
            return None;
        }
        let disk: Arc<dyn Tier> = Arc::new(DiskTier::reader(&config.home()));
        let known = Timeline::new(context.record.run_id);
        let (sources, is_wanted, is_writing, is_stopped) = Default::default();
        let recorder = Arc::new(Self {
            context: Arc::downgrade(context),
            clock: context.clock.clone(),
            attempt: context.record.attempt.number,
            rank: config.rank,
            ram_dir: context.ram_dir.clone(),
            tiers: [disk].into_iter().chain(bucket.filter(|_| config.leads())).collect(),
            state: Mutex::new(State { known, sources, is_wanted, is_writing, is_stopped }),
            changed: Notifier::default(),
        });
        for index in 0..recorder.tiers.len() {
            let own = recorder.clone();
            if let Err(e) = thread::spawn("tierkeep-times", move || own.run(index)) {
                tracing::info!("could not record times for the report: {}", e.chain());
            }
        }
        Some(recorder)
    }

    fn progress_name(&self) -> String {
        format!("{TIMELINE}/{:08}-{:06}.json", self.attempt, self.rank)
    }

    pub(crate) fn restored_from(&self, tier: TierKind) {
        locked(&self.state).sources.insert(tier.to_string());
    }

    /// Reads the earlier starts on this node. Returns the trainer's file, and the tiers of the restore.
    pub(crate) fn open_progress(&self) -> Result<(File, BTreeSet<String>)> {
        let ram = MemoryTier::reader(&self.ram_dir);
        let mut known = self.known();
        known.read(&ram)?;
        let _ = known.read(&*self.tiers[DISK]); // Its thread reports a disk that fails.
        let left = files(&ram)?;
        ram.delete_all(&left[..left.len().saturating_sub(STARTS_MAX)])?;
        let path = self.ram_dir.join(self.progress_name());
        make_dirs(&self.ram_dir.join(TIMELINE), false)?;
        let file = open_regular(OpenOptions::new().write(true).create(true).truncate(true), &path);
        let mut state = locked(&self.state);
        state.known.merge(known);
        Ok((file.at("create", &path)?, state.sources.clone()))
    }

    /// The timeline as of the last write.
    pub(crate) fn known(&self) -> Timeline {
        locked(&self.state).known.clone()
    }

    pub(crate) fn experience(&self) -> Experience {
        locked(&self.state).known.experience(self.attempt)
    }

    pub(crate) fn lost_work(&self, parent: Parent) -> LostWork {
        locked(&self.state).known.lost_work((parent.attempt.number, parent.step), self.attempt)
    }

    /// Writes what has changed, and waits a moment for that.
    pub(crate) fn flush(&self, with_bucket: bool) {
        let count = if with_bucket { self.tiers.len() } else { BUCKET };
        locked(&self.state).is_wanted[..count].fill(true);
        self.changed.notify();
        self.wait(FLUSH_WAIT, |it| (0..count).all(|at| !it.is_wanted[at] && !it.is_writing[at]));
    }

    /// Ends the threads. One that the bucket holds up is left behind.
    pub(crate) fn stop(&self) {
        locked(&self.state).is_stopped = true;
        self.changed.notify();
        self.wait(FLUSH_WAIT / 4, |state| !state.is_writing[DISK]);
    }

    fn wait(&self, limit: Duration, until: impl Fn(&State) -> bool) {
        let deadline = Deadline::after(&*self.clock, limit);
        let ready = || until(&locked(&self.state)).then_some(());
        self.changed.wait_for(&*self.clock, &deadline, ready);
    }

    fn run(&self, index: usize) {
        let begun = self.clock.monotonic();
        let (least, most) = PAUSES[index];
        let mut last = LastWrite::default();
        loop {
            let pause =
                (self.clock.monotonic().saturating_sub(begun).as_secs() / 100).clamp(least, most);
            self.wait(Duration::from_secs(pause), |it| it.is_stopped || it.is_wanted[index]);
            {
                let mut state = locked(&self.state);
                if state.is_stopped {
                    return;
                }
                (state.is_wanted[index], state.is_writing[index]) = (false, true);
            }
            if let Err(e) = self.write(index, &mut last) {
                // The copies of checkpoints report a tier that fails.
                tracing::debug!("could not record times for the report: {}", e.chain());
            }
            locked(&self.state).is_writing[index] = false;
            self.changed.notify();
        }
    }

    /// Adds `found` to what is known. Returns the record to store, and this start if it was measured.
    fn learn(&self, mut found: Timeline) -> Result<(Vec<u8>, Option<Start>)> {
        for own in found.starts.iter_mut().filter(|start| start.attempt == self.attempt) {
            own.exact = own.end.is_some();
            if let Some(context) = self.context.upgrade() {
                own.tiers.extend(context.decisions.progress.restore_sources());
                own.waited_us = locked(&context.waits).by_tier();
            }
        }
        let known = &mut locked(&self.state).known;
        known.merge(found);
        known.trim();
        Ok((known.encode(0)?, known.starts.iter().find(|it| it.attempt == self.attempt).cloned()))
    }

    fn write(&self, index: usize, last: &mut LastWrite) -> Result<()> {
        let tier = &*self.tiers[index];
        let ram = MemoryTier::reader(&self.ram_dir);
        let mut found = self.known();
        let mut in_ram = files(&ram)?;
        found.read(&ram)?;
        let (bytes, Some(own)) = self.learn(found.clone())? else { return Ok(()) };
        if bytes == last.bytes {
            return Ok(());
        }
        if !last.replaced.is_empty() {
            tier.delete_all(&last.replaced)?;
        }
        let mut old = BTreeSet::from_iter(files(tier)?);
        for name in old.iter().filter(|name| **name != last.name) {
            found.read_file(tier, name)?;
        }
        let (bytes, _) = self.learn(found)?;
        if (old.is_empty() && tier.list(ATTEMPTS)?.is_empty()) || locked(&self.state).is_stopped {
            return Ok(());
        }
        let hash = &crate::format::manifest::sha256(&bytes)[..8];
        let name = format!("{TIMELINE}/{:08}-{:06}-{hash}.json", self.attempt, self.rank);
        tier.create(&name, &bytes)?;
        old.insert(std::mem::take(&mut last.name)); // A bucket's listing may be behind.
        old.retain(|other| !other.is_empty() && *other != name);
        *last = LastWrite { name, bytes, replaced: old.into_iter().collect() };
        if !last.replaced.is_empty() {
            tier.delete_all(&last.replaced)?;
            last.replaced.clear();
        }
        if index + 1 == self.tiers.len() {
            let current = format!("{TIMELINE}/{:08}", self.attempt);
            let progress = self.progress_name();
            in_ram.retain(|name| *name < current || (own.end.is_some() && *name == progress));
            ram.delete_all(&in_ram)?;
        }
        Ok(())
    }
}
