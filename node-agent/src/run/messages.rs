//! Errors and log lines. The lines share stderr with the trainer, so each names its source.

use std::{fmt::Display, io, path::Path};

use crate::exit::{FAILED, Failure, print_line};

pub(super) type Result<T> = std::result::Result<T, Failure>;

pub(super) fn failure(why: impl Into<String>) -> Failure {
    Failure::Own { code: FAILED, why: why.into(), hint: None }
}

/// Adds the operation and its path to an error.
pub(super) trait At<T> {
    fn at(self, verb: &str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> At<T> for std::result::Result<T, E> {
    fn at(self, verb: &str, path: &Path) -> Result<T> {
        let what = || format!("{verb} {}", path.display());
        self.map_err(|e| tierkeep::Error::Io { what: what(), source: e.into() }.into())
    }
}

pub(super) fn info(text: impl Display) {
    print_line(&format!("tierkeep: {text}"));
}

pub(super) fn warn(text: impl Display) {
    info(format_args!("warning: {text}"));
}

pub(super) fn error(text: impl Display) {
    info(format_args!("error: {text}"));
}
