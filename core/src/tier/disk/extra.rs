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
//! - A shard whose link is broken is listed without its manifest, so it does not count as a copy. Nothing
//!   is deleted for that: the drive may only be unmounted. The link stays until a new payload is complete.
//! - A folder that other nodes share gets no links.

use std::{
    collections::BTreeMap,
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
        paths::{TOMBSTONE, parse_manifest_name, parse_payload_name, parse_step_dir},
    },
    ids::Rank,
    tier::{Entry, Payload, Receipt, Tier},
    util::{
        files::{
            STAGING, in_its_directory, make_dirs, remove, replace_file, staging_path, sweep_dead,
            sync_dir,
        },
        sys,
        user_dir::user_dir,
    },
};

/// A directory on another disk, and the bytes that must stay free there.
pub(crate) type ExtraDisk = (PathBuf, u64);

fn rank_of(name: &str) -> Option<Rank> {
    parse_payload_name(name.rsplit('/').next()?)
}

/// Whether `path` is a link to a payload that is missing, or whose drive has failed.
pub(crate) fn is_lost_payload(path: &Path) -> bool {
    rank_of(&path.to_string_lossy()).is_some()
        && fs::metadata(path).is_err_and(|e| e.kind() != io::ErrorKind::PermissionDenied)
        && path.is_symlink()
}

/// Removes the manifests of lost payloads from the `entries` of `dir`, unless the step is being deleted.
pub(crate) fn hide_lost_shards(dir: &Path, entries: &mut Vec<Entry>) {
    if entries.iter().any(|entry| entry.name == TOMBSTONE) {
        return;
    }
    let mut is_lost = BTreeMap::new();
    for (rank, entry) in entries.iter().filter_map(|it| Some((rank_of(&it.name)?, it))) {
        *is_lost.entry(rank).or_insert(true) &= is_lost_payload(&dir.join(&entry.name));
    }
    entries.retain(|it| {
        parse_manifest_name(&it.name).and_then(|rank| is_lost.get(&rank)) != Some(&true)
    });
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
        Ok(format!("{}-{}", real.file_name().unwrap_or_default().display(), &hash[..32]).into())
    }

    /// Writes a payload to its other disk. `None`: it belongs in the run's own folder, or exists already.
    pub(super) fn put_extra(&self, name: &str, payload: &dyn Payload) -> Result<Option<Receipt>> {
        let index = rank_of(name)
            .and_then(|rank| (rank.0 as usize % (self.extra.len() + 1)).checked_sub(1));
        let link = self.dir.path(name)?;
        let is_lost = !self.is_shared() && is_lost_payload(&link);
        let Some(index) = index.filter(|_| !self.is_shared() && !link.exists()) else {
            return is_lost.then(|| self.replace_link(name, payload)).transpose();
        };
        let (disk, leaves) = &self.extra[index];
        make_dirs(self.root(), true)?;
        let root = users_dir(disk).and_then(|dir| Ok(dir.join(self.extra_name()?)));
        if is_lost && fs::read_link(&link).ok() != root.as_ref().ok().map(|root| root.join(name)) {
            return self.replace_link(name, payload).map(Some);
        }
        let root = root?;
        let target = root.join(name);
        sweep_dead(&root, Duration::from_secs(600))?;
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

    /// Writes a payload to the run's own folder, in place of a link to a drive that is not in use any more.
    fn replace_link(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        let staged = staging_path(Path::new(""), "payload");
        let receipt = self.put(&staged.to_string_lossy(), payload)?;
        let staged = self.root().join(staged);
        replace_file(&staged, &self.dir.path(name)?).inspect_err(|_| drop(remove(&staged)))?;
        Ok(Receipt { name: name.into(), ..receipt })
    }

    /// If `name` is a link to a payload, deletes that payload and returns true. The caller deletes the link.
    pub(super) fn delete_extra(&self, name: &str) -> Result<bool> {
        if rank_of(name).is_none() || self.is_shared() {
            return Ok(false);
        }
        let Ok(target) = fs::read_link(self.dir.path(name)?) else { return Ok(false) };
        let delete = || {
            remove(&target)?;
            sync_dir(target.parent().unwrap_or(&target))?;
            // The directories of the attempt, the step and the run, if they are empty now.
            let mut dirs = target.ancestors().skip(1).take(name.split('/').count());
            dirs.try_for_each(|dir| remove(&dir.join(STAGING)).and_then(|()| remove(dir)))
        };
        // One failed drive must not fill up the others.
        if target.ends_with(self.extra_name()?.join(name))
            && let Err(e) = delete()
        {
            tracing::warn!("{}: check that drive, and delete the file by hand", e.chain());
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
    let dir = user_dir(disk, uid);
    match fs::DirBuilder::new().mode(0o700).create(&dir) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        // As "not found", the holder of a replica would take it for a fault of the sender.
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            return Err(Error::invalid(format!(
                "{} does not exist: mount that drive, or remove it from TIERKEEP_EXTRA_DISKS",
                disk.display()
            )));
        }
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
