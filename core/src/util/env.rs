//! Environment variables. An empty one counts as not set.

use std::path::PathBuf;

use super::parse;
use crate::error::{Error, Result};

pub(crate) fn word(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// The path in an environment variable. Without a home directory, `~` stays as it is.
pub(crate) fn path(name: &str) -> Option<PathBuf> {
    let text = std::env::var_os(name).filter(|text| !text.is_empty())?;
    Some(parse::path(&text).unwrap_or_else(|_| text.into()))
}

/// The whole number in an environment variable. `None` if it is not set.
pub(crate) fn number<T: std::str::FromStr>(name: &str) -> Result<Option<T>> {
    let wrong = |text| Error::invalid(format!("{name} is {text:?}: it must be a whole number"));
    variable(name)?.map(|text| text.trim().parse().map_err(|_| wrong(text))).transpose()
}

pub(crate) fn variable(name: &str) -> Result<Option<String>> {
    match std::env::var(name) {
        Ok(text) => Ok(Some(text).filter(|text| !text.is_empty())),
        Err(std::env::VarError::NotPresent) => Ok(None),
        Err(e) => Err(Error::invalid(format!("{name}: {e}"))),
    }
}
