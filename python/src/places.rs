//! Paths, booleans and sizes in bytes, as people write them.

use std::{ffi::OsString, path::PathBuf};

use pyo3::prelude::*;
use tierkeep::{
    agent::client::reader::{Access, RemovalRequest},
    config,
    tier::{
        Tier,
        object::{
            ObjectTier,
            address::{self, Options},
        },
    },
    util::{parse, size},
};

use crate::{
    errors::{Raise, invalid},
    wait,
};

/// The number of bytes that a text such as `2GiB` stands for. `name` is the name of the setting, for the
/// error.
#[pyfunction]
pub(crate) fn size_in_bytes(py: Python<'_>, name: &str, text: &str) -> PyResult<u64> {
    config::bytes(name, text).raise(py)
}

/// A number of bytes for people, as in `1.5 GiB`.
#[pyfunction]
pub(crate) fn size_in_words(bytes: u64) -> String {
    size::human(bytes)
}

/// Expands `~` and `~user`, unless the path exists as written.
#[pyfunction]
pub(crate) fn parse_path(py: Python<'_>, path: PathBuf) -> PyResult<OsString> {
    py.detach(move || parse::path(path)).map(Into::into).raise(py)
}

/// A run's URL in its one spelling, or its path with `~` expanded. Refuses a mistyped URL.
#[pyfunction]
pub(crate) fn parse_address(py: Python<'_>, given: PathBuf) -> PyResult<OsString> {
    py.detach(move || address::parse(given)).map(Into::into).raise(py)
}

/// The same for a `setting` that must not be a URL.
#[pyfunction]
pub(crate) fn parse_local(py: Python<'_>, setting: &str, given: PathBuf) -> PyResult<OsString> {
    py.detach(move || address::parse_local(setting, &given)).map(Into::into).raise(py)
}

/// Whether this is a URL, as in `s3://bucket/root/run`, and not a path.
#[pyfunction]
pub(crate) fn is_url(text: OsString) -> bool {
    text.to_str().is_some_and(address::is_url)
}

/// The folder of a `file://` URL.
#[pyfunction]
pub(crate) fn folder_of(url: OsString) -> Option<OsString> {
    address::folder_of(url.to_str()?).map(Into::into)
}

/// Whether this is a path, or the URL of a store that tierkeep supports.
#[pyfunction]
pub(crate) fn is_supported(text: OsString) -> bool {
    text.to_str().is_none_or(address::is_supported)
}

/// `None` if the text is not a boolean.
#[pyfunction]
pub(crate) fn parse_boolean(text: OsString) -> Option<bool> {
    text.to_str().and_then(parse::boolean)
}

/// Removes a run from all its tiers, as `tierkeep rm --yes` does. Returns the report as JSON.
#[pyfunction]
pub(crate) fn remove_run(
    py: Python<'_>,
    run: PathBuf,
    disk: Option<PathBuf>,
    ram_dir: Option<PathBuf>,
    options: Options,
    dry_run: bool,
    force: bool,
) -> PyResult<String> {
    let request = RemovalRequest { disk, options, dry_run, force };
    let remove = move || Access::new(None, ram_dir.as_deref()).remove_everywhere(&run, &request);
    let report = wait::apart(py, remove)?;
    serde_json::to_string(&report)
        .map_err(|e| invalid(py, format!("could not describe the removal: {e}")))
}

/// Deletes the objects and unfinished uploads of a rehearsal's scratch run. Refuses any other URL.
#[pyfunction]
pub(crate) fn remove_rehearsal(py: Python<'_>, url: String, options: Options) -> PyResult<()> {
    if !url.contains("/tierkeep-rehearsal-") {
        return Err(invalid(py, format!("{url} is not the scratch run of a rehearsal")));
    }
    wait::apart(py, move || {
        let tier = ObjectTier::open(&url.parse()?, &options)?;
        remove_below(&tier, "")?;
        tier.sweep(&|_| false).map(drop)
    })
}

fn remove_below(tier: &dyn Tier, dir: &str) -> tierkeep::Result<()> {
    for entry in tier.list(dir)? {
        let name = if dir.is_empty() { entry.name } else { format!("{dir}/{}", entry.name) };
        if entry.is_dir {
            remove_below(tier, &name)?;
        }
        tier.delete(&name)?;
    }
    Ok(())
}
