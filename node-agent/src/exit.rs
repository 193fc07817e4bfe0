//! Errors of a command: their message, their hint and the exit code.

use std::{
    io::{self, Write},
    path::Path,
};

use tierkeep::{Error, ErrorKind, Hint, config, error::advice, tier::TierKind};

use crate::text::safe;

/// Done.
pub(crate) const OK: i32 = 0;
/// The command failed; the message gives the reason.
pub(crate) const FAILED: i32 = 1;
/// The command line is wrong.
pub(crate) const USAGE: i32 = 2;
/// The run, step, rank or tensor does not exist.
pub(crate) const NOT_FOUND: i32 = 3;
/// The command found damage.
pub(crate) const DAMAGE: i32 = 4;
/// A running job, or a newer start of it, owns the run.
pub(crate) const FENCED: i32 = 5;

/// Why a command failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// An error of the core.
    Core { error: Box<Error>, hint: Option<String> },
    /// An error that the command itself found.
    Own { code: i32, why: String, hint: Option<String> },
    /// The data could not be written to stdout.
    Output(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Core { error: Box::new(error), hint: None }
    }
}

impl Failure {
    pub(crate) fn own(code: i32, why: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Own { code, why: why.into(), hint: Some(hint.into()) }
    }

    /// Prints the message and the hint to stderr. Returns the exit code.
    pub(crate) fn print(&self) -> i32 {
        let (code, hint) = match self {
            Self::Core { error, hint } => (code_of(error.kind()), hint.clone()),
            Self::Own { code, hint, .. } => (*code, hint.clone()),
            Self::Output(_) => (FAILED, None),
        };
        print_line(&format!("error: {}", self.why()));
        if let Some(hint) = hint {
            print_line(&format!("hint: {hint}"));
        }
        code
    }

    /// The reason, in one sentence.
    pub(crate) fn why(&self) -> String {
        match self {
            Self::Core { error, .. } => advice::with_remedies(error, None),
            Self::Own { why, .. } => why.clone(),
            Self::Output(e) => format!("could not write to stdout: {e}"),
        }
    }

    /// Adds a hint for a person who works on the run at `dest`, if there is one and the error has none yet.
    pub(crate) fn about(mut self, dest: &Path, ram_dir: Option<&Path>) -> Self {
        if let Self::Core { error, hint: hint @ None } = &mut self {
            *hint = hint_for(error, dest, ram_dir);
        }
        self
    }
}

/// The exit code for a kind of error.
pub(crate) fn code_of(kind: ErrorKind) -> i32 {
    match kind {
        ErrorKind::Unavailable | ErrorKind::Invalid | ErrorKind::Unsupported | ErrorKind::Bug => {
            FAILED
        }
        ErrorKind::NotFound => NOT_FOUND,
        ErrorKind::Corrupt => DAMAGE,
        ErrorKind::Fenced => FENCED,
    }
}

/// The core's hint with the flags of this command; `None` for hints that only concern a job.
fn in_flags(hint: Hint) -> Option<String> {
    match hint {
        Hint::AcceptOlder => Some(
            "to skip the ram tier, set `--ram-dir` to an empty directory; to skip the disk, give \
             the run's directory in the ram tier"
                .into(),
        ),
        Hint::NameAttempt(number) => Some(format!("add `--attempt {number}` to use it anyway")),
        Hint::RestoreFirst | Hint::Rollback => None,
    }
}

/// What a person who works on the run at `dest` can do next.
pub(crate) fn hint_for(error: &Error, dest: &Path, ram_dir: Option<&Path>) -> Option<String> {
    if let Some(hint) = error.hint().and_then(in_flags) {
        return Some(hint);
    }
    let shown = tierkeep::util::text::shell_word(dest);
    let denied = |e: &io::Error| e.kind() == io::ErrorKind::PermissionDenied;
    match error {
        Error::NewerFormat { .. } => Some("`pip install --upgrade tierkeep`".into()),
        Error::Lost { .. } | Error::Broken { .. } | Error::Damaged { .. } => {
            Some(format!("`tierkeep verify {shown}` reads every copy and names the damaged files"))
        }
        Error::Io { source, .. } if denied(source) => {
            Some("run this command as the user who owns the files".into())
        }
        Error::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
            Some("free some space, or give a directory on another file system".into())
        }
        _ => match error.kind() {
            ErrorKind::NotFound if dest.is_dir() => Some(match runs_below(dest).as_slice() {
                [] => format!("`tierkeep ls {shown}` lists what is there"),
                runs => format!("these look like runs: {}", runs.join(", ")),
            }),
            ErrorKind::NotFound => {
                let root = config::ram_root(ram_dir);
                Some(format!(
                    "give the path that the job passes to Checkpointer; tierkeep looked for its \
                     ram tier in {} (--ram-dir, TIERKEEP_RAM_DIR)",
                    root.display()
                ))
            }
            ErrorKind::Bug => Some("please report it, with the whole message".into()),
            _ => None,
        },
    }
}

/// Directories below `dest` that contain the records of a run, five at most.
pub(crate) fn runs_below(dest: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dest).into_iter().flatten().flatten();
    let mut runs: Vec<String> = entries
        .filter(|e| e.path().join(tierkeep::format::paths::ATTEMPTS).is_dir())
        .map(|e| e.path().display().to_string())
        .take(5)
        .collect();
    runs.sort();
    runs
}

/// Prints text to stderr. Control characters are written out, because text from a file could contain some.
pub(crate) fn print_line(line: &str) {
    let mut err = io::stderr().lock();
    // An error means that somebody has closed stderr.
    // One write, so that the output of a wrapped command cannot split the line.
    let _ = err.write_all((safe_lines(line) + "\n").as_bytes());
}

fn safe_lines(text: &str) -> String {
    text.split('\n').map(safe).collect::<Vec<_>>().join("\n")
}

/// The name of a tier, as in the JSON.
pub(crate) fn tier_name(kind: TierKind) -> String {
    kind.to_string()
}
