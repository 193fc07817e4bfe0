//! The handle on one save: which levels its checkpoint has reached, which failed, and waiting for them.
//!
//! # Invariants
//!
//! - A level that was reached stays reached. A level that failed keeps its first error, unless a later try
//!   of the same step reaches it.
//! - When [`Save::poll`] returns true, the checkpoint has that level.

mod message;
mod skip;

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Condvar, Mutex, MutexGuard},
    time::Duration,
};

pub(crate) use self::skip::SkipReason;
use crate::{
    error::{Error, Result},
    format::{floats::Floats, manifest::Meta},
    util::notify::{Notifier, locked},
};

/// How far a checkpoint has come. Each level stands for itself: a checkpoint may reach one although it
/// skipped the level before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Level {
    /// The state was copied, so it may change again.
    Staged,
    /// The checkpoint survives the end of the process.
    Ram,
    /// The checkpoint survives the loss of a node.
    Peer,
    /// The checkpoint survives a reboot.
    Disk,
    /// The checkpoint survives the loss of the cluster.
    Object,
}

impl Level {
    /// The level's name in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Staged => "staged",
            Self::Ram => "ram",
            Self::Peer => "peer",
            Self::Disk => "disk",
            Self::Object => "object",
        }
    }

    /// The level's tier in a sentence.
    pub(crate) fn in_words(self) -> &'static str {
        match self {
            Self::Staged | Self::Ram => "RAM",
            Self::Peer => "other nodes",
            Self::Disk => "the disk",
            Self::Object => "the bucket",
        }
    }

    /// The error for a step that did not reach this level.
    pub(crate) fn not_reached(self, step: u64, why: &str) -> Error {
        if matches!(self, Self::Staged | Self::Ram) {
            return Error::Skipped { step: crate::ids::Step(step), why: why.into() };
        }
        Error::unavailable(format!("step {step} did not reach {}: {why}", self.in_words()))
    }
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Pending,
    Reached,
    Failed(Error),
}

/// What became of a save at one level.
#[derive(Debug, Default)]
struct LevelState {
    /// Of the whole checkpoint.
    complete: Stage,
    /// Of this rank's shard.
    own: Stage,
    /// Bytes that were copied there.
    bytes: u64,
    is_due: bool,
    /// The schedule had left the step out, and it goes there after all.
    was_reopened: bool,
}

#[derive(Debug, Default)]
struct Stages {
    levels: [LevelState; 5],
    /// Bytes of this rank's shard.
    bytes: u64,
    skipped: Option<String>,
    /// This rank skipped the step alone, without a decision that all ranks share.
    alone: bool,
    /// An outage may skip the step.
    is_optional: bool,
    /// [`Save::take_unreported`] has returned this failure, so that the other ranks learn of it.
    reported: bool,
    waiting_for: String,
}

impl Stages {
    fn at(&self, level: Level) -> &LevelState {
        &self.levels[level as usize]
    }

    fn at_mut(&mut self, level: Level) -> &mut LevelState {
        &mut self.levels[level as usize]
    }

    fn stage(&self, level: Level, own: bool) -> &Stage {
        let state = self.at(level);
        if own && level != Level::Staged { &state.own } else { &state.complete }
    }

    fn stage_mut(&mut self, level: Level, own: bool) -> &mut Stage {
        let state = self.at_mut(level);
        if own && level != Level::Staged { &mut state.own } else { &mut state.complete }
    }
}

/// Numbers for a progress bar.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes of this rank's shard.
    pub bytes: u64,
    /// Bytes sent to other nodes, of all replicas of the shard together.
    pub peer_bytes: u64,
    /// Bytes of the shard that were written to disk.
    pub disk_bytes: u64,
    /// Bytes of the shard that were sent to the bucket.
    pub object_bytes: u64,
    /// The state was copied, so it may change again.
    pub staged: bool,
    /// The whole checkpoint survives the end of the process.
    pub ram: bool,
    /// The whole checkpoint survives the loss of a node.
    pub peer: bool,
    /// The whole checkpoint survives a reboot.
    pub disk: bool,
    /// The whole checkpoint survives the loss of the cluster.
    pub object: bool,
    /// Why the step was not saved, if it was skipped.
    pub skipped: Option<String>,
    /// The first failure, with its causes.
    pub error: Option<String>,
}

