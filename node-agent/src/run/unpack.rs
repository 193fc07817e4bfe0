//! Writes the files of a checkpoint into a folder.
//!
//! # Invariants
//!
//! - Files get their names only after all their bytes are written, and no rename replaces anything.
//! - Nothing is synced, because a step that is already in the folder is compared byte by byte.

use std::{
    collections::HashMap,
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, symlink},
    path::Path,
    sync::OnceLock,
    time::{Duration, UNIX_EPOCH},
};

use tierkeep::{
    tier::Access,
    util::clock::{Clock, SystemClock},
};

use super::{
    layout::Pointer,
    listing::{self, Entry, Listing, OWN, base_name, check_closed, list, parent},
    messages::{At, Result, warn},
    shard::{FileShard, Index, read_at},
};
use crate::progress::Bar;

/// The files of several shards together. If several have a name, the first one's file counts.
pub(super) struct Merged<'a> {
    shards: &'a [FileShard],
    pub(super) index: Index,
    /// The rank that each entry comes from.
    pub(super) sources: HashMap<&'a str, u32>,
}

impl<'a> Merged<'a> {
    pub(super) fn of(shards: &'a [FileShard]) -> Result<Self> {
        let mut index = Index::default();
        let mut sources = HashMap::new();
        for shard in shards.iter().rev() {
            index.name.clone_from(&shard.index.name);
            index.entries.extend(shard.index.entries.clone());
            index.pointers.extend(shard.index.pointers.clone());
            sources.extend(shard.index.entries.keys().map(|name| (name.as_str(), shard.rank)));
        }
        index.check()?;
        Ok(Self { shards, index, sources })
    }

    /// Adds what the step in `folder` lacks. Returns false, and changes nothing, if a file there differs.
    pub(super) fn write(&self, folder: &Path) -> Result<bool> {
        let present = list(folder, &self.index.name)?;
        for shard in self.shards {
            if differing(shard, folder, &present, |name| self.sources[name] == shard.rank)?
                .is_some()
            {
                return Ok(false);
            }
        }
        staged(folder, |staging| self.add(folder, staging, &present)).map(|()| true)
    }

    fn add(&self, folder: &Path, staging: &Path, present: &Listing) -> Result<()> {
        let missing = || self.index.entries.iter().filter(|(name, _)| !present.contains_key(*name));
        [folder, staging].iter().try_for_each(|top| create_dirs(top, parent(&self.index.name)))?;
        for (name, _) in self.index.entries.iter().filter(|(_, entry)| **entry == Entry::Dir) {
            fs::create_dir(staging.join(name)).at("create", &staging.join(name))?;
        }
        let write = |name: &str, offset, bytes: &[u8], is_last: bool| {
            let path = staging.join(name);
            let file =
                File::options().write(true).create(true).truncate(false).mode(0o600).open(&path);
            let file = file.at("create", &path)?;
            file.write_all_at(bytes, offset).at("write", &path)?;
            if is_last {
                set_attributes(&file, &self.index.entries[name]);
            }
            Ok(())
        };
        let bar = Bar::new("restoring", missing().map(|(_, entry)| entry.bytes()).sum());
        let (split, unfinished) = std::sync::mpsc::channel();
        for shard in self.shards {
            let is_wanted =
                |name: &str| self.sources[name] == shard.rank && !present.contains_key(name);
            shard.read(is_wanted, |name, offset, bytes| {
                let is_all = bytes.len() as u64 == self.index.entries[name].bytes();
                if offset == 0 && !is_all {
                    let _ = split.send(name.to_owned());
                }
                bar.add(bytes.len() as u64);
                write(name, offset, bytes, is_all)
            })?;
        }
        unfinished.try_iter().try_for_each(|name| write(&name, 0, &[], true))?;
        for (name, entry) in missing() {
            match entry {
                Entry::File { bytes: 0, .. } => write(name, 0, &[], true)?,
                Entry::Link(to) => {
                    symlink(to, staging.join(name)).at("create", &folder.join(name))?
                }
                _ => {}
            }
        }
        // The permissions of directories are not stored, and one of them may have hidden a file.
        let top = staging.join(&self.index.name);
        if top.exists() && !top.is_symlink() {
            let of_parent =
                listing::Permissions::of(folder).access(parent(&self.index.name), &Entry::Dir);
            for shard in self.shards.iter().filter(|shard| shard.access < of_parent) {
                shard.access.restrict(&top);
            }
        }
        missing()
            .filter(|(name, _)| **name == self.index.name || present.contains_key(parent(name)))
            .try_for_each(|(name, _)| rename(&staging.join(name), &folder.join(name)))
    }

