//! Records which run each directory of the RAM tier belongs to, and lists the runs that
//! have memory on this machine.
//!
//! Directories of the RAM tier are named after a hash of the run's path, so their names alone do not identify
//! the run to people or to other runs. This module does not own the slots (`tier::memory::slots`), and does
//! not decide when they are freed (`session::local`).

use std::{
    ffi::OsString,
    fs,
    os::unix::{
        ffi::OsStringExt,
        fs::{MetadataExt, symlink},
    },
    path::{Path, PathBuf},
};

use crate::{
    config::{Config, Resolved, job::AGENT_DIR_PREFIX, ram_dir, ram_dir_of_real, real},
    error::{Context, Error, Result},
    format::paths::parse_step_dir,
    ids::Step,
    tier::quota::bytes_below,
};

/// The name of the record in a run's RAM directory. It is a symbolic link whose text is the record,
/// because a link takes no memory.
const ORIGIN: &str = "_origin";

/// The location of a run that has memory on this machine.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Device and inode of the run's parent directory, because another container may have a different
    /// directory at the same path. Zeros for a bucket.
    pub(crate) parent: (u64, u64),
    pub(crate) destination: PathBuf,
}

impl Origin {
    /// Reads the record, or returns `None` if there is none.
    pub(crate) fn read(dir: &Path) -> Option<Self> {
        let text = fs::read_link(dir.join(ORIGIN)).ok()?.into_os_string().into_vec();
        let mut parts = text.splitn(3, |byte| *byte == b':');
        let mut number = || std::str::from_utf8(parts.next()?).ok()?.parse().ok();
        let parent = (number()?, number()?);
        let destination = OsString::from_vec(parts.next()?.to_vec()).into();
        Some(Self { parent, destination })
    }

    /// Accepts the field `real_path` of a message if RAM shows that `destination` has led there on this node
    /// too. This reads no disk.
    pub(crate) fn confirm(
        root: &Path,
        destination: &Path,
        field: Option<&[u8]>,
    ) -> Option<Resolved> {
        let real = Resolved::of_wire(destination, field?);
        let origin = Self::read(&ram_dir_of_real(root, &real))?;
        (origin.destination == destination).then(|| Resolved::known(destination, real))
    }

    /// True if the run's directory is gone, and the file system that it was on is still mounted. For agents,
    /// which see all runs in one mount namespace.
    pub(crate) fn is_deleted(&self) -> bool {
        let is_gone = |dir: &&Path| {
            fs::symlink_metadata(dir).is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
        };
        let nearest = self.destination.ancestors().find(|dir| !is_gone(dir));
        let above = nearest.filter(|dir| *dir != self.destination);
        above.is_some_and(|dir| fs::metadata(dir).is_ok_and(|meta| meta.dev() == self.parent.0))
    }

    /// Whether the run of the RAM directory `dir` was deleted on this node since its last rank started. A
    /// copy to disk that was still running may have created its directory again.
    pub(crate) fn was_deleted(dir: &Path) -> bool {
        Self::read(dir).is_some_and(|origin| origin.is_deleted() || origin.was_replaced(dir))
    }

    /// True if the run's directory is younger than the record in `dir`, on the same file system.
    fn was_replaced(&self, dir: &Path) -> bool {
        let created = fs::metadata(&self.destination).ok().filter(|at| at.dev() == self.parent.0);
        let recorded = fs::symlink_metadata(dir.join(ORIGIN)).and_then(|link| link.modified());
        let times = created.and_then(|at| at.created().ok()).zip(recorded.ok());
        times.is_some_and(|(created, recorded)| created > recorded)
    }