/// What the copy of a save found about NaN, infinity and unchanged weights. The next save
/// is compared with it.
#[derive(Clone, Debug)]
pub(crate) struct WeightCheck {
    /// Tensors in which infinity is normal, such as a mask: they had some at the first save of this start.
    pub(crate) infinite: Arc<HashSet<Arc<str>>>,
    /// Another tensor has infinity, or any tensor has NaN.
    pub(crate) is_bad: bool,
    /// The newest step, up to this one, without such tensors.
    pub(crate) good: Option<u64>,
    /// How many saves in a row, up to this one, had the same weights as the save before them.
    pub(crate) unchanged: u32,
}

#[derive(Debug, Default)]
struct Shared {
    step: u64,
    stages: Mutex<Stages>,
    changed: Condvar,
    /// Notified of each change too, for a thread that passes changes on to another process.
    notifier: Option<Arc<Notifier>>,
    remembered: Mutex<SaveSummary>,
}

/// What the trainer's process remembers of a save, to compare it with the next save or with a second
/// save of the same step.
#[derive(Clone, Debug, Default)]
pub(crate) struct SaveSummary {
    /// The metrics and tags that came with the save.
    pub(crate) meta: Meta,
    /// What the copy found in the floats. Only the newest save keeps this.
    pub(crate) floats: Option<Floats>,
    /// Whether the weights have NaN or infinity.
    pub(crate) judged: Option<WeightCheck>,
}

impl Shared {
    fn notify(&self) {
        self.changed.notify_all();
        if let Some(notifier) = &self.notifier {
            notifier.notify();
        }
    }
}

/// Removes the oldest decided saves until `most` saves are left, and returns the steps that were removed.
/// Saves of which a level is still open stay, up to 16 times as many. Older ones fail, so that nobody waits
/// for them in vain.
pub(crate) fn forget_decided(saves: &mut BTreeMap<u64, Save>, most: usize) -> Vec<u64> {
    let surplus = saves.len().saturating_sub(most);
    let decided = saves.iter().filter(|(_, save)| !save.is_open());
    let mut gone: Vec<u64> = decided.take(surplus).map(|(step, _)| *step).collect();
    let still = saves.len() - gone.len();
    let open = saves.iter().filter(|(_, save)| save.is_open());
    for (step, save) in open.take(still.saturating_sub(16 * most)) {
        let why = format!(
            "tierkeep stopped waiting for it, because {} newer saves are also pending",
            16 * most
        );
        save.fail(Level::Ram, &Error::Skipped { step: crate::ids::Step(*step), why });
        gone.push(*step);
    }
    gone.iter().for_each(|step| {
        saves.remove(step);
    });
    gone
}

/// A handle on one save. Clones are the same save.
#[derive(Clone, Debug)]
pub struct Save {
    shared: Arc<Shared>,
}

impl Save {
    pub(crate) fn new(step: u64) -> Self {
        Self { shared: Shared { step, ..Shared::default() }.into() }
    }

    /// A save that notifies `notifier` of each change.
    pub(crate) fn notifying(step: u64, notifier: Arc<Notifier>) -> Self {
        Self { shared: Shared { step, notifier: Some(notifier), ..Shared::default() }.into() }
    }

