//! What the trainer has written and no checkpoint has: for the log, and for the exit code.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    layout::{Candidate, Folder, is_best, is_last},
    listing::{OWN, parent},
    messages::{error, warn},
    others::is_model,
};

/// How long a step waits after its save has failed.
pub(super) const RETRY: Duration = Duration::from_secs(60);

/// A step that is not saved yet.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) why: String,
    since: Duration,
    /// When tierkeep has failed to save it.
    pub(super) failed_at: Option<Duration>,
    pub(super) is_reported: bool,
    /// It may be complete, but its format cannot show that.
    pub(super) is_unproven: bool,
    is_renamed: bool,
}

#[derive(Default)]
pub(super) struct Unsaved {
    pub(super) pending: BTreeMap<String, Pending>,
    /// Names and errors that need no further message.
    pub(super) known_names: HashSet<String>,
    /// An entry that is no step, and has appeared after the last save or the start.
    pub(super) stranger: Option<String>,
    /// Since the last save, the trainer has written a step below the newest checkpoint, or a later one in
    /// another layout.
    pub(super) has_refused: bool,
    /// This start has checked whether the trainer marks its steps.
    pub(super) has_checked_marker: bool,
}

impl Unsaved {
    pub(super) fn note(&mut self, name: &str) -> &mut Pending {
        let new = Pending { since: SystemClock.monotonic(), ..Pending::default() };
        self.pending.entry(name.into()).or_insert(new)
    }

    /// Whether the step that the trainer has written last is no checkpoint.
    pub(super) fn has_last_step(&self) -> bool {
        self.has_refused || !self.pending.is_empty()
    }

    /// Reports that the trainer has written `name`, which is below the checkpoint `newest`.
    pub(super) fn refuse(&mut self, name: &str, newest: u64) {
        self.has_refused = true;
        error(format_args!(
            "{name} is NOT saved, because the run is already at step {newest}: make the command \
             resume from $TIERKEEP_RESUME_FROM, give another RUN, or start over with `tierkeep rm`"
        ));
    }

    /// The Trainer ends by deleting its last step if it keeps only one, and another is the best.
    pub(super) fn forget_deleted(&mut self, exists: impl Fn(&str) -> bool) {
        self.pending.retain(|name, step| step.is_renamed || exists(name));
    }

    /// Whether a step has appeared recently, and is not saved yet.
    pub(super) fn expects_step(&self) -> bool {
        self.pending.values().any(|step| SystemClock.monotonic() < step.since + RETRY)
    }

    pub(super) fn report(&mut self, after: Duration) {
        for (name, step) in self.pending.iter_mut().filter(|(_, step)| !step.is_reported) {
            if SystemClock.monotonic().saturating_sub(step.since) >= after {
                step.is_reported = true;
                warn(format_args!("{name} is not saved yet: {}", step.why));
            }
        }
    }

    /// Notes new entries that look like steps, but may never be saved. `saved` has the number and the name of
    /// the newest checkpoint, and `highest` is the last step of a survey.
    pub(super) fn note_new_names(
        &mut self,
        folder: &mut Folder,
        saved: Option<(u64, &str)>,
        highest: Option<&Candidate>,
    ) {
        let number = saved.map(|(number, _)| number);
        // A step may get its name and lose it, as to `final`, between two surveys.
        for name in std::mem::take(&mut folder.former_names) {
            if folder.number_in(&name) > number.max(highest.and_then(|it| it.number)) {
                let pending = self.note(&name);
                pending.why = "it was renamed before it could be saved".into();
                pending.is_renamed = true;
            }
        }
        let newest = number.unwrap_or(0);
        let last = highest.filter(|it| is_last(&it.name));
        for (name, is_step) in folder.names() {
            if self.known_names.contains(name) || name.starts_with(OWN) || is_best(name) {
                continue;
            }
            self.known_names.insert(name.clone());
            let is_behind = *is_step && folder.number_in(name).is_some_and(|it| it < newest);
            if is_behind && saved.is_some_and(|(_, saved)| parent(saved) != parent(name)) {
                if self.known_names.insert(format!("/{}", parent(name))) {
                    warn(format_args!(
                        "{name} is only copied, because the run is already at step {newest}: if it \
                         is of the same job, make the command resume from $TIERKEEP_RESUME_FROM"
                    ));
                }
            } else if is_behind {
                self.refuse(name, newest);
            } else if !is_step {
                if is_model(name) || self.stranger.as_ref().is_none_or(|it| !is_model(it)) {
                    self.stranger = Some(name.clone());
                }
                let Some((_, saved)) = saved else { continue };
                let Some((pattern, number)) = folder.known_pattern(name) else { continue };
                self.has_refused |= number > Some(newest);
                if number > Some(newest) && self.known_names.insert(format!("/{pattern}")) {
                    warn(format_args!(
                        "{name} and others like it are NOT saved as steps, because this run's are \
                         named like {saved}: if that is wrong, pass --steps and give another RUN"
                    ));
                }
            } else if let Some(last) = last.filter(|last| last.number.is_some())
                && folder.number_in(name) > last.number
            {
                // Usually the next version of `last` follows at once, so this is logged only at the end.
                let why = format!("the run follows {}, which is older", last.name);
                let pending = self.note(name);
                (pending.why, pending.is_reported) = (why, true);
            }
        }
    }
}
