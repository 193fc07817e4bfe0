//! What a run should be, in one map. It knows no files, slots or threads.

use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) ranks: u32,
    pub(crate) disk_every: u64,
    pub(crate) keep_last: usize,
    pub(crate) keep_every: Option<u64>,
}

#[derive(Debug)]
struct Checkpoint {
    content: u64,
    ranks: u32,
    on_disk: bool,
    pinned: bool,
}

/// The checkpoints that a resume or a rollback can reach, by step.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) settings: Settings,
    steps: BTreeMap<u64, Checkpoint>,
}

impl Run {
    pub(crate) fn new(settings: Settings) -> Self {
        Self { settings, steps: BTreeMap::new() }
    }

    /// The step that a resume takes, and its content.
    pub(crate) fn newest(&self) -> Option<(u64, u64)> {
        self.steps.last_key_value().map(|(step, checkpoint)| (*step, checkpoint.content))
    }

    pub(crate) fn on_disk(&self) -> Vec<u64> {
        self.steps.iter().filter(|(_, it)| it.on_disk).map(|(step, _)| *step).collect()
    }

    pub(crate) fn save(&mut self, step: u64, content: u64) {
        self.lose_memory(); // Only the newest step in memory is promised.
        let Settings { ranks, .. } = self.settings;
        self.steps.insert(step, Checkpoint { content, ranks, on_disk: false, pinned: false });
        if step.is_multiple_of(self.settings.disk_every) {
            self.write_newest();
        }
    }

    pub(crate) fn pin(&mut self, step: u64, pinned: bool) {
        self.steps.get_mut(&step).unwrap().pinned = pinned;
    }

    pub(crate) fn lose_memory(&mut self) {
        self.steps.retain(|_, checkpoint| checkpoint.on_disk);
    }

    /// A job writes the step that it resumes from to disk, whatever its schedule is, unless other ranks
    /// saved that step.
    pub(crate) fn restart(&mut self, settings: Settings, rollback: Option<u64>) {
        self.settings = settings;
        self.steps.retain(|step, _| rollback.is_none_or(|last| *step <= last));
        self.write_newest();
    }

    /// Each new checkpoint on disk lets retention delete older ones.
    fn write_newest(&mut self) {
        let is_due = |it: &Checkpoint| !it.on_disk && it.ranks == self.settings.ranks;
        let Some(mut newest) = self.steps.last_entry().filter(|it| is_due(it.get())) else {
            return;
        };
        newest.get_mut().on_disk = true;
        let newest = *newest.key();
        let Settings { disk_every, keep_last, keep_every, .. } = self.settings;
        let counted = |step: &u64| *step == newest || step.is_multiple_of(disk_every);
        let last: Vec<u64> =
            self.steps.keys().rev().copied().filter(counted).take(keep_last).collect();
        self.steps.retain(|step, checkpoint| {
            let is_multiple = keep_every.is_some_and(|every| step.is_multiple_of(every));
            checkpoint.pinned || is_multiple || last.contains(step)
        });
    }
}
