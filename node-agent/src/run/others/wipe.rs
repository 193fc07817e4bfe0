//! Distinguishes a wipe of the folder from the command's own deletions, even if the command has written new
//! files since.

use std::{collections::BTreeMap, fs, os::unix::fs::DirEntryExt, path::Path};

use crate::run::listing::created_ns;

/// The entries directly in the folder, with their inodes and times of creation. `rm -r out/*` spares hidden
/// ones, so they do not count.
pub(super) struct TopLevel(BTreeMap<String, (u64, Option<i64>)>);

impl TopLevel {
    pub(super) fn of(folder: &Path) -> Self {
        let identify = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok().filter(|it| !it.starts_with('.'))?;
            Some((name, (entry.ino(), created_ns(&entry.path()))))
        };
        Self(fs::read_dir(folder).into_iter().flatten().flatten().filter_map(identify).collect())
    }

    pub(super) fn has_nothing_of(&self, earlier: &Self) -> bool {
        !earlier.0.is_empty() && earlier.0.iter().all(|(name, id)| self.0.get(name) != Some(id))
    }

    /// Whether `name` has made way for an entry with another number, as `best-1.pt` does for `best-2.pt`.
    pub(super) fn has_successor_of(&self, name: &str) -> bool {
        let top = name.split('/').next().unwrap_or(name);
        let series = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "");
        !self.0.contains_key(top) && self.0.keys().any(|other| series(other) == series(top))
    }
}