    fn lock(&self) -> MutexGuard<'_, Stages> {
        locked(&self.shared.stages)
    }

    /// The number of training steps that were complete at this save.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.shared.step
    }

    pub(crate) fn remembered(&self) -> MutexGuard<'_, SaveSummary> {
        locked(&self.shared.remembered)
    }

    /// True if the step goes to `level`, unless a newer one replaces it. The last step of a job that was
    /// asked to stop may become due later.
    #[must_use]
    pub fn is_due(&self, level: Level) -> bool {
        self.lock().at(level).is_due
    }

    pub(crate) fn set_due(&self, level: Level) {
        let before = std::mem::replace(&mut self.lock().at_mut(level).is_due, true);
        if !before && let Some(notifier) = &self.shared.notifier {
            notifier.notify();
        }
    }

    /// Waits up to `timeout` until the checkpoint reaches `level`; with `own`, until this rank's shard
    /// does. False: it has not yet.
    ///
    /// # Errors
    /// The level failed, or the step was skipped for it.
    pub fn poll(&self, level: Level, own: bool, timeout: Duration) -> Result<bool> {
        let mut stages = self.lock();
        if matches!(stages.stage(level, own), Stage::Pending) && !timeout.is_zero() {
            let waited = self.shared.changed.wait_timeout_while(stages, timeout, |s| {
                matches!(s.stage(level, own), Stage::Pending)
            });
            stages = waited.map_or_else(|e| e.into_inner().0, |w| w.0);
        }
        match stages.stage(level, own) {
            Stage::Pending => Ok(false),
            Stage::Reached => Ok(true),
            Stage::Failed(e) => Err(e.shared()),
        }
    }

    /// What an error about a wait that ran out should name, such as `rank 3`. Empty if nothing is known.
    #[must_use]
    pub fn waiting_for(&self) -> String {
        self.lock().waiting_for.clone()
    }

    /// The current numbers for a progress bar.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let stages = self.lock();
        let mut error = None;
        let is_due = |level| match level {
            Level::Staged | Level::Ram => true,
            Level::Disk => stages.at(Level::Disk).is_due || !stages.at(Level::Object).is_due,
            Level::Peer | Level::Object => stages.at(level).is_due,
        };
        let reached = |level| match stages.stage(level, false) {
            Stage::Reached => true,
            Stage::Pending => false,
            Stage::Failed(e) => {
                // A level that the step was never due for is no failure.
                if is_due(level) {
                    error.get_or_insert(e.chain());
                }
                false
            }
        };
        let [staged, ram, peer, disk, object] =
            [Level::Staged, Level::Ram, Level::Peer, Level::Disk, Level::Object].map(reached);
        Progress {
            bytes: stages.bytes,
            peer_bytes: stages.at(Level::Peer).bytes,
            disk_bytes: stages.at(Level::Disk).bytes,
            object_bytes: stages.at(Level::Object).bytes,
            staged,
            ram,
            peer,
            disk,
            object,
            skipped: stages.skipped.clone(),
            error: if stages.skipped.is_some() { None } else { error },
        }
    }

    pub(crate) fn reach(&self, level: Level, own: bool) {
        let mut stages = self.lock();
        *stages.stage_mut(level, own) = Stage::Reached;
        if !own {
            *stages.stage_mut(level, true) = Stage::Reached;
        }
        drop(stages);
        self.shared.notify();
    }

    /// Fails `level` and the levels that cannot be reached without it, unless they were reached.
    pub(crate) fn fail(&self, level: Level, error: &Error) {
        let on_disk = matches!(self.lock().stage(Level::Disk, false), Stage::Reached);
        let from: &[Level] = match level {
            Level::Staged => &[Level::Staged, Level::Ram, Level::Peer, Level::Disk, Level::Object],
            // A checkpoint that is not complete in RAM is never chosen for another tier.
            Level::Ram => &[Level::Ram, Level::Peer, Level::Disk, Level::Object],
            Level::Peer => &[Level::Peer],
            // A step that is not on disk is never chosen for the bucket. One that is on disk may
            // be on its way there.
            Level::Disk if on_disk => &[],
            Level::Disk => &[Level::Disk, Level::Object],
            Level::Object => &[Level::Object],
        };
        self.fail_levels(from, error);
    }

    /// Fails the disk, and leaves the bucket open: the step goes there from RAM.
    pub(crate) fn fail_on_disk_only(&self, error: &Error) {
        self.fail_levels(&[Level::Disk], error);
    }

    /// Fails the levels that are not reached, but leaves the bucket open if the step is due there.
    pub(crate) fn fail_but_in_bucket(&self, error: &Error) {
        self.fail_levels(&[Level::Ram, Level::Peer, Level::Disk], error);
        if !self.is_due(Level::Object) {
            self.fail_levels(&[Level::Object], error);
        }
    }

    /// The schedule had left the step out for the bucket, and now it goes there after all, from `source`.
    pub(crate) fn reopen_bucket(&self, source: Level) {
        let mut stages = self.lock();
        let has_failed = |level| matches!(stages.stage(level, false), Stage::Failed(_));
        if has_failed(Level::Object) && !stages.at(Level::Object).is_due && !has_failed(source) {
            *stages.at_mut(Level::Object) =
                LevelState { was_reopened: true, ..LevelState::default() };
        }
    }

    /// The run has no disk tier, so the step goes to the bucket from RAM.
    pub(crate) fn lack_disk(&self) {
        let why = "skipped for disk because the run has none".into();
        let step = crate::ids::Step(self.step());
        self.fail_levels(&[Level::Disk], &Error::Skipped { step, why });
    }

    fn fail_levels(&self, levels: &[Level], error: &Error) {
        let mut stages = self.lock();
        for level in levels {
            // Only a step that has failed in RAM "was not saved".
            let is_lost = matches!(stages.stage(Level::Ram, false), Stage::Failed(_));
            let error = match error {
                Error::Skipped { step, why } if !is_lost => &level.not_reached(step.0, why),
                other => other,
            };
            for own in [false, true] {
                let stage = stages.stage_mut(*level, own);
                if matches!(stage, Stage::Pending) {
                    *stage = Stage::Failed(error.shared());
                }
            }
        }
        drop(stages);
        self.shared.notify();
    }

    /// True while a level that the step is due for is neither reached nor failed.
    pub(crate) fn is_open(&self) -> bool {
        let is_open = |level| self.is_due(level) && self.is_pending(level);
        self.is_pending(Level::Ram)
            || [Level::Peer, Level::Disk, Level::Object].map(is_open).contains(&true)
    }

    /// True if the checkpoint is in the bucket, or is on disk and not due for the bucket.
    pub(crate) fn is_stored(&self) -> bool {
        let last = if self.is_due(Level::Object) { Level::Object } else { Level::Disk };
        matches!(self.lock().stage(last, false), Stage::Reached)
    }

    /// True if the checkpoint is only in memory and will reach neither disk nor bucket.
    pub(crate) fn stays_in_memory(&self) -> bool {
        let stages = self.lock();
        if !matches!(stages.stage(Level::Ram, false), Stage::Reached) {
            return false;
        }
        let is_lost_for = |level| match stages.stage(level, false) {
            Stage::Reached => false,
            Stage::Pending => !stages.at(level).is_due,
            Stage::Failed(_) => true,
        };
        [Level::Disk, Level::Object].into_iter().all(is_lost_for)
    }

    pub(crate) fn is_pending(&self, level: Level) -> bool {
        matches!(self.lock().stage(level, false), Stage::Pending)
    }

    /// Skips the step.
    pub(crate) fn skip(&self, why: &SkipReason) {
        self.note_skip(why.to_string(), !matches!(why, SkipReason::Agreed(_)));
    }

    /// The same, as another process has reported it.
    pub(crate) fn note_skip(&self, why: String, is_by_outage: bool) {
        self.lock().alone |= is_by_outage;
        self.lock().skipped = Some(why.clone());
        let error = Error::Skipped { step: crate::ids::Step(self.step()), why };
        self.reach(Level::Staged, false);
        self.fail(Level::Ram, &error);
    }

    /// Whether the step was skipped because a tier or the agent is away, and not because one is slow.
    #[must_use]
    pub fn is_skipped_by_outage(&self) -> bool {
        self.lock().alone
    }

    pub(crate) fn set_optional(&self, is_optional: bool) {
        self.lock().is_optional = is_optional;
    }

    pub(crate) fn is_optional(&self) -> bool {
        self.lock().is_optional
    }

    pub(crate) fn set_bytes(&self, bytes: u64) {
        self.lock().bytes = bytes;
    }

    /// Counts bytes that were copied to `level`.
    pub(crate) fn add_bytes(&self, level: Level, bytes: u64) {
        self.lock().at_mut(level).bytes += bytes;
    }

    pub(crate) fn set_waiting_for(&self, who: String) {
        let mut stages = self.lock();
        let is_news = stages.waiting_for.is_empty() != who.is_empty();
        stages.waiting_for = who;
        // Two lanes that wait for different ranks would wake each other for as long as they wait.
        if is_news {
            drop(stages);
            self.shared.notify();
        }
    }

    /// True if this rank's shard did not reach RAM, because the save failed or was skipped. The step may
    /// then be saved again.
    pub(crate) fn is_void(&self) -> bool {
        matches!(self.lock().stage(Level::Ram, true), Stage::Failed(_))
    }

    /// True if the save came to nothing on this rank alone, so the other ranks have to be
    /// told. True only once.
    pub(crate) fn take_unreported(&self) -> bool {
        let mut stages = self.lock();
        let agreed = stages.skipped.is_some() && !stages.alone;
        let void = matches!(stages.stage(Level::Ram, true), Stage::Failed(_));
        void && !agreed && !std::mem::replace(&mut stages.reported, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_save_stays_tracked_when_newer_saves_finish() {
        let mut saves: BTreeMap<u64, Save> = BTreeMap::new();
        for step in 0..100 {
            let save = Save::new(step);
            if step != 3 {
                save.skip(&SkipReason::NoAgent);
            }
            saves.insert(step, save);
            forget_decided(&mut saves, 8);
        }
        assert!(saves.len() == 8 && saves.contains_key(&3), "{:?}", saves.keys());
        let waiting: Vec<Save> = (100..1000).map(Save::new).collect();
        for save in &waiting {
            saves.insert(save.step(), save.clone());
            forget_decided(&mut saves, 8);
        }
        assert_eq!(saves.len(), 16 * 8);
        let failed =
            waiting.iter().filter(|save| save.poll(Level::Ram, false, Duration::ZERO).is_err());
        assert_eq!(failed.count(), waiting.len() - 16 * 8, "nobody waits for those in vain");
    }
}
