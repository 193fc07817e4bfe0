//! The errors of this crate: [`Error`] has a message for people, [`ErrorKind`] one of a few kinds for
//! programs.
//!
//! A message names the operation that failed, its object and the place. The cause is in `source` only;
//! [`Error::chain`] prints it after the message.

pub mod advice;

use std::{io, path::PathBuf};

use self::advice::Remedy;
use crate::ids::{Rank, Step};

/// The result of every fallible function of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What the caller can do about an error. Variants of [`Error`] may be added and removed; these kinds
/// stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The tier did not answer, or not in time. Training can continue, and the same call may succeed
    /// later.
    Unavailable,
    /// The bytes that were read are not the bytes that were written. Try another tier.
    Corrupt,
    /// A newer attempt or another live process owns the rank, the run or the file. Stop.
    Fenced,
    /// There is no such run, step or tensor.
    NotFound,
    /// The same call will fail again. The caller has to change the arguments, the settings or the
    /// environment.
    Invalid,
    /// The other process does not know the request or the protocol. One of the two needs an upgrade.
    Unsupported,
    /// A bug in tierkeep. Please report it.
    Bug,
}

/// Every error of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed while doing `what`.
    #[error("could not {what}")]
    Io {
        /// The operation and its object, as in `write step 1000, rank 3 to the disk tier`.
        what: String,
        /// The error that the operating system returned.
        source: io::Error,
    },
    /// The content of a file is not what tierkeep wrote.
    #[error("{file} is damaged: {why}")]
    Damaged {
        /// The file's name, as messages show it.
        file: String,
        /// What differs, with the chunk numbers if single chunks are damaged.
        why: String,
    },
    /// A file was written by a newer tierkeep.
    #[error("{file} has format {found}, this tierkeep reads up to {known}: upgrade tierkeep")]
    NewerFormat {
        /// The file's name.
        file: String,
        /// The format version, or the feature, that the file has.
        found: String,
        /// The newest version that this build reads.
        known: String,
    },
    /// The run, step, tensor or file does not exist.
    #[error("{what} was not found")]
    NotFound {
        /// What was looked for, and where.
        what: String,
    },
    /// No tier has a good copy of this rank's shard.
    #[error("{step}, {rank}: no tier has a good copy ({why})")]
    Lost {
        /// The step.
        step: Step,
        /// The rank.
        rank: Rank,
        /// The result of each tier.
        why: String,
    },
    /// The requested checkpoint exists, but no tier, and no combination of tiers, has all its shards in
    /// good state.
    #[error("{what} cannot be restored: {why}")]
    Broken {
        /// The checkpoint, as `step 30 of attempt 1`, or the whole request if several checkpoints
        /// matched.
        what: String,
        /// Which ranks' shards are bad, and in which tiers.
        why: String,
    },
    /// The memory budget is too small.
    #[error("the memory budget is too small: {sum}")]
    Budget {
        /// The calculation of the needed memory, in bytes and in words.
        sum: String,
    },
    /// Another process or a newer attempt owns the rank, the run or the file.
    #[error("{why}")]
    Fenced {
        /// Names the owner and what it owns.
        why: String,
    },
    /// The run belongs to another user.
    #[error("{why}")]
    OtherUser {
        /// Names the run and its owner.
        why: String,
    },
    /// A node cannot hold replicas that the job has not asked for.
    #[error("a node has too little memory for the default replicas")]
    NoRoomForReplicas,
    /// A removal has stopped after it deleted a part of the run.
    #[error("{message}")]
    PartlyRemoved {
        /// The kind of the error that has stopped it.
        kind: ErrorKind,
        /// That error, and how to finish.
        message: String,
    },
    /// A wait reached its deadline.
    #[error("timed out after {seconds:.1} s waiting for {what}{missing}")]
    Deadline {
        /// What the call waited for.
        what: String,
        /// The deadline in seconds.
        seconds: f64,
        /// The ranks or nodes that did not answer, as `: missing rank 3`, or an empty string.
        missing: String,
    },
    /// A save was skipped or failed. If only one tier lacks the step, a `Save` names that tier instead.
    #[error("{step} was not saved: {why}")]
    Skipped {
        /// The step.
        step: Step,
        /// The reason.
        why: String,
    },
    /// The caller made a mistake.
    #[error("{why}")]
    Invalid {
        /// What is wrong, and what to do instead.
        why: String,
    },
    /// The checkpoint does not fit the live state. One line for each difference.
    #[error("{}", differences(.0))]
    Mismatch(Vec<String>),
    /// The state has an object that cannot be stored.
    #[error("cannot store {path}: {why}")]
    Unstorable {
        /// The object's path in the tree of the state.
        path: String,
        /// The object's type, and what to do about it.
        why: String,
    },
    /// An error with a [`Hint`] or with remedies: another request avoids it.
    #[error(transparent)]
    Hinted(Hinted),
    /// An invariant of tierkeep does not hold.
    #[error("this is a bug in tierkeep: {0}")]
    Bug(String),
    /// A copy of another error, for several waiters of one operation.
    #[error("{message}")]
    Shared {
        /// The kind of the original error.
        kind: ErrorKind,
        /// The message of the original error with all its causes.
        message: String,
    },
    /// The memory budget has room as soon as a running copy ends. Other processes get [`Error::Budget`].
    #[error("the memory budget is too small: {sum}")]
    BudgetPending { sum: String },
    /// The rest of a checkpoint is on nodes that a reader has not reached.
    #[error("{what} is not complete here: {why}")]
    Elsewhere { what: String, why: String },
}

