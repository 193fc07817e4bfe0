//! The remedies that messages name, and how each way of using tierkeep spells them.
//!
//! Events and errors reach the user through agents and other ranks, which do not know how the job was
//! started, and whose released messages have room only for a string. So a [`Remedy`] is encoded in that
//! string, as the call of `restore` that carries it out. Every release can show this form. The process that
//! shows the message calls [`spell`], which decodes the remedy and writes it for its own user.
//!
//! A parameter `call` is the user's function that takes the arguments of `restore`, with `{}` in their
//! place. It is `None` if the user has only the flags of `tierkeep run`.
//!
//! # Invariants
//!
//! - A remedy either can stay in a job that restarts, or says that it must be removed first.
//! - The words around a remedy have no effect on how it is spelt.

use std::fmt;

use super::{Error, Hint};

/// The `call` in which remedies are encoded.
const ENCODED: &str = "restore(state, {})";
const ENCODED_START: &str = "restore(state, ";

/// Follows a remedy that would lose training if a restart used it again.
const FOR_ONE_START: &str = " for one start (remove it before the job restarts)";

/// How [`Remedy::Fresh`] is encoded. It is no argument of `restore`.
const FRESH: &str = "fresh=True for one start (remove it before the job restarts)";

/// Advice of agents up to 0.2.2, and its current form.
const RELEASED: [(&str, &str); 4] = [
    ("call restore(state, step=", "use restore(state, step="),
    ("Checkpointer(..., fresh=True)", "restore(state, rollback_to=0)"),
    ("pass fresh=True once", "use fresh=True for one start (remove it before the job restarts)"),
    ("fresh=True (in a bucket, `tierkeep reset`)", FRESH),
];

/// A request with which the next start gets past a problem. The values are as the user types them, and may
/// be placeholders such as `N`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Go back to this step once. Step 0 starts the run over.
    GoBack(String),
    /// Resume from this checkpoint, although the run refuses to resume by itself.
    Choose { step: String, attempt: Option<String> },
    /// Abandon all steps of a run that refuses to resume, and so refuses a rollback too.
    Fresh,
}

impl Remedy {
    pub(crate) fn go_back(step: u64) -> Self {
        Self::GoBack(step.to_string())
    }

    pub(crate) fn choose(step: Option<u64>, attempt: Option<u32>) -> Self {
        let step = step.map_or("N".into(), |step| step.to_string());
        Self::Choose { step, attempt: attempt.map(|number| number.to_string()) }
    }

    /// The table of spellings. Each one can follow the word "use".
    fn spelt(&self, call: Option<&str>) -> String {
        match (self, call) {
            (Self::GoBack(step), Some(call)) => call.replace("{}", &format!("rollback_to={step}")),
            (Self::GoBack(step), None) => {
                format!("`tierkeep run --rollback-to {}`", step.trim_matches('\''))
            }
            (Self::Choose { step, attempt }, Some(call)) => {
                let attempt = attempt.as_ref().map(|it| format!(", attempt={it}"));
                let arguments =
                    format!("step={step}{}, rollback=True", attempt.unwrap_or_default());
                call.replace("{}", &arguments) + FOR_ONE_START
            }
            (Self::Choose { step, attempt }, None) => copy(step, attempt.as_deref()),
            (Self::Fresh, Some(_)) => FRESH.into(),
            (Self::Fresh, None) => "another run path".into(),
        }
    }

    /// The remedy at the start of `text`, and the text after it.
    fn decode(text: &str) -> Option<(Self, &str)> {
        let (arguments, rest) = text.strip_prefix(ENCODED_START)?.split_once(')')?;
        let pairs = arguments.split(", ").map(|argument| argument.split_once('='));
        let pairs = pairs.collect::<Option<Vec<_>>>()?;
        // Agents up to 0.2.2 write "once".
        let after_limit = rest.strip_prefix(FOR_ONE_START).or_else(|| rest.strip_prefix(" once"));
        let remedy = match pairs[..] {
            [("rollback_to", step)] => return Some((Self::GoBack(step.into()), rest)),
            // They also advise this for a run that can resume, where it would go back at every restart.
            [("step", step), ("rollback", "True")] if after_limit.is_none() => {
                Self::GoBack(step.into())
            }
            [("step", step), ("rollback", "True")] | [("step", step @ "N")] => {
                Self::Choose { step: step.into(), attempt: None }
            }
            [("step", step), ("attempt", attempt), ("rollback", "True")] => {
                Self::Choose { step: step.into(), attempt: Some(attempt.into()) }
            }
            _ => return None,
        };
        Some((remedy, after_limit.unwrap_or(rest)))
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.spelt(Some(ENCODED)))
    }
}

