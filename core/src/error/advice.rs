//! The remedies that errors and events offer, and how each way of using tierkeep spells them.
//!
//! Errors and events reach the user through agents and other ranks, which do not know how the job was
//! started. So a remedy travels as a field, and the process that shows the message spells it for its user.
//!
//! A parameter `call` is the user's function that takes the arguments of `restore`, with `{}` in their
//! place. It is `None` if the user has only the flags of `tierkeep run`.
//!
//! # Invariants
//!
//! - A remedy either can stay in a job that restarts, or says that it must be removed first.

use serde::{Deserialize, Serialize};

use super::{Error, Hint};

/// The `call` of a plain script. Logs use it, because their reader is unknown.
pub const SCRIPT: Option<&str> = Some("restore(state, {})");

/// Follows a remedy that would lose training if a restart used it again.
const FOR_ONE_START: &str = " for one start (remove it before the job restarts)";

/// A way for the next start to get past a refusal. An error's remedies follow its message, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remedy {
    /// The words since the message or the previous remedy, as in `. To start at step 0, use`.
    pub(crate) intro: String,
    pub(crate) action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Resume from this checkpoint. Without a `step`, the user has to fill one in.
    Choose { step: Option<u64>, attempt: Option<u32> },
    /// Abandon all steps. A run that refuses to resume refuses a rollback too.
    Fresh,
}

impl Action {
    pub(crate) fn after(self, intro: impl Into<String>) -> Remedy {
        Remedy { intro: intro.into(), action: self }
    }
}

impl Remedy {
    pub(super) fn spelt(&self, call: Option<&str>) -> String {
        let action = match (self.action, call) {
            (Action::Choose { step, attempt }, Some(call)) => {
                let attempt = attempt.map(|it| format!(", attempt={it}")).unwrap_or_default();
                let arguments = format!("step={}{attempt}, rollback=True", step_or_n(step));
                call.replace("{}", &arguments) + FOR_ONE_START
            }
            (Action::Choose { step, attempt }, None) => copy(step, attempt),
            (Action::Fresh, Some(_)) => format!("fresh=True{FOR_ONE_START}"),
            (Action::Fresh, None) => "another run path".into(),
        };
        format!("{} {action}", self.intro)
    }
}

fn step_or_n(step: Option<u64>) -> String {
    step.map_or("N".into(), |step| step.to_string())
}

/// How to go back once. `request` is the value of `rollback_to`, as it is written in Python.
#[must_use]
pub fn go_back(request: &str, call: Option<&str>) -> String {
    match call {
        Some(call) => call.replace("{}", &format!("rollback_to={request}")),
        None => format!("`tierkeep run --rollback-to {}`", request.trim_matches('\'')),
    }
}

/// `text`, followed by the way back to `step` if there is one.
#[must_use]
pub(crate) fn with_way_back(text: &str, step: Option<u64>, call: Option<&str>) -> String {
    step.map_or_else(|| text.into(), |step| format!("{text} {}", go_back(&step.to_string(), call)))
}

/// How to train from a checkpoint that the run has abandoned. This is the same for all users.
pub(crate) fn copy(step: Option<u64>, attempt: Option<u32>) -> String {
    let step = step_or_n(step);
    let attempt = attempt.map(|number| format!(" --attempt {number}")).unwrap_or_default();
    format!("the new run that `tierkeep restore RUN --step {step}{attempt} --to NEW` creates")
}

/// The message of `error` with its causes and its remedies, for the user of `call`.
#[must_use]
pub fn with_remedies(error: &Error, call: Option<&str>) -> String {
    error.remedies().iter().fold(error.plain().chain(), |text, remedy| text + &remedy.spelt(call))
}

/// The same with its hint, for a job.
#[must_use]
pub fn message(error: &Error, call: Option<&str>) -> String {
    let text = with_remedies(error, call);
    match error.hint() {
        Some(hint) => format!("{text} ({})", spelt_hint(hint, call)),
        None => text,
    }
}

fn spelt_hint(hint: Hint, call: Option<&str>) -> String {
    match hint {
        Hint::AcceptOlder => {
            let flag = || "`tierkeep run --accept-older`".into();
            format!(
                "{} resumes without it, and so does TIERKEEP_ACCEPT_OLDER=1. Remove that setting \
                 afterwards, or later starts may lose steps in the same way",
                call.map_or_else(flag, |call| call.replace("{}", "accept_older=True"))
            )
        }
        Hint::NameAttempt(number) => {
            let reads =
                call.map(|_| format!("a read-only restore with attempt={number} reads it; "));
            let copy = copy(None, Some(number));
            format!("{}to train from it, use {copy}", reads.unwrap_or_default())
        }
        Hint::RestoreFirst => format!(
            "call restore(state) before the first save, or start over at step 0 with {}",
            go_back("0", call)
        ),
        Hint::Rollback => format!(
            "a restore with read_only=True only reads an older step; {}, without step=, goes back \
             to it once and abandons newer ones",
            go_back("STEP", call)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedies_are_spelt_for_each_way_in_and_the_message_is_not_changed() {
        let choose = Action::Choose { step: Some(3), attempt: Some(2) };
        let error = Error::invalid("/restore(state, rollback_to=1) is refused")
            .with_remedies([choose.after(". Use"), Action::Fresh.after(", or")]);
        assert_eq!(error.chain(), message(&error, SCRIPT));
        assert_eq!(
            message(&error.shared(), Some("keeper.restore({})")),
            format!(
                "/restore(state, rollback_to=1) is refused. Use keeper.restore(step=3, attempt=2, \
                 rollback=True){FOR_ONE_START}, or fresh=True{FOR_ONE_START}"
            )
        );
        assert_eq!(
            message(&error, None),
            "/restore(state, rollback_to=1) is refused. Use the new run that `tierkeep restore RUN \
             --step 3 --attempt 2 --to NEW` creates, or another run path"
        );
    }
}