/// What the caller can request instead. The core does not name the option, because it is a keyword
/// argument in Python and a flag of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// Resume without the tier or the nodes that do not answer, even if they may have a newer checkpoint.
    AcceptOlder,
    /// Name this attempt in the request. Otherwise its checkpoints do not count, because the run has
    /// abandoned them.
    NameAttempt(u32),
    /// Restore before the first save, or start over on purpose.
    RestoreFirst,
    /// Go back to the older step with a rollback.
    Rollback,
}

/// An error with its hint and its remedies. Kind and cause are those of the error.
#[derive(Debug)]
pub struct Hinted {
    error: Box<Error>,
    hint: Option<Hint>,
    remedies: Vec<Remedy>,
}

impl std::fmt::Display for Hinted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.error.fmt(f)?;
        self.remedies.iter().try_for_each(|remedy| f.write_str(&remedy.spelt(advice::SCRIPT)))
    }
}

impl std::error::Error for Hinted {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.error.source()
    }
}

fn differences(list: &[String]) -> String {
    let s = if list.len() == 1 { "" } else { "s" };
    let n = list.len();
    format!("the checkpoint does not fit the state: {n} difference{s}\n  {}", list.join("\n  "))
}

impl Error {
    /// The kind of this error: what the caller can do about it.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Io { source, .. } => match source.kind() {
                io::ErrorKind::NotFound => ErrorKind::NotFound,
                io::ErrorKind::PermissionDenied
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::IsADirectory
                | io::ErrorKind::ReadOnlyFilesystem => ErrorKind::Invalid,
                _ => ErrorKind::Unavailable,
            },
            Self::Damaged { .. } | Self::Lost { .. } | Self::Broken { .. } => ErrorKind::Corrupt,
            Self::NotFound { .. } => ErrorKind::NotFound,
            Self::Fenced { .. } | Self::OtherUser { .. } => ErrorKind::Fenced,
            Self::Deadline { .. }
            | Self::Skipped { .. }
            | Self::NoRoomForReplicas
            | Self::Elsewhere { .. } => ErrorKind::Unavailable,
            Self::NewerFormat { .. }
            | Self::Budget { .. }
            | Self::BudgetPending { .. }
            | Self::Invalid { .. }
            | Self::Mismatch(_)
            | Self::Unstorable { .. } => ErrorKind::Invalid,
            Self::Bug(_) => ErrorKind::Bug,
            Self::Hinted(hinted) => hinted.error.kind(),
            Self::Shared { kind, .. } | Self::PartlyRemoved { kind, .. } => *kind,
        }
    }

    /// The message and all its causes, joined by colons, for people.
    #[must_use]
    pub fn chain(&self) -> String {
        let mut text = self.to_string();
        let mut cause = std::error::Error::source(self);
        while let Some(next) = cause {
            text.push_str(": ");
            text.push_str(&next.to_string());
            cause = next.source();
        }
        text
    }

    /// What the caller can request instead, if the error has a hint.
    #[must_use]
    pub fn hint(&self) -> Option<Hint> {
        match self {
            Self::Hinted(hinted) => hinted.hint,
            _ => None,
        }
    }

    pub(crate) fn remedies(&self) -> &[Remedy] {
        match self {
            Self::Hinted(hinted) => &hinted.remedies,
            _ => &[],
        }
    }

    /// This error without its hint and its remedies.
    #[must_use]
    pub fn plain(&self) -> &Self {
        match self {
            Self::Hinted(hinted) => &hinted.error,
            other => other,
        }
    }

    pub(crate) fn with_hint(self, hint: Hint) -> Self {
        Self::Hinted(Hinted { hint: Some(hint), ..self.hinted() })
    }

    pub(crate) fn with_remedies(self, remedies: impl IntoIterator<Item = Remedy>) -> Self {
        let remedies = Vec::from_iter(remedies);
        if remedies.is_empty() { self } else { Self::Hinted(Hinted { remedies, ..self.hinted() }) }
    }

    fn hinted(self) -> Hinted {
        match self {
            Self::Hinted(hinted) => hinted,
            plain => Hinted { error: Box::new(plain), hint: None, remedies: Vec::new() },
        }
    }

    /// A copy of this error for another waiter: the same kind and remedies, and the whole chain as the
    /// message.
    #[must_use]
    pub(crate) fn shared(&self) -> Self {
        match self.plain() {
            Self::OtherUser { why } => Self::OtherUser { why: why.clone() },
            Self::NoRoomForReplicas => Self::NoRoomForReplicas,
            plain => Self::Shared { kind: plain.kind(), message: plain.chain() }
                .with_remedies(self.remedies().to_vec()),
        }
    }

    /// True if the run, step, tensor or file does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.kind() == ErrorKind::NotFound
    }

    pub(crate) fn invalid(why: impl Into<String>) -> Self {
        Self::Invalid { why: why.into() }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::Shared { kind: ErrorKind::Unavailable, message: message.into() }
    }

    pub(crate) fn unsupported(message: impl Into<String>) -> Self {
        Self::Shared { kind: ErrorKind::Unsupported, message: message.into() }
    }

    pub(crate) fn damaged(file: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Damaged { file: file.into(), why: why.into() }
    }
}

/// Adds the operation that failed to an [`io::Error`]:
/// `file.sync_data().with_context(|| format!("sync  {path}"))?`.
pub(crate) trait Context<T> {
    fn with_context(self, what: impl FnOnce() -> String) -> Result<T>;
    fn at(self, verb: &str, path: &std::path::Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn with_context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| Error::Io { what: what(), source: source.into() })
    }

    fn at(self, verb: &str, path: &std::path::Path) -> Result<T> {
        self.with_context(|| format!("{verb} {}", PathBuf::from(path).display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_a_hint_preserves_error_message_kind_and_cause() {
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        let plain = || Error::Io { what: "write x".into(), source: full() };
        let hinted = plain().with_hint(Hint::AcceptOlder);
        assert_eq!(hinted.to_string(), "could not write x");
        assert_eq!(hinted.chain(), plain().chain());
        assert_eq!(hinted.chain(), format!("could not write x: {}", full()));
        assert_eq!(hinted.kind(), plain().kind());
        assert_eq!((hinted.hint(), plain().hint()), (Some(Hint::AcceptOlder), None));
    }
}
