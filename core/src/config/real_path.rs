//! The real path of a run, which names its directory in RAM and its entries in an agent.
//!
//! The path that the user has given names the run on all nodes, because its links may differ between them.
//! Each node resolves it once, and then passes the result on as a [`Resolved`]. So a link that is changed
//! later does not move a running job, and a file server that hangs holds up no work in RAM.

use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use crate::tier::object::address::is_url;

/// A given path and its real one, from the first use on. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolved(Arc<OnceLock<(PathBuf, PathBuf)>>);

impl Resolved {
    /// Asks the disk now.
    pub(crate) fn now(destination: &Path) -> Self {
        Self::known(destination, real(destination))
    }

    pub(crate) fn known(destination: &Path, real: PathBuf) -> Self {
        Self(Arc::new((destination.into(), real).into()))
    }

    /// The real path of `destination`, unless that is still unknown.
    pub(crate) fn get(&self, destination: &Path) -> Option<&Path> {
        self.0.get().filter(|(given, _)| given == destination).map(|(_, real)| &**real)
    }

    pub(crate) fn of(&self, destination: &Path) -> PathBuf {
        self.0.get_or_init(|| (destination.into(), real(destination)));
        self.get(destination).map_or_else(|| real(destination), Into::into)
    }

    /// The field `real_path` of a message, which is empty for a path without links.
    pub(crate) fn wire(&self, destination: &Path) -> Option<Vec<u8>> {
        let real = self.get(destination)?;
        Some(if real == destination { Vec::new() } else { real.as_os_str().as_bytes().into() })
    }

    /// The path that the field `real_path` of a message names.
    pub(crate) fn of_wire(destination: &Path, field: &[u8]) -> PathBuf {
        if field.is_empty() { destination.into() } else { OsStr::from_bytes(field).into() }
    }
}

/// Resolves symbolic links, so that all paths to one destination give the same result. The result stays the
/// same when the missing directories are created.
pub(crate) fn real(destination: &Path) -> PathBuf {
    let through = |dir: &Path| {
        let mut real = dir.canonicalize().ok()?;
        real.extend(destination.strip_prefix(dir).ok()?);
        Some(real)
    };
    let is_url = destination.to_str().is_some_and(is_url);
    destination.ancestors().filter(|_| !is_url).find_map(through).unwrap_or(destination.into())
}
