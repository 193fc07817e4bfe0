//! What an attached trainer reports about its output folder.

use std::path::Path;

use serde::Deserialize;
use tierkeep::{
    format::paths::{ATTEMPTS, BAD},
    util::glob,
};

use super::after_training::AfterTraining;
use crate::run::listing::is_below;

/// All names and patterns are relative to the folder.
#[derive(Clone, Deserialize)]
pub(in crate::run) struct Output {
    /// Patterns for the trainer's own checkpoints. The run has steps in their place.
    checkpoints: Vec<String>,
    /// The checkpoints that are results, whichever start has written them: the best and the last.
    pub(in crate::run) kept: Vec<String>,
    /// Patterns for entries that other programs may write while the command runs.
    shared: Vec<String>,
    /// The trainer's directories among those.
    own: Vec<String>,
    #[serde(skip)]
    pub(in crate::run) after_training: AfterTraining,
}

pub(super) fn matches_any(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| glob::matches(pattern, name))
}

impl Output {
    /// If `folder` is also the run's directory, the run's own entries count as checkpoints.
    pub(in crate::run) fn without_run_in(mut self, folder: &Path) -> Self {
        if folder.join(ATTEMPTS).is_dir() && folder.join("_locks").is_dir() {
            self.checkpoints.extend([ATTEMPTS.into(), BAD.into(), "_*".into(), "[0-9]".repeat(20)]);
        }
        self
    }

    pub(in crate::run) fn note_end_of_training(&self, folder: &Path) {
        self.after_training.begin(folder, |name| self.is_foreign(name));
    }

    pub(super) fn keeps(&self, name: &str) -> bool {
        self.kept.iter().any(|kept| is_below(name, kept))
    }

    pub(super) fn is_checkpoint(&self, name: &str) -> bool {
        matches_any(&self.checkpoints, name) && !self.keeps(name)
    }

    pub(super) fn is_foreign(&self, name: &str) -> bool {
        let mut own = self.own.iter().chain(&self.kept);
        matches_any(&self.shared, name)
            && !own.any(|own| is_below(name, own) || is_below(own, name))
    }
}