    /// Refuses `destination` if its RAM directory `dir` belongs to another path with the same short hash.
    pub(crate) fn check(dir: &Path, destination: &Path) -> Result<()> {
        let collides = |(other, root): (Self, &Path)| {
            other.destination != destination
                && real(&other.destination) != real(destination)
                && ram_dir(root, &other.destination) == dir
        };
        if Self::read(dir).zip(dir.parent()).is_some_and(collides) {
            let path = destination.display();
            return Err(Error::invalid(format!(
                "{path} would get the same name in RAM as another run, because the hashes \
                 of their paths collide: choose another path"
            )));
        }
        Ok(())
    }

    /// Names the run of `dir` on a node where no rank has started, unless there is a record.
    pub(crate) fn name(dir: &Path, destination: &Path) -> Result<()> {
        let mut text = OsString::from("0:0:");
        let link = dir.join(ORIGIN);
        text.push(destination);
        match symlink(text, &link) {
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
            other => other.at("create", &link),
        }
    }

    /// Writes the record. Called when a rank starts.
    pub(crate) fn write(config: &Config) -> Result<()> {
        let dir = config.ram_dir();
        let destination = config.destination.clone();
        let parent = match destination.parent().filter(|_| !config.is_bucket_only()) {
            // A disk that cannot be written may lack the directory, which does not mean that it was deleted.
            Some(parent) if destination.exists() => {
                fs::metadata(parent).map(|meta| id_of(&meta)).at("stat", parent)?
            }
            _ => (0, 0),
        };
        let origin = Self { parent, destination };
        if Self::read(&dir).as_ref() == Some(&origin) && !origin.was_replaced(&dir) {
            return Ok(());
        }
        let mut text = OsString::from(format!("{}:{}:", origin.parent.0, origin.parent.1));
        text.push(&origin.destination);
        let link = dir.join(ORIGIN);
        let _ = fs::remove_file(&link);
        match symlink(text, &link) {
            // Another rank of the run was faster. Its record has the same text.
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
            other => other.at("create", &link),
        }
    }
}

/// The device and inode of a file.
pub(crate) fn id_of(meta: &fs::Metadata) -> (u64, u64) {
    (meta.dev(), meta.ino())
}

/// A run that has memory on this machine.
#[derive(Clone, Debug)]
pub struct InMemory {
    /// The run's destination, if recorded.
    pub destination: Option<PathBuf>,
    /// The run's directory in the RAM tier.
    pub dir: PathBuf,
    /// Bytes that the run's files take.
    pub bytes: u64,
    /// The newest step in RAM.
    pub newest: Option<Step>,
    /// When that step's directory last changed, in ms since 1970.
    pub changed_unix_ms: u64,
}

/// Lists the runs in a directory of the RAM tier, the most recently changed first.
///
/// # Errors
/// The directory could not be read. A missing directory is no error: it has no runs.
pub fn runs_in_memory(ram_root: &Path) -> Result<Vec<InMemory>> {
    let entries = match fs::read_dir(ram_root) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.at("list", ram_root)?,
    };
    let mut runs = Vec::new();
    let is_run =
        |entry: &fs::DirEntry| !entry.file_name().to_string_lossy().starts_with(AGENT_DIR_PREFIX);
    for dir in
        entries.flatten().filter(is_run).map(|entry| entry.path()).filter(|path| path.is_dir())
    {
        let steps = fs::read_dir(&dir).into_iter().flatten().flatten();
        let newest = steps
            .filter_map(|step| Some((parse_step_dir(step.file_name().to_str()?)?, step)))
            .max_by_key(|(step, _)| *step);
        let changed = newest.as_ref().map_or_else(|| dir.clone(), |(_, step)| step.path());
        let changed = fs::metadata(changed).map_or(0, |meta| meta.mtime());
        runs.push(InMemory {
            destination: Origin::read(&dir).map(|origin| origin.destination),
            bytes: bytes_below(&dir).at("count the files below", &dir)?,
            newest: newest.map(|(step, _)| step),
            changed_unix_ms: u64::try_from(changed).unwrap_or(0) * 1000,
            dir,
        });
    }
    runs.sort_by_key(|run| std::cmp::Reverse(run.changed_unix_ms));
    Ok(runs)
}
