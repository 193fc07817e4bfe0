//! Spreads payloads over further disks of this node, by rank.
//!
//! Such a payload is stored under its usual name in `<disk>/tierkeep-<uid>/<run>-<hash>`, and the run's
//! folder has a symbolic link to it. So readers need no setting, and all records stay in one folder.
//!
//! # Invariants
//!
//! - The link is created before its payload and deleted after it, so a crash leaves no payload that
//!   retention cannot find. The manifest comes after both, as always.
//! - A link's target is deleted only if its path has the hash of this run's path. So deleting from a copy of
//!   the folder does not damage the original.
//! - A folder that other nodes share gets no links.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use super::DiskTier;
use crate::{
    error::{Context, Error, Result},
    format::{
        manifest::sha256,
        paths::{parse_payload_name, parse_step_dir},
    },
    ids::Rank,
    tier::{Payload, Receipt, Tier},
    util::{
        files::{STAGING, in_its_directory, make_dirs, remove, sweep_dead, sync_dir},
        sys,
    },
};

/// A directory on another disk, and the bytes that must stay free there.
pub(crate) type ExtraDisk = (PathBuf, u64);

fn rank_of(name: &str) -> Option<Rank> {
    parse_payload_name(name.rsplit('/').next()?)
}

impl DiskTier {
    /// The same tier, which also writes to `disks`.
    pub(crate) fn spread_over(self, disks: Vec<ExtraDisk>) -> Self {
        Self { extra: disks, ..self }
    }

    /// The room on the other disks together.
    pub(crate) fn extra_free_bytes(&self) -> u64 {
        let free = |(disk, leaves): &ExtraDisk| {
            super::free_bytes(disk).unwrap_or(0).saturating_sub(*leaves)
        };
        self.extra.iter().map(free).fold(0, u64::saturating_add)
    }

    /// The name of this run's directory on the other disks.
    fn extra_name(&self) -> Result<PathBuf> {
        let real = self.root().canonicalize().at("resolve", self.root())?;
        let hash = sha256(real.as_os_str().as_encoded_bytes());
        Ok(format!("{}-{}", real.file_name().unwrap_or_default().display(), &hash[..8]).into())
    }

    /// Writes a payload to its other disk. `None`: it belongs in the run's own folder, or exists already.
    pub(super) fn put_extra(&self, name: &str, payload: &dyn Payload) -> Result<Option<Receipt>> {
        let index = rank_of(name)
            .and_then(|rank| (rank.0 as usize % (self.extra.len() + 1)).checked_sub(1));
        let link = self.dir.path(name)?;
        let Some(index) = index.filter(|_| !self.is_shared() && !link.exists()) else {
            return Ok(None);
        };
        let (disk, leaves) = &self.extra[index];
        make_dirs(self.root(), true)?;
        let root = users_dir(disk)?.join(self.extra_name()?);
        let target = root.join(name);
        sweep_dead(&root, Duration::from_secs(600))?;
        if fs::read_link(&link).is_ok_and(|old| old != target) {
            remove(&link)?; // It leads nowhere.
        }
        match in_its_directory(&link, true, || true, || symlink(&target, &link))? {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked.at("create the link", &link)?,
        }
        sync_dir(link.parent().unwrap_or(&link))?;
        let receipt =
            Self::reader(&root).leaving(*leaves).within(self.quotas.clone()).put(name, payload)?;
        if let Err(e) = fs::symlink_metadata(&link) {
            remove(&target)?; // The step was deleted meanwhile.
            return Err(e).at("find", &link);
        }
        Ok(Some(receipt))
    }

    /// If `name` is a link to a payload, deletes that payload and returns true. The caller deletes the link.
    pub(super) fn delete_extra(&self, name: &str) -> Result<bool> {
        if rank_of(name).is_none() || self.is_shared() {
            return Ok(false);
        }
        let Ok(target) = fs::read_link(self.dir.path(name)?) else { return Ok(false) };
        if target.ends_with(self.extra_name()?.join(name)) {
            remove(&target)?;
            sync_dir(target.parent().unwrap_or(&target))?;
            // The directories of the attempt, the step and the run, if they are empty now.
            for dir in target.ancestors().skip(1).take(name.split('/').count()) {
                remove(&dir.join(STAGING)).and_then(|()| remove(dir))?;
            }
        }
        Ok(true)
    }

    /// Deletes all payloads on other disks, because the run's folder is about to be deleted.
    pub(crate) fn delete_all_extra(&self) -> Result<()> {
        for step in
            self.list("")?.iter().filter(|it| it.is_dir && parse_step_dir(&it.name).is_some())
        {
            for attempt in self.list(&step.name)?.iter().filter(|it| it.is_dir) {
                let dir = format!("{}/{}", step.name, attempt.name);
                for file in self.list(&dir)? {
                    self.delete_extra(&format!("{dir}/{}", file.name))?;
                }
            }
        }
        Ok(())
    }
}

/// This user's private directory on `disk`. A missing `disk` is not created: it may not be mounted.
fn users_dir(disk: &Path) -> Result<PathBuf> {
    let uid = sys::files_uid();
    let dir = disk.join(format!("tierkeep-{uid}"));
    match fs::DirBuilder::new().mode(0o700).create(&dir) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        made => {
            made.with_context(|| format!("create {} for TIERKEEP_EXTRA_DISKS", dir.display()))?
        }
    }
    if fs::symlink_metadata(&dir).at("stat", &dir)?.uid() != uid {
        return Err(Error::invalid(format!(
            "{} belongs to another user: remove it",
            dir.display()
        )));
    }
    sync_dir(disk).map(|()| dir)
}
