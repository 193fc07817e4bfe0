//! Deletes a folder that an agent or a checkpointer still uses.

use std::{fs, io, path::Path};

/// Each try that fails has met a new file, and a run that is idle writes only a few.
const TRIES: usize = 1000;

/// As [`fs::remove_dir_all`], which fails if a background thread adds a file meanwhile.
///
/// # Errors
/// The folder does not exist, or cannot be deleted.
pub fn remove(folder: impl AsRef<Path>) -> io::Result<()> {
    for _ in 1..TRIES {
        match fs::remove_dir_all(&folder) {
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            result => return result,
        }
    }
    fs::remove_dir_all(folder)
}