    /// Writes the trainer's "latest" files. Call this last.
    pub(super) fn write_pointers(&self, folder: &Path) -> Result<()> {
        for (name, pointer) in &self.index.pointers {
            let pointer = &pointer.relocated(folder, &self.index.name);
            if Pointer::read(&folder.join(name)).as_ref() == Some(pointer) {
                continue;
            }
            move_aside(folder, name, "it names another step")?;
            staged(folder, |staging| {
                let path = staging.join(name);
                let written = match pointer {
                    Pointer::Link(target) => symlink(target, &path),
                    Pointer::Text(text) => {
                        File::create_new(&path).and_then(|mut file| file.write_all(text.as_bytes()))
                    }
                };
                written.at("write", &path).and_then(|()| rename(&path, &folder.join(name)))
            })?;
        }
        Ok(())
    }

    /// After [`write`](Self::write): a file of `shard` whose name another shard's different file has taken.
    pub(super) fn conflict(&self, shard: &FileShard, folder: &Path) -> Result<Option<String>> {
        differing(shard, folder, &self.index.entries, |name| self.sources[name] != shard.rank)
    }
}

/// One of the shard's wanted entries that is `present` in `folder` with other content.
fn differing(
    shard: &FileShard,
    folder: &Path,
    present: &Listing,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Option<String>> {
    let is_wanted = |name: &str| present.contains_key(name) && is_wanted(name);
    for (name, saved) in shard.index.entries.iter().filter(|(name, _)| is_wanted(name)) {
        match (saved, &present[name]) {
            (Entry::File { bytes, .. }, Entry::File { bytes: found, .. }) if bytes == found => {}
            (saved, found) if saved == found => {}
            _ => return Ok(Some(name.clone())),
        }
    }
    let first = OnceLock::new();
    shard.read(is_wanted, |name, offset, saved| {
        const BLOCK: usize = 1 << 20;
        let mut found = vec![0; saved.len().min(BLOCK)];
        for (at, saved) in (offset..).step_by(BLOCK).zip(saved.chunks(BLOCK)) {
            let found = &mut found[..saved.len()];
            if read_at(&folder.join(name), at, found).is_err() || found != saved {
                first.get_or_init(|| name.to_owned());
            }
        }
        Ok(())
    })?;
    Ok(first.into_inner())
}

/// Some file systems store neither times nor permissions.
pub(super) fn set_attributes(file: &File, entry: &Entry) {
    if let Entry::File { mode, modified_ns, .. } = entry {
        let _ = file.set_modified(UNIX_EPOCH + Duration::from_nanos(modified_ns.unsigned_abs()));
        let _ = file.set_permissions(Permissions::from_mode(mode & 0o777));
    }
}

/// Creates the directory `name` and its parents. Fails if one of them is a link.
pub(super) fn create_dirs(folder: &Path, name: &str) -> Result<()> {
    let path = folder.join(name);
    if name.is_empty() {
        return fs::create_dir_all(folder).at("create", folder);
    }
    create_dirs(folder, parent(name))?;
    if Entry::at(&path) == Some(Entry::Dir) {
        Ok(())
    } else {
        fs::create_dir(&path).at("create", &path)
    }
}

/// Runs `work` with an empty directory of our own, which is the only place where anything is deleted.
pub(super) fn staged(folder: &Path, work: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let own = folder.join(OWN);
    let staging = folder.join(OWN).join("restoring");
    let _ = fs::remove_dir_all(&staging); // A killed restore has left it.
    fs::create_dir_all(&own).and_then(|()| fs::create_dir(&staging)).at("create", &staging)?;
    Access::Owner.restrict(&staging);
    let done = work(&staging);
    let _ = fs::remove_dir_all(&staging).and_then(|()| fs::remove_dir(own));
    done
}

/// Moves an entry, if it exists, to where no trainer looks for steps.
pub(super) fn move_aside(folder: &Path, name: &str, why: &str) -> Result<()> {
    let from = folder.join(name);
    if from.symlink_metadata().is_err() {
        return Ok(());
    }
    check_closed(&from)?;
    let aside = folder.join(OWN).join("aside").join(SystemClock.unix_ms().to_string());
    create_dirs(&aside, parent(name))?;
    listing::Permissions::of(folder).access(parent(name), &Entry::Dir).restrict(&aside);
    let mut to = aside.join(name);
    // litgpt resumes from the highest `step-*/*.pth` at any depth, even in a hidden directory.
    let mut files = fs::read_dir(&from).into_iter().flatten().flatten();
    if base_name(name).starts_with("step-")
        && files.any(|file| file.path().extension().is_some_and(|it| it == "pth"))
    {
        to.set_file_name(format!("_{}", base_name(name)));
    }
    rename(&from, &to)?;
    warn(format_args!("moved {name} to {}, because {why}", aside.display()));
    Ok(())
}

#[allow(clippy::disallowed_methods)] // These are the trainer's files, and not those of a tier.
pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    match to.symlink_metadata() {
        Ok(_) => Err(io::ErrorKind::AlreadyExists).at("create", to),
        Err(_) => fs::rename(from, to).at("move", from),
    }
}
