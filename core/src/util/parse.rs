//! Parses paths, lists and booleans as people type them. Arguments, variables, flags and files all use these
//! functions, also from Python.

use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use super::sys::home_of;
use crate::error::{Context, Error, Result};

/// Expands `~` and `~user` as a shell does. If the path exists as written, it keeps that meaning, because
/// earlier releases have stored checkpoints in directories named `~`.
///
/// # Errors
/// This user has no home directory.
pub fn path(path: impl AsRef<Path>) -> Result<PathBuf> {
    let path = path.as_ref();
    let Some(text) = path.as_os_str().as_bytes().strip_prefix(b"~") else { return Ok(path.into()) };
    let (user, rest) = text.split_at(text.iter().take_while(|byte| **byte != b'/').count());
    let home = if user.is_empty() { std::env::home_dir() } else { home_of(user) };
    match home.filter(|home| home.is_absolute()) {
        None if !user.is_empty() => Ok(path.into()),
        _ if path.exists() => as_written(path),
        Some(home) if rest.is_empty() => Ok(home),
        // The bytes keep a slash at the end, which marks a folder.
        Some(home) => {
            let slashes = rest.iter().take_while(|byte| **byte == b'/').count();
            Ok(home.join(OsStr::from_bytes(&rest[slashes..])))
        }
        None => Err(Error::invalid(format!(
            "{}: this user has no home directory (HOME): give the full path",
            path.display()
        ))),
    }
}

fn as_written(path: &Path) -> Result<PathBuf> {
    let literal = std::path::absolute(path).at("find", path)?;
    let typed = path.display();
    let meant = literal.display();
    tracing::warn!("{typed} is interpreted as {meant}, because that directory exists");
    Ok(literal)
}

/// As [`path`], and independent of the working directory.
///
/// # Errors
/// The path is empty, or there is no home or working directory.
pub fn absolute_path(given: impl AsRef<Path>) -> Result<PathBuf> {
    std::path::absolute(path(&given)?).at("find", given.as_ref())
}

/// `None` if the text is not a boolean.
#[must_use]
pub fn boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Some(true),
        "0" | "false" | "off" | "no" | "n" | "none" => Some(false),
        _ => None,
    }
}

/// Whether a setting that takes an address or a size is turned off.
pub fn is_off(text: impl AsRef<OsStr>) -> bool {
    text.as_ref().to_str().and_then(boolean) == Some(false)
}

/// Splits at commas and white space.
#[must_use]
pub fn list(text: &str) -> Vec<&str> {
    list_of(text, |_| true)
}

/// A [`list`] whose items may contain spaces. White space separates only if both sides look like an item.
pub fn list_of(text: &str, is_item: impl Fn(&str) -> bool) -> Vec<&str> {
    let mut items = Vec::new();
    for part in text.split(',') {
        let mut start = 0;
        let mut end = 0;
        for word in part.split_inclusive(char::is_whitespace) {
            if is_item(word.trim()) && is_item(part[start..end].trim()) {
                items.push(part[start..end].trim());
                start = end;
            }
            end += word.len();
        }
        items.push(part[start..].trim());
    }
    items.retain(|item| !item.is_empty());
    items
}
