//! What a start and an end do with steps that have no marker, in a run without a checkpoint.
//!
//! # Invariants
//!
//! - The newest one that the command finds shows no sign of being half-written on any node, and a warning
//!   names it.
//! - All nodes call these functions together, and reach the same result.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    finished::Phase,
    messages::{Result, warn},
    others::{Unmarked, UnmarkedStep},
    watch::{Sighting, Watcher},
};

/// What a node finds in its part of an unmarked step.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Finding {
    Absent,
    HalfWritten,
    Files,
    Model,
}

/// The unmarked steps that a start leaves to the command.
#[derive(Default)]
pub(super) struct Accepted {
    pub(super) names: BTreeSet<String>,
    /// The newest of them, if it has a model.
    pub(super) resume_from: Option<String>,
}

impl Watcher<'_> {
    /// `looks_complete` is asked only if the files show no damage.
    fn findings(
        &self,
        name: &str,
        looks_complete: impl FnOnce(&UnmarkedStep) -> bool,
    ) -> Result<Vec<Finding>> {
        let folder = &self.folder.path;
        if !self.rank.owns_folder() || folder.join(name).symlink_metadata().is_err() {
            return self.rank.group.gather(Finding::Absent);
        }
        let step = UnmarkedStep::list(folder, name).ok().filter(|_| self.folder.is_unmarked(name));
        self.rank.group.gather(
            match step.filter(|it| it.check(folder).is_ok() && looks_complete(it)) {
                Some(step) if step.may_have_model() => Finding::Model,
                Some(_) => Finding::Files,
                None => Finding::HalfWritten,
            },
        )
    }

    /// Accepts the newest of `steps` that looks complete, and all before it. They come newest first.
    /// `is_ours`: they were written under tierkeep, so a crash may have cut the last one short.
    pub(super) fn accept_unmarked(
        &mut self,
        steps: &[Sighting],
        stored: &Unmarked,
        is_ours: bool,
    ) -> Result<Accepted> {
        if steps.iter().any(Sighting::is_marked) {
            return self.accept_unproven(&steps[0].step.name, stored);
        }
        for (at, Sighting { step, .. }) in steps.iter().enumerate() {
            let name = &step.name;
            let before =
                steps.get(at + 1).map(|it| UnmarkedStep::list(&self.folder.path, &it.step.name));
            let findings = self.findings(name, |found| {
                let has_usual_files = match before {
                    // The command may have been deleting that one.
                    Some(before) => {
                        before.is_ok_and(|it| found.files() >= it.files().max(stored.files))
                    }
                    None => at > 0 || !is_ours && !found.may_await_marker(),
                };
                has_usual_files || found.files() == stored.files
            })?;
            if findings.contains(&Finding::HalfWritten) {
                if !is_ours {
                    break;
                }
                self.unsaved.note(name).why =
                    self.folder.missing_marker(name) + " (see --done), and looks half-written";
                continue;
            }
            if self.rank.group.rank == 0 {
                warn(format_args!(
                    "{name} is left to the command, but may be incomplete: {}. Name the file that is \
                     written last with --done, and steps become checkpoints",
                    self.folder.missing_marker(name)
                ));
            }
            return Ok(Accepted {
                names: steps[at..].iter().map(|it| it.step.name.clone()).collect(),
                resume_from: findings.contains(&Finding::Model).then(|| name.clone()),
            });
        }
        Ok(Accepted::default())
    }

    /// Accepts a single file of an unknown format, if it is the version that was copied.
    fn accept_unproven(&self, name: &str, stored: &Unmarked) -> Result<Accepted> {
        let is_unproven = self.unsaved.pending.get(name).is_some_and(|it| it.is_unproven);
        if !is_unproven {
            return Ok(Accepted::default());
        }
        let is_copy = stored.names.contains(name)
            && UnmarkedStep::list(&self.folder.path, name)
                .is_ok_and(|it| it.is_stored(&self.rank.store));
        if !self.rank.group.gather(is_copy)?[0] {
            return Ok(Accepted::default());
        }
        if self.rank.group.rank == 0 {
            warn(format_args!(
                "{name} is left to the command, but may be incomplete: its format does not show that. \
                 If the command cannot load it, start over with `--rollback-to 0`"
            ));
        }
        Ok(Accepted { names: [name.into()].into(), resume_from: Some(name.into()) })
    }

    /// After the command's end: the unmarked steps that the last snapshot copies are no failure. After an
    /// interruption the newest one is still reported.
    pub(super) fn excuse_unmarked(&mut self, phase: Phase) -> Result<()> {
        if self.newest.is_some() {
            return Ok(());
        }
        let mut steps = self.survey(0)?;
        let listed = BTreeSet::from_iter(steps.iter().map(|it| it.step.name.clone()));
        if phase != Phase::Succeeded {
            steps.pop();
        }
        for Sighting { step, .. } in steps {
            if !self.findings(&step.name, |_| true)?.contains(&Finding::HalfWritten) {
                self.unsaved.pending.remove(&step.name);
                self.unsaved.forget_deleted(|name| listed.contains(name));
            }
        }
        Ok(())
    }
}