/// How to train from a checkpoint that the run has abandoned. This is the same for all users.
pub(crate) fn copy(step: &str, attempt: Option<&str>) -> String {
    let attempt = attempt.map(|number| format!(" --attempt {number}")).unwrap_or_default();
    format!("the new run that `tierkeep restore RUN --step {step}{attempt} --to NEW` creates")
}

/// `text` with its remedies spelt for the user of `call`.
#[must_use]
pub fn spell(text: &str, call: Option<&str>) -> String {
    let mut text = text.to_owned();
    for (released, current) in RELEASED {
        text = text.replace(released, current);
    }
    text = text.replace(FRESH, &Remedy::Fresh.spelt(call));
    let mut spelt = String::new();
    let mut rest = text.as_str();
    while let Some(at) = rest.find(ENCODED_START) {
        spelt.push_str(&rest[..at]);
        if let Some((remedy, after)) = Remedy::decode(&rest[at..]) {
            spelt.push_str(&remedy.spelt(call));
            rest = after;
        } else {
            spelt.push_str(ENCODED_START);
            rest = &rest[at + ENCODED_START.len()..];
        }
    }
    spelt + rest
}

/// The message of `error` with its causes and its hint, for a job whose user has `call`.
#[must_use]
pub fn message(error: &Error, call: Option<&str>) -> String {
    let text = spell(&error.chain(), call);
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
            let copy = copy("N", Some(&number.to_string()));
            format!("{}to train from it, use {copy}", reads.unwrap_or_default())
        }
        Hint::RestoreFirst => format!(
            "call restore(state) before the first save, or start over at step 0 with {}",
            Remedy::go_back(0).spelt(call)
        ),
        Hint::Rollback => format!(
            "a restore with read_only=True only reads an older step; {}, without step=, goes back \
             to it once and abandons newer ones",
            Remedy::GoBack("STEP".into()).spelt(call)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAINER: Option<&str> = Some("keeper.newest(trainer, {})");

    #[test]
    fn every_remedy_is_decoded_from_its_message() {
        let remedies = [
            Remedy::go_back(30),
            Remedy::GoBack("'30:2'".into()),
            Remedy::choose(None, None),
            Remedy::choose(Some(3), None),
            Remedy::choose(Some(3), Some(2)),
            Remedy::Fresh,
        ];
        for remedy in remedies {
            for call in [Some(ENCODED), TRAINER, None] {
                let spelt = remedy.spelt(call);
                let text = format!("Use {remedy}. Or (restore(state, {remedy})");
                assert_eq!(spell(&text, call), format!("Use {spelt}. Or (restore(state, {spelt})"));
            }
        }
    }

    #[test]
    fn advice_of_released_agents_is_made_safe_for_a_restart() {
        let texts = [
            (
                "to go back to it, call restore(state, step=30, rollback=True)",
                "to go back to it, use keeper.newest(trainer, rollback_to=30)",
            ),
            (
                "or call restore(state, step=N, rollback=True) once with its step",
                "or use keeper.newest(trainer, step=N, rollback=True) for one start (remove it before \
                 the job restarts) with its step",
            ),
            (
                "To start over at step 0, use Checkpointer(..., fresh=True)",
                "To start over at step 0, use keeper.newest(trainer, rollback_to=0)",
            ),
            (
                "or pass fresh=True once",
                "or use fresh=True for one start (remove it before the job restarts)",
            ),
        ];
        for (released, safe) in texts {
            assert_eq!(spell(released, TRAINER), safe);
        }
    }
}
