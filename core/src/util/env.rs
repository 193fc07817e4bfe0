//! Environment variables. An empty one counts as not set.

use std::path::{Path, PathBuf};

use crate::error::{Context, Error, Result};

pub(crate) fn word(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Makes a path absolute. A leading `~` stands for the home directory, unless the path exists as it is
/// written.
pub(crate) fn at_home(path: &Path) -> Result<PathBuf> {
    let literal = std::path::absolute(path).at("find", path)?;
    let Ok(below_home) = path.strip_prefix("~") else { return Ok(literal) };
    if literal.exists() {
        tracing::warn!(
            "{} is interpreted as {}, because that directory exists",
            path.display(),
            literal.display()
        );
        return Ok(literal);
    }
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    let home = home.ok_or_else(|| {
        let path = path.display();
        Error::invalid(format!(
            "{path}: this user has no home directory (HOME): give the full path"
        ))
    })?;
    Ok(home.join(below_home))
}

/// The whole number in an environment variable. `None` if it is not set.
pub(crate) fn number<T: std::str::FromStr>(name: &str) -> Result<Option<T>> {
    let wrong = |text| Error::invalid(format!("{name} is {text:?}: it must be a whole number"));
    variable(name)?.map(|text| text.parse().map_err(|_| wrong(text))).transpose()
}

pub(crate) fn variable(name: &str) -> Result<Option<String>> {
    match std::env::var(name) {
        Ok(text) => Ok(Some(text).filter(|text| !text.is_empty())),
        Err(std::env::VarError::NotPresent) => Ok(None),
        Err(e) => Err(Error::invalid(format!("{name}: {e}"))),
    }
}
