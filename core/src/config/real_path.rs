//! The real path of a run, which names its directory in RAM and its entries in an agent.
//!
//! # Invariants
//!
//! - While a [`Resolved`] exists, no use of its path asks the disk. So a file server that hangs holds up no
//!   work in RAM, and no message between agents.
//! - Each new one asks again, because a link may lead to another run by then.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock, Weak},
};

/// Oldest first.
static RESOLVED: RwLock<Vec<Weak<Resolved>>> = RwLock::new(Vec::new());

/// Fixes the answer of [`real`] for one path in this process, until it is dropped.
#[derive(Debug)]
pub(crate) struct Resolved {
    given: PathBuf,
    real: PathBuf,
}

impl Resolved {
    pub(crate) fn new(destination: &Path) -> Arc<Self> {
        let resolved = Arc::new(Self { given: destination.into(), real: resolve(destination) });
        let mut all = RESOLVED.write().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&resolved));
        resolved
    }
}

/// Resolves symbolic links, so that all paths to one destination give the same result.
pub(crate) fn real(destination: &Path) -> PathBuf {
    let all = RESOLVED.read().unwrap_or_else(PoisonError::into_inner);
    let known = all.iter().rev().filter_map(Weak::upgrade).find(|it| it.given == destination);
    drop(all);
    known.map_or_else(|| resolve(destination), |known| known.real.clone())
}

fn resolve(destination: &Path) -> PathBuf {
    destination.canonicalize().unwrap_or_else(|_| {
        let parent = destination.parent().and_then(|p| p.canonicalize().ok());
        match (parent, destination.file_name()) {
            (Some(parent), Some(name)) => parent.join(name),
            _ => destination.into(),
        }
    })
}
