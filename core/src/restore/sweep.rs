//! Finds the runs below a folder or a prefix of a bucket, and reads their summaries in parallel.
//!
//! # Invariants
//!
//! - An error in one run or folder becomes its summary, and hides no other run.
//! - All runs of a bucket share one client.

use std::path::{Path, PathBuf};

use super::{
    reader::Reader,
    summary::{State, Summary},
};
use crate::{
    config,
    error::{Context, Result},
    format::paths::{ATTEMPTS, BAD, parse_step_dir},
    tier::{
        Tier,
        object::{
            ObjectTier,
            address::{Options, folder_of, is_url},
        },
    },
    util::parallel::parallel_map,
};

/// How many levels of folders are searched: `model/lr-0.1/seed-1` has three.
const DEPTH: usize = 3;

/// The search ends before a deeper level with more folders than this, such as one of a data set.
const FOLDERS_MAX: usize = 10_000;

/// How many runs are read at a time from a bucket, and from a file system.
const PARALLEL_IN_BUCKET: usize = 64;
const PARALLEL_IN_FOLDER: usize = 8;

/// A folder or a prefix that may have runs below it.
#[derive(Debug)]
pub struct Sweep<'a> {
    root: PathBuf,
    /// `None` for a folder, also under `file://`.
    bucket: Option<ObjectTier>,
    ram_root: Option<&'a Path>,
    options: &'a Options,
}

/// One run of a sweep.
#[derive(Debug)]
pub struct Member {
    /// Its path below the sweep.
    pub name: String,
    /// Its folder or URL.
    pub destination: PathBuf,
    /// What is known about it.
    pub summary: Summary,
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Members {
    /// In no particular order. If there is any run, this includes the folders that could not be listed.
    pub runs: Vec<Member>,
    /// How many folders were left out because there are too many.
    pub unsearched: usize,
}

impl Reader {
    /// Whether any tier has a folder of attempts or of a step. This is much faster than an overview.
    pub fn has_files_of_run(&self) -> Result<bool> {
        for tier in self.tiers() {
            if tier.list("")?.iter().any(|entry| is_of_run(&entry.name)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl<'a> Sweep<'a> {
    /// Takes the same arguments as [`Reader::open_with`]. Sends no request yet.
    pub fn open(root: &Path, ram_root: Option<&'a Path>, options: &'a Options) -> Result<Self> {
        let root = config::absolute(root)?;
        let url = root.to_str().filter(|text| is_url(text) && folder_of(text).is_none());
        let bucket = url.map(|url| ObjectTier::open(&url.parse()?, options)).transpose()?;
        Ok(Self { root, bucket, ram_root, options })
    }

    /// Reads all runs. `attach` lets the reader of a destination ask other nodes.
    ///
    /// # Errors
    /// The sweep's own folder could not be listed.
    pub fn read(&self, attach: impl Fn(Reader, &Path) -> Reader + Sync) -> Result<Members> {
        let parallel = if self.bucket.is_some() { PARALLEL_IN_BUCKET } else { PARALLEL_IN_FOLDER };
        let mut found = Members::default();
        let mut unlisted = Vec::new();
        let mut level = self.folders_in("")?;
        level.retain(|name| may_have_runs(name));
        for depth in 1..=DEPTH {
            if depth > 1 && level.len() > FOLDERS_MAX {
                found.unsearched = level.len();
                break;
            }
            let visited = parallel_map(parallel, &level, |name| -> Result<_> {
                let folders = self.folders_in(name)?;
                let is_run = folders.iter().any(|it| is_of_run(it));
                Ok((is_run.then(|| self.summary(name, &attach)).flatten(), folders))
            });
            for (name, visit) in std::mem::take(&mut level).into_iter().zip(visited) {
                let destination = self.root.join(&name);
                let (summary, mut folders) = match visit {
                    Ok(visit) => visit,
                    Err(e) => {
                        unlisted.push(Member { name, destination, summary: Summary::of_error(&e) });
                        continue;
                    }
                };
                folders.retain(|it| may_have_runs(it) && (summary.is_none() || it != BAD));
                level.extend(folders.iter().map(|it| format!("{name}/{it}")));
                found.runs.extend(summary.map(|summary| Member { name, destination, summary }));
            }
        }
        if !found.runs.is_empty() {
            found.runs.append(&mut unlisted);
        }
        Ok(found)
    }

    /// The names of the folders in the folder `name`, with links to folders.
    fn folders_in(&self, name: &str) -> Result<Vec<String>> {
        if let Some(bucket) = &self.bucket {
            let folders = bucket.list(name)?.into_iter().filter(|entry| entry.is_dir);
            return Ok(folders.map(|entry| entry.name).collect());
        }
        let dir = self.root.to_str().and_then(folder_of).unwrap_or(&self.root).join(name);
        let is_dir = |entry: &std::fs::DirEntry| {
            entry
                .file_type()
                .is_ok_and(|it| it.is_dir() || (it.is_symlink() && entry.path().is_dir()))
        };
        let folders = std::fs::read_dir(&dir).at("list", &dir)?.flatten().filter(is_dir);
        Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    /// `None` if the folder only looks like a run.
    fn summary(&self, name: &str, attach: &impl Fn(Reader, &Path) -> Reader) -> Option<Summary> {
        let destination = self.root.join(name);
        let read = || {
            let bucket = self.bucket.as_ref().map(|it| it.below(name)?.into_snapshot());
            let reader =
                Reader::open_in(&destination, self.ram_root, self.options, bucket.transpose()?)?;
            attach(reader, &destination).refreshed()?.summary()
        };
        // A step that a running job deletes while it is being read looks damaged or missing.
        let result = match read() {
            Ok(Some(summary)) if summary.state == State::Damaged => read(),
            Err(e) if e.is_not_found() => read(),
            first => first,
        };
        result.unwrap_or_else(|e| Some(Summary::of_error(&e)))
    }
}

fn is_of_run(name: &str) -> bool {
    name == ATTEMPTS || parse_step_dir(name).is_some()
}

/// The name of a run never begins with `.` or `_`.
fn may_have_runs(name: &str) -> bool {
    !name.starts_with(['.', '_']) && !is_of_run(name) && name != "lost+found"
}
